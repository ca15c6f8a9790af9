//! After-the-fact usage updates: reports, settlements and refunds.

use tidegate_core::{
    check::{CheckOptions, CheckSubject, Decision, MatchedLimit, PlanError, Purpose, Reservation},
    engine::{ImportFailure, Settlement, StoreResult, UpdateStep, WindowUsage},
    store::{MAX_COUNT, StoreCommand, StoreReply},
    store_guard::{CallTerms, Flow, LimitSet, StoreFailure},
    time::WindowId,
};
use tidegate_store::StoreError;

use super::Limiter;
use crate::service::{RefundOutcome, RefundRequest, ReportRequest, SettleError, SettleRequest};

impl Limiter {
    /// See [`RateLimiter::report`](crate::service::RateLimiter::report).
    pub(super) async fn charge_report(
        &self,
        request: ReportRequest<'_>,
    ) -> Result<Settlement, SettleError> {
        let ReportRequest { attributes, cost, costs, limits, idempotency_key, sent } = request;
        let inner = &self.0;
        let policies = self.policies();
        let secret = self.hash_key();
        let idempotency_key = idempotency_key.map(|key| (key, inner.idempotency_ttl));
        let options =
            CheckOptions { idempotency_key, sent, costs, limits, ..CheckOptions::default() };
        let subject = CheckSubject { attributes, cost };
        let first = inner.engine.report(&policies, &secret, inner.clock.now(), subject, &options);
        self.count_if_newly_rejected(&[subject], &options, Purpose::Report, first.is_err());
        let first = first.inspect_err(|error| self.record_plan_error(error))?;
        let mut response = self.run_update("report", first).await?;
        inner.metrics.observe_report(&response.decision);
        let ended = inner.clock.now();
        self.record_callers(&response.decision, &[subject], false, ended);
        self.wait_for_labels([&response.decision], ended, inner.deadline).await;
        // The usage has happened, so it is charged. But adapters also use the response to decide a request.
        if let Some(denial) = Decision::before_limits(&policies, &[subject], || self.cluster_time())
        {
            let degraded = response.decision.degraded;
            response.decision = denial;
            response.decision.degraded = degraded;
        }
        Ok(response)
    }

    /// See [`RateLimiter::settle`](crate::service::RateLimiter::settle).
    pub(super) async fn settle_reservation(
        &self,
        request: SettleRequest<'_>,
    ) -> Result<Settlement, SettleError> {
        let (inner, SettleRequest { token, actual, costs, is_final, is_gateway }) =
            (&self.0, request);
        let mut reservation = (inner.signing_keys.load().iter())
            .filter(|key| **key != crate::config::PUBLIC_SECRET)
            .find_map(|key| Reservation::from_token(token, key))
            .ok_or(SettleError::NotFound)?;
        let policies = self.policies();
        if let Some(unit) = reservation.units.first()
            && costs.is_empty()
            && actual > Some(reservation.cost())
        {
            // Tokens in `actual` would be charged as requests.
            let message = format!(
                "is missing, and `actual` is more than the reserved `cost`: it counts only for limits without a unit. \
                 Send \"costs\":{{\"{unit}\":…}}"
            );
            return Err(PlanError::WrongCosts(message.into()).into());
        }
        let mut actual = reservation.usage_of(&policies, actual, costs, is_final)?;
        self.count_if_unit_is_dropped(&reservation, costs);
        // An excess is a report, and only gateways may report any amount.
        reservation.caps_debt = !is_gateway;
        if !is_gateway {
            actual = reservation.bound_usage(&policies, actual).map_err(|(slot, max)| {
                let unit = slot.checked_sub(1).and_then(|index| reservation.units.get(index));
                SettleError::TooLarge { unit: unit.cloned(), max }
            })?;
        }
        let unused = reservation
            .charged
            .iter()
            .filter(|_| is_final)
            .map(|charge| charge.cost.saturating_sub(actual.get(charge.slot)));
        let unused = unused.max().unwrap_or(0);
        let first =
            inner.engine.settle(&policies, inner.clock.now(), reservation, actual, is_final);
        let response = self.run_update("settle", first).await?;
        if unused > 0 {
            inner.callers.names.observe_refund(&response.decision.limits, inner.region, unused);
        }
        self.record_callers(&response.decision, &[], false, inner.clock.now());
        Ok(response)
    }

