//! Checks that the store does not decide: the policies' `on_store_failure` answers them.

use alloc::vec::Vec;
use core::sync::atomic::Ordering;

use super::{Engine, tasks::LOOK_AFTER};
use crate::{
    algorithm::{Level, LimitStatus, renewal::still_counts},
    check::{
        CheckTicket, Decision, Purpose, Reason,
        plan::{self, PlannedLimit},
    },
    counts::{FallbackRequest, Shard},
    guard::{Guard, GuardFamily},
    policy::{Algorithm, OnStoreFailure},
    store::COUNT_MAX,
    time::{ClusterTime, Micros, MonoTime, WindowId},
};

impl<G: GuardFamily> Engine<G> {
    /// Answers by the policies' `on_store_failure`. Admitted units are written when the store answers again.
    /// `may_be_charged`: the store may have carried the check out.
    pub(super) fn answer_fallback(
        &self,
        now: MonoTime,
        ticket: &CheckTicket,
        reason: Reason,
        may_be_charged: bool,
    ) -> Decision {
        self.has_fallen_back.store(true, Ordering::Relaxed);
        self.answer_once(now, ticket, || self.decide_fallback(now, ticket, reason, may_be_charged))
    }

    /// The known use of a key in a window: the cached record's, and what waits to be written into it.
    fn known_use(
        &self,
        shard: &Shard,
        plan: &PlannedLimit,
        label: WindowId,
        now: ClusterTime,
    ) -> u64 {
        // A bucket has one sum for all windows.
        let shape = self
            .shape_of(plan.limit())
            .filter(|_| label == plan.label || plan.limit().bucket().is_none());
        let unwritten =
            shape.map_or(0, |shape| shard.unwritten.units(plan.key, &shape, label, now));
        shard.cache.total(&plan.key, label).saturating_add(unwritten).min(COUNT_MAX)
    }

    fn decide_fallback(
        &self,
        now: MonoTime,
        ticket: &CheckTicket,
        reason: Reason,
        may_be_charged: bool,
    ) -> Decision {
        let charges = ticket.purpose == Purpose::Charge;
        let nodes = self.live_nodes();
        let cluster = self.cluster_time(now);
        let wanted = |plan: &PlannedLimit| self.fallback_request(now, plan, nodes);
        let mut taken = Vec::new();
        let (admitted, passes) = plan::decide_without_store(&ticket.planned, |plan| {
            let wanted = wanted(plan);
            let took = self.with_shard(plan.key, |shard| {
                let used = self.known_use(shard, plan, plan.label, cluster);
                shard.degraded.take(now, cluster, &wanted, used)
            });
            if took {
                taken.push(wanted);
            }
            took
        });
        if !(admitted && charges) {
            for wanted in taken {
                self.with_shard(wanted.key, |shard| shard.degraded.release(&wanted));
            }
        }
        if charges {
            self.clock.with(|clock| clock.handle_count(now));
        }
        if admitted && charges && !ticket.is_early_answer {
            self.note_unwritten(now, ticket, &passes, may_be_charged);
        } else if charges && may_be_charged && !ticket.is_early_answer {
            // No sum follows a refusal, so nothing else would send what the store may have charged.
            ticket.planned.iter().for_each(|plan| self.refresh_limit(now, plan));
        }
        if let Some(reserve) = ticket.reserve.filter(|_| charges && may_be_charged) {
            // No client can settle a hold that the store may have made, and a quiet caller has no step that ends it.
            let expired = now + reserve.lasts + LOOK_AFTER;
            ticket.planned.iter().for_each(|plan| self.refresh_limit(expired, plan));
        }
        let verdicts = ticket.planned.iter().zip(&passes).map(|(plan, passes)| {
            let used =
                self.with_shard(plan.key, |shard| self.known_use(shard, plan, plan.label, cluster));
            let level = self.fallback_level(now, plan, wanted, used);
            let never_fits =
                level.is_some() && plan.cost > plan.limit().capacity().div_ceil(nodes.max(1));
            // Without a wait, something else than the level refused.
            let level = level.filter(|level| *passes || never_fits || level.wait > Micros::ZERO);
            let mut verdict = plan.verdict(
                *passes,
                used.saturating_add(plan.limit().capacity() - self.fallback_ceiling(plan, now)),
                level,
                cluster,
            );
            if level.is_some() {
                verdict.remaining /= nodes.max(1);
            }
            // Only the store knows how long admitted requests have to wait for each other.
            verdict.delay = None;
            let needs_store =
                plan.policy.on_store_failure == OnStoreFailure::Closed || plan.limit().has_rights();
            if never_fits || needs_store {
                // Only the store can admit the request, and when it will answer again is unknown.
                verdict.retry_after = None;
            }
            verdict
        });
        let mut limits = self.with_other_regions(now, ticket, verdicts.collect());
        for (plan, verdict) in
            ticket.planned.iter().zip(&mut limits).filter(|_| ticket.purpose == Purpose::Usage)
        {
            let entries = self
                .with_shard(plan.key, |shard| Some(shard.cache.get(&plan.key)?.entries.clone()));
            self.add_regions(now, plan, &entries.unwrap_or_default(), verdict);
        }
        plan::decision(admitted, limits, Some(reason))
    }

