"""Measures one node with many callers or many policies. `scripts/scale` builds everything and calls it.

The node has one core. Redis and the load generators share the other one.
"""

import argparse
import os
import signal
import statistics
import subprocess
import tempfile
from pathlib import Path

import grpc_calls
import many_callers
import two_builds
from compare import Contender
from harness import GENERATOR_CORE, HERE, MANY, ONE, REQUESTS, SERVER_CORE, Load, Node, Program, Redis


def policies(directory, number):
    """A policy file in which the last of `number` policies matches the load. All have plenty of room."""
    path = directory / f"policies-{number}.toml"
    routes = [f"/other/{at}/**" for at in range(number - 1)] + ["/api/**"]
    path.write_text(
        "".join(
            f'[[policy]]\nname = "policy-{at}"\nmatch = {{ route = "{route}" }}\nkey = ["api_key"]\n'
            '[[policy.limit]]\nname = "limit"\nquantity = 1_000_000_000\nwindow = "1h"\n'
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
    print("| policies | checks/s | CPU µs a check |\n|--:|--:|--:|")
    for number, rounds in found.items():
        median = lambda field: statistics.median(getattr(one, field) for one in rounds)
        print(f"| {number:,} | {median('per_second'):,.0f} | {median('server_us'):.1f} |")
        nodes[number].end()


def latency_under_load(arguments, directory):
    """The bare handler gets the same rates as the node. It shows how much of p99 is the machine's."""
    examples = Path(arguments.tidegate).parent / "examples"
    bare = Program(examples / "bare")
    # The generator never sleeps, so Redis shares the node's core.
    redis = Redis(directory, core=SERVER_CORE) if arguments.store == "redis" else None
    node = Node(arguments.tidegate, directory, HERE / "one-limit.toml", redis)

    def paced(kind, server, rate):
        command = [examples / "paced_checks", kind, f"127.0.0.1:{server.port}", str(rate), "2"]
        return map(float, subprocess.check_output(command).split())

    rows = {0.1: [], 0.25: [], 0.5: []}
    try:
        for _ in range(5):
            highest = Load(directory).run(node, REQUESTS["check"], MANY, 2)
            for part, rounds in rows.items():
                rate = int(part * highest["requests"] / highest["seconds"])
                rounds.append((rate, *paced("node", node, rate), *paced("bare", bare, rate)))
        if failed := node.store_errors():
            print(f"{failed:,.0f} calls to the store failed or were shed")
    finally:
        for server in filter(None, (node, bare, redis)):
            server.end()
    print("| of the highest rate | checks/s | p50 ms | p99 ms | bare handler: p50 ms | p99 ms |\n" + "|--:" * 6 + "|")
    for part, rounds in rows.items():
        medians = map(statistics.median, zip(*rounds))
        print("| {:.0%} | {:,} | {:.2f} | {:.2f} | {:.2f} | {:.2f} |".format(part, *medians))


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--tidegate", required=True)
    commands = parser.add_subparsers(dest="command", required=True)
    callers = commands.add_parser("callers", help="bytes a caller, latency while they expire, and a burst of new ones")
    callers.add_argument("--callers", type=int, default=10_000_000)
    callers.add_argument("--rate", type=int, default=5_000, help="other checks per second, for the latency")
    callers.add_argument("--window", type=int, default=120, help="seconds, over half the time to send all callers")
    commands.add_parser("policies", help="checks per second with 1 to 1,000 policies")
    latency_parser = commands.add_parser("latency", help="latency at parts of the highest rate")
    latency_parser.add_argument("store", nargs="?", choices=["memory", "redis"], default="memory")
    commands.add_parser("grpc", help="calls from Envoy, beside an empty tonic service")
    against = commands.add_parser("against", help="processor time of a check, compared with another build")
    against.add_argument("other", help="the program `tidegate` of that build")
    arguments = parser.parse_args()
    os.sched_setaffinity(0, {GENERATOR_CORE})
    with tempfile.TemporaryDirectory(prefix="tidegate-scale-") as name:
        directory = Path(name)
        if arguments.command == "policies":
            many_policies(arguments, directory)
        elif arguments.command == "latency":
            latency_under_load(arguments, directory)
        elif arguments.command == "grpc":
            grpc_calls.compare(arguments.tidegate, directory)
        elif arguments.command == "against":
            two_builds.compare(arguments.tidegate, arguments.other, directory)
        else:
            many_callers.measure(arguments, directory)


if __name__ == "__main__":
    main()
