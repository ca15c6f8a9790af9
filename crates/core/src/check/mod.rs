//! The types of a check: subjects, matched limits, decisions and reservations. They do not depend on an engine,
//! whose `decide` module runs the check.

pub use crate::policy::MAX_WAIT;
pub(crate) use decision::MAX_OUTAGE_RETRY_AFTER;
pub use decision::{
    AllocationUsage, Decision, LimitVerdict, Position, Reason, RecordUsage, RegionalUsage,
    UnitsElsewhere,
};
pub use delivery::MAX_DELIVERED_CHECKS;
pub use descriptors::{
    CallDescriptor, DescriptorCall, DescriptorDecision, DescriptorStatus, DescriptorUsage,
    OverrideError, QuotaMode, uncharged_costs, uncharged_limits,
};
pub use error::PlanError;
pub use matching::CheckLimits;
pub use pending::PendingCheck;
pub use receipt::{FreeCharge, Receipt};
pub use request::{
    Charging, CheckOptions, CheckSubject, MAX_CALL_LIMITS, MAX_LIMITS, MatchedLimit, Purpose,
    ReservationTerms,
};
pub use reservation::{LimitCharge, MAX_TOKEN_CHARS, Reservation};
pub use timeout_race::TimeoutRace;
pub use wait::{WaitQueue, Waiter};

mod ban;
mod decision;
mod delivery;
pub(crate) mod denial;
mod descriptors;
mod dry_run;
mod error;
mod matching;
mod overrides;
mod pending;
pub(crate) mod plan;
mod receipt;
mod request;
mod reservation;
mod signature;
#[cfg(test)]
mod tests;
mod timeout_race;
pub(crate) mod units;
pub(crate) mod verdicts;
mod wait;
pub(crate) mod window;
