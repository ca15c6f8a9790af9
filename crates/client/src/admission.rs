//! Rate limit decisions and their HTTP representation.

use std::{fmt, sync::Arc, time::Duration};

use hyper::{HeaderMap, StatusCode, header::RETRY_AFTER};

use serde_json::Value;
use tokio::time::sleep;

use crate::{
    error::Error,
    headers::aged,
    lines::ResponseLine,
    problem,
    response::Response,
    slot::{Slot, SlotGuard},
};

/// How to handle a request when no node returns a decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum OnFailure {
    /// Allow the request (fail open). A check that was never sent is billed when a node is back.
    #[default]
    Open,
    /// Respond with 503 (fail closed).
    Closed,
}

/// How a request was decided.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    /// Allowed by a node.
    Admitted,
    /// Allowed locally from a lease.
    Leased,
    /// Denied by a node. While no node responds, this may be its earlier denial of an equal check.
    Denied,
    /// The rate limiter failed. If no node returned a decision, [`OnFailure`] applies. The request never fails open if
    /// a node denied it because of a store failure, or if this process is [overloaded](Error::Overloaded).
    Unavailable,
    /// The check was invalid. This never fails open, because the caller may have triggered it deliberately.
    Invalid,
}

impl Outcome {
    /// Returns the label used in metrics and spans: `admitted`, `leased`, `denied`, `unavailable` or `invalid`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Admitted => "admitted",
            Self::Leased => "leased",
            Self::Denied => "denied",
            Self::Unavailable => "unavailable",
            Self::Invalid => "invalid",
        }
    }
}

/// The rate limit decision for one request. Cheap to clone.
///
/// A denial can be used as an error or, with the `axum` feature, as a response.
#[derive(Debug, Clone)]
pub struct Admission(pub(crate) DecisionSource);

/// Where a decision came from.
#[derive(Debug, Clone)]
pub(crate) enum DecisionSource {
    /// A node's decision, and the concurrency slots that a check took.
    Node(Arc<Response>, Option<Arc<Slot>>),
    /// A line of a batched response that allows the request without delay.
    Line(Arc<ResponseLine>),
    /// The response that granted the latest lease, its age, and the unspent units.
    Lease {
        response: Arc<Response>,
        age: Duration,
        left: u64,
    },
    Failure(Arc<Error>, OnFailure),
}

impl DecisionSource {
    pub(crate) fn slot_guard(&self) -> SlotGuard {
        SlotGuard(if let Self::Node(_, slot) = self { slot.clone() } else { None })
    }
}

impl Admission {
    /// Whether the request may proceed, after any [`delay`](Self::delay).
    pub fn is_allowed(&self) -> bool {
        self.status() == StatusCode::OK
    }

    /// Returns how the request was decided.
    pub fn outcome(&self) -> Outcome {
        match &self.0 {
            DecisionSource::Line(_) => Outcome::Admitted,
            DecisionSource::Node(response, _) if response.allowed => Outcome::Admitted,
            DecisionSource::Node(response, _) if response.is_store_failure() => {
                Outcome::Unavailable
            }
            DecisionSource::Node(..) => Outcome::Denied,
            DecisionSource::Lease { .. } => Outcome::Leased,
            DecisionSource::Failure(error, _) if error.is_invalid_request() => Outcome::Invalid,
            DecisionSource::Failure(..) => Outcome::Unavailable,
        }
    }

    /// Returns the HTTP status to respond with: 200, 429, 401 for an unknown key, or 503 if the node's store is failing
    /// or the client fails closed. An invalid check yields 400 if it is too long and 500 otherwise.
    pub fn status(&self) -> StatusCode {
        match &self.0 {
            DecisionSource::Node(response, _) if response.is_store_failure() => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            DecisionSource::Node(response, _)
                if response.decision.reason.as_deref() == Some("unknown_key") =>
            {
                StatusCode::UNAUTHORIZED
            }
            DecisionSource::Node(response, _) if !response.allowed => StatusCode::TOO_MANY_REQUESTS,
            DecisionSource::Failure(error, _) if matches!(**error, Error::TooLong { .. }) => {
                StatusCode::BAD_REQUEST
            }
            DecisionSource::Failure(error, _) if error.is_invalid_request() => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
            DecisionSource::Failure(error, _) if matches!(**error, Error::Overloaded { .. }) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            DecisionSource::Failure(_, OnFailure::Closed) => StatusCode::SERVICE_UNAVAILABLE,
            DecisionSource::Node(..)
            | DecisionSource::Line(_)
            | DecisionSource::Lease { .. }
            | DecisionSource::Failure(_, OnFailure::Open) => StatusCode::OK,
        }
    }

