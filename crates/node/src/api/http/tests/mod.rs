//! In-process tests of the HTTP API against a fake limiter.

use std::{sync::Arc, time::Duration};

use axum::{body::Body, http::Request};
use parking_lot::Mutex;
use serde_json::Value;
use tidegate_core::{
    check::{
        Decision, DescriptorDecision, LimitVerdict, OverrideError, PlanError, Reason, Reservation,
    },
    engine::Settlement,
    ids::{Caller, LimitId, RegionName, Secret},
    policy::{
        Algorithm, Attributes, Consistency, Enforcement, Limit, Policy, PolicySet, Scope, attribute,
    },
    time::{Micros, Window, WindowId},
};
use tidegate_limiter::{
    BatchError, CheckError, CheckRequest, FailedCheck, RateLimiter, RefundOutcome, RefundRequest,
    ReportRequest, SettleError, SettleRequest, UsageError, internal::DescriptorRequest,
};
use tidegate_listener::{
    HttpService,
    test_client::{Reply, get, post, send},
};
use tidegate_system::clock::SystemClock;

use super::{Api, Gateway, IsReady, service};
use crate::config::IdentityConfig;

mod authorize;
mod batch;
mod check;
mod direct;
mod lines;
mod listeners;
mod malformed;
mod reserve;
mod schemas;
mod serving;
mod untrusted_clients;
mod usage;

/// The fixed Unix time used by all tests.
const NOW: Duration = Duration::from_micros(1_700_000_000_250_000);

