//! Turns a request for a [refund](super::refund) into an update.

use alloc::vec::Vec;

use super::{UpdateError, UpdateStep};
use crate::{
    check::{
        CheckLimits, CheckOptions, CheckSubject, FreeCharge, LimitCharge, MatchedLimit, PlanError,
        Reason, Receipt, plan::PlannedLimit,
    },
    engine::Engine,
    ids::{CallerHasher, RequestIdHasher, Secret, StoreEpoch},
    lock::LockFamily,
    policy::PolicySet,
    store::{Amounts, Idempotency},
    time::{Micros, MonoTime},
};

impl<L: LockFamily> Engine<L> {
    /// Starts a refund of a subject's charge, under every limit whose current or previous window has the [public
    /// ID](crate::time::Window::public_id) `window`. `options` supplies the idempotency key and the request's limits.
    ///
    /// The refund ends with [`UpdateError::Expired`] if there is no such limit.
    ///
    /// # Errors
    ///
    /// Fails if a check of this subject would.
    pub fn refund(
        &self,
        policies: &PolicySet,
        secret: &Secret,
        now: MonoTime,
        subject: CheckSubject<'_>,
        window: u64,
        options: &CheckOptions<'_>,
    ) -> Result<UpdateStep, PlanError> {
        let mut planned = self.plan_refund(policies, secret, now, subject, window, options)?;

        // The first caller scopes the idempotency key, which must not depend on shadow policies.
        planned.sort_by_key(|plan| !plan.is_enforced());
        let Some(first) = planned.first() else {
            return Ok(UpdateStep::Done(Err(UpdateError::Expired)));
        };
        let idempotency = options.idempotency_key.map(|(name, ttl)| {
            let request = CallerHasher::new(secret).part("refund").numbers(&[subject.cost, window]);
            let id = RequestIdHasher::for_key(secret, name, first.caller());
            Idempotency { fingerprint: request.finish().0[0] >> 11, ..Idempotency::new(id, ttl) }
        });
        Ok(self.begin_refund(now, planned, idempotency))
    }

    /// Whether [`refund`](Self::refund) would lower billed usage.
    ///
    /// # Errors
    ///
    /// Fails if that refund would.
    pub fn refunds_billed_usage(
        &self,
        policies: &PolicySet,
        secret: &Secret,
        now: MonoTime,
        subject: CheckSubject<'_>,
        window: u64,
        options: &CheckOptions<'_>,
    ) -> Result<bool, PlanError> {
        let planned = self.plan_refund(policies, secret, now, subject, window, options)?;
        Ok(planned.iter().any(|plan| plan.limit().billed || policies.is_billed(plan.key.limit)))
    }

    /// The limits that a refund applies to.
    fn plan_refund(
        &self,
        policies: &PolicySet,
        secret: &Secret,
        now: MonoTime,
        subject: CheckSubject<'_>,
        window: u64,
        options: &CheckOptions<'_>,
    ) -> Result<Vec<PlannedLimit>, PlanError> {
        // Only the limits that `cost` is charged to are refunded, which excludes bans and limits with a unit.
        let probe = CheckSubject { cost: 1, ..subject };
        let mut planned = CheckLimits::find(policies, secret, &[probe], options)?.planned;
        planned.retain(|plan| plan.cost > 0 && plan.limit().unit.is_none());

        let cluster = self.node.cluster_time(now);
        planned.retain_mut(|plan| {
            // The ID names the billing period that was charged, even if the caller's date has changed since.
            let Some((windows, window_id)) = plan.limit().window.with_public_id(window) else {
                return false;
            };
            plan.key.caller = plan.key.caller.in_window(windows);
            plan.window_id = window_id;
            plan.cost = subject.cost;

            let current = windows.id_at(cluster);
            // A concurrency limit has no spec, and no counts to refund.
            [current, current.previous()].contains(&window_id) && self.node.spec_of(plan).is_some()
        });

        Ok(planned)
    }

