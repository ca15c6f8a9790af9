//! Transfers of rights that renew: the stocks that [`ShareBalance`] decides by.

use alloc::vec::Vec;

use super::{
    ACTIVE_MIN, HANDLING, Reach, RegionContact, RightsContext, RightsWait, SELDOM, Transfers,
    WantedTransfers,
    balance::{ShareBalance, ShareStock},
    follow::Giver,
};
use crate::{
    algorithm::Renewal,
    check::plan::PlannedLimit,
    engine::{
        peers::PeerSnapshot,
        rights::renewal::{ShareEstimate, status_of_shares},
    },
    forecast::RegionDemand,
    guard::GuardFamily,
    replication::TransferRequest,
    store::OperationReply,
    time::Micros,
};

impl<G: GuardFamily> Transfers<G> {
    /// The own region's stock. Its base is `base`.
    fn own_share(&self, of: RightsContext<'_>, base: u64, used: u64) -> ShareStock {
        // Rights may have arrived that the store has not seen yet.
        let held =
            of.shard.accounts.get(&of.key, of.window_id).map_or(base, |known| known.held(base));
        let demand = of.own_demand().unwrap_or_default();
        ShareStock {
            region: self.node.own_region,
            base: base as f64,
            held: held as f64,
            left: held.saturating_sub(used) as f64,
            need: need(of, demand, used),
            is_active: demand.recent >= ACTIVE_MIN,
            delay: Micros::ZERO,
        }
    }

    /// The stocks of the other regions that can transfer.
    fn other_shares(of: RightsContext<'_>, shares: &[ShareEstimate]) -> Vec<ShareStock> {
        let Some(rule) = of.limit.renewal() else { return Vec::new() };
        let period = rule.period().0 as f64;
        let stock = |share: &ShareEstimate| {
            let contact = RegionContact::with(share.region, of, Reach::Likely)?;
            let demand = contact.demand.unwrap_or_default();
            let need = need(of, demand, share.level.used);
            // Rare requests are not forecast: most likely there was none.
            let rate = if is_measurable(of, demand) { need / period } else { 0.0 };
            Some(ShareStock {
                region: share.region,
                base: share.base as f64,
                held: share.held as f64,
                left: expected_left(share, rule, rate, &contact),
                need,
                is_active: demand.recent >= ACTIVE_MIN,
                delay: contact.delay,
            })
        };
        shares.iter().filter_map(stock).collect()
    }

    /// Requests shares from others after an answer, if the own one runs short. Returns when a refused check may pass.
    pub(super) fn request_shares(
        &self,
        plan: &PlannedLimit,
        reply: &OperationReply,
        nodes: Option<u64>,
        peers: &PeerSnapshot,
    ) -> Option<RightsWait> {
        let (request, state) = plan.rights.as_ref().zip(reply.rights.as_ref())?;
        let (key, limit) = (plan.key, plan.limit());
        let rule = limit.renewal()?;
        if reply.counts.net() > limit.capacity() {
            // No transfer helps, as after the limit was lowered.
            return None;
        }
        let refused = if reply.passes { 0 } else { plan.needed() };
        let (balance, shares, caller) = self.node.with_shard(key, |shard| {
            let of = RightsContext::new(shard, plan, peers);
            let own = self.own_share(of, request.base, reply.counts.net());
            let unit = of.forecast().map_or(plan.needed(), |forecast| forecast.unit().max(refused));
            let caller = self.caller_need(shard, plan, reply, own.left as u64, nodes, peers);
            let is_short =
                refused > 0 || caller.is_short() || own.runs_short(limit.refill_time(), unit);
            let found = is_short.then(|| {
                let of = RightsContext::new(shard, plan, peers);
                let shares = self.rights.estimate_shares(of);
                let need = own.need.max(plan.needed() as f64);
                let own = ShareStock { need, is_active: true, ..own };
                let others = Self::other_shares(of, &shares);
                (ShareBalance { own, others, unit, rule }, shares, caller)
            });
            if let Some(known) = shard.levels.get_mut(&key) {
                known.quantity = Some(limit.quantity);
                known.kept = found.as_ref().map_or(0, |(balance, ..)| balance.kept());
            }
            found
        })?;
        let usable = (balance.own.left as u64).saturating_sub(balance.kept());
        if (1..=usable).contains(&refused) {
            return Some(RightsWait::Transfer(HANDLING));
        }
        let giver = |&ShareStock { region, left, is_active, delay, .. }: &ShareStock| {
            let is_idle = !is_active;
            Giver { region, left: left as u64, is_idle, delay }
        };
        let givers: Vec<_> = balance.others.iter().map(giver).collect();
        let mut wanted =
            WantedTransfers::new(balance.requests(refused), balance.unit, &caller, &givers);
        let missing = refused.saturating_sub(usable);
        let spare: f64 =
            balance.others.iter().map(|other| balance.spare(other, &balance.own, true)).sum();
        // A region reports what it has received with its next check, which may never come.
        let others = shares.iter().filter(|share| share.region != self.node.own_region);
        let traced: u64 = others.map(|share| share.held).sum();
        let untraced = limit.capacity().saturating_sub(traced + balance.own.held as u64);
        if missing > spare as u64 && spare as u64 + untraced >= missing {
            let idle = balance.others.iter().filter(|other| !other.is_active);
            wanted.amounts.extend(idle.map(|other| (other.region, missing.max(untraced / 2))));
        }
        let (round_trip, arrival) = (wanted.arrive_after(), wanted.retry_after());
        if !wanted.amounts.is_empty() {
            self.send_requests(peers.now, plan, &state.account, wanted, nodes.is_some());
            if spare as u64 + untraced >= missing {
                return Some(arrival);
            }
        }
        // The own share alone has room when the rest of the capacity is free besides.
        let own: Vec<_> =
            shares.iter().filter(|share| share.region == self.node.own_region).copied().collect();
        let fits = (balance.own.held as u64).saturating_sub(balance.kept());
        let wait = if refused <= fits {
            let rest = limit.capacity().saturating_sub(fits);
            status_of_shares(&own, limit, peers.cluster, refused + rest).wait
        } else {
            status_of_shares(&shares, limit, peers.cluster, refused).wait.max(round_trip)
        };
        Some(RightsWait::Renewal(wait.max(Micros(1))))
    }

