//! The caller and cost of a request.

use std::sync::OnceLock;

use bytes::Bytes;
use serde::{Serialize, Serializer};

/// A check that failed open, and that no node can have started.
#[derive(Debug)]
pub(crate) struct UnsentCheck {
    pub(crate) body: Bytes,
    pub(crate) units: u64,
}

/// The caller and the costs of a check, a reservation or a report.
///
/// ```
/// use tidegate_client::Charge;
///
/// let charge = Charge::new(&[("api_key", "k")]).costs(&[("tokens", 800)]).idempotency_key("order-7");
/// ```
///
/// Methods that take a charge also accept an array of attributes, with a cost of 1.
#[derive(Debug, Clone, Copy, Serialize)]
#[must_use]
pub struct Charge<'a> {
    #[serde(serialize_with = "as_object")]
    pub(crate) attributes: &'a [(&'a str, &'a str)],
    pub(crate) cost: u64,
    #[serde(serialize_with = "as_object", skip_serializing_if = "<[_]>::is_empty")]
    pub(crate) costs: &'a [(&'a str, u64)],
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    pub(crate) limits: &'a [CustomLimit<'a>],
    /// Set by the layer, which renews its slots.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) slot_ttl_ms: Option<u64>,
    /// Takes the check if it fails open, so that the layer can deliver it with its response's status.
    #[serde(skip)]
    pub(crate) unsent: Option<&'a OnceLock<UnsentCheck>>,
    #[serde(skip)]
    pub(crate) idempotency_key: Option<&'a str>,
    #[serde(skip)]
    pub(crate) traceparent: Option<&'a str>,
    #[serde(skip)]
    pub(crate) request_id: Option<&'a str>,
}

/// A limit supplied with the request. Requires the [token](crate::ClientBuilder::token) and a policy with
/// `request_limits = true`.
#[derive(Debug, Clone, Copy, Default, Serialize)]
#[must_use]
#[non_exhaustive]
pub struct CustomLimit<'a> {
    /// The name of one of the policy's limits, or a new name.
    pub name: &'a str,
    /// How many units it allows in one window. 0 blocks the caller.
    pub quota: u64,
    /// The window, such as `1m` or `month`. Required for a new limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub window: Option<&'a str>,
    /// The algorithm, such as `token-bucket`. Defaults to that of the policy's limit, or `fixed-window`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub algorithm: Option<&'a str>,
    /// `global` or `region`. A new limit is global by default, if its algorithm supports that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scope: Option<&'a str>,
    /// How long a caller who exceeds a new limit is denied, from `1ms` to `400d`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ban: Option<&'a str>,
    /// The bucket size, in units.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub burst: Option<u64>,
    /// The name of the policy. Required if it would otherwise be ambiguous.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<&'a str>,
}

impl<'a> CustomLimit<'a> {
    /// Creates a limit of `quota` units per window, 0 to 2^53 - 1.
    ///
    /// ```
    /// use tidegate_client::{Charge, CustomLimit};
    ///
    /// let limits = [CustomLimit::new("exports", 10).window("1h")];
    /// let charge = Charge::new(&[("api_key", "k")]).limits(&limits);
    /// ```
    pub fn new(name: &'a str, quota: u64) -> Self {
        Self { name, quota, ..Self::default() }
    }

    /// Sets [`window`](field@Self::window).
    pub fn window(self, window: impl Into<Option<&'a str>>) -> Self {
        Self { window: window.into(), ..self }
    }

    /// Sets [`algorithm`](field@Self::algorithm).
    pub fn algorithm(self, algorithm: impl Into<Option<&'a str>>) -> Self {
        Self { algorithm: algorithm.into(), ..self }
    }

    /// Sets [`scope`](field@Self::scope).
    pub fn scope(self, scope: impl Into<Option<&'a str>>) -> Self {
        Self { scope: scope.into(), ..self }
    }

    /// Sets [`ban`](field@Self::ban).
    pub fn ban(self, ban: impl Into<Option<&'a str>>) -> Self {
        Self { ban: ban.into(), ..self }
    }

