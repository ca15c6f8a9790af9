//! Ends a read: decides which of its changes apply, and puts the next snapshot in force.

use std::sync::Arc;

use hashbrown::HashSet;
use tidegate_core::policy::DirectoryOutline;

use super::{
    reading::{Extent, InvalidRows, ReadError, Reading},
    rows::Digest,
    snapshot::{Retired, Snapshot, Table},
    warnings,
};
use build::Builder;
use changes::Changes;

mod build;
mod changes;
mod holds;

/// The result of a read.
#[derive(Default)]
pub struct Report {
    /// Whether the rows in force have changed.
    pub has_changed: bool,
    /// The rows that were left out.
    pub invalid: InvalidRows,
    /// The ways in which the source and the policies do not fit together. Only a full read has any.
    pub warnings: Vec<String>,
    /// The source's headings, whether they are used or not.
    pub headings: Vec<String>,
    /// Whether a read of changes had other terms for a customer, but not all of its rows.
    pub needs_full_read: bool,
    /// A sample of the keys and customers that are new or have new values.
    pub updated: HashSet<Digest>,
}

/// A change that a commit is about to make. No check has seen it yet.
pub enum Change<'a> {
    /// The columns change. The policies must know a column before any check has it.
    Outline(&'a Arc<DirectoryOutline>),
    /// The rows change, so any copy must be saved again.
    Rows,
}

impl Reading {
    /// Puts the rows in force. `accepts_held` applies the changes that earlier reads have held back, and `now` is in Unix
    /// milliseconds. May block.
    ///
    /// # Errors
    ///
    /// Fails, and changes nothing, if the source has no valid row.
    pub fn commit(
        mut self,
        accepts_held: bool,
        now: u64,
        announce: impl Fn(Change<'_>),
    ) -> Result<Report, ReadError> {
        if self.parser.is_none() {
            return Err(ReadError::Invalid("it has no result: write one SELECT".into()));
        }
        self.decide_last_row(accepts_held)?;
        if self.extent == Extent::All && self.valid_rows == 0 {
            return Err(self.empty_error());
        }

        let partial = changes::partial_customers(&self);
        self.flag_undated(&partial);
        let changes = Changes::new(&self, partial);
        let holds = holds::decide(&self, &changes, accepts_held, None);
        let needs_full_read = changes.needs_full_read(&self);

        let Self {
            directory, base, extent, needs, parser, keys, customers, invalid, samples, ..
        } = self;
        let parser = parser.expect("it was checked");
        let mut builder = Builder::new(&directory, changes, holds, Retired::new(now));
        let keys = builder.keys(keys, &customers);
        let customers = builder.customers(customers);
        let Builder { retired, updated, .. } = builder;

        // Full reads and reads of changes run side by side. A full read takes long, so the other one's rows are newer.
        let _alone = directory.commit.lock();
        let live = directory.snapshot.load_full();
        let is_full = extent == Extent::All;
        let merge = |base: &Table, own, live| {
            if is_full { base.merge(own, live) } else { base.merge(live, own) }
        };
        let mut next = Snapshot {
            columns: if is_full { parser.columns } else { live.columns.clone() },
            keys: merge(&base.keys, &keys, &live.keys),
            customers: merge(&base.customers, &customers, &live.customers),
            former: retired.add_to(&live.former, is_full),
        };
        if is_full && next.held() == 0 {
            next.columns.drop_missing();
        }

        let outline = Arc::new(next.columns.outline(&directory.by));
        if directory.outline().as_ref() != Some(&outline) {
            announce(Change::Outline(&outline));
        }
        let has_changed = next.columns != live.columns
            || !next.keys.is_same(&live.keys)
            || !next.customers.is_same(&live.customers);
        // Before any check sees the change, so that a stop cannot come in between.
        if has_changed {
            announce(Change::Rows);
        }
        directory.snapshot.store(next.into());
        *directory.outline.lock() = Some(outline);

        let warnings = if is_full {
            warnings::of(&needs, &parser.outline, &parser.headings, &samples)
        } else {
            Vec::new()
        };
        Ok(Report {
            has_changed,
            invalid,
            warnings,
            headings: parser.headings,
            needs_full_read,
            updated,
        })
    }

    /// Adds a last row without a line ending, unless so much is missing that the file is probably still being written.
    fn decide_last_row(&mut self, accepts_held: bool) -> Result<(), ReadError> {
        let Some((cells, line)) = self.unterminated.take() else { return Ok(()) };
        let cells: Vec<_> = cells.iter().map(String::as_str).collect();
        let key = self.known_key(&cells);
        if holds::decide(self, &Changes::new(self, HashSet::new()), accepts_held, key).holds_any() {
            key.iter().for_each(|key| self.spare(key));
            return Ok(());
        }
        self.add(&cells, Some(line))
    }
}
