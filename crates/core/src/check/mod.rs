//! A check: planned with the known usage, carried out by the store, completed into a decision.

pub use decision::{Decision, LimitVerdict, Reason, RegionUse, RightsUse};
pub use early_answer::EarlyAnswer;
pub use plan::{
    CheckOptions, CheckSubject, CheckTicket, LIMITS_MAX, PlanError, Purpose, ReservationTerms,
};
pub use reservation::{LimitCharge, Reservation, TOKEN_CHARS_MAX};

mod decision;
mod early_answer;
pub(crate) mod plan;
pub(crate) mod refusal;
mod reservation;
#[cfg(test)]
mod tests;
