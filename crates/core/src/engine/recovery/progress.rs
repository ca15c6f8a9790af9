//! Decides whether a shard's recovery may finish.

use alloc::vec::Vec;

use super::shard::ShardTracker;
use crate::{
    ids::{NodeId, RegionNumber},
    replication::Replication,
    time::MonoTime,
};

/// How far the recovery of one shard has come.
#[derive(Debug)]
pub(super) struct Progress {
    /// Connected nodes of this region, this one included, that have not written their caches back.
    pub(super) awaited_nodes: Vec<NodeId>,
    /// Regions that have not completed a resync.
    pub(super) awaited_regions: Vec<RegionNumber>,
    /// Whether every lost write is still in the cache of a connected node.
    caches_cover_loss: bool,
}

impl Progress {
    /// Collects the reports of peers. `knows_all_writers` means that this node has been running since before the
    /// loss, and has lost no sibling since.
    pub(super) fn of(
        shard: &ShardTracker,
        knows_all_writers: bool,
        now: MonoTime,
        replication: &Replication,
    ) -> Self {
        let mut awaited_nodes = Vec::new();
        let mut caches_cover_loss = knows_all_writers;
        for (node, write_back) in replication.write_backs(shard.store_shard) {
            match write_back.filter(|write_back| write_back.epoch == shard.epoch.0) {
                Some(write_back) => caches_cover_loss &= write_back.is_cache_complete,
                None => awaited_nodes.push(node.clone()),
            }
        }

        let awaited_regions = replication.awaited_regions(now, shard.request);
        Self { awaited_nodes, awaited_regions, caches_cover_loss }
    }

    /// Whether every surviving copy of the lost data is back in the store.
    pub(super) const fn may_finish(&self) -> bool {
        self.is_written_back() && (self.caches_cover_loss || self.awaited_regions.is_empty())
    }

    pub(super) const fn is_written_back(&self) -> bool {
        self.awaited_nodes.is_empty()
    }

    /// Whether write-back is complete but other regions still need to resync.
    pub(super) const fn needs_resync(&self) -> bool {
        self.is_written_back() && !self.caches_cover_loss
    }
}