type RecordedCheck = (Vec<(String, String)>, u64);
type Decide = dyn Fn(&Attributes<'_>, u64) -> Result<Decision, PlanError> + Send + Sync;

/// Returns canned decisions and records its calls.
struct FakeLimiter {
    decide: Box<Decide>,
    usage: Result<Decision, UsageError>,
    asked: Mutex<Vec<RecordedCheck>>,
    /// Idempotency keys and reservation times of the checks.
    options: Mutex<Vec<(Option<String>, Option<Duration>)>>,
    /// The settlements received.
    settled: Mutex<Vec<(String, u64)>>,
    settles: Result<u64, SettleError>,
}

impl FakeLimiter {
    fn new(
        decide: impl Fn(&Attributes<'_>, u64) -> Result<Decision, PlanError> + Send + Sync + 'static,
    ) -> Self {
        let usage = Err(UsageError::StoreUnavailable { store: "test", reason: "is not there" });
        Self {
            decide: Box::new(decide),
            usage,
            asked: Mutex::default(),
            options: Mutex::default(),
            settled: Mutex::default(),
            settles: Ok(0),
        }
    }

    fn deciding(decision: Decision) -> Self {
        Self::new(move |_, _| Ok(decision.clone()))
    }

    fn remember(&self, attributes: &Attributes<'_>, cost: u64) {
        let owned = attributes.iter().map(|(n, v)| ((*n).to_owned(), (*v).to_owned())).collect();
        self.asked.lock().push((owned, cost));
    }

    fn into_service(self) -> (Arc<Self>, HttpService) {
        let limiter = Arc::new(self);
        (limiter.clone(), service(api(limiter)))
    }
}

impl RateLimiter for FakeLimiter {
    fn receipt_token(&self, _: &tidegate_limiter::Receipt) -> String {
        unreachable!("it issues no receipts")
    }

    async fn redeem(&self, _: &str, _: u16) -> Result<RefundOutcome, SettleError> {
        Err(SettleError::NotFound)
    }

    async fn check(&self, request: CheckRequest<'_>) -> Result<Decision, CheckError> {
        if request.idempotency_key == Some("another's") {
            return Err(CheckError::IdempotencyMismatch);
        }
        let options = (request.idempotency_key.map(str::to_owned), request.reserve);
        self.options.lock().push(options);
        self.remember(request.attributes, request.cost);
        Ok((self.decide)(request.attributes, request.cost)?)
    }

    async fn check_batch(
        &self,
        requests: &[CheckRequest<'_>],
    ) -> Result<Vec<Decision>, BatchError> {
        let mut failed = Vec::new();
        for (index, request) in requests.iter().enumerate() {
            if attribute(request.attributes, "crowded").is_some() {
                let error = PlanError::TooManyLimits { found: 17 }.into();
                failed.push(FailedCheck { index, error });
            }
        }
        if !failed.is_empty() {
            return Err(BatchError { failed });
        }
        let mut decisions = Vec::new();
        for request in requests {
            let decision = self.check(*request).await;
            decisions.push(decision.expect("the test decides"));
        }
        Ok(decisions)
    }

    async fn check_subjects(
        &self,
        request: CheckRequest<'_>,
        _: &[tidegate_core::check::CheckSubject<'_>],
        _: tidegate_core::check::QuotaMode,
    ) -> Result<Decision, CheckError> {
        self.check(request).await
    }

    async fn check_descriptors(
        &self,
        _: DescriptorRequest<'_>,
    ) -> Result<Option<DescriptorDecision>, OverrideError> {
        Ok(None)
    }

    fn policies(&self) -> Arc<PolicySet> {
        Arc::default()
    }

    fn reservation_token(&self, reservation: &Reservation) -> String {
        format!("token-{}", reservation.id.0)
    }

    async fn report(&self, request: ReportRequest<'_>) -> Result<Settlement, SettleError> {
        self.remember(request.attributes, request.cost);
        Ok(Settlement::new(request.cost, (self.decide)(request.attributes, request.cost)?))
    }

    async fn settle(&self, request: SettleRequest<'_>) -> Result<Settlement, SettleError> {
        self.settled.lock().push((request.token.to_owned(), request.actual.unwrap_or_default()));
        Ok(Settlement::new(self.settles.clone()?, (self.decide)(&[], 0)?))
    }

    async fn refund(&self, request: RefundRequest<'_>) -> Result<RefundOutcome, SettleError> {
        self.remember(request.attributes, request.cost);
        let refund = format!("{} {:?}", request.window, request.idempotency_key);
        self.settled.lock().push((refund, request.cost));
        Ok(RefundOutcome { charged: self.settles.clone()?, degraded: false })
    }

    async fn usage(
        &self,
        attributes: &Attributes<'_>,
        _: &[tidegate_core::policy::RequestLimit],
    ) -> Result<Decision, UsageError> {
        self.remember(attributes, 0);
        self.usage.clone()
    }

    async fn reset(
        &self,
        _: tidegate_limiter::ResetTarget<'_>,
    ) -> Result<(), tidegate_limiter::AdjustmentError> {
        Ok(())
    }

    fn hash_key(&self) -> Secret {
        Secret([0; 16])
    }
}

fn api<L: RateLimiter>(limiter: Arc<L>) -> Api<L> {
    let trusted_proxies = ["127.0.0.0/8", "::1/128"].map(|network| network.parse().unwrap());
    let identity = IdentityConfig { trusted_proxies: trusted_proxies.into(), ..Default::default() };
    Api {
        limiter,
        region: RegionName::new("eu").unwrap(),
        gateway: Gateway::new(identity, None, Arc::default(), SystemClock::start()),
        customers: tidegate_customers::Customers::default(),
        unix_now: Arc::new(|| NOW),
        is_ready: None,
        tracer: None,
        token: None,
        check_token: None,
        admin_token: None,
    }
}

fn limit(name: &str, quota: u64, window: Micros, scope: Scope) -> Limit {
    Limit {
        name: name.into(),
        quota,
        unit: None,
        window: Window::new(window).unwrap(),
        anchor: None,
        algorithm: Algorithm::FixedWindow,
        scope,
        consistency: Consistency::Eventual,
        wait: Micros::ZERO,
        ban: None,
        explicit_id: None,
        notify: [].into(),
        billed: false,
        headers: true,
        keeps_days: false,
        free_statuses: [].into(),
        enforcement: Enforcement::Deny,
        id: LimitId::of(&[name]),
    }
}

fn policy(name: &str, limits: Vec<Limit>) -> Arc<Policy> {
    let mut policy = tidegate_core::policy::PolicyDefinition::new(name, limits);
    policy.key = vec![vec!["api_key".into()], vec!["user".into()]];
    Arc::new(policy.into())
}

/// The policy of the contract's examples: `burst` 10 a second, `hourly` 5000 an hour.
fn public_api() -> Arc<Policy> {
    let burst = limit("burst", 10, Micros::from_secs(1), Scope::Region);
    let hourly = limit("hourly", 5000, Micros::from_secs(3600), Scope::Global);
    policy("public-api", vec![burst, hourly])
}

fn verdict(policy: &Arc<Policy>, index: usize, used: u64, reset_after: Micros) -> LimitVerdict {
    let quota = policy.limits[index].quota;
    let mut verdict = LimitVerdict::new(policy.clone(), index, Caller([1, 2]));
    verdict.cost = 1;
    verdict.window_id = WindowId(480_211);
    verdict.used = used;
    verdict.remaining = quota - used;
    verdict.reset_after = reset_after;
    verdict.staleness =
        (policy.limits[index].scope == Scope::Global).then(|| Micros::from_millis(140));
    verdict.window_total = used;
    verdict
}

/// The allowed decision from the contract's example, with both limits.
fn admitted() -> Decision {
    let policy = public_api();
    let burst = verdict(&policy, 0, 1, Micros::from_millis(400));
    let hourly = verdict(&policy, 1, 813, Micros::from_secs(123));
    let mut decision = Decision::unlimited();
    decision.binding = Some(1);
    decision.limits = vec![burst, hourly];
    decision
}

/// Denied by `hourly` for another 122.3 seconds.
fn denied() -> Decision {
    let mut decision = admitted();
    decision.allowed = false;
    decision.reason = Some(Reason::Limit);
    let hourly = &mut decision.limits[1];
    (hourly.allowed, hourly.used, hourly.remaining) = (false, 5000, 0);
    hourly.retry_after = Some(Micros::from_millis(122_300));
    decision
}

/// No policy matches.
fn unmatched() -> Decision {
    Decision::unlimited()
}
