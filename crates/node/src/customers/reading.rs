//! One read of the source. It keeps only the rows that differ from the directory, and changes nothing until it commits.

use std::{collections::BTreeSet, fmt, sync::Arc};

use data_encoding::HEXLOWER;
use ring::digest::{SHA256, digest};
use tidegate_core::policy::{DirectoryOutline, PolicySet};

use super::{
    columns::{RowError, RowParser},
    directory::{Columns, Directory, Shard, shard_of},
    rows::{Digest, HEAD_BYTES, Row, Rows},
};
use crate::policies::SourceError;

const MAX_ROWS: usize = 20_000_000;
/// Each combination of quotas adds limits to the policies.
const MAX_DISTINCT_QUOTAS: usize = 100_000;
const MAX_LISTED: usize = 10;

/// Which rows a read returns.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    /// Every row, so the others have been deleted.
    All,
    /// Only those that have changed recently.
    Changes,
}

/// How a read has met one of the directory's rows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sighting {
    None,
    Unchanged,
    /// The row keeps its last good version.
    Invalid,
}

/// The changes to one shard.
struct StagedShard {
    /// The shard as it was before the source was asked.
    base: Arc<Shard>,
    /// For each row of `base`, at its offset divided by [`HEAD_BYTES`]. Empty until one is met.
    sightings: Vec<Sighting>,
    changed: Rows,
}

impl StagedShard {
    fn sighting(&self, at: u32) -> Sighting {
        self.sightings.get(at as usize / HEAD_BYTES).copied().unwrap_or(Sighting::None)
    }

    fn set_sighting(&mut self, at: u32, sighting: Sighting) {
        self.sightings.resize(self.base.rows.bytes().len() / HEAD_BYTES, Sighting::None);
        self.sightings[at as usize / HEAD_BYTES] = sighting;
    }

    /// Adds a valid row, and returns false if the read has had another one with that key.
    fn add(&mut self, digest: &Digest, text: &str, columns: &Columns) -> bool {
        if let Some(earlier) = self.changed.get(digest) {
            return earlier.text == text;
        }
        let known = self.base.rows.get(digest).filter(|_| *self.base.columns == *columns);
        match known.map(|row| (row.at, row.text == text)) {
            Some((at, true)) => self.set_sighting(at, Sighting::Unchanged),
            Some((at, false)) if self.sighting(at) == Sighting::Unchanged => return false,
            Some((_, false)) | None => self.changed.push(digest, text),
        }
        true
    }

    /// Keeps the last good version of an invalid row, unless the columns have changed since.
    fn spare(&mut self, digest: &Digest, columns: &Columns) {
        let known = self.base.rows.find(digest).filter(|_| *self.base.columns == *columns);
        if let Some(at) = known.filter(|at| self.sighting(*at) == Sighting::None) {
            self.set_sighting(at, Sighting::Invalid);
        }
    }

    /// The rows that should replace those of the `live` shard, or `None` if they stay.
    fn merge(&self, live: &Arc<Shard>, columns: &Columns, extent: Extent) -> Option<Rows> {
        let is_comparable = *live.columns == *columns;
        if extent == Extent::Changes {
            let has_changed = is_comparable && self.changed.len() > 0;
            return has_changed.then(|| Rows::collect(self.changed.iter().chain(live.rows.iter())));
        }

        let is_kept = |row: &Row<'_>| self.sighting(row.at) != Sighting::None;
        let kept = self.sightings.iter().filter(|it| **it != Sighting::None).count();
        if is_comparable && self.changed.len() == 0 && kept == self.base.rows.len() {
            return None;
        }
        // A full read takes long, so changes that were committed meanwhile are newer than its rows.
        let has_newer = is_comparable && !Arc::ptr_eq(live, &self.base);
        let is_newer =
            |row: &Row<'_>| self.base.rows.get(row.digest).is_none_or(|old| old.text != row.text);
        let newer = live.rows.iter().take_while(|_| has_newer).filter(is_newer);
        Some(Rows::collect(
            newer.chain(self.changed.iter()).chain(self.base.rows.iter().filter(is_kept)),
        ))
    }
}

