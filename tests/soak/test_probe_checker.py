"""Proves that the verdicts on overrides, floods and a retired region can fail."""

import unittest

import probe_checker
from history import ENDS_NODE, LOSES_STORE, RETIRED_REGION, Bill, Fault, History, Probe
from probe_checker import BYSTANDER, DEFAULT_QUOTA, INHERITED, INHERITED_QUOTA, OVERRIDDEN, RETIRED


def probe(kind, allowed, quota=None, expected=None, time=10):
    return Probe(1, kind, "eu", "eu-0", time, expected, allowed, quota)


def violations(*entries):
    history = History()
    for entry in (probe(OVERRIDDEN, False, quota=0, expected=0), *entries):
        history.add(entry)
    return {finding.promise for finding in probe_checker.check(history)}


class Probes(unittest.TestCase):
    def test_overrides_must_be_reported_enforced_and_removed(self):
        self.assertFalse(violations(probe(OVERRIDDEN, False, quota=7, expected=7)))
        for wrong in ((True, DEFAULT_QUOTA, 0), (False, 6, 7), (True, 7, 7), (False, 0, DEFAULT_QUOTA)):
            self.assertEqual(violations(probe(OVERRIDDEN, *wrong)), {probe_checker.APPLIED})

    def test_overrides_must_be_probed(self):
        self.assertTrue(probe_checker.check(History()))

    def test_only_a_node_that_starts_without_its_store_may_miss_a_block(self):
        restart = Fault(1, "node killed", ["eu"], ENDS_NODE, "eu-0", begin=8, end=9)
        sibling = Fault(1, "node killed", ["eu"], ENDS_NODE, "eu-1", begin=8, end=9)
        wipe = Fault(1, "redis wiped", ["eu"], LOSES_STORE, begin=7, end=8)
        missed = probe(OVERRIDDEN, True, DEFAULT_QUOTA, 0)

        self.assertFalse(violations(restart, wipe, missed))
        self.assertTrue(violations(restart, wipe, probe(OVERRIDDEN, True, DEFAULT_QUOTA, 0, time=20)))
        for faults in ([restart], [wipe], [sibling, wipe]):
            self.assertTrue(violations(*faults, missed))

    def test_flood_must_spare_the_bystander(self):
        tolerated = [probe(BYSTANDER, True)] * 99 + [probe(BYSTANDER, False)]
        self.assertFalse(violations(*tolerated))
        self.assertEqual(violations(*tolerated, probe(BYSTANDER, None)), {probe_checker.ISOLATED})

    def test_retired_region_leaves_exactly_its_usage_and_quota(self):
        def retire(excess, exported):
            admitted = [probe(INHERITED, True)] * (INHERITED_QUOTA + excess)
            bill = Bill(RETIRED, [{"used": exported, "regions": {RETIRED_REGION: exported}}])
            return violations(probe(RETIRED, True), *admitted, bill)

        self.assertFalse(retire(excess=0, exported=1))
        for excess, exported in ((-1, 1), (1, 1), (0, 0), (0, 2)):
            self.assertEqual(retire(excess, exported), {probe_checker.HANDED_OVER})
