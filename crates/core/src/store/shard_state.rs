//! The state that a store keeps for each shard besides its records: recovery, and the region weights.

use alloc::sync::Arc;

use super::{Access, AllocationRequest};
use crate::{
    ids::StoreEpoch,
    region_weights::Regions,
    time::{Micros, StoreTime},
};

/// Maximum time for which recovery denies `strict` checks. The store enforces it, so a dead node cannot prolong it.
pub const RECOVERY_TIMEOUT: Micros = Micros::from_secs(25);

/// An unfinished recovery from a possible loss of data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Recovery {
    /// When the epoch started.
    pub started: StoreTime,
    /// The newest write that survived. `None` if older writes may be missing too.
    pub last_write: Option<StoreTime>,
}

/// The state of one shard of a store.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct ShardState {
    /// Set from the start of an epoch until a node finishes recovery, which may be after the timeout.
    pub recovery: Option<Recovery>,
    /// The history of the region weights. It outlives epochs.
    pub regions: Option<Arc<Regions>>,
}

/// A change to a [`ShardState`]. Every change is idempotent.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum ShardChange {
    /// Changes nothing.
    Read,
    /// Lets `strict` limits serve again.
    FinishRecovery,
    /// [Merges](Regions::merged) a history into the stored one. Of two conflicting proposals, the first wins.
    StoreRegions(Arc<Regions>),
}

/// A call that reads or changes a [`ShardState`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardCall {
    /// The epoch that the change is meant for. In any other epoch, the call only reads.
    pub epoch: StoreEpoch,
    /// The change to apply.
    pub change: ShardChange,
}

/// The reply to a [`ShardCall`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardReply {
    /// The shard's current epoch.
    pub epoch: StoreEpoch,
    /// The store's clock during the call.
    pub now: StoreTime,
    /// The state after the call.
    pub state: ShardState,
}

impl ShardState {
    /// Starts recovery for a new epoch. `last_write` is the newest write that survived, if any did.
    pub fn begin_epoch(&mut self, now: StoreTime, last_write: Option<StoreTime>) {
        // An unfinished recovery leaves gaps before the last write.
        let last_write = last_write.filter(|_| self.recovery.is_none());
        self.recovery = Some(Recovery { started: now, last_write });
    }

    /// Applies a change, and returns whether the state changed.
    pub fn apply(&mut self, change: &ShardChange) -> bool {
        match change {
            ShardChange::Read => false,
            ShardChange::FinishRecovery => self.recovery.take().is_some(),
            ShardChange::StoreRegions(regions) => {
                let merged = match &self.regions {
                    Some(stored) => stored.merged(regions).map(Arc::new),
                    None => Some(Arc::clone(regions)),
                };
                let Some(merged) = merged else { return false };
                self.regions = Some(merged);
                true
            }
        }
    }

    /// Whether recovery denies `strict` checks at `now`. A clock that is set far back ends it, rather than extending it.
    pub fn is_recovering(&self, now: StoreTime) -> bool {
        self.recovery.is_some_and(|Recovery { started, .. }| {
            (started..started + RECOVERY_TIMEOUT).contains(&now)
        })
    }

    /// Whether a request may spend or transfer units at `now`.
    pub fn access(&self, request: &AllocationRequest, now: StoreTime) -> Access {
        let is_stale = |stored: &Regions| stored.supersedes(request.config, request.window_start);
        if self.is_recovering(now) {
            Access::Recovering
        } else if self.regions.as_deref().is_some_and(is_stale) {
            Access::StaleWeights
        } else {
            Access::Open
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ids::{ConfigEpoch, RegionNumber},
        region_weights::RegionWeights,
        store::Inherited,
        time::ClusterTime,
    };

    fn request(config: u64, start: u64) -> AllocationRequest {
        let config = ConfigEpoch(config);
        AllocationRequest {
            quota: 10,
            base: 5,
            inherited: Inherited::NONE,
            config,
            window_start: ClusterTime(start),
        }
    }

    #[test]
    fn recovery_times_out_without_any_node() {
        let mut state = ShardState::default();
        let started = StoreTime(100);
        state.begin_epoch(started, None);

        let deadline = started + RECOVERY_TIMEOUT;
        let access = [StoreTime(99), started, deadline - Micros(1), deadline]
            .map(|now| state.access(&request(0, 0), now));
        assert_eq!(access, [Access::Open, Access::Recovering, Access::Recovering, Access::Open]);
    }

    #[test]
    fn last_write_is_unknown_after_an_unfinished_recovery() {
        let mut state = ShardState::default();
        state.begin_epoch(StoreTime(10), Some(StoreTime(9)));
        assert_eq!(state.recovery.unwrap().last_write, Some(StoreTime(9)));

        state.begin_epoch(StoreTime(20), Some(StoreTime(19)));
        assert_eq!(state.recovery.unwrap().last_write, None);
    }

    #[test]
    fn first_proposal_wins_and_fences_older_nodes() {
        let only = |region| RegionWeights::even(&[RegionNumber(region)]).unwrap();
        let propose = |region| {
            ShardChange::StoreRegions(
                Regions::first(only(1)).next(only(region), ClusterTime(50)).into(),
            )
        };
        let mut state = ShardState::default();
        assert!(state.apply(&propose(2)));
        assert!(!state.apply(&propose(3)));

        let access = [request(0, 49), request(0, 50), request(1, 50)]
            .map(|request| state.access(&request, StoreTime(0)));
        assert_eq!(access, [Access::Open, Access::StaleWeights, Access::Open]);
    }
}
