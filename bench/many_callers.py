"""Millions of callers on one node: their memory, and the latency of other checks while they expire or arrive."""

import json
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from compare import GENERATOR_CORE, Node, Server, free_port

BATCH = 1_000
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
consistency = "plain"
"""


class RedisCluster:
    """Three servers, which share the callers."""

    def __init__(self, directory, hz):
        self.servers = []
        for at in range(3):
            port, home = free_port(), directory / f"redis-{at}"
            home.mkdir()
            bus = ["--cluster-enabled", "yes", "--cluster-port", free_port(), "--save", "", "--dir", home]
            self.servers.append(Server(GENERATOR_CORE, port, "redis-server", "--port", port, "--hz", hz, *bus))
        addresses = [f"127.0.0.1:{server.port}" for server in self.servers]
        create = ["redis-cli", "--cluster", "create", *addresses, "--cluster-yes"]
        subprocess.run(create, check=True, stdout=subprocess.DEVNULL)
        self.url = f"redis-cluster://{addresses[0]}"
        deadline = time.monotonic() + 30
        while not all("cluster_state:ok" in answer for answer in self.query("cluster", "info")):
            if time.monotonic() > deadline:
                raise SystemExit("the Redis Cluster does not become ready")
            time.sleep(0.1)

    def query(self, *command):
        """The answers of all servers."""
        return [subprocess.check_output(["redis-cli", "-p", str(one.port), *command], text=True) for one in self.servers]

    def memory(self):
        used = [line for answer in self.query("info", "memory") for line in answer.splitlines()]
        return sum(int(line.split(":")[1]) for line in used if line.startswith("used_memory:"))

    def records(self):
        """Estimates the records from the hashes of a sample of keys. Reading all keys would hold up the servers."""
        sample = """local keys, fields = redis.call('DBSIZE'), 0
            for _ = 1, math.min(keys, 1000) do
                local key = redis.call('RANDOMKEY')
                if key and key:match('}%x+$') then fields = fields + redis.call('HLEN', key) end
            end
            return math.floor(fields * keys / math.max(1, math.min(keys, 1000)))"""
        return sum(map(int, self.query("eval", sample, "0")))

    def end(self):
        for server in self.servers:
            server.end()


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


def resident(node):
    status = Path(f"/proc/{node.pid}/status").read_text()
    return int(status.split("VmRSS:")[1].split()[0]) * 1024


def metric(node, name, label=""):
    samples = node.get("/metrics")
    if samples is None:
        raise SystemExit("the node does not answer /metrics")
    return sum(float(sample.split()[-1]) for sample in samples.splitlines() if sample.startswith(name) and label in sample)


def send_callers(port, first, last, per_second=None, name="caller-{:09}"):
    """Sends one check for each caller, in batches. Returns the seconds that it took, and how many were admitted."""
    head = "POST /v1/check/batch HTTP/1.1\r\nHost: node\r\nContent-Type: application/json\r\nContent-Length: "
    started, admitted = time.monotonic(), 0
    with socket.create_connection(("127.0.0.1", port), timeout=60) as connection:
        answers = connection.makefile("rb")
        for begin in range(first, last, BATCH):
            if per_second:
                time.sleep(max(0, started + (begin - first) / per_second - time.monotonic()))
            checks = ",".join(
                f'{{"attributes":{{"api_key":"{name.format(caller)}","route":"/api/orders"}}}}'
                for caller in range(begin, min(begin + BATCH, last))
            )
            body = f'{{"checks":[{checks}]}}'
            connection.sendall(f"{head}{len(body)}\r\n\r\n{body}".encode())
            status, length = answers.readline(), 0
            while (line := answers.readline()) not in (b"\r\n", b""):
                if line.lower().startswith(b"content-length:"):
                    length = int(line.split(b":")[1])
            answer = answers.read(length)
            if b" 200 " not in status:
                raise SystemExit(f"a batch failed: {status} {answer[:200]}")
            admitted += answer.count(b'{"allowed":true')
    return time.monotonic() - started, admitted


def other_checks(arguments, node):
    command = ["taskset", "-c", str(GENERATOR_CORE), arguments.tidegate, "bench", "--url", node.url, "--json"]
    command += ["--rate", str(arguments.rate), "--duration", f"{ROW_SECONDS}s", "--keys", str(OTHER_CALLERS)]
    command += ["--attribute", "route=/api/orders"]
    found = json.loads(subprocess.check_output(command, text=True, stderr=subprocess.DEVNULL))
    p50, p99 = (found["latency_us"][name] / 1000 for name in ("p50", "p99"))
    return Latency(p50, p99, found["sent"], found["sent"] - found["allowed"], found["offered"] - found["sent"])


def fill(callers, node, cluster):
    """Sends one check of each caller, and prints the memory that they take."""
    print(f"1 of 3: {callers:,} callers send one check each", flush=True)
    empty_node, empty_redis = resident(node), cluster.memory() if cluster else 0
    took, admitted = 0, 0
    for first in range(0, callers, 1_000_000):
        seconds, more = send_callers(node.port, first, min(first + 1_000_000, callers))
        took, admitted = took + seconds, admitted + more
        print(f"  {admitted:,} admitted after {took:.0f} s", flush=True)
    print(f"  the node takes {(resident(node) - empty_node) / callers:.0f} bytes for a caller")
    if cluster:
        records = cluster.records()
        print(f"  Redis has {records:,} records of {(cluster.memory() - empty_redis) / records:.0f} bytes")
    return admitted


def expire(arguments, node, cluster, window_seconds):
    """Sends the other checks until the callers have expired. Returns the rows with hardly any expiry, and the rest."""
    stored = cluster.records if cluster else lambda: metric(node, "tidegate_store_records ")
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
    cluster = RedisCluster(directory, arguments.hz) if arguments.store == "cluster" else None
    # Counts live for two windows. So the run takes a window that has just begun.
    shortest = arguments.window or (300 if cluster else 120)
    seconds = min(range(shortest, shortest + 30), key=lambda length: time.time() % length)
    policies = directory / "policies.toml"
    policies.write_text(POLICY.format(seconds=seconds))
    room = 2 * (arguments.callers + BURST)
    store = f"[store]\nrecords_max = {room}\n"
    if cluster:
        store = f'[store]\nkind = "redis"\nurl = "{cluster.url}"\ntimeout = "1s"\n'
    node = Node(arguments.tidegate, directory, policies, store=store)
    try:
        admitted = fill(arguments.callers, node, cluster)
        quiet, expiring = expire(arguments, node, cluster, seconds)
        arriving, new = burst(arguments, node)
        print_summary({"while few callers expire": quiet, "while over 1 % expire in 10 s": expiring, "in the burst": arriving})
        undecided = arguments.callers + BURST - admitted - new
        print(f"\nThe store has not decided {undecided:,} of the {arguments.callers + BURST:,} checks in batches.")
    finally:
        node.end()
        if cluster:
            cluster.end()
