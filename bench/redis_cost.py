"""Measures the cost of checks with Redis. `scripts/bench redis` builds everything and calls it.

Each figure is the median of some rounds. With `--before`, another build is measured in turn.
Nodes have one core. Redis and the load generator share the other.
"""

import argparse
import json
import os
import statistics
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from itertools import product
from pathlib import Path

from harness import GENERATOR_CORE, JSON, MANY, PLENTY, REQUESTS, Load, Node, Redis, RedisCluster
from harness import cluster_settings, cpu_seconds, open_loop, send_callers, wait_for_peers

HOURLY = 'quota = 5000, window = "1h"'
MONTHLY = 'quota = 1_000_000, window = "month"'
SLIDING = 'algorithm = "sliding-window"'
TWO_WINDOWS = [f'quota = 10, window = "1s", {SLIDING}', f"{HOURLY}, {SLIDING}"]
LIMITS = {
    "a fixed window": [HOURLY],
    "two sliding windows": TWO_WINDOWS,
}
CHECK = REQUESTS["check"]
# Few enough that a short warm-up creates nearly every record.
CLUSTER_CALLERS = 10_000
CLUSTER_CONNECTIONS = (128, 1_000)


def cpu_of(*servers):
    return sum(cpu_seconds(server.pid) for server in servers)


def script_calls(redis):
    replies = redis.query("info", "commandstats")
    return sum(int(reply.split("cmdstat_evalsha:calls=")[1].split(",")[0]) for reply in replies)


def policy(limits, key="api_key", scope="global"):
    each = ", ".join(f'{{ name = "limit-{at}", scope = "{scope}", {limit} }}' for at, limit in enumerate(limits))
    return f'[[policy]]\nname = "{key}"\nmatch = {{ {key} = "*" }}\nkey = ["{key}"]\nlimit = [{each}]\n'


def post(connection, path, body):
    connection.request("POST", path, json.dumps(body), JSON)
    return json.loads(connection.getresponse().read())


class Trial(ExitStack):
    """Owns the processes of one measurement and stops them on exit."""

    def __init__(self, arguments, program):
        super().__init__()
        self.arguments, self.program = arguments, program
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="tidegate-bench-")))
        self.load = Load(self.directory, arguments.connections)

    def own(self, server):
        self.callback(server.end)
        return server

    def node(self, policies, redis, timeout="1s", **more):
        """Starts a node. The long timeout keeps host stalls from counting as store failures."""
        path = self.directory / "policies.toml"
        path.write_text(policies)
        store = f'[store]\nkind = "redis"\nurl = "{redis.url}"\n'
        if timeout:
            store += f'timeout = "{timeout}"\n[store.breaker]\np95 = "off"\n'
        node = Node(self.program, self.directory, path, store=store, **more)
        # A graceful shutdown would add seconds to every measurement.
        self.callback(node.kill)
        return node

    def connect(self, node):
        return self.enter_context(closing(HTTPConnection("127.0.0.1", node.port, timeout=30)))

    def cost(self, node, groups, request=CHECK, callers=MANY):
        """Runs load against a node. Returns the request count and each server group's CPU microseconds per request."""
        before = [cpu_of(*group) for group in groups]
        requests = self.load.run(node, request, callers, self.arguments.seconds)["requests"]
        return requests, *((cpu_of(*group) - at) / requests * 1e6 for group, at in zip(groups, before))


def cluster(trial):
    """Redis CPU per decided check on a cluster of three, relative to one server. The timeouts are the defaults."""
    stores = {"one server": trial.own(Redis(trial.directory)), "cluster": trial.own(RedisCluster(trial.directory))}
    for name, limits in LIMITS.items():
        with Trial(trial.arguments, trial.program) as row:
            nodes = {kind: warm_node(row, limits, redis) for kind, redis in stores.items()}
            for connections in CLUSTER_CONNECTIONS:
                load = Load(row.directory, connections)
                # Alternate between the stores, since the machine's speed drifts.
                samples = {kind: [] for kind in stores}
                for _, kind in product(range(3), stores):
                    samples[kind].append(sample_batching(nodes[kind], stores[kind], load, trial.arguments.seconds))

                label = f"{name}, {connections:,} connections"
                for kind, runs in samples.items():
                    for metric in runs[0]:
                        yield f"{label}, {kind}: {metric}", statistics.median(run[metric] for run in runs)
                ratios = (sharded["µs of Redis"] / single["µs of Redis"] for single, sharded in zip(*samples.values()))
                yield f"{label}: cluster / one server", statistics.median(ratios)


