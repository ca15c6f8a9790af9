//! The requesting side: asks other regions for units when the local allocation runs low or is overspent.

use alloc::vec::Vec;

use super::{
    HANDLING_TIME, Transfers,
    balances::{Balance, Need, is_low, units_for_debt, units_to_request},
    estimate::Reach,
    follow::{CallerNeed, Giver, HORIZON},
    retry_after, transfer_time,
};
use crate::{
    check::plan::PlannedLimit,
    engine::{escrow::ledger::Ledger, state::peers::PeerSnapshot},
    forecast::Forecast,
    ids::RegionNumber,
    lock::{Lock, LockFamily},
    node_tables::{RecordWindow, entries_of},
    replication::TransferRequest,
    store::{Entries, MAX_COUNT, OperationReply},
    time::{Micros, MonoTime},
};

/// The minimum interval between urgent requests for one key.
const MIN_REQUEST_INTERVAL: Micros = Micros::from_millis(10);
/// The largest burst of denials that is assumed for a key without a forecast.
const MAX_UNTRACKED_BURST: u64 = 32;

/// The transfers to request for one key.
struct WantedTransfers {
    /// Additional units from each region.
    amounts: Vec<(RegionNumber, u64)>,
    /// The cost of a recent large check.
    unit: u64,
    /// The one-way delay to the furthest region.
    furthest: Micros,
    /// Whether checks are already being denied.
    is_urgent: bool,
    /// Whether the amounts grow with the denials of a burst.
    is_for_burst: bool,
}

impl<L: LockFamily> Transfers<L> {
    /// Requests units if a reply shows that the allocation will not last. If the limit denied the check and enough
    /// units are on their way, returns how long they will take.
    ///
    /// `awaits_units` is set if the check was denied only for lack of local units, possibly under another limit.
    pub(crate) fn request(
        &self,
        plan: &PlannedLimit,
        reply: &OperationReply,
        awaits_units: bool,
        peers: &PeerSnapshot,
    ) -> Option<Micros> {
        plan.strict.allocation?;
        let entries = self.newest_entries(plan, reply);
        let ledger = self.escrow.ledger_of_plan(plan, &entries, peers)?;
        if ledger.debt() > 0 {
            // Reports have overspent the allocation, and nothing passes until that is covered.
            self.track_debt(&ledger);
            return self.request_debt(&ledger).filter(|_| can_cover(&ledger, plan.needed()));
        }

        let denied = if reply.passes { 0 } else { plan.needed() };
        if ledger.usage(RegionNumber::LOCAL).saturating_add(denied) > plan.limit().quota {
            // No allocation lets a region exceed the quota.
            return None;
        }
        if denied > 0 && denied <= ledger.unspent(RegionNumber::LOCAL) {
            // The transfer arrived after the store had made its decision.
            return Some(HANDLING_TIME);
        }

        // Admitted checks skip this lock.
        let denying_nodes = (awaits_units || denied > 0).then(|| self.peers.live_nodes());
        let wanted = self.node.with_shard(plan.key, |shard| {
            let mut forecast = shard.hot_keys.touch(&plan.key, peers.now);
            let caller = caller_need(&ledger, forecast.as_deref_mut(), plan, denying_nodes);
            choose_transfers(&ledger, forecast.as_deref(), &caller, denied)
        })?;

        // Only a check that must collect several units at once can be starved by its competitors.
        let claim = (denied > 1 && plan.limit().wait > Micros::ZERO).then_some(denied);
        self.send_requests(&ledger, &wanted, claim);
        (denied > 0).then(|| retry_after(wanted.furthest))
    }

    /// Whether the region holds one more unit, or can get it from a reachable region.
    pub(crate) fn can_obtain_units(
        &self,
        plan: &PlannedLimit,
        reply: &OperationReply,
        peers: &PeerSnapshot,
    ) -> bool {
        let entries = entries_of(plan.window_id, reply);
        let ledger = self.escrow.ledger_of_plan(plan, &entries, peers);
        ledger.is_none_or(|ledger| can_cover(&ledger, 1))
    }

    /// Requests the units that the region has overspent, so that others do not spend them too. Returns how long they
    /// will take, or `None` if no reachable region has any.
    fn request_debt(&self, ledger: &Ledger<'_>) -> Option<Micros> {
        let others = ledger.remote_balances(None, Reach::Likely, true);
        let amounts = units_for_debt(ledger.debt(), &others);
        if amounts.is_empty() {
            return None;
        }

        let furthest = furthest_delay(&others);
        // Any amount reduces a debt, hence a unit of 1.
        let wanted =
            WantedTransfers { amounts, unit: 1, furthest, is_urgent: true, is_for_burst: false };
        self.send_requests(ledger, &wanted, None);
        Some(retry_after(furthest))
    }

    /// The entries of a reply. After a denial, they include transfers that reached the cache in the meantime.
    fn newest_entries(&self, plan: &PlannedLimit, reply: &OperationReply) -> Entries {
        let mut entries = entries_of(plan.window_id, reply);
        if !reply.passes {
            self.node.with_shard(plan.key, |shard| {
                for entry in shard.cache.entries(&plan.key, plan.window_id) {
                    entries.merge(*entry);
                }
            });
        }
        entries
    }