    /// Units to give to a region that requests `amount` more; `None` if they would not reach it.
    pub(super) fn shares_to_give(
        &self,
        of: RightsContext<'_>,
        request: &TransferRequest,
        amount: u64,
        base: u64,
    ) -> Option<u64> {
        let shares = self.rights.estimate_shares(of);
        let own = shares.iter().find(|share| share.region == self.node.own_region);
        let own = self.own_share(of, base, own.map_or(0, |own| own.level.used));
        let mut others = Self::other_shares(of, &shares);
        let requester = others.iter_mut().find(|other| other.region == request.from)?;
        // The request may be the first sign of its demand.
        (requester.need, requester.is_active) = (requester.need.max(amount as f64), true);
        let requester = *requester;
        let balance = ShareBalance { own, others, unit: request.unit, rule: of.limit.renewal()? };
        let is_in_time = requester.delay < of.time_left();
        is_in_time.then(|| amount.min(balance.spare(&own, &requester, request.refused) as u64))
    }
}

/// Units that another region is expected to have free when it answers a request. Its clients use `rate` units per µs.
fn expected_left(share: &ShareEstimate, rule: Renewal, rate: f64, contact: &RegionContact) -> f64 {
    let used_in = |time: Micros| rate * time.0 as f64;
    let mut unreported = used_in(contact.age);
    if let (Renewal::Bucket(period), 0) = (rule, share.level.used) {
        // The estimate has emptied its bucket early, so the rest of that time drains new use.
        let drains = share.held as f64 * contact.age.0 as f64 / period.0 as f64;
        unreported -= (drains - share.reported as f64).clamp(0.0, unreported);
    }
    let round_trip = contact.delay.times(2);
    let later = rule.advance(share.level, share.held, share.level.mark.at + round_trip);
    let freed = (share.level.used - later.used) as f64 - used_in(round_trip);
    (share.left() as f64 - libm::floor(unreported) + libm::floor(freed).max(0.0)).max(0.0)
}

/// Whether a region has enough requests to measure their rate.
fn is_measurable(of: RightsContext<'_>, demand: RegionDemand) -> bool {
    of.forecast().is_some_and(|forecast| demand.recent >= SELDOM * forecast.unit() as f64)
}

/// The share that would sustain a region's demand. If requests are rare, what it uses is the better guess.
fn need(of: RightsContext<'_>, demand: RegionDemand, used: u64) -> f64 {
    if is_measurable(of, demand) {
        demand.per_second * of.limit.refill_time().0 as f64 / 1e6
    } else {
        demand.recent.max(used as f64)
    }
}
