//! Tells a Redis that has lost writes from one that has only restarted.

use tidegate_core::{ids::StoreEpoch, store::StoreShard, time::StoreTime};

use crate::{Store, StoreError};

/// The latest state that a shard has confirmed to a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LastWrite {
    /// Zero before the first reply.
    pub epoch: StoreEpoch,
    /// The time of the node's last write, or else the start of the epoch.
    pub at: StoreTime,
}

impl Store {
    /// The last write to each shard of Redis.
    pub fn last_writes(&self) -> Vec<LastWrite> {
        match self {
            Self::Memory(_) => Vec::new(),
            Self::Redis(redis) => redis.last_writes(),
        }
    }

    /// Returns the start and end of the period whose writes a shard has lost, if it went back to a state before `write`.
    ///
    /// # Errors
    ///
    /// If its server does not respond.
    pub async fn lost_period(
        &self,
        shard: StoreShard,
        write: LastWrite,
    ) -> Result<Option<(StoreTime, StoreTime)>, StoreError> {
        match self {
            Self::Memory(_) => Ok(None),
            Self::Redis(redis) => redis.lost_period(shard, write).await,
        }
    }
}
