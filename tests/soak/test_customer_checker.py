"""Proves that each customer-side check can fail, and that its tolerances apply only where they are documented."""

import unittest

from customer_checker import AVAILABLE, BILLED, CHECKED, ENFORCED, check
from history import (
    ENDS_NODE,
    EVICTS,
    GATEWAY,
    LOSES_STORE,
    MIDDLEWARE,
    RESTARTS_STORE,
    Bill,
    Customer,
    Downtime,
    Fault,
    History,
    LoggedUncertainty,
    Request,
)

RENEWAL = 1_000


def request(time, region="eu", **fields):
    return Request("acme", region, time, time + 0.01, **fields)


def timed_out(time):
    return Request("acme", "eu", time, time + 1.01, retried=True)


def denials(times, reason="store_recovering"):
    return [request(time, status=503, reason=reason) for time in times]


def fault(effect, begin, end, region="eu", **fields):
    return Fault(1, "a fault", [region], effect, begin=begin, end=end, **fields)


def row(used, period=0, **fields):
    state = {"final": not period, "incomplete": False}
    return {"customer": "acme", "period": period, "used": used, "regions": {"eu": used}} | state | fields


def violations(*entries, rows=None, quota=1_000, is_strict=True):
    """Checks these entries after one served request. By default, the export has every served request."""
    history = History()
    for entry in (Customer("acme", quota, is_strict, RENEWAL), request(0), *entries):
        history.add(entry)

    served = sum(each.is_served for each in history.requests["acme"])
    history.add(Bill("final export", [row(served)] if rows is None else rows))
    return {finding.promise for finding in check(history)}


def valid_totals(*entries):
    return [used for used in range(8) if not violations(*entries, rows=[row(used)])]


class UncheckedRequests(unittest.TestCase):
    DOWNTIMES = (Downtime("eu", "eu-0", 10, 20), Downtime("eu", "eu-1", 10, 30))
    KILL = fault(ENDS_NODE, 10, 19, detail="eu-0 eu-1")
    OUTAGE = (KILL, *DOWNTIMES)

    def test_each_node_must_have_been_taken_down(self):
        for faults in ([], [fault(RESTARTS_STORE, 10, 20)], [fault(ENDS_NODE, 10, 20, detail="eu-0")]):
            self.assertEqual(violations(*self.DOWNTIMES, *faults, request(15, unchecked=[GATEWAY])), {CHECKED})

    def test_restarted_nodes_must_come_back(self):
        downtimes = [Downtime("eu", node, 10, 99) for node in ("eu-0", "eu-1")]
        for time, expected in ((25, set()), (40, {CHECKED})):
            self.assertEqual(violations(self.KILL, *downtimes, request(time, unchecked=[GATEWAY])), expected)

    def test_allowed_only_while_all_local_nodes_are_down(self):
        elsewhere = (Downtime("us", "us-0", 0, 99), Downtime("us", "us-1", 0, 99))
        for layer in (GATEWAY, MIDDLEWARE):
            for time, expected in ((5, {CHECKED}), (15, set()), (25, {CHECKED})):
                self.assertEqual(violations(*self.OUTAGE, *elsewhere, request(time, unchecked=[layer])), expected)

    def test_each_layer_has_its_own_failback_time(self):
        self.assertFalse(violations(*self.OUTAGE, request(21.5, unchecked=[GATEWAY])))
        self.assertEqual(violations(*self.OUTAGE, request(21.5, unchecked=[MIDDLEWARE])), {CHECKED})


