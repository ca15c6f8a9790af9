//! Errors returned by limiter calls. Protocol layers translate them and may add advice for their clients.

use tidegate_core::{
    check::PlanError,
    engine::{CreditError, UpdateError},
};

/// An error from a check. Nothing was charged.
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
    /// A batched check has an idempotency key. Its decision could not be replayed independently of the batch.
    #[error("a check in a batch cannot have an idempotency key")]
    IdempotencyKeyInBatch,
    /// The check needs a transfer from another region, but the request does not allow waiting.
    #[error("the check has to wait for units from another region: send it alone")]
    WouldWait,
}

/// An error from a batch of checks.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{} checks of the batch failed", failed.len())]
pub struct BatchError {
    /// The checks that failed; at least one.
    pub failed: Vec<FailedCheck>,
}

/// A failed check within a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedCheck {
    /// The check's zero-based index in the batch.
    pub index: usize,
    /// The cause of the failure.
    pub error: CheckError,
}

/// An error from a report, settlement or refund.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SettleError {
    /// The policies cannot be applied to the report or the settlement.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// An anonymous refund would lower billed usage. Nothing was refunded.
    #[error("a refund of billed usage needs a credential")]
    Billed,
    /// The node has no capacity to queue or count the update. Retry later.
    #[error("this node is at capacity")]
    Full,
    /// Only a trusted service may settle this much. Nothing was changed.
    #[error(
        "the usage exceeds {max}, the most that this reservation allows without the service token"
    )]
    TooLarge {
        /// The unit of that usage, or `None` for limits without one.
        unit: Option<String>,
        /// The largest amount that would be accepted.
        max: u64,
    },
    /// The reservation or the window is unknown.
    #[error(
        "there is no such reservation or window in this region: it has expired, never existed, or was signed with a \
         secret that has been removed"
    )]
    NotFound,
    /// The idempotency key belongs to another request.
    #[error("the idempotency key was already used for a different request")]
    IdempotencyMismatch,
    /// The store did not respond; a retry is safe.
    #[error("the region's store did not respond")]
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

/// An error from a credit or reset.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AdjustmentError {
    /// The limit needs a billing date, and the caller has none. Nothing was changed.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// The credit was rejected, or the store did not confirm it.
    #[error(transparent)]
    Credit(#[from] CreditError),
    /// Too many resets are queued for other regions. Nothing was changed.
    #[error("too many resets are queued for other regions: try again in a moment")]
    Full,
    /// The store has not confirmed the reset; a retry is safe.
    #[error("the region's store did not respond, or may have lost counts: try again in a moment")]
    NotReset,
}

/// An error from reading usage.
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
        /// A phrase describing the failure, which follows the store's name in the message.
        reason: &'static str,
    },
}
