"""Millions of callers on one node with a memory store: their memory, and the latency of other checks while they expire or arrive."""

import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from harness import Node, open_loop, send_callers

# The callers of the other checks, which are sent one by one in an open loop. They never expire.
OTHER_CALLERS = 100_000
ROW_SECONDS = 10
EXPIRY_WINDOWS_MAX = 6
BURST, BURST_SECONDS = 1_000_000, 10
# The limit has room for all. So a check is refused only if the store has not decided it.
POLICY = """[[policy]]
name = "policy"
match = {{ route = "/api/**" }}
key = ["api_key"]
on_store_failure = "closed"
[[policy.limit]]
name = "limit"
quantity = 1_000_000_000
window = "{seconds}s"
scope = "global"
consistency = "eventual"
"""


@dataclass
class Latency:
    """The latency of the other checks during one row of 10 s."""

    p50_ms: float
    p99_ms: float
    sent: int
    # Checks that got no answer, or that the store has not decided.
    failed: int
    # Checks that were due, but that the generator has not sent.
    unsent: int


def other_checks(arguments, node):
    more = ["--attribute", "route=/api/orders"]
    found = open_loop(arguments.tidegate, node, arguments.rate, ROW_SECONDS, OTHER_CALLERS, *more)
    p50, p99 = (found["latency_us"][name] / 1000 for name in ("p50", "p99"))
    return Latency(p50, p99, found["sent"], found["sent"] - found["allowed"], found["offered"] - found["sent"])


def fill(callers, node):
    """Sends one check of each caller, and prints the memory that they take."""
    print(f"1 of 3: {callers:,} callers send one check each", flush=True)
    empty_node = node.resident()
    took, admitted = 0, 0
    for first in range(0, callers, 1_000_000):
        seconds, more = send_callers(node.port, first, min(first + 1_000_000, callers))
        took, admitted = took + seconds, admitted + more
        print(f"  {admitted:,} admitted after {took:.0f} s", flush=True)
    print(f"  the node takes {(node.resident() - empty_node) / callers:.0f} bytes for a caller")
    return admitted


def expire(arguments, node, window_seconds):
    """Sends the other checks until the callers have expired. Returns the rows with hardly any expiry, and the rest."""
    stored = lambda: node.metric("tidegate_store_records ")
    print(f"\n2 of 3: {arguments.rate:,} other checks per second, until the callers expire; a row every {ROW_SECONDS} s")
    print(f"  {'records':>12} {'p50 ms':>8} {'p99 ms':>8} {'failed':>8}", flush=True)
    quiet, expiring, left = [], [], stored()
    deadline = time.monotonic() + EXPIRY_WINDOWS_MAX * window_seconds
    while left > 0.01 * arguments.callers + OTHER_CALLERS:
        if time.monotonic() > deadline:
            print(f"  not all have expired after {EXPIRY_WINDOWS_MAX} windows")
            break
        row = other_checks(arguments, node)
        earlier, left = left, stored()
        print(f"  {left:12,.0f} {row.p50_ms:8.2f} {row.p99_ms:8.2f} {row.failed:8,}", flush=True)
        (expiring if earlier - left > 0.01 * arguments.callers else quiet).append(row)
    return quiet, expiring


def burst(arguments, node):
    """Sends the other checks while new callers arrive. Returns their rows, and how many new callers were admitted."""
    print(f"\n3 of 3: other checks, while {BURST:,} new callers try to arrive within {BURST_SECONDS} s", flush=True)
    with ThreadPoolExecutor() as threads:
        first = arguments.callers
        sending = threads.submit(send_callers, node.port, first, first + BURST, BURST / BURST_SECONDS)
        rows = [other_checks(arguments, node)]
        while not sending.done():
            rows.append(other_checks(arguments, node))
        took, admitted = sending.result()
    print(f"  {admitted:,} admitted after {took:.0f} s")
    return rows, admitted


def print_summary(phases):
    print(f"\nLatencies are those of the median row of {ROW_SECONDS} s, and of the worst one.")
    print("Failed checks got no answer, or were answered by `on_store_failure`.\n")
    print("| other checks | rows | p50 ms | p99 ms | sent | failed | not sent |\n|---" + "|--:" * 6 + "|")
    for name, rows in phases.items():
        if rows:
            p50, p99 = (sorted(getattr(row, field) for row in rows) for field in ("p50_ms", "p99_ms"))
            sent, failed, unsent = (sum(getattr(row, field) for row in rows) for field in ("sent", "failed", "unsent"))
            spread = lambda values: f"{values[len(values) // 2]:.2f}, at worst {values[-1]:.2f}"
            print(f"| {name} | {len(rows)} | {spread(p50)} | {spread(p99)} | {sent:,} | {failed:,} | {unsent:,} |")


def measure(arguments, directory):
    # Counts live for two windows. So the run takes a window that has just begun.
    shortest = arguments.window
    seconds = min(range(shortest, shortest + 30), key=lambda length: time.time() % length)
    policies = directory / "policies.toml"
    policies.write_text(POLICY.format(seconds=seconds))
    room = 2 * (arguments.callers + BURST)
    store = f"[store]\nrecords_max = {room}\n"
    node = Node(arguments.tidegate, directory, policies, store=store)
    try:
        admitted = fill(arguments.callers, node)
        quiet, expiring = expire(arguments, node, seconds)
        arriving, new = burst(arguments, node)
        print_summary({"while few callers expire": quiet, "while over 1 % expire in 10 s": expiring, "in the burst": arriving})
        undecided = arguments.callers + BURST - admitted - new
        print(f"\nThe store has not decided {undecided:,} of the {arguments.callers + BURST:,} checks in batches.")
    finally:
        node.end()
