"""Computes an account's possible usage in one region from the responses that its clients received.

Each request has a few possible final charges. An account's usage is valid if it is a sum of one charge per request.
Every amount beyond the obvious one is an exception that docs/how-it-works/guarantees.md lists.
"""

import math
from collections import defaultdict
from dataclasses import replace

from history import (
    DATA_LOSSES,
    DONE,
    ENDS_NODE,
    EVICTS,
    FAILED,
    LOSES_STORE,
    RESERVATION_MS,
    RESTARTS_STORE,
    UNKNOWN,
    kind_of,
)

# Account kinds that fail open when the store is unavailable.
FAILS_OPEN = ("plan",)
# The default of `store.timeout`, in seconds.
STORE_TIMEOUT = 0.03
# How long a node may take to read a record again, in seconds. Its breaker may be open.
REREAD = 5
# Seconds after a data loss during which a refund that would fall short is queued or rejected.
RECOVERY_TIMEOUT = 25
# A fault of this many seconds can make a recovery run into its 25 s timeout, given the time to reconnect.
LONG_FAULT = 15
# Seconds until a call without a reply shows up as uncertain: the node waits up to 30, and may be paused when sampled.
MAX_UNCERTAINTY_DELAY = 45


class Risks:
    """The data that one region may have lost to a round's faults."""

    def __init__(self, faults, region, uncertainties=(), logged_uncertainties=()):
        self.uncertainties = uncertainties
        self.logged_uncertainties = [each for each in logged_uncertainties if each.region == region]
        faults = [fault for fault in faults if region in fault.regions]
        self.losses = [fault for fault in faults if fault.effect in DATA_LOSSES]
        self.node_exits = [fault for fault in faults if fault.effect == ENDS_NODE]
        # Even a clean restart discards the node's cache and the idempotency keys that only it knows.
        self.ends_node = bool(self.node_exits)
        self.evicts = any(fault.effect == EVICTS for fault in faults)
        self.new_epochs = [fault for fault in faults if fault.effect in (RESTARTS_STORE, LOSES_STORE, EVICTS)]
        # Nodes restore counts that a store has lost, so the loss is permanent only if a node also fails.
        self.loses_counts = self.evicts or (self.ends_node and bool(self.losses))
        # Requests that start after `safe_from` cannot be lost. After an eviction, merging by
        # maximum can hide later usage too.
        ends = [fault.end for fault in faults if fault.effect in (ENDS_NODE, LOSES_STORE) and self.loses_counts]
        self.safe_from = math.inf if self.evicts else max(ends, default=-math.inf)

    def may_crash_after(self, call):
        """Whether the call's node may have lost its pending work. A planned restart hands that work off."""
        crashes = (fault for fault in self.node_exits if not fault.planned and call.begin < fault.end)
        return any(not call.has_node or crash.names(call.client) for crash in crashes)

    def may_be_unreconciled(self, call):
        """Whether the call's node reported enough uncertain units to cover it, or crashed before it could."""
        deadline = call.end + MAX_UNCERTAINTY_DELAY
        reported = sum(
            each.units
            for each in self.uncertainties
            if (not call.has_node or each.node == call.client) and call.begin < each.time < deadline
        )
        if any(call.begin < fault.end for fault in self.node_exits):
            # A stopping node's last report appears only in its log.
            logged = sum(each.units for each in self.logged_uncertainties if call.begin < each.time < deadline)
            reported = max(reported, logged)
        return reported >= call.amount or self.may_crash_after(call)

    def may_fall_short(self, refund):
        """Whether the store may have accepted a refund although its charge was missing."""
        # An eviction starts no epoch, and a node that starts after a loss cannot detect it.
        if self.loses_counts:
            return True
        # A replaced primary lacks the new one's charges, and the new one waits only so long for lost charges.
        earlier = (loss for loss in self.losses if loss.begin < refund.end)
        return any(loss.two_primaries or refund.end - loss.begin > RECOVERY_TIMEOUT for loss in earlier)

    def may_forget(self, calls, faults=None):
        """Whether the store may have lost its data, or had one of these faults, between the first and the last of these calls."""
        begin = min(call.begin for call in calls)
        end = max(math.inf if call.result == UNKNOWN or call.degraded else call.end for call in calls)
        return any(begin < loss.end and loss.begin < end for loss in faults or self.losses)


