"""Watches the nodes' metrics and logs: for rare states, broken invariants, and memory that does not level off."""

import json
import os
import statistics
import threading
import time

from history import Uncertainty

OVERFLOWS = "tidegate_outbox_dropped_total"
SHED = "tidegate_shed_checks_total"
# The counters that show each rare state.
RARE_STATES = {
    "changes sent by anti-entropy": "tidegate_anti_entropy_changes_total",
    "read repairs": "tidegate_read_repairs_total",
    "changes that overflowed an outbox": OVERFLOWS,
    "shed checks": SHED,
    "checks that passed after a wait": 'tidegate_waited_checks_total{result="allowed"}',
}
INVARIANTS = "tidegate_broken_invariants_total"
UNCERTAIN = "tidegate_uncertain_units_total"
# Allowed growth between the middle and last thirds of the run. Tables grow because accounts never
# expire.
MAX_GROWTH = {"MiB allocated besides tables": 2, "MiB of tables": 8, "MiB resident": 16, "open files": 8}
# Allowed growth when accounts do expire.
MAX_LEVEL_GROWTH = {"MiB allocated besides tables": 0.5, "MiB of tables": 0.5, "MiB resident": 4, "open files": 8}
# Gossip remembers each process for 20 minutes after its end, so that table follows the rate of restarts instead of
# levelling off. It is judged by its size per remembered process, which is about 3,200 bytes.
GOSSIP_TABLE = 'tidegate_table_bytes{table="gossip"}'
GOSSIP_RETENTION = 1_200
MAX_GOSSIP_BYTES_PER_PROCESS = 4_500
# The core's `MAX_UPDATES`.
REMEMBERED_REPORTS = 65_536
MEMORY = ("tidegate_allocated_bytes", "tidegate_resident_bytes", "tidegate_table_bytes")
MIB = 1 << 20
# No fault damages a record, so the second one means that the node and the script disagree.
BUG_MESSAGES = ("panicked", "record is damaged")


def total(metrics, name):
    return sum(value for series, value in metrics.items() if name in (series, series.partition("{")[0]))


def fill_tables(node):
    """Fills the table that forgets only when it is full. The soak's load would take hours for that."""
    for number in range(REMEMBERED_REPORTS):
        node.call("POST", "/v1/report", {"attributes": {"kind": "flood", "caller": "one"}, "cost": 1}, str(number))


class Watch:
    def __init__(self, cluster, history):
        self.cluster = cluster
        self.history = history
        # The node whose memory is sampled. It must not restart from then on.
        self.spared = None
        self._samples = []
        # The latest counter values for each node incarnation.
        self._counters = {}
        # When each node incarnation last responded.
        self._last_seen = {}
        self._gossip_bytes_per_process = 0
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
                self._update_counters(node, child, metrics)
                self._last_seen[child] = time.monotonic()
            if node is self.spared:
                gossip = metrics[GOSSIP_TABLE]
                remembered = sum(time.monotonic() - seen < GOSSIP_RETENTION for seen in list(self._last_seen.values()))
                self._gossip_bytes_per_process = gossip / max(remembered, 1)
                tables = total(metrics, "tidegate_table_bytes")
                values = (
                    (metrics["tidegate_allocated_bytes"] - tables) / MIB,
                    (tables - gossip) / MIB,
                    metrics["tidegate_resident_bytes"] / MIB,
                    len(os.listdir(f"/proc/{child.pid}/fd")),
                )
                self._samples.append(values)
                memory = {series: value for series, value in metrics.items() if series.startswith(MEMORY)}
                self._record(memory | {"open_files": values[-1], "remembered_processes": remembered})

    def _update_counters(self, node, child, metrics):
        increase = int(metrics[UNCERTAIN] - self._counters.get(child, {}).get(UNCERTAIN, 0))
        if increase > 0:
            self.history.add(Uncertainty(node.region, node.name, increase, time.monotonic()))

        self._counters[child] = {name: total(metrics, name) for name in (*RARE_STATES.values(), INVARIANTS, UNCERTAIN)}

    def _record(self, sample):
        """Keeps a sample of memory, so that a growth can be traced to its table and its fault."""
        with open(self.cluster.folder / "memory.jsonl", "a") as file:
            print(json.dumps({"time": time.monotonic(), **sample}), file=file)

    def count(self, name):
        return int(sum(counters[name] for counters in list(self._counters.values())))

    def memory(self):
        """Returns each metric's level in each third of the run. Leaks raise it, but spikes do not."""
        count, thirds = len(self._samples), []
        for third in range(3) if count >= 3 else ():
            # A minimum would show the third's first moments, or the error in tables that are overstated while outboxes
            # share their changes.
            thirds.append(map(statistics.median, zip(*self._samples[count * third // 3 : count * (third + 1) // 3])))
        return dict(zip(MAX_GROWTH, zip(*thirds)))

    def incidents(self):
        for node in self.cluster.nodes:
            lines = node.log.read_text().splitlines()
            yield from (f"{node.name}: {line}" for line in lines if any(text in line for text in BUG_MESSAGES))
        if not self._sampler.is_alive():
            yield "the metrics sampler exited early"
        if broken := self.count(INVARIANTS):
            yield f"nodes have counted {broken} broken invariants"

    def leaks(self, max_growth):
        if not self.memory():
            yield "no node's memory was sampled"
        for name, (_, middle, last) in self.memory().items():
            if last > middle + max_growth[name]:
                yield f"{self.spared.name} has grown from {middle:.1f} to {last:.1f} {name}"
        if self._gossip_bytes_per_process > MAX_GOSSIP_BYTES_PER_PROCESS:
            yield f"{self.spared.name}'s gossip takes {self._gossip_bytes_per_process:.0f} bytes per recent process"
