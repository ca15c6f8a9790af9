//! Infallible decisions, made by a lease, a node or the [`OnFailure`] fallback.

use std::{pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use hyper::StatusCode;
use tokio::time::{Instant, sleep};
use tracing::{Instrument as _, field::Empty, info_span};

use super::{Client, ClientParts};
use crate::{
    admission::{Admission, DecisionSource, OnFailure, Outcome},
    backlog::LeftOut,
    call::{Attempt, Call, ReserveOptions},
    charge::{Charge, UnsentCheck},
    error::Error,
    random::random,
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
    ///
    /// If no node responds, a recent denial of an equal check stays in force. Otherwise the check fails open by
    /// default, and is billed when a node is back.
    pub async fn check(&self, charge: impl Into<Charge<'_>>) -> Admission {
        self.check_or(charge.into(), None).await
    }

    /// Waits until the request is allowed, including any shaper delay. Use this to throttle outbound calls to a
    /// third-party API.
    ///
    /// After a denial, it sleeps until the limit has capacity, backing off exponentially so that waiting callers do not
    /// overload a node. While no node responds, it keeps trying, unless the client is set to fail open.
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
        let on_failure = self.0.on_failure.unwrap_or(OnFailure::Closed);
        let mut retry = None;
        loop {
            let admission = self.check_once(charge, on_failure, &mut retry).await;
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
            let share = f64::from(random() as u8) / 1_024.0;
            sleep((pause + pause.min(MAX_BACKOFF).mul_f64(share)).min(left)).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    /// Reserves an estimated cost for a request whose actual cost is not yet known, and waits for any shaper delay.
    ///
    /// It fails closed unless the client is set to fail open. In that case, or if no policy applies, the reservation
    /// holds nothing and never runs out.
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
        self.reserve_or(charge.into(), options, None).await
    }

    /// Takes the status of the response to an allowed request. If its limit lists that in `free_statuses`, the check is
    /// refunded in the background. The layer calls this for you.
    pub fn finish(&self, admission: &Admission, status: StatusCode) {
        // Most responses are successes, and their checks' bodies need no parsing.
        let response = (status.as_u16() >= 300).then(|| admission.response()).flatten();
        let Some(receipt) = response.and_then(|it| it.decision.receipt.as_deref()) else { return };

        let class = format!("{}xx", status.as_u16() / 100);
        if receipt.split('.').any(|free| free == status.as_str() || free == class) {
            self.0.nodes.settle_in_background(None, Call::redeem(receipt, status.as_u16()));
        }
    }

    pub(crate) fn deliver_later(&self, check: UnsentCheck, status: StatusCode) {
        self.0.backlog.push(check, status);
    }

    /// Checks with this failure mode, or else with the client's.
    pub(crate) async fn check_or(
        &self,
        charge: Charge<'_>,
        on_failure: Option<OnFailure>,
    ) -> Admission {
        let on_failure = on_failure.or(self.0.on_failure).unwrap_or(OnFailure::Open);
        self.check_once(charge, on_failure, &mut None).await
    }

    /// `retry` carries an attempt that a node may have started over to the next call for the same request.
    async fn check_once(
        &self,
        charge: Charge<'_>,
        on_failure: OnFailure,
        retry: &mut Option<Attempt>,
    ) -> Admission {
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
        let decide = pin!(self.ask_nodes(charge, on_failure, retry));
        let admission = observed(decide, sent, on_failure).await;
        if let Some((leases, caller)) = &caller {
            leases.handle_response(caller, sent, admission.response());
        }
        admission
    }

    /// Sends a check, and keeps what an outage needs: the denials before it, and the checks that fail open in it.
    async fn ask_nodes(
        &self,
        charge: Charge<'_>,
        on_failure: OnFailure,
        retry: &mut Option<Attempt>,
    ) -> Result<DecisionSource, Error> {
        let ClientParts { nodes, shared, backlog, denials, double, .. } = &*self.0;
        let mut call = Call { attempt: retry.take(), ..self.traced(Call::check(charge)?) };
        if let Some(double) = double {
            return Ok(DecisionSource::Node(double.respond::<Response>(&call)?.into(), None));
        }
        let error = match shared.decide(&mut call).await {
            Ok(source) => {
                match &source {
                    DecisionSource::Node(response, _) if response.is_store_failure() => {}
                    DecisionSource::Node(response, _) if !response.allowed => {
                        denials.remember(&call.body, response, nodes.past_outages());
                    }
                    _ => denials.forget(&call.body),
                }
                return Ok(source);
            }
            Err(error) => error,
        };

        *retry = call.attempt.filter(|attempt| attempt.retry.is_some());
        if !error.is_node_failure() {
            return Err(error);
        }
        nodes.begin_outage();
        if let Some(denial) = denials.recall(&call.body, nodes.past_outages()) {
            return Ok(DecisionSource::Node(denial.into(), None));
        }
        match on_failure {
            OnFailure::Closed => {}
            OnFailure::Open if retry.is_some() => backlog.leave_out(LeftOut::Sent, charge.units()),
            OnFailure::Open if call.idempotency_key.is_some() => {
                backlog.leave_out(LeftOut::IdempotencyKey, charge.units());
            }
            OnFailure::Open => {
                let check =
                    UnsentCheck { body: Bytes::copy_from_slice(&call.body), units: charge.units() };
                match charge.unsent {
                    Some(unsent) => _ = unsent.set(check),
                    None => backlog.push(check, StatusCode::OK),
                }
            }
        }
        Err(error)
    }

    /// Reserves with this failure mode, or else with the client's.
    pub(crate) async fn reserve_or(
        &self,
        charge: Charge<'_>,
        options: ReserveOptions,
        on_failure: Option<OnFailure>,
    ) -> Result<Reservation, Admission> {
        let on_failure = on_failure.or(self.0.on_failure).unwrap_or(OnFailure::Closed);
        let mut hold = None;
        let decide = async {
            let call = self.traced(Call::reserve(charge, options)?);
            if let Some(double) = &self.0.double {
                return Ok(DecisionSource::Node(double.respond::<Response>(&call)?.into(), None));
            }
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
        if admission.error().is_some() && self.0.double.is_none() {
            self.0.backlog.leave_out(LeftOut::Reservation, charge.units());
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