def sums(choices):
    """All sums of one number from each of these sets."""
    totals = {0}
    for numbers in choices:
        totals = {total + number for total in totals for number in numbers}
    return totals


def by_request(operations):
    """The calls of each request, in the order in which they began."""
    requests = defaultdict(list)
    for operation in sorted(operations, key=lambda operation: operation.begin):
        requests[operation.request].append(operation)
    return list(requests.values())


def stored_settlements(calls):
    """The settlements among these calls that received a response from the store."""
    return [call for call in calls if call.call == "settle" and call.result == DONE and not call.degraded]


def may_be_lost_uncached(repeats, risks, settlements=()):
    """Whether the store may have lost a count that no node has cached, since the reply with it was lost."""
    first, kind = repeats[0], kind_of(repeats[0].account)
    # A node resends a keyed command if its connection breaks. If it admits without the store, it keeps the count.
    may_be_resent = first.keyed and not first.degraded and first.end - first.begin > STORE_TIMEOUT
    is_unanswered = first.result == UNKNOWN or may_be_resent
    if kind == "local":
        return is_unanswered and any(first.begin < loss.end for loss in risks.losses)
    # Nodes soon reread a global limit to replicate it. Under `strict`, a retry caches the counts.
    cached = repeats[-1].end + REREAD
    # The first settlement also caches them, unless it times out and the node queues it (a degraded
    # response).
    sent = [call for call in settlements if call.result != FAILED]
    cached = min([cached, *(call.end for call in stored_settlements(sent[:1]))])
    is_near = any(first.begin < loss.end and loss.begin < cached for loss in risks.losses)
    return is_unanswered and kind != "strict" and is_near


def times_counted(repeats, risks, settlements=()):
    """How often a request may have been counted, after these repeats under one idempotency key."""
    repeats = [call for call in repeats if call.result != FAILED]
    if not repeats:
        return {0}
    times = {1} if any(call.result == DONE for call in repeats) else {0, 1}
    if risks.may_forget(repeats):
        # The store has lost the key.
        times |= set(range(1, len(repeats) + 1))
    if may_be_lost_uncached(repeats, risks, settlements):
        # A retry only returns the stored decision, so no node has cached the count.
        times |= {0}
    # Without a response, the client cannot tell whether the node failed open.
    may_be_degraded = repeats[0].call == "check" and kind_of(repeats[0].account) in FAILS_OPEN
    if degraded := [call for call in repeats if (call.degraded if call.result == DONE else may_be_degraded)]:
        # The node writes it later, unless it crashes first. A check without a key also needs the store's reply.
        needs_reply = repeats[0].call == "check" and not repeats[0].keyed
        may_be_unwritten = risks.may_be_unreconciled if needs_reply else risks.may_crash_after
        admitted = [call for call in degraded if call.result == DONE]
        if len(degraded) == len(repeats) and all(map(may_be_unwritten, admitted)):
            times |= {0}
        # Without its store, a node can only deduplicate requests that it admitted in degraded mode
        # since it started.
        by_nodes = len(degraded) if risks.ends_node else len({call.client for call in degraded})
        by_store = any(not call.degraded for call in repeats)
        times |= set(range(1, min(len(repeats), by_nodes + by_store) + 1))
        # The node retries its write if the reply is lost. The store may have lost the key while a
        # sibling kept the count.
        times |= {max(times) + 1} if risks.may_forget(repeats) else set()
    return times


