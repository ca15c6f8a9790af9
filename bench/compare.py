"""Measures Tidegate beside what one could use instead, in one run. `scripts/bench` builds everything and calls it.

Each measurement puts one server under load for one or two seconds. Measurements of different servers alternate, so that
disturbances affect all servers alike. The table compares the medians over all rounds.

The measured server has one core. The load generator and Redis share the other. All other servers are paused (SIGSTOP).
"""

import argparse
import json
import os
import platform
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from urllib.request import urlopen

SERVER_CORE, GENERATOR_CORE = 0, 1
CONNECTIONS = 64
ONE, MANY = 1, 100_000
WARM_UP = 1
# If other processes take more than this part of the server's core, the measurement is repeated once. The better one
# counts.
DISTURBED, TRIES = 0.03, 2
TICKS = os.sysconf("SC_CLK_TCK")
HERE = Path(__file__).resolve().parent
# No limit is ever used up, so that all requests cost the same.
PLENTY = 1_000_000_000


@dataclass(frozen=True)
class Request:
    """What the load generator sends. `key-000000` becomes the caller's key."""

    method: str
    path: str
    body: str = ""
    headers: dict = field(default_factory=dict)
    # How many checks it has.
    checks: int = 1


CHECK = '{"attributes":{"api_key":"key-000000","route":"/api/orders"},"cost":1}'
JSON = {"Content-Type": "application/json"}
KEY = {"X-API-Key": "key-000000"}
REQUESTS = {
    "bare": Request("GET", "/"),
    "nginx": Request("GET", "/", headers=KEY),
    "throttlecrab": Request(
        "POST",
        "/throttle",
        json.dumps({"key": "key-000000", "max_burst": PLENTY, "count_per_period": PLENTY, "period": 1}),
        JSON,
    ),
    "check": Request("POST", "/v1/check", CHECK, JSON),
    "minimal": Request("POST", "/v1/check", CHECK, {**JSON, "Prefer": "return=minimal"}),
    "authorize": Request("GET", "/v1/authorize/api/orders", headers=KEY),
    "batch": Request("POST", "/v1/check/batch", '{"checks":[' + ",".join([CHECK] * 100) + "]}", JSON, 100),
}


def cpu_seconds(pid):
    """The CPU time of a process and its threads, in seconds."""
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / TICKS


def core_seconds(core):
    """How long processes and other virtual machines have used a core, in seconds.

    Interrupts do not count, since most of them belong to the measured connections.
    """
    for line in Path("/proc/stat").read_text().splitlines():
        name, *ticks = line.split()
        if name == f"cpu{core}":
            user, nice, system, _idle, _iowait, _irq, _softirq, steal = map(int, ticks[:8])
            return (user + nice + system + steal) / TICKS
    raise SystemExit(f"this machine has no core {core}; two are needed")


def free_port():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


class Server:
    """A child process, pinned to a core, that listens on a port."""

    def __init__(self, core, port, *command):
        self.port = port
        self.process = subprocess.Popen(
            ["taskset", "-c", str(core), *map(str, command)],
            stdout=subprocess.DEVNULL,
            env={**os.environ, "RUST_LOG": "warn"},
        )
        deadline = time.monotonic() + 10
        while not self.answers():
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise SystemExit(f"{command[0]} does not listen on port {port}")
            time.sleep(0.02)

    @property
    def pid(self):
        return self.process.pid

    @property
    def url(self):
        return f"http://127.0.0.1:{self.port}"

    def answers(self):
        try:
            socket.create_connection(("127.0.0.1", self.port), timeout=1).close()
            return True
        except OSError:
            return False

    def pids(self):
        """The processes that serve, whose CPU time counts."""
        return [self.pid]

    def signal(self, number):
        for pid in self.pids():
            os.kill(pid, number)

    def end(self):
        self.signal(signal.SIGCONT)
        self.process.terminate()
        self.process.wait()


class Node(Server):
    """A node. `settings` may have more of the top level, and further tables."""

    def __init__(self, tidegate, directory, policies, redis=None, store="", core=SERVER_CORE, settings=""):
        http, self.admin = free_port(), free_port()
        config = directory / f"node-{http}.toml"
        config.write_text(
            f'policies = "{policies}"\n{settings}'
            f'[listen]\nhttp = "127.0.0.1:{http}"\nadmin = "127.0.0.1:{self.admin}"\ndeadline = "10s"\n'
            + (self.store(redis, http) if redis else store)
        )
        super().__init__(core, http, tidegate, "serve", "--config", config)
        self.await_ready()

    @staticmethod
    def store(redis, http):
        # With a long timeout, a pause of the machine does not count as a failed store.
        return (
            f'[store]\nkind = "redis"\nurl = "redis://127.0.0.1:{redis.port}/0"\n'
            f'timeout = "1s"\nnamespace = "bench-{http}"\n'
        )

    def get(self, path):
        try:
            with urlopen(f"http://127.0.0.1:{self.admin}{path}", timeout=5) as answer:
                return answer.read().decode()
        except OSError:
            return None

    def await_ready(self):
        deadline = time.monotonic() + 10
        while self.get("/readyz") is None:
            if time.monotonic() > deadline:
                raise SystemExit("a node does not become ready")
            time.sleep(0.02)

    def store_errors(self):
        samples = (self.get("/metrics") or "").splitlines()
        return sum(float(s.split()[-1]) for s in samples if s.startswith("tidegate_store_errors_"))


