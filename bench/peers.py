"""Compares a node on Redis with a plain script in Redis, and with Limitador. `scripts/bench peers` builds everything and calls it.

All enforce one fixed window for 100,000 callers. A limiter has one core, and Redis and the client share the other.
"""

import argparse
import json
import os
import resource
import statistics
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from harness import GENERATOR_CORE, MANY, MINIMAL_SCRIPT, PLENTY, SERVER_CORE, Redis, Server, cpu_seconds, print_table
from redis_cost import Trial, policy
from testbed import free_port, run

POLICY = policy([f'quota = {PLENTY}, window = "1h"'])
LIMITADOR_LIMIT = {"namespace": "bench", "max_value": PLENTY, "seconds": 3600, "conditions": [], "variables": ["descriptors[0].api_key"]}
IN_FLIGHT, ROUNDS, SECONDS = 128, 3, 3

Figures = dict[str, float]


@dataclass
class Contender:
    """`load` runs a client to its end, and returns the number of decided checks."""

    load: Callable[[], float]
    redis: Any
    limiters: list[Any] = field(default_factory=list)

    def measure(self) -> Figures:
        def cpu() -> tuple[float, float, float]:
            client = resource.getrusage(resource.RUSAGE_CHILDREN)
            return client.ru_utime + client.ru_stime, sum(cpu_seconds(it.pid) for it in self.limiters), cpu_seconds(self.redis.pid)

        before, began = cpu(), time.monotonic()
        checks = self.load()
        seconds = time.monotonic() - began
        client, limiter, redis = ((after - earlier) / checks * 1e6 for earlier, after in zip(before, cpu(), strict=True))
        return {
            "checks per second": checks / seconds,
            "µs of the limiter": limiter,
            "µs of Redis": redis,
            "µs in all, with the client": client + limiter + redis,
            "checks per second of a Redis core": 1e6 / redis,
        }


def client(*command: object) -> str:
    return str(run("taskset", "-c", GENERATOR_CORE, *command))


def script(trial: Any, pipeline: int) -> Contender:
    redis = trial.own(Redis(trial.directory))
    [sha] = redis.query("script", "load", MINIMAL_SCRIPT)
    checks = 4 * MANY

    def load() -> float:
        options = ("-p", redis.port, "-c", IN_FLIGHT // pipeline, "-P", pipeline, "-n", checks, "-r", MANY)
        client("redis-benchmark", *options, "evalsha", sha.strip(), 1, "key-__rand_int__")
        return checks

    return Contender(load, redis)


def node(trial: Any, send: Callable[[Any, str], object]) -> Contender:
    """`send` gets the node and its gRPC address."""
    redis, grpc = trial.own(Redis(trial.directory)), f"127.0.0.1:{free_port()}"
    server = trial.node(POLICY, redis, listen=f'deadline = "10s"\ngrpc = "{grpc}"')

    def decided() -> float:
        return float(server.metric("rate_limit_check_seconds_count") - server.metric("tidegate_degraded_checks_total"))

    def load() -> float:
        before = decided()
        send(server, grpc)
        return decided() - before

    return Contender(load, redis, [server])


def limitador(trial: Any, send: Callable[[str], str]) -> Contender:
    redis, port = trial.own(Redis(trial.directory)), free_port()
    limits = trial.directory / "limits.yaml"
    limits.write_text(json.dumps([LIMITADOR_LIMIT]))
    addresses = ("-b", "127.0.0.1", "-p", port, "-B", "127.0.0.1", "-P", free_port())
    server = trial.own(Server(SERVER_CORE, port, trial.arguments.limitador, *addresses, limits, "redis", redis.url))

    def load() -> float:
        calls = int(send(f"127.0.0.1:{port}"))
        if not int(redis.query("dbsize")[0]):
            raise SystemExit("Limitador has counted nothing")
        return calls

    return Contender(load, redis, [server])


def medians(contenders: dict[str, Contender]) -> dict[str, Figures]:
    """Alternates between them, since the machine's speed drifts. The first round creates the callers."""
    rounds = [{name: it.measure() for name, it in contenders.items()} for _ in range(1 + ROUNDS)][1:]
    return {name: {figure: statistics.median(each[name][figure] for each in rounds) for figure in rounds[0][name]} for name in contenders}


def comparisons(arguments: argparse.Namespace) -> Iterator[dict[str, Figures]]:
    with Trial(arguments, arguments.tidegate) as trial:
        rust_client = node(trial, lambda server, _: client(arguments.examples / "client_checks", server.url, IN_FLIGHT, MANY, 2 * SECONDS))
        yield medians({"a script": script(trial, 1), "a script, 32 per pipeline": script(trial, 32), "Tidegate's Rust client": rust_client})

    for in_flight in (1, 128, 1_024) if arguments.limitador else ():
        yield over_grpc(arguments, in_flight)


def over_grpc(arguments: argparse.Namespace, in_flight: int) -> dict[str, Figures]:
    def send(address: str) -> str:
        return client(arguments.examples / "grpc_checks", address, in_flight, MANY, SECONDS)

    with Trial(arguments, arguments.tidegate) as trial:
        contenders = {"Limitador": limitador(trial, send), "Tidegate": node(trial, lambda _, address: send(address))}
        return medians({f"{name}, {in_flight:,} gRPC calls in flight": it for name, it in contenders.items()})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tidegate", required=True, type=os.path.abspath, help="an optimized build of the node")
    parser.add_argument("--examples", required=True, type=Path, help="the directory of the programs in bench/programs")
    parser.add_argument("--limitador", type=os.path.abspath, metavar="PROGRAM", help="an optimized build of limitador-server")
    columns: dict[str, dict[str, str]] = {}
    for comparison in comparisons(parser.parse_args()):
        for name, figures in comparison.items():
            for figure, value in figures.items():
                columns.setdefault(figure, {})[name] = f"{value:.1f}" if value < 1_000 else f"{round(value, -2):,.0f}"
    print_table("", columns)


if __name__ == "__main__":
    main()
