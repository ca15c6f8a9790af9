"""Measures one node with many callers or many policies. `scripts/scale` builds everything and calls it.

The node has one core. Redis and the load generators share the other one.
"""

import argparse
import json
import os
import signal
import socket
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

import grpc_calls
from compare import GENERATOR_CORE, HERE, ONE, REQUESTS, SERVER_CORE, Contender, Load, Node, Server, dev_cluster, free_port

BATCH = 1_000
# Single checks for the latency, in an open loop.
RATE, CALLERS = 5_000, 100_000
BURST, BURST_SECONDS = 1_000_000, 10


def policies(directory, number, window):
    """A policy file in which the last of `number` policies matches the load. All have plenty of room."""
    path = directory / f"policies-{number}.toml"
    routes = [f"/other/{at}/**" for at in range(number - 1)] + ["/api/**"]
    path.write_text(
        "".join(
            f'[[policy]]\nname = "policy-{at}"\nmatch = {{ route = "{route}" }}\nkey = ["api_key"]\n'
            f'[[policy.limit]]\nname = "limit"\nquantity = 1_000_000_000\nwindow = "{window}"\n'
            'scope = "global"\nconsistency = "plain"\n'
            for at, route in enumerate(routes)
        )
    )
    return path


class RedisCluster:
    """Three servers, which share the callers."""

    def __init__(self, directory):
        self.servers = []
        for at in range(3):
            port, home = free_port(), directory / f"redis-{at}"
            home.mkdir()
            bus = ["--cluster-enabled", "yes", "--cluster-port", free_port(), "--save", "", "--dir", home]
            self.servers.append(Server(GENERATOR_CORE, port, "redis-server", "--port", port, *bus))
        addresses = [f"127.0.0.1:{server.port}" for server in self.servers]
        create = ["redis-cli", "--cluster", "create", *addresses, "--cluster-yes"]
        subprocess.run(create, check=True, stdout=subprocess.DEVNULL)
        self.url = f"redis-cluster://{addresses[0]}"

    def memory(self):
        info = lambda port: subprocess.check_output(["redis-cli", "-p", str(port), "info", "memory"], text=True)
        used = [line for server in self.servers for line in info(server.port).splitlines()]
        return sum(int(line.split(":")[1]) for line in used if line.startswith("used_memory:"))

    def records(self):
        return sum(int(subprocess.check_output(["redis-cli", "-p", str(s.port), "dbsize"])) for s in self.servers)

    def end(self):
        for server in self.servers:
            server.end()


def resident(node):
    status = Path(f"/proc/{node.pid}/status").read_text()
    return int(status.split("VmRSS:")[1].split()[0]) * 1024


def metric(node, name):
    samples = (node.get("/metrics") or "").splitlines()
    return sum(float(sample.split()[-1]) for sample in samples if sample.startswith(name))


def send_callers(node, first, last, per_second=None):
    """Sends one check for each caller, in batches. Returns the seconds that it took, and how many were admitted."""
    head = f"POST /v1/check/batch HTTP/1.1\r\nHost: node\r\nContent-Type: application/json\r\nContent-Length: "
    started, admitted = time.monotonic(), 0
    with socket.create_connection(("127.0.0.1", node.port)) as connection:
        answers = connection.makefile("rb")
        for begin in range(first, last, BATCH):
            if per_second:
                time.sleep(max(0, started + (begin - first) / per_second - time.monotonic()))
            checks = ",".join(
                f'{{"attributes":{{"api_key":"caller-{caller:09}","route":"/api/orders"}}}}'
                for caller in range(begin, min(begin + BATCH, last))
            )
            body = f'{{"checks":[{checks}]}}'
            connection.sendall(f"{head}{len(body)}\r\n\r\n{body}".encode())
            status, length = answers.readline(), 0
            while (line := answers.readline()) != b"\r\n":
                if line.lower().startswith(b"content-length:"):
                    length = int(line.split(b":")[1])
            answer = answers.read(length)
            if b" 200 " not in status:
                raise SystemExit(f"a batch failed: {status} {answer[:200]}")
            admitted += answer.count(b'{"allowed":true')
    return time.monotonic() - started, admitted


def latency(tidegate, node, seconds, rate):
    """p50 and p99 of single checks, in milliseconds, and how many failed or were decided without the store."""
    command = ["taskset", "-c", str(GENERATOR_CORE), tidegate, "bench", "--url", node.url, "--rate", str(rate)]
    command += ["--duration", f"{seconds}s", "--keys", str(CALLERS), "--attribute", "route=/api/orders", "--json"]
    found = json.loads(subprocess.check_output(command, text=True, stderr=subprocess.DEVNULL))
    return found["latency_us"]["p50"] / 1000, found["latency_us"]["p99"] / 1000, found["errors"]


