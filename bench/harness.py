"""Shared benchmark harness: servers pinned to a core, and a load generator."""

import json
import os
import signal
import ssl
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path
from urllib.request import urlopen

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests"))
from testbed import UDP, free_port, is_listening, run, wait_until

SERVER_CORE, GENERATOR_CORE = 0, 1
CONNECTIONS = 64
ONE, MANY = 1, 100_000
TICKS = os.sysconf("SC_CLK_TCK")
HERE = Path(__file__).resolve().parent
# A quota that is never exhausted, so that all requests cost the same.
PLENTY = 1_000_000_000
# The least that any limiter on Redis must do, and the unit of Redis's cost.
MINIMAL_SCRIPT = "local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('PEXPIRE', KEYS[1], 3600000) end return n"
# An unpacked `redis-server` is a shell script, so Valgrind must follow its `exec`.
VALGRIND = ["valgrind", "--quiet", "--trace-children=yes"]


@dataclass(frozen=True)
class Request:
    """A request template. `key-000000` becomes the caller's key."""

    method: str
    path: str
    body: str = ""
    headers: dict = field(default_factory=dict)
    # Checks per request.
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


def sum_series(samples, name, label=""):
    """The sum of all series that begin with `name` and contain `label`."""
    return sum(float(one.split()[-1]) for one in samples.splitlines() if one.startswith(name) and label in one)


class Server:
    """A child process, pinned to a core, that listens on a port."""

    scheme = "http"

    def __init__(self, core, port, *command, log=None, seconds=10):
        self.port = port
        self.process = subprocess.Popen(
            ["taskset", "-c", str(core), *map(str, command)],
            stdout=subprocess.DEVNULL,
            stderr=log,
            env={**os.environ, "RUST_LOG": "warn"},
        )
        wait_until(f"{command[0]} listens", lambda: is_listening(port) or self.process.poll() is not None, seconds=seconds)
        if self.process.returncode is not None:
            raise SystemExit(f"{command[0]} exited without listening on port {port}")

    @property
    def pid(self):
        return self.process.pid

    @property
    def url(self):
        return f"{self.scheme}://127.0.0.1:{self.port}"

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

    def kill(self):
        self.process.kill()
        self.process.wait()


class Program(Server):
    """A server of `bench/programs`, on the server's core."""

    def __init__(self, *command):
        port = free_port()
        super().__init__(SERVER_CORE, port, *command, "--listen", f"127.0.0.1:{port}")


class RedisStore:
    """The Redis `servers` of one region."""

    def query(self, *command):
        """Runs a command on every server and returns the replies."""
        return [subprocess.check_output(["redis-cli", "-p", str(one.port), *command], text=True) for one in self.servers]

    def memory(self):
        used = [line for reply in self.query("info", "memory") for line in reply.splitlines()]
        return sum(int(line.split(":")[1]) for line in used if line.startswith("used_memory:"))


class Redis(Server, RedisStore):
    """One Redis server, which writes no files. `wrapper` is a command to run it under."""

    def __init__(self, directory, *settings, core=GENERATOR_CORE, wrapper=()):
        port = free_port()
        super().__init__(core, port, *wrapper, "redis-server", "--port", port, "--save", "", "--dir", directory, *settings)
        self.servers = [self]

    @property
    def url(self):
        return f"redis://127.0.0.1:{self.port}"


class RedisCluster(RedisStore):
    """Three servers, which share the callers."""

    def __init__(self, directory, core=GENERATOR_CORE, wrapper=()):
        self.servers = []
        for at in range(3):
            home = directory / f"redis-{at}"
            home.mkdir()
            bus = ["--cluster-enabled", "yes", "--cluster-port", free_port()]
            self.servers.append(Redis(home, *bus, core=core, wrapper=wrapper))
        addresses = [f"127.0.0.1:{server.port}" for server in self.servers]
        run("redis-cli", "--cluster", "create", *addresses, "--cluster-yes")
        self.url = f"redis-cluster://{addresses[0]}"
        wait_until("Redis Cluster is up", lambda: all("cluster_state:ok" in one for one in self.query("cluster", "info")))

    def end(self):
        for server in self.servers:
            server.end()


