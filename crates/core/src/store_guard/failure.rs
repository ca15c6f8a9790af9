//! Failures of store calls, and what they mean to the circuit breaker, the concurrency limit and the engine.

use crate::{store_guard::breaker::CallOutcome, time::Micros};

/// Why a call to the store failed. The guards before the store, the engine and metrics all use this one list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum StoreFailure {
    /// There is no connection; nothing was sent.
    Unreachable,
    /// The circuit breaker is open; nothing was sent.
    Open,
    /// Too many calls are in flight already, so this one was not sent (load shedding).
    Overload,
    /// The store rejects every command at present; nothing was carried out.
    Rejected,
    /// The record is moving between the store's servers, or none of them has it; nothing was carried out.
    Unserved,
    /// A record cannot be used, since it is damaged or Tidegate did not write it. The step counts as not carried out.
    Record,
    /// The store has no room for one more record; nothing was carried out.
    Full,
    /// No reply in time: the step may have been carried out.
    Timeout,
    /// The connection broke: the step may have been carried out.
    Broken,
    /// The reply cannot be parsed: the step may have been carried out.
    Unreadable,
}

impl StoreFailure {
    /// All of them.
    pub const ALL: [Self; 10] = [
        Self::Unreachable,
        Self::Open,
        Self::Overload,
        Self::Rejected,
        Self::Unserved,
        Self::Record,
        Self::Full,
        Self::Timeout,
        Self::Broken,
        Self::Unreadable,
    ];

    /// Whether the step was certainly not carried out.
    pub const fn was_not_applied(self) -> bool {
        !matches!(self, Self::Timeout | Self::Broken | Self::Unreadable)
    }

    /// A short name, for metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Unreachable => "unreachable",
            Self::Open => "open",
            Self::Overload => "overload",
            Self::Rejected => "rejected",
            Self::Unserved => "unserved",
            Self::Record => "record",
            Self::Full => "full",
            Self::Timeout => "timeout",
            Self::Broken => "broken",
            Self::Unreadable => "unreadable",
        }
    }

    /// What is wrong with the store, as the end of a sentence that begins with it.
    pub const fn summary(self) -> &'static str {
        match self {
            Self::Unreachable => "cannot be reached",
            Self::Open => "failed or was too slow, so its circuit breaker is open",
            Self::Overload => "has too many calls waiting already",
            Self::Rejected => "refuses the calls of this node",
            Self::Unserved => "does not serve this caller at the moment",
            Self::Record => "has a record that Tidegate did not write",
            Self::Full => "is full",
            Self::Timeout => "did not answer in time",
            Self::Broken => "broke the connection",
            Self::Unreadable => "gave an answer that cannot be read",
        }
    }

    /// The outcome of a failure after `took`, for the breaker. With it the reply time, if that says anything about the
    /// store's speed.
    pub(super) const fn breaker_outcome(self, took: Micros) -> (CallOutcome, Option<Micros>) {
        match self {
            // The rejection of one record is a reply like any other.
            Self::Record | Self::Full => (CallOutcome::Answered(took), Some(took)),
            Self::Timeout => (CallOutcome::TimedOut, Some(took)),
            // A moved record says nothing about the server that was called.
            Self::Open | Self::Overload | Self::Unserved => (CallOutcome::NotSent, None),
            Self::Unreachable | Self::Rejected | Self::Broken | Self::Unreadable => {
                (CallOutcome::Failed, None)
            }
        }
    }
}
