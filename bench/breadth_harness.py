"""What the parts of `breadth.py` share: their results, policies and loads."""

import json
import statistics
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from harness import JSON, PLENTY, Node, Redis, Request, cluster_settings, wait_for_peers
from redis_cost import SLIDING, Trial, policy, wait_until_idle
from sizing import Workload, send_batches
from testbed import request

# No quota is ever reached, because a node answers repeated denials from its cache.
WINDOWS = [f'quota = 100_000, window = "1s", {SLIDING}', f'quota = {PLENTY}, window = "1h", {SLIDING}']
MONTH = f'quota = {PLENTY}, window = "month"'
CHECK_BODY = '{"attributes":{"api_key":"key-000000"}}'
BATCH = Request("POST", "/v1/check/batch", '{"checks":[' + ",".join([CHECK_BODY] * 32) + "]}", JSON, 32)
ONE_WAY_MS = 75


@dataclass(frozen=True)
class Result:
    """A figure and its baseline from the same run. Without a baseline, the figure itself has the target."""

    measure: str
    value: float
    baseline: float | None
    unit: str
    target: float | None = None

    @property
    def figure(self) -> float:
        return self.value if self.baseline is None else self.value / self.baseline


Part = Callable[[Trial, int], Iterator[Result]]


def labeled(limits: list[str], name: str = "plan") -> str:
    """A policy whose callers have names, so that its monthly quota is billed."""
    text = policy(limits).replace('name = "api_key"', f'name = "{name}"')
    return f'{text}labels = ["api_key"]\n'


def fill(node: Node, redis: Redis, callers: int) -> None:
    """Sends each caller's first check, and waits until its labels are stored."""
    send_batches(node, Workload("", {"api_key": "key-$caller"}), range(callers))
    wait_until_idle(redis)


def start_far_regions(trial: Trial, policies: str) -> tuple[Node, Redis]:
    """Starts two regions with a round trip of 150 ms. Returns the first one's node and Redis."""
    names = ["eu", "us"]
    stores = [trial.own(Redis(trial.directory)) for _ in names]
    settings = cluster_settings(trial.directory, names)
    nodes: list[Node] = [trial.node(policies, store, settings=text, flags=["--enable-faults"]) for store, text in zip(stores, settings)]
    wait_for_peers(nodes)
    for node, other in zip(nodes, reversed(names)):
        admin(node, "/v1/faults", {"to": other, "delay_ms": ONE_WAY_MS}, "PUT")
    return nodes[0], stores[0]


def admin(node: Node, path: str, body: object = None, method: str | None = None) -> str:
    status, text = request(node.admin, path, body, JSON, method=method)
    if status != 200:
        raise SystemExit(f"{path} failed with {status} for {json.dumps(body)[:200]}: {text}")
    return str(text)


def milliseconds(action: Callable[[], object], rounds: int = 1) -> float:
    """The median time of an action."""
    times = []
    for _ in range(rounds):
        began = time.perf_counter()
        action()
        times.append(time.perf_counter() - began)
    return 1000 * statistics.median(times)
