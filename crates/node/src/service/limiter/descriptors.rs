//! Carries out a call to a domain of Envoy's descriptors: its refunds, its check, and the report of what was refused.

use futures_util::future::join_all;
use tidegate_core::check::{
    CheckOptions, DescriptorAnswer, DescriptorCall, DescriptorStatus, MatchedLimit, OverrideError,
    Purpose,
};
use tokio::time::{Instant, timeout_at};

use super::{Limiter, span, without_limits};
use crate::{clock, service::DescriptorRequest};

impl Limiter {
    /// See [`RateLimiter::check_descriptors`](crate::service::RateLimiter::check_descriptors).
    pub(super) async fn decide_descriptors(
        &self,
        request: DescriptorRequest<'_>,
    ) -> Result<Option<DescriptorAnswer>, OverrideError> {
        let (inner, policies) = (&self.0, self.policies());
        let Some(domain) = policies.descriptors.domain(request.domain) else {
            if !policies.policies.is_empty() {
                return Ok(None);
            }
            inner.metrics.count_unmatched();
            let statuses = vec![DescriptorStatus::NoLimit; request.descriptors.len()];
            return Ok(Some(DescriptorAnswer { is_over: false, statuses }));
        };
        let (settings, secret) = (policies.descriptors.settings(), self.secret());
        let call = DescriptorCall::new(domain, &secret, request.descriptors)?;
        if call.charges().is_empty() {
            inner.metrics.count_unmatched();
            return Ok(Some(call.answer(&without_limits(), false)));
        }
        let (started, deadline) = (inner.clock.now(), request.deadline.min(inner.deadline));
        let time_left =
            || deadline.saturating_sub(clock::duration(inner.clock.now().since(started)));
        let span = request.trace.and_then(|trace| trace.begin("rate_limit.check"));

        // Refunds and reports have tasks of their own, which go on after the deadline.
        if !call.refunds().is_empty() {
            let (command, ticket) = inner.engine.plan_matched_refund(started, call.refunds());
            let _late =
                timeout_at(Instant::now() + deadline / 2, self.run_refund(command, ticket)).await;
        }
        let now = inner.clock.now();
        let options = CheckOptions { matched: call.charges(), ..CheckOptions::default() };
        let result =
            self.decide(now, time_left(), &[], Purpose::Charge, &options, span.as_ref()).await;
        if let Some(span) = &span {
            span::describe(span, &secret, &[], &result);
        }
        let (decision, _) =
            result.expect("matched limits need no policy, and have no idempotency key");
        let uncharged = if settings.count_refused { call.uncharged(&decision) } else { Vec::new() };
        if !uncharged.is_empty() {
            // The caller's next call should find the cost counted.
            let _late = timeout_at(
                Instant::now() + time_left(),
                Box::pin(self.report_uncharged(uncharged)),
            )
            .await;
        }

        let mut answer = call.answer(&decision, settings.count_refused);
        answer.is_over &= !settings.shadow;
        inner.metrics.observe(&decision, clock::duration(inner.clock.now().since(started)));
        inner.metrics.envoy.observe(domain.name(), &call, &answer);
        Ok(Some(answer))
    }

    /// Reports costs. A report has one cost for all its limits, and most calls have only one.
    async fn report_uncharged(&self, mut limits: Vec<MatchedLimit>) {
        let inner = &self.0;
        limits.sort_by_key(|limit| limit.cost);
        let reports = limits.chunk_by(|one, next| one.cost == next.cost).map(|same| {
            self.run_update(
                "report",
                inner.engine.report_matched(inner.clock.now(), same, same[0].cost),
            )
        });
        let lost = join_all(reports).await.into_iter().filter(Result::is_err).count();
        inner.metrics.envoy.count_lost_reports(lost as u64);
    }
}
