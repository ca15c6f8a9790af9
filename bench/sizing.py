"""Prints the tables of docs/recipes/sizing.md. Nodes use default timeouts, and degraded checks never count as throughput."""

import argparse
import gc
import json
import math
import os
import random
import re
import signal
import statistics
import subprocess
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from ipaddress import ip_address
from string import Template

from harness import GENERATOR_CORE, HERE, SERVER_CORE, Redis, RedisCluster, cluster_settings, wait_for_peers
from redis_cost import MONTHLY, TWO_WINDOWS, Trial, cpu_of, policy, wait_until_idle
from regions import REGION_NAMES, drain
from traffic import DEGRADED, Connections

TARGET_RATE = 100_000
TARGET_CALLERS = 10_000_000
HASHES_PER_LIMIT = 32_768
# Above this, the open loop would measure Python rather than the node.
MAX_PACED_RATE = 5_000
MAX_FILL_SECONDS = 300
MAX_DEGRADED_SHARE = 0.001
SETTLEMENT = '{"reservation":"%s","costs":{"tokens":1234}}'
SAMPLED_KEYS = 8_000
# Returns a random key's records and bytes. One field of each hash is its header.
SAMPLE_KEY = """local key = redis.call('RANDOMKEY')
    if redis.call('TYPE', key).ok ~= 'hash' or redis.call('HEXISTS', key, '') == 0 then return '0 0' end
    return (redis.call('HLEN', key) - 1) .. ' ' .. redis.call('MEMORY', 'USAGE', key)"""


@dataclass(frozen=True)
class Workload:
    policies: str
    attributes: dict
    path: str = "/v1/check"

    @property
    def body(self):
        reservation = {"costs": {"tokens": 8000}, "ttl_ms": 60_000, "on_expiry": "charge"}
        return json.dumps({"attributes": self.attributes, **(reservation if self.path == "/v1/reserve" else {})})


def policies_in(page):
    return re.search(r"```toml\n(.*?)```", (HERE.parent / page).read_text(), re.S)[1]


API = {"api_key": "key-$caller", "route": "/api/orders"}
CUSTOMER = {"customer": "customer-$caller", "tier": "pro"}
WORKLOADS = {
    "README: 100 per minute": Workload(policies_in("README.md"), API),
    "10 per second and 5,000 per hour": Workload(policy(TWO_WINDOWS), API),
    "plans": Workload(policies_in("docs/recipes/plans-and-quotas.md"), {**CUSTOMER, "billing_date": "2026-03-17"}),
    "logins": Workload(policies_in("docs/recipes/logins.md"), {"route": "/login", "user": "user-$caller", "ip": "$ip"}),
    "token budget (reserve and settle)": Workload(
        policies_in("docs/recipes/token-budget.md"),
        {**CUSTOMER, "api_key": "key-$caller", "billing_start": "2026-03-17"},
        "/v1/reserve",
    ),
}


def start_node(trial, workload, redis, **more):
    redis.query("config", "set", "hash-max-listpack-value", "256")
    return trial.node(workload.policies, redis, timeout=None, listen="", **more)


def closed_loop(node, workload, callers, connections, seconds=None):
    """Saturates a node for `seconds`, or else until each of the `callers` has sent one request. Returns the counts."""
    if workload.path == "/v1/reserve":
        # Reservations take several times as long, so the same queue would outlast the deadline.
        connections = math.ceil(connections / 4)
    command = ["wrk", "-t1", f"-c{connections}", f"-d{seconds or MAX_FILL_SECONDS}s", "-s", HERE / "sizing.lua", node.url, "--"]
    command += ["random" if seconds else "once", callers.start, callers.stop, workload.path, workload.body, SETTLEMENT]
    counts = Counter(json.loads(subprocess.check_output(list(map(str, command))).splitlines()[-1]))
    if counts["invalid"] or counts["decided"] < (1 if seconds else len(callers)):
        raise SystemExit(f"requests were rejected, unmatched or undecided: {dict(counts)} for {workload.body}")
    return counts


