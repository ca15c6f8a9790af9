//! Global buckets and sliding windows: the ceiling for the store's command, and the numbers in the answer.

use alloc::vec::Vec;

use super::{Engine, PeerSnapshot};
use crate::{
    algorithm::{
        DRAINS_MAX, LimitStatus, Renewal,
        renewal::{self, RenewingUse},
        sliding_window,
    },
    amount::Counts,
    check::{LimitVerdict, Purpose, RegionUse, plan::PlannedLimit},
    counts::{BucketSize, RegionLevel, Shard},
    forecast::{Ceiling, Forecast},
    guard::GuardFamily,
    ids::{Key, RegionNumber},
    policy::{GlobalMeter, Limit},
    replication::RegionFreshness,
    time::{ClusterTime, Micros, MonoTime},
};

/// The least part of a bucket's rate that the reachable regions keep during a cut.
const PACE_MIN: f64 = 0.05;
/// The most of a bucket that is kept for requests under way. A full bucket always admits, or its rate would be lost.
const KEPT_MAX: f64 = 0.5;
/// An overdraft leaves this many standard deviations of room for requests under way.
const MARGIN: f64 = 0.67;

/// A region's share of a limit whose rights renew, if it has had no requests since its last report.
#[derive(Debug, Clone, Copy)]
pub(super) struct ShareEstimate {
    pub(super) region: RegionNumber,
    pub(super) base: u64,
    pub(super) held: u64,
    /// What counted as used at its last report, and what does now.
    pub(super) reported: u64,
    pub(super) level: RenewingUse,
}

impl ShareEstimate {
    pub(super) const fn left(&self) -> u64 {
        self.held.saturating_sub(self.level.used)
    }
}

impl<G: GuardFamily> Engine<G> {
    /// Sets the ceiling of a planned bucket or sliding window, by the use that is known of other regions.
    pub(super) fn plan_meter(
        &self,
        shard: &mut Shard,
        plan: &mut PlannedLimit,
        purpose: Purpose,
        (now, cluster): (MonoTime, ClusterTime),
    ) {
        let (key, label, limit) = (plan.key, plan.label, plan.limit());
        let (capacity, window) = (limit.capacity(), limit.window.usual_length());
        let ceiling = match limit.meter {
            Some(GlobalMeter::WeightedCounts) => {
                let before = shard.known(key, label.previous()).others;
                plan.others =
                    plan.others.saturating_add(renewal::still_counts(before, window, cluster));
                capacity.saturating_sub(plan.others)
            }
            // A usage query has the policy's quantity. The mirror keeps the one that came with the caller's requests.
            Some(GlobalMeter::Mirror) if purpose == Purpose::Usage => {
                shard.mirrors.get(&key).map_or(capacity, |mirror| mirror.ceiling(now, label, 0.0))
            }
            Some(GlobalMeter::Mirror) if capacity > 0 => {
                let size = BucketSize::of(limit);
                let mirror = shard.mirror(now, (key, label), size);
                plan.countable &= mirror.is_some();
                // Without a mirror the store counts fixed windows, which keep the rate.
                mirror.map_or(size.quantity, |mirror| {
                    (mirror.pace, mirror.sized_until) = (1.0, now + window);
                    mirror.ceiling(now, label, 0.0)
                })
            }
            Some(GlobalMeter::Rights) if limit.consistency.overdraft() > 0 => {
                let shares = self.estimate_shares(shard, &key, limit, cluster);
                let others = shares.iter().filter(|share| share.region != self.own_region);
                capacity.saturating_sub(others.map(|share| share.level.used).sum())
            }
            _ => 0,
        };
        plan.ceiling = Ceiling::certain(ceiling);
    }

    /// Lowers the ceiling of a planned bucket or sliding window by what other regions are expected to use meanwhile.
    pub(super) fn forecast_meter(
        &self,
        shard: &mut Shard,
        plan: &mut PlannedLimit,
        peers: &PeerSnapshot,
    ) {
        let outlook = |forecast: &Forecast| forecast.outlook(&peers.forecast_peers(self));
        let Some(outlook) = shard.hot_keys.get(&plan.key).map(outlook) else { return };
        let limit = plan.limit();
        let rate = limit.quantity as f64 * 1e6 / limit.window.usual_length().0 as f64;
        let load = ((outlook.reachable + outlook.unreachable) / rate).max(1.0);
        let Some(mirror) = shard.mirrors.get_mut(&plan.key).filter(|_| rate > 0.0) else {
            let admitted = outlook.under_way / load;
            let expected = admitted + MARGIN * libm::sqrt(admitted);
            plan.ceiling = Ceiling::certain(plan.ceiling.net.saturating_sub(expected as u64));
            return;
        };
        mirror.pace = (1.0 - outlook.unreachable / load / rate).max(PACE_MIN);
        // If every region took the last tokens, all would take the same ones and then pause together. So each keeps
        // a random part of the demand under way, as in random early detection (Floyd and Jacobson, 1993). All regions
        // then admit the same part of their requests.
        let room = limit.capacity().saturating_sub(plan.needed()) as f64;
        let spread = outlook.under_way.min(room * load / 2.0);
        if spread >= 1.0 {
            let chance = (self.next_random() >> 11) as f64 / (1_u64 << 53) as f64;
            let kept = (chance * spread).min(KEPT_MAX * room);
            plan.ceiling = Ceiling::certain(mirror.ceiling(peers.now, plan.label, kept));
        }
    }

