//! Failures of store calls, and what they mean to the circuit breaker and the engine.

use crate::{store_guard::breaker::CallOutcome, time::Micros};

/// Why a store call failed. Shared by the scheduler, the engine and metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum StoreFailure {
    /// There is no connection; nothing was sent.
    Unreachable,
    /// The circuit breaker is open; nothing was sent.
    Open,
    /// The store was too busy to take the call in time, so it was not sent (load shedding).
    Overload,
    /// The store has stopped replying to earlier calls, so this one was not sent.
    Stalled,
    /// The store is rejecting all commands; nothing was applied.
    Rejected,
    /// The record is migrating between servers, or no server owns it; nothing was applied.
    Unserved,
    /// A record is corrupt or was not written by Tidegate. The command is treated as not applied.
    Record,
    /// The store is full; nothing was applied.
    Full,
    /// The call timed out; the command may have been applied.
    Timeout,
    /// The connection broke; the command may have been applied.
    Broken,
    /// The reply could not be parsed; the command may have been applied.
    Unreadable,
}

impl StoreFailure {
    /// All variants.
    pub const ALL: [Self; 11] = [
        Self::Unreachable,
        Self::Open,
        Self::Overload,
        Self::Stalled,
        Self::Rejected,
        Self::Unserved,
        Self::Record,
        Self::Full,
        Self::Timeout,
        Self::Broken,
        Self::Unreadable,
    ];

    /// Whether the command is known not to have been applied.
    pub const fn was_not_applied(self) -> bool {
        !matches!(self, Self::Timeout | Self::Broken | Self::Unreadable)
    }

    /// Whether the call left the node.
    pub const fn was_sent(self) -> bool {
        !matches!(self, Self::Unreachable | Self::Open | Self::Overload | Self::Stalled)
    }

    /// A short name, for metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Unreachable => "unreachable",
            Self::Open => "open",
            Self::Overload => "overload",
            Self::Stalled => "stalled",
            Self::Rejected => "rejected",
            Self::Unserved => "unserved",
            Self::Record => "record",
            Self::Full => "full",
            Self::Timeout => "timeout",
            Self::Broken => "broken",
            Self::Unreadable => "unreadable",
        }
    }

    /// Returns a phrase that completes the sentence "The store ...".
    pub const fn summary(self) -> &'static str {
        match self {
            Self::Unreachable => "cannot be reached",
            Self::Open => "failed or was too slow, so its circuit breaker is open",
            Self::Overload => "has too many calls waiting already",
            Self::Rejected => "is rejecting calls from this node",
            Self::Unserved => "does not serve this caller at the moment",
            Self::Record => "has a record that Tidegate did not write",
            Self::Full => "is full",
            Self::Stalled | Self::Timeout => "did not respond in time",
            Self::Broken => "dropped the connection",
            Self::Unreadable => "sent an unreadable reply",
        }
    }

    /// Returns the breaker outcome for a failure after `latency`.
    pub(super) const fn breaker_outcome(self, latency: Micros) -> CallOutcome {
        match self {
            // The rejection of one record is a reply like any other.
            Self::Record | Self::Full => CallOutcome::Responded(latency),
            Self::Timeout => CallOutcome::TimedOut,
            // Not counted as slow, since one pause would otherwise count once for every queued check.
            Self::Stalled => CallOutcome::Failed,
            // A moved record says nothing about the server that was called.
            Self::Open | Self::Overload | Self::Unserved => CallOutcome::NotSent,
            Self::Unreachable | Self::Rejected | Self::Broken | Self::Unreadable => {
                CallOutcome::Failed
            }
        }
    }
}
