"""The memory watch must tell a leak from spikes, and from gossip that follows the rate of restarts."""

import os
import unittest
from types import SimpleNamespace
from unittest import mock

import watch
from watch import GOSSIP_RETENTION, GOSSIP_TABLE, MAX_LEVEL_GROWTH, MIB, UNCERTAIN, Watch

PROCESS_BYTES = 3_200


def leaks(gossip_retention=GOSSIP_RETENTION, counts_at=lambda now: MIB, rest_at=lambda now: MIB):
    """Watches an hour in which a peer restarts ever more often."""
    spared, peer = mock.Mock(child=mock.Mock(pid=os.getpid())), mock.Mock()
    peer.metrics.return_value = {UNCERTAIN: 0}
    restarts = []
    clock = SimpleNamespace()

    with mock.patch.object(watch, "threading"), mock.patch.object(watch, "time", clock):
        watcher = Watch(mock.Mock(nodes=[peer, spared]), history=None)
        watcher.spared = spared
        watcher._record = lambda sample: None
        for now in range(0, 3_600, 4):
            if now % (40 if now < 1_200 else 4) == 0:
                peer.child = object()
                restarts.append(now)

            gossip = PROCESS_BYTES * sum(now - restart < gossip_retention for restart in restarts)
            counts = counts_at(now)
            spared.metrics.return_value = {
                UNCERTAIN: 0,
                GOSSIP_TABLE: gossip,
                'tidegate_table_bytes{table="counts"}': counts,
                "tidegate_allocated_bytes": gossip + counts + rest_at(now),
                "tidegate_resident_bytes": gossip + counts,
            }
            clock.monotonic = lambda now=now: now
            watcher.sample()
    return list(watcher.leaks(MAX_LEVEL_GROWTH))


class Leaks(unittest.TestCase):
    def test_more_restarts_are_no_leak(self):
        self.assertEqual(leaks(), [])

    def test_gossip_must_forget_old_processes(self):
        (finding,) = leaks(gossip_retention=3_600)
        self.assertIn("bytes per recent process", finding)

    def test_other_tables_must_level_off(self):
        (finding,) = leaks(counts_at=lambda now: MIB + 500 * now)
        self.assertIn("MiB of tables", finding)

    def test_memory_besides_tables_must_level_off(self):
        (finding,) = leaks(rest_at=lambda now: MIB + 500 * now)
        self.assertIn("besides tables", finding)

    def test_tables_that_shrink_during_a_spike_are_no_leak(self):
        findings = leaks(
            counts_at=lambda now: MIB // 4 if now == 3_000 else MIB,
            rest_at=lambda now: 2 * MIB if now == 3_000 else MIB,
        )
        self.assertEqual(findings, [])

    def test_tables_that_are_briefly_overstated_are_no_leak(self):
        findings = leaks(
            counts_at=lambda now: 2 * MIB if now == 2_000 else MIB,
            rest_at=lambda now: 0 if now == 2_000 else MIB,
        )
        self.assertEqual(findings, [])

    def test_capacity_that_is_kept_from_early_in_the_second_third_is_no_leak(self):
        self.assertEqual(leaks(counts_at=lambda now: MIB if now < 1_220 else 2 * MIB), [])

    def test_growth_that_begins_in_the_last_third_is_a_leak(self):
        (finding,) = leaks(counts_at=lambda now: MIB + 2_000 * max(now - 2_400, 0))
        self.assertIn("MiB of tables", finding)