class Denials(unittest.TestCase):
    def test_recovery_time_starts_when_the_store_is_back(self):
        outage = fault(RESTARTS_STORE, 10, 50)
        self.assertFalse(violations(outage, *denials(range(10, 80))))
        self.assertEqual(violations(outage, *denials(range(10, 82))), {AVAILABLE})

    def test_later_fault_does_not_excuse_slow_recovery(self):
        self.assertEqual(violations(fault(RESTARTS_STORE, 45, 50), *denials(range(10, 50))), {AVAILABLE})

    def test_working_node_does_not_hide_its_sibling(self):
        self.assertEqual(violations(*denials(range(10, 50, 2)), *map(request, range(11, 50, 2))), {AVAILABLE})

    def test_unreachable_region_excuses_only_its_units(self):
        partition = fault(None, 10, 90, "us")
        self.assertFalse(violations(partition, *denials(range(10, 90), "quota_elsewhere")))
        self.assertEqual(violations(partition, *denials(range(10, 130), "quota_elsewhere")), {AVAILABLE})
        self.assertEqual(violations(partition, *denials(range(10, 90))), {AVAILABLE})

    def test_repeated_partitions_do_not_restart_the_recovery_time(self):
        partitions = [fault(None, begin, begin + 10, "us") for begin in (10, 40, 70)]
        self.assertFalse(violations(*partitions, *denials(range(10, 60), "quota_elsewhere")))
        self.assertEqual(violations(*partitions, *denials(range(10, 100), "quota_elsewhere")), {AVAILABLE})

    def test_each_store_outage_restarts_the_recovery_time(self):
        outages = [fault(RESTARTS_STORE, begin, begin + 10, "us") for begin in (10, 40, 70)]
        self.assertFalse(violations(*outages, *denials(range(10, 100), "quota_elsewhere")))

    def test_one_failed_node_does_not_make_its_region_unreachable(self):
        pause = Fault(1, "node paused", ["us"], begin=10, end=90)
        self.assertEqual(violations(pause, *denials(range(10, 90), "quota_elsewhere")), {AVAILABLE})

    def test_uncertain_usage_does_not_hide_stranded_units(self):
        stranded = denials(range(10, 50), "quota_elsewhere")
        self.assertEqual(violations(timed_out(1), *stranded, quota=3), {AVAILABLE})

    def test_exhausted_customer_is_denied_only_until_renewal(self):
        self.assertFalse(violations(*denials(range(900, RENEWAL), "limit"), quota=1))
        self.assertEqual(violations(*denials(range(900, RENEWAL + 40), "limit"), quota=1), {AVAILABLE})

    def test_eventual_limit_serves_during_an_outage(self):
        self.assertEqual(violations(fault(RESTARTS_STORE, 10, 50), *denials([20]), is_strict=False), {AVAILABLE})


class Enforcement(unittest.TestCase):
    def max_excess(self, *faults):
        """The tolerated excess over a `strict` quota of 9, of which 2 are spent at times 0 and 10."""
        later = [request(time) for time in range(100, 130)]
        return max(n for n in range(20) if not violations(*faults, request(10), *later[: 7 + n], quota=9))

    def test_strict_excess_needs_earlier_unrecovered_loss(self):
        for harmless in (fault(RESTARTS_STORE, 20, 21), fault(LOSES_STORE, 20, 21), fault(EVICTS, 200, 201)):
            self.assertEqual(self.max_excess(harmless), 0)

    def test_strict_excess_is_bounded_by_what_was_lost(self):
        self.assertEqual(self.max_excess(fault(LOSES_STORE, 11, 12), fault(None, 9, 13)), 1)
        self.assertEqual(self.max_excess(fault(LOSES_STORE, 11, 12), fault(None, 9, 50)), 2 + 3)
        self.assertEqual(self.max_excess(fault(EVICTS, 20, 21, "us")), 3)
        self.assertEqual(self.max_excess(fault(LOSES_STORE, 20, 21, two_primaries=True)), 7)

    def test_partition_does_not_keep_caches_from_restoring_strict_usage(self):
        partition = Fault(1, "region isolated", ["eu"], begin=9, end=50)
        self.assertEqual(self.max_excess(fault(LOSES_STORE, 11, 12), partition), 0)


