//! Estimates the headroom that an `eventual` limit leaves for usage that other regions have not reported yet.

use alloc::sync::Arc;

use crate::{
    algorithm::sliding_window::still_counts,
    check::{LimitVerdict, PendingCheck, UnitsElsewhere, plan::PlannedLimit},
    engine::Engine,
    forecast::ForecastQuery,
    ids::RegionNumber,
    lock::{Lock, LockFamily},
    node_tables::TableShard,
    policy::{Algorithm, Limit},
    time::{ClusterTime, Micros, MonoTime},
};

/// In windows this long, a trickle of requests must not disable demand-based shares, since it could mask a burst
/// sprayed across regions.
const LONG_WINDOW: Micros = Micros::from_secs(60);

impl<L: LockFamily> Engine<L> {
    /// For a hot key, records the request and lowers the ceiling by other regions' expected usage. `is_new` is false on
    /// a retry.
    pub(crate) fn forecast(
        &self,
        shard: &mut TableShard,
        plan: &mut PlannedLimit,
        now: MonoTime,
        cluster: ClusterTime,
        is_new: bool,
    ) {
        let Some(forecast) = shard.hot_keys.touch(&plan.key, now) else { return };
        let Some(spec) = self.node.spec_of(plan) else { return };
        let limit = plan.limit();
        let capacity = limit.capacity();
        let is_forecast = limit.is_eventual();
        if is_new && plan.cost <= capacity {
            plan.denied = forecast.handle_request(now, spec, plan.cost);
        }
        if forecast.is_busy() || forecast.is_steady() && plan.limit().refill_time() < LONG_WINDOW {
            // The forecast tracks shifting demand, which the previous window's shares would throttle.
            plan.ceiling.demand_cap_duration = Micros::ZERO;
        }
        // Only a cost that can be denied competes with other regions' requests.
        let Some(record) = shard.cache.get(&plan.key).filter(|_| is_forecast && plan.cost > 0)
        else {
            return;
        };
        let links = self.peers.links.with(|links| Arc::clone(links));
        let kept = forecast.kept(&ForecastQuery {
            now,
            cluster,
            links: &links,
            reclaim_after: self.node.settings.reclaim_after,
            cost: plan.cost,
            entries: &record.entries,
            chance: (self.node.next_random() >> 11) as f64 / (1_u64 << 53) as f64,
        });
        plan.ceiling.units = plan.ceiling.units.saturating_sub(kept);
        // Fresher counts matter only shortly before the limit is reached.
        let soon = forecast.total_demand()
            * (3 * self.node.settings.gossip_interval.0 + 150_000) as f64
            / 1e6;
        if soon >= capacity.saturating_sub(record.entries.net(plan.window_id)) as f64 {
            self.peers.pacing.track_urgency(now, self.node.settings.gossip_interval);
        }
    }

    /// Whether this node started so recently that it reserves part of a limit for regions it has not heard from. This
    /// is pointless for longer windows, which would just be exhausted later, and for buckets, whose rate it would not
    /// reduce.
    pub(crate) fn keeps_for_unmet_regions(&self, limit: &Limit, now: MonoTime) -> bool {
        now.since(self.node.began) < self.node.settings.reclaim_after
            && limit.is_eventual()
            && limit.algorithm.is_window_counter()
            && limit.window.nominal_length() <= self.node.settings.reclaim_after
            && self.node.regions.count() != 1
    }

    /// Units reserved for configured regions that have not sent a frame and may be partitioned: their base shares minus
    /// their known usage.
    pub(crate) fn kept_for_unmet_regions(
        &self,
        shard: &TableShard,
        plan: &PlannedLimit,
        now: ClusterTime,
    ) -> u64 {
        // Without the record, these regions' stored usage would count twice. The store's reply will populate the cache.
        let Some(record) = shard.cache.get(&plan.key) else { return 0 };
        let limit = plan.limit();
        let regions = self.node.regions.get();
        let kept = |region: RegionNumber| {
            let used = |window_id| record.entries.net_of(region, window_id);
            let slides = limit.algorithm == Algorithm::SlidingWindow;
            let before = if slides { used(plan.window_id.previous()) } else { 0 };
            let before = still_counts(before, limit.window.nominal_length(), now);
            let base = regions.base(limit.quota, region);
            base.saturating_sub(used(plan.window_id)).saturating_sub(before)
        };
        self.peers.links.with(|links| {
            let is_met = |region| {
                region == self.node.local_region || links.iter().any(|link| link.region == region)
            };
            regions.iter().filter(|region| !is_met(*region)).map(kept).sum()
        })
    }

    /// Adjusts the verdicts of `eventual` limits that denied a check although known usage leaves capacity.
    pub(crate) fn explain_estimates(&self, pending: &PendingCheck, limits: &mut [LimitVerdict]) {
        for (plan, verdict) in pending.planned.iter().zip(limits) {
            let soon = self.peers.demand_cap_duration(plan.limit());
            if verdict.allowed || soon == Micros::ZERO || !verdict.has_capacity() {
                continue;
            }
            if verdict.used + plan.needed() > plan.ceiling.units {
                // The denial rests on a forecast, which other regions' counts will soon confirm or correct.
                verdict.retry_after = verdict.retry_after.map(|wait| wait.min(soon));
            } else if verdict
                .retry_after
                .is_some_and(|wait| wait <= plan.ceiling.demand_cap_duration)
            {
                verdict.elsewhere = Some(UnitsElsewhere::Withheld);
            }
        }
    }
}