def is_settled(calls):
    """Whether the store has certainly had a settlement before the reservation expired."""
    # A node accepts a settlement that has reached it in time, even if the store gets it too late.
    return min((call.end for call in stored_settlements(calls)), default=math.inf) < calls[0].begin + RESERVATION_MS / 1000


def left_by_reservation(repeats, settlements, risks):
    """Returns the possible final charges for a reservation."""
    reservation = repeats[0]
    settlements = [call for call in settlements if call.result != FAILED]
    amounts = {call.amount for call in settlements}
    may_expire = not is_settled(repeats + settlements)
    if may_expire:
        # A late settlement charges its usage but refunds nothing. A queued one is lost if its node
        # crashes.
        accepted = (call for call in settlements if call.result == DONE)
        certain = (call for call in accepted if not (call.degraded and risks.may_crash_after(call)))
        amounts.add(max([reservation.at_expiry, *(call.amount for call in certain)]))
    # A reservation stays charged if the store loses it, or may have lost its settlement.
    if risks.may_forget(repeats + settlements, risks.new_epochs) or (risks.new_epochs and may_expire):
        amounts.add(reservation.amount)
    if settlements and risks.may_forget(settlements):
        # The store lost the settlement, so a retry charges the excess over the reservation again.
        beyond = max(0, settlements[0].amount - reservation.amount)
        amounts |= {settlements[0].amount + beyond * repeats for repeats in range(len(settlements))}
    return amounts


def refunded_units(refunds, risks):
    """Returns the possible totals of a refund and its retries."""
    sent = [call for call in refunds if call.result != FAILED]
    amounts = {call.amount - (call.unrefunded if risks.may_fall_short(call) else 0) for call in sent}
    # Unlike a degraded check, a queued refund is written under its key, so it counts once across nodes.
    counts = times_counted([replace(call, degraded=False) for call in sent], risks)

    if queued := [call for call in sent if call.degraded]:
        if risks.may_forget(sent):
            counts |= set(range(1, len(sent) + 1))
        # A queued refund is lost in a crash. After a new epoch, its node may also give up and report it as uncertain.
        may_be_dropped = risks.may_be_unreconciled if risks.new_epochs else risks.may_crash_after
        if all(call.degraded and may_be_dropped(call) for call in sent if call.result == DONE):
            counts |= {0}
        for call in queued if risks.losses else []:
            shortfalls = (replace(call, amount=units) for units in range(1, call.amount))
            amounts |= {call.amount - each.amount for each in shortfalls if risks.may_be_unreconciled(each)}

    return set().union(*(sums([amounts] * times) for times in counts))


def left_by_request(calls, risks):
    """Returns the possible final charges for a request, after all retries, settlements and refunds."""
    first = calls[0]
    repeats, settlements, refunds = (
        [call for call in calls if call.call == name] for name in (first.call, "settle", "refund")
    )
    each = left_by_reservation(repeats, settlements, risks) if first.call == "reserve" else {first.amount}
    charged = set().union(*(sums([each] * times) for times in times_counted(repeats, risks, settlements)))
    if first.call == "reserve" and may_be_lost_uncached(repeats, risks, settlements):
        # A settlement still charges the excess over a lost reservation.
        charged |= {max(0, call.amount - first.amount) for call in settlements if call.result != FAILED}
    return sums([charged, {-units for units in refunded_units(refunds, risks)}])


def charged_without_room(calls):
    """Returns the most that a settlement may have charged beyond the quota."""
    reservation = calls[0]
    settlements = [call for call in calls if call.call == "settle" and call.result != FAILED]
    # A settlement that waits in a node's queue is charged even after the reservation has expired, and freed its units.
    covered = reservation.amount if is_settled(calls) else reservation.at_expiry
    return max([0, *(call.amount - covered for call in settlements)])


def may_miss_cache(loss, faults):
    """Whether another of the round's faults may have kept a node from restoring its cache after a data loss."""
    (region,) = loss.regions
    return any(fault.disrupts_within(region) for fault in faults if fault is not loss)


