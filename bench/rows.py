#!/usr/bin/env python3
"""Measures a node with a million rows in PostgreSQL: startup time, memory and update latency.

It needs the programs of PostgreSQL. The node has one core, and PostgreSQL the other.
"""

import argparse
import json
import os
import shutil
import signal
import statistics
import subprocess
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from urllib.request import Request, urlopen

from harness import GENERATOR_CORE, HERE, JSON, PLENTY, SERVER_CORE, cpu_seconds, free_port, wait_until

POLICY = f"""[[policy]]
name = "api"
key = ["api_key"]
limit = [{{ name = "l", quota = {PLENTY}, window = "1h" }}]
"""
FIRST_CLIENT = f"key-{1:028}"
MAX_WAIT = 120
# PostgreSQL refuses to run as root.
AS_USER = "setpriv --reuid nobody --regid nogroup --clear-groups".split() if os.geteuid() == 0 else []


def program(name):
    found = shutil.which(name) or max(Path("/usr/lib/postgresql").glob(f"*/bin/{name}"), default=None)
    if not found:
        raise SystemExit(f"{name} is missing: install PostgreSQL")
    return str(found)


def seconds_until(is_done):
    started = time.monotonic()
    wait_until("the step completes", is_done, MAX_WAIT, interval=0.005)
    return time.monotonic() - started


def start(stack, core, command, directory, stop=signal.SIGTERM):
    """Starts a process that ends with `stack`."""
    command = ["taskset", "-c", str(core), *map(str, command)]
    process = subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL, env={**os.environ, "RUST_LOG": "error"})
    stack.callback(process.wait)
    stack.callback(process.send_signal, stop)
    return process


class Postgres:
    def __init__(self, stack, directory):
        self.port = free_port()
        create = [*AS_USER, program("initdb"), "-D", "data", "-U", "admin", "--no-sync", "--auth", "trust"]
        subprocess.run(create, cwd=directory, check=True, stdout=subprocess.DEVNULL)
        command = [*AS_USER, program("postgres"), "-D", "data", "-p", self.port, "-k", directory]
        command += ["-c", "fsync=off", "-c", "log_min_messages=panic"]
        self.process = start(stack, GENERATOR_CORE, command, directory, signal.SIGINT)
        seconds_until(lambda: subprocess.call([program("pg_isready"), "-q", "-h", "127.0.0.1", "-p", str(self.port)]) == 0)
        self.url = f"postgres://admin@127.0.0.1:{self.port}/postgres"
        self.execute((HERE.parent / "config/rate_limits.sql").read_text())

    def execute(self, sql):
        subprocess.run([program("psql"), "-Xq", "-v", "ON_ERROR_STOP=1", self.url], input=sql, text=True, check=True)


class RowNode:
    """A node that has started, and gives client 1 the quota of its row."""

    def __init__(self, stack, tidegate, directory, postgres):
        self.port = free_port()
        (directory / "node.toml").write_text(
            f'[policies]\nsource = "{postgres.url}"\ncache = "cache.json"\n'
            f'[listen]\nhttp = "127.0.0.1:{self.port}"\nadmin = "127.0.0.1:{free_port()}"\n'
        )
        self.pid = start(stack, SERVER_CORE, [tidegate, "serve", "--config", "node.toml"], directory).pid
        self.start_seconds = seconds_until(lambda: self.quota(FIRST_CLIENT) not in (None, PLENTY))

    def quota(self, client):
        body = json.dumps({"attributes": {"api_key": client}}).encode()
        try:
            with urlopen(Request(f"http://127.0.0.1:{self.port}/v1/check", body, JSON), timeout=5) as reply:
                return json.load(reply)["limits"][0]["quota"]
        except OSError:
            return None

    def megabytes(self, field):
        return int(Path(f"/proc/{self.pid}/status").read_text().split(f"{field}:")[1].split()[0]) / 1024


def measure(arguments, directory, stack):
    """Yields the name and the value of each figure."""
    (directory / "policies.toml").write_text(POLICY)
    postgres = Postgres(stack, directory)
    postgres.execute(
        "INSERT INTO rate_limits (policy, client, quotas) SELECT 'api', 'key-' || lpad(n::text, 28, '0'), "
        f"jsonb_build_object('l', {PLENTY + 1} + n % {arguments.quotas}) FROM generate_series(1, {arguments.rows}) AS n"
    )
    with ExitStack() as first:
        node = RowNode(first, arguments.tidegate, directory, postgres)
        yield "start from PostgreSQL, s", node.start_seconds
        yield "memory, MiB", node.megabytes("VmRSS")
        cache = directory / "cache.json.rows"
        size, cpu = cache.stat().st_size, cpu_seconds(node.pid)
        yield "cache of rows, MiB", size / 2**20
        changes = {
            "insert": (f"""INSERT INTO rate_limits VALUES ('api', 'new', NULL, '{{"l": {PLENTY - 1}}}')""", PLENTY - 1),
            "update": (f"""UPDATE rate_limits SET quotas = '{{"l": {PLENTY - 2}}}' WHERE (policy, client) = ('api', 'new')""", PLENTY - 2),
            "delete": ("DELETE FROM rate_limits WHERE (policy, client) = ('api', 'new')", PLENTY),
        }
        delays = {name: [] for name in changes}
        for _ in range(arguments.rounds):
            for name, (sql, quota) in changes.items():
                postgres.execute(sql)
                delays[name].append(seconds_until(lambda quota=quota: node.quota("new") == quota))
        for name, seconds in delays.items():
            yield f"{name}, median, s", statistics.median(seconds)
            yield f"{name}, longest, s", max(seconds)
        count = arguments.rounds * len(changes)
        yield "CPU for a change, with the checks that wait for it, ms", (cpu_seconds(node.pid) - cpu) * 1000 / count
        yield "growth of the cache for a change, bytes", (cache.stat().st_size - size) / count
        yield "peak memory, MiB", node.megabytes("VmHWM")
    postgres.process.send_signal(signal.SIGINT)
    postgres.process.wait()
    yield "start from the cache, s", RowNode(stack, arguments.tidegate, directory, postgres).start_seconds


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tidegate", required=True, type=lambda path: Path(path).resolve())
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--quotas", type=int, default=1_000, help="how many different ones the rows have")
    parser.add_argument("--rounds", type=int, default=10)
    arguments = parser.parse_args()
    os.sched_setaffinity(0, {GENERATOR_CORE})
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        if AS_USER:
            shutil.chown(directory, "nobody")
        print(f"| {arguments.rows:,} rows | |\n|---|--:|")
        for name, value in measure(arguments, Path(directory), stack):
            print(f"| {name} | {value:,.2f} |", flush=True)


if __name__ == "__main__":
    main()