    /// Sends the requests and [claims](super::claims) `claim` units, unless the previous requests are too recent.
    fn send_requests(&self, ledger: &Ledger<'_>, wanted: &WantedTransfers, claim: Option<u64>) {
        let RecordWindow { key, spec, window_id } = ledger.record;
        let now = ledger.peers.now;

        let interval =
            if wanted.is_urgent { MIN_REQUEST_INTERVAL } else { transfer_time(wanted.furthest) };
        let is_due = self.node.with_shard(key, |shard| {
            let forecast = shard.hot_keys.touch(&key, now);
            forecast.is_none_or(|hot| hot.may_request_transfer(now, interval, wanted.is_for_burst))
        });
        if !is_due {
            return;
        }

        let from = self.node.local_region;
        let denied = wanted.is_urgent;
        let request =
            |total, unit| TransferRequest { from, key, spec, window_id, total, unit, denied };
        if let Some(units) = claim {
            let claim = request(0, units);
            self.record_claim(now, &claim);
            self.peers.replication.with(|replication| replication.send_claim(now, &claim));
        }
        self.peers.replication.with(|replication| {
            for &(region, amount) in &wanted.amounts {
                // Requesting a running total makes duplicates harmless, including those from siblings.
                let received = ledger.given(region, RegionNumber::LOCAL);
                let total = received.saturating_add(amount).min(MAX_COUNT);
                replication.send_request(now, region, &request(total, wanted.unit));
            }
        });
        self.peers.pacing.want_frames();
    }

    /// Requests the debt that a recheck has found, or finishes the recheck if there is none to collect.
    pub(super) fn handle_recheck(&self, read_at: MonoTime, ledger: &Ledger<'_>) {
        if !ledger.has_collectible_debt() {
            self.rechecks.with(|rechecks| rechecks.finish(read_at, ledger.record));
        } else if self.request_debt(ledger).is_some() {
            self.rechecks.with(|rechecks| rechecks.back_off(read_at, ledger.record));
        }
    }
}

/// Whether the local and reachable regions have `units` to spare after paying off the local debt.
fn can_cover(ledger: &Ledger<'_>, units: u64) -> bool {
    let reachable = ledger.links().filter(|link| link.is_reachable(ledger.peers.now));
    let remote: u64 = reachable.map(|link| ledger.unspent(link.region)).sum();
    remote + ledger.unspent(RegionNumber::LOCAL) >= ledger.debt().saturating_add(units)
}

fn furthest_delay(balances: &[Balance]) -> Micros {
    balances.iter().map(|balance| balance.delay).max().unwrap_or_default()
}

/// Describes the caller's demand after a check. If it was denied, `denying_nodes` is the region's node count, and the
/// denial is added to the current burst.
fn caller_need(
    ledger: &Ledger<'_>,
    mut forecast: Option<&mut Forecast>,
    plan: &PlannedLimit,
    denying_nodes: Option<u64>,
) -> CallerNeed {
    let cost = plan.needed();
    let denied = match &mut forecast {
        _ if denying_nodes.is_none() => 0,
        Some(forecast) => forecast.handle_lack(ledger.peers.now, cost),
        // A burst spends the local units first, so the usage hints at its size.
        None => cost.max(ledger.usage(RegionNumber::LOCAL).min(MAX_UNTRACKED_BURST)),
    };

    let limit = plan.limit();
    let forecast = forecast.as_deref();
    let demand = forecast.map(|hot| hot.demand_in(RegionNumber::LOCAL, ledger.peers.cluster));
    CallerNeed {
        unspent: ledger.unspent(RegionNumber::LOCAL),
        cost,
        unit: forecast.map_or(cost, Forecast::unit),
        denied,
        nodes: denying_nodes.unwrap_or(1),
        recent: demand.unwrap_or_default().recent,
        capacity: limit.quota,
        is_long: limit.refill_time() > HORIZON,
        is_fast: limit.quota >= 100 && limit.refill_time() <= Micros::from_secs(1),
    }
}

/// Chooses how much to request from whom. `denied` is the check's cost if this limit denied it, and 0 otherwise.
fn choose_transfers(
    ledger: &Ledger<'_>,
    forecast: Option<&Forecast>,
    caller: &CallerNeed,
    denied: u64,
) -> Option<WantedTransfers> {
    let local = ledger.local_balance(forecast);
    let unit = caller.unit.max(denied).max(1);
    let time_left = ledger.time_left();
    let need = Need { denied, unit, base: ledger.base(RegionNumber::LOCAL), time_left };
    if !is_low(local, &need) && !caller.is_short() {
        return None;
    }

    // Divide the units by the regions' rates, preferring regions that are known to be up.
    let balances = |reach| ledger.remote_balances(forecast, reach, denied > 1);
    let others = balances(Reach::Likely);
    let mut amounts = units_to_request(local, &balances(Reach::Certain), &need);
    if amounts.is_empty() {
        amounts = units_to_request(local, &others, &need);
    }

    // Rates say little about bursts and occasional callers.
    let giver = |&Balance { region, unspent, rate, delay }: &Balance| {
        let is_idle = rate == 0.0 && delay.times(2) < time_left;
        Giver { region, unspent: unspent as u64, is_idle, delay }
    };
    let givers: Vec<_> = others.iter().map(giver).collect();
    let is_urgent = caller.denied > 0;
    let is_for_burst = caller.correct(&mut amounts, &givers) && is_urgent;

    let furthest = furthest_delay(&others);
    let wanted = WantedTransfers { amounts, unit, furthest, is_urgent, is_for_burst };
    (!wanted.amounts.is_empty()).then_some(wanted)
}
