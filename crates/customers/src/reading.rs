//! One read of the source. It sorts each row's cells to its key and its customer, and changes nothing until it commits.

use std::{fmt, sync::Arc};

use hashbrown::{HashMap, HashSet};
use sha2::{Digest as _, Sha256};
use tidegate_text::cell;

use crate::{
    cells::{self, CUSTOMER_ID, ColumnId},
    directory::Directory,
    needs::Needs,
    parser::{ParsedRow, RowError, RowParser},
    rows::Digest,
    snapshot::Snapshot,
    staged::{Flag, Staged},
    warnings::Samples,
};

const MAX_ROWS: usize = 20_000_000;
const MAX_LISTED: usize = 10;

/// A source cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// A file cannot be opened or read. Retrying may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// The content is unusable until it changes.
    #[error("{0}")]
    Invalid(String),
}

/// Which rows a read returns.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Extent {
    /// Every row, so the others have been deleted.
    All,
    /// Only those that have changed recently.
    Changes,
}

/// Names a row without its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    Line(u64),
    /// The start of its key's SHA-256.
    Hash(u32),
    Unknown,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Line(line) => write!(f, "line {line}"),
            Self::Hash(hash) => write!(f, "the row whose key's SHA-256 starts with {hash:08x}"),
            Self::Unknown => f.write_str("a row without a key"),
        }
    }
}

/// The rows that a read has left out.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InvalidRows {
    /// How many there are.
    pub count: usize,
    /// A sample, each with its place and its error.
    listed: Vec<(Place, String)>,
}

impl InvalidRows {
    fn add(&mut self, place: impl FnOnce() -> Place, error: &RowError) {
        self.count += 1;
        if self.listed.len() < MAX_LISTED {
            self.listed.push((place(), error.to_string()));
        }
    }

    /// A description that anyone may see, or `None` if there are none.
    pub fn summary(&self) -> Option<String> {
        let (count, (place, error)) = (self.count, self.listed.first()?);
        let place = if let Place::Line(_) = place { place.to_string() } else { "the first".into() };
        Some(format!(
            "invalid rows and their customers keep their last good version, {count} in total, and the node's log lists \
             them. In {place}, {error}"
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
    pub(crate) directory: Arc<Directory>,
    /// The rows as they were before the source was asked.
    pub(crate) base: Arc<Snapshot>,
    pub(crate) extent: Extent,
    pub(crate) needs: Arc<Needs>,
    /// Set once the header has arrived.
    pub(crate) parser: Option<RowParser>,
    pub(crate) keys: Staged,
    pub(crate) customers: Staged,
    /// The customers with rows that lack a date, which another of their rows may have, and the keys of those rows.
    undated: HashMap<Digest, (Place, ColumnId, Vec<Digest>)>,
    /// A file's last row and its line, if that has no line ending. The file may have been cut within it.
    pub(crate) unterminated: Option<(Vec<String>, u64)>,
    rows: usize,
    pub(crate) valid_rows: usize,
    /// The latest row, to reuse its memory.
    row: ParsedRow,
    pub(crate) invalid: InvalidRows,
    pub(crate) samples: Samples,
    /// The keys and customers that the read should have had, but has not so far.
    pub expected: HashSet<Digest>,
    /// A time, by the database's clock, from which a read of changes misses nothing that this one lacks.
    pub next_since: Option<String>,
}

impl Reading {
    /// Call this before asking the source, or a row that is committed in between would look deleted.
    pub fn begin(directory: &Arc<Directory>, extent: Extent, needs: Arc<Needs>) -> Self {
        let base = directory.snapshot.load_full();
        Self {
            directory: Arc::clone(directory),
            keys: Staged::new(&base.keys),
            customers: Staged::new(&base.customers),
            base,
            extent,
            needs,
            parser: None,
            undated: HashMap::new(),
            unterminated: None,
            rows: 0,
            valid_rows: 0,
            row: ParsedRow::default(),
            invalid: InvalidRows::default(),
            samples: Samples::default(),
            expected: HashSet::new(),
            next_since: None,
        }
    }

    /// Names the columns, before any row. `commas_group` says that a comma in a number is no decimal mark.
    pub fn set_header(&mut self, header: &[&str], commas_group: bool) -> Result<(), ReadError> {
        let parser =
            RowParser::new(&self.directory.by, header, &self.base.columns, Arc::clone(&self.needs));
        let mut parser = parser.map_err(|error| ReadError::Invalid(error.to_string()))?;
        parser.commas_group = commas_group;
        match self.extent {
            Extent::All => self.samples = Samples::of(&parser.columns, &self.needs.policies),
            Extent::Changes if parser.columns == self.base.columns => {}
            Extent::Changes => {
                let message = "it has other columns than `customers.query`: select the same ones";
                return Err(ReadError::Invalid(message.into()));
            }
        }
        match self.parser.replace(parser) {
            None => Ok(()),
            Some(_) => Err(ReadError::Invalid("it has several results: write one SELECT".into())),
        }
    }

    fn parser(&self) -> &RowParser {
        self.parser.as_ref().expect("the header comes first")
    }

    /// A row's key, which is empty if it has none.
    fn key_of<'a>(&self, cells: &[&'a str]) -> &'a str {
        cells.get(self.parser().key).map_or("", |key| cell::value(key))
    }

