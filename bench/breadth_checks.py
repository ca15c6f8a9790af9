"""The parts of `breadth.py` that measure checks. The usual size is 10,000 callers."""

import hmac
import json
import os
import shutil
import signal
import statistics
import tempfile
from base64 import urlsafe_b64encode
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from breadth_harness import BATCH, CHECK_BODY, MONTH, WINDOWS, Result, labeled
from clients import ORDERS
from customers import write_rows
from harness import GENERATOR_CORE, HERE, JSON, REQUESTS, Load, Node, Program, Redis, RedisCluster, Request
from redis_cost import Trial, cpu_of, policy, wait_until_idle
from sizing import Workload, closed_loop
from testbed import free_port, issue_certificate, run, spawn, wait_until

CALLERS, IN_FLIGHT, ROUNDS = 10_000, 128, 3
CHECK = Request("POST", "/v1/check", CHECK_BODY, JSON)
PLAIN = policy(WINDOWS)
BILLED = labeled([*WINDOWS, MONTH])


@dataclass
class Setup:
    """A node, the processes whose CPU counts, and a load that runs for some seconds."""

    node: Node
    measured: list[Any]
    load: Callable[[int], object]

    def decided(self) -> float:
        return float(self.node.metric("rate_limit_check_seconds_count") - self.node.metric("tidegate_degraded_checks_total"))

    def micros(self) -> float:
        """CPU per decided check."""
        cpu, checks = cpu_of(*self.measured), self.decided()
        self.load(1)
        return float((cpu_of(*self.measured) - cpu) / (self.decided() - checks) * 1e6)