def warm_node(trial, limits, redis):
    redis.query("flushall")
    node = trial.node(policy(limits), redis, timeout=None, listen="")
    trial.load.run(node, CHECK, CLUSTER_CALLERS, trial.arguments.seconds)
    return node


def sample_batching(node, redis, load, seconds):
    calls = script_calls(redis)
    degraded_before = node.metric("tidegate_degraded_checks_total")
    cpu = cpu_of(*redis.servers)
    requests = load.run(node, CHECK, CLUSTER_CALLERS, seconds)["requests"]

    degraded = node.metric("tidegate_degraded_checks_total") - degraded_before
    decided = max(1, requests - degraded)
    return {
        "µs of Redis": (cpu_of(*redis.servers) - cpu) / decided * 1e6,
        "checks per call": decided / (script_calls(redis) - calls),
        "checks per second": decided / seconds,
        "% degraded (0.3 does not count them)": degraded / requests * 100,
    }


def start_regions(trial, policies, names=("eu", "us", "ap")):
    """Starts a Redis and a node in each region. Returns the stores and the nodes."""
    stores = [trial.own(Redis(trial.directory)) for _ in names]
    settings = cluster_settings(trial.program, trial.directory, names)
    nodes = [trial.node(policies, store, settings=text) for store, text in zip(stores, settings)]
    wait_for_peers(nodes)
    return stores, nodes


def wait_until_idle(*servers):
    while True:
        before = cpu_of(*servers)
        time.sleep(1)
        if cpu_of(*servers) - before < 0.15:
            return


# Gives each hash 320 copies of one record. Sending as many checks would take longer than their window.
MULTIPLY = """local hashes = redis.call('KEYS', '*}????????????')
    if not hashes[1] then return 0 end
    local record = redis.call('HVALS', hashes[1])[1]
    for n = 1, 320 do redis.call('HSET', hashes[1], string.format('caller-%09d', n), record) end
    for n = 2, #hashes do redis.call('COPY', hashes[1], hashes[n], 'REPLACE') end
    return #hashes * 320"""