def many_callers(arguments, directory):
    cluster = RedisCluster(directory) if arguments.store == "cluster" else None
    # Counts live for two windows. So the run takes a window that has just begun.
    seconds = arguments.window or (300 if cluster else 120)
    window = f"{min(range(seconds, seconds + 30), key=lambda length: time.time() % length)}s"
    settings = f"counts_max = {2 * arguments.callers}\n"
    store = f"[store]\nrecords_max = {2 * arguments.callers}\n"
    if cluster:
        store = f'[store]\nkind = "redis"\nurl = "{cluster.url}"\ntimeout = "1s"\n'
    node = Node(arguments.tidegate, directory, policies(directory, 1, window), settings=settings, store=store)
    try:
        empty = resident(node), cluster.memory() if cluster else 0
        took, admitted = send_callers(node, 0, arguments.callers)
        keys = metric(node, "tidegate_keys")
        print(f"{admitted:,} of {arguments.callers:,} callers admitted in {took:.0f} s; the node has {keys:,.0f} counts")
        print(f"node: {(resident(node) - empty[0]) / arguments.callers:.0f} bytes a caller")
        if cluster:
            records = cluster.records()
            print(f"Redis: {records:,} records of {(cluster.memory() - empty[1]) / records:.0f} bytes")
        # Redis deletes its records later than the node deletes its counts, so the run waits for Redis.
        stored = cluster.records if cluster else lambda: metric(node, "tidegate_keys")
        records, expired_for = stored(), 0
        print(f"| {'records in Redis' if cluster else 'counts'} | p50 ms | p99 ms | errors |\n|--:|--:|--:|--:|")
        while expired_for < 3:
            p50, p99, errors = latency(arguments.tidegate, node, 10, arguments.rate)
            before, records = records, stored()
            print(f"| {records:,.0f} | {p50:.2f} | {p99:.2f} | {errors} |", flush=True)
            expired_for += before <= records < 0.9 * arguments.callers
        burst = subprocess.Popen(
            ["python3", __file__, "--tidegate", arguments.tidegate, "burst", str(node.port)], stdout=subprocess.PIPE
        )
        p50, p99, errors = latency(arguments.tidegate, node, BURST_SECONDS, arguments.rate)
        took = float(burst.communicate()[0])
        print(f"{BURST:,} new callers in {took:.0f} s: p50 {p50:.2f} ms, p99 {p99:.2f} ms, {errors} errors")
        print(f"{node.store_errors():,.0f} calls to the store failed or were shed")
    finally:
        node.end()
        if cluster:
            cluster.end()


def many_policies(arguments, directory):
    nodes = {n: Node(arguments.tidegate, directory, policies(directory, n, "1h")) for n in (1, 10, 100, 1_000)}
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
    examples, port = Path(arguments.tidegate).parent / "examples", free_port()
    bare = Server(SERVER_CORE, port, examples / "bare", "--listen", f"127.0.0.1:{port}")
    redis = None
    if arguments.store == "redis":
        # The generator never sleeps, so Redis shares the node's core.
        port = free_port()
        redis = Server(SERVER_CORE, port, "redis-server", "--port", port, "--save", "", "--dir", directory)
    node = Node(arguments.tidegate, directory, HERE / "one-limit.toml", redis)

    def paced(kind, server, rate):
        command = [examples / "paced_checks", kind, f"127.0.0.1:{server.port}", str(rate), "2"]
        return map(float, subprocess.check_output(command).split())

    rows = {0.1: [], 0.25: [], 0.5: []}
    try:
        for _ in range(5):
            highest = Load(directory).run(node, REQUESTS["check"], CALLERS, 2)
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


def idle_nodes(arguments):
    def used(nodes):
        """Nanoseconds on a processor, nanoseconds in its queue, and how often threads have run."""
        threads = [path for node in nodes for path in Path(f"/proc/{node['pid']}/task").glob("*/schedstat")]
        return [sum(column) for column in zip(*(map(int, path.read_text().split()) for path in threads))]

    seconds = 20
    with dev_cluster(arguments.tidegate, HERE / "one-limit.toml") as nodes:
        # Threads of the start have ended by then.
        time.sleep(12)
        before = used(nodes)
        time.sleep(seconds)
        running, _, wakes = ((after - at) / len(nodes) / seconds for after, at in zip(used(nodes), before))
    print(f"an idle node takes {running / 1e9:.2%} of a core, and wakes {wakes:.0f} times a second")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--tidegate", required=True)
    commands = parser.add_subparsers(dest="command", required=True)
    callers = commands.add_parser("callers", help="bytes a caller, latency while they expire, and a burst of new ones")
    callers.add_argument("store", choices=["memory", "cluster"])
    callers.add_argument("--callers", type=int, default=10_000_000)
    callers.add_argument("--rate", type=int, default=RATE, help="other checks per second, for the latency")
    callers.add_argument("--window", type=int, help="seconds, over half the time to send all callers: 120, or 300")
    commands.add_parser("policies", help="checks per second with 1 to 1,000 policies")
    latency_parser = commands.add_parser("latency", help="latency at parts of the highest rate")
    latency_parser.add_argument("store", nargs="?", choices=["memory", "redis"], default="memory")
    commands.add_parser("idle", help="processor time of idle nodes")
    commands.add_parser("grpc", help="calls from Envoy, beside an empty tonic service")
    commands.add_parser("burst").add_argument("port", type=int)
    arguments = parser.parse_args()
    os.sched_setaffinity(0, {GENERATOR_CORE})
    with tempfile.TemporaryDirectory(prefix="tidegate-scale-") as name:
        directory = Path(name)
        if arguments.command == "burst":
            target = argparse.Namespace(port=arguments.port)
            print(send_callers(target, 10**8, 10**8 + BURST, BURST / BURST_SECONDS)[0])
        elif arguments.command == "policies":
            many_policies(arguments, directory)
        elif arguments.command == "latency":
            latency_under_load(arguments, directory)
        elif arguments.command == "grpc":
            grpc_calls.compare(arguments.tidegate, directory)
        elif arguments.command == "idle":
            idle_nodes(arguments)
        else:
            many_callers(arguments, directory)


if __name__ == "__main__":
    main()
