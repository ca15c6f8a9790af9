"""Compares the CPU time of two node builds to show the effect of a change.

Both nodes are under load at the same time, on the same core. The speed of a shared machine changes within seconds, and
this way each change affects both. They share the core's caches, so only the ratio counts.
"""

import statistics
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from harness import HERE, MANY, ONE, REQUESTS, Load, Node, Redis, cpu_seconds

ROUNDS, SECONDS = 5, 2
# The request, the callers, and the store.
ROWS = [
    ("check", ONE, "memory"),
    ("check", MANY, "memory"),
    ("authorize", MANY, "memory"),
    ("batch", MANY, "memory"),
    ("check", MANY, "Redis"),
]


def cpu_per_request(node, directory, request, callers):
    home = directory / f"load-{node.port}"
    home.mkdir(exist_ok=True)
    before = cpu_seconds(node.pid)
    result = Load(home).run(node, request, callers, SECONDS)
    if result["errors"]:
        raise SystemExit(f"{result['errors']} requests have failed")
    return (cpu_seconds(node.pid) - before) / result["requests"]


def ratios(programs, directory, request, callers, store):
    """The ratio of the first program's CPU time to the second's, for each round."""
    with ExitStack() as servers, ThreadPoolExecutor() as threads:
        redis, nodes = None, []
        if store == "Redis":
            redis = Redis(directory)
            servers.callback(redis.end)
        for program in programs:
            nodes.append(Node(program, directory, HERE / "one-limit.toml", redis))
            servers.callback(nodes[-1].end)
        measure = lambda node: cpu_per_request(node, directory, request, callers)
        _warm_up, *rounds = [list(threads.map(measure, nodes)) for _ in range(1 + ROUNDS)]
        return [this / other for this, other in rounds]


def compare(this, other, directory):
    print(f"New: {this}. Old: {other}. Medians of {ROUNDS} rounds; below 1, the new build is cheaper.\n")
    print("| request | callers | store | CPU per check, new / old | lowest and highest round |")
    print("|---|--:|---|--:|--:|", flush=True)
    for name, callers, store in ROWS:
        found = ratios([this, other], directory, REQUESTS[name], callers, store)
        figures = f"{statistics.median(found):.2f} | {min(found):.2f}, {max(found):.2f}"
        print(f"| {name} | {callers:,} | {store} | {figures} |", flush=True)
