//! Rights that renew: the shares of all regions, and the numbers in the answer.

use alloc::vec::Vec;

use super::{Rights, RightsContext};
use crate::{
    algorithm::{
        DRAINS_MAX, LimitStatus, Renewal,
        renewal::{self, RenewingUse},
        sliding_window,
    },
    check::{LimitVerdict, plan::PlannedLimit},
    counts::{RegionLevel, Shard},
    guard::GuardFamily,
    ids::{Key, RegionNumber},
    policy::Limit,
    time::{ClusterTime, Micros, MonoTime},
};

/// A region's share of a limit whose rights renew, if it has had no requests since its last report.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ShareEstimate {
    pub(crate) region: RegionNumber,
    pub(super) base: u64,
    pub(super) held: u64,
    /// What counted as used at its last report, and what does now.
    pub(super) reported: u64,
    pub(crate) level: RenewingUse,
}

impl ShareEstimate {
    pub(super) const fn left(&self) -> u64 {
        self.held.saturating_sub(self.level.used)
    }
}

impl<G: GuardFamily> Rights<G> {
    /// The shares of all regions now, from their last reports. Empty unless the limit's rights renew.
    pub(super) fn estimate_shares(&self, of: RightsContext<'_>) -> Vec<ShareEstimate> {
        self.estimate_shares_with(of.shard, &of.key, of.limit, None, of.peers.cluster)
    }

    /// The shares of all regions at a time, for an answer about a planned limit.
    pub(crate) fn shares_in_answer(
        &self,
        shard: &Shard,
        plan: &PlannedLimit,
        now: ClusterTime,
    ) -> Vec<ShareEstimate> {
        self.estimate_shares_with(shard, &plan.key, plan.limit(), plan.peeked.as_deref(), now)
    }

    /// The shares of all regions at a time, from their last reports. `peeked` replaces the report of its region.
    fn estimate_shares_with(
        &self,
        shard: &Shard,
        key: &Key,
        limit: &Limit,
        peeked: Option<&RegionLevel>,
        now: ClusterTime,
    ) -> Vec<ShareEstimate> {
        let Some(rule) = limit.renewal() else { return Vec::new() };
        let (known, current) = (shard.levels.get(key), limit.term().id_at(now));
        let start = limit.term().start(current);
        let estimate = |(region, base): (RegionNumber, u64)| {
            let peeked = peeked.copied().filter(|peeked| peeked.region == region);
            let (held, level) = match peeked.or_else(|| known?.of(region)) {
                Some(RegionLevel { window_id, balance, level, .. }) if window_id >= current => {
                    (base.saturating_add_signed(balance), level)
                }
                Some(RegionLevel { window_id, balance, level, .. })
                    if window_id.next() == current =>
                {
                    let last = rule.advance(level, base.saturating_add_signed(balance), start);
                    (base, rule.carried(last.used.saturating_add_signed(-balance), start))
                }
                _ => (base, RenewingUse::default()),
            };
            let drains = if level.mark.in_debt { held } else { held.max(level.used) };
            let (reported, level) = (level.used, rule.advance(level, drains, now));
            ShareEstimate { region, base, held, reported, level }
        };
        self.membership.window_split(start).bases(limit.capacity()).map(estimate).collect()
    }

    /// The share of one region now, if the limit's rights renew.
    pub(super) fn share_of(
        &self,
        of: RightsContext<'_>,
        region: RegionNumber,
    ) -> Option<ShareEstimate> {
        self.estimate_shares(of).into_iter().find(|share| share.region == region)
    }

    /// Replaces a verdict's numbers, which are of the own region, with those of all regions together.
    pub(crate) fn add_global_level(
        &self,
        now: MonoTime,
        plan: &PlannedLimit,
        verdict: &mut LimitVerdict,
    ) {
        let (limit, cluster) = (plan.limit(), self.node.cluster_time(now));
        let shares =
            self.node.with_shard(plan.key, |shard| self.shares_in_answer(shard, plan, cluster));
        let LimitStatus { used, wait, reset } =
            status_of_shares(&shares, limit, cluster, plan.needed());
        verdict.used = used;
        verdict.remaining = limit.capacity().saturating_sub(used);
        verdict.reset_after = reset;
        // With room in sight, another region holds it: its next report will show more.
        let wait = if wait == Micros::ZERO { self.node.settings.gossip } else { wait };
        verdict.retry_after = verdict.retry_after.map(|_| wait);
    }
}

/// The state of some shares together, and the wait until `cost` of their units are free.
pub(super) fn status_of_shares(
    shares: &[ShareEstimate],
    limit: &Limit,
    now: ClusterTime,
    cost: u64,
) -> LimitStatus {
    let used: u64 = shares.iter().map(|share| share.level.used).sum();
    let busy = || shares.iter().filter(|share| share.level.used > 0);
    let Some(Renewal::Bucket(period)) = limit.renewal() else {
        let by_window = busy().map(|share| share.level.by_window(limit.window.usual_length()));
        let counts = by_window.fold([0, 0], |sum, more| [sum[0] + more[0], sum[1] + more[1]]);
        // Each region rounds up by itself.
        let rounding = used.saturating_sub(sliding_status(counts, limit, now, 0).used);
        return LimitStatus { used, ..sliding_status(counts, limit, now, cost + rounding) };
    };
    let is_in_debt = shares.iter().any(|share| share.level.mark.in_debt);
    if is_in_debt && used >= limit.capacity() {
        // The debtor receives all shares.
        let time_for = |units: u64| {
            Micros(libm::ceil(period.0 as f64 * units as f64 / limit.capacity() as f64) as u64)
                .min(DRAINS_MAX)
        };
        let wait = time_for(used + cost - limit.capacity());
        return LimitStatus { used, wait, reset: time_for(used) };
    }
    // `rest` is the part of a unit that has drained already.
    let time_for = |units: u64, rest: u64, share: u64| {
        let progress = period.0 as f64 * units as f64 - rest as f64;
        Micros(libm::ceil(progress / share.max(units).max(1) as f64) as u64)
    };
    let drains = |share: &ShareEstimate, units| time_for(units, share.level.mark.rest, share.held);
    let reset = busy().map(|share| drains(share, share.level.used)).max().unwrap_or_default();
    let missing = (used + cost).saturating_sub(limit.capacity());
    // Only shares in use drain, and each frees whole units.
    let first_unit = busy().map(|share| drains(share, missing.min(1))).min().unwrap_or_default();
    let further = time_for(missing.saturating_sub(1), 0, busy().map(|share| share.held).sum());
    LimitStatus { used, wait: (first_unit + further).min(reset), reset }
}

/// The state of a sliding window with these counts of the current and the previous window.
fn sliding_status(counts: [u64; 2], limit: &Limit, now: ClusterTime, cost: u64) -> LimitStatus {
    let (window, at) = renewal::window_at(limit.window.usual_length(), now);
    LimitStatus {
        used: counts[0] + sliding_window::weight(counts[1], window, at),
        wait: sliding_window::wait(counts, window, at, cost.min(limit.quantity), limit.quantity),
        reset: sliding_window::reset(counts, window, at),
    }
}