    /// The shares of all regions at a time, from their last reports. Empty unless the limit's rights renew.
    pub(super) fn estimate_shares(
        &self,
        shard: &Shard,
        key: &Key,
        limit: &Limit,
        now: ClusterTime,
    ) -> Vec<ShareEstimate> {
        self.estimate_shares_with(shard, key, limit, None, now)
    }

    /// The shares of all regions at a time, for an answer about a planned limit.
    fn shares_in_answer(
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
                Some(RegionLevel { label, balance, level, .. }) if label >= current => {
                    (base.saturating_add_signed(balance), level)
                }
                Some(RegionLevel { label, balance, level, .. }) if label.next() == current => {
                    let last = rule.advance(level, base.saturating_add_signed(balance), start);
                    (base, rule.carried(last.used.saturating_add_signed(-balance), start))
                }
                _ => (base, RenewingUse::default()),
            };
            let drains = if level.mark.in_debt { held } else { held.max(level.used) };
            ShareEstimate {
                region,
                base,
                held,
                reported: level.used,
                level: rule.advance(level, drains, now),
            }
        };
        self.window_split(start).bases(limit.capacity()).map(estimate).collect()
    }

    /// The share of one region at a time, if the limit's rights renew.
    pub(super) fn share_of(
        &self,
        shard: &Shard,
        key: &Key,
        limit: &Limit,
        region: RegionNumber,
        now: ClusterTime,
    ) -> Option<ShareEstimate> {
        self.estimate_shares(shard, key, limit, now)
            .into_iter()
            .find(|share| share.region == region)
    }

    /// Replaces the regions' counts in a verdict with what counts as used now. A mirror has one level for all regions,
    /// so its counts stay those of the window.
    pub(super) fn weigh_regions(
        &self,
        now: MonoTime,
        plan: &PlannedLimit,
        views: &[RegionFreshness],
        uses: &mut [RegionUse],
    ) {
        let (limit, cluster) = (plan.limit(), self.cluster_time(now));
        self.with_shard(plan.key, |shard| {
            let shares = self.shares_in_answer(shard, plan, cluster);
            for RegionUse { region, counts, .. } in uses {
                if let Some(share) =
                    shares.iter().find(|share| share.region == RegionNumber::of(region))
                {
                    *counts = Counts { used: share.level.used, refunded: 0 };
                } else if limit.meter == Some(GlobalMeter::WeightedCounts)
                    && let Some(view) = views.iter().find(|view| view.name == *region)
                {
                    let before = shard.by_region(plan.key, plan.label.previous());
                    let before = before.iter().find(|(index, _)| *index == view.region);
                    let before = before.map_or(0, |(_, tally)| tally.counts.net());
                    counts.used +=
                        renewal::still_counts(before, limit.window.usual_length(), cluster);
                }
            }
        });
    }

    /// Replaces a verdict's numbers, which are of the own region, with those of all regions together.
    pub(super) fn add_global_level(
        &self,
        now: MonoTime,
        plan: &PlannedLimit,
        verdict: &mut LimitVerdict,
    ) {
        let (limit, cluster) = (plan.limit(), self.cluster_time(now));
        // No mirror follows a key that the node cannot count, so the store's numbers stay.
        if !plan.countable && limit.meter == Some(GlobalMeter::Mirror) {
            return;
        }
        let status = self.with_shard(plan.key, |shard| match limit.meter? {
            GlobalMeter::Mirror => Some(shard.mirrors.get(&plan.key)?.status(now, plan.needed())),
            GlobalMeter::WeightedCounts => {
                let before = shard.known(plan.key, plan.label.previous());
                let known = shard.known(plan.key, plan.label);
                let counts = [known, before].map(|known| known.others + known.own_region());
                let known = sliding_status(counts, limit, cluster, plan.needed());
                // The store may have use of siblings that has not arrived here.
                let unknown = verdict.used.saturating_sub(known.used + 1);
                // The store and this node each round a part of the previous window up.
                let rounding = u64::from(before.others > 0 && before.own_region() > 0);
                let status = sliding_status(
                    [counts[0] + unknown, counts[1]],
                    limit,
                    cluster,
                    plan.needed() + rounding,
                );
                Some(LimitStatus { used: verdict.used.max(known.used), ..status })
            }
            GlobalMeter::Rights => {
                let shares = self.shares_in_answer(shard, plan, cluster);
                Some(status_of_shares(&shares, limit, cluster, plan.needed()))
            }
        });
        let LimitStatus { used, wait, reset } = status.unwrap_or_default();
        verdict.used = used;
        verdict.remaining = limit.capacity().saturating_sub(used);
        verdict.reset_after = reset;
        // With room in sight, a forecast has refused the request: the next counts will show more.
        let wait = if wait == Micros::ZERO { self.settings.gossip } else { wait };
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
        return LimitStatus {
            used,
            wait: time_for(used + cost - limit.capacity()),
            reset: time_for(used),
        };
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