/// The rows that a read has left out.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InvalidRows {
    /// How many there are.
    pub count: usize,
    /// A sample, each with its place and its error.
    listed: Vec<(String, String)>,
}

impl InvalidRows {
    /// A description that anyone may see, or `None` if there are none.
    pub fn summary(&self) -> Option<String> {
        let (count, (_, error)) = (self.count, self.listed.first()?);
        Some(format!(
            "invalid rows keep their last good version, {count} in total, and the node's log lists them. In the first, {error}"
        ))
    }
}

impl fmt::Display for InvalidRows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "invalid rows, {} in total:", self.count)?;
        self.listed.iter().try_for_each(|(place, error)| write!(f, "\n{place}: {error}"))
    }
}

/// A read in progress.
pub struct Reading {
    directory: Arc<Directory>,
    extent: Extent,
    policies: Arc<PolicySet>,
    /// Set once the header has arrived.
    parser: Option<RowParser>,
    shards: Vec<StagedShard>,
    /// The rows so far, including invalid ones.
    rows: usize,
    /// The text of the latest row, to reuse its memory.
    text: String,
    /// The rows that were left out.
    pub invalid: InvalidRows,
    /// A time, by the database's clock, from which a read of changes misses nothing that this one lacks.
    pub(crate) next_since: Option<String>,
}

impl Reading {
    /// Call this before asking the source, or a row that is committed in between would look deleted.
    pub(super) fn begin(
        directory: &Arc<Directory>,
        extent: Extent,
        policies: Arc<PolicySet>,
    ) -> Self {
        let stage = |base| StagedShard { base, sightings: Vec::new(), changed: Rows::default() };
        Self {
            directory: Arc::clone(directory),
            extent,
            policies,
            parser: None,
            shards: directory.shards.iter().map(|shard| stage(shard.load_full())).collect(),
            rows: 0,
            text: String::new(),
            invalid: InvalidRows::default(),
            next_since: None,
        }
    }

    pub(super) fn set_header(&mut self, header: &[&str]) -> Result<(), SourceError> {
        let parser = RowParser::new(&self.directory.by, header, Arc::clone(&self.policies));
        let parser = parser.map_err(|error| SourceError::Wrong(error.to_string()))?;
        if self.extent == Extent::Changes && parser.columns != self.shards[0].base.columns {
            return Err(SourceError::Wrong(
                "it has other columns than `customers.query`: select the same ones".into(),
            ));
        }
        match self.parser.replace(parser) {
            None => Ok(()),
            Some(_) => Err(SourceError::Wrong("it has several results: write one SELECT".into())),
        }
    }

    /// Adds a row. `line` is its line in a file.
    pub(super) fn add(&mut self, cells: &[&str], line: Option<u64>) -> Result<(), SourceError> {
        let parser = self.parser.as_mut().expect("the header comes first");
        // Spreadsheets save blank rows.
        if cells.iter().all(|cell| cell.trim().is_empty()) {
            return Ok(());
        }
        self.rows += 1;
        if self.rows > MAX_ROWS {
            return Err(SourceError::Wrong(format!(
                "it has more than {MAX_ROWS} rows: leave out unused keys"
            )));
        }

        let key = cells.get(parser.key).map_or("", |key| key.trim());
        let digest = self.directory.digest_of_cell(key).filter(|_| !key.is_empty());
        let parsed = match digest {
            _ if cells.len() != parser.width => Err(RowError::Misaligned),
            Some(digest) => parser.parse(cells, &mut self.text).map(|()| digest),
            None if key.is_empty() => Err(RowError::NoKey),
            None => Err(RowError::NotADigest),
        };

        let place = || place_of(key, line, self.directory.is_hashed && digest.is_some());
        match parsed {
            Ok(digest)
                if self.shards[shard_of(&digest)].add(&digest, &self.text, &parser.columns) => {}
            Ok(_) => {
                let place = place();
                return Err(SourceError::Wrong(format!(
                    "{place} repeats a key with other values: keep one row for each key"
                )));
            }
            Err(error) => {
                if let Some(digest) = &digest {
                    self.shards[shard_of(digest)].spare(digest, &parser.columns);
                }
                self.invalid.count += 1;
                if self.invalid.listed.len() < MAX_LISTED {
                    self.invalid.listed.push((place(), error.to_string()));
                }
            }
        }
        Ok(())
    }