class Node(Server):
    """A node. `settings` adds top-level keys and tables, and `tables` further tables. `listen` is added to `[listen]`.

    A node on Redis without `settings` is the only one of its cluster.
    """

    def __init__(self, tidegate, directory, policies, redis=None, store="", core=SERVER_CORE, settings="", listen='deadline = "10s"', flags=(), log=None, seconds=10, tables="", source=None, scheme="http", wrapper=()):
        self.scheme = scheme
        http, self.admin = free_port(), free_port()
        store = self.store(redis, http) if redis else store
        # The benchmarks' Redis servers write no files. 0.5, as an earlier build to compare with, lacks this setting.
        if b"allow_volatile" in Path(tidegate).read_bytes():
            store = store.replace("[store]\nurl", "[store]\nallow_volatile = true\nurl")
        if store and not settings:
            [settings] = cluster_settings(directory, ["local"])
        config = directory / f"node-{http}.toml"
        origin = f'{{ source = "{source}", base = "{policies}" }}' if source else f'"{policies}"'
        config.write_text(
            f"policies = {origin}\n{settings}"
            f'[listen]\nhttp = "127.0.0.1:{http}"\nadmin = "127.0.0.1:{self.admin}"\n{listen}\n{store}{tables}'
        )
        super().__init__(core, http, *wrapper, tidegate, "serve", "--config", config, *flags, log=log, seconds=seconds)
        wait_until("a node is ready", lambda: self.get("/readyz"), seconds=seconds)

    @staticmethod
    def store(redis, http):
        # A long timeout keeps host stalls from counting as store failures.
        return f'[store]\nurl = "redis://127.0.0.1:{redis.port}/0"\ntimeout = "1s"\nnamespace = "bench-{http}"\n'

    def get(self, path):
        # A node's own certificate names its region rather than its address.
        context = ssl._create_unverified_context() if self.scheme == "https" else None
        try:
            with urlopen(f"{self.scheme}://127.0.0.1:{self.admin}{path}", timeout=5, context=context) as reply:
                return reply.read().decode()
        except OSError:
            return None

    def scrape(self):
        samples = self.get("/metrics")
        if samples is None:
            raise SystemExit("the node does not respond to /metrics")
        return samples

    def metric(self, name, label=""):
        return sum_series(self.scrape(), name, label)

    def store_errors(self):
        return self.metric("tidegate_store_errors_")

    def resident(self, field="VmRSS"):
        """Returns the resident memory in bytes, or its peak for "VmHWM"."""
        status = Path(f"/proc/{self.pid}/status").read_text()
        return int(status.split(f"{field}:")[1].split()[0]) * 1024


def cluster_settings(directory, regions):
    """Writes the secret, and yields the `settings` of one node per entry of `regions`."""
    (directory / "secret").touch(mode=0o600)
    (directory / "secret").write_text("ab" * 32)
    addresses = [f"127.0.0.1:{free_port(UDP)}" for _ in regions]
    weights = ", ".join(f"{name} = 1" for name in dict.fromkeys(regions))
    for index, (region, address) in enumerate(zip(regions, addresses)):
        name = region if regions.count(region) == 1 else f"{region}-{index}"
        yield (
            f'region = "{region}"\nnode = "{name}"\n[cluster]\nlisten = "{address}"\nseeds = {json.dumps(addresses)}\n'
            f'secret_file = "secret"\nregions = {{ {weights} }}\n'
        )


def wait_for_peers(nodes):
    """Waits until all nodes are connected, and have finished their initial anti-entropy pass."""

    def is_settled(node):
        is_syncing = node.metric("tidegate_anti_entropy_pending") or node.metric("tidegate_store_recovering")
        return node.metric("tidegate_peer_connected") == len(nodes) - 1 and not is_syncing

    wait_until("the nodes are synchronized", lambda: all(map(is_settled, nodes)), seconds=60, interval=0.2)


def print_table(title, columns):
    """Prints `{column: {row: text}}` as Markdown."""
    print(f"\n| {title} | {' | '.join(columns)} |\n|---{'|--:' * len(columns)}|")
    for row in next(iter(columns.values())):
        print(f"| {row} | {' | '.join(cells[row] for cells in columns.values())} |")
    print(flush=True)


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
