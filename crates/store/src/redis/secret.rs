//! The secret that hashes callers, for nodes without `[cluster]`. With another secret, all counts start from zero. So
//! every bucket has a copy, and no single server can lose it.

use futures_util::future::join_all;
use tidegate_core::{ids::Secret, store::CallerBucket};

use super::{RedisStore, StoreError};

impl RedisStore {
    /// Returns the secret that hashes this region's callers: `ours`, unless an earlier node stored one.
    ///
    /// # Errors
    ///
    /// If no bucket that answers has a secret, and some do not answer.
    pub async fn agree_on_secret(&self, ours: Secret) -> Result<Secret, StoreError> {
        // A running node asks every second, and nearly always finds its own.
        let any = CallerBucket(rand::random_range(0..self.buckets.len() as u16));
        if self.secret_of(any, None).await == Ok(Some(ours)) {
            return Ok(ours);
        }
        let found = join_all(self.all_buckets().map(|bucket| self.secret_of(bucket, None))).await;
        let copies: Vec<Secret> = found.iter().flatten().flatten().copied().collect();
        let votes = |secret: &&Secret| copies.iter().filter(|copy| copy == secret).count();
        let secret = match copies.iter().max_by_key(votes) {
            Some(secret) => *secret,
            None => {
                found.iter().cloned().try_for_each(|answer| answer.map(drop))?;
                // If several nodes start together, the first one that writes to this bucket sets the secret.
                self.secret_of(CallerBucket::ALL, Some(ours)).await?.unwrap_or(ours)
            }
        };
        let lacking = self.all_buckets().zip(found).filter(|(_, answer)| *answer == Ok(None));
        // A bucket that fails now gets its copy later.
        join_all(lacking.map(|(bucket, _)| self.secret_of(bucket, Some(secret)))).await;
        Ok(secret)
    }

    /// Reads a bucket's secret, after storing `new` if it has none.
    async fn secret_of(
        &self,
        bucket: CallerBucket,
        new: Option<Secret>,
    ) -> Result<Option<Secret>, StoreError> {
        let key = self.buckets[bucket.index()].names.secret();
        let (keys, new) = ([key.clone().into_bytes()], new.map(|secret| secret.0.to_vec()));
        let found: Option<Vec<u8>> = self.upkeep(bucket, &keys, ("secret", new)).await?;
        let wrong =
            |_| StoreError::refused(format!("`{key}` is not a secret of 16 bytes: remove it"));
        found.map(|bytes| bytes.try_into().map(Secret).map_err(wrong)).transpose()
    }
}
