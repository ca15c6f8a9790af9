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


def request(time, **fields):
    return Request("acme", "eu", time, time + 0.01, **fields)


def timed_out(time):
    return Request("acme", "eu", time, time + 1.01, retried=True)


def denials(times, reason="store_recovering"):
    return [request(time, status=503, reason=reason) for time in times]


def fault(effect, begin, end, region="eu", **fields):
    return Fault(1, "a fault", [region], effect, begin=begin, end=end, **fields)


def row(used, period=0, **fields):
    return {"customer": "acme", "period": period, "used": used, "regions": {"eu": used}, "final": not period} | fields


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

    def test_eventual_excess_ends_once_usage_has_replicated(self):
        self.assertEqual(violations(request(60), quota=1, is_strict=False), {ENFORCED})
        self.assertFalse(violations(fault(None, 0, 70), request(60), quota=1, is_strict=False))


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