class EventualQuotas(unittest.TestCase):
    """The quota is 3, and `eu` admits the first unit at time 0."""

    SPENT_LOCALLY = (request(1), request(2))
    SPENT_IN_US = (request(10, "us"), request(11, "us"))
    # The store's reply to this denial shows `eu-0` that the quota is exhausted.
    CACHED = (*SPENT_LOCALLY, request(5, status=429, reason="limit", node="eu-0"))

    def assert_enforced(self, *entries):
        self.assertIn(ENFORCED, violations(*entries, quota=3, is_strict=False))

    def assert_excused(self, *entries):
        self.assertNotIn(ENFORCED, violations(*entries, quota=3, is_strict=False))

    def test_store_sees_its_own_usage_at_once(self):
        self.assert_excused(*self.SPENT_LOCALLY)
        self.assert_enforced(*self.SPENT_LOCALLY, request(2.1))

    def test_no_fault_but_a_local_data_loss_hides_local_usage(self):
        for each in (fault(None, 0, 70), fault(ENDS_NODE, 5, 9), fault(RESTARTS_STORE, 5, 9)):
            self.assert_enforced(*self.SPENT_LOCALLY, each, request(10))
        self.assert_enforced(*self.SPENT_LOCALLY, fault(LOSES_STORE, 5, 9, "us"), request(10))
        self.assert_excused(*self.SPENT_LOCALLY, fault(LOSES_STORE, 5, 9), request(10))

    def test_remote_usage_has_time_to_replicate(self):
        self.assert_excused(*self.SPENT_IN_US, request(15))
        self.assert_enforced(*self.SPENT_IN_US, request(17))

    def test_partition_hides_remote_usage_until_the_regions_have_reconnected(self):
        for region in ("eu", "us"):
            self.assert_excused(*self.SPENT_IN_US, fault(None, 9, 50, region), request(59))
            self.assert_enforced(*self.SPENT_IN_US, fault(None, 9, 50, region), request(61))

    def test_each_side_of_a_partition_admits_at_most_the_quota(self):
        both_sides = (fault(None, 0, 50), *self.SPENT_IN_US, request(12, "us"), request(20), request(21))
        self.assert_excused(*both_sides)
        self.assert_enforced(*both_sides, request(22))

    def test_partition_does_not_hide_usage_that_had_replicated(self):
        self.assert_enforced(*self.SPENT_IN_US, fault(None, 20, 50), request(30))

    def test_fault_in_a_third_region_hides_nothing(self):
        self.assert_enforced(*self.SPENT_IN_US, fault(None, 9, 50, "ap"), request(30))

    def test_usage_replicates_between_faults_only_if_there_is_time(self):
        self.assert_excused(*self.SPENT_IN_US, fault(None, 9, 20), fault(None, 29, 50, "us"), request(40))
        self.assert_enforced(*self.SPENT_IN_US, fault(None, 9, 20), fault(None, 31, 50, "us"), request(40))

    def test_lost_usage_is_restored_once_the_other_regions_are_reachable(self):
        lost = (*self.SPENT_LOCALLY, fault(LOSES_STORE, 10, 11))
        self.assert_enforced(*lost, request(22))
        self.assert_excused(*lost, fault(None, 12, 50, "us"), request(22))

    def test_store_that_lost_data_admits_at_most_one_more_quota(self):
        lost = (*self.SPENT_LOCALLY, fault(LOSES_STORE, 10, 11), fault(None, 9, 50))
        self.assert_excused(*lost, *map(request, range(20, 23)))
        self.assert_enforced(*lost, *map(request, range(20, 24)))

    def test_usage_that_may_not_have_been_charged_does_not_count(self):
        self.assert_excused(request(1), request(2, unchecked=[MIDDLEWARE]), request(60))

    def test_store_sees_degraded_usage_only_after_the_outage(self):
        buffered = (fault(None, 5, 20), request(10, degraded=True), request(11, degraded=True))
        self.assert_excused(*buffered, request(21))
        self.assert_enforced(*buffered, request(31))

    def test_degraded_node_denies_a_caller_that_it_has_cached_as_exhausted(self):
        self.assert_enforced(*self.CACHED, request(60, degraded=True, node="eu-0"))
        self.assert_excused(*self.CACHED, request(60, degraded=True, node="eu-1"))

    def test_node_loses_its_cache_only_in_its_own_restart(self):
        admitted = request(60, degraded=True, node="eu-0")
        self.assert_excused(*self.CACHED, fault(ENDS_NODE, 10, 11, detail="eu-0"), admitted)
        self.assert_enforced(*self.CACHED, fault(ENDS_NODE, 10, 11, detail="eu-1"), admitted)

    def test_degraded_node_does_not_see_usage_after_its_last_reply(self):
        self.assert_excused(request(1, node="eu-0"), request(2, node="eu-1"), request(60, degraded=True, node="eu-0"))

    def test_degraded_node_admits_an_uncached_caller_at_most_the_quota(self):
        admitted = [request(time, degraded=True, node="eu-1") for time in range(60, 64)]
        self.assert_excused(*self.CACHED, *admitted[:3])
        self.assert_enforced(*self.CACHED, *admitted)

    def test_new_period_has_its_own_quota(self):
        self.assert_excused(*self.SPENT_LOCALLY, request(RENEWAL - 0.1), request(RENEWAL + 1))


