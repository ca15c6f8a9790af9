//! OpenAPI schemas for the parts of the API that no serde type reads or writes.
//!
//! Checks go through the zero-copy parser in [`json`](super::json), which reports all invalid fields at once.
//! `tests/schemas.rs` verifies that it knows the fields declared here.

#![allow(dead_code, reason = "these types exist only for their schemas")]

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::{
    json::{LimitObject, UnitCosts},
    response::CheckResponse,
};

/// Up to 32 strings that policies match on and count callers by.
#[derive(Deserialize, ToSchema)]
struct Attributes(BTreeMap<String, String>);

/// A request to check, or usage to report.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Check {
    attributes: Attributes,
    /// The units to charge. A cost of 0 passes as long as one unit is left.
    #[schema(required = false, default = 1, maximum = 9007199254740991_u64)]
    cost: u64,
    #[schema(required = false)]
    costs: UnitCosts,
    /// [Per-request limits](http-behaviour.md#per-request-limits).
    #[schema(required = false, max_items = 16)]
    limits: Vec<LimitObject>,
    /// Frees the check's `concurrency` slots after this many milliseconds, unless a settlement with `"final":false`
    /// renews them. By default, and at most, they last for their limit's `window`.
    #[schema(required = false, minimum = 1000, maximum = 86400000)]
    slot_ttl_ms: u64,
}

/// A check within a batch.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct BatchCheck {
    attributes: Attributes,
    #[schema(required = false, default = 1, maximum = 9007199254740991_u64)]
    cost: u64,
    #[schema(required = false)]
    costs: UnitCosts,
    #[schema(required = false, minimum = 1000, maximum = 86400000)]
    slot_ttl_ms: u64,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Batch {
    #[schema(min_items = 1, max_items = 1000)]
    checks: Vec<BatchCheck>,
}

#[derive(Serialize, ToSchema)]
pub(super) struct BatchResponse<'a> {
    /// The decision on each check, in order.
    pub(super) results: Vec<CheckResponse<'a>>,
}

/// A check whose charge is settled later.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Reserve {
    attributes: Attributes,
    /// The estimated cost.
    #[schema(required = false, default = 1, maximum = 9007199254740991_u64)]
    cost: u64,
    /// How long the reservation lasts.
    #[schema(minimum = 1, maximum = 86400000)]
    ttl_ms: u64,
    #[schema(required = false)]
    on_expiry: OnExpiry,
    #[schema(required = false)]
    costs: UnitCosts,
    /// [Per-request limits](http-behaviour.md#per-request-limits).
    #[schema(required = false, max_items = 16)]
    limits: Vec<LimitObject>,
}

/// What happens to a reservation that is not settled in time. Defaults to `refund`.
#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum OnExpiry {
    Refund,
    Charge,
}

/// A refund of a check that has no reservation.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct CheckRefund {
    attributes: Attributes,
    /// The amount to refund.
    #[schema(required = false, default = 1, maximum = 9007199254740991_u64)]
    cost: u64,
    /// [Per-request limits](http-behaviour.md#per-request-limits).
    #[schema(required = false, max_items = 16)]
    limits: Vec<LimitObject>,
    /// The `window_id` of a limit in the check's response.
    #[schema(maximum = 9007199254740991_u64)]
    window_id: u64,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct AttributeQuery {
    /// Each query parameter is an attribute, as in `api_key=k&route=/x`.
    #[param(style = Form, explode, example = json!({"api_key": "k"}))]
    attributes: Option<BTreeMap<String, String>>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub(super) struct IdempotencyKey {
    /// A repeated request [is charged once](http-behaviour.md#idempotency-key).
    #[param(rename = "Idempotency-Key", required = false, min_length = 1, max_length = 255)]
    key: String,
}
