//! The meaning of a read for each row in force.

use std::borrow::Cow;

use hashbrown::HashSet;

use crate::{
    cells::{self, CUSTOMER_ID, Columns, Role},
    reading::{Extent, Reading},
    rows::{Digest, Row, RowState},
    staged::{Flag, Staged, StagedShard},
};

/// How a read changes a row of the table of keys.
pub(super) enum KeyChange<'a> {
    /// It stays as it is.
    None,
    /// It has this text now.
    Text(&'a str),
    /// A full read lacks it.
    Missing,
    /// The source has it without a customer.
    Revoked,
    /// It only stood for a customer without keys, which has other rows now.
    Obsolete,
}

/// The context in which a read's rows are compared with those in force.
pub(super) struct Changes {
    pub(super) is_full: bool,
    pub(super) before: Columns,
    pub(super) after: Columns,
    /// As in [`partial_customers`].
    partial: HashSet<Digest>,
}

/// The customers for which a read of changes has other terms, but not all rows. Its empty cells may then yield to those of
/// another row, and its filled ones may disagree with them.
pub(super) fn partial_customers(reading: &Reading) -> HashSet<Digest> {
    let mut changed = HashSet::new();
    if reading.extent == Extent::Changes {
        let staged = reading.customers.0.iter();
        let known = staged.flat_map(|shard| {
            shard.changed.iter().filter(|row| shard.base.get(row.digest).is_some())
        });
        changed.extend(known.map(|row| *row.digest));
    }
    if changed.is_empty() {
        return changed;
    }

    // Customers have no list of their rows, which would cost memory for the sake of a rare event.
    let mut partial = HashSet::new();
    for row in reading.base.keys.iter() {
        let customer = cells::cell(row.text, CUSTOMER_ID)
            .map(|name| reading.directory.digest_of_customer(name));
        partial.extend(
            customer.filter(|it| {
                changed.contains(it) && !reading.keys.shard(row.digest).has(row.digest)
            }),
        );
    }
    partial
}

impl Changes {
    pub(super) fn new(reading: &Reading, partial: HashSet<Digest>) -> Self {
        let after =
            reading.parser.as_ref().map(|parser| parser.columns.clone()).unwrap_or_default();
        Self {
            is_full: reading.extent == Extent::All,
            before: reading.base.columns.clone(),
            after,
            partial,
        }
    }

    pub(super) fn of_key<'a>(
        &self,
        old: Row<'_>,
        shard: &'a StagedShard,
        customers: &Staged,
    ) -> KeyChange<'a> {
        match (shard.flags.get(old.digest), shard.text(old.digest)) {
            (Some(Flag::Revoked), _) => KeyChange::Revoked,
            (Some(Flag::Invalid), _) => KeyChange::None,
            (None, Some(text)) => KeyChange::Text(text),
            (None, None) if !self.is_full => KeyChange::None,
            (None, None) if !old.is_key() && customers.shard(old.digest).has(old.digest) => {
                KeyChange::Obsolete
            }
            (None, None) => KeyChange::Missing,
        }
    }

    /// The terms that a read gives a customer, or `None` if it has no valid row for it.
    pub(super) fn terms<'a>(
        &self,
        customer: &Digest,
        shard: &'a StagedShard,
    ) -> Option<(Cow<'a, str>, RowState)> {
        let text = shard.text(customer)?;
        let has_fault = shard.flags.contains_key(customer);
        Some(match shard.base.get(customer) {
            Some(old) if self.partial.contains(customer) => match cells::merge(old.text, text) {
                (merged, true) if !has_fault => (merged.into(), old.state),
                _ => (old.text.into(), old.state),
            },
            // The last good terms lack any column that has only now become a term.
            Some(old) if has_fault && old.state != RowState::Provisional => {
                let added =
                    cells::lacking(old.text, text, |id| self.before.role(id) != Role::Terms);
                (cells::merge(old.text, &added).0.into(), old.state)
            }
            _ => (text.into(), if has_fault { RowState::Provisional } else { RowState::Good }),
        })
    }

    /// The cells of a row that its new text has emptied. A cell that has moved to the other table is not among them.
    pub(super) fn emptied(&self, old: Row<'_>, text: &str, role: Role) -> String {
        cells::lacking(text, old.text, |id| self.after.role(id) == role)
    }

    /// Whether the rows that this read lacks must decide a customer's terms.
    pub(super) fn needs_full_read(&self, reading: &Reading) -> bool {
        self.partial.iter().any(|customer| {
            let shard = reading.customers.shard(customer);
            let both = shard.base.get(customer).zip(shard.text(customer));
            both.is_some_and(|(old, text)| !cells::merge(old.text, text).1)
        })
    }
}