def paced(node, workload, rate, arguments):
    """Runs an open loop. Returns the p99 in ms, measured from each request's scheduled time, and the degraded share."""
    body = Template(workload.body)
    total = rate * arguments.seconds
    latencies = []
    sent = degraded = 0
    with closing(Connections([node], arguments.connections)) as connections:
        start = time.monotonic()
        while len(latencies) < total:
            while sent < total and connections.idle[0] and (due := start + sent / rate) <= time.monotonic():
                caller = random.randrange(arguments.callers)
                text = body.substitute(caller=caller, ip=ip_address((10 << 24) + caller))
                connections.send(0, workload.path.encode(), text.encode(), due)
                sent += 1

            for due, response in connections.responses(0.001):
                token = re.search(rb'"reservation":"(.*?)"', response)
                if token and b'"settled"' not in response and DEGRADED not in response:
                    connections.send(0, b"/v1/settle", SETTLEMENT.encode() % token[1], due)
                else:
                    latencies.append(time.monotonic() - due)
                    degraded += DEGRADED in response
    return sorted(latencies)[total * 99 // 100] * 1000, degraded / total


def record_bytes(redis):
    """Estimates the memory that grows with the callers, by regressing the size of sampled hashes on their records."""
    keys = int(redis.query("dbsize")[0])
    lines = redis.query("-r", str(SAMPLED_KEYS), "eval", SAMPLE_KEY, "0")[0].splitlines()
    records, sizes = zip(*(map(int, line.split()) for line in lines if line != "0 0"))
    return statistics.linear_regression(records, sizes).slope * sum(records) / SAMPLED_KEYS * keys


def share(counts, name):
    return counts[name] / (counts["decided"] + counts["degraded"])


def measure_memory(node, redis, workload, arguments):
    """Sends every caller's first request, and returns the memory columns."""
    callers = arguments.callers
    few = callers * 2 // 5
    empty = redis.memory()
    columns = {}
    for batch in (range(few), range(few, callers)):
        closed_loop(node, workload, batch, arguments.connections)
        wait_until_idle(redis)  # Labels are written in the background.
        saved = delete_idempotency_records(redis)
        used = redis.memory() - empty
        columns[f"bytes per caller at {batch.stop:,}"] = f"{used / batch.stop:.0f}"

    marginal = record_bytes(redis)
    occupied_share = 1 - math.exp(-callers / HASHES_PER_LIMIT)
    columns["fixed MB"] = f"{(used - marginal) / occupied_share / 1e6:.0f}"
    columns["bytes per additional caller"] = f"{marginal / callers:.0f}"
    columns["bytes per recent request"] = f"{saved:.0f}"
    return columns


def delete_idempotency_records(redis):
    """These grow with the rate rather than the callers. Returns their mean size in bytes."""
    script = "local keys = redis.call('KEYS', '*once*') for _, key in ipairs(keys) do redis.call('DEL', key) end return #keys"
    before = redis.memory()
    count = int(redis.query("eval", script, "0")[0])
    return count and (before - redis.memory()) / count


def policies(arguments):
    """Each policy on one node and one Redis server."""
    for name, workload in WORKLOADS.items():
        with Trial(arguments, arguments.tidegate) as trial:
            redis = trial.own(Redis(trial.directory))
            node = start_node(trial, workload, redis)
            wait_for_peers([node])
            memory = measure_memory(node, redis, workload, arguments)

            before = [cpu_of(node), cpu_of(redis)]
            counts = closed_loop(node, workload, range(arguments.callers), arguments.connections, arguments.seconds)
            per_core = [counts["decided"] / (cpu_of(server) - old) for server, old in zip((node, redis), before)]

            peak = counts["decided"] / arguments.seconds
            rate = min(MAX_PACED_RATE, math.ceil(peak / 2 / 100) * 100)
            p99, degraded = paced(node, workload, rate, arguments)
        yield {
            "policy": name,
            "checks/s per node core": f"{round(per_core[0], -2):,.0f}",
            "checks/s per Redis core": f"{round(per_core[1], -2):,.0f}",
            "measured checks/s": f"{peak:,.0f}",
            "denied": f"{share(counts, 'denied'):.1%}",
            "p99": f"{p99:.1f} ms at {rate:,}/s",
            "degraded, saturated / paced": f"{share(counts, 'degraded'):.2%} / {degraded:.2%}",
            **memory,
        }


def measure_deployment(trial, workload, regions):
    arguments = trial.arguments
    names = REGION_NAMES[:regions]
    cores = f"{SERVER_CORE},{GENERATOR_CORE}"

    def start_store(name):
        (trial.directory / f"store-{name}").mkdir()
        return trial.own(RedisCluster(trial.directory / f"store-{name}", core=cores))

    def load(region):
        callers = range(TARGET_CALLERS * region // regions, TARGET_CALLERS * (region + 1) // regions)
        return closed_loop(nodes[region], workload, callers, 3 * arguments.connections // regions, seconds)

    # Long enough to outweigh the creation of the hashes, and the idle time while replication drains.
    seconds = 3 * arguments.seconds
    with ThreadPoolExecutor() as threads:
        stores = list(threads.map(start_store, names))
        settings = cluster_settings(trial.program, trial.directory, names)
        nodes = [start_node(trial, workload, store, settings=text, core=cores) for store, text in zip(stores, settings)]
        wait_for_peers(nodes)
        groups = [nodes, [server for store in stores for server in store.servers]]
        before = [cpu_of(*group) for group in groups]
        counts = sum(threads.map(load, range(regions)), Counter())

    is_drained = regions == 1 or drain(nodes)
    cpu = [(cpu_of(*group) - old) / counts["decided"] for group, old in zip(groups, before)]
    return {
        "measured checks/s": f"{counts['decided'] / seconds:,.0f}",
        "degraded": f"{share(counts, 'degraded'):.2%}",
        "replication caught up": "yes" if is_drained else "no",
        "µs per check, nodes / Redis": " / ".join(f"{each * 1e6:.0f}" for each in cpu),
        f"busy cores at {TARGET_RATE:,}/s, nodes / Redis (extrapolated)": " / ".join(f"{each * TARGET_RATE:.1f}" for each in cpu),
    }


def deployments(arguments):
    """10 per second and 5,000 per hour on Redis Cluster, with callers drawn from ten million. CPU covers all regions."""
    for name, regions, limits in (
        ("one region", 1, TWO_WINDOWS),
        ("three regions", 3, TWO_WINDOWS),
        ("three regions, plus a monthly quota", 3, [*TWO_WINDOWS, MONTHLY]),
    ):
        with Trial(arguments, arguments.tidegate) as trial:
            yield {"deployment": name, **measure_deployment(trial, Workload(policy(limits), API), regions)}


def client(arguments):
    """The README's policy through the Rust client. The client and the node share a core, and Redis has the other."""
    with Trial(arguments, arguments.tidegate) as trial:
        node = start_node(trial, WORKLOADS["README: 100 per minute"], trial.own(Redis(trial.directory)))
        for concurrency in (64, 256, 1_024):
            command = ["taskset", "-c", SERVER_CORE, arguments.client, node.url, concurrency, arguments.callers, arguments.seconds]
            report = json.loads(subprocess.check_output(list(map(str, command))))
            yield {
                "checks in flight": f"{concurrency:,}",
                "checks/s": f"{report['decided'] / report['seconds']:,.0f}",
                "p99": f"{report['p99_ms']:.1f} ms",
                "degraded": f"{share(report, 'degraded'):.2%}",
                "sustained": "yes" if share(report, "degraded") <= MAX_DEGRADED_SHARE else "no",
            }


PARTS = {part.__name__: part for part in (policies, deployments, client)}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--tidegate", required=True, type=os.path.abspath, help="an optimized build of the node")
    parser.add_argument("--client", type=os.path.abspath, help="an optimized build of the example `client_checks`")
    parser.add_argument("--callers", type=int, default=100_000, help="distinct callers")
    parser.add_argument("--seconds", type=int, default=5, help="length of each load; `deployments` takes three times as long")
    parser.add_argument("--connections", type=int, default=128, help="connections; `deployments` uses three times as many")
    parser.add_argument("parts", nargs="*", metavar="PART", default=list(PARTS), help="the tables to print")
    arguments = parser.parse_args()
    if unknown := set(arguments.parts) - set(PARTS):
        parser.error(f"there is no part {unknown.pop()}; there are {', '.join(PARTS)}")
    if "client" in arguments.parts and not os.path.isfile(arguments.client or ""):
        parser.error("the example `client_checks` is missing: pass --client PROGRAM, or run only `policies deployments`")

    # Stop the servers on SIGTERM too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.sched_setaffinity(0, {GENERATOR_CORE})
    # A collection would pause the open loop, and count as latency.
    gc.disable()

    for name in arguments.parts:
        print(f"\n{PARTS[name].__doc__}\n")
        for index, row in enumerate(PARTS[name](arguments)):
            if index == 0:
                print(f"| {' | '.join(row)} |\n|---{'|--:' * (len(row) - 1)}|")
            print(f"| {' | '.join(row.values())} |", flush=True)


if __name__ == "__main__":
    main()
