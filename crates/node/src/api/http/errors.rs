//! Maps limiter errors to HTTP problems.

use axum::http::StatusCode;
use tidegate_core::{check::PlanError, engine::CreditError};
use tidegate_limiter::{AdjustmentError, BatchError, CheckError, SettleError, UsageError};
use tidegate_listener::problem::{FieldErrors, HttpProblem};

/// A limiter error that maps to an HTTP response.
pub(crate) trait ClientError {
    fn into_problem(self) -> HttpProblem;
}

pub(crate) fn to_problem(error: impl ClientError) -> HttpProblem {
    error.into_problem()
}

impl ClientError for PlanError {
    fn into_problem(self) -> HttpProblem {
        match self {
            Self::RequestLimit(error) => HttpProblem::field(
                format!("limits[{}].{}", error.index, error.field),
                error.message,
            ),
            Self::WrongCosts(message) => HttpProblem::field("costs", String::from(message)),
            _ => HttpProblem::field("attributes", self.to_string()),
        }
    }
}

impl ClientError for CheckError {
    fn into_problem(self) -> HttpProblem {
        match self {
            Self::Plan(error) => error.into_problem(),
            Self::IdempotencyMismatch => {
                let detail = "`Idempotency-Key` was already used for a different request, or the limits have \
                              changed since. Use a new key only for a new request, since it is charged again";
                HttpProblem::new(StatusCode::UNPROCESSABLE_ENTITY, detail)
            }
            Self::IdempotencyKeyInBatch => HttpProblem::field("checks", self.to_string()),
            Self::WouldWait => HttpProblem::new(StatusCode::TOO_EARLY, self.to_string()),
            _ => HttpProblem::new(StatusCode::INTERNAL_SERVER_ERROR, self.to_string()),
        }
    }
}

impl ClientError for BatchError {
    fn into_problem(self) -> HttpProblem {
        let mut errors = FieldErrors::default();
        for check in self.failed {
            let is_of_costs = matches!(check.error, CheckError::Plan(PlanError::WrongCosts(_)));
            let field = if is_of_costs { "costs" } else { "attributes" };
            errors.add(format!("checks[{}].{field}", check.index), check.error.to_string());
        }
        errors.into_problem()
    }
}

impl ClientError for SettleError {
    fn into_problem(self) -> HttpProblem {
        match self {
            Self::Plan(error) => error.into_problem(),
            Self::Billed => {
                let detail = "a refund of billed usage needs the service token: set listen.token_file in the node's \
                              configuration, and give that token to the client. Or reserve the cost, and cancel that";
                HttpProblem::new(StatusCode::FORBIDDEN, detail)
            }
            Self::Full => {
                let detail = "too many reports, settlements and refunds are queued for this node's store: retry later, or on another node";
                HttpProblem::new(StatusCode::SERVICE_UNAVAILABLE, detail)
            }
            Self::TooLarge { unit, max } => {
                let field = unit.map_or_else(|| "actual".into(), |unit| format!("costs.{unit}"));
                let detail = format!(
                    "`{field}` is more than {max}, the most that this reservation can settle without the service \
                     token. Nothing was changed: repeat the settlement with the token from `listen.token_file`, or \
                     settle {max} and reserve again for the rest"
                );
                HttpProblem::new(StatusCode::FORBIDDEN, detail)
            }
            Self::NotFound => {
                let detail = format!("{self}. `on_expiry` has applied to an expired reservation");
                HttpProblem::new(StatusCode::NOT_FOUND, detail)
            }
            Self::IdempotencyMismatch => {
                let detail =
                    "`Idempotency-Key` was already used for a different request: use a new key";
                HttpProblem::new(StatusCode::UNPROCESSABLE_ENTITY, detail)
            }
            Self::StoreUnavailable => {
                let detail = "the region's store is unavailable: try again in a moment. A repeated request takes \
                              effect only once";
                HttpProblem::new(StatusCode::SERVICE_UNAVAILABLE, detail)
            }
            _ => HttpProblem::new(StatusCode::INTERNAL_SERVER_ERROR, self.to_string()),
        }
    }
}

impl ClientError for AdjustmentError {
    fn into_problem(self) -> HttpProblem {
        let status = match self {
            Self::Plan(error) => return error.into_problem(),
            Self::Credit(CreditError::IdempotencyMismatch) => StatusCode::UNPROCESSABLE_ENTITY,
            Self::Credit(CreditError::NoReply) | Self::Full | Self::NotReset => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Self::Credit(_) => StatusCode::CONFLICT,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        HttpProblem::new(status, self.to_string())
    }
}

impl ClientError for UsageError {
    fn into_problem(self) -> HttpProblem {
        match self {
            Self::Plan(error) => error.into_problem(),
            Self::StoreUnavailable { store, reason } => {
                let detail = format!(
                    "usage is not available now, because the {store} store of this region {reason}. Try again in a \
                     moment; checks are still served. For details, see `/readyz` and the node's log"
                );
                HttpProblem::new(StatusCode::SERVICE_UNAVAILABLE, detail)
            }
            _ => HttpProblem::new(StatusCode::INTERNAL_SERVER_ERROR, self.to_string()),
        }
    }
}
