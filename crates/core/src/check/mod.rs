//! The types of a check: subjects, matched limits, decisions and reservations. They do not depend on an engine,
//! whose `request_path` module runs the check.

pub use crate::policy::WAIT_MAX;
pub use decision::{
    AllocationUsage, Decision, LimitVerdict, Reason, RecordUsage, RegionUse, UnitsElsewhere,
};
pub use descriptors::{
    CallDescriptor, DescriptorAnswer, DescriptorCall, DescriptorStatus, DescriptorUse,
    OverrideError, uncharged_limits,
};
pub use early_answer::EarlyAnswer;
pub use plan::{
    CALL_LIMITS_MAX, CheckLimits, CheckOptions, CheckSubject, CheckTicket, LIMITS_MAX,
    MatchedLimit, PlanError, Purpose, ReservationTerms,
};
pub use reservation::{LimitCharge, Reservation, TOKEN_CHARS_MAX};
pub use wait::{Waiter, WaitingRoom};

mod ban;
mod decision;
mod descriptors;
mod early_answer;
pub(crate) mod plan;
pub(crate) mod refusal;
mod reservation;
#[cfg(test)]
mod tests;
pub(crate) mod units;
mod wait;
