//! Checks whose ad hoc limits do not fit in the store.
//!
//! The store rejects such a command as a whole, although it keeps space for configured limits. The check is therefore
//! retried without writing its ad hoc limits, and `on_store_failure` applies to those alone.

use alloc::vec;
use core::{mem, sync::atomic::Ordering};

use crate::{
    check::{
        Decision, PendingCheck, Purpose, Reason,
        plan::{self, PlannedLimit},
    },
    engine::Engine,
    guard::GuardFamily,
    store_guard::StoreFailure,
    time::MonoTime,
};

impl PendingCheck {
    /// Whether a check that a full store has rejected could succeed without writing its ad hoc limits.
    pub(crate) fn can_overflow(&self) -> bool {
        self.purpose == Purpose::Charge
            && self.planned.iter().any(|plan| !plan.key.limit.is_ad_hoc())
            && self.planned.iter().any(may_overflow)
    }

    /// Marks the ad hoc limits, so that a retry only reads them.
    pub(crate) fn mark_overflow(&mut self) {
        for plan in self.planned.iter_mut().filter(|plan| may_overflow(plan)) {
            plan.overflows = true;
            plan.hold = None;
            // Piggybacked denials could create a record too.
            plan.denied = 0;
        }
    }
}

impl<G: GuardFamily> Engine<G> {
    /// Denies a check if `on_store_failure` does not admit the ad hoc limits that the store has no space for.
    pub(crate) fn deny_overflow(&self, now: MonoTime, pending: &PendingCheck) -> Option<Decision> {
        // A dry run: the decision is withdrawn, because the configured limits may still deny the check.
        let ad_hoc = subset(pending, may_overflow)?;
        let mut is_allowed = false;
        self.decide_fallback(now, &ad_hoc, Reason::StoreUnavailable, |passes| {
            is_allowed = passes.is_some();
            false
        });
        if is_allowed {
            return None;
        }

        // A concurrent check may have returned its share since. Only the store may then admit this one.
        self.has_fallen_back.store(true, Ordering::Relaxed);
        let commit_denial = |passes: Option<&[bool]>| {
            if passes.is_none() {
                let may_be_charged = pending.may_be_charged(StoreFailure::Full);
                self.account_fallback(now, pending, None, may_be_charged);
            }
            passes.is_none()
        };
        self.local_decisions.decide_idempotently(now, pending, || {
            self.decide_fallback(now, pending, Reason::StoreUnavailable, commit_denial)
        })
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

/// Whether this is an ad hoc limit that the check still writes.
fn may_overflow(plan: &PlannedLimit) -> bool {
    plan.key.limit.is_ad_hoc() && !plan.overflows && (plan.cost > 0 || plan.hold.is_some())
}

/// A plain check of only the selected limits, or `None` if there are none.
fn subset(pending: &PendingCheck, select: impl Fn(&PlannedLimit) -> bool) -> Option<PendingCheck> {
    pending.planned.iter().any(&select).then(|| {
        let planned = pending.planned.iter().filter(|plan| select(plan)).cloned().collect();
        PendingCheck::new(Purpose::Charge, planned, pending.sent_at)
    })
}
