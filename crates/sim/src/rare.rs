//! States that only faults or contention bring about. Runs count them, since a checker proves nothing about code that
//! never ran.

use serde::Serialize;

/// A state that most runs never reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum RareState {
    /// Anti-entropy sent a change to a region.
    Sweep,
    /// Read repair has sent a record to a region.
    ReadRepair,
    /// A change overflowed an outbox.
    OutboxOverflow,
    /// A check has begun to wait for units.
    Wait,
    /// A recovering store has denied a check.
    Recovery,
}

impl RareState {
    /// All rare states.
    pub const ALL: [Self; 5] =
        [Self::Sweep, Self::ReadRepair, Self::OutboxOverflow, Self::Wait, Self::Recovery];

    /// Returns a human-readable label.
    pub const fn description(self) -> &'static str {
        match self {
            Self::Sweep => "changes sent by anti-entropy",
            Self::ReadRepair => "records sent by read repair",
            Self::OutboxOverflow => "changes that overflowed an outbox",
            Self::Wait => "checks that waited",
            Self::Recovery => "checks denied during recovery",
        }
    }
}

/// How often the runs of many seeds reached a rare state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct Occurrences {
    /// The sum of all runs.
    pub times: u64,
    /// The runs that reached it.
    pub worlds: u64,
}
