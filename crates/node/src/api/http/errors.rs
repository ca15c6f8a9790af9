//! What errors of the service are in HTTP: a status, a field, and a text for the client.

use axum::http::StatusCode;
use tidegate_core::check::PlanError;

use crate::{
    api::listener::problem::{FieldErrors, HttpProblem},
    service::{BatchError, CheckError, SettleError, UsageError},
};

impl From<PlanError> for HttpProblem {
    fn from(error: PlanError) -> Self {
        match error {
            PlanError::RequestLimit(error) => {
                Self::field(format!("limits[{}].{}", error.index, error.field), error.message)
            }
            PlanError::TooManyLimits { .. }
            | PlanError::TooManyInCall
            | PlanError::TooLongToMatch
            | PlanError::ReportOfPlaces { .. } => Self::field("attributes", error.to_string()),
        }
    }
}

impl From<CheckError> for HttpProblem {
    fn from(error: CheckError) -> Self {
        match error {
            CheckError::Plan(error) => error.into(),
            CheckError::IdempotencyMismatch => {
                let detail = "`Idempotency-Key` was already used for a different request, or the limits have \
                              changed since: use a new key";
                Self::new(StatusCode::UNPROCESSABLE_ENTITY, detail)
            }
            CheckError::IdempotencyKeyInBatch => Self::field("checks", error.to_string()),
        }
    }
}

impl From<BatchError> for HttpProblem {
    fn from(error: BatchError) -> Self {
        let mut mistakes = FieldErrors::default();
        for check in error.failed {
            mistakes.add(format!("checks[{}].attributes", check.index), check.error.to_string());
        }
        mistakes.into_problem()
    }
}

impl From<SettleError> for HttpProblem {
    fn from(error: SettleError) -> Self {
        match error {
            SettleError::Plan(error) => error.into(),
            SettleError::Full => {
                let detail = "this node has no room: too many reports wait for its store, or it has `counts_max` \
                              callers of `strict` and `bounded` limits. Try again later, or at another node";
                Self::new(StatusCode::SERVICE_UNAVAILABLE, detail)
            }
            SettleError::NotFound => {
                let detail = "there is no such reservation or window in this region: it has expired, or never \
                              existed. `on_expiry` has applied to an expired reservation";
                Self::new(StatusCode::NOT_FOUND, detail)
            }
            SettleError::IdempotencyMismatch => {
                let detail =
                    "`Idempotency-Key` was already used for a different request: use a new key";
                Self::new(StatusCode::UNPROCESSABLE_ENTITY, detail)
            }
            SettleError::Uncertain => {
                let detail = "the region's store does not answer, so the refund may have happened or not. Only a \
                              request with an `Idempotency-Key` is safe to repeat";
                Self::new(StatusCode::SERVICE_UNAVAILABLE, detail)
            }
            SettleError::StoreUnavailable => {
                let detail = "the region's store does not answer: try again in a moment. A repeated request takes \
                              effect only once";
                Self::new(StatusCode::SERVICE_UNAVAILABLE, detail)
            }
        }
    }
}

impl From<UsageError> for HttpProblem {
    fn from(error: UsageError) -> Self {
        match error {
            UsageError::Plan(error) => error.into(),
            UsageError::StoreUnavailable { store, why } => {
                let detail = format!(
                    "usage is not available now, because the {store} store of this region {why}. Try again in a \
                     moment; checks are still answered. Operators find details in `/readyz` and the node's log"
                );
                Self::new(StatusCode::SERVICE_UNAVAILABLE, detail)
            }
        }
    }
}
