//! The IDs of the billed checks that Redis has admitted in the last ten seconds, which only retries read.
//!
//! A script call appends all its IDs to one list, which costs far less than an idempotency record for each check.

use tidegate_core::{
    ids::Key,
    store::{CheckId, StoreShard},
    store_guard::Flow,
};

use super::{RedisStore, StoreError, scripts::ID_LISTS};

/// A node's copy of one shard's lists. The list of a past second no longer changes, so it is read only once.
#[derive(Debug, Default)]
pub struct CheckIdLists {
    /// Each is sorted, and at its second modulo their number.
    lists: [Vec<CheckId>; ID_LISTS as usize],
    /// The oldest second whose copy may be incomplete.
    open: u64,
}

impl CheckIdLists {
    /// Whether Redis had listed a check when the last [update](RedisStore::update_check_ids) began.
    pub fn contains(&self, id: CheckId) -> bool {
        self.lists.iter().any(|list| list.binary_search(&id).is_ok())
    }
}

impl RedisStore {
    /// The shard of these records, or `None` if they are in several. Such a check does not get listed.
    pub fn only_shard<'a>(&self, keys: impl Iterator<Item = &'a Key>) -> Option<StoreShard> {
        let mut shards = keys.map(|key| StoreShard::of(key.caller, self.shards.len()));
        let first = shards.next().unwrap_or_default();
        shards.all(|shard| shard == first).then_some(first)
    }

    /// Brings a copy of a shard's lists up to date, in calls that keep Redis responsive.
    ///
    /// # Errors
    ///
    /// If the server does not respond, or does not let the step write its lists.
    pub async fn update_check_ids(
        &self,
        shard: StoreShard,
        copy: &mut CheckIdLists,
    ) -> Result<(), StoreError> {
        let mut wanted = copy.open;
        let mut oldest_open = u64::MAX;
        loop {
            let arguments = ("read_check_ids", &self.shards[shard.index()].names.checks, wanted);
            let (open, first, is_all, lists): (u64, u64, bool, Vec<Vec<u8>>) =
                self.upkeep(Flow::Recovery, shard, &[], arguments).await?;
            if open < copy.open {
                // The clock was set back, so older lists are growing again.
                (wanted, copy.open) = (open, open);
                continue;
            }

            wanted = first + lists.len() as u64;
            for (second, bytes) in (first..).zip(lists) {
                let list = &mut copy.lists[(second % ID_LISTS) as usize];
                *list =
                    bytes.as_chunks().0.iter().map(|id| CheckId(u64::from_le_bytes(*id))).collect();
                list.sort_unstable();
            }

            // A list that was open when an earlier call read it may have grown since.
            oldest_open = oldest_open.min(open);
            copy.open = oldest_open.min(wanted);
            if is_all {
                return Ok(());
            }
        }
    }
}
