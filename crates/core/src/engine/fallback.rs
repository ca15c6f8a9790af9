//! Checks that the store does not decide: the policies' `on_store_failure` answers them.

use alloc::vec::Vec;

use super::Engine;
use crate::{
    algorithm::{LimitStatus, Rule, sliding_window},
    amount::Counts,
    check::{
        CheckTicket, Decision, Purpose, Reason,
        plan::{self, PlannedLimit},
    },
    counts::FallbackRequest,
    guard::{Guard, GuardFamily},
    policy::{GlobalMeter, OnStoreFailure},
    time::{ClusterTime, Micros, MonoTime},
};

impl<G: GuardFamily> Engine<G> {
    /// Answers by the policies' `on_store_failure`. Admitted units are counted in this node's slot, so that the next
    /// command's floor charges them exactly once, even if the store had charged them after all. Only what `open` admits
    /// without room for its key is not counted.
    pub(super) fn answer_fallback(
        &self,
        now: MonoTime,
        ticket: &CheckTicket,
        reason: Reason,
    ) -> Decision {
        self.answer_once(now, ticket, || self.decide_fallback(now, ticket, reason))
    }

    fn decide_fallback(&self, now: MonoTime, ticket: &CheckTicket, reason: Reason) -> Decision {
        let charges = ticket.purpose == Purpose::Charge;
        let known = |plan: &PlannedLimit| {
            let used = self.known(plan.key, plan.label).own_region();
            Counts { used, refunded: 0 }
        };
        let nodes = self.views.with(|views| views.live_nodes);
        let cluster = self.cluster_time(now);
        let wanted = |plan: &PlannedLimit| self.fallback_request(now, plan, nodes);
        let mut taken = Vec::new();
        let (admitted, passes) = plan::decide_without_store(&ticket.planned, |plan| {
            let wanted = wanted(plan);
            let took = self.with_shard(plan.key, |shard| {
                let used = shard.known(plan.key, plan.label).own_region();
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
        if charges && ticket.planned.iter().any(|plan| plan.countable) {
            self.clock.with(|clock| clock.handle_count(now));
        }
        self.count_check(now, ticket, admitted, passes.iter().map(|passes| (*passes, None)));
        let verdicts = ticket.planned.iter().zip(&passes).map(|(plan, passes)| {
            let counts = known(plan);
            let level = self.fallback_level(now, plan, wanted, counts.used);
            let never_fits =
                level.is_some() && plan.cost.saturating_mul(nodes.max(1)) > plan.limit().capacity();
            // Without a wait, something else than the level refused: there was no room to count the caller, say.
            let level = level.filter(|level| *passes || never_fits || level.wait > Micros::ZERO);
            let mut verdict = plan.verdict(*passes, counts, level, cluster);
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
        let limits = self.with_other_regions(now, ticket, verdicts.collect());
        plan::decision(admitted, limits, Some(reason))
    }

    /// Charges a queued report to this node's shares, so that `degrade` refuses when they are used up.
    pub(super) fn charge_fallback(
        &self,
        (now, cluster): (MonoTime, ClusterTime),
        ticket: &CheckTicket,
    ) {
        let nodes = self.views.with(|views| views.live_nodes);
        for plan in ticket.planned.iter().filter(|plan| plan.cost > 0 && !plan.has_rights()) {
            let report = self.fallback_request(now, plan, nodes);
            self.with_shard(plan.key, |shard| {
                let used = shard.known(plan.key, plan.label).own_region();
                shard.degraded.report(now, cluster, &report, used);
            });
        }
    }

    fn fallback_request(&self, now: MonoTime, plan: &PlannedLimit, nodes: u64) -> FallbackRequest {
        let is_mirrored = plan.limit().meter == Some(GlobalMeter::Mirror);
        FallbackRequest {
            key: plan.key,
            label: plan.label,
            ends: plan.limit().term().end(plan.label),
            cost: plan.cost,
            ceiling: self.fallback_ceiling(plan, now),
            // A mirror needs no store: siblings then share it as regions do.
            nodes: if is_mirrored { 1 } else { nodes },
            bucket: plan
                .limit()
                .bucket()
                .filter(|_| plan.limit().meter.is_none())
                .map(|bucket| (bucket, plan.before)),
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

    /// The most that the own region may use in the window, as far as is known without its store. The part of the
    /// previous window's use that still counts is subtracted.
    fn fallback_ceiling(&self, plan: &PlannedLimit, now: MonoTime) -> u64 {
        let clock = self.clock.with(|clock| clock.store_offset(now));
        let limit = plan.limit();
        let starts = clock.store_time_of(limit.term().start(plan.label));
        let shows = clock.store_time_of(self.cluster_time(now));
        let counts = match limit.rule(starts, 0) {
            None | Some(Rule::Bucket(..)) => 0,
            Some(Rule::SlidingWindow(window)) => sliding_window::weight(plan.before, window, shows),
            Some(Rule::SlidingLog(_)) => plan.before,
        };
        plan.ceiling.net.saturating_sub(counts)
    }
}
