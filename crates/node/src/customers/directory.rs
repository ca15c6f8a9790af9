//! The rows in force. Checks read them without locks, and a reload replaces one shard at a time.

use std::sync::Arc;

use arc_swap::ArcSwap;
use data_encoding::HEXLOWER_PERMISSIVE;
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use siphasher::sip128::SipHasher13;
use tidegate_core::policy::DirectoryOutline;

use super::rows::{Digest, Rows};
use crate::config::CustomersConfig;

/// Changing one key among a million copies about 250 rows.
pub(super) const SHARDS: usize = 4_096;

/// The columns beside the key, each list sorted. A row has a value for each attribute, and then one with its quotas.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Columns {
    pub(super) attributes: Vec<String>,
    /// The limits that have a `quota.LIMIT` column.
    pub(super) limits: Vec<String>,
}

/// Each shard has its columns, so that a check reads a row rightly while a reload changes them.
#[derive(Default)]
pub(super) struct Shard {
    pub(super) columns: Arc<Columns>,
    pub(super) rows: Rows,
}

impl Shard {
    /// The quotas of each of some rows with these columns.
    pub(super) fn quotas<'a>(
        columns: &Columns,
        rows: &'a Rows,
    ) -> impl Iterator<Item = &'a str> + use<'a> {
        let count = if columns.limits.is_empty() { 0 } else { rows.len() };
        rows.iter().take(count).filter_map(|row| row.text.rsplit('\0').next())
    }
}

/// A node's customer directory.
pub struct Directory {
    pub(super) by: String,
    pub(super) is_hashed: bool,
    /// The key of the digests. It is random, so that nobody can aim keys at one shard.
    pub(super) salt: [u8; 16],
    pub(super) shards: Box<[ArcSwap<Shard>]>,
    /// Held while shards are replaced.
    pub(super) commit: Mutex<()>,
    /// `None` until there are rows.
    pub(super) outline: Mutex<Option<Arc<DirectoryOutline>>>,
}

impl Directory {
    /// A directory that has not been read yet.
    pub fn new(config: &CustomersConfig) -> Self {
        let empty = Arc::<Shard>::default();
        Self {
            by: config.by.clone(),
            is_hashed: config.is_hashed,
            salt: rand::random(),
            shards: (0..SHARDS).map(|_| ArcSwap::new(Arc::clone(&empty))).collect(),
            commit: Mutex::default(),
            outline: Mutex::default(),
        }
    }

    /// Describes it for the policies, or returns `None` if it has not been read yet.
    pub fn outline(&self) -> Option<Arc<DirectoryOutline>> {
        self.outline.lock().clone()
    }

    /// The number of rows.
    pub fn keys(&self) -> usize {
        self.shards.iter().map(|shard| shard.load().rows.len()).sum()
    }

    /// The digest of a key that a check has sent.
    #[inline]
    pub(super) fn digest_of_key(&self, key: &str) -> Digest {
        let key = bare(key);
        if self.is_hashed {
            self.salted(digest(&SHA256, key.as_bytes()).as_ref())
        } else {
            self.salted(key.as_bytes())
        }
    }

    /// The digest of a row's key column, or `None` if that should be a SHA-256 digest, and is not.
    pub(super) fn digest_of_cell(&self, cell: &str) -> Option<Digest> {
        if !self.is_hashed {
            return Some(self.digest_of_key(cell));
        }
        // PostgreSQL writes a `bytea` with this prefix.
        let hash = HEXLOWER_PERMISSIVE.decode(cell.trim_start_matches("\\x").as_bytes()).ok()?;
        (hash.len() == SHA256.output_len()).then(|| self.salted(&hash))
    }

    #[inline]
    fn salted(&self, bytes: &[u8]) -> Digest {
        SipHasher13::new_with_key(&self.salt).hash(bytes).as_bytes()
    }
}

#[inline]
pub(super) fn shard_of(digest: &Digest) -> usize {
    usize::from(u16::from_le_bytes([digest[0], digest[1]])) % SHARDS
}

/// Removes a key's scheme and padding, since a gateway may pass the `Authorization` header as it is.
#[inline]
pub(super) fn bare(key: &str) -> &str {
    match key.trim_ascii().split_at_checked("Bearer ".len()) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("Bearer ") => token.trim_ascii(),
        _ => key.trim_ascii(),
    }
}