    /// The row in force that has the key among these cells.
    pub(crate) fn known_key(&self, cells: &[&str]) -> Option<Digest> {
        self.directory
            .digest_of_cell(self.key_of(cells))
            .filter(|digest| self.base.keys.get(digest).is_some())
    }

    /// Adds a row. `line` is its line in a file.
    pub fn add(&mut self, cells: &[&str], line: Option<u64>) -> Result<(), ReadError> {
        // Spreadsheets save blank rows.
        if cells.iter().all(|text| cell::value(text).is_empty()) {
            return Ok(());
        }
        self.rows += 1;
        if self.rows > MAX_ROWS {
            return Err(ReadError::Invalid(format!(
                "it has more than {MAX_ROWS} rows: leave out unused keys"
            )));
        }

        let key = self.key_of(cells);
        let digest = match self.directory.digest_of_cell(key) {
            _ if key.is_empty() => Ok(None),
            _ if cell::is_formula_error(key) => Err(RowError::NotAValue(self.directory.by.clone())),
            _ if key.contains(char::REPLACEMENT_CHARACTER) => {
                Err(RowError::NotUtf8(self.directory.by.clone()))
            }
            digest => digest.map(Some).ok_or(RowError::NotADigest),
        };
        let is_digest = self.directory.is_hashed && digest.is_ok();
        self.add_hashed(digest, cells, || place_of(key, line, is_digest));
        Ok(())
    }

    /// Adds a row of a copy, which has only the digest of its key.
    pub(crate) fn add_copied(&mut self, key: Digest, cells: &[&str]) {
        self.add_hashed(Ok(Some(key)), cells, || Place::Unknown);
    }

    fn add_hashed(
        &mut self,
        key: Result<Option<Digest>, RowError>,
        cells: &[&str],
        place: impl Fn() -> Place,
    ) {
        let name = self.parser().customer_of(cells);
        let customer = name
            .filter(|name| !name.is_empty())
            .map(|name| self.directory.digest_of_customer(name));
        let known_key = key.as_ref().ok().copied().flatten();
        if !self.expected.is_empty() {
            known_key.iter().chain(&customer).for_each(|digest| _ = self.expected.remove(digest));
        }

        let result = key.and_then(|key| match (key, name) {
            (Some(key), Some("")) => {
                self.keys.shard_mut(&key).flag(&key, Flag::Revoked);
                self.valid_rows += 1;
                Ok(())
            }
            _ => self.add_valid(key.or(customer).ok_or(RowError::NoKey)?, customer, cells, &place),
        });
        match result {
            Ok(()) => return,
            // The key itself is fine, and works under its customer's last good terms.
            Err(RowError::Disagrees) => {}
            Err(_) => known_key.or(customer).iter().for_each(|key| self.spare(key)),
        }
        customer
            .iter()
            .for_each(|customer| self.customers.shard_mut(customer).flag(customer, Flag::Invalid));
        result.inspect_err(|error| self.invalid.add(place, error)).ok();
    }

