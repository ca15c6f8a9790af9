//! Requests to a node's HTTP API.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use hyper::header::HeaderValue;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde_json::json;

use crate::{charge::Charge, error::Error, random::random};

/// The longest body that a node reads, in bytes.
pub(crate) const MAX_BODY_BYTES: usize = 16 << 10;
const MAX_BATCH_BYTES: usize = 1 << 20;

/// How to handle a reservation that expires before it is settled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum OnExpiry {
    /// Refund the unsettled units.
    Refund,
    /// Charge the full reservation.
    Charge,
}

/// Options for a reservation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
#[non_exhaustive]
pub struct ReserveOptions {
    /// How long it survives without a renewal, 1 ms to 24 h. An open reservation renews itself
    /// every third of this time, or of a `concurrency` limit's window if that is shorter.
    /// Default: 5 minutes.
    pub ttl: Duration,
    /// Sets whether an expired reservation is charged or refunded. Default: the estimate stays charged.
    pub on_expiry: OnExpiry,
}

impl ReserveOptions {
    /// Sets [`ttl`](field@Self::ttl).
    pub const fn ttl(self, ttl: Duration) -> Self {
        Self { ttl, ..self }
    }

    /// Sets [`on_expiry`](field@Self::on_expiry).
    pub const fn on_expiry(self, on_expiry: OnExpiry) -> Self {
        Self { on_expiry, ..self }
    }
}

impl Default for ReserveOptions {
    fn default() -> Self {
        Self { ttl: Duration::from_secs(300), on_expiry: OnExpiry::Charge }
    }
}

/// The usage of a reservation so far. Anything that has not been counted is absent.
#[derive(Debug, Clone, Default)]
pub(crate) struct CumulativeUsage {
    pub(crate) cost: Option<u64>,
    pub(crate) costs: BTreeMap<String, u64>,
}

/// A node endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Endpoint {
    Check,
    /// `POST /v1/check/lines`, with this many checks.
    Lines(u32),
    /// `POST /v1/deliver`, for this many equal checks.
    Deliver {
        count: u64,
        status: Option<u16>,
    },
    /// Any other `POST`, by its path after `/v1/`.
    Post(&'static str),
    /// `GET /v1/usage`, with this query.
    Usage(String),
    /// `GET /healthz`.
    Health,
}

impl Endpoint {
    /// Whether it asks for admission, rather than recording or reading usage.
    pub(crate) fn is_admission(&self) -> bool {
        matches!(self, Self::Check | Self::Lines(_) | Self::Post("check/batch" | "reserve"))
    }
}

/// Lets a node recognize the retry of a check, so that it is not billed twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Attempt {
    pub(crate) id: u64,
    /// Set once a node may have started the check: the index that its first line had in the first attempt.
    pub(crate) retry: Option<u8>,
}

impl Attempt {
    pub(crate) fn first() -> Self {
        Self { id: random(), retry: None }
    }

    /// The next attempt for this one's lines from `line` on.
    pub(crate) fn retried_from(self, line: u8) -> Self {
        Self { retry: Some(self.retry.unwrap_or(0) + line), ..self }
    }
}

/// A request that can be sent to any node.
#[derive(Debug, Clone)]
pub(crate) struct Call {
    pub(crate) endpoint: Endpoint,
    pub(crate) body: Bytes,
    pub(crate) idempotency_key: Option<HeaderValue>,
    pub(crate) traceparent: Option<HeaderValue>,
    pub(crate) request_id: Option<HeaderValue>,
    /// Only checks have one.
    pub(crate) attempt: Option<Attempt>,
}

/// A charge with further fields.
#[derive(Serialize)]
struct ChargeWith<'a> {
    #[serde(flatten)]
    charge: Charge<'a>,
    #[serde(flatten)]
    more: serde_json::Value,
}

impl Call {
    pub(crate) const fn new(endpoint: Endpoint, body: Bytes) -> Self {
        Self {
            endpoint,
            body,
            idempotency_key: None,
            traceparent: None,
            request_id: None,
            attempt: None,
        }
    }

    pub(crate) fn check(charge: Charge<'_>) -> Result<Self, Error> {
        Self::post(Endpoint::Check, &charge, charge.idempotency_key)
            .map(|call| call.in_trace(charge))
    }

    pub(crate) fn deliver((check, status): (Bytes, Option<u16>), count: u64, key: u128) -> Self {
        let idempotency_key = HeaderValue::try_from(format!("{key:032x}")).ok();
        Self { idempotency_key, ..Self::new(Endpoint::Deliver { count, status }, check) }
    }

