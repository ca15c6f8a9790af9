//! What a node does with every reply of its store: it caches the record, sends a change to the other regions, and
//! watches the demand of callers who may reach their limit soon.

use alloc::{sync::Arc, vec::Vec};
use core::sync::atomic::Ordering;

use super::{Engine, tasks::MergeReason};
use crate::{
    check::plan::{PlannedLimit, WindowValidity},
    counts::{Observation, ReplySource, Shard},
    forecast::ForecastQuery,
    guard::{Guard, GuardFamily},
    ids::Key,
    policy::{Consistency, Counting, Limit, LimitShape, Scope},
    replication::Replication,
    store::{Basis, EpochTag, Operation, Work},
    time::{ClusterTime, Micros, MonoTime, WindowId},
};

/// The least use, in units, from which a key's demand is watched. For small limits a quarter of the limit is enough.
const HOT_USED_MIN: u64 = 8;
/// The greatest age of another region's counts in normal operation.
const STALENESS_MAX: Micros = Micros::from_millis(500);
/// In such a window, a trickle of requests must not end the shares by demand. It could hide a spray.
const LONG: Micros = Micros::from_secs(60);
/// With two gossip periods, the time in which a change reaches the furthest region's store.
const CROSSING: Micros = Micros::from_millis(400);

impl<G: GuardFamily> Engine<G> {
    /// The shape of a limit in this cluster; `None` for a concurrency limit.
    pub(super) fn shape_of(&self, limit: &Limit) -> Option<LimitShape> {
        LimitShape::of(limit, self.regions.share_limits())
    }

    /// Whether a peer was ever connected.
    pub(super) fn has_peers(&self) -> bool {
        self.has_peers.load(Ordering::Relaxed)
    }

    /// How long a limit's shares by demand last after their first refusal; zero if it has none.
    pub(super) fn shares_last(&self, limit: &Limit) -> Micros {
        let has_shares = (limit.scope, limit.consistency) == (Scope::Global, Consistency::Eventual)
            && self.has_peers()
            && self.stalest.has_regions();
        if has_shares { CROSSING + self.settings.gossip.times(2) } else { Micros::ZERO }
    }

    /// Counts a refused request in the window `label` as demand, if other regions decide by that.
    pub(super) fn note_refused_demand(&self, now: MonoTime, plan: &PlannedLimit, label: WindowId) {
        // A request that can never pass is no demand: no region has to keep units free for it.
        if plan.cost == 0 || plan.cost > plan.limit().capacity() {
            return;
        }
        let is_steady = self.with_shard(plan.key, |shard| {
            let forecast = shard.hot_keys.touch(&plan.key, now)?;
            forecast.handle_refusal(now, plan.cost);
            Some(forecast.is_steady())
        });
        // A steady caller's next check takes its refusals to the store. A burst has no next check in its window.
        if is_steady != Some(true)
            && self.shares_last(plan.limit()) > Micros::ZERO
            && let Some(shape) = self.shape_of(plan.limit())
        {
            let is_hot = is_steady.is_some();
            self.report_refusals(now, (plan.key, label), shape, if is_hot { 0 } else { plan.cost });
        }
    }

    /// An operation on a record that needs no decision, and so no more of its limit than its shape.
    pub(super) fn operation_on(
        &self,
        key: Key,
        shape: &LimitShape,
        label: WindowId,
        work: Work,
        now: MonoTime,
    ) -> Operation {
        let clock = self.clock.with(|clock| clock.store_offset(now));
        let bounds = WindowValidity::of(shape.window, label, clock).with_rights(shape.has_rights());
        let basis = shape.meter_rule(bounds.starts).map_or(Basis::Count, Basis::Meter);
        let quantity = if shape.is_global() { shape.quantity } else { 0 };
        Operation { quantity, ..bounds.operation(key, label, basis, work) }
    }

    /// Takes a reply about a record. `limit` is its limit, if the reply is to a client's request.
    pub(super) fn observe(
        &self,
        seen: &Observation<'_>,
        (now, cluster): (MonoTime, ClusterTime),
        limit: Option<&Limit>,
    ) {
        if self.settings.cached_max == 0 {
            return;
        }
        let (bucket, has_peers) = (self.bucket_of(seen.key.caller), self.has_peers());
        let epoch = self.epoch_of(bucket).map(EpochTag::of);
        let hot_window = (has_peers && seen.source != ReplySource::Peek)
            .then(|| self.hot_window(seen, cluster, limit))
            .flatten();
        let follow_up = self.with_shard(seen.key, |shard| {
            if let Some(length) = hot_window {
                shard.hot_keys.watch(&seen.key, seen.shape, length, now);
            }
            // Changes before the first connection reach no outbox, but make this node request a sweep.
            shard.observe(seen, (now, cluster), epoch, has_peers || self.settings.expects_peers)
        });
        if follow_up.has_unsent {
            self.pace.note_change(now, self.settings.gossip);
        }
        if !follow_up.restore.is_empty() {
            self.merges.with(|queue| {
                follow_up
                    .restore
                    .into_iter()
                    .for_each(|change| queue.push(bucket, change, MergeReason::Lost));
            });
            self.pace.want_store();
        }
    }