    /// Charges a queued report to this node's shares, so that `degrade` refuses when they are used up.
    pub(super) fn charge_fallback(
        &self,
        (now, cluster): (MonoTime, ClusterTime),
        ticket: &CheckTicket,
    ) {
        self.has_fallen_back.store(true, Ordering::Relaxed);
        let nodes = self.live_nodes();
        for plan in ticket.planned.iter().filter(|plan| plan.cost > 0 && !plan.has_rights()) {
            let report = self.fallback_request(now, plan, nodes);
            self.with_shard(plan.key, |shard| {
                let used = self.known_use(shard, plan, plan.label, cluster);
                shard.degraded.report(now, cluster, &report, used);
            });
        }
    }

    fn fallback_request(&self, now: MonoTime, plan: &PlannedLimit, nodes: u64) -> FallbackRequest {
        let (key, label, cluster) = (plan.key, plan.label, self.cluster_time(now));
        let bucket = plan.limit().bucket().filter(|_| !plan.limit().renews);
        let (before, level) = self.with_shard(key, |shard| {
            let cached = bucket.zip(shard.cache.get(&key));
            let cached = cached.map_or(0, |(bucket, record)| {
                Level::lasting(&bucket, record.empty_at.since(cluster)).used(&bucket)
            });
            let unwritten =
                self.known_use(shard, plan, label, cluster) - shard.cache.total(&key, label);
            (
                self.known_use(shard, plan, label.previous(), cluster),
                cached.saturating_add(unwritten),
            )
        });
        FallbackRequest {
            key,
            label,
            ends: plan.limit().term().end(label),
            cost: plan.cost,
            ceiling: self.fallback_ceiling(plan, now),
            nodes,
            bucket: bucket.map(|bucket| (bucket, before)),
            level,
        }
    }

    /// The level of a limit that `degrade` answers for by a bucket.
    fn fallback_level(
        &self,
        now: MonoTime,
        plan: &PlannedLimit,
        wanted: impl Fn(&PlannedLimit) -> FallbackRequest,
        used: u64,
    ) -> Option<LimitStatus> {
        if plan.limit().bucket().is_none()
            || plan.policy.on_store_failure != OnStoreFailure::Degrade
        {
            return None;
        }
        let wanted = wanted(plan);
        self.with_shard(plan.key, |shard| shard.degraded.bucket_status(now, &wanted, used))
    }

    /// The most that may be used in the window, as far as is known without the store. The part of the previous window's
    /// use that still counts is subtracted.
    fn fallback_ceiling(&self, plan: &PlannedLimit, now: MonoTime) -> u64 {
        let (limit, cluster) = (plan.limit(), self.cluster_time(now));
        let before = || {
            self.with_shard(plan.key, |shard| {
                self.known_use(shard, plan, plan.label.previous(), cluster)
            })
        };
        let counts = match limit.algorithm {
            Algorithm::SlidingWindow if !limit.renews => {
                still_counts(before(), limit.window.usual_length(), cluster)
            }
            Algorithm::SlidingLog => before(),
            _ => 0,
        };
        limit.capacity().saturating_sub(counts)
    }
}
