"""Measures one node with many policies, over gRPC, or against another build. `scripts/bench scale` builds everything and calls it.

The node has one core. Redis and the load generators share the other one.
"""

import argparse
import os
import signal
import statistics
import tempfile
from pathlib import Path

import grpc_calls
import two_builds
from compare import Contender
from harness import GENERATOR_CORE, ONE, REQUESTS, Load, Node


def policies(directory, number):
    """A policy file in which the last of `number` policies matches the load. No limit is ever reached."""
    path = directory / f"policies-{number}.toml"
    routes = [f"/other/{at}/**" for at in range(number - 1)] + ["/api/**"]
    path.write_text(
        "".join(
            f'[[policy]]\nname = "policy-{at}"\nmatch = {{ route = "{route}" }}\nkey = ["api_key"]\n'
            '[[policy.limit]]\nname = "limit"\nquota = 1_000_000_000\nwindow = "1h"\n'
            'scope = "global"\nconsistency = "eventual"\n'
            for at, route in enumerate(routes)
        )
    )
    return path


def many_policies(arguments, directory):
    nodes = {n: Node(arguments.tidegate, directory, policies(directory, n)) for n in (1, 10, 100, 1_000)}
    load, found = Load(directory), {number: [] for number in nodes}
    for node in nodes.values():
        node.signal(signal.SIGSTOP)
    for round_ in range(3):
        for number, node in nodes.items():
            found[number].append(Contender(str(number), node, REQUESTS["check"]).measure(load, ONE, round_, 1))
    print("| policies | checks/s | CPU µs per check |\n|--:|--:|--:|")
    for number, rounds in found.items():
        median = lambda field: statistics.median(getattr(one, field) for one in rounds)
        print(f"| {number:,} | {median('per_second'):,.0f} | {median('server_us'):.1f} |")
        nodes[number].end()


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--tidegate", required=True)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("policies", help="checks per second with 1 to 1,000 policies")
    commands.add_parser("grpc", help="calls from Envoy, beside an empty tonic service")
    against = commands.add_parser("against", help="processor time of a check, compared with another build")
    against.add_argument("other", help="the `tidegate` binary to compare with")
    arguments = parser.parse_args()
    os.sched_setaffinity(0, {GENERATOR_CORE})
    with tempfile.TemporaryDirectory(prefix="tidegate-scale-") as name:
        directory = Path(name)
        if arguments.command == "policies":
            many_policies(arguments, directory)
        elif arguments.command == "grpc":
            grpc_calls.compare(arguments.tidegate, directory)
        else:
            two_builds.compare(arguments.tidegate, arguments.other, directory)


if __name__ == "__main__":
    main()