@contextmanager
def dev_cluster(tidegate, policies, *more):
    """Runs three regions with a node each, on the ports from 19000. Yields the nodes' ready lines."""
    command = [tidegate, "dev", "--regions", "eu,us,ap", "--policies", policies, "--base-port", "19000", *more]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env={**os.environ, "RUST_LOG": "error"}) as dev:
        try:
            yield [json.loads(dev.stdout.readline()) for _ in range(3)]
        finally:
            dev.terminate()


class Nginx(Server):
    """nginx with `limit_req`, and one worker."""

    def __init__(self, directory):
        port = free_port()
        config = directory / "nginx.conf"
        config.write_text(
            f"""
            worker_processes 1;
            daemon off;
            error_log stderr crit;
            pid {directory}/nginx.pid;
            events {{ worker_connections 1024; }}
            http {{
                access_log off;
                client_body_temp_path {directory};
                proxy_temp_path {directory};
                fastcgi_temp_path {directory};
                uwsgi_temp_path {directory};
                scgi_temp_path {directory};
                keepalive_requests {PLENTY};
                limit_req_zone $http_x_api_key zone=callers:64m rate=1000000r/s;
                server {{
                    listen 127.0.0.1:{port};
                    location / {{
                        limit_req zone=callers burst=1000000 nodelay;
                        empty_gif;
                    }}
                }}
            }}
            """
        )
        super().__init__(SERVER_CORE, port, "nginx", "-p", directory, "-c", config)

    def pids(self):
        children = Path(f"/proc/{self.pid}/task/{self.pid}/children").read_text()
        return [self.pid, *map(int, children.split())]


@dataclass
class Measurement:
    """The results of one server under load."""

    name: str
    keys: int
    round: int
    requests: int
    per_second: float
    server_us: float
    redis_us: float | None
    p50_us: int
    p99_us: int
    errors: int
    disturbed: float


class Load:
    """wrk, pinned to the generator's core."""

    def __init__(self, directory, connections=CONNECTIONS):
        self.connections = connections
        self.report = directory / "report.json"

    def run(self, server, request, keys, seconds):
        headers = [f"{name}={value}" for name, value in request.headers.items()]
        subprocess.run(
            ["taskset", "-c", str(GENERATOR_CORE), "wrk", "-t1", f"-c{self.connections}", f"-d{seconds}s"]
            + ["-s", str(HERE / "load.lua"), server.url, "--", str(keys)]
            + [request.method, request.path, request.body, *headers],
            check=True,
            stdout=subprocess.DEVNULL,
            env={**os.environ, "REPORT": str(self.report)},
        )
        return json.loads(self.report.read_text())


@dataclass
class Contender:
    """One row of the table."""

    name: str
    server: Server
    request: Request
    redis: Server | None = None

    def measure(self, load, keys, round_, seconds):
        self.server.signal(signal.SIGCONT)
        load.run(self.server, self.request, keys, WARM_UP)
        pids = [self.server.pids()] + ([self.redis.pids()] if self.redis else [])
        before = [sum(map(cpu_seconds, of)) for of in pids]
        started, core = time.monotonic(), core_seconds(SERVER_CORE)
        result = load.run(self.server, self.request, keys, seconds)
        used = [sum(map(cpu_seconds, of)) - at for of, at in zip(pids, before)]
        others = core_seconds(SERVER_CORE) - core - used[0]
        elapsed = time.monotonic() - started
        # Requests under way end before the server is paused.
        time.sleep(0.05)
        self.server.signal(signal.SIGSTOP)
        checks = max(result["requests"], 1) * self.request.checks
        return Measurement(
            self.name,
            keys,
            round_,
            checks,
            checks / result["seconds"],
            used[0] / checks * 1e6,
            used[1] / checks * 1e6 if self.redis else None,
            result["p50_us"],
            result["p99_us"],
            result["errors"],
            max(others, 0) / elapsed,
        )


