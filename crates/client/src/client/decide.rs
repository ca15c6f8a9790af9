//! Infallible decisions, made by a lease, a node or the [`OnFailure`] fallback.

use std::{
    hash::{BuildHasher as _, RandomState},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use tokio::time::{Instant, sleep};
use tracing::{Instrument as _, field::Empty, info_span};

use super::Client;
use crate::{
    admission::{Admission, DecisionSource, OnFailure, Outcome},
    call::{Call, ReserveOptions},
    charge::Charge,
    error::Error,
    reservation::{NodeHold, Reservation},
    response::Response,
    telemetry,
};

/// The initial backoff in `acquire`. Doubles after each denial.
const INITIAL_BACKOFF: Duration = Duration::from_millis(10);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// Maximum attempts to reserve while units are being transferred from another region.
const RESERVE_ATTEMPTS: usize = 3;
/// The longest a transfer is expected to take.
const MAX_TRANSFER: Duration = Duration::from_secs(1);

impl Client {
    /// Checks whether a request is allowed, and charges it if so. This method never fails.
    ///
    /// Concurrent checks are batched into one request to a node. Under a `concurrency` limit, call
    /// [`Admission::release`] when the work is done.
    pub async fn check(&self, charge: impl Into<Charge<'_>>) -> Admission {
        self.check_or(charge.into(), self.0.on_failure).await
    }

    /// Waits until the request is allowed, including any shaper delay. Use this to throttle outbound calls to a
    /// third-party API.
    ///
    /// After a denial, it sleeps until the limit has capacity, backing off exponentially so that waiting callers do not
    /// overload a node.
    ///
    /// # Errors
    ///
    /// Returns the last decision as soon as it is clear that the request will not be allowed within `timeout`.
    pub async fn acquire(
        &self,
        charge: impl Into<Charge<'_>>,
        timeout: Duration,
    ) -> Result<Admission, Admission> {
        let charge = charge.into();
        let began = Instant::now();
        let mut backoff = INITIAL_BACKOFF;
        loop {
            let admission = self.check(charge).await;
            if admission.is_allowed() {
                admission.wait_for_shaper().await;
                return Ok(admission);
            }
            let pause = admission.retry_after().unwrap_or_default().max(backoff);
            let is_permanent = admission.outcome() == Outcome::Invalid
                || matches!(admission.reason(), Some("cost_exceeds_limit" | "blocked"));
            let left = timeout.saturating_sub(began.elapsed());
            if is_permanent || pause > left {
                return Err(admission);
            }
            // Add jitter so that callers denied together do not retry together.
            let share = f64::from(RandomState::new().hash_one(()) as u8) / 1_024.0;
            sleep((pause + pause.min(MAX_BACKOFF).mul_f64(share)).min(left)).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    /// Reserves an estimated cost for a request whose actual cost is not yet known, and waits for any shaper delay.
    ///
    /// If the client fails open or no policy applies, the reservation holds nothing and never runs out.
    ///
    /// # Errors
    ///
    /// Returns the decision if the request is not allowed. With the `axum` feature, a handler can return it as its
    /// response.
    ///
    /// # Examples
    ///
    /// ```
    /// use tidegate_client::{Admission, Charge, Client, ReserveOptions};
    ///
    /// async fn complete(client: &Client) -> Result<(), Admission> {
    ///     let estimate = Charge::new(&[("api_key", "k")]).cost(800);
    ///     let mut reservation = client.reserve(estimate, ReserveOptions::default()).await?;
    ///     reservation.use_cost(120).await;
    ///     reservation.settle().await; // Refunds the other 680 units.
    ///     Ok(())
    /// }
    /// ```
    pub async fn reserve(
        &self,
        charge: impl Into<Charge<'_>>,
        options: ReserveOptions,
    ) -> Result<Reservation, Admission> {
        self.reserve_or(charge.into(), options, self.0.on_failure).await
    }

    pub(crate) async fn check_or(&self, charge: Charge<'_>, on_failure: OnFailure) -> Admission {
        let leases = self.0.leases.as_ref().filter(|_| charge.can_be_leased());
        let caller = leases.and_then(|leases| Some((leases, leases.caller(charge.attributes)?)));
        if let Some((leases, caller)) = &caller
            && let Some(admission) = leases.spend(caller, charge.attributes, charge.cost)
        {
            telemetry::record_decision(admission.outcome().as_str(), None);
            return admission;
        }
        let sent = Instant::now();
        // Pin here to avoid storing this future twice in the per-request future.
        let decide = pin!(async { self.0.shared.decide(Call::check(charge)?).await });
        let admission = observed(decide, sent, on_failure).await;
        if let Some((leases, caller)) = &caller {
            leases.handle_response(caller, sent, admission.response());
        }
        admission
    }

    pub(crate) async fn reserve_or(
        &self,
        charge: Charge<'_>,
        options: ReserveOptions,
        on_failure: OnFailure,
    ) -> Result<Reservation, Admission> {
        let mut hold = None;
        let decide = async {
            let call = Call::reserve(charge, options)?;
            let mut tries = 0;
            loop {
                let (response, node) = self.0.nodes.decide::<Response>(&call).await?;
                tries += 1;
                // Each region starts with only its base share, so the first large reservation needs a transfer.
                let is_elsewhere = response.decision.reason.as_deref() == Some("quota_elsewhere");
                let wait = response.decision.retry_after_ms.map(Duration::from_millis);
                match wait.filter(|wait| {
                    is_elsewhere && *wait <= MAX_TRANSFER && tries < RESERVE_ATTEMPTS
                }) {
                    Some(wait) => sleep(wait).await,
                    None => {
                        let token = response.decision.reservation.clone();
                        hold = token
                            .map(|token| NodeHold::new(Arc::clone(&self.0.nodes), node, token));
                        return Ok(DecisionSource::Node(response.into(), None));
                    }
                }
            }
        };
        let admission = Box::pin(observed(decide, Instant::now(), on_failure)).await;
        if !admission.is_allowed() {
            return Err(admission);
        }

        let reservation = Reservation::new(admission, hold, charge.costs, options.ttl);
        reservation.admission().wait_for_shaper().await;
        Ok(reservation)
    }
}

/// Runs `decide` in a tracing span and records metrics.
async fn observed(
    decide: impl Future<Output = Result<DecisionSource, Error>>,
    began: Instant,
    on_failure: OnFailure,
) -> Admission {
    let span = info_span!("rate_limit.check", otel.kind = "client", rate_limit.status = Empty);
    let source = decide.instrument(span.clone()).await;
    let admission =
        Admission(source.unwrap_or_else(|error| DecisionSource::Failure(error.into(), on_failure)));
    span.record("rate_limit.status", admission.outcome().as_str());
    telemetry::record_decision(admission.outcome().as_str(), Some(began));
    if let Some(error) = admission.error() {
        telemetry::warn_undecided(error, admission.is_allowed());
    }
    admission
}
