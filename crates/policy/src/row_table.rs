//! The client table, as a persistent map whose clones share unchanged shards.
//!
//! Updating one row in a million copies only a few hundred, and checks keep reading the previous version meanwhile.

use alloc::{boxed::Box, collections::BTreeMap, sync::Arc, vec, vec::Vec};
use core::fmt;

use super::Until;
use tidegate_model::ids::{CallerHasher, Secret};

const SHARDS: usize = 4_096;

/// One client's settings under one policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientRow<'a> {
    /// One of the policy's tiers.
    pub tier: Option<&'a str>,
    /// The unparsed quotas by limit name. They take precedence over the tier's.
    pub quotas: Option<&'a str>,
    /// When the tier and the quotas end.
    pub until: Until,
    /// The month, 1 to 12, and the day on which the client's periods begin.
    pub anchor: Option<(u8, u8)>,
}

/// A policy name, a client and its new row, or `None` to delete the row.
pub type RowChange<'a> = (&'a str, &'a str, Option<ClientRow<'a>>);

/// The settings that many rows share, which are stored and validated only once.
pub(super) struct RowTerms {
    pub(super) policy: Box<str>,
    pub(super) tier: Option<Box<str>>,
    pub(super) quotas: Option<Box<str>>,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) struct StoredRow {
    /// The hash of its policy and client.
    key: u64,
    pub(super) client: Box<str>,
    /// The hash of its [`RowTerms`].
    pub(super) terms: u64,
    pub(super) until: Until,
    pub(super) anchor: Option<(u8, u8)>,
}

impl StoredRow {
    fn hash(&self) -> u64 {
        let mut hasher = hasher();
        hasher.add_bytes(&self.key.to_le_bytes());
        hasher.add_bytes(&self.terms.to_le_bytes());
        hasher.add_bytes(&self.until.0.to_le_bytes());
        hasher.add_bytes(&<[u8; 2]>::from(self.anchor.unwrap_or_default()));
        hasher.finish().0[0]
    }
}

/// The rows of all policies, including invalid ones.
#[derive(Clone)]
pub struct RowTable {
    /// Each is sorted by key and client.
    shards: Vec<Arc<Vec<StoredRow>>>,
    /// By their hash, each with the number of its rows.
    pub(super) terms: BTreeMap<u64, (Arc<RowTerms>, u64)>,
    len: usize,
    hash: u64,
}

impl RowTable {
    /// The number of rows.
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Whether there is no row.
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The sum of the hashes of all rows. It does not depend on the order of changes.
    pub const fn hash(&self) -> u64 {
        self.hash
    }

    /// Adds, replaces or removes the row of a client.
    pub fn apply(&mut self, (policy, client, row): RowChange<'_>) {
        let key = key_of(policy, client);
        let new = row.map(|row| {
            let (terms, ClientRow { until, anchor, .. }) = (self.add_terms(policy, row), row);
            StoredRow { key, client: client.into(), terms, until, anchor }
        });
        if let Some(new) = &new {
            (self.len, self.hash) = (self.len + 1, self.hash.wrapping_add(new.hash()));
        }
        let shard = Arc::make_mut(&mut self.shards[key as usize % SHARDS]);
        let position = position(shard, key, client);
        let old = position.ok().map(|at| shard.remove(at));
        if let (Some(new), Ok(at) | Err(at)) = (new, position) {
            // Doubling would leave a third of the table's memory unused.
            if shard.len() == shard.capacity() {
                shard.reserve_exact(shard.len() / 8 + 1);
            }
            shard.insert(at, new);
        }
        let Some(old) = old else { return };
        (self.len, self.hash) = (self.len - 1, self.hash.wrapping_sub(old.hash()));
        match self.terms.get_mut(&old.terms) {
            Some((_, rows)) if *rows > 1 => *rows -= 1,
            _ => drop(self.terms.remove(&old.terms)),
        }
    }

