//! Quantities that a tier or an override changes.

use alloc::{boxed::Box, vec::Vec};

use super::{Algorithm, Limit};
use tidegate_model::{
    algorithm::{Bucket, sliding_log::QUANTITY_MAX as LOG_QUANTITY_MAX},
    amount::HOLDS_MAX,
};

/// How a tier or an override changes one of its policy's limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Adjustment {
    /// The limit has another quantity: the one at this position among all limits of the policy.
    Quantity(u32),
    /// The limit does not apply.
    Unlimited,
}

/// The limits that a tier or an override changes: their positions in the policy, and how.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Adjustments(Box<[(u8, Adjustment)]>);

impl Adjustments {
    /// The changes of these limits.
    pub(super) fn new(changes: Vec<(u8, Adjustment)>) -> Self {
        Self(changes.into())
    }

    /// How a limit is changed; `None` if it stays as it is.
    pub fn of(&self, limit: usize) -> Option<Adjustment> {
        self.0.iter().find(|(changed, _)| usize::from(*changed) == limit).map(|(_, to)| *to)
    }
}

/// A tier: other quantities for requests whose attribute `tier` has this value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tier {
    /// The value of the attribute.
    pub name: Box<str>,
    /// The quantities that it changes.
    pub quantities: Adjustments,
}

/// A limit with the quantity of a tier or an override.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AdjustedLimit {
    pub(super) limit: Limit,
    /// The tier; empty for overrides.
    pub(super) tier: Box<str>,
}

/// A quantity that a limit's algorithm cannot count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum QuantityError {
    /// Too many log entries.
    #[error(
        "is more than a sliding-log can store, {LOG_QUANTITY_MAX}: write algorithm = \"sliding-window\", which has no such bound"
    )]
    SlidingLog,
    /// Too many concurrent requests.
    #[error(
        "is more requests at a time than a record can store, {HOLDS_MAX}: use a key with more attributes"
    )]
    Concurrency,
    /// The bucket's level would exceed the integers that every store represents exactly.
    #[error(
        "a bucket of {burst} cannot be counted exactly with this quantity: make it smaller or rounder"
    )]
    InexactBucket {
        /// The capacity, scaled to the quantity.
        burst: u64,
    },
}

impl Algorithm {
    /// Checks a quantity against what the algorithm can count. Returns what is wrong, and what to write instead.
    pub(super) fn check_quantity(self, quantity: u64) -> Result<(), QuantityError> {
        match self {
            Self::SlidingLog if quantity > LOG_QUANTITY_MAX => Err(QuantityError::SlidingLog),
            Self::Concurrency if quantity > HOLDS_MAX as u64 => Err(QuantityError::Concurrency),
            Self::FixedWindow
            | Self::SlidingWindow
            | Self::SlidingLog
            | Self::TokenBucket(_)
            | Self::LeakyBucket(_)
            | Self::Concurrency => Ok(()),
        }
    }
}

impl Limit {
    /// This limit with another quantity; 0 refuses every request. The burst of a bucket keeps its ratio to the quantity.
    /// Returns what is wrong if the algorithm cannot count this quantity.
    pub fn with_quantity(&self, quantity: u64) -> Result<Self, QuantityError> {
        self.algorithm.check_quantity(quantity)?;
        let adjusted = |bucket: Bucket| {
            if quantity == 0 {
                // Nothing fits. The rate stays, so that what was used goes on draining.
                return Ok(Bucket { capacity: 0, ..bucket });
            }
            let burst =
                u128::from(bucket.capacity) * u128::from(quantity) / u128::from(self.quantity);
            let burst = u64::try_from(burst).unwrap_or(u64::MAX).max(1);
            let new = Bucket::new(quantity, self.window, burst);
            let new = new.map(|new| Bucket { shapes: bucket.shapes, ..new });
            new.ok_or(QuantityError::InexactBucket { burst })
        };
        let algorithm = match self.algorithm {
            Algorithm::TokenBucket(bucket) => Algorithm::TokenBucket(adjusted(bucket)?),
            Algorithm::LeakyBucket(bucket) => Algorithm::LeakyBucket(adjusted(bucket)?),
            Algorithm::FixedWindow
            | Algorithm::SlidingWindow
            | Algorithm::SlidingLog
            | Algorithm::Concurrency => self.algorithm,
        };
        Ok(Self { quantity, algorithm, ..self.clone() })
    }
}