def may_miss_region(loss, faults):
    """Whether another of the round's faults may have outlasted the recovery from a data loss."""
    others = (fault for fault in faults if fault is not loss and fault.is_disruptive)
    return any(fault.end - fault.begin > LONG_FAULT for fault in others if fault.end > loss.begin)


def max_strict_excess(operations, faults, quota):
    """By how much one window may exceed a `strict` quota: the lost writes that recovery may have missed."""
    excess = 0
    for loss in (fault for fault in faults if fault.effect in DATA_LOSSES):
        earlier = [call for call in operations if call.begin < loss.end]
        if not earlier or all(call.end < loss.begin for call in operations):
            continue

        local = [call for call in earlier if call.region in loss.regions and call.result != FAILED]
        local_usage = sum(calls[0].amount for calls in by_request(local) if calls[0].call != "credit")

        # Transfers may be lost too. Clients cannot see them, but a region never holds more than the quota.
        if loss.effect == EVICTS:
            # An eviction starts no recovery and can hit a record repeatedly, so usage is not bounded by the quota.
            excess += local_usage + quota
        elif loss.two_primaries or (may_miss_cache(loss, faults) and may_miss_region(loss, faults)):
            excess += quota
        elif may_miss_cache(loss, faults):
            excess += local_usage
    return excess


def possible_use(operations, risks):
    """Returns the possible usage totals for one region's operations."""

    def amounts(calls):
        if calls[0].begin >= risks.safe_from:
            return left_by_request(calls, risks)
        # Either the charge or the refund may be lost. An orphaned refund reduces other requests'
        # usage.
        charges = [call for call in calls if call.call != "refund"]
        most = max(left_by_request(charges, risks) | {call.amount for call in charges if call.result != FAILED})
        refunds = sum(call.amount for call in calls if call.call == "refund" and call.result != FAILED)
        return range(-refunds, most + 1)

    return {
        max(0, total) for total in sums(amounts(calls) for calls in by_request(operations) if calls[0].call != "credit")
    }


def left_by_holds(operations, risks):
    """Returns the possible charges from two-phase commit holds that were not rolled back before a new epoch."""
    last = max((fault.end for fault in risks.new_epochs), default=-math.inf)
    holds = []
    for calls in by_request(operations):
        sent = [call for call in calls if call.call in ("check", "reserve") and call.reason != "not sent"]
        # Unless the request was denied, one of its calls accounts for the legitimate charge.
        own = next((call for call in sent if call.result != FAILED), None)
        holds += [{0, call.amount} for call in sent if call is not own and call.begin < last]
    return sums(holds)


def possible_differences(operations, risks):
    """By how much two limits may differ, if an epoch begins."""
    choices = []
    for calls in by_request(operations):
        reservation = calls[0]
        # After a lost reply, each limit's count is cached independently.
        repeats = [call for call in calls if call.call == calls[0].call and call.result != FAILED]
        settlements = [call for call in calls if call.call == "settle"]
        if repeats and repeats[0].call != "credit" and may_be_lost_uncached(repeats, risks, settlements):
            choices.append({-repeats[0].amount, 0, repeats[0].amount})
        # A reservation expires independently in each limit.
        is_made = any(call.call == "reserve" and call.result != FAILED for call in calls)
        if is_made and not is_settled(calls) and any(reservation.begin < fault.end for fault in risks.new_epochs):
            refund = reservation.amount - reservation.at_expiry
            choices.append({-refund, 0, refund})
    return sums(choices)


def possible_credit(operations, risks_by_region):
    """Returns the possible credit totals. Retries count once, even across regions."""

    def amounts(repeats):
        repeats = [call for call in repeats if call.result != FAILED]
        is_certain = any(call.result == DONE and not risks_by_region[call.region].loses_counts for call in repeats)
        return {call.amount for call in repeats} | (set() if is_certain else {0})

    return sums(amounts(calls) for calls in by_request(operations) if calls[0].call == "credit")
