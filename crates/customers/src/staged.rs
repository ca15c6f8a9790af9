//! How a read differs from one table in force. Unchanged rows cost one byte each, so a reload needs little memory.

use std::sync::Arc;

use hashbrown::HashMap;

use crate::{
    rows::{Digest, HEAD_BYTES, Row, RowState, Rows},
    snapshot::{Table, shard_of},
};

/// Why a read's text for a row does not count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flag {
    /// The row keeps its last good version.
    Invalid,
    /// The source has the key without a customer.
    Revoked,
}

/// A read's rows in one shard.
pub(crate) struct StagedShard {
    /// The shard as it was before the source was asked.
    pub(crate) base: Arc<Rows>,
    /// Whether the read has had each good row of `base` as it is, by its offset divided by [`HEAD_BYTES`].
    confirmed: Vec<bool>,
    confirmed_count: usize,
    /// The other rows.
    pub(crate) changed: Rows,
    pub(crate) flags: HashMap<Digest, Flag>,
}

impl StagedShard {
    fn is_confirmed(&self, row: Row<'_>) -> bool {
        self.confirmed.get(row.at as usize / HEAD_BYTES) == Some(&true)
    }

    /// The text that the read has had for a digest so far.
    pub(crate) fn text(&self, digest: &Digest) -> Option<&str> {
        let unchanged = || self.base.get(digest).filter(|row| self.is_confirmed(*row));
        self.changed.get(digest).or_else(unchanged).map(|row| row.text)
    }

    /// Whether the read has had a digest at all.
    pub(crate) fn has(&self, digest: &Digest) -> bool {
        self.text(digest).is_some() || self.flags.contains_key(digest)
    }

    pub(crate) fn set(&mut self, digest: &Digest, text: &str) {
        let same =
            self.base.get(digest).filter(|row| (row.state, row.text) == (RowState::Good, text));
        match same.map(|row| row.at as usize / HEAD_BYTES) {
            Some(index) if self.changed.get(digest).is_none() => {
                self.confirmed.resize(self.base.bytes().len() / HEAD_BYTES, false);
                self.confirmed_count += usize::from(!self.confirmed[index]);
                self.confirmed[index] = true;
            }
            _ => self.changed.set(digest, text),
        }
    }

    /// A revocation outranks a fault.
    pub(crate) fn flag(&mut self, digest: &Digest, flag: Flag) {
        let known = self.flags.entry(*digest).or_insert(flag);
        if flag == Flag::Revoked {
            *known = flag;
        }
    }

    /// Whether the read certainly leaves the shard as it is. A read that `is_full` removes the rows that it lacks.
    pub(crate) fn is_unchanged(&self, is_full: bool) -> bool {
        self.changed.len() == 0
            && self.flags.is_empty()
            && (!is_full || self.confirmed_count == self.base.len())
    }
}

/// A read's rows in one table.
pub(crate) struct Staged(pub(crate) Vec<StagedShard>);

impl Staged {
    pub(crate) fn new(base: &Table) -> Self {
        let stage = |base: &Arc<Rows>| StagedShard {
            base: Arc::clone(base),
            confirmed: Vec::new(),
            confirmed_count: 0,
            changed: Rows::default(),
            flags: HashMap::new(),
        };
        Self(base.0.iter().map(stage).collect())
    }

    pub(crate) fn shard(&self, digest: &Digest) -> &StagedShard {
        &self.0[shard_of(digest)]
    }

    pub(crate) fn shard_mut(&mut self, digest: &Digest) -> &mut StagedShard {
        &mut self.0[shard_of(digest)]
    }
}