    /// Returns the headers to respond with: `RateLimit`, `RateLimit-Policy`, `X-RateLimit-*` and `Retry-After`. A 503
    /// carries only `Retry-After`.
    pub fn headers(&self) -> HeaderMap {
        let mut headers = HeaderMap::new();
        self.write_headers(&mut headers);
        headers
    }

    pub(crate) fn write_headers(&self, headers: &mut HeaderMap) {
        if self.status() == StatusCode::SERVICE_UNAVAILABLE {
            let wait =
                self.response().and_then(|response| response.headers.get(RETRY_AFTER)).cloned();
            headers.insert(RETRY_AFTER, wait.unwrap_or_else(|| 1_u16.into()));
            return;
        }
        match &self.0 {
            DecisionSource::Node(response, _) => headers.extend(response.headers.clone()),
            DecisionSource::Line(line) => line.write_headers(headers),
            DecisionSource::Lease { response, age, left } => {
                // The node counts the whole lease as used.
                headers.extend(aged(&response.headers, *age, *left));
            }
            DecisionSource::Failure(..) => {}
        }
    }

    /// Returns the `application/problem+json` body for a request that was not allowed. For a denial, it names the limit
    /// and says when to retry.
    pub fn problem(&self) -> Value {
        match self.response().filter(|_| self.outcome() == Outcome::Denied) {
            Some(response) => problem::of_denial(response),
            None => problem::of_status(self.status()),
        }
    }

    /// How long the request has to wait, if a limit with `shaper = true` delays it.
    pub fn delay(&self) -> Option<Duration> {
        let DecisionSource::Node(response, _) = &self.0 else { return None };
        response.decision.delay_ms.filter(|millis| *millis > 0).map(Duration::from_millis)
    }

    /// Frees the slots that this check took in `concurrency` limits. Other limits stay charged.
    ///
    /// Call it when the work has ended; otherwise the slots stay taken until they expire. It does
    /// nothing if there are no slots or they were already released. The layer calls it for you.
    pub async fn release(&self) {
        if let DecisionSource::Node(_, Some(slot)) = &self.0
            && let Some(task) = slot.release()
        {
            let _ = task.await;
        }
    }

    pub(crate) async fn wait_for_shaper(&self) {
        if let Some(delay) = self.delay() {
            // A caller that is cancelled here never receives the decision, so it cannot release it.
            let guard = self.0.slot_guard();
            // Boxed to keep the per-request future small.
            Box::pin(sleep(delay)).await;
            guard.disarm();
        }
    }

    /// Returns how long to wait before retrying a denied request, assuming no other traffic, or `None` if waiting will
    /// not help.
    pub fn retry_after(&self) -> Option<Duration> {
        self.response()?.decision.retry_after_ms.map(Duration::from_millis)
    }

    pub(crate) fn reason(&self) -> Option<&str> {
        self.response()?.decision.reason.as_deref()
    }

    /// Returns the node's response, if a node made the decision.
    pub fn response(&self) -> Option<&Response> {
        match &self.0 {
            DecisionSource::Node(response, _) => Some(response),
            DecisionSource::Line(line) => line.response(),
            DecisionSource::Lease { .. } | DecisionSource::Failure(..) => None,
        }
    }

    /// Returns the error that prevented a decision, if any.
    pub fn error(&self) -> Option<&Error> {
        if let DecisionSource::Failure(error, _) = &self.0 { Some(error) } else { None }
    }
}

impl fmt::Display for Admission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.error() {
            Some(error) => error.fmt(f),
            None => {
                f.write_str(self.problem()["detail"].as_str().unwrap_or("The request is admitted."))
            }
        }
    }
}

impl std::error::Error for Admission {}

#[cfg(feature = "axum")]
impl axum::response::IntoResponse for Admission {
    fn into_response(self) -> axum::response::Response {
        let content_type = [(hyper::header::CONTENT_TYPE, problem::PROBLEM_JSON)];
        let status = self.status();
        let headers = self.headers();
        let body = self.problem().to_string();
        let mut response = (status, headers, content_type, body).into_response();
        // Stops an outer layer from overwriting these headers.
        response.extensions_mut().insert(self);
        response
    }
}
