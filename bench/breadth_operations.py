"""The parts of `breadth.py` that measure what operators do."""

import itertools
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from breadth_harness import MONTH, Result, admin, fill, labeled, milliseconds, start_far_regions
from harness import Node, Redis, cluster_settings, wait_for_peers
from redis_cost import Trial, script_calls, start_regions
from testbed import run, wait_until

MIB = 1 << 20
BY_KEY = {"attributes": {"api_key": "key-7"}}
# A new node compares its labels with other regions for a few seconds.
START_SECONDS = 10


def command(trial: Trial, node: Node, *words: object) -> str:
    return str(run(trial.program, *words, "--url", f"http://127.0.0.1:{node.admin}", timeout=900))


def policies_of(count: int) -> str:
    return "".join(labeled([MONTH], f"plan-{at}") for at in range(count))


def callers(trial: Trial, scale: int) -> Iterator[Result]:
    """The usual size is 100,000 callers. A second node serves the operator, so that it has no freed memory to reuse."""
    redis = trial.own(Redis(trial.directory))
    busy, node = (trial.node(labeled([MONTH]), redis, settings=text) for text in cluster_settings(trial.directory, ["eu", "eu"]))
    wait_for_peers([busy, node])
    fill(busy, redis, 100_000 * scale)

    Path(f"/proc/{node.pid}/clear_refs").write_text("5")  # Resets the peak.
    before = node.resident()
    export = milliseconds(lambda: command(trial, node, "export", "--out", trial.directory / "usage.jsonl"))
    yield Result("a node's further memory in an export of 100,000 callers", (node.resident("VmHWM") - before) / MIB, None, "MiB")
    yield Result("time of that export per caller", export / 100 / scale, None, "µs")

    by_key = milliseconds(lambda: admin(node, "/v1/callers/usage", BY_KEY), 9)
    by_name = milliseconds(lambda: admin(node, "/v1/callers/usage", {"name": "key-7"}), 5)
    yield Result("`usage NAME` among those callers, over a lookup by key", by_name, by_key, "ms", 2)
    yield Result("`top` among them, over a lookup by key", milliseconds(lambda: admin(node, "/v1/top"), 5), by_key, "ms")
    search = milliseconds(lambda: admin(node, "/v1/callers/search", {"name": "key-99999"}))
    yield Result("the console's search among them, over their export", search, export, "ms")


def imports(trial: Trial, scale: int) -> Iterator[Result]:
    """The usual size is 10,000 callers."""
    file = trial.directory / "usage.jsonl"
    with Trial(trial.arguments, trial.program) as old:
        node, redis = start_far_regions(old, labeled([MONTH]))
        fill(node, redis, 10_000 * scale)
        export = milliseconds(lambda: command(trial, node, "export", "--out", file))

    node, _ = start_far_regions(trial, labeled([MONTH]))
    took = milliseconds(lambda: command(trial, node, "import", file))
    yield Result("an import of 10,000 callers with 150 ms between regions, over their export", took, export, "ms", 3)


def usage(trial: Trial, scale: int) -> Iterator[Result]:
    """The usual size is 3 policies."""
    times = []
    for count in (3 * scale, 1):
        with Trial(trial.arguments, trial.program) as own:
            node, _ = start_far_regions(own, policies_of(count))
            times.append(milliseconds(partial(admin, node, "/v1/callers/usage", BY_KEY), 3))
    yield Result("`usage` under 3 policies with 150 ms between regions, over one policy", times[0], times[1], "ms", 2)


def starts(trial: Trial, scale: int) -> Iterator[Result]:
    """The usual size is 10 policies."""
    calls = []
    for count in (10 * scale, 1):
        with Trial(trial.arguments, trial.program) as own:
            stores, _ = start_regions(own, policies_of(count), ("eu", "us"))
            time.sleep(START_SECONDS)
            calls.append(script_calls(stores[0]))
    yield Result("Redis calls at a start with 10 unused policies with `labels`, over one", calls[0], calls[1], "calls", 3)


def overrides(trial: Trial, scale: int) -> Iterator[Result]:
    """The usual size is 980 run-time overrides, with a hundred different quotas."""
    node = trial.node(labeled([MONTH]), trial.own(Redis(trial.directory)))
    numbers = itertools.count()

    def write() -> None:
        number = next(numbers)
        quotas = {"limit-0": 1 + number % 100}
        admin(node, "/v1/overrides", {"attribute": "api_key", "value": f"key-{number}", "policy": "plan", "quotas": quotas})

    milliseconds(write, 100)
    few = milliseconds(write, 25)
    milliseconds(write, 980 * scale - 125)
    yield Result("writing an override among 980, over among 100", milliseconds(write, 25), few, "ms", 2)


def reloads(trial: Trial, scale: int) -> Iterator[Result]:
    """The usual size is 5,000 overrides in the policy file."""

    def text(quota: int) -> str:
        table = '[[policy.override]]\nmatch = {{ api_key = "key-{}" }}\nquota = {{ limit-0 = {} }}\n'
        return labeled([MONTH]) + "".join(table.format(at, quota + at % 100) for at in range(5_000 * scale))

    node = trial.node(text(1_000), trial.own(Redis(trial.directory)))

    def reloaded() -> float:
        return float(node.metric("tidegate_policy_reload_total", "loaded"))

    def reload(quota: int) -> None:
        draft, before = trial.directory / "draft", reloaded()
        draft.write_text(text(quota))
        draft.rename(trial.directory / "policies.toml")
        wait_until("the policies are reloaded", lambda: reloaded() > before)

    for quota in (2_000, 3_000, 4_000):
        reload(quota)
    yield Result("a node's peak memory in three reloads of 5,000 overrides", node.resident("VmHWM") / MIB, None, "MiB", 300)