class Exports(unittest.TestCase):
    def test_exact_after_any_single_failure(self):
        for effect in (None, ENDS_NODE, RESTARTS_STORE, LOSES_STORE):
            self.assertEqual(valid_totals(fault(effect, 10, 20), request(15), *denials([16])), [2])

    def test_only_recent_usage_can_be_lost(self):
        requests = [request(15), request(100)]
        self.assertEqual(valid_totals(fault(LOSES_STORE, 10, 20), fault(ENDS_NODE, 10, 20), *requests), [2, 3])
        self.assertEqual(valid_totals(fault(EVICTS, 10, 20), *requests), [2, 3])

    def test_pending_usage_survives_planned_restart(self):
        pending = request(9, degraded=True)
        self.assertEqual(valid_totals(pending, fault(ENDS_NODE, 10, 20, planned=True)), [2])
        self.assertEqual(valid_totals(pending, fault(ENDS_NODE, 10, 20)), [1, 2])

    def test_pending_usage_is_lost_only_with_its_own_node(self):
        pending = request(9, degraded=True, node="eu-0")
        self.assertEqual(valid_totals(pending, fault(ENDS_NODE, 10, 20, detail="eu-0")), [1, 2])
        self.assertEqual(valid_totals(pending, fault(ENDS_NODE, 10, 20, detail="eu-1")), [2])

    def test_uncertain_units_bound_the_error(self):
        pending = [request(time, degraded=True) for time in (10, 11, 12)]
        self.assertEqual(valid_totals(*pending, LoggedUncertainty("eu", 1, 15)), [3, 4])
        self.assertEqual(valid_totals(*pending, LoggedUncertainty("us", 9, 15), LoggedUncertainty("eu", 9, 99)), [4])

    def test_exceptions_excuse_at_most_one_percent(self):
        uncertain = [fault(EVICTS, 10, 20), *[timed_out(15)] * 999]
        for used, expected in ((989, {BILLED}), (990, set()), (1_010, set()), (1_011, {BILLED})):
            self.assertEqual(violations(*uncertain, rows=[row(used)]), expected)

    def test_retry_adds_at_most_one_charge(self):
        self.assertEqual(valid_totals(timed_out(5)), [2, 3])

    def test_frozen_node_must_skip_abandoned_checks(self):
        pause = Fault(1, "node paused", ["eu"], begin=10, end=20)
        self.assertEqual(valid_totals(pause, timed_out(11)), [2])
        self.assertEqual(valid_totals(pause, timed_out(10)), [2, 3], "started before the pause")
        self.assertEqual(valid_totals(pause, timed_out(19)), [2, 3], "resumed before the timeout")

        elsewhere = Fault(1, "node paused", ["us"], begin=10, end=20)
        self.assertEqual(valid_totals(elsewhere, timed_out(11)), [2, 3])

    def test_retry_without_a_timeout_needs_a_fault_to_add_a_charge(self):
        retried = request(10, retried=True)
        self.assertEqual(valid_totals(retried), [2])
        self.assertEqual(valid_totals(retried, fault(ENDS_NODE, 10, 20, planned=True)), [2])
        self.assertEqual(valid_totals(retried, Fault(1, "region isolated", ["eu"], begin=10, end=20)), [2])
        self.assertEqual(valid_totals(retried, fault(ENDS_NODE, 10, 20)), [2, 3])

    def test_usage_belongs_to_its_period(self):
        self.assertFalse(violations(request(RENEWAL + 1), rows=[row(1), row(1, period=1)]))
        self.assertEqual(violations(request(RENEWAL + 1), rows=[row(2)]), {BILLED})

    def test_request_at_the_boundary_is_billed_once(self):
        for before, after, expected in ((2, 0, set()), (1, 1, set()), (2, 1, {BILLED}), (1, 0, {BILLED})):
            self.assertEqual(violations(request(RENEWAL), rows=[row(before), row(after, period=1)]), expected)

    def test_rejects_malformed_rows(self):
        for rows in ([], [row(1), row(0)], [row(1, final=False)], [row(1), row(1, customer=None)]):
            self.assertEqual(violations(rows=rows), {BILLED})

    def test_only_a_known_loss_excuses_a_row_that_is_not_final(self):
        incomplete = [row(1, final=False, incomplete=True)]
        self.assertFalse(violations(fault(EVICTS, 10, 20), rows=incomplete))
        self.assertEqual(violations(fault(EVICTS, 10, 20), rows=[row(1, final=False)]), {BILLED})
        self.assertEqual(violations(fault(EVICTS, 10, 20), rows=[row(1, incomplete=True)]), {BILLED})
        for harmless in (fault(RESTARTS_STORE, 10, 20), fault(LOSES_STORE, 10, 20, planned=True)):
            self.assertEqual(violations(harmless, rows=incomplete), {BILLED})

    def test_a_crash_excuses_an_incomplete_row_only_with_an_outage_of_its_store(self):
        incomplete = [row(1, final=False, incomplete=True)]
        crash = fault(ENDS_NODE, 12, 13)
        self.assertFalse(violations(crash, fault(RESTARTS_STORE, 10, 20), rows=incomplete))
        self.assertEqual(violations(crash, rows=incomplete), {BILLED})
        self.assertEqual(violations(crash, fault(RESTARTS_STORE, 10, 20, region="us"), rows=incomplete), {BILLED})

    def test_invoice_is_checked_too(self):
        self.assertEqual(violations(Bill("invoice", [row(2)])), {BILLED})

    def test_invoiced_row_must_not_change(self):
        uncertain = (fault(EVICTS, 10, 20), request(15))
        self.assertEqual(valid_totals(*uncertain), [1, 2])
        self.assertEqual(valid_totals(*uncertain, Bill("invoice", [row(2)])), [2])

    def test_long_run_requires_an_invoice(self):
        rows = [row(1), row(1, period=1)]
        self.assertEqual(violations(request(RENEWAL + 250), rows=rows), {BILLED})
        self.assertFalse(violations(request(RENEWAL + 250), Bill("invoice", rows[:1]), rows=rows))

    def test_final_export_is_required(self):
        self.assertEqual([finding.promise for finding in check(History())], [BILLED])
