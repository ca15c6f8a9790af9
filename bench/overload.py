"""Measures nodes with default settings under overload, and fails if the new build misses a target.

Goodput is the rate of checks that Redis decides. docs/how-it-works/benchmarks.md describes the parts.
"""

import argparse
import itertools
import json
import math
import operator
import os
import resource
import signal
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import overload_plot
from harness import HERE, SERVER_CORE, print_table
from overload_customers import NEWCOMERS, Client, Customers
from overload_load import Deployment, degraded_percent, goodput, interval, total, wait_until

CONNECTIONS = [128, 256, 512, 1_000]
BATCH_SIZES = [8, 32, 64]
BATCH_CONNECTIONS = [32, 256]
EVICTION_POLICIES = ["noeviction", "volatile-lru", "allkeys-lru"]
MAX_MEMORY = 24 << 20
LOAD_FACTORS = [0.5, 1, 1.5, 2, 3]
BASELINE_ROUNDS = 7
# The size of the background jobs, per second of --seconds.
IMPORTED_CALLERS = 1_000
MAX_JOB_SECONDS = 60
COMPARISONS = {"<": operator.lt, "≤": operator.le, "=": operator.eq, "≥": operator.ge}


class Benchmark:
    """Each part's method returns raw figures, which `PARTS` turns into rows."""

    def __init__(self, arguments):
        self.arguments = arguments
        self.step_seconds = math.ceil(arguments.seconds / 4)
        self.after_seconds = 3 * self.step_seconds
        self.capacities = {}

    def run(self, part):
        builds = {"before": self.arguments.before, "now": self.arguments.tidegate}
        if part == "baseline":
            return {"now": self.baseline(builds)}
        return {name: getattr(self, part)(program) for name, program in builds.items() if program}

    def capacity(self, slow=False):
        """The new build's best goodput in a closed loop. Both builds are offered the same multiples of it."""
        slow = slow or self.arguments.slow_redis
        if slow not in self.capacities:
            rates = []
            with Deployment(self.arguments, self.arguments.tidegate, slow=slow) as deployment:
                for connections in (32, 128):
                    with deployment.load(connections):
                        rates.append(goodput(deployment.measure(self.step_seconds / 2)))
            self.capacities[slow] = max(rates)
        return self.capacities[slow]

    def step(self, program, slow=False, **load):
        """Measures one load on new servers, so that it does not inherit the previous load's backlog."""
        with Deployment(self.arguments, program, slow=slow) as deployment, deployment.load(**load):
            time.sleep(self.step_seconds / 5)
            return {**load, **deployment.measure(self.step_seconds)}

    def connections(self, program):
        return [self.step(program, connections=count) for count in CONNECTIONS]

    def batches(self, program):
        return [self.step(program, connections=count, lines=lines) for lines in BATCH_SIZES for count in BATCH_CONNECTIONS]

    def rate(self, program):
        capacity = self.capacity(slow=True)
        return [{"factor": factor, **self.step(program, slow=True, rate=factor * capacity)} for factor in LOAD_FACTORS]

    def flood(self, program):
        with Deployment(self.arguments, program, two_regions=True) as deployment:
            return self.watch_customers(deployment, connections=max(CONNECTIONS))

    def memory(self, program):
        floods = {}
        for policy in EVICTION_POLICIES:
            with Deployment(self.arguments, program, two_regions=True) as deployment:
                for server in deployment.servers:
                    server.query("config", "set", "maxmemory", str(MAX_MEMORY), "maxmemory-policy", policy)
                floods[policy] = self.watch_customers(deployment, connections=64)
                floods[policy]["fill"] = max(server.memory() for server in deployment.servers) / MAX_MEMORY
                floods[policy]["export"] = measure_job(deployment, partial(run_command, deployment, "export", "--out", "out.csv"))
        return floods

    def watch_customers(self, deployment, **load):
        customers = Customers(deployment)
        with customers.active():
            before = deployment.watch(self.step_seconds)
            with deployment.load(**load):
                during = deployment.watch(self.arguments.seconds)
            after = deployment.watch(self.after_seconds)

        for second in before + during + after:
            second["customers"] = customers.during(second)
        return {"before": before, "during": during, "after": after, "bills": customers.audit_bills()}

    def pause(self, program):
        rate = self.capacity() / 2
        with Deployment(self.arguments, program) as deployment, deployment.load(rate=rate):
            before = deployment.watch(2)
            for server in deployment.redis.servers:
                server.signal(signal.SIGSTOP)
            during = deployment.watch(self.arguments.seconds)
            for server in deployment.redis.servers:
                server.signal(signal.SIGCONT)
            return {"rate": rate, "before": before, "during": during, "after": deployment.watch(self.after_seconds)}

    def background(self, program):
        rate = self.capacity() / 5
        callers = [f"imported-{number}" for number in range(IMPORTED_CALLERS * self.arguments.seconds)]
        with Deployment(self.arguments, program, two_regions=True) as deployment, deployment.load(rate=rate):
            (deployment.directory / "in.csv").write_text("api_key,used\n" + "".join(f"{key},1\n" for key in callers))
            jobs = {
                "no job": lambda: time.sleep(self.step_seconds / 2),
                "import": lambda: run_command(deployment, "import", "in.csv"),
                "export": lambda: run_command(deployment, "export", "--out", "out.csv"),
                "restore": lambda: wipe_and_restore(deployment, callers[:: len(callers) // 100]),
            }
            return {"rate": rate, "jobs": {name: measure_job(deployment, job) for name, job in jobs.items()}}

    def baseline(self, builds):
        """Alternates between the builds, because a shared machine's speed changes within seconds."""
        rounds = {kind: {name: [] for name in builds} for kind in ("unloaded", "peak")}
        with ExitStack() as stack:
            deployments = [
                (name, stack.enter_context(Deployment(self.arguments, program, cores={SERVER_CORE})))
                for name, program in builds.items()
            ]
            for (kind, connections), _ in itertools.product([("unloaded", 1), ("peak", 64)], range(BASELINE_ROUNDS)):
                deployments.reverse()
                for name, deployment in deployments:
                    with deployment.load(connections):
                        rounds[kind][name].append(goodput(deployment.measure(self.step_seconds / 5)))
        return rounds


def run_command(deployment, *words):
    url = f"http://127.0.0.1:{deployment.nodes[0].admin}"
    command = [deployment.program, *words, "--url", url, "--policy", "metered"]
    log = deployment.arguments.log
    subprocess.run(command, cwd=deployment.directory, stdout=log, stderr=log, check=True, timeout=MAX_JOB_SECONDS)


def wipe_and_restore(deployment, sample):
    client = Client()

    def has_sample(node):
        return all(client.usage(node, "/metered", key) == 1 for key in sample)

    def is_restored():
        return not deployment.nodes[0].metric("tidegate_store_recovering") and has_sample(deployment.nodes[0])

    wait_until("the import has replicated", lambda: has_sample(deployment.remote))
    epochs = deployment.nodes[0].metric("tidegate_store_epochs_total")
    deployment.redis.query("flushall", "async")
    wait_until("the wipe is detected", lambda: deployment.nodes[0].metric("tidegate_store_epochs_total") > epochs)
    wait_until("the region is restored", is_restored, MAX_JOB_SECONDS)


def measure_job(deployment, job):
    before = deployment.counters()
    failed = False
    try:
        job()
    except (subprocess.SubprocessError, TimeoutError) as error:
        print(error, file=sys.stderr)
        failed = True
    return {"failed": failed, **interval(before, deployment.counters())}


# Each row is a label, a value and an optional target.


def step_row(label, step):
    cores = " / ".join(f"{step[name] / step['seconds']:.2f}" for name in ("redis_cpu", "node_cpu"))
    value = f"{goodput(step):,.0f} ({degraded_percent(step):.0f}%; {cores})"
    return f"goodput at {label} (degraded; cores of Redis / nodes)", value, None


def cliff_rows(steps, overloaded, capacity=1):
    peak = max(capacity, *map(goodput, steps))
    yield "lowest goodput in overload, % of peak", 100 * min(map(goodput, overloaded)) / peak, "≥ 80"
    yield "breaker openings", total(steps, "openings"), None


def offered_percent(rate, *intervals):
    return 100 * total(intervals, "checks") / total(intervals, "seconds") / rate


def recovery_rows(after):
    """Recovery ends at the first second with under 1% degraded checks, provided that this also holds for the rest."""
    healthy = (at for at in range(len(after)) if max(degraded_percent(after[at]), degraded_percent(*after[at:])) < 1)
    recovery = next(healthy, math.inf)
    yield f"seconds to recover (watched for {len(after)})", recovery, "≤ 10"

    backlogs = [second["backlog"] for second in after]
    draining = backlogs if recovery == math.inf else backlogs[recovery:]
    stalls = sum(0 < old <= new for old, new in itertools.pairwise(draining))
    yield "backlog afterwards, every 3 s", " → ".join(f"{each:,.0f}" for each in backlogs[::3]), None
    yield "seconds in which the backlog did not shrink", stalls, "= 0"
    # In the first second, calls that were sent during the fault are still failing.
    yield "breaker openings while draining", total(after[1:], "openings"), "= 0"


def connections_rows(steps):
    for step in steps:
        yield step_row(f"{step['connections']:,} connections", step)
    yield from cliff_rows(steps, steps)


def batches_rows(steps):
    for step in steps:
        yield step_row(f"{step['connections']:,} connections × {step['lines']} checks", step)
    yield "lowest goodput, % of peak", 100 * min(map(goodput, steps)) / max(map(goodput, steps)), "≥ 50"
    yield "breaker openings", total(steps, "openings"), "= 0"


def rate_rows(steps):
    for step in steps:
        yield step_row(f"{step['factor']}×, {step['rate']:,.0f}/s", step)
    overloaded = [step for step in steps if step["factor"] > 1]
    yield from cliff_rows(steps, overloaded, capacity=steps[0]["rate"] / steps[0]["factor"])
    yield "lowest % of the intended load delivered", min(offered_percent(step["rate"], step) for step in steps), "≥ 95"


def customer_rows(seconds, bills):
    for name in seconds[0]["customers"]["probes"]:
        probes = [second["customers"]["probes"][name] for second in seconds]
        yield f"% of {name}", 100 * total(probes, "wrong") / total(probes, "sent"), None if name == NEWCOMERS else "< 1"
    for kind, count in bills.items():
        yield f"{kind} bills", count, None if kind == "exact" else "= 0"


def memory_rows(floods):
    for policy, flood in floods.items():
        # A full Redis stays full, so the time after the flood counts too.
        for label, value, target in customer_rows(flood["during"] + flood["after"], flood["bills"]):
            yield f"{policy}: {label}", value, target
        yield f"{policy}: % of `maxmemory` in use", 100 * flood["fill"], "≥ 70"
        yield f"{policy}: failed exports", int(flood["export"]["failed"]), "= 0"


def flood_rows(flood):
    during = flood["during"]
    yield "checks per second", total(during, "checks") / total(during, "seconds"), None
    yield "goodput", statistics.mean(map(goodput, during)), None
    yield from customer_rows(during, flood["bills"])
    yield "units lost, including the flood's", total(during + flood["after"], "lost"), None
    yield "breaker openings during the flood", total(during, "openings"), None
    # Only the customers send checks after the flood.
    yield from recovery_rows([{**second, **second["customers"]} for second in flood["after"]])


def pause_rows(pause):
    seconds = pause["during"] + pause["after"]
    yield "checks per second", pause["rate"], None
    yield "% of the intended load delivered", offered_percent(pause["rate"], *seconds), "≥ 95"
    yield "% degraded before the pause", degraded_percent(*pause["before"]), None
    yield "units lost", total(seconds, "lost"), None
    yield from recovery_rows(pause["after"])


def background_rows(background):
    jobs = background["jobs"]
    yield "checks per second", background["rate"], None
    yield "% of the intended load delivered", offered_percent(background["rate"], *jobs.values()), "≥ 95"
    yield "failed jobs", total(jobs.values(), "failed"), "= 0"
    for name, job in jobs.items():
        yield f"{name}: seconds", job["seconds"], None
        yield f"{name}: % degraded", degraded_percent(job), "< 1"
        yield f"{name}: breaker openings", job["openings"], "= 0"


def baseline_rows(rounds):
    # With one connection in a closed loop, the mean latency is the inverse of the rate.
    latencies = {name: [1e6 / max(1, rate) for rate in rates] for name, rates in rounds["unloaded"].items()}
    for label, builds, target in [("unloaded latency in µs", latencies, "≤ 1.1"), ("peak goodput", rounds["peak"], "≥ 0.9")]:
        ratios = [now / max(1, before) for now, before in zip(builds["now"], builds["before"])]
        yield f"{label}: before, now", "; ".join(f"{statistics.median(each):,.0f}" for each in builds.values()), None
        yield f"{label}: median ratio", statistics.median(ratios), target
        yield f"{label}: range of ratios", f"{min(ratios):.2f} to {max(ratios):.2f}", None


PARTS = {
    "connections": connections_rows,
    "batches": batches_rows,
    "rate": rate_rows,
    "flood": flood_rows,
    "memory": memory_rows,
    "pause": pause_rows,
    "background": background_rows,
    "baseline": baseline_rows,
}


def format_value(value):
    if isinstance(value, str):
        return value
    if value == math.inf:
        return "not reached"
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def report(part, builds):
    """Prints a part's table, and returns the targets that the new build missed."""
    rows = {name: list(PARTS[part](figures)) for name, figures in builds.items()}
    columns = {name: {label: format_value(value) for label, value, _ in rows[name]} for name in rows}
    targets = {}
    missed = []
    for label, value, target in rows["now"]:
        targets[label] = target or ""
        if target and not COMPARISONS[target[0]](value, float(target[1:])):
            targets[label] += " MISSED"
            missed.append(f"{part}: {label}")
    print_table(part, {**columns, "target": targets})
    return missed


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"{', '.join(PARTS)}; default: all")
    source = parser.add_mutually_exclusive_group(required=True)
    source.add_argument("--tidegate", type=os.path.abspath, help="an optimized build of the node")
    source.add_argument("--load", type=Path, nargs="+", metavar="JSON", help="report saved figures; later files win")
    parser.add_argument("--before", type=os.path.abspath, help="another build to compare with")
    parser.add_argument("--idempotent", action="store_true", help="give each check of the load an Idempotency-Key")
    parser.add_argument("--cluster", action="store_true", help="use a Redis Cluster of three in each region")
    parser.add_argument("--nodes", type=int, default=1, help="nodes in the loaded region")
    parser.add_argument("--slow-redis", action="store_true", help="run that region's Redis under Valgrind, as `rate` does")
    parser.add_argument("--seconds", type=int, default=20, help="length of the flood and the pause; the rest scales with it")
    default_json = HERE.parent / time.strftime("target/overload/%Y%m%d-%H%M%S.json")
    parser.add_argument("--json", type=Path, default=default_json, help="where to save the figures, with the nodes' log beside it")
    images = HERE.parent / "docs/images"
    parser.add_argument("--plot", type=Path, nargs="?", const=images, metavar="DIR", help="write SVGs, by default to docs/images")
    parser.add_argument("--names", nargs=2, default=["before", ""], metavar=("BEFORE", "NOW"), help="the builds' names in plots")

    arguments = parser.parse_args()
    if unknown := set(arguments.parts) - set(PARTS):
        parser.error(f"unknown part {unknown.pop()}; choose from {', '.join(PARTS)}")
    if "baseline" in arguments.parts and not (arguments.before or arguments.load):
        parser.error("baseline needs --before")
    return arguments


def measure_parts(arguments):
    # Stop the servers on SIGTERM too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))

    benchmark = Benchmark(arguments)
    results = {}
    arguments.json.parent.mkdir(parents=True, exist_ok=True)
    with arguments.json.with_suffix(".log").open("w") as arguments.log:
        print(f"Saving the figures in {arguments.json}, and the nodes' log in {arguments.log.name}", flush=True)
        for part in arguments.parts or PARTS:
            if part == "baseline" and not arguments.before:
                print("Skipping baseline, which needs --before")
                continue
            results[part] = benchmark.run(part)
            arguments.json.write_text(json.dumps(results))
            yield part, results[part]


def load_parts(arguments):
    saved = {}
    for file in arguments.load:
        saved.update(json.loads(file.read_text()))
    return [(part, saved[part]) for part in arguments.parts or PARTS if part in saved]


def main():
    arguments = parse_arguments()
    results = {}
    missed = []
    for part, builds in load_parts(arguments) if arguments.load else measure_parts(arguments):
        results[part] = builds
        missed += report(part, builds)

    if arguments.plot:
        overload_plot.write(arguments.plot, results, dict(zip(["before", "now"], arguments.names)))
    if missed:
        sys.exit("Missed targets:\n  " + "\n  ".join(missed))


if __name__ == "__main__":
    main()
