//! Size limits for requests. The limiter does not enforce them, so validate untrusted input before calling it.

use std::ops::RangeInclusive;

use tidegate_core::store::MAX_COUNT;

/// Maximum number of attributes per request.
pub const MAX_ATTRIBUTES: usize = 32;
/// Maximum attribute name length, in bytes.
pub const MAX_NAME_BYTES: usize = 64;
/// Maximum length of an attribute value, in bytes. Matches the HTTP request head limit, so a gateway can forward any
/// path or token and all endpoints accept the same callers.
pub const MAX_VALUE_BYTES: usize = 64 << 10;
/// The largest cost of one check: 2^53 - 1.
pub const MAX_COST: u64 = MAX_COUNT;
/// Maximum number of per-unit costs in a request.
pub const MAX_COSTS: usize = 16;
/// Maximum number of subjects per check.
#[doc(hidden)]
pub const MAX_SUBJECTS: usize = 256;
/// Maximum number of checks per batch.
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

/// Returns an error message if an attribute name is invalid.
#[doc(hidden)]
pub fn name_error(name: &str) -> Option<&'static str> {
    match name.len() {
        0 => Some("an attribute's name must not be empty"),
        1..=MAX_NAME_BYTES => None,
        _ => Some("an attribute's name has at most 64 bytes"),
    }
}

/// Returns an error message if an attribute value is invalid.
#[doc(hidden)]
pub fn value_error(value: &str) -> Option<&'static str> {
    (value.len() > MAX_VALUE_BYTES).then_some("an attribute's value has at most 65536 bytes")
}
