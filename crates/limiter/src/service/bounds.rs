//! Size limits for requests. The limiter does not enforce them, so validate untrusted input before calling it.

use std::ops::RangeInclusive;

use tidegate_core::store::MAX_COUNT;

/// The maximum number of attributes of one request.
pub const MAX_ATTRIBUTES: usize = 32;
/// The longest name of an attribute, in bytes.
pub const MAX_NAME_BYTES: usize = 64;
/// The longest value of an attribute, in bytes: as long as the longest head of a request in HTTP. So a gateway can pass
/// on any path and any token, and each endpoint accepts the same callers.
pub const MAX_VALUE_BYTES: usize = 64 << 10;
/// The largest cost of one check: 2^53 - 1.
pub const MAX_COST: u64 = MAX_COUNT;
/// The maximum number of units that one request has a cost in.
pub const MAX_COSTS: usize = 16;
/// The maximum number of subjects of one check.
#[doc(hidden)]
pub const MAX_SUBJECTS: usize = 256;
/// The maximum number of checks of one batch.
pub const MAX_CHECKS: usize = 1000;
/// The longest idempotency key, in bytes.
pub const MAX_IDEMPOTENCY_KEY_BYTES: usize = 255;
/// How long a charge may be reserved, in milliseconds: up to a day.
pub const RESERVE_MILLIS: RangeInclusive<u64> = 1..=86_400_000;

/// Whether a check may have this `cost`.
#[doc(hidden)]
pub fn is_cost(cost: u64) -> bool {
    cost <= MAX_COST
}

/// The error message for an invalid cost.
#[doc(hidden)]
pub const COST_EXPECTED: &str = "expected a whole number from 0 to 9007199254740991";

/// What is wrong with an attribute's name, if anything.
#[doc(hidden)]
pub fn name_error(name: &str) -> Option<&'static str> {
    match name.len() {
        0 => Some("an attribute's name must not be empty"),
        1..=MAX_NAME_BYTES => None,
        _ => Some("an attribute's name has at most 64 bytes"),
    }
}

/// What is wrong with an attribute's value, if anything.
#[doc(hidden)]
pub fn value_error(value: &str) -> Option<&'static str> {
    (value.len() > MAX_VALUE_BYTES).then_some("an attribute's value has at most 65536 bytes")
}
