"""Times each feature through the interfaces that users call, at a usual size and at ten times that.

Each figure has a baseline from the same run, and lower is better. A bold one misses its target.
Nodes have one core. Redis and the load generator share the other.
"""

import argparse
import os
import signal
from pathlib import Path

import breadth_checks as checks
import breadth_operations as operations
from breadth_harness import Part, Result
from harness import GENERATOR_CORE
from redis_cost import Trial

SCALES = (1, 10)
PARTS: dict[str, Part] = {
    part.__name__: part
    for part in (
        checks.batches,
        checks.earlier_build,
        checks.features,
        checks.services,
        checks.routes,
        operations.callers,
        operations.imports,
        operations.usage,
        operations.starts,
        operations.overrides,
        operations.reloads,
    )
}


def number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}"


def cell(result: Result) -> str:
    if result.baseline is None:
        figure, details = f"{number(result.value)} {result.unit}", ""
    else:
        figure, details = f"{result.figure:.2f}", f" ({number(result.value)} / {number(result.baseline)} {result.unit})"
    is_missed = result.target is not None and result.figure > result.target
    return (f"**{figure}**" if is_missed else figure) + details


def measure(part: Part, arguments: argparse.Namespace, scale: int) -> list[Result]:
    with Trial(arguments, arguments.tidegate) as trial:
        return list(part(trial, scale))


def main() -> None:
    absolute = lambda text: Path(text).resolve()
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tidegate", required=True, type=absolute, help="an optimized build of the node")
    parser.add_argument("--before", type=absolute, metavar="PROGRAM", help="another one, for the part `earlier_build`")
    parser.add_argument("--examples", required=True, type=absolute, help="the directory with the built `bench/programs`")
    parser.add_argument("--go-service", required=True, type=absolute, help="a build of `clients/go/bench`")
    parser.add_argument("parts", nargs="*", metavar="PART", default=list(PARTS), help=f"of {', '.join(PARTS)}")
    arguments = parser.parse_args()
    if unknown := set(arguments.parts) - set(PARTS):
        parser.error(f"there is no part {unknown.pop()}; there are {', '.join(PARTS)}")

    # Stop the servers on SIGTERM too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.sched_setaffinity(0, {GENERATOR_CORE})

    print("| measure | usual size | ten times that | target |\n|---|--:|--:|--:|")
    for name in arguments.parts:
        for results in zip(*(measure(PARTS[name], arguments, scale) for scale in SCALES)):
            target = "" if results[0].target is None else f"{results[0].target:g}"
            print(f"| {results[0].measure} | {' | '.join(map(cell, results))} | {target} |", flush=True)


if __name__ == "__main__":
    main()