    /// Counts one more row with these terms, and returns their hash.
    fn add_terms(&mut self, policy: &str, row: ClientRow<'_>) -> u64 {
        let ClientRow { tier, quotas, .. } = row;
        let add = |hasher: CallerHasher, text: Option<&str>| match text {
            Some(text) => hasher.part("text").part(text),
            None => hasher.part("null"),
        };
        let hash = add(add(hasher().part(policy), tier), quotas).finish().0[0];
        let terms = || RowTerms {
            policy: policy.into(),
            tier: tier.map(Into::into),
            quotas: quotas.map(Into::into),
        };
        self.terms.entry(hash).or_insert_with(|| (Arc::new(terms()), 0)).1 += 1;
        hash
    }

    /// The changes that turn `old` into this table. Shards that both share are not read.
    pub fn changes_since<'a>(&'a self, old: &'a Self) -> impl Iterator<Item = RowChange<'a>> {
        let pairs = self.shards.iter().zip(&old.shards);
        pairs.filter(|(now, before)| !Arc::ptr_eq(now, before)).flat_map(move |(now, before)| {
            let gone = before.iter().filter(move |row| find(now, row.key, &row.client).is_none());
            let gone = gone.map(move |row| (&*old.terms_of(row).policy, &*row.client, None));
            let set = now.iter().filter(move |row| find(before, row.key, &row.client) != Some(row));
            gone.chain(set.map(move |row| {
                let RowTerms { policy, tier, quotas } = self.terms_of(row);
                let tier = tier.as_deref();
                let quotas = quotas.as_deref();
                let whole = ClientRow { tier, quotas, until: row.until, anchor: row.anchor };
                (&**policy, &*row.client, Some(whole))
            }))
        })
    }

    pub(super) fn get(&self, policy: &str, client: &str) -> Option<&StoredRow> {
        let key = key_of(policy, client);
        find(&self.shards[key as usize % SHARDS], key, client)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &StoredRow> {
        self.shards.iter().flat_map(|shard| shard.iter())
    }

    pub(super) fn terms_of(&self, row: &StoredRow) -> &RowTerms {
        &self.terms[&row.terms].0
    }
}

fn hasher() -> CallerHasher {
    CallerHasher::new(&Secret([0; 16]))
}

fn key_of(policy: &str, client: &str) -> u64 {
    hasher().part(policy).part(client).finish().0[0]
}

fn position(shard: &[StoredRow], key: u64, client: &str) -> Result<usize, usize> {
    shard.binary_search_by(|row| row.key.cmp(&key).then_with(|| (*row.client).cmp(client)))
}

fn find<'a>(shard: &'a [StoredRow], key: u64, client: &str) -> Option<&'a StoredRow> {
    position(shard, key, client).ok().map(|at| &shard[at])
}

impl Default for RowTable {
    fn default() -> Self {
        let empty = Arc::new(Vec::new());
        Self { shards: vec![empty; SHARDS], terms: BTreeMap::new(), len: 0, hash: 0 }
    }
}

impl PartialEq for RowTable {
    fn eq(&self, other: &Self) -> bool {
        (self.len, self.hash) == (other.len, other.hash)
    }
}

impl Eq for RowTable {}

impl fmt::Debug for RowTable {
    /// Clients may be API keys.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RowTable({} rows, {:016x})", self.len, self.hash)
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;

    fn row(tier: &str) -> Option<ClientRow<'_>> {
        Some(ClientRow { tier: Some(tier), quotas: None, until: Until::NEVER, anchor: None })
    }

    #[test]
    fn updates_copy_one_shard_and_hash_ignores_history() {
        let mut old = RowTable::default();
        (0..10_000).for_each(|n| old.apply(("p", &n.to_string(), row("a"))));
        let changes = [("p", "1", row("b")), ("p", "2", None), ("q", "1", row("a"))];
        let mut new = old.clone();
        changes.into_iter().for_each(|change| new.apply(change));
        let copied = new.shards.iter().zip(&old.shards).filter(|(a, b)| !Arc::ptr_eq(a, b));
        assert!(copied.count() <= changes.len());
        let mut found: Vec<_> = new.changes_since(&old).collect();
        found.sort_by_key(|(policy, client, _)| (*policy, *client));
        assert_eq!(found, changes);
        assert!(new != old && new.len() == 10_000 && new.terms.len() == 3);

        let mut back = new.clone();
        old.changes_since(&new).for_each(|change| back.apply(change));
        assert!(back == old && back.terms.len() == 1);
    }
}
