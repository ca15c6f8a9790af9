//! Checks whose ad hoc limits do not fit in the store.
//!
//! The store rejects such a command as a whole, although it keeps space for configured limits. The check is therefore
//! retried without writing its ad hoc limits, and `on_store_failure` applies to those alone.

use alloc::vec;
use core::mem;

use crate::{
    check::{
        Decision, PendingCheck, Purpose, Reason,
        plan::{self, PlannedLimit},
    },
    engine::Engine,
    guard::GuardFamily,
    time::MonoTime,
};

impl<G: GuardFamily> Engine<G> {
    /// Marks the ad hoc limits of a check that a full store has rejected. Returns false if a retry cannot help.
    pub(crate) fn mark_overflow(&self, now: MonoTime, pending: &mut PendingCheck) -> bool {
        let has_configured = pending.planned.iter().any(|plan| !plan.key.limit.is_ad_hoc());
        if pending.purpose != Purpose::Charge || !has_configured {
            return false;
        }

        let may_overflow = |plan: &PlannedLimit| {
            plan.key.limit.is_ad_hoc() && !plan.overflows && (plan.cost > 0 || plan.hold.is_some())
        };
        let Some(ad_hoc) = subset(pending, may_overflow) else { return false };

        // A dry run: the decision is withdrawn, because the configured limits may still deny the check.
        let mut is_allowed = false;
        self.decide_fallback(now, &ad_hoc, Reason::StoreUnavailable, |passes| {
            is_allowed = passes.is_some();
            false
        });
        if is_allowed {
            for plan in pending.planned.iter_mut().filter(|plan| may_overflow(plan)) {
                plan.overflows = true;
                plan.hold = None;
                // Piggybacked denials could create a record too.
                plan.denied = 0;
            }
        }
        is_allowed
    }

    /// Takes the overflowing limits' cost from this node's fallback shares, so that concurrent checks see it.
    pub(crate) fn take_overflow_shares(&self, now: MonoTime, pending: &PendingCheck) {
        if let Some(overflow) = subset(pending, |plan| plan.overflows) {
            self.charge_fallback(now, self.node.cluster_time(now), &overflow);
        }
    }

    /// Returns the shares that were taken for the duration of a store call.
    pub(crate) fn release_overflow_shares(&self, now: MonoTime, pending: &PendingCheck) {
        for plan in pending.planned.iter().filter(|plan| plan.overflows) {
            let request = self.fallback_request(now, plan, self.peers.live_nodes());
            self.node.with_shard(plan.key, |shard| shard.degraded.release(&request));
        }
    }

    /// Accounts for the overflowing limits of an admitted check, and marks its decision as degraded.
    pub(crate) fn charge_overflow(
        &self,
        now: MonoTime,
        pending: &PendingCheck,
        decision: &mut Decision,
    ) {
        self.take_overflow_shares(now, pending);
        if !self.queue_overflow(now, pending) {
            return;
        }

        let cluster = self.node.cluster_time(now);
        let nodes = self.peers.live_nodes();
        let mut limits = mem::take(&mut decision.limits);
        limits.append(&mut decision.hidden);
        for (plan, verdict) in pending.planned.iter().zip(&mut limits) {
            if plan.overflows {
                *verdict = self.fallback_verdict(now, cluster, plan, nodes, true);
            }
        }
        *decision = plan::decision(true, limits, Some(Reason::StoreUnavailable));
    }

    /// Queues the overflowing limits' usage, which is either written or reported as lost. Returns false if there are
    /// no such limits.
    pub(crate) fn queue_overflow(&self, now: MonoTime, pending: &PendingCheck) -> bool {
        let Some(overflow) = subset(pending, |plan| plan.overflows) else { return false };
        let passes = vec![true; overflow.planned.len()];
        self.account_fallback(now, &overflow, Some(&passes), false);
        true
    }
}

/// A plain check of only the selected limits, or `None` if there are none.
fn subset(pending: &PendingCheck, select: impl Fn(&PlannedLimit) -> bool) -> Option<PendingCheck> {
    pending.planned.iter().any(&select).then(|| {
        let planned = pending.planned.iter().filter(|plan| select(plan)).cloned().collect();
        PendingCheck::new(Purpose::Charge, planned, pending.sent_at)
    })
}
