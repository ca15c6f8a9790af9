//! The IDs of the billed checks that Redis has admitted in the last ten seconds, which only retries read.
//!
//! A script call appends all its IDs to one list, which costs far less than an idempotency record for each check.

use futures_util::future::try_join_all;
use redis::Value;
use tidegate_core::{
    ids::Key,
    store::{CheckId, StoreShard},
    store_guard::Flow,
};

use super::{RedisStore, StoreError};

impl RedisStore {
    /// Whether these records are all in one shard. Only such a check gets listed.
    pub fn is_one_shard<'a>(&self, keys: impl Iterator<Item = &'a Key>) -> bool {
        let mut shards = keys.map(|key| StoreShard::of(key.caller, self.shards.len()));
        shards.next().is_none_or(|first| shards.all(|shard| shard == first))
    }

    /// Reads the IDs of all shards, sorted.
    ///
    /// # Errors
    ///
    /// If a server does not respond, or does not let the step write its lists.
    pub async fn read_check_ids(&self) -> Result<Vec<CheckId>, StoreError> {
        let read = |shard: StoreShard| {
            let arguments = ("read_check_ids", &self.shards[shard.index()].names.checks);
            self.upkeep::<Vec<Value>>(Flow::Recovery, shard, &[], arguments)
        };
        let mut ids = Vec::new();
        for list in try_join_all(self.all_shards().map(read)).await?.into_iter().flatten() {
            if let Value::BulkString(bytes) = list {
                ids.extend(bytes.as_chunks().0.iter().map(|id| CheckId(u64::from_le_bytes(*id))));
            }
        }
        ids.sort_unstable();
        Ok(ids)
    }
}
