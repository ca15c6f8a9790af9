//! Response types.

use bytes::Bytes;
use hyper::{
    HeaderMap,
    header::{HeaderName, RETRY_AFTER},
};
use serde::{Deserialize, de::DeserializeOwned};

use crate::error::Error;

pub(crate) const POLICY: HeaderName = HeaderName::from_static("ratelimit-policy");
pub(crate) const RATELIMIT: HeaderName = HeaderName::from_static("ratelimit");
pub(crate) const REMAINING: HeaderName = HeaderName::from_static("x-ratelimit-remaining");
/// The headers that a service passes on to its customers.
pub(crate) static RATE_LIMIT_HEADERS: [HeaderName; 6] = [
    POLICY,
    RATELIMIT,
    HeaderName::from_static("x-ratelimit-limit"),
    REMAINING,
    HeaderName::from_static("x-ratelimit-reset"),
    RETRY_AFTER,
];
/// The number of characters of an unrecognized response to include in the error.
const EXCERPT_CHARS: usize = 120;

/// The response to a check or a reservation.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Response {
    /// The HTTP status: 200 if the request is admitted, 429 if it is denied.
    pub status: u16,
    /// Whether the request is admitted.
    pub allowed: bool,
    /// The rate limit headers.
    pub headers: HeaderMap,
    /// The body of the response.
    pub decision: Decision,
    /// The body as it was received: JSON on one line.
    pub raw: Bytes,
}

impl Response {
    /// Whether the node has denied the request because of its store.
    pub(crate) fn is_store_failure(&self) -> bool {
        let reason = self.decision.reason.as_deref();
        !self.allowed
            && matches!(reason, Some("store_unavailable" | "store_recovering" | "overload"))
    }
}

/// The response body for a check or reservation.
///
/// `policy`, `limit`, `quota`, `remaining`, `reset_after_ms`, `retry_after_ms`, `consistency` and `staleness_ms`
/// describe a single limit: the exceeded limit with the longest wait if the request was denied, or the limit with the
/// smallest fraction of its quota remaining if it was allowed. They are `None` if no policy applies.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Decision {
    /// Whether the request is admitted.
    pub allowed: bool,
    /// The name of the limit's policy.
    pub policy: Option<String>,
    /// The name of the limit.
    pub limit: Option<String>,
    /// How many units the limit allows in one window.
    pub quota: Option<u64>,
    /// The cost of the request, in units.
    pub cost: u64,
    /// How many units are left now. In a bucket, this may be more than `quota`.
    pub remaining: Option<u64>,
    /// Milliseconds until the fixed window ends or, for other algorithms, until usage returns to zero.
    pub reset_after_ms: Option<u64>,
    /// Milliseconds until the same request would be allowed, assuming no other traffic.
    ///
    /// `None` if the limit was not exceeded, waiting will not help, or the decision depends on an unavailable store.
    pub retry_after_ms: Option<u64>,
    /// Why the request was denied, or decided without the store. Otherwise `None`.
    ///
    /// One of `limit`, `quota_elsewhere`, `cost_exceeds_limit`, `max_reserve`, `too_many_reservations`, `blocked`,
    /// `unknown_key`, `banned`, `store_recovering`, `store_unavailable` and `overload`.
    pub reason: Option<String>,
    /// Whether the request was allowed only because the exceeded limit is in shadow mode.
    pub shadow: bool,
    /// Whether the node decided without its store, by the policy's `on_store_failure`.
    pub degraded: bool,
    /// The consistency of a global limit: `eventual` or `strict`. `None` for a regional limit.
    pub consistency: Option<String>,
    /// The age of the oldest counts from another region, in milliseconds.
    ///
    /// `None` for a regional limit, and if a region has never sent any.
    pub staleness_ms: Option<u64>,
    /// Milliseconds to wait before processing the request.
    ///
    /// `None` if the request is denied, or if no limit has `shaper = true`.
    #[serde(default)]
    pub delay_ms: Option<u64>,
    /// All limits that apply, in the order of the policy file.
    pub limits: Vec<LimitStatus>,
    /// The token of a reservation, or of the slots that a check took in `concurrency` limits.
    ///
    /// `None` for other checks, a denied request, a request without a policy, and a slot that was granted without the store.
    #[serde(default)]
    pub reservation: Option<String>,
    /// Refunds the check if its response has a free status: see [`Client::finish`](crate::Client::finish). Never show it
    /// to the customer.
    #[serde(default)]
    pub receipt: Option<String>,
    /// Units that the reservation holds.
    #[serde(default)]
    pub reserved: Option<u64>,
}