    /// Sets [`policy`](field@Self::policy).
    pub fn policy(self, policy: impl Into<Option<&'a str>>) -> Self {
        Self { policy: policy.into(), ..self }
    }

    /// Sets [`burst`](field@Self::burst).
    pub fn burst(self, burst: impl Into<Option<u64>>) -> Self {
        Self { burst: burst.into(), ..self }
    }
}

impl<'a> Charge<'a> {
    /// Creates a charge with a cost of 1. `attributes` holds up to 32 name-value pairs with unique names.
    pub const fn new(attributes: &'a [(&'a str, &'a str)]) -> Self {
        Self {
            attributes,
            cost: 1,
            costs: &[],
            limits: &[],
            slot_ttl_ms: None,
            idempotency_key: None,
            traceparent: None,
            request_id: None,
            unsent: None,
        }
    }

    /// Sets the cost for limits without a unit, from 0 to 2^53 - 1.
    pub const fn cost(self, cost: u64) -> Self {
        Self { cost, ..self }
    }

    /// Sets the cost for each named unit. Omitted units cost 0.
    pub const fn costs(self, costs: &'a [(&'a str, u64)]) -> Self {
        Self { costs, ..self }
    }

    /// Sets custom limits for this caller. Send the same limits with every request.
    pub const fn limits(self, limits: &'a [CustomLimit<'a>]) -> Self {
        Self { limits, ..self }
    }

    /// Makes the request safe to retry on any node in the region: it is charged once, and retries receive the original
    /// response.
    ///
    /// Keys are 1 to 255 printable ASCII characters and are retained for an hour by default.
    pub const fn idempotency_key(self, key: &'a str) -> Self {
        Self { idempotency_key: Some(key), ..self }
    }

    /// Makes a check, reservation or report join the trace of a W3C `traceparent` header. A malformed value is ignored.
    ///
    /// The [active span](crate::ClientBuilder::active_span) takes precedence. Checks in a sampled trace are not
    /// batched, because an HTTP request can belong to only one trace.
    pub fn traceparent(self, header: impl Into<Option<&'a str>>) -> Self {
        // An end user's header must not be able to make the call fail, and so fail open.
        Self { traceparent: header.into().filter(|text| is_traceparent(text)), ..self }
    }

    /// Sets the ID of the application's request, which becomes `request.id` in the node's span.
    ///
    /// It is ignored unless it has 1 to 128 letters, digits or characters of `-_.:/+=@`. Batched checks do not send it.
    pub fn request_id(self, id: impl Into<Option<&'a str>>) -> Self {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:/+=@".contains(&byte);
        let is_valid = |id: &&str| (1..=128).contains(&id.len()) && id.bytes().all(is_plain);
        Self { request_id: id.into().filter(is_valid), ..self }
    }

    /// The sum of all its costs, for the log.
    pub(crate) fn units(&self) -> u64 {
        self.costs.iter().fold(self.cost, |sum, (_, cost)| sum.saturating_add(*cost))
    }

    /// Whether this charge can be served from a lease. A zero-cost check reads the remaining quota, so it must go to a
    /// node.
    pub(crate) const fn can_be_leased(&self) -> bool {
        self.cost > 0
            && self.costs.is_empty()
            && self.limits.is_empty()
            && self.idempotency_key.is_none()
    }
}

impl<'a, const N: usize> From<&'a [(&'a str, &'a str); N]> for Charge<'a> {
    fn from(attributes: &'a [(&'a str, &'a str); N]) -> Self {
        Self::new(attributes)
    }
}

pub(crate) fn is_traceparent(text: &str) -> bool {
    text.split('-').map(str::len).eq([2, 32, 16, 2])
        && text.bytes().all(|byte| matches!(byte, b'-' | b'0'..=b'9' | b'a'..=b'f'))
}

fn as_object<S: Serializer>(pairs: &[(&str, impl Serialize)], to: S) -> Result<S::Ok, S::Error> {
    to.collect_map(pairs.iter().map(|(name, value)| (name, value)))
}