    /// Puts the rows in force, and returns whether any have changed. If the outline changes, `announce` gets it first,
    /// so that the policies know a row's quotas before any check has them. May block.
    ///
    /// # Errors
    ///
    /// Fails, and changes nothing, if the directory would lose all its rows or have too many distinct quotas.
    pub fn commit(
        self,
        announce: impl FnOnce(&Arc<DirectoryOutline>),
    ) -> Result<bool, SourceError> {
        let Self { directory, extent, parser, shards, rows, invalid, .. } = self;
        let parser = parser
            .ok_or_else(|| SourceError::Wrong("it has no result: write one SELECT".into()))?;
        let _alone = directory.commit.lock();
        let known = directory.outline();

        // Row-level security, a truncated file and a wrong `hash` all look like a business without customers.
        if extent == Extent::All && rows == invalid.count {
            return Err(SourceError::Wrong(match invalid.listed.first() {
                Some((place, error)) => format!("all its rows are invalid. In {place}, {error}"),
                None => {
                    "it has no rows: check the query and row-level security, or add an unused key"
                        .into()
                }
            }));
        }
        let has_changes = shards.iter().any(|shard| shard.changed.len() > 0);
        if extent == Extent::Changes
            && (!has_changes || directory.shards[0].load().columns != parser.columns)
        {
            return Ok(false);
        }

        // The quotas of the old rows stay until the next full read, since checks in flight may still have them.
        let mut outline = parser.outline;
        match (extent, &known) {
            (Extent::Changes, Some(known)) => outline.quotas.clone_from(&known.quotas),
            _ => directory.shards.iter().map(arc_swap::ArcSwapAny::load).for_each(|live| {
                add_quotas(&mut outline.quotas, &live.columns, &live.rows);
            }),
        }
        shards
            .iter()
            .for_each(|shard| add_quotas(&mut outline.quotas, &parser.columns, &shard.changed));
        if outline.quotas.len() > MAX_DISTINCT_QUOTAS {
            return Err(SourceError::Wrong(format!(
                "its rows have more than {MAX_DISTINCT_QUOTAS} distinct sets of quotas: give most customers a tier"
            )));
        }
        let outline = Arc::new(outline);
        if known.as_ref() != Some(&outline) {
            announce(&outline);
        }

        // Each old shard is freed before the next new one is built.
        let mut has_changed = false;
        for (slot, staged) in directory.shards.iter().zip(shards) {
            if let Some(rows) = staged.merge(&slot.load_full(), &parser.columns, extent) {
                slot.store(Arc::new(Shard { columns: Arc::clone(&parser.columns), rows }));
                has_changed = true;
            }
        }
        *directory.outline.lock() = Some(outline);
        Ok(has_changed)
    }
}

pub(super) fn add_quotas(known: &mut BTreeSet<Box<str>>, columns: &Columns, rows: &Rows) {
    for text in Shard::quotas(columns, rows) {
        if !known.contains(text) {
            known.insert(text.into());
        }
    }
}

/// Names a row without its key: by its line, or else by the start of the key's SHA-256.
fn place_of(key: &str, line: Option<u64>, is_digest: bool) -> String {
    let hash = match line {
        Some(line) => return format!("line {line}"),
        None if key.is_empty() => return "a row".into(),
        None if is_digest => key.trim_start_matches("\\x").to_owned(),
        None => HEXLOWER.encode(digest(&SHA256, key.as_bytes()).as_ref()),
    };
    format!("the row whose key's SHA-256 starts with {}", &hash[..8])
}
