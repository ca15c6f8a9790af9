//! Debts: reports have used more than a region's rights. The region requests the difference from others, so that they
//! do not spend it as well.
//!
//! A caller in debt may send no further request. So a node repeats these requests by a timer, also after a cut.

use alloc::collections::{BTreeMap, BTreeSet};

use super::{Reach, RightsContext, RightsWait, Transfers, WantedTransfers, stocks::RightsStock};
use crate::{
    check::plan::PlannedLimit,
    engine::peers::PeerSnapshot,
    guard::{Guard, GuardFamily},
    ids::Key,
    memory,
    time::{Micros, MonoTime},
};

/// The most debts that a node tracks. Others are collected when their callers send the next request.
const DEBTS_MAX: usize = 16_384;
/// Debts that one maintenance round examines.
const ROUND_MAX: usize = 64;
/// The time until a debt is examined again. It doubles with each request, from the first value up to the second.
const PAUSE_MIN: Micros = Micros::from_millis(250);
const PAUSE_MAX: Micros = Micros::from_secs(60);
/// The longest pause while no request can be sent.
const PAUSE_IDLE: Micros = Micros::from_secs(1);

/// The debts that a node collects, each with its pause.
#[derive(Debug, Default)]
pub(crate) struct Debts {
    by_key: BTreeMap<Key, (PlannedLimit, Micros)>,
    due: BTreeSet<(MonoTime, Key)>,
}

impl Debts {
    pub(crate) fn memory_bytes(&self) -> usize {
        memory::of_tree(&self.by_key) + memory::of_set(&self.due)
    }

    fn add(&mut self, due: MonoTime, plan: PlannedLimit, pause: Micros) {
        let key = plan.key;
        if self.by_key.len() < DEBTS_MAX && self.by_key.insert(key, (plan, pause)).is_none() {
            self.due.insert((due, key));
        }
    }

    fn take_due(&mut self, now: MonoTime) -> Option<(PlannedLimit, Micros)> {
        self.due.first().filter(|(due, _)| *due <= now)?;
        self.by_key.remove(&self.due.pop_first()?.1)
    }
}

/// The result of requesting rights for a debt.
#[derive(Debug, Clone, Copy)]
pub(super) struct DebtRequest {
    was_sent: bool,
    /// When the region will have room again, if others have enough.
    pub(super) room_after: Option<RightsWait>,
}

impl<G: GuardFamily> Transfers<G> {
    /// Units that the region has used beyond its rights; `None` while it may spend more, or has no rights.
    fn shortfall(&self, of: RightsContext<'_>, plan: &PlannedLimit) -> Option<u64> {
        let (request, known) =
            plan.rights.as_ref().zip(of.shard.accounts.get(&of.key, of.window_id))?;
        let share = self.rights.share_of(of, self.node.own_region);
        // After a quantity was lowered, a region may have given away more than its part.
        let overgiven =
            known.account().balance().saturating_add_unsigned(request.base).min(0).unsigned_abs();
        let used = share.map_or(known.counts.net() + overgiven, |share| share.level.used);
        let beyond = used.checked_sub(known.held(request.base))?;
        // Neither an overdraft nor use from before a lowered rate is a debt.
        let is_debt =
            beyond > request.allowance && share.is_none_or(|share| share.level.mark.in_debt);
        (beyond >= request.allowance).then_some(if is_debt { beyond } else { 0 })
    }

    /// Whether the region has rights to one more unit, or reachable regions have enough for that.
    pub(crate) fn can_get_rights(&self, plan: &PlannedLimit, peers: &PeerSnapshot) -> bool {
        self.node.with_shard(plan.key, |shard| {
            let of = RightsContext::new(shard, plan, peers);
            self.shortfall(of, plan).is_none_or(|debt| {
                let others = self.other_stocks(of, Reach::Likely, true);
                others.iter().map(|other| other.left).sum::<f64>() > debt as f64
            })
        })
    }

    /// Requests rights for a limit's debt, now and until it is covered. `None` if it has no debt.
    pub(super) fn collect_debt(
        &self,
        plan: &PlannedLimit,
        peers: &PeerSnapshot,
    ) -> Option<DebtRequest> {
        let request = self.request_debt(plan, peers)?;
        self.debts.with(|debts| debts.add(peers.now + PAUSE_MIN, plan.clone(), PAUSE_MIN));
        Some(request)
    }

    /// Repeats the requests for some debts that are due.
    pub(crate) fn collect_debts(&self, now: MonoTime) {
        for _ in 0..ROUND_MAX {
            let Some((plan, pause)) = self.debts.with(|debts| debts.take_due(now)) else { return };
            let peers = self.peers.snapshot(now);
            if plan.window_id == plan.limit().term().id_at(peers.cluster)
                && let Some(request) = self.request_debt(&plan, &peers)
            {
                let pause =
                    pause.times(2).min(if request.was_sent { PAUSE_MAX } else { PAUSE_IDLE });
                self.debts.with(|debts| debts.add(now + pause, plan, pause));
            }
        }
    }

    fn request_debt(&self, plan: &PlannedLimit, peers: &PeerSnapshot) -> Option<DebtRequest> {
        let (debt, others, untraced, account) = self.node.with_shard(plan.key, |shard| {
            let of = RightsContext::new(shard, plan, peers);
            let debt = self.shortfall(of, plan).filter(|debt| *debt > 0)?;
            let account = shard.accounts.get(&plan.key, plan.window_id)?.account();
            let untraced = self.untraced_units(of, &account);
            Some((
                debt as f64,
                self.other_stocks(of, Reach::Likely, true),
                untraced as f64,
                account,
            ))
        })?;
        let free: f64 = others.iter().map(|other| other.left).sum();
        // With its part of the rest, the region is not in debt again after the next report.
        let wanted = debt + (free - debt) / (1 + others.len()) as f64;
        let amount = |other: &RightsStock| {
            let units = if free > debt {
                wanted * other.left / free
            } else {
                (other.left + untraced).min(debt + 1.0)
            };
            (units > 0.0).then_some((other.region, libm::ceil(units) as u64))
        };
        let wanted = WantedTransfers {
            amounts: others.iter().filter_map(amount).collect(),
            // Any amount helps. Of rights that renew, others give all that is free only for a large request.
            unit: if plan.limit().renews { plan.limit().capacity() } else { 1 },
            furthest: others.iter().map(|other| other.delay).max().unwrap_or_default(),
            is_for_burst: false,
        };
        let was_sent = !wanted.amounts.is_empty();
        let room_after = (was_sent && free + untraced >= debt + plan.needed() as f64)
            .then(|| wanted.retry_after());
        if was_sent {
            self.send_requests(peers.now, plan, &account, wanted, true);
        }
        Some(DebtRequest { was_sent, room_after })
    }
}
