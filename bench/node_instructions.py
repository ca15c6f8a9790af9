"""Counts the instructions that a node on Redis spends on each kind of check, and fails if one exceeds its budget.

It needs an optimized build. Callers are returning ones, and what an idle node does in the same time is subtracted.
"""

import argparse
import json
import os
import re
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from harness import JSON, PLENTY, VALGRIND, Node, Redis, print_table
from testbed import free_port, run

CALLERS, BATCH, ROUNDS = 512, 32, 3
# Under Valgrind, checks would outlast a shorter window.
WINDOWS = ", ".join(f'{{ name = "{it}", quota = {PLENTY}, window = "{it}", algorithm = "sliding-window" }}' for it in ("10m", "1h"))
POLICY = """
[[policy]]
name = "{name}"
match = {{ {name} = "*" }}
key = ["{name}"]
labels = ["{name}"]
limit = [{windows}, {{ name = "month", quota = {quota}, window = "month"{more} }}]
"""
GRPC_POLICY = f"""
[[policy]]
name = "grpc"
match = {{ api_key = "*" }}
key = ["api_key"]
limit = [{{ name = "hour", quota = {PLENTY}, window = "1h" }}]
"""
# In thousands of instructions, 5% above the figures in docs/how-it-works/benchmarks.md.
BUDGETS = {
    "a billed check in a batch of 32": 62,
    "the same as a line, as clients send it": 68,
    "a lone billed check": 99,
    "the same with `days` and `free_statuses`": 105,
    "a gRPC call, with 128 in flight": 83,
}


class Profiler(ExitStack):
    """A node under Callgrind."""

    def start(self, arguments: argparse.Namespace) -> None:
        self.arguments = arguments
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="tidegate-bench-")))
        # A release before 0.7, to compare with, lacks these settings.
        is_current = b"free_statuses" in Path(arguments.tidegate).read_bytes()
        settings = {"billed": "", "metered": ', days = true, free_statuses = ["5xx"]' * is_current}
        policies = [POLICY.format(name=name, windows=WINDOWS, quota=PLENTY, more=more) for name, more in settings.items()]
        (self.directory / "policies.toml").write_text("".join(policies) + GRPC_POLICY)

        redis: Any = Redis(self.directory)
        self.callback(redis.kill)
        # jemalloc tidies its caches on a timer, which Valgrind would magnify.
        os.environ["_RJEM_MALLOC_CONF"] = "tcache_gc_incr_bytes:1073741824"
        self.grpc = f"127.0.0.1:{free_port()}"
        self.node: Any = Node(
            arguments.tidegate,
            self.directory,
            "policies.toml",
            store=f'[store]\nurl = "{redis.url}"\ntimeout = "5s"\n[store.breaker]\np95 = "off"\n',
            listen=f'deadline = "10s"\ngrpc = "{self.grpc}"',
            seconds=120,
            wrapper=[*VALGRIND, "--tool=callgrind", f"--callgrind-out-file={self.directory}/profile"],
        )
        self.callback(self.node.kill)

    def count(self, work: Callable[[], object]) -> tuple[int, float]:
        """Returns the node's instructions during some work, and the seconds that it took."""
        run("vgdb", f"--pid={self.node.pid}", "zero")
        began = time.monotonic()
        work()
        seconds = time.monotonic() - began
        run("vgdb", f"--pid={self.node.pid}", "dump")

        [profile] = self.directory.glob("profile.*")
        [total] = re.findall(r"^summary: (\d+)", profile.read_text(), re.MULTILINE)
        profile.replace(self.directory / "latest")
        return int(total), seconds

    def measure(self, name: str, work: Callable[[], object]) -> tuple[str, float]:
        """Returns the thousands of instructions per check in the cheapest round."""
        work()
        work()
        idle, idle_seconds = self.count(lambda: time.sleep(3))
        rounds = []
        for _ in range(ROUNDS):
            before = self.node.metric("rate_limit_check_seconds_count")
            instructions, seconds = self.count(work)
            checks = self.node.metric("rate_limit_check_seconds_count") - before
            rounds.append((instructions - idle * seconds / idle_seconds) / checks / 1_000)

        if self.node.metric("tidegate_degraded_checks_total"):
            raise SystemExit("Redis did not decide every check")
        if self.arguments.profiles:
            shutil.copy(self.directory / "latest", self.arguments.profiles / re.sub(r"\W+", "-", name))
        return name, min(rounds)

    def sender(self, path: str, bodies: list[str]) -> Callable[[], None]:
        def send() -> None:
            with closing(HTTPConnection("127.0.0.1", self.node.port, timeout=30)) as connection:
                for body in bodies:
                    connection.request("POST", path, body.encode(), JSON)
                    response = connection.getresponse()
                    text = response.read()
                    if response.status != 200:
                        raise SystemExit(f"a check has failed: {text!r}")

        return send


def checks_of(policy: str) -> list[str]:
    return [json.dumps({"attributes": {policy: f"key-{caller:06}", "route": "/api/orders"}}) for caller in range(CALLERS)]


def measurements(profiler: Profiler) -> Iterator[tuple[str, float]]:
    batches = [checks_of("billed")[first : first + BATCH] for first in range(0, CALLERS, BATCH)] * 4
    grpc = (profiler.arguments.examples / "grpc_checks", profiler.grpc, 128, CALLERS, 3)
    workloads = [
        profiler.sender("/v1/check/batch", ['{"checks":[' + ",".join(batch) + "]}" for batch in batches]),
        profiler.sender("/v1/check/lines", ["\n".join(batch) for batch in batches]),
        profiler.sender("/v1/check", checks_of("billed")),
        profiler.sender("/v1/check", checks_of("metered")),
        lambda: run(*grpc),
    ]
    for name, work in zip(BUDGETS, workloads, strict=True):
        yield profiler.measure(name, work)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tidegate", required=True, type=os.path.abspath, help="an optimized build of the node")
    parser.add_argument("--examples", required=True, type=Path, help="the directory of the programs in bench/programs")
    parser.add_argument("--profiles", type=Path, help="a directory for the profiles, which callgrind_annotate reads")
    with Profiler() as profiler:
        profiler.start(parser.parse_args())
        counts = dict(measurements(profiler))
    print_table("check", {"thousand instructions": {name: f"{count:.1f}" for name, count in counts.items()}})

    excesses = [f"{name}: over {budget},000 instructions" for name, budget in BUDGETS.items() if counts[name] > budget]
    if excesses:
        raise SystemExit("These checks exceed their budgets in bench/node_instructions.py:\n  " + "\n  ".join(excesses))


if __name__ == "__main__":
    main()
