"""Measures the customer directory: its memory, its load time, and its cost per check.

The alternative is a node without one, to which the application sends the customer's attributes itself.
"""

import argparse
import signal
import statistics
import subprocess
import tempfile
import time
from contextlib import ExitStack
from hashlib import sha256
from pathlib import Path

from harness import JSON, Load, Node, Redis, Request, cpu_seconds, print_table
from testbed import wait_until

POLICIES = """
[[policy]]
name = "plan"
match.customer = "**"
key = ["customer"]
labels = ["customer", "tier"]
limit = [{ name = "monthly", quota = 1_000, window = "month", anchor = "billing_date" }]
tier.pro.quota.monthly = 1_000_000_000
tier.max = {}
"""
KEY_ONLY = '{"attributes":{"api_key":"key-000000"}}'
LOOKED_UP = '{"attributes":{"api_key":"k","customer":"customer-key-000000","tier":"pro","billing_date":"2026-03-17"}}'
ACTIVE_KEYS = 50_000
WARM_UP_SECONDS, ROUNDS, SECONDS = 6, 9, 1


def write_rows(path: Path, keys: int, tier: str) -> None:
    draft = path.with_suffix(".new")
    with draft.open("w") as file:
        file.write("api_key,customer,tier,billing_date\n")
        for key in range(keys):
            file.write(f"{sha256(b'key-%06d' % key).hexdigest()},customer-key-{key:06},{tier},2026-03-17\n")
    draft.rename(path)


def source_of(path: Path, postgres: str | None) -> str:
    """The settings that read the rows of a file. With PostgreSQL, they are copied into a table first."""
    if not postgres:
        return f'source = "file:{path}"\n'
    table = "CREATE UNLOGGED TABLE IF NOT EXISTS bench_keys (api_key text, customer text, tier text, billing_date date)"
    steps = [table, "TRUNCATE bench_keys", f"\\copy bench_keys FROM '{path}' CSV HEADER"]
    subprocess.run(["psql", "-q1", postgres, *(f"--command={step}" for step in steps)], check=True, capture_output=True)
    return f'source = "{postgres}"\nquery = "SELECT * FROM bench_keys"\n'


def peak_in_reload(node: Node) -> float:
    """Starts a full read, and returns the peak of the node's memory until that has ended."""
    series, peak = "tidegate_customer_read_timestamp_seconds", 0
    before = node.metric(series)
    wait_until("the timestamp can change", lambda: time.time() > before + 1)
    node.signal(signal.SIGHUP)
    while node.metric(series) == before:
        peak = max(peak, node.resident())
        time.sleep(0.02)
    return float(max(peak, node.resident()))


def cpu_per_check(load: Load, node: Node, body: str) -> float:
    before = cpu_seconds(node.pid), node.metric("rate_limit_requests_total")
    load.run(node, Request("POST", "/v1/check", body, JSON), ACTIVE_KEYS, SECONDS)
    return float((cpu_seconds(node.pid) - before[0]) / (node.metric("rate_limit_requests_total") - before[1]))


def relative_cpu(load: Load, node: Node, plain: Node) -> str:
    # A caller's first check also writes its labels.
    for server, body in [(node, KEY_ONLY), (plain, LOOKED_UP)]:
        load.run(server, Request("POST", "/v1/check", body, JSON), ACTIVE_KEYS, WARM_UP_SECONDS)
    ratios = [cpu_per_check(load, node, KEY_ONLY) / cpu_per_check(load, plain, LOOKED_UP) for _ in range(ROUNDS)]
    return f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def measure(arguments: argparse.Namespace, keys: int, home: Path, stack: ExitStack) -> dict[str, str]:
    policies, rows = home / "policies.toml", home / "customers.csv"
    policies.write_text(POLICIES)
    write_rows(rows, keys, "pro")
    redis = Redis(home)
    stack.callback(redis.end)
    plain = Node(arguments.tidegate, home, policies, redis)
    stack.callback(plain.end)

    table = f'[customers]\nhash = "sha256"\n{source_of(rows, arguments.postgres)}'
    began = time.monotonic()
    node = Node(arguments.tidegate, home, policies, store=Node.store(redis, 0) + table, seconds=300)
    stack.callback(node.end)
    took = time.monotonic() - began
    wait_until("all keys are loaded", lambda: node.metric("tidegate_customer_keys") == keys)
    at_start = node.resident("VmHWM")
    # jemalloc returns freed memory to the system within ten seconds.
    time.sleep(12)
    empty, loaded = plain.resident(), node.resident()

    unchanged = peak_in_reload(node)
    cpu = relative_cpu(Load(home), node, plain)
    before = node.resident()
    write_rows(rows, keys, "max")
    source_of(rows, arguments.postgres)
    changed = peak_in_reload(node) - before + loaded
    return {
        "start, in s": f"{took:.1f}",
        "memory, in MB": f"{(loaded - empty) / 1e6:.0f}",
        "peak at the start": f"{(at_start - empty) / 1e6:.0f}",
        "peak in a reload": f"{(unchanged - empty) / 1e6:.0f}",
        "peak if every row changes": f"{(changed - empty) / 1e6:.0f}",
        "CPU per check, relative": cpu,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tidegate", required=True)
    parser.add_argument("--keys", type=int, nargs="+", default=[50_000, 1_000_000, 10_000_000])
    parser.add_argument("--postgres", metavar="URL", help="read the table bench_keys, which is replaced, instead of a file")
    arguments = parser.parse_args()
    columns = {}
    for keys in arguments.keys:
        with ExitStack() as stack:
            home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            columns[f"{keys:,}"] = measure(arguments, keys, home, stack)
    print_table("keys", columns)


if __name__ == "__main__":
    main()
