//! Quotas that a tier or an override changes.

use alloc::{boxed::Box, vec::Vec};

use super::{Algorithm, Limit, OnStoreFailure};
use tidegate_model::{
    algorithm::{Bucket, sliding_log::MAX_QUOTA as MAX_LOG_QUOTA},
    amount::MAX_HOLDS,
};

/// How a tier or an override changes one of its policy's limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Adjustment {
    /// Use the adjusted limit at this index among all of the policy's limits.
    Quota(u32),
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

/// The tier and quotas that a row or a run-time override assigns to a caller.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Terms {
    pub(super) quotas: Adjustments,
    /// An index into the policy's tiers.
    pub(super) tier: Option<usize>,
}

/// A tier: other quotas for requests whose attribute `tier` has this value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tier {
    /// The value of the attribute.
    pub name: Box<str>,
    /// The quotas that it changes.
    pub quotas: Adjustments,
    /// The positions of the limits that its callers may exceed, in ascending order.
    pub overage: Box<[usize]>,
    /// How its checks are decided while the store is unavailable, if not as the policy says.
    pub on_store_failure: Option<OnStoreFailure>,
}

/// A limit with the quota of a tier or an override.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AdjustedLimit {
    pub(super) limit: Limit,
    /// The tier; empty for overrides.
    pub(super) tier: Box<str>,
}

/// A quota that a limit's algorithm cannot count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum QuotaError {
    /// Too many log entries.
    #[error(
        "is more than a sliding-log can store, {MAX_LOG_QUOTA}: write algorithm = \"sliding-window\", which has no such bound"
    )]
    SlidingLog,
    /// Too many concurrent requests.
    #[error(
        "is more requests at a time than a record can store, {MAX_HOLDS}: use a key with more attributes"
    )]
    Concurrency,
    /// The bucket's level would exceed the integers that every store represents exactly.
    #[error(
        "a bucket of {burst} cannot be counted exactly with this quota: make it smaller or rounder"
    )]
    InexactBucket {
        /// The capacity, scaled to the quota.
        burst: u64,
    },
}

impl Algorithm {
    /// Checks that the algorithm supports `quota`.
    pub(super) fn check_quota(self, quota: u64) -> Result<(), QuotaError> {
        match self {
            Self::SlidingLog if quota > MAX_LOG_QUOTA => Err(QuotaError::SlidingLog),
            Self::Concurrency if quota > MAX_HOLDS as u64 => Err(QuotaError::Concurrency),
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
    /// Returns this limit with a different quota, scaling a bucket's burst proportionally. A quota of 0 denies every
    /// request. Fails if the algorithm does not support the quota.
    pub fn with_quota(&self, quota: u64) -> Result<Self, QuotaError> {
        self.with_quota_and_burst(quota, None)
    }

    /// Like [`with_quota`](Self::with_quota), but a bucket gets `burst` if there is one.
    pub(super) fn with_quota_and_burst(
        &self,
        quota: u64,
        burst: Option<u64>,
    ) -> Result<Self, QuotaError> {
        Ok(Self { quota, algorithm: self.algorithm_for(quota, burst)?, ..self.clone() })
    }

    /// The limit's algorithm, sized for another quota.
    pub(super) fn algorithm_for(
        &self,
        quota: u64,
        burst: Option<u64>,
    ) -> Result<Algorithm, QuotaError> {
        self.algorithm.check_quota(quota)?;
        let adjusted = |bucket: Bucket| {
            if quota == 0 {
                // Keep the rate so that existing usage continues to drain.
                return Ok(Bucket { capacity: 0, ..bucket });
            }
            let scaled = u128::from(bucket.capacity) * u128::from(quota) / u128::from(self.quota);
            let burst = burst.unwrap_or_else(|| u64::try_from(scaled).unwrap_or(u64::MAX).max(1));
            let new = Bucket::new(quota, self.window, burst);
            let new = new.map(|new| Bucket { shapes: bucket.shapes, ..new });
            new.ok_or(QuotaError::InexactBucket { burst })
        };
        Ok(match self.algorithm {
            Algorithm::TokenBucket(bucket) => Algorithm::TokenBucket(adjusted(bucket)?),
            Algorithm::LeakyBucket(bucket) => Algorithm::LeakyBucket(adjusted(bucket)?),
            Algorithm::FixedWindow
            | Algorithm::SlidingWindow
            | Algorithm::SlidingLog
            | Algorithm::Concurrency => self.algorithm,
        })
    }
}
