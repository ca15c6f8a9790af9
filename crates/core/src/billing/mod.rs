//! Splits a billed count by day and plan, and finds its overage.
//!
//! A count is read like a meter. Whenever a caller's terms or the day change, the node that admits its next check notes
//! where the region's count stood, and so begins a *run*. The units up to the next run belong to that day and those terms.
//!
//! ```text
//! eu's count   0 ────────── 800 ──────────── 2,500 ────── 3,100
//! runs         Monday, free │ Tuesday, free  │ Tuesday, pro
//! ```
//!
//! - [`OpenRun`] is a node's side: it decides which checks need a reading.
//! - [`Readings`] is what the nodes and regions merge, in any order.
//! - [`Readings::split`] turns them into [`Part`]s, which always add up to the count.
//!
//! Where several terms may have applied to a unit, it gets those with the least overage.

use alloc::string::String;

use bincode::{Decode, Encode};

use crate::{
    gcounter::EpochTag,
    ids::{LimitId, RegionNumber},
    time::{Anchor, WindowId},
};

pub use open_run::OpenRun;
pub use readings::Readings;
pub use split::{Part, PartSource, StreamCounts};

mod encoding;
mod late_refund;
mod open_run;
mod readings;
mod split;
#[cfg(test)]
mod tests;

/// One window of one limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Period {
    /// The limit.
    pub limit: LimitId,
    /// The billing day, if the limit has `anchor`.
    pub anchor: Option<Anchor>,
    /// The window.
    pub window_id: WindowId,
}

/// The part of a caller's plan that an invoice depends on.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Terms {
    /// Empty unless the caller has a tier, and the policy shows it in `labels`.
    pub tier: String,
    /// The usage beyond which units are overage. `None` under a hard cap, without a quota, and in shadow mode.
    pub included: Option<u64>,
}

impl Terms {
    /// Keeps the tier, but includes as much as either does.
    fn or_more_lenient(&self, other: &Self) -> Self {
        let included = self.included.zip(other.included).map(|(own, other)| own.max(other));
        Self { tier: self.tier.clone(), included }
    }
}

/// A count that one store charges in sequence, so that its gross total is a position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Stream {
    /// The region's real number.
    pub region: RegionNumber,
    /// The epoch of its store.
    pub epoch: EpochTag,
    /// Whether it is in the limit's [second counter](crate::policy::Limit::second_counter).
    pub is_apart: bool,
}

/// The day and the terms under which units were admitted.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Mark {
    /// Local days since 1970, if the limit keeps days.
    day: Option<u32>,
    /// `None` continues the earlier terms, for a report that does not state them.
    terms: Option<Terms>,
}
