//! The IDs of the billed checks that Redis has admitted in the last ten seconds, which only retries read.
//!
//! A script call appends all its IDs to one list, which costs far less than an idempotency record for each check.

use redis::{Value, from_redis_value};
use tidegate_core::{
    ids::Key,
    store::{CheckId, StoreShard},
    store_guard::Flow,
};

use super::{RedisStore, StoreError, scripts::ID_LISTS};

/// A node's copy of one shard's lists. They only grow until they expire, so each ID is sent and sorted once.
#[derive(Debug, Default)]
pub struct CheckIdLists([ListCopy; ID_LISTS as usize]);

#[derive(Debug, Default)]
struct ListCopy {
    sorted: Vec<CheckId>,
    /// The bytes of the list's last ID, which show whether Redis still has the same list.
    last: Vec<u8>,
}

impl CheckIdLists {
    /// Whether Redis had listed a check at the last [update](RedisStore::update_check_ids).
    pub fn contains(&self, id: CheckId) -> bool {
        self.0.iter().any(|list| list.sorted.binary_search(&id).is_ok())
    }
}

impl RedisStore {
    /// The shard of these records, or `None` if they are in several.
    pub fn only_shard<'a>(&self, keys: impl Iterator<Item = &'a Key>) -> Option<StoreShard> {
        let mut shards = keys.map(|key| self.shard_of_key(key));
        let first = shards.next().unwrap_or_default();
        shards.all(|shard| shard == first).then_some(first)
    }

    /// The shard of a record. An admitted check is listed in that of one of its records.
    pub fn shard_of_key(&self, key: &Key) -> StoreShard {
        StoreShard::of(key.caller, self.shards.len())
    }

    /// Brings a copy of a shard's lists up to date.
    ///
    /// # Errors
    ///
    /// If the server does not respond, or does not let the step write its lists.
    pub async fn update_check_ids(
        &self,
        shard: StoreShard,
        copy: &mut CheckIdLists,
    ) -> Result<(), StoreError> {
        let known = copy.0.iter().map(|list| (size_of_val(&*list.sorted), list.last.clone()));
        let arguments =
            ("read_check_ids", &self.shards[shard.index()].names.checks, Vec::from_iter(known));
        let news: Vec<Value> = self.upkeep(Flow::Recovery, shard, &[], arguments).await?;

        for (list, news) in copy.0.iter_mut().zip(news) {
            let (kept, bytes): (usize, Vec<u8>) =
                from_redis_value(news).map_err(|error| StoreError::from_redis(&error.into()))?;
            if kept == 0 {
                *list = ListCopy::default();
            }
            let (ids, _) = bytes.as_chunks();
            if let Some(last) = ids.last() {
                list.last = last.to_vec();
                list.sorted.extend(ids.iter().map(|id| CheckId(u64::from_le_bytes(*id))));
                // Unlike the unstable sort, this one profits from the part that is sorted already.
                list.sorted.sort();
            }
        }
        Ok(())
    }
}