def start(trial: Trial, scale: int, request: Request = CHECK, policies: str = PLAIN, redis: Any = None, **more: Any) -> Setup:
    redis = redis or trial.own(Redis(trial.directory))
    node = trial.node(policies, redis, **more)
    load = Load(trial.directory, max(IN_FLIGHT // request.checks, 16))
    return Setup(node, [node, *redis.servers], lambda seconds: load.run(node, request, CALLERS * scale, seconds))


def compare(measure: str, setup: Setup, baseline: Setup, scale: int, target: float | None = None) -> Result:
    """Alternates between the two, since the machine's speed drifts. The longer warm-up lets most callers return."""
    setup.load(1 + scale // 2)
    rounds = [(setup.micros(), baseline.micros()) for _ in range(ROUNDS)]
    value, base = sorted(rounds, key=lambda pair: pair[0] / pair[1])[ROUNDS // 2]
    return Result(measure, value, base, "µs", target)


def example(trial: Trial, name: str, *arguments: object) -> None:
    run("taskset", "-c", GENERATOR_CORE, trial.arguments.examples / name, *arguments)


def over_grpc(trial: Trial, scale: int) -> Setup:
    address = f"127.0.0.1:{free_port()}"
    setup = start(trial, scale, listen=f'deadline = "10s"\ngrpc = "{address}"')
    return replace(setup, load=lambda seconds: example(trial, "grpc_checks", address, IN_FLIGHT, CALLERS * scale, seconds))


def over_tls(trial: Trial, scale: int) -> Setup:
    issue_certificate(trial.program, trial.directory, "eu")
    return start(trial, scale, listen='deadline = "10s"\ncert = "eu/node.pem"\nkey = "eu/node.key"', scheme="https")


def encode(data: bytes) -> bytes:
    return urlsafe_b64encode(data).rstrip(b"=")


def with_jwts(trial: Trial, scale: int) -> Setup:
    secret = b"ab" * 32
    (trial.directory / "jwt").write_bytes(secret)
    with (trial.directory / "tokens").open("wb") as file:
        for caller in range(CALLERS * scale):
            signed = b".".join(encode(json.dumps(part).encode()) for part in ({"alg": "HS256"}, {"sub": f"key-{caller}", "exp": 2**32}))
            file.write(b"%s.%s\n" % (signed, encode(hmac.digest(secret, signed, "sha256"))))

    table = '[identity.jwt]\nkeys = "jwt"\nalgorithms = ["HS256"]\n'
    setup = start(trial, scale, policies=policy(WINDOWS, key="user"), tables=table)
    command = ["taskset", "-c", GENERATOR_CORE, "wrk", "-t1", f"-c{IN_FLIGHT}", "-s", HERE / "tokens.lua"]
    return replace(setup, load=lambda seconds: run(*command, f"-d{seconds}s", setup.node.url, "--", trial.directory / "tokens"))


def with_directory(trial: Trial, scale: int) -> Setup:
    write_rows(trial.directory / "customers.csv", CALLERS * scale, "pro")
    table = '[customers]\nsource = "file:customers.csv"\nhash = "sha256"\n'
    return start(trial, scale, policies=policy(WINDOWS, key="customer") + "tier.pro = {}\n", tables=table)


def start_postgres(trial: Trial) -> str:
    home, port = trial.enter_context(tempfile.TemporaryDirectory()), free_port()
    path = [*map(str, Path("/usr/lib/postgresql").glob("*/bin")), os.environ["PATH"]]
    options: dict[str, Any] = {"cwd": home, "env": {"PATH": ":".join(path)}}
    # PostgreSQL refuses to run as root.
    if os.getuid() == 0:
        shutil.chown(home, "nobody")
        options["user"] = "nobody"
    run("initdb", "-D", "data", "-U", "bench", "--auth", "trust", "--no-sync", **options)
    server = spawn(trial, "postgres", "-D", "data", "-h", "127.0.0.1", "-p", port, "-k", home, **options)
    trial.callback(server.wait)
    trial.callback(server.send_signal, signal.SIGINT)

    url = f"postgres://bench@127.0.0.1:{port}/postgres"
    wait_until("PostgreSQL is ready", lambda: run("psql", url, "-c", "SELECT 1"), retry_on=RuntimeError)
    return url


def with_postgres(trial: Trial, scale: int) -> Setup:
    url = start_postgres(trial)
    rows = f"""SELECT 'api_key', 'key-' || to_char(n, 'FM000000'), '{{"limit-0": 200000}}' FROM generate_series(0, {CALLERS * scale}) n"""
    run("psql", url, "-f", HERE.parent / "config/rate_limits.sql", "-c", f"INSERT INTO rate_limits (policy, client, quotas) {rows}")
    return start(trial, scale, source=f"{url}?table=rate_limits")


def with_reservations(trial: Trial, scale: int) -> Setup:
    setup = start(trial, scale, policies=policy([f'{MONTH}, unit = "tokens"']))
    workload = Workload("", {"api_key": "key-$caller"}, "/v1/reserve")
    return replace(setup, load=lambda seconds: closed_loop(setup.node, workload, range(CALLERS * scale), IN_FLIGHT, seconds))


def through_rust_client(trial: Trial, scale: int) -> Setup:
    setup = start(trial, scale)
    return replace(setup, load=lambda seconds: example(trial, "client_checks", setup.node.url, IN_FLIGHT, CALLERS * scale, seconds))


FEATURES: dict[str, Callable[[Trial, int], Setup]] = {
    "a billed check": lambda trial, scale: start(trial, scale, policies=BILLED),
    "a check in a batch of 32": lambda trial, scale: start(trial, scale, BATCH),
    "a gateway's check": lambda trial, scale: start(trial, scale, REQUESTS["authorize"]),
    "a check over gRPC": over_grpc,
    "a check over TLS": over_tls,
    "a gateway's check with a JWT": with_jwts,
    "a check with the customer directory": with_directory,
    "a check with rows from PostgreSQL": with_postgres,
    "a check on Redis Cluster": lambda trial, scale: start(trial, scale, redis=trial.own(RedisCluster(trial.directory))),
    "a reservation and its settlement": with_reservations,
    "a check from the Rust client": through_rust_client,
}


def features(trial: Trial, scale: int) -> Iterator[Result]:
    plain = start(trial, scale)
    plain.load(1 + scale // 2)
    for name, feature in FEATURES.items():
        with Trial(trial.arguments, trial.program) as own:
            yield compare(f"CPU of node and Redis for {name}, over a plain HTTP check's", feature(own, scale), plain, scale)


def services(trial: Trial, scale: int) -> Iterator[Result]:
    node = trial.node(PLAIN, trial.own(Redis(trial.directory)), core=GENERATOR_CORE)
    for name, program in ("Go", trial.arguments.go_service), ("axum", trial.arguments.examples / "limited_service"):
        pair = [trial.own(Program(program, limiter, node.url)) for limiter in ("client", "nothing")]

        def micros(service: Program) -> float:
            cpu = cpu_of(service)
            requests = Load(trial.directory, 32).run(service, ORDERS, CALLERS * scale, 1)["requests"]
            return float((cpu_of(service) - cpu) / requests * 1e6)

        limited, bare = map(statistics.median, zip(*[map(micros, pair) for _ in range(ROUNDS)]))
        yield Result(f"CPU of an empty service in {name} with the middleware, over without", limited, bare, "µs")


def batches(trial: Trial, scale: int) -> Iterator[Result]:
    setup = start(trial, scale, BATCH, BILLED, timeout=None, listen="")
    node, redis = setup.measured
    setup.load(2 + scale // 2)
    wait_until_idle(redis)

    def run_with(connections: int) -> tuple[float, float, float]:
        """Returns the decided checks per second, and the CPU of the node and of Redis for each."""
        before = setup.decided(), cpu_of(node), cpu_of(redis)
        seconds = Load(trial.directory, connections).run(node, BATCH, CALLERS * scale, 3)["seconds"]
        checks = setup.decided() - before[0]
        return checks / seconds, (cpu_of(node) - before[1]) / checks * 1e6, (cpu_of(redis) - before[2]) / checks * 1e6

    peak, in_node, in_redis = max(run_with(connections) for connections in (8, 16, 32))
    yield Result("node CPU for a billed check in batches, over Redis's", in_node, in_redis, "µs", 1)
    yield Result("peak goodput of those batches, over that at 256 connections", peak, run_with(256)[0], "/s", 1 / 0.8)


def earlier_build(trial: Trial, scale: int) -> Iterator[Result]:
    if not trial.arguments.before:
        return
    for name, feature in ("HTTP", start), ("gRPC", over_grpc):
        with Trial(trial.arguments, trial.program) as new, Trial(trial.arguments, trial.arguments.before) as old:
            now, before = (replace(setup, measured=[setup.node]) for setup in (feature(new, scale), feature(old, scale)))
            before.load(1 + scale // 2)
            yield compare(f"node CPU for a single {name} check, over the earlier build's", now, before, scale, 0.6)


def routes(trial: Trial, scale: int) -> Iterator[Result]:
    """The usual size is 100 routes."""

    def among(pattern: str, route: str) -> Setup:
        table = lambda at: f'[[policy]]\nname = "p{at}"\nmatch.route = "{pattern % at}"\nkey = ["api_key"]\nlimit = [{{ name = "l", {WINDOWS[1]} }}]\n'
        request = replace(CHECK, body=json.dumps({"attributes": {"api_key": "key-000000", "route": route % 42}}))
        (trial.directory / "policies.toml").write_text("".join(map(table, range(100 * scale))))
        # The memory store does not dilute the cost of matching.
        node = Node(trial.program, trial.directory, "policies.toml")
        trial.callback(node.kill)
        return Setup(node, [node], lambda seconds: Load(trial.directory, IN_FLIGHT).run(node, request, CALLERS, seconds))

    distinct = among("/v1/x%d/*/projects/*", "/v1/x%d/acme/projects/web")
    distinct.load(1)
    similar = among("/v1/orgs/*/projects/*/x%d", "/v1/orgs/acme/projects/web/x%d")
    yield compare("CPU for a check among 100 routes that differ after a wildcard, over before it", similar, distinct, 1, 1.5)