    /// See [`RateLimiter::refund`](crate::service::RateLimiter::refund).
    pub(super) async fn refund_caller(
        &self,
        request: RefundRequest<'_>,
    ) -> Result<RefundOutcome, SettleError> {
        let RefundRequest { attributes, cost, window, limits, idempotency_key, is_anonymous } =
            request;
        let inner = &self.0;
        let policies = self.policies();
        let secret = self.hash_key();
        let idempotency_key = idempotency_key.map(|key| (key, inner.idempotency_ttl));
        let subject = CheckSubject { attributes, cost: cost.min(MAX_COUNT) };
        let now = inner.clock.now();
        let options = CheckOptions {
            idempotency_key,
            limits,
            allow_anonymous: true,
            ..CheckOptions::default()
        };
        if is_anonymous
            && inner
                .engine
                .refunds_billed_usage(&policies, &secret, now, subject, window, &options)?
        {
            return Err(SettleError::Billed);
        }

        let first = inner.engine.refund(&policies, &secret, now, subject, window, &options)?;
        let response = self.run_update("refund", first).await?;
        let charged = response.charged + (cost - subject.cost);
        Ok(RefundOutcome { charged, degraded: response.decision.degraded })
    }

    /// Runs a command at the store until its deadline, unless the node is still starting.
    pub(super) async fn call_if_started(
        &self,
        op: &'static str,
        command: &StoreCommand,
    ) -> StoreResult {
        self.call_with_error(op, command).await.map_err(|error| error.kind)
    }

    /// Like [`call_if_started`](Self::call_if_started), but keeps the details of a failure.
    async fn call_with_error(
        &self,
        op: &'static str,
        command: &StoreCommand,
    ) -> Result<StoreReply, StoreError> {
        if !self.has_started() {
            return Err(StoreFailure::Unreachable.into());
        }

        let inner = &self.0;
        let flow = Flow::Adjustments(LimitSet::of(command));
        let deadline = Some(inner.deadline_from(inner.clock.now(), inner.deadline));
        let (status, _) = inner.call(op, command, CallTerms { flow, deadline }).await;
        status.into_result()
    }

    /// Runs a read or report on behalf of an import.
    pub(crate) async fn run_import(
        &self,
        purpose: Purpose,
        limit: &MatchedLimit,
        window_id: WindowId,
    ) -> Result<WindowUsage, ImportFailure> {
        let (command, pending) =
            self.0.engine.plan_import(self.0.clock.now(), purpose, limit, window_id)?;
        let op = if purpose == Purpose::Report { "report" } else { "usage" };

        // Spawned so that the write is replicated even if the import is canceled.
        let limiter = self.clone();
        let task = tokio::spawn(async move {
            let result = limiter.call_if_started(op, &command).await;
            let inner = &limiter.0;
            let usage = inner.engine.handle_import(inner.clock.now(), pending, &result);
            inner.wake_tasks();
            usage
        });
        task.await.unwrap_or(Err(ImportFailure::Unconfirmed))
    }

    /// Writes a record's cached entries back, so that an import sees them. Returns whether the store has them.
    pub(crate) async fn store_cached_usage(
        &self,
        limit: &MatchedLimit,
        window_id: WindowId,
    ) -> bool {
        let command = self.0.engine.plan_cached_usage(self.0.clock.now(), limit, window_id);
        let Some(command) = command else { return true };
        matches!(self.call_if_started("merge", &command).await, Ok(StoreReply::Done { .. }))
    }

    /// Runs an update until it is written or queued.
    pub(super) async fn run_update(
        &self,
        op: &'static str,
        mut step: UpdateStep,
    ) -> Result<Settlement, SettleError> {
        let limiter = self.clone();
        // Spawned so that the pending call completes even if this future is dropped.
        let task = tokio::spawn(async move {
            let inner = &limiter.0;
            loop {
                let (command, mut pending) = match step {
                    UpdateStep::Send(command, pending) => (command, pending),
                    UpdateStep::Done(response) => return Ok(*response?),
                };
                // An update that is shed is queued.
                let result = limiter.call_with_error(op, &command).await;
                if let Err(error) = &result {
                    pending.skip_refused(&error.refused);
                }
                let result = result.map_err(|error| error.kind);
                // The reply's arrival time calibrates the store's clock, so it must not include the forwarding.
                let now = inner.clock.now();
                limiter.forward_refund(&mut pending, &result).await;
                step = inner.engine.handle_update(now, pending, &result);
                inner.wake_tasks();
            }
        });
        task.await.unwrap_or(Err(SettleError::StoreUnavailable))
    }
}