/// The result of a refund.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Settlement {
    /// Always true.
    pub settled: bool,
    /// The part of the `cost` that was not refunded.
    pub charged: u64,
}

/// The result of one limit.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct LimitStatus {
    /// The name of the limit's policy.
    pub policy: String,
    /// The name of the limit.
    pub name: String,
    /// How many units the limit allows in one window.
    pub quota: u64,
    /// The length of the current window, in milliseconds. Days, weeks and months differ.
    pub window_ms: u64,
    /// The window ID to pass to [`Client::refund`](crate::Client::refund).
    pub window_id: u64,
    /// `fixed-window`, `sliding-window`, `sliding-log`, `token-bucket`, `leaky-bucket` or `concurrency`.
    pub algorithm: String,
    /// The unit that it counts, such as `tokens`. `None` if it counts `cost`.
    #[serde(default)]
    pub unit: Option<String>,
    /// Where usage is counted: `region` or `global`.
    pub scope: String,
    /// The consistency of a global limit: `eventual` or `strict`. `None` for a regional limit.
    pub consistency: Option<String>,
    /// Whether this limit allowed the request.
    pub allowed: bool,
    /// The usage after this request, net of refunds.
    ///
    /// Covers all regions for a global limit, and the local region otherwise.
    pub used: u64,
    /// How many units are left now. In a bucket, this may be more than `quota`.
    pub remaining: u64,
    /// Whether the caller's tier may exceed the quota. `remaining` then counts the included units.
    #[serde(default)]
    pub overage: bool,
    /// Milliseconds until the fixed window ends or, for other algorithms, until usage returns to zero.
    pub reset_after_ms: u64,
    /// Milliseconds until the same request would be allowed, assuming no other traffic.
    ///
    /// `None` if the limit was not exceeded, waiting will not help, or the decision depends on an unavailable store.
    pub retry_after_ms: Option<u64>,
    /// The age of the oldest counts from another region, in milliseconds.
    ///
    /// `None` for a regional limit, and if a region has never sent any.
    pub staleness_ms: Option<u64>,
    /// How long this limit delays the request, in milliseconds.
    ///
    /// `None` if the request is denied, or if the limit has no `shaper = true`.
    #[serde(default)]
    pub delay_ms: Option<u64>,
}

/// The response to a batch.
#[derive(Deserialize)]
pub(crate) struct BatchResponse {
    pub(crate) results: Vec<Decision>,
}

/// The response that a call expects.
pub(crate) trait FromHttp: Sized + Send + 'static {
    /// Returns `None` if the response is not of this type.
    fn read(http: &hyper::Response<Bytes>) -> Option<Self>;

    fn read_or_error(node: &str, http: hyper::Response<Bytes>) -> Result<Self, Error> {
        let status = http.status().as_u16();
        Self::read(&http).ok_or_else(|| match serde_json::from_slice(http.body()) {
            Ok(problem) if status >= 400 => Error::Rejected(problem),
            _ => {
                let text = String::from_utf8_lossy(http.body());
                let excerpt = text.chars().take(EXCERPT_CHARS).collect();
                Error::InvalidResponse { url: node.to_owned(), status, excerpt }
            }
        })
    }
}

impl<T: DeserializeOwned + Send + 'static> FromHttp for T {
    fn read(http: &hyper::Response<Bytes>) -> Option<Self> {
        serde_json::from_slice(http.body()).ok().filter(|_| http.status() == 200)
    }
}

impl FromHttp for Response {
    fn read(http: &hyper::Response<Bytes>) -> Option<Self> {
        let status = http.status().as_u16();
        let raw = http.body().clone();
        let decision: Decision = serde_json::from_str(str::from_utf8(&raw).ok()?).ok()?;
        let header = |name: &HeaderName| Some((name.clone(), http.headers().get(name)?.clone()));
        let headers = RATE_LIMIT_HEADERS.iter().filter_map(header).collect();
        let response = Self { status, allowed: decision.allowed, headers, decision, raw };
        matches!(status, 200 | 429).then_some(response)
    }
}