    /// Stages a row, unless it is invalid. A row without a key is stored under its customer's digest.
    fn add_valid(
        &mut self,
        key: Digest,
        customer: Option<Digest>,
        cells: &[&str],
        place: impl Fn() -> Place,
    ) -> Result<(), RowError> {
        let Self { parser, row, keys, customers, .. } = self;
        let parser = parser.as_ref().expect("the header comes first");
        parser.parse(cells, row)?;
        match (parser.missing_date(row), customer) {
            (Some(date), Some(customer)) => {
                let entry =
                    self.undated.entry(customer).or_insert_with(|| (place(), date, Vec::new()));
                entry.2.push(key);
            }
            (Some(date), None) => return Err(undated(parser, date)),
            (None, _) => {}
        }
        self.valid_rows += 1;
        self.samples.add(row);

        // The terms count even if the key is repeated, so that the result does not depend on the order of the rows.
        let mut agrees = true;
        if let Some(customer) = &customer {
            let shard = customers.shard_mut(customer);
            match shard.text(customer) {
                None => shard.set(customer, &row.terms),
                Some(earlier) if earlier == row.terms => {}
                Some(earlier) => {
                    let merged;
                    (merged, agrees) = cells::merge(earlier, &row.terms);
                    if merged != earlier {
                        shard.set(customer, &merged);
                    }
                }
            }
        }

        let shard = keys.shard_mut(&key);
        match shard.text(&key) {
            None => shard.set(&key, &row.key),
            // Only a key has attributes, so the other cells of rows without one do not matter.
            Some(earlier) if earlier == row.key || Some(key) == customer => {}
            Some(earlier) => {
                let other = cells::cell(earlier, CUSTOMER_ID)
                    .map(|name| self.directory.digest_of_customer(name));
                other
                    .iter()
                    .for_each(|other| customers.shard_mut(other).flag(other, Flag::Invalid));
                return Err(RowError::RepeatedKey);
            }
        }
        if agrees { Ok(()) } else { Err(RowError::Disagrees) }
    }

    /// Keeps the last good version of a key's row, and the terms that this row may have given its customer.
    pub(crate) fn spare(&mut self, key: &Digest) {
        self.keys.shard_mut(key).flag(key, Flag::Invalid);
        if let Some(name) =
            self.base.keys.get(key).and_then(|row| cells::cell(row.text, CUSTOMER_ID))
        {
            let customer = self.directory.digest_of_customer(name);
            self.customers.shard_mut(&customer).flag(&customer, Flag::Invalid);
        }
    }

    /// Reports the customers that lack a date in all their rows. Those in `partial` have rows beyond this read.
    pub(crate) fn flag_undated(&mut self, partial: &HashSet<Digest>) {
        let mut undated_rows: Vec<_> = self.undated.drain().collect();
        undated_rows.sort_unstable_by_key(|(_, (place, ..))| *place);
        for (customer, (place, date, keys)) in undated_rows {
            let known = self.base.customers.get(&customer).filter(|_| partial.contains(&customer));
            let mut texts = self
                .customers
                .shard(&customer)
                .text(&customer)
                .into_iter()
                .chain(known.map(|row| row.text));
            if !texts.any(|text| cells::cell(text, date).is_some()) {
                self.customers.shard_mut(&customer).flag(&customer, Flag::Invalid);
                // Without good terms to fall back on, every request under these keys would be rejected.
                let last = self.base.customers.get(&customer);
                if last.is_none_or(|row| cells::cell(row.text, date).is_none()) {
                    keys.iter().for_each(|key| self.spare(key));
                }
                let error = undated(self.parser(), date);
                self.invalid.add(|| place, &error);
            }
        }
    }

    /// The error of a full read without a valid row. Row-level security, a truncated file and a wrong `hash` all look like
    /// a business without customers.
    pub(crate) fn empty_error(&self) -> ReadError {
        ReadError::Invalid(match self.invalid.listed.first() {
            Some((place, error)) => format!("all its rows are invalid. In {place}, {error}"),
            None => "it has no rows: check the query and row-level security, or add an unused key"
                .into(),
        })
    }
}

fn undated(parser: &RowParser, date: ColumnId) -> RowError {
    RowError::Undated(
        parser.columns.get(date).map(|column| column.name.clone()).unwrap_or_default(),
    )
}

fn place_of(key: &str, line: Option<u64>, is_digest: bool) -> Place {
    let hash = match line {
        Some(line) => return Place::Line(line),
        None if key.is_empty() => None,
        None if is_digest => u32::from_str_radix(&key.trim_start_matches("\\x")[..8], 16).ok(),
        None => Sha256::digest(key).first_chunk().copied().map(u32::from_be_bytes),
    };
    hash.map_or(Place::Unknown, Place::Hash)
}