    /// Starts a refund of each limit's cost in its current window.
    pub fn refund_matched(&self, now: MonoTime, limits: &[MatchedLimit]) -> UpdateStep {
        let cluster = self.node.cluster_time(now);
        let mut planned: Vec<_> = limits.iter().map(MatchedLimit::plan).collect();
        for plan in &mut planned {
            plan.window_id = plan.window().id_at(cluster);
        }
        self.begin_refund(now, planned, None)
    }

    /// Starts the refund of those charges of a receipt that are free for `status`. `key_ttl` is how long the store keeps
    /// the idempotency keys of checks.
    ///
    /// The refund ends with [`UpdateError::Expired`] if the receipt has, or no limit would refund anything.
    pub fn redeem(
        &self,
        policies: &PolicySet,
        now: MonoTime,
        receipt: &Receipt,
        status: u16,
        key_ttl: Micros,
    ) -> UpdateStep {
        let free =
            receipt.charges.iter().filter(|it| it.statuses.iter().any(|it| it.matches(status)));
        let mut planned: Vec<_> = free
            .filter_map(|FreeCharge { charge, .. }| {
                let LimitCharge { key, window_id, cost, quota, capacity, .. } = *charge;
                let (policy, index) = policies.find(key.limit, quota, Some(capacity))?;
                let (policy, index) = policy.as_reserved(index, quota, capacity);
                Some(PlannedLimit {
                    window_id,
                    ..PlannedLimit::new(&policy, index, key.caller, false, cost)
                })
            })
            .collect();
        let cluster = self.node.cluster_time(now);
        planned.retain(|plan| plan.window_id.next() >= plan.window().id_at(cluster));
        // A retry's receipt is younger than its charge, and must not change a final bill.
        planned.retain(|plan| cluster.since(plan.window().end(plan.window_id)) < Receipt::LIFETIME);
        if planned.is_empty() || cluster.since(receipt.issued) >= Receipt::LIFETIME {
            return UpdateStep::Done(Err(UpdateError::Expired));
        }

        // The store must remember it for as long as any copy is valid, with a margin for the nodes' clocks.
        let copies = if receipt.is_repeatable { key_ttl } else { Micros::ZERO };
        let ttl = Receipt::LIFETIME + copies + Micros::from_secs(60);
        let id =
            RequestIdHasher::for_settlement(receipt.id, 0, receipt.charges[0].charge.key.caller);
        self.begin_refund(now, planned, Some(Idempotency::new(id, ttl)))
    }

    /// Queues a refund of the limits that the store has charged in `epoch`, after their client was denied.
    pub(crate) fn refund_late_charge<'a>(
        &self,
        now: MonoTime,
        charged: impl Iterator<Item = &'a PlannedLimit>,
        epoch: StoreEpoch,
    ) {
        let counts = charged.filter(|plan| plan.cost > 0 && plan.hold.is_none() && !plan.overflows);
        let planned: Vec<_> = counts
            .filter(|plan| self.node.spec_of(plan).is_some())
            .map(|plan| PlannedLimit { denied: 0, ..plan.clone() })
            .collect();

        let UpdateStep::Send(_, mut refund) = self.begin_refund(now, planned, None) else { return };
        refund.late_charge_in = Some(epoch);
        let units = refund.refund_due();
        if self.queue_update(now, refund, Reason::StoreUnavailable).is_err() {
            self.node.count_uncertain(units);
        }
    }

    pub(super) fn begin_refund(
        &self,
        now: MonoTime,
        planned: Vec<PlannedLimit>,
        client_key: Option<Idempotency>,
    ) -> UpdateStep {
        let idempotency = client_key.unwrap_or_else(|| self.unkeyed_idempotency());
        let mut pending = self.pending_update(now, idempotency, planned, &[], None);
        pending.is_refund = true;
        pending.is_repeatable = client_key.is_some();
        self.begin_update(now, pending, Amounts::default(), true)
    }
}
