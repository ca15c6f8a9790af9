//! Handles an Envoy descriptor call: applies refunds, runs the check, and reports denied costs.

use std::time::Duration;

use futures_util::future::join_all;
use tidegate_core::check::{
    CheckOptions, CheckSubject, Decision, DescriptorCall, DescriptorDecision, DescriptorStatus,
    MatchedLimit, OverrideError, Purpose, QuotaMode, uncharged_costs, uncharged_limits,
};
use tidegate_system::clock;
use tokio::time::timeout;

use super::{
    Limiter,
    check::{IncomingCheck, Outcome},
    span,
};
use crate::{
    service::{CheckError, CheckRequest, DescriptorRequest, SettleError},
    telemetry::{TraceSpan, TrafficFault},
};

impl Limiter {
    /// See [`RateLimiter::check_descriptors`](crate::service::RateLimiter::check_descriptors).
    pub(super) async fn decide_descriptors(
        &self,
        request: DescriptorRequest<'_>,
    ) -> Result<Option<DescriptorDecision>, OverrideError> {
        let inner = &self.0;
        let policies = self.policies();
        let Some(domain) = policies.descriptors.domain(request.domain) else {
            if !policies.policies.is_empty() {
                return Ok(None);
            }
            inner.metrics.observe_unmatched();
            let statuses = vec![DescriptorStatus::NoLimit; request.descriptors.len()];
            return Ok(Some(DescriptorDecision { is_over: false, statuses }));
        };
        let settings = policies.descriptors.settings();
        let secret = self.hash_key();
        let call = DescriptorCall::new(domain, &secret, request.descriptors)?;
        if call.charges().is_empty() {
            inner.metrics.observe_unmatched();
            return Ok(Some(call.respond(&Decision::unlimited(), false)));
        }
        let started = inner.clock.now();
        let deadline = request.deadline.min(inner.deadline);
        let time_left =
            || deadline.saturating_sub(clock::duration(inner.clock.now().since(started)));
        let span = request.trace.and_then(|trace| trace.begin("rate_limit.check"));

        let mode = request.mode;
        if mode == QuotaMode::Check {
            let options = CheckOptions { matched: call.charges(), ..CheckOptions::default() };
            let decision = Box::pin(self.dry_run(&[], &options, deadline, span.as_ref())).await;
            let mut response =
                call.respond_to_dry_run(&decision.expect("matched limits need no policy"));
            response.is_over &= !settings.shadow;
            return Ok(Some(response));
        }

        if !call.refunds().is_empty() {
            let limiter = self.clone();
            let refunds = call.refunds().to_vec();
            let refund = tokio::spawn(async move { limiter.refund_matched(&refunds).await });
            let _late = timeout(deadline / 2, refund).await;
        }
        let charges = call.charges();
        let time_left = time_left();
        let count_denied = settings.count_denied || mode == QuotaMode::Consume;
        let decision = if charges.iter().all(|limit| limit.cost <= 1) {
            self.check_and_report(charges, mode, count_denied, time_left, span).await
        } else {
            // Envoy cancels slow calls. Spawn a task so that a large cost is still counted.
            let limiter = self.clone();
            let charges = charges.to_vec();
            let task = async move {
                limiter.check_and_report(&charges, mode, count_denied, time_left, span).await
            };
            tokio::spawn(task).await.expect("a check catches the panics of its store call")
        };

        let mut response = call.respond(&decision, count_denied);
        if has_grouped_quotas(request, &response) {
            inner.metrics.count_traffic_fault(TrafficFault::GroupedQuotas);
        }
        if response.is_over && settings.shadow {
            response.is_over = false;
            inner.metrics.envoy.shadowed_calls.inc();
        }
        inner.metrics.observe(&decision, clock::duration(inner.clock.now().since(started)));
        inner.metrics.envoy.observe(domain.name(), &call, &response);
        Ok(Some(response))
    }