    pub(crate) fn batch(checks: &[Charge<'_>]) -> Result<Self, Error> {
        let body = BTreeMap::from([("checks", checks)]);
        // Pass the key through, so that the node rejects the batch with an explanation.
        let key = checks.iter().find_map(|charge| charge.idempotency_key);
        Self::post(Endpoint::Post("check/batch"), &body, key)
    }

    pub(crate) fn report(charge: Charge<'_>) -> Result<Self, Error> {
        Self::post(Endpoint::Post("report"), &charge, charge.idempotency_key)
            .map(|call| call.in_trace(charge))
    }

    pub(crate) fn reserve(charge: Charge<'_>, options: ReserveOptions) -> Result<Self, Error> {
        let ttl_ms = u64::try_from(options.ttl.as_millis()).unwrap_or(u64::MAX);
        let more = json!({ "on_expiry": options.on_expiry, "ttl_ms": ttl_ms });
        Self::post(Endpoint::Post("reserve"), &ChargeWith { charge, more }, charge.idempotency_key)
            .map(|call| call.in_trace(charge))
    }

    pub(crate) fn settle(
        reservation: &str,
        used: &CumulativeUsage,
        is_final: bool,
    ) -> Result<Self, Error> {
        let mut body =
            json!({ "reservation": reservation, "costs": used.costs, "final": is_final });
        if let Some(actual) = used.cost {
            body["actual"] = actual.into();
        }
        Self::post(Endpoint::Post("settle"), &body, None)
    }

    pub(crate) fn cancel(reservation: &str) -> Result<Self, Error> {
        Self::post(Endpoint::Post("refund"), &json!({ "reservation": reservation }), None)
    }

    pub(crate) fn redeem(receipt: &str, status: u16) -> Result<Self, Error> {
        Self::post(Endpoint::Post("refund"), &json!({ "receipt": receipt, "status": status }), None)
    }

    pub(crate) fn refund(charge: Charge<'_>, window: u64) -> Result<Self, Error> {
        let more = json!({ "window_id": window });
        Self::post(Endpoint::Post("refund"), &ChargeWith { charge, more }, charge.idempotency_key)
    }

    pub(crate) fn reset(
        attributes: &[(&str, &str)],
        limit: &str,
        policy: Option<&str>,
    ) -> Result<Self, Error> {
        let attributes: BTreeMap<_, _> = attributes.iter().copied().collect();
        let body = json!({ "attributes": attributes, "limit": limit, "policy": policy });
        Self::post(Endpoint::Post("reset"), &body, None)
    }

    pub(crate) fn usage(attributes: &[(&str, &str)]) -> Result<Self, Error> {
        let encoded = |text| utf8_percent_encode(text, NON_ALPHANUMERIC);
        let pairs =
            attributes.iter().map(|&(name, value)| format!("{}={}", encoded(name), encoded(value)));
        let query = pairs.collect::<Vec<_>>().join("&");
        check_length(query.len(), MAX_BODY_BYTES)?;
        Ok(Self::new(Endpoint::Usage(query), Bytes::new()))
    }

    pub(crate) const fn health() -> Self {
        Self::new(Endpoint::Health, Bytes::new())
    }

    /// Whether the call's trace is being recorded, which is the lowest bit of its flags.
    pub(crate) fn is_sampled(&self) -> bool {
        let flags = self.traceparent.as_ref().and_then(|header| header.as_bytes().last());
        flags.is_some_and(|digit| b"13579bdf".contains(digit))
    }

    fn in_trace(self, charge: Charge<'_>) -> Self {
        let header = |text: Option<&str>| HeaderValue::from_str(text?).ok();
        Self {
            traceparent: header(charge.traceparent),
            request_id: header(charge.request_id),
            ..self
        }
    }

    fn post(endpoint: Endpoint, body: &impl Serialize, key: Option<&str>) -> Result<Self, Error> {
        let body = serde_json::to_vec(body).expect("strings and numbers always become JSON");
        let is_batch = endpoint == Endpoint::Post("check/batch");
        check_length(body.len(), if is_batch { MAX_BATCH_BYTES } else { MAX_BODY_BYTES })?;
        let value = |key| {
            HeaderValue::from_str(key).map_err(|_| Error::InvalidIdempotencyKey(key.to_owned()))
        };
        let idempotency_key = key.map(value).transpose()?;
        Ok(Self { idempotency_key, ..Self::new(endpoint, body.into()) })
    }
}

/// Rejects oversized requests locally. A node may close the connection on one, which would look like an outage and
/// could fail open.
fn check_length(bytes: usize, max_bytes: usize) -> Result<(), Error> {
    if bytes > max_bytes { Err(Error::TooLong { bytes, max_bytes }) } else { Ok(()) }
}