    /// If a reply shows that a key needs a forecast: the length of its limit's window. Most callers never do.
    fn hot_window(
        &self,
        seen: &Observation<'_>,
        now: ClusterTime,
        limit: Option<&Limit>,
    ) -> Option<Micros> {
        let Observation { shape, label, reply, .. } = *seen;
        let capacity = limit.map_or(shape.quantity, Limit::capacity);
        let length = limit.map_or(shape.window, |limit| limit.window).usual_length();
        let used = reply.status.map_or(reply.total(), |status| status.used);
        let is_hot = if shape.has_rights() {
            let own = reply.rights.as_ref().is_some_and(|rights| !rights.account.is_empty());
            let has_transfers =
                own || reply.entries.of(label).any(|entry| entry.given > 0 || entry.received > 0);
            let is_busy = STALENESS_MAX.times(used) >= now.since(shape.window.start(label));
            let may_run_out =
                3 * self.regions.iter().count() as u64 * (reply.counts.net() + 1) >= capacity;
            has_transfers
                || used >= HOT_USED_MIN.min(capacity / 4).max(1) && (is_busy || may_run_out)
        } else {
            // At the highest rate that the limit allows, more than a unit must be on the way between regions.
            let may_be_under_way =
                u128::from(shape.quantity) * u128::from(STALENESS_MAX.0) >= u128::from(length.0);
            limit.is_some_and(|limit| limit.consistency == Consistency::Eventual)
                && may_be_under_way
                && used >= (capacity / 4).max(1)
                && reply.entries.all().iter().any(|entry| !entry.is_own())
        };
        // A merge does not show the window of rights that renew. Theirs is watched over a short time then.
        let is_unknown = limit.is_none() && shape.counting == Counting::RenewingRights;
        is_hot.then_some(if is_unknown { Micros::from_secs(1) } else { length })
    }

    /// Notes the request of a planned limit, if its key is hot, and lowers its ceiling by what other regions are
    /// expected to use meanwhile. `is_new`: it was not planned before.
    pub(super) fn forecast(
        &self,
        shard: &mut Shard,
        plan: &mut PlannedLimit,
        (now, cluster): (MonoTime, ClusterTime),
        is_new: bool,
    ) {
        let Some((forecast, shape)) =
            shard.hot_keys.touch(&plan.key, now).zip(self.shape_of(plan.limit()))
        else {
            return;
        };
        let limit = plan.limit();
        let (capacity, consistency) = (limit.capacity(), limit.consistency);
        if is_new && plan.cost <= capacity {
            plan.refused = forecast.handle_request(now, shape, plan.cost);
        }
        if forecast.is_busy() || forecast.is_steady() && plan.limit().refill_time() < LONG {
            // The forecast follows a demand that moves, which the last window's shares would hold back.
            plan.shares_last = Micros::ZERO;
        }
        let is_forecast = consistency == Consistency::Eventual || consistency.overdraft() > 0;
        // Only a cost that can be refused competes with other regions' requests.
        let Some(record) = shard.cache.get(&plan.key).filter(|_| is_forecast && plan.cost > 0)
        else {
            return;
        };
        let links = self.links.with(|links| Arc::clone(links));
        let kept = forecast.kept(&ForecastQuery {
            now,
            cluster,
            links: &links,
            reclaim_after: self.settings.reclaim_after,
            cost: plan.cost,
            entries: &record.entries,
            chance: (self.next_random() >> 11) as f64 / (1_u64 << 53) as f64,
        });
        plan.ceiling = plan.ceiling.saturating_sub(kept);
        // Fresher counts matter only shortly before the limit is reached.
        let soon = forecast.total_demand() * (3 * self.settings.gossip.0 + 150_000) as f64 / 1e6;
        if soon >= capacity.saturating_sub(record.entries.net(plan.label)) as f64 {
            self.pace.note_hurry(now, self.settings.gossip);
        }
    }

    /// Moves the changes that wait in the cache to the outboxes.
    pub(super) fn queue_changes(&self, exchange: &mut Replication) {
        if !self.pace.take_changed() {
            return;
        }
        let (mut changes, mut is_whole) = (Vec::new(), true);
        for shard in &self.shards {
            is_whole &= shard.with(|shard| shard.take_unsent(&mut changes));
        }
        exchange.queue(changes, is_whole);
    }
}
