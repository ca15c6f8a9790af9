//! Why a call of the limiter fails. A protocol translates these errors, and may add what its clients can do.

use tidegate_core::{
    check::PlanError,
    engine::{CreditError, UpdateError},
};

/// Why a check fails. Nothing was charged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CheckError {
    /// The policies cannot be applied to the request.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// The idempotency key belongs to another request.
    #[error(
        "the idempotency key was already used for a different request, or the limits have changed since"
    )]
    IdempotencyMismatch,
    /// A check of a batch has an idempotency key. Its decision could not be repeated without the others'.
    #[error("a check of a batch cannot have an idempotency key")]
    IdempotencyKeyInBatch,
    /// The check has to wait for units of another region, and its request does not allow that.
    #[error("the check has to wait for units of another region: send it alone")]
    WouldWait,
}

/// Why a batch fails.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{} checks of the batch failed", failed.len())]
pub struct BatchError {
    /// The checks that failed; at least one.
    pub failed: Vec<FailedCheck>,
}

/// A check of a batch that failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedCheck {
    /// Its index in the batch, from 0 on.
    pub index: usize,
    /// Why it failed.
    pub error: CheckError,
}

/// Why a report, a settlement or a refund fails.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SettleError {
    /// The policies cannot be applied to the report or the settlement.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// The node has no room to queue or to count it; a later retry may help.
    #[error("this node has no room for it")]
    Full,
    /// The reservation or the window is unknown.
    #[error(
        "there is no such reservation or window in this region: it has expired, or never existed"
    )]
    NotFound,
    /// The idempotency key belongs to another request.
    #[error("the idempotency key was already used for a different request")]
    IdempotencyMismatch,
    /// The store did not respond, and may have carried out the refund. Without an idempotency key, a retry may refund
    /// twice.
    #[error("the region's store does not answer, and may have refunded it or not")]
    Uncertain,
    /// The store did not respond; a retry is safe.
    #[error("the region's store does not answer")]
    StoreUnavailable,
}

impl From<UpdateError> for SettleError {
    fn from(error: UpdateError) -> Self {
        match error {
            UpdateError::Expired => Self::NotFound,
            UpdateError::IdempotencyMismatch => Self::IdempotencyMismatch,
            UpdateError::Full => Self::Full,
        }
    }
}

/// Why a credit or a reset fails.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AdjustmentError {
    /// The credit was rejected, or the store did not confirm it.
    #[error(transparent)]
    Credit(#[from] CreditError),
    /// Too many resets wait for other regions. Nothing was done.
    #[error("too many resets wait for other regions: try again in a moment")]
    Full,
    /// The store has not confirmed the reset; a retry is safe.
    #[error("the region's store does not answer, or may have lost counts: try again in a moment")]
    NotReset,
}

/// Why usage cannot be reported.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UsageError {
    /// The policies cannot be applied to the request.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// The store did not respond; a later retry may help. The store's own error is only logged, since it may name hosts,
    /// users and keys.
    #[error("the {store} store of this region {reason}")]
    StoreUnavailable {
        /// The kind of the store.
        store: &'static str,
        /// What is wrong with it, as the end of a sentence that begins with the store.
        reason: &'static str,
    },
}
