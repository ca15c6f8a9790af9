//! Drains unwritten sums round robin by limit, so that one limit's backlog does not delay the others.

use alloc::vec::Vec;

use crate::{
    ids::LimitId,
    lock::Lock,
    node_tables::{TableShard, UnwrittenSum},
    time::ClusterTime,
};

/// A position in the round robin.
#[derive(Debug, Default)]
pub(super) struct RoundRobin {
    /// The limit that was served last in this round.
    limit: Option<LimitId>,
    /// The table shard at which every limit starts in this round.
    shard: usize,
}

impl RoundRobin {
    /// Takes `count` sums, or all that are waiting if there are fewer.
    pub(super) fn take(
        &mut self,
        shards: &[&impl Lock<TableShard>],
        count: usize,
        now: ClusterTime,
    ) -> Vec<UnwrittenSum> {
        let mut sums = Vec::new();
        while sums.len() < count
            && let Some(limit) = self.advance(shards)
        {
            let (earlier, later) = shards.split_at(self.shard);
            for shard in later.iter().chain(earlier) {
                shard.with(|shard| shard.unwritten.take(limit, count, now, &mut sums));
                if sums.len() == count {
                    break;
                }
            }
        }
        sums
    }

    /// Moves to the next limit that has waiting sums in any shard.
    fn advance(&mut self, shards: &[&impl Lock<TableShard>]) -> Option<LimitId> {
        let next_after = |limit| {
            let shards = shards.iter();
            shards.filter_map(|shard| shard.with(|shard| shard.unwritten.next_limit(limit))).min()
        };

        self.limit = next_after(self.limit);
        if self.limit.is_none() {
            self.shard = (self.shard + 1) % shards.len();
            self.limit = next_after(None);
        }
        self.limit
    }
}
