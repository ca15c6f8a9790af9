//! Batches: all checks are matched before any is charged, and those of one caller run in order.

use std::sync::OnceLock;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tidegate_core::{
    check::{CheckLimits, CheckOptions, Decision, Purpose},
    ids::Secret,
    policy::{CheckBudget, PolicySet},
    store_guard::Flow,
};
use tidegate_store::Store;
use tokio::{sync::Semaphore, task::yield_now};

use super::{
    Limiter,
    check::{IncomingCheck, Waiting},
    coalesce::PolicyVersion,
    redis_call::ShedFlows,
};
use crate::service::{BatchError, CheckError, CheckRequest, FailedCheck, batch};

impl Limiter {
    /// See [`RateLimiter::check_batch`](crate::service::RateLimiter::check_batch).
    pub(super) async fn run_batch(
        &self,
        requests: &[CheckRequest<'_>],
    ) -> Result<Vec<Decision>, BatchError> {
        let policies = self.policies();
        let matched = limits_of_batch(&policies, &self.hash_key(), requests).await;
        let limits = matched.inspect_err(|error| self.record_rejections(requests, error))?;
        let version = PolicyVersion::of(&policies);
        let results = match &*self.0.store {
            Store::Memory(_) => self.run_in_turn(requests, limits, version).await,
            Store::Redis(_) => self.run_concurrently(requests, limits, version).await,
        };

        let in_batch = |index, error| BatchError { failed: vec![FailedCheck { index, error }] };
        let results = results.into_iter().enumerate();
        let decisions: Vec<_> = results
            .map(|(index, result)| result.map_err(|error| in_batch(index, error)))
            .collect::<Result<_, _>>()?;
        // A batch waits once, or its waits would add up.
        self.wait_for_labels(&decisions, self.0.clock.now(), self.0.deadline).await;
        Ok(decisions)
    }

    fn record_rejections(&self, requests: &[CheckRequest<'_>], error: &BatchError) {
        for check in &error.failed {
            if let CheckError::Plan(error) = &check.error {
                self.record_plan_error(error);
                let request = &requests[check.index];
                let options = self.options_of(request);
                self.count_if_newly_rejected(&request.subject(), &options, Purpose::Charge, true);
            }
        }
    }

    /// Decides one check after another, since the memory store replies at once. `limits` has one entry per request.
    async fn run_in_turn(
        &self,
        requests: &[CheckRequest<'_>],
        limits: Vec<Option<CheckLimits>>,
        version: PolicyVersion,
    ) -> Vec<Result<Decision, CheckError>> {
        let mut limits = limits.into_iter();
        let mut results = Vec::with_capacity(requests.len());
        for group in requests.chunks(batch::CHECKS_PER_YIELD) {
            if !results.is_empty() {
                yield_now().await;
            }
            let mut now = self.0.clock.now();
            for (request, limits) in group.iter().zip(&mut limits) {
                let (span, subject, options) =
                    (request.begin_span(), request.subject(), self.options_of(request));
                let check = self.incoming(now, request, &subject, &options, span.as_ref());
                let mut check = IncomingCheck { waiting: Waiting::Skipped, ..check };
                let result = self.run_check(&mut check, limits.zip(Some(version))).await;
                results.push(result.map(|outcome| outcome.decision));
                // One reading of the clock ends this check, and begins the next.
                now = check.ended.unwrap_or(now);
            }
        }
        results
    }

    /// Decides the checks of different callers concurrently, and pipelines those of one caller.
    async fn run_concurrently(
        &self,
        requests: &[CheckRequest<'_>],
        limits: Vec<Option<CheckLimits>>,
        version: PolicyVersion,
    ) -> Vec<Result<Decision, CheckError>> {
        let keys = |limits: &Option<CheckLimits>| {
            let mut callers: Vec<_> =
                limits.iter().flat_map(CheckLimits::keys).map(|key| key.caller).collect();
            callers.dedup();
            callers
        };
        let callers: Vec<_> = limits.iter().map(keys).collect();
        // Redis keeps the order only within a shard, and a ban begins only after the denial's reply.
        let may_share = |index: usize| {
            let is_plain = |it: &CheckLimits| !it.can_ban() && self.0.store.is_one_shard(it.keys());
            limits[index].as_ref().is_some_and(is_plain)
        };
        let pipelines = batch::pipelines(&callers, may_share);
        let callers: Vec<_> = pipelines.iter().map(|checks| &callers[checks[0]][..]).collect();

        let (limits, shed) = (&Mutex::new(limits), &ShedFlows::default());
        let in_flight = &Semaphore::new(batch::MAX_IN_FLIGHT);
        let check = async |index: usize, pipeline: Option<&OnceLock<Flow>>| {
            let matched = limits.lock()[index].take().zip(Some(version));
            let request = &requests[index];
            let (span, subject, options) =
                (request.begin_span(), request.subject(), self.options_of(request));
            let check =
                self.incoming(self.0.clock.now(), request, &subject, &options, span.as_ref());
            // A batch has one response, so its checks never wait.
            let waiting = if request.may_wait { Waiting::Skipped } else { Waiting::Refused };
            let mut check = IncomingCheck { waiting, shed: Some(shed), pipeline, ..check };
            (index, self.run_check(&mut check, matched).await.map(|it| it.decision))
        };
        let (check, pipelines) = (&check, &pipelines);
        let run = |at: usize| async move {
            let checks = &pipelines[at];
            let _permits = in_flight.acquire_many(checks.len() as u32).await;
            self.0.turnstile.pass(checks.len()).await;
            if let [only] = checks[..] {
                return vec![check(only, None).await];
            }
            let flow = OnceLock::new();
            join_all(checks.iter().map(|index| check(*index, Some(&flow)))).await
        };

        let mut results: Vec<_> =
            batch::run_in_order(&callers, run).await.into_iter().flatten().collect();
        results.sort_unstable_by_key(|(index, _)| *index);
        results.into_iter().map(|(_, result)| result).collect()
    }
}

/// Matches every check in a batch. Returns their limits, or all planning errors.
/// A blocked check needs no limits, so its errors do not count.
pub(super) async fn limits_of_batch(
    policies: &PolicySet,
    secret: &Secret,
    requests: &[CheckRequest<'_>],
) -> Result<Vec<Option<CheckLimits>>, BatchError> {
    let mut all_limits = Vec::with_capacity(requests.len());
    let mut failed = Vec::new();
    for (index, request) in requests.iter().enumerate() {
        if request.idempotency_key.is_some() {
            failed.push(FailedCheck { index, error: CheckError::IdempotencyKeyInBatch });
            continue;
        }
        let options = CheckOptions {
            costs: request.costs,
            limits: request.limits,
            ..CheckOptions::default()
        };
        let mut budget = CheckBudget::default();
        let subjects = request.subject();
        let is_blocked = || {
            subjects.iter().any(|subject| !policies.global_blocks(subject.attributes).is_empty())
        };
        match CheckLimits::find_within(policies, secret, &subjects, &options, &mut budget) {
            Ok(limits) => all_limits.push(Some(limits)),
            Err(_) if is_blocked() => all_limits.push(None),
            Err(error) => failed.push(FailedCheck { index, error: error.into() }),
        }
        batch::yield_for_steps(budget.steps_taken()).await;
    }
    if failed.is_empty() { Ok(all_limits) } else { Err(BatchError { failed }) }
}
