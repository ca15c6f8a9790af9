//! The secret for hashing callers on nodes without `[cluster]`. Losing it would reset all usage, so every shard keeps a
//! copy.

use futures_util::future::join_all;
use tidegate_core::{ids::Secret, store::StoreShard, store_guard::Flow};

use super::{RedisStore, StoreError};

impl RedisStore {
    /// Returns the secret that hashes this region's callers: `ours`, unless an earlier node stored one.
    ///
    /// # Errors
    ///
    /// Fails if no reachable shard has a secret and some shards are unreachable.
    pub async fn agree_on_secret(&self, ours: Secret) -> Result<Secret, StoreError> {
        // A running node polls every second, and the stored secret nearly always matches its own.
        let any = StoreShard(rand::random_range(0..self.shards.len() as u16));
        if self.secret_of(any, None).await == Ok(Some(ours)) {
            return Ok(ours);
        }
        let found = join_all(self.all_shards().map(|shard| self.secret_of(shard, None))).await;
        let copies: Vec<Secret> = found.iter().flatten().flatten().copied().collect();
        let votes = |secret: &&Secret| copies.iter().filter(|copy| copy == secret).count();
        let secret = match copies.iter().max_by_key(votes) {
            Some(secret) => *secret,
            None => {
                found.iter().cloned().try_for_each(|response| response.map(drop))?;
                // If several nodes start together, the first one that writes to this shard sets the secret.
                self.secret_of(StoreShard::ALL, Some(ours)).await?.unwrap_or(ours)
            }
        };
        let lacking = self.all_shards().zip(found).filter(|(_, response)| *response == Ok(None));
        // A shard that fails now gets its copy later.
        join_all(lacking.map(|(shard, _)| self.secret_of(shard, Some(secret)))).await;
        Ok(secret)
    }

    /// Reads a shard's secret, after storing `new` if it has none.
    async fn secret_of(
        &self,
        shard: StoreShard,
        new: Option<Secret>,
    ) -> Result<Option<Secret>, StoreError> {
        let key = self.shards[shard.index()].names.secret();
        let keys = [key.clone().into_bytes()];
        let new = new.map(|secret| secret.0.to_vec());
        let found: Option<Vec<u8>> =
            self.upkeep(Flow::Recovery, shard, &keys, ("secret", new)).await?;
        let wrong =
            |_| StoreError::rejected(format!("`{key}` is not a secret of 16 bytes: remove it"));
        found.map(|bytes| bytes.try_into().map(Secret).map_err(wrong)).transpose()
    }
}
