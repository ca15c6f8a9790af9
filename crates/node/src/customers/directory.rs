//! A node's directory: the snapshot in force, and the digests by which its rows are found.

use std::sync::Arc;

use arc_swap::ArcSwap;
use data_encoding::HEXLOWER_PERMISSIVE;
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use siphasher::sip128::SipHasher13;
use tidegate_core::policy::{BEARER, DirectoryOutline, split_credential};
use tokio::sync::Notify;

use super::{
    rows::{Digest, KIND_BYTE},
    snapshot::Snapshot,
};
use crate::config::CustomersConfig;

/// A node's customer directory. Checks read it without locks.
pub struct Directory {
    pub(super) by: String,
    pub(super) is_hashed: bool,
    pub(super) allows_unknown_keys: bool,
    /// The key of the digests. It is random, so that nobody can aim keys at one shard.
    pub(super) salt: [u8; 16],
    pub(super) snapshot: ArcSwap<Snapshot>,
    /// Held while the snapshot is replaced.
    pub(super) commit: Mutex<()>,
    /// Signals that the copy lacks a change.
    pub(crate) is_unsaved: Notify,
    /// `None` until there are rows.
    pub(super) outline: Mutex<Option<Arc<DirectoryOutline>>>,
}

impl Directory {
    /// A directory that has not been read yet.
    pub fn new(config: &CustomersConfig) -> Self {
        Self {
            by: config.by.clone(),
            is_hashed: config.is_hashed,
            allows_unknown_keys: config.allows_unknown_keys,
            salt: rand::random(),
            snapshot: ArcSwap::default(),
            commit: Mutex::default(),
            is_unsaved: Notify::new(),
            outline: Mutex::default(),
        }
    }

    /// Describes it for the policies, or returns `None` if it has not been read yet.
    pub fn outline(&self) -> Option<Arc<DirectoryOutline>> {
        self.outline.lock().clone()
    }

    /// The number of keys.
    pub fn keys(&self) -> usize {
        self.snapshot.load().keys.count(|rows| rows.keys)
    }

    /// The number of rows whose changes are held back.
    pub fn held(&self) -> usize {
        self.snapshot.load().held()
    }

    #[inline]
    pub(super) fn digest_of_key(&self, key: &str) -> Digest {
        if self.is_hashed {
            self.salted(digest(&SHA256, key.as_bytes()).as_ref(), 0)
        } else {
            self.salted(key.as_bytes(), 0)
        }
    }

    /// The digest of a row's key column, or `None` if that should be a SHA-256 digest, and is not.
    pub(super) fn digest_of_cell(&self, cell: &str) -> Option<Digest> {
        if !self.is_hashed {
            return Some(self.digest_of_key(bare(cell)));
        }
        // PostgreSQL writes a `bytea` with this prefix.
        let hash = HEXLOWER_PERMISSIVE.decode(cell.trim_start_matches("\\x").as_bytes()).ok()?;
        (hash.len() == SHA256.output_len()).then(|| self.salted(&hash, 0))
    }

    #[inline]
    pub(super) fn digest_of_customer(&self, name: &str) -> Digest {
        self.salted(name.as_bytes(), 1)
    }

    #[inline]
    fn salted(&self, bytes: &[u8], kind: u8) -> Digest {
        let mut digest = SipHasher13::new_with_key(&self.salt).hash(bytes).as_bytes();
        digest[KIND_BYTE] = kind;
        digest
    }
}

/// How much of a check's key must go to leave the key of its row.
#[derive(Clone, Copy)]
pub(super) enum KeyForm {
    /// Its padding and `Bearer`, since an application may pass the `Authorization` header as it is.
    Bare,
    /// Any other scheme too. This comes second, because a row may include such a scheme.
    WithoutScheme,
}

impl KeyForm {
    #[inline]
    pub(super) fn of(self, key: &str) -> &str {
        match self {
            Self::Bare => bare(key),
            Self::WithoutScheme => split_credential(bare(key)).1,
        }
    }
}

#[inline]
fn bare(key: &str) -> &str {
    match split_credential(key.trim_ascii()) {
        (Some(BEARER), key) => key,
        _ => key.trim_ascii(),
    }
}
