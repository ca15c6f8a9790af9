"""Prints the tables of docs/recipes/sizing.md. Degraded checks never count as throughput."""

import argparse
import gc
import json
import math
import os
import random
import re
import signal
import subprocess
import time
from collections import Counter
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from ipaddress import ip_address
from itertools import islice
from string import Template

from harness import GENERATOR_CORE, HERE, Redis, wait_for_peers
from redis_cost import MONTHLY, TWO_WINDOWS, Trial, cpu_of, policy, start_regions, wait_until_idle
from regions import drain
from traffic import DEGRADED, Connections

CHECKS_PER_REQUEST = 256
BATCH_CONNECTIONS = 16
# Above this, the open loop would measure Python rather than the node.
MAX_PACED_RATE = 5_000
MAX_FILL_SECONDS = 300
RESULT = "checks/s | µs in node / Redis | degraded"
SETTLEMENT = '{"reservation":"%s","costs":{"tokens":1234}}'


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
BILLED = "the same, plus a billed monthly quota"
WORKLOADS = {
    "README: 100 per minute": Workload(policies_in("README.md"), API),
    "10 per second and 5,000 per hour": Workload(policy(TWO_WINDOWS), API),
    BILLED: Workload(policy([*TWO_WINDOWS, MONTHLY]) + 'labels = ["api_key"]\n', API),
    "plans": Workload(policies_in("docs/recipes/plans-and-quotas.md"), {**CUSTOMER, "billing_date": "2026-03-$day"}),
    "logins": Workload(policies_in("docs/recipes/logins.md"), {"route": "/login", "user": "user-$caller", "ip": "$ip"}),
    "token budget (reserve and settle)": Workload(
        policies_in("docs/recipes/token-budget.md"),
        {**CUSTOMER, "api_key": "key-$caller", "billing_start": "2026-03-17"},
        "/v1/reserve",
    ),
}


def billing_day(caller):
    return f"{1 + caller % 28:02}"


def start_node(trial, workload, redis, **more):
    return trial.node(workload.policies, redis, timeout=None, listen="", **more)


def generate(node, workload, callers, connections, seconds):
    command = ["wrk", "-t1", f"-c{connections}", f"-d{seconds or MAX_FILL_SECONDS}s", "-s", HERE / "sizing.lua", node.url, "--"]
    command += ["random" if seconds else "once", callers.start, callers.stop, workload.path, workload.body, SETTLEMENT]
    return Counter(json.loads(subprocess.check_output(list(map(str, command))).splitlines()[-1]))


def closed_loop(node, workload, callers, connections, seconds=None):
    """Saturates a node for `seconds`, or else until each of the `callers` has sent one request. Returns the counts."""
    if workload.path == "/v1/reserve":
        # Reservations take several times as long, so the same queue would outlast the deadline.
        connections = math.ceil(connections / 4)
    counts = generate(node, workload, callers, connections, seconds)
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
                text = body.substitute(caller=caller, day=billing_day(caller), ip=ip_address((10 << 24) + caller))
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


def share(counts, name):
    return counts[name] / (counts["decided"] + counts["degraded"])


def measure_memory(node, redis, workload, arguments):
    """Sends every caller's first request, and splits the growth of the memory into a fixed and a variable part."""
    empty = redis.memory()
    half = arguments.callers // 2
    used = []
    for batch in (range(half), range(half, 2 * half)):
        closed_loop(node, workload, batch, arguments.connections)
        wait_until_idle(redis)  # Labels are written in the background.
        saved = delete_idempotency_records(redis)
        used.append(redis.memory() - empty)
    return {
        "bytes per additional caller": f"{(used[1] - used[0]) / half:.0f}",
        "fixed MB": f"{(2 * used[0] - used[1]) / 1e6:.1f}",
        "bytes per recent request": f"{saved:.0f}",
    }


def delete_idempotency_records(redis):
    """These grow with the rate rather than the callers. Returns their mean size in bytes."""
    script = "local keys = redis.call('KEYS', '*once*') for _, key in ipairs(keys) do redis.call('DEL', key) end return #keys"
    before = redis.memory()
    count = int(redis.query("eval", script, "0")[0])
    return count and (before - redis.memory()) / count


def batch_loop(node, workload, callers, seconds):
    """Saturates a node with batches. Returns the counts, which come from its metrics."""

    def read():
        checks, degraded = node.metric("rate_limit_check_seconds_count"), node.metric("tidegate_degraded_checks_total")
        return Counter(decided=checks - degraded, degraded=degraded)

    before = read()
    generate(node, replace(workload, path="/v1/check/batch"), callers, BATCH_CONNECTIONS, seconds)
    return read() - before


def saturate(node, redis, load, seconds):
    """Runs a load, and returns its decided checks per second, and a summary with the CPU time of each."""
    before = [cpu_of(node), cpu_of(redis)]
    counts = load(seconds)
    micros = [(cpu_of(server) - old) / counts["decided"] * 1e6 for server, old in zip((node, redis), before)]
    rate = counts["decided"] / seconds
    return rate, f"{round(rate, -2):,.0f} | {micros[0]:.0f} / {micros[1]:.0f} | {share(counts, 'degraded'):.2%}"


