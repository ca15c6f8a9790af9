//! The rows in force at one moment. A snapshot never changes, and shares its unchanged shards with the next one.

use std::{cmp::Reverse, sync::Arc};

use crate::{
    cells::{Columns, REPLACED_AT, cell, push_cell},
    rows::{Digest, Row, RowState, Rows},
};

/// Changing one key among a million copies about 250 rows.
pub(crate) const SHARDS: usize = 4_096;
/// How long a replaced or removed row is kept. No idempotency key lasts longer.
const FORMER_MILLIS: u64 = 86_400_000;
/// The most former versions of one row.
const MAX_VERSIONS: usize = 4;
/// The most former rows in a shard: about as many in all as a source may have.
const MAX_FORMER_ROWS: usize = 5_000;

#[inline]
pub(crate) fn shard_of(digest: &Digest) -> usize {
    usize::from(u16::from_le_bytes([digest[0], digest[1]])) % SHARDS
}

/// Rows by shard.
#[derive(Clone)]
pub(crate) struct Table(pub(crate) Vec<Arc<Rows>>);

impl Default for Table {
    fn default() -> Self {
        let empty = Arc::default();
        Self(vec![empty; SHARDS])
    }
}

impl Table {
    #[inline]
    pub(crate) fn shard(&self, digest: &Digest) -> &Rows {
        &self.0[shard_of(digest)]
    }

    #[inline]
    pub(crate) fn get(&self, digest: &Digest) -> Option<Row<'_>> {
        self.shard(digest).get(digest)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Row<'_>> {
        self.0.iter().flat_map(|rows| rows.iter())
    }

    pub(crate) fn count(&self, of: impl Fn(&Rows) -> usize) -> usize {
        self.0.iter().map(|rows| of(rows)).sum()
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.0.iter().zip(&other.0).all(|(one, other)| Arc::ptr_eq(one, other))
    }

    /// Combines two tables that were both made from this one. Where both have changed a row, `newer` wins.
    pub(crate) fn merge(&self, older: &Self, newer: &Self) -> Self {
        let merge = |((base, older), newer): ((&Arc<Rows>, &Arc<Rows>), &Arc<Rows>)| {
            if Arc::ptr_eq(base, newer) || Arc::ptr_eq(base, older) {
                return Arc::clone(if Arc::ptr_eq(base, newer) { older } else { newer });
            }
            let is_changed = |row: &Row<'_>| match (base.get(row.digest), newer.get(row.digest)) {
                (Some(before), Some(after)) => !before.is_like(after),
                (before, after) => before.is_some() != after.is_some(),
            };
            Arc::new(
                newer
                    .iter()
                    .filter(is_changed)
                    .chain(older.iter().filter(|row| !is_changed(row)))
                    .collect(),
            )
        };
        Self(self.0.iter().zip(&older.0).zip(&newer.0).map(merge).collect())
    }
}

/// The whole directory.
#[derive(Clone, Default)]
pub(crate) struct Snapshot {
    pub(crate) columns: Columns,
    /// One row for each of the source's: its customer, and its cells other than terms. A row without a key has its
    /// customer's digest.
    pub(crate) keys: Table,
    /// The terms of each customer.
    pub(crate) customers: Table,
    /// The rows of both tables that were replaced or removed in the last day.
    pub(crate) former: Table,
}

/// When a former row stopped being in force, in Unix milliseconds.
pub(crate) fn replaced_at(row: Row<'_>) -> u64 {
    cell(row.text, REPLACED_AT).and_then(|time| time.parse().ok()).unwrap_or(0)
}

fn has_expired(row: Row<'_>, now: u64) -> bool {
    now.saturating_sub(replaced_at(row)) >= FORMER_MILLIS
}

impl Snapshot {
    /// The rows that are held back.
    pub(crate) fn held(&self) -> usize {
        self.keys.count(|rows| rows.held).max(self.customers.count(|rows| rows.held))
    }

    /// The former versions of a row that have not expired.
    pub(crate) fn versions(
        &self,
        digest: &Digest,
        now: u64,
    ) -> impl Iterator<Item = Row<'_>> + use<'_> {
        self.former.shard(digest).all(*digest).filter(move |row| !has_expired(*row, now))
    }
}

/// The rows that a commit replaces or removes.
pub(crate) struct Retired {
    shards: Vec<Rows>,
    now: u64,
}

impl Retired {
    pub(crate) fn new(now: u64) -> Self {
        Self { shards: (0..SHARDS).map(|_| Rows::default()).collect(), now }
    }

    pub(crate) fn push(&mut self, row: Row<'_>) {
        let mut text = String::new();
        push_cell(&mut text, REPLACED_AT, &self.now.to_string());
        self.shards[shard_of(row.digest)].push(row.digest, RowState::Good, &(text + row.text));
    }

    /// Adds these rows to the `former` ones. If `sweeps`, expired rows also leave the shards that gain none.
    pub(crate) fn add_to(self, former: &Table, sweeps: bool) -> Table {
        let Self { shards, now } = self;
        let add = |(known, new): (&Arc<Rows>, Rows)| {
            if new.len() == 0 && !(sweeps && known.iter().any(|row| has_expired(row, now))) {
                return Arc::clone(known);
            }
            let mut rows: Vec<_> =
                new.iter().chain(known.iter().filter(|row| !has_expired(*row, now))).collect();
            rows.sort_by_cached_key(|row| (row.digest, Reverse(replaced_at(*row))));
            let versions = rows.chunk_by(|one, next| one.digest == next.digest);
            let mut rows: Vec<_> =
                versions.flat_map(|all| all.iter().copied().take(MAX_VERSIONS)).collect();
            rows.sort_by_cached_key(|row| Reverse(replaced_at(*row)));
            Arc::new(rows.into_iter().take(MAX_FORMER_ROWS).collect())
        };
        Table(former.0.iter().zip(shards).map(add).collect())
    }
}