def contenders(arguments, directory, redis):
    """The servers to compare. The bare handler comes first."""
    port = free_port()
    found = [
        Contender(
            "bare axum handler",
            Server(SERVER_CORE, port, arguments.bare, "--listen", f"127.0.0.1:{port}"),
            REQUESTS["bare"],
        ),
        Contender("nginx `limit_req`", Nginx(directory), REQUESTS["nginx"]),
    ]
    if arguments.throttlecrab:
        port = free_port()
        command = [arguments.throttlecrab, "--http", "--http-host", "127.0.0.1", "--http-port", port]
        found.append(
            Contender("throttlecrab", Server(SERVER_CORE, port, *command), REQUESTS["throttlecrab"])
        )
    policies = HERE / "one-limit.toml"
    memory = Node(arguments.tidegate, directory, policies)
    by_redis = Node(arguments.tidegate, directory, policies, redis)
    return found + [
        Contender("Tidegate, `POST /v1/check`", memory, REQUESTS["check"]),
        Contender("Tidegate, `Prefer: return=minimal`", memory, REQUESTS["minimal"]),
        Contender("Tidegate, `/v1/authorize`", memory, REQUESTS["authorize"]),
        Contender("Tidegate, each check of a batch of 100", memory, REQUESTS["batch"]),
        Contender("Tidegate with Redis, `POST /v1/check`", by_redis, REQUESTS["check"], redis),
    ]


def measure(arguments, directory, redis):
    load, results = Load(directory), []
    field = contenders(arguments, directory, redis)
    servers = {id(c.server): c.server for c in field}.values()
    if arguments.only:
        field = field[:1] + [c for c in field[1:] if any(part in c.name for part in arguments.only)]
    try:
        for server in servers:
            server.signal(signal.SIGSTOP)
        for round_ in range(1, arguments.rounds + 1):
            for contender in field:
                for keys in (ONE, MANY):
                    if keys == MANY and contender is field[0]:
                        continue
                    tries = []
                    while not tries or tries[-1].disturbed > DISTURBED and len(tries) < TRIES:
                        tries.append(contender.measure(load, keys, round_, arguments.seconds))
                    best = min(tries, key=lambda one: one.disturbed)
                    results.append(best)
                    print(
                        f"round {round_}, {best.name:40}{keys:7} caller(s)"
                        f"{best.per_second:9.0f}/s {best.server_us:7.2f} us"
                        f"{best.disturbed:6.0%} of its core taken by others",
                        file=sys.stderr,
                    )
        failed = 0
        for server in servers:
            server.signal(signal.SIGCONT)
            failed += server.store_errors() if isinstance(server, Node) else 0
    finally:
        for server in servers:
            server.end()
    return results, failed


def table(results):
    """The medians, and their ratios to those of the bare handler, as Markdown."""
    lines = [
        "| server | callers | checks/s | of bare | CPU µs a check | of bare | Redis CPU µs | p50 µs | p99 µs |",
        "|---|--:|--:|--:|--:|--:|--:|--:|--:|",
    ]
    bare = None
    for name, keys in dict.fromkeys((one.name, one.keys) for one in results):
        rows = [one for one in results if (one.name, one.keys) == (name, keys)]
        median = lambda field: statistics.median(getattr(one, field) for one in rows)
        rate, cpu = median("per_second"), median("server_us")
        bare = bare or (rate, cpu)
        redis = f"{median('redis_us'):.1f}" if rows[0].redis_us is not None else ""
        lines.append(
            f"| {name} | {keys:,} | {rate:,.0f} | {rate / bare[0]:.2f} | {cpu:.2f} | {cpu / bare[1]:.2f} "
            f"| {redis} | {median('p50_us'):.0f} | {median('p99_us'):.0f} |"
        )
    return "\n".join(lines)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--tidegate", required=True, type=Path)
    parser.add_argument("--bare", required=True, type=Path)
    parser.add_argument("--throttlecrab", type=Path, help="its server, if it is installed")
    parser.add_argument("--short", action="store_true", help="3 rounds of 1 s instead of 5 of 2 s")
    parser.add_argument("--only", action="append", metavar="TEXT", help="only servers with this text in their name")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also writes the results of every measurement")
    arguments = parser.parse_args()
    arguments.rounds, arguments.seconds = (3, 1) if arguments.short else (5, 2)
    os.sched_setaffinity(0, {GENERATOR_CORE})

    with tempfile.TemporaryDirectory(prefix="tidegate-bench-") as name:
        directory, port = Path(name), free_port()
        settings = ["--port", port, "--save", "", "--appendonly", "no", "--dir", directory]
        redis = Server(GENERATOR_CORE, port, "redis-server", *settings)
        try:
            results, failed = measure(arguments, directory, redis)
        finally:
            redis.end()

    print(table(results))
    disturbed = sum(one.disturbed > DISTURBED for one in results)
    errors = sum(one.errors for one in results)
    print(
        f"\n{len(results)} measurements of {arguments.seconds} s. In {disturbed} of them others took more than "
        f"{DISTURBED:.0%} of the server's core. {errors} errors, {failed:.0f} failed calls of a store."
    )
    if arguments.json:
        machine = {"system": platform.platform(), "cores": os.cpu_count()}
        raw = {"machine": machine, "seconds": arguments.seconds, "results": [asdict(one) for one in results]}
        arguments.json.write_text(json.dumps(raw, indent=1) + "\n")
    sys.exit(1 if errors or failed else 0)


if __name__ == "__main__":
    main()