def expiry(trial):
    """Checks of 100,000 callers at 5,000 a second, while ten million others expire. The timeouts are the defaults."""
    # Counters live for two windows, so pick a window that has just started.
    length = min(range(30, 45), key=lambda length: time.time() % length)
    expires = (time.time() // length + 2) * length
    redis = trial.own(Redis(trial.directory))
    node = trial.node(policy([f'quota = 5000, window = "{length}s"']), redis, timeout=None)
    send_callers(node.port, 0, MANY)
    yield "millions of records that expire (none in the layout of 0.1)", int(redis.query("eval", MULTIPLY, "0")[0]) / 1e6
    time.sleep(max(0, expires - 28 - time.time()))
    for phase, until in (("before", expires - 6), ("while they expire", expires + 20)):
        p99, costs, failed = [], [], node.store_errors()
        while time.time() < until:
            before = cpu_of(redis)
            found = open_loop(trial.program, node, 5_000, 5, MANY)
            p99.append(found["latency_us"]["p99"] / 1000)
            costs.append((cpu_of(redis) - before) / found["sent"] * 1e6)
        yield f"{phase}: p99 in ms, median of 5 s each", statistics.median(p99)
        yield f"{phase}: p99 in ms, worst 5 s", max(p99)
        yield f"{phase}: µs of Redis for a check, worst 5 s", max(costs)
        yield f"{phase}: MiB of Redis at the end", redis.memory() / 2**20
        yield f"{phase}: checks that failed or were shed", node.store_errors() - failed


def refusals(trial):
    """A hundred callers who are over their limit flood a node."""
    redis = trial.own(Redis(trial.directory))
    node = trial.node(policy(['quota = 10, window = "400d"']), redis)
    trial.cost(node, [], callers=100)
    calls = lambda: node.metric("rate_limit_store_seconds_count", 'op="check"')
    before = calls()
    requests, of_redis = trial.cost(node, [[redis]], callers=100)
    yield "% of the requests that call Redis", (calls() - before) / requests * 100
    yield "µs of Redis for a request", of_redis


def holds(trial):
    """Redis CPU microseconds per call, depending on the caller's reservations and log size."""
    redis = trial.own(Redis(trial.directory))
    budget = policy([f'quota = {PLENTY}, window = "400d", consistency = "strict"'])
    log = policy(['quota = 1000, window = "400d", algorithm = "sliding-log"'], "user", "region")
    node = trial.node(budget + log, redis)
    connection = trial.connect(node)

    def each(path, bodies):
        before, calls = cpu_of(redis), script_calls(redis)
        for body in bodies:
            post(connection, path, body)
        return (cpu_of(redis) - before) / (script_calls(redis) - calls) * 1e6

    for count in (1, 900):
        reserve = {"attributes": {"api_key": f"with-{count}"}, "cost": 8000, "ttl_ms": 600_000}
        tokens = [post(connection, "/v1/reserve", reserve)["reservation"] for _ in range(count)]
        settlements = ({"reservation": tokens[at % count], "actual": at + 1, "final": False} for at in range(2000))
        yield f"a settlement, {count} open", each("/v1/settle", settlements)
    yield "a check, short logs", each("/v1/check", ({"attributes": {"user": f"{at % 500}"}} for at in range(2000)))
    each("/v1/check", [{"attributes": {"user": "full"}}] * 900)
    yield "a check, a log of 900", each("/v1/check", [{"attributes": {"user": "full"}}] * 100)
    for name, key in (("a fixed window", "api_key"), ("a log", "user")):
        requests = [{"attributes": {key: f"expired-{at}"}} for at in range(5)]
        for request in requests:
            each("/v1/reserve", [{**request, "ttl_ms": 3000}] * 900)
        time.sleep(4)
        yield f"a check that finds 900 expired reservations, {name}", each("/v1/check", requests * 15)


def batches(trial):
    """One service floods a node with batches, while another checks a `strict` limit. The timeouts are the defaults."""
    budget = policy([f'quota = {PLENTY}, window = "400d", consistency = "strict"'], "customer")
    node = trial.node(policy([HOURLY]) + budget, trial.own(Redis(trial.directory)), timeout=None)
    connection, denied = trial.connect(node), []
    time.sleep(2)
    with ThreadPoolExecutor() as threads:
        floods = [threads.submit(send_callers, node.port, at * MANY, (at + 1) * MANY) for at in range(4)]
        while not all(flood.done() for flood in floods):
            denied.append(not post(connection, "/v1/check", {"attributes": {"customer": f"{len(denied)}"}})["allowed"])
            time.sleep(0.005)
    yield "% of the other service's checks denied", statistics.mean(denied) * 100


def named(policies):
    return policies.replace("limit = [", 'labels = ["api_key"]\nlimit = [')


def show(trial):
    """CPU of node and Redis for a check with `labels`, in % of that without. A node caches 200,000 names."""
    for name, limits in (("a monthly quota", [MONTHLY]), ("two sliding windows", TWO_WINDOWS)):
        with Trial(trial.arguments, trial.program) as row:
            stores = [row.own(Redis(row.directory)) for _ in range(2)]
            # Each node has a policy file of its own.
            trials = [row.enter_context(Trial(trial.arguments, trial.program)) for _ in stores]
            nodes = [one.node(text, redis) for one, text, redis in zip(trials, (policy(limits), named(policy(limits))), stores)]
            for first, callers in ((0, MANY), (MANY, 5 * MANY)):
                new = []
                for node, redis in zip(nodes, stores):
                    before = cpu_of(node, redis)
                    send_callers(node.port, first, callers, name="key-{:06}")
                    new.append(cpu_of(node, redis) - before)
                # Alternate between the nodes, since the machine's speed drifts.
                cost = lambda node, redis: sum(row.cost(node, [[redis], [node]], callers=callers)[1:])
                turns = [list(map(cost, nodes, stores)) for _ in range(5)]
                yield f"{name}, {callers:,} callers", statistics.median(own / plain for plain, own in turns) * 100
            yield f"{name}, a caller's first check of a window, in batches", new[1] / new[0] * 100


def lists(trial):
    """Three regions, and a million named callers. Query times in seconds, and check latency during an export."""
    stores, nodes = start_regions(trial, named(policy([MONTHLY])))
    for at, node in enumerate(nodes):
        send_callers(node.port, at * 10 * MANY // 3, (at + 1) * 10 * MANY // 3, per_second=20_000)
    wait_until_idle(*stores, *nodes)
    url = f"http://127.0.0.1:{nodes[0].admin}"

    def timed(*command):
        began = time.monotonic()
        lines = subprocess.run(command, check=True, capture_output=True).stdout.count(b"\n")
        return time.monotonic() - began, lines

    for by in ("used", "share", "denied"):
        yield f"top by {by}", timed(trial.program, "top", "--url", url, "--by", by)[0]
    yield "search by name", timed("curl", "-sf", f"{url}/v1/callers/search", "-d", '{"name":"caller-000999999"}')[0]
    seconds, lines = timed(trial.program, "export", "--url", url)
    yield "export", seconds
    yield "callers in the export", lines
    latency = lambda: open_loop(trial.program, nodes[0], 1_000, 8, 1_000)["latency_us"]
    before = latency()
    with ThreadPoolExecutor() as threads:
        export = threads.submit(timed, trial.program, "export", "--url", url)
        during = latency()
        export.result()
    for name in ("p50", "p99"):
        yield f"{name} of checks, ms", before[name] / 1000
        yield f"{name} of checks during an export, ms", during[name] / 1000
    yield "MiB of the node that has exported", nodes[0].resident() / 2**20
    yield "bytes of Redis for a caller, of whom a third have their name there", stores[0].memory() / (10 * MANY)


PARTS = {part.__name__: part for part in (cluster, expiry, refusals, holds, batches, show, lists)}


def main():
    listed = "\n".join(f"  {name:10}{part.__doc__}" for name, part in PARTS.items())
    parser = argparse.ArgumentParser(description=f"{__doc__}\nparts:\n{listed}", formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--tidegate", required=True, type=Path)
    parser.add_argument("--before", type=Path, metavar="PROGRAM", help="another `tidegate` binary to compare with")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=3, help="duration of each load")
    parser.add_argument("--connections", type=int, default=64, help="concurrent connections, except in `cluster`")
    parser.add_argument("parts", nargs="*", metavar="PART", help="default: all")
    arguments = parser.parse_args()
    if unknown := set(arguments.parts) - set(PARTS):
        parser.error(f"there is no part {unknown.pop()}; there are {', '.join(PARTS)}")
    os.sched_setaffinity(0, {GENERATOR_CORE})
    programs = {"before": arguments.before, "now": arguments.tidegate}
    programs = {name: program.resolve() for name, program in programs.items() if program}
    for name in arguments.parts or PARTS:
        rows = {}
        for _ in range(arguments.rounds):
            for column, program in programs.items():
                with Trial(arguments, program) as trial:
                    for row, value in PARTS[name](trial):
                        rows.setdefault(row, {}).setdefault(column, []).append(value)
        print(f"\n{PARTS[name].__doc__}\n\n| | {' | '.join(programs)} |\n|---{'|--:' * len(programs)}|")
        for row, columns in rows.items():
            cells = (f"{statistics.median(columns[column]):,.2f}" if column in columns else "" for column in programs)
            print(f"| {row} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