def policies(arguments):
    """Each policy on one node and one Redis server."""
    callers = range(arguments.callers)
    for name, workload in WORKLOADS.items():
        with Trial(arguments, arguments.tidegate) as trial:
            redis = trial.own(Redis(trial.directory))
            node = start_node(trial, workload, redis)
            wait_for_peers([node])
            memory = measure_memory(node, redis, workload, arguments)

            single = partial(closed_loop, node, workload, callers, arguments.connections)
            peak, singles = saturate(node, redis, single, arguments.seconds)
            rate = min(MAX_PACED_RATE, math.ceil(peak / 2 / 100) * 100)
            p99, degraded = paced(node, workload, rate, arguments)

            batches = "| |"
            # Reservations have no batches, and so many logins would only be denied.
            if workload.path == "/v1/check" and name != "logins":
                _, batches = saturate(node, redis, partial(batch_loop, node, workload, callers), arguments.seconds)
        yield {
            "policy": name,
            f"single {RESULT}": singles,
            f"batched {RESULT}": batches,
            "p99": f"{p99:.1f} ms at {rate:,}/s, {degraded:.2%} degraded",
            **memory,
        }


def send_batches(node, workload, callers):
    """Checks these callers in batches, which fill the node's calls to Redis. Returns the number of degraded checks."""
    body = workload.body.replace("$caller", "%(caller)d").replace("$day", "%(day)s")
    callers = iter(callers)
    batches = iter(lambda: list(islice(callers, CHECKS_PER_REQUEST)), [])
    degraded = in_flight = 0
    with closing(Connections([node], 2)) as connections:
        while True:
            while connections.idle[0] and (batch := next(batches, None)):
                checks = ",".join(body % {"caller": caller, "day": billing_day(caller)} for caller in batch)
                connections.send(0, b"/v1/check/batch", f'{{"checks":[{checks}]}}'.encode(), None)
                in_flight += 1
            if not in_flight:
                return degraded
            for _, response in connections.responses(1):
                if b'"results"' not in response:
                    raise SystemExit(f"a batch was rejected: {response[:500]}")
                degraded += response.count(DEGRADED)
                in_flight -= 1


def population(arguments):
    """The billed policy with all callers in one Redis server. Each check comes from a random one of them."""
    workload, callers = WORKLOADS[BILLED], range(arguments.population)
    with Trial(arguments, arguments.tidegate) as trial:
        redis = trial.own(Redis(trial.directory))
        node = start_node(trial, workload, redis)
        wait_for_peers([node])
        send_batches(node, workload, callers)
        wait_until_idle(redis)
        memory = redis.memory()

        _, batches = saturate(node, redis, partial(batch_loop, node, workload, callers), 6 * arguments.seconds)
        yield {
            "callers": f"{len(callers):,}",
            f"batched {RESULT}": batches,
            "Redis": f"{memory / 1e9:.1f} GB",
            "node's peak": f"{node.resident('VmHWM') >> 20} MiB",
        }


def regions(arguments):
    """Bytes per additional caller in each of three regions, under two sliding windows and a monthly quota."""
    half = arguments.callers // 2
    for name, homes in (("stay in the first region", 1), ("use all three", 3)):
        with Trial(arguments, arguments.tidegate) as trial:
            stores, nodes = start_regions(trial, WORKLOADS[BILLED].policies)
            used = []
            for callers in (range(half), range(half, 2 * half)):
                for node in nodes[:homes]:
                    send_batches(node, WORKLOADS[BILLED], callers)
                if not drain(nodes):
                    raise SystemExit("replication has not caught up")
                used.append([store.memory() for store in stores])
        yield {"callers": name, "bytes": " / ".join(f"{(late - early) / half:.0f}" for early, late in zip(*used))}


PARTS = {part.__name__: part for part in (policies, population, regions)}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--tidegate", required=True, type=os.path.abspath, help="an optimized build of the node")
    parser.add_argument("--callers", type=int, default=100_000, help="distinct callers")
    parser.add_argument("--seconds", type=int, default=5, help="length of each load")
    parser.add_argument("--connections", type=int, default=128, help="connections")
    parser.add_argument("--population", type=int, default=10_000_000, help="the callers of `population`")
    parser.add_argument("parts", nargs="*", metavar="PART", default=list(PARTS), help="the tables to print")
    arguments = parser.parse_args()
    if unknown := set(arguments.parts) - set(PARTS):
        parser.error(f"there is no part {unknown.pop()}; there are {', '.join(PARTS)}")

    # Stop the servers on SIGTERM too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.sched_setaffinity(0, {GENERATOR_CORE})
    # A collection would pause the open loop, and count as latency.
    gc.disable()

    for name in arguments.parts:
        print(f"\n{PARTS[name].__doc__}\n")
        for index, row in enumerate(PARTS[name](arguments)):
            if index == 0:
                header = " | ".join(row)
                print(f"| {header} |\n|---{'|--:' * header.count('|')}|")
            print(f"| {' | '.join(row.values())} |", flush=True)


if __name__ == "__main__":
    main()
