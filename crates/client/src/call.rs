//! The requests that a node understands.

use std::time::Duration;

use bytes::Bytes;
use hyper::header::HeaderValue;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Serialize, Serializer};
use serde_json::json;

use crate::error::Error;

/// The longest body that a node reads, in bytes.
const BODY_BYTES_MAX: usize = 16 << 10;
const BATCH_BYTES_MAX: usize = 1 << 20;

/// What becomes of a reservation that is not settled in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum OnExpiry {
    /// All of it is refunded.
    Refund,
    /// All of it stays charged.
    Charge,
}

/// The terms of a reservation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReserveOptions<'a> {
    /// How long it may be settled: 1 ms to 24 h.
    pub ttl: Duration,
    /// What happens after that.
    pub on_expiry: OnExpiry,
    /// With a key, it is safe to retry the reservation.
    pub idempotency_key: Option<&'a str>,
}

impl ReserveOptions<'_> {
    /// Terms without an idempotency key.
    pub const fn new(ttl: Duration, on_expiry: OnExpiry) -> Self {
        Self { ttl, on_expiry, idempotency_key: None }
    }
}

/// An endpoint of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Endpoint {
    Check,
    /// Any other `POST`, by its path after `/v1/`.
    Post(&'static str),
    /// `GET /v1/usage`, with this query.
    Usage(String),
}

/// A request that any node can receive.
#[derive(Debug, Clone)]
pub(crate) struct Call {
    pub(crate) endpoint: Endpoint,
    pub(crate) body: Bytes,
    pub(crate) idempotency_key: Option<HeaderValue>,
}

#[derive(Serialize)]
struct CheckBody<'a, More> {
    #[serde(serialize_with = "as_object")]
    attributes: &'a [(&'a str, &'a str)],
    cost: u64,
    #[serde(flatten)]
    more: More,
}

fn as_object<S: Serializer>(pairs: &[(&str, &str)], to: S) -> Result<S::Ok, S::Error> {
    to.collect_map(pairs.iter().copied())
}

impl Call {
    pub(crate) fn check(attributes: &[(&str, &str)], cost: u64) -> Result<Self, Error> {
        Self::post(Endpoint::Check, &CheckBody { attributes, cost, more: () }, BODY_BYTES_MAX)
    }

    pub(crate) fn batch(checks: &[(&[(&str, &str)], u64)]) -> Result<Self, Error> {
        #[derive(Serialize)]
        struct BatchBody<'a> {
            checks: Vec<CheckBody<'a, ()>>,
        }
        let checks =
            checks.iter().map(|&(attributes, cost)| CheckBody { attributes, cost, more: () });
        let body = BatchBody { checks: checks.collect() };
        Self::post(Endpoint::Post("check/batch"), &body, BATCH_BYTES_MAX)
    }

    pub(crate) fn reserve(
        attributes: &[(&str, &str)],
        cost: u64,
        options: ReserveOptions<'_>,
    ) -> Result<Self, Error> {
        let ttl_ms = u64::try_from(options.ttl.as_millis()).unwrap_or(u64::MAX);
        let more = json!({ "on_expiry": options.on_expiry, "ttl_ms": ttl_ms });
        let body = CheckBody { attributes, cost, more };
        Self::post(Endpoint::Post("reserve"), &body, BODY_BYTES_MAX)?
            .with_key(options.idempotency_key)
    }

    pub(crate) fn settle(reservation: &str, actual: u64) -> Result<Self, Error> {
        let body = json!({ "actual": actual, "reservation": reservation });
        Self::post(Endpoint::Post("settle"), &body, BODY_BYTES_MAX)
    }

    pub(crate) fn refund(
        attributes: &[(&str, &str)],
        cost: u64,
        label: u64,
    ) -> Result<Self, Error> {
        let more = json!({ "label": label });
        Self::post(Endpoint::Post("refund"), &CheckBody { attributes, cost, more }, BODY_BYTES_MAX)
    }

    pub(crate) fn usage(attributes: &[(&str, &str)]) -> Result<Self, Error> {
        let encoded = |text| utf8_percent_encode(text, NON_ALPHANUMERIC);
        let pairs =
            attributes.iter().map(|&(name, value)| format!("{}={}", encoded(name), encoded(value)));
        let query = pairs.collect::<Vec<_>>().join("&");
        check_length(query.len(), BODY_BYTES_MAX)?;
        Ok(Self { endpoint: Endpoint::Usage(query), body: Bytes::new(), idempotency_key: None })
    }

    /// Adds an idempotency key.
    pub(crate) fn with_key(self, key: Option<&str>) -> Result<Self, Error> {
        let value = |key| HeaderValue::from_str(key).map_err(|_| Error::BadName(key.to_owned()));
        Ok(Self { idempotency_key: key.map(value).transpose()?, ..self })
    }

    fn post(endpoint: Endpoint, body: &impl Serialize, bytes_max: usize) -> Result<Self, Error> {
        let body = serde_json::to_vec(body).expect("strings and numbers always become JSON");
        check_length(body.len(), bytes_max)?;
        Ok(Self { endpoint, body: body.into(), idempotency_key: None })
    }
}

/// A node may close the connection on a longer request. That would look like its failure, and could fail open.
fn check_length(bytes: usize, bytes_max: usize) -> Result<(), Error> {
    if bytes > bytes_max { Err(Error::TooLong { bytes, bytes_max }) } else { Ok(()) }
}
