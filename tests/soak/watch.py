"""Watches the nodes' metrics and logs: for rare states, broken invariants, and memory that does not level off."""

import json
import os
import threading
import time
from collections import defaultdict

OVERFLOWS = "tidegate_outbox_dropped_total"
# The counters that show each rare state.
RARE_STATES = {
    "changes sent by a sweep": "tidegate_swept_changes_total",
    "read repairs": "tidegate_read_repairs_total",
    "changes that overflowed an outbox": OVERFLOWS,
    "checks that passed after a wait": 'tidegate_waited_checks_total{result="allowed"}',
}
INVARIANTS = "tidegate_broken_invariants_total"
# How much each figure may grow from the second third of the watch to the last. The tables grow with the accounts,
# whose windows never end.
GROWTH_MAX = {"MiB allocated besides tables": 2, "MiB of tables": 8, "MiB resident": 16, "open files": 8}
MEMORY = ("tidegate_allocated_bytes", "tidegate_resident_bytes", "tidegate_table_bytes")
MIB = 1 << 20


def total(metrics, name):
    return sum(value for series, value in metrics.items() if name in (series, series.partition("{")[0]))


class Watch:
    def __init__(self, cluster):
        self.cluster = cluster
        # The node whose memory is sampled. It must not restart from then on.
        self.spared = None
        self._samples = defaultdict(list)
        # The last counters of each run of a node.
        self._counters = {}
        self._sampler = threading.Thread(target=self._run, daemon=True)
        self._sampler.start()

    def _run(self):
        while True:
            time.sleep(2)
            self.sample()

    def sample(self):
        for node in self.cluster.nodes:
            child = node.child
            try:
                metrics = node.metrics()
            except OSError:
                continue
            if child and child is node.child:
                self._counters[child] = {name: total(metrics, name) for name in (*RARE_STATES.values(), INVARIANTS)}
            if node is self.spared:
                tables = total(metrics, "tidegate_table_bytes")
                values = (
                    (metrics["tidegate_allocated_bytes"] - tables) / MIB,
                    tables / MIB,
                    metrics["tidegate_resident_bytes"] / MIB,
                    len(os.listdir(f"/proc/{child.pid}/fd")),
                )
                for name, value in zip(GROWTH_MAX, values):
                    self._samples[name].append(value)
                self._record({series: value for series, value in metrics.items() if series.startswith(MEMORY)})

    def _record(self, sample):
        """Keeps a sample of memory, so that a growth can be traced to its table and its fault."""
        with open(self.cluster.folder / "memory.jsonl", "a") as file:
            print(json.dumps({"time": time.monotonic(), **sample}), file=file)

    def count(self, name):
        return int(sum(counters[name] for counters in list(self._counters.values())))

    def memory(self):
        """The least of each figure in three equal times. A leak raises that, and a flood does not."""
        return {
            name: [min(values[len(values) * third // 3 : len(values) * (third + 1) // 3]) for third in range(3)]
            for name, values in self._samples.items()
            if len(values) >= 3
        }

    def incidents(self):
        for node in self.cluster.nodes:
            yield from (f"{node.name}: {line}" for line in node.log.read_text().splitlines() if "panicked" in line)
        if not self._sampler.is_alive():
            yield "the watch of the metrics has ended early"
        if broken := self.count(INVARIANTS):
            yield f"nodes have counted {broken} broken invariants"

    def leaks(self):
        if not self.memory():
            yield "no node's memory was sampled"
        for name, (_, middle, last) in self.memory().items():
            if last > middle + GROWTH_MAX[name]:
                yield f"{self.spared.name} has grown from {middle:.0f} to {last:.0f} {name}"
