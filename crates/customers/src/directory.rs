//! A directory: the snapshot in force, and the digests by which its rows are found.

use std::sync::Arc;

use arc_swap::ArcSwap;
use data_encoding::HEXLOWER_PERMISSIVE;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use siphasher::sip128::SipHasher13;
use tidegate_core::policy::{API_KEY, BEARER, DirectoryOutline, split_credential};

use crate::{
    rows::{Digest, KIND_BYTE},
    snapshot::Snapshot,
};

/// How a request finds its row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeySettings {
    /// The attribute, and the column, that finds a row.
    pub by: String,
    /// Whether that column has the SHA-256 digest of the key in hex, rather than the key.
    pub is_hashed: bool,
    /// Whether a key without a row is checked like a request without a key, rather than denied.
    pub allows_unknown_keys: bool,
}

impl Default for KeySettings {
    fn default() -> Self {
        Self { by: API_KEY.into(), is_hashed: false, allows_unknown_keys: false }
    }
}

/// A customer directory. Checks read it without locks.
pub struct Directory {
    pub(crate) by: String,
    pub(crate) is_hashed: bool,
    pub(crate) allows_unknown_keys: bool,
    /// The key of the digests. It is random, so that nobody can aim keys at one shard.
    pub(crate) salt: [u8; 16],
    pub(crate) snapshot: ArcSwap<Snapshot>,
    /// Held while the snapshot is replaced.
    pub(crate) commit: Mutex<()>,
    /// `None` until there are rows.
    pub(crate) outline: Mutex<Option<Arc<DirectoryOutline>>>,
}

impl Directory {
    /// A directory that has not been read yet.
    pub fn new(settings: &KeySettings) -> Self {
        Self {
            by: settings.by.clone(),
            is_hashed: settings.is_hashed,
            allows_unknown_keys: settings.allows_unknown_keys,
            salt: rand::random(),
            snapshot: ArcSwap::default(),
            commit: Mutex::default(),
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
    pub(crate) fn digest_of_key(&self, key: &str) -> Digest {
        if self.is_hashed {
            self.salted(&Sha256::digest(key), 0)
        } else {
            self.salted(key.as_bytes(), 0)
        }
    }

    /// The digest of a row's key column, or `None` if that should be a SHA-256 digest, and is not.
    pub(crate) fn digest_of_cell(&self, cell: &str) -> Option<Digest> {
        if !self.is_hashed {
            return Some(self.digest_of_key(bare(cell)));
        }
        // PostgreSQL writes a `bytea` with this prefix.
        let hash = HEXLOWER_PERMISSIVE.decode(cell.trim_start_matches("\\x").as_bytes()).ok()?;
        (hash.len() == Sha256::output_size()).then(|| self.salted(&hash, 0))
    }

    #[inline]
    pub(crate) fn digest_of_customer(&self, name: &str) -> Digest {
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
pub(crate) enum KeyForm {
    /// Its padding and `Bearer`, since an application may pass the `Authorization` header as it is.
    Bare,
    /// Any other scheme too. This comes second, because a row may include such a scheme.
    WithoutScheme,
}

impl KeyForm {
    #[inline]
    pub(crate) fn of(self, key: &str) -> &str {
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