    /// See [`RateLimiter::check_subjects`](crate::service::RateLimiter::check_subjects).
    pub(super) async fn decide_subjects(
        &self,
        request: CheckRequest<'_>,
        subjects: &[CheckSubject<'_>],
        mode: QuotaMode,
    ) -> Result<Decision, CheckError> {
        let (now, span, options) =
            (self.0.clock.now(), request.begin_span(), self.options_of(&request));
        let mut check = self.incoming(now, &request, subjects, &options, span.as_ref());
        if mode == QuotaMode::Check {
            return Box::pin(self.dry_run(subjects, &options, check.deadline, check.span)).await;
        }
        let decision = self.run_check(&mut check, None).await?.decision;

        // Envoy sends some costs after the response, when a denial can no longer prevent them.
        let uncharged = uncharged_costs(&decision, mode);
        if !uncharged.is_empty() {
            let spent = clock::duration(self.0.clock.now().since(check.now));
            let time_left = check.deadline.saturating_sub(spent);
            Box::pin(self.report_within(uncharged, decision.degraded, time_left)).await;
        }
        // This comes last, because Envoy may cancel the call meanwhile.
        self.wait_for_labels([&decision], check.now, check.deadline).await;
        Ok(decision)
    }

    /// Decides a check by reading its limits. The charge that follows is what counts in the metrics and the caller tables.
    async fn dry_run(
        &self,
        subjects: &[CheckSubject<'_>],
        options: &CheckOptions<'_>,
        deadline: Duration,
        span: Option<&TraceSpan>,
    ) -> Result<Decision, CheckError> {
        let now = self.0.clock.now();
        let time = || self.0.engine.cluster_time(now);
        if let Some(denial) = Decision::before_limits(&self.policies(), subjects, time) {
            return Ok(denial);
        }

        let query = IncomingCheck::new(now, deadline, subjects, Purpose::Usage, options);
        let usage = self.run_check(&mut IncomingCheck { span, ..query }, None).await?;
        Ok(usage.decision.into_dry_run())
    }

    async fn refund_matched(&self, refunds: &[MatchedLimit]) {
        let inner = &self.0;
        let first = inner.engine.refund_matched(inner.clock.now(), refunds);
        if self.run_update("refund", first).await.is_err_and(|error| error != SettleError::NotFound)
        {
            inner.metrics.envoy.lost_refunds.inc();
        }
    }

    /// Checks and charges limits that are matched already.
    pub(super) async fn check_matched(
        &self,
        charges: &[MatchedLimit],
        deadline: Duration,
        span: Option<&TraceSpan>,
    ) -> Outcome {
        let now = self.0.clock.now();
        let options = CheckOptions { matched: charges, ..CheckOptions::default() };
        let check = IncomingCheck::new(now, deadline, &[], Purpose::Charge, &options);
        let result = self.run_check(&mut IncomingCheck { span, ..check }, None).await;
        if let Some(span) = span {
            span::describe(span, &self.hash_key(), &[], &result);
        }
        result.expect("matched limits need no policy, and have no idempotency key")
    }

    /// Runs the check, then reports any costs that it did not charge. The report may outlive the deadline.
    async fn check_and_report(
        &self,
        charges: &[MatchedLimit],
        mode: QuotaMode,
        count_denied: bool,
        deadline: Duration,
        span: Option<TraceSpan>,
    ) -> Decision {
        let started = self.0.clock.now();
        let Outcome { decision, .. } = self.check_matched(charges, deadline, span.as_ref()).await;
        let uncharged = uncharged_limits(charges, &decision, mode, count_denied);
        let spent = clock::duration(self.0.clock.now().since(started));
        self.report_within(uncharged, decision.degraded, deadline.saturating_sub(spent)).await;
        decision
    }

    /// Reports costs that a check has not charged. The report may outlive `time_left`.
    async fn report_within(
        &self,
        uncharged: Vec<MatchedLimit>,
        is_degraded: bool,
        time_left: Duration,
    ) {
        if is_degraded {
            self.queue_uncharged(&uncharged);
        } else if !uncharged.is_empty() {
            let limiter = self.clone();
            let report = tokio::spawn(async move { limiter.report_uncharged(uncharged).await });
            // Wait for the report, so that the caller's next request sees the cost.
            let _late = timeout(time_left, report).await;
        }
    }

    /// Queues reports without trying the store, which has just failed. One that timed out could not be retried.
    fn queue_uncharged(&self, limits: &[MatchedLimit]) {
        let inner = &self.0;
        let now = inner.clock.now();
        for same in limits.chunk_by(|one, next| one.cost == next.cost) {
            let report = inner.engine.report_matched(now, same, same[0].cost);
            if inner.engine.queue_step(now, report).is_err() {
                inner.metrics.envoy.lost_reports.inc();
            }
        }
        inner.wake_tasks();
    }

    /// Sends one report per distinct cost. Most calls have only one.
    async fn report_uncharged(&self, mut limits: Vec<MatchedLimit>) {
        let inner = &self.0;
        limits.sort_by_key(|limit| limit.cost);
        let reports = limits.chunk_by(|one, next| one.cost == next.cost).map(|same| {
            let first = inner.engine.report_matched(inner.clock.now(), same, same[0].cost);
            self.run_update("report", first)
        });
        let lost = join_all(reports).await.into_iter().filter(Result::is_err).count();
        inner.metrics.envoy.lost_reports.inc_by(lost as u64);

        // The report may have exhausted this region's allocation. Only checks request transfers, and Envoy doesn't
        // retry denials, so send a zero-cost check now.
        limits.retain(|limit| limit.cost > 1 && limit.policy.limit(0).consistency.is_strict());
        if !limits.is_empty() {
            limits.iter_mut().for_each(|limit| limit.cost = 0);
            self.check_matched(&limits, inner.deadline, None).await;
        }
    }
}

/// Whether several of a call's `quota_mode` limits name a backend or a model, as those of Envoy AI Gateway do.
fn has_grouped_quotas(request: DescriptorRequest<'_>, response: &DescriptorDecision) -> bool {
    let mut grouped =
        request.descriptors.iter().zip(&response.statuses).filter(|(descriptor, status)| {
            matches!(status, DescriptorStatus::Limited(usage) if usage.is_quota)
                && descriptor
                    .entries
                    .iter()
                    .any(|(name, _)| matches!(*name, "backend_name" | "model_name_override"))
        });
    grouped.nth(1).is_some()
}
