//! Flows: the classes of work that share a store server's capacity.

use crate::store::StoreCommand;

/// A class of work with its own queue in the [`Scheduler`](super::Scheduler). A flow that exceeds its share delays only
/// itself. Variants are ordered by descending weight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Flow {
    /// The later steps of a two-phase commit. They go first, because shedding one would waste the earlier steps.
    Commit,
    /// Requests under one set of limits, from callers that this node has [seen before](super::KnownCallers).
    KnownCallers(LimitSet),
    /// Requests under one set of limits, from all other callers. A flood of invented keys ends up here.
    NewCallers(LimitSet),
    /// Reports, settlements, refunds, resets and credits under one set of limits.
    Adjustments(LimitSet),
    /// The labels of billed callers, which must keep up with the requests that bring them.
    BilledLabels,
    /// Background work that `strict` checks are waiting for: recovery and transfers.
    Recovery,
    /// Merges and refreshes, which keep the regions' counts current.
    Replication,
    /// Other labels, rankings and events, and the scans of exports.
    Catalog,
    /// Bulk work: usage admitted without the store, restores, and anti-entropy.
    Backlog,
}

impl Flow {
    /// The virtual time that one unit of cost takes, which is the inverse of the flow's weight.
    pub(super) const fn stride(self) -> u64 {
        match self {
            Self::Commit => 0,
            Self::KnownCallers(_)
            | Self::NewCallers(_)
            | Self::Adjustments(_)
            | Self::BilledLabels
            | Self::Recovery => 1,
            Self::Replication => 2,
            Self::Catalog | Self::Backlog => 16,
        }
    }
}

/// A hash of the limits in a command, which stands for the policies that its request matched.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LimitSet(u64);

impl LimitSet {
    /// Hashes a command's limits. Order and repetition do not matter, so varying them earns a client no extra queues.
    pub fn of(command: &StoreCommand) -> Self {
        let limits = || command.operations.iter().map(|operation| operation.key.limit);
        let distinct =
            limits().enumerate().filter(|&(at, limit)| limits().take(at).all(|seen| seen != limit));
        // Limit IDs are hashes already.
        Self(distinct.map(|(_, limit)| limit.0).fold(0, u64::wrapping_add))
    }
}
