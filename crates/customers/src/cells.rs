//! The text of a stored row: its filled cells in the order of their columns, each an ID, a value and a NUL.
//!
//! A column keeps its ID when others come and go, so a row that a read leaves alone stays valid.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tidegate_core::policy::{CUSTOMER, DirectoryOutline, QUOTA_PREFIX};

/// Identifies a column in the text of rows.
pub(crate) type ColumnId = char;

/// When a former row was replaced, in Unix milliseconds.
pub(crate) const REPLACED_AT: ColumnId = ' ';
/// The first column, which every directory has.
pub(crate) const CUSTOMER_ID: ColumnId = '!';

/// Where a column's cells are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Role {
    /// Nowhere any more.
    Unused,
    /// In the rows of keys.
    Key,
    /// In the rows of customers.
    Terms,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Column {
    pub(crate) id: ColumnId,
    pub(crate) name: String,
    pub(crate) role: Role,
    /// Whether the source has lost it. It stays while its cells are held back.
    pub(crate) is_missing: bool,
}

/// Every column beside the key that a directory has had, in the order of their IDs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Columns(pub(crate) Vec<Column>);

impl Default for Columns {
    fn default() -> Self {
        Self(vec![Column {
            id: CUSTOMER_ID,
            name: CUSTOMER.into(),
            role: Role::Unused,
            is_missing: false,
        }])
    }
}

impl Columns {
    /// Marks a column as one of the source's, and returns its ID.
    pub(crate) fn insert(&mut self, name: &str, role: Role) -> ColumnId {
        let at = self.0.iter().position(|column| column.name == name).unwrap_or(self.0.len());
        let id = (CUSTOMER_ID..).nth(at).expect("only columns that policies use get an ID");
        self.0.splice(
            at..self.0.len().min(at + 1),
            [Column { id, name: name.into(), role, is_missing: false }],
        );
        id
    }

    #[inline]
    pub(crate) fn get(&self, id: ColumnId) -> Option<&Column> {
        self.0.iter().find(|column| column.id == id)
    }

    pub(crate) fn role(&self, id: ColumnId) -> Role {
        self.get(id).map_or(Role::Unused, |column| column.role)
    }

    #[inline]
    pub(crate) fn used(&self) -> impl Iterator<Item = &Column> + Clone {
        self.0.iter().filter(|column| column.role != Role::Unused)
    }

    /// Gives up the columns that the source has lost.
    pub(crate) fn drop_missing(&mut self) {
        for column in self.0.iter_mut().filter(|column| column.is_missing) {
            (column.role, column.is_missing) = (Role::Unused, false);
        }
    }

    pub(crate) fn outline(&self, by: &str) -> DirectoryOutline {
        let names = self.used().map(|column| &column.name);
        DirectoryOutline {
            by: by.into(),
            attributes: names
                .clone()
                .filter(|name| !name.starts_with(QUOTA_PREFIX))
                .cloned()
                .collect(),
            limits: names
                .filter_map(|name| name.strip_prefix(QUOTA_PREFIX))
                .map(Into::into)
                .collect(),
        }
    }
}

#[inline]
pub(crate) fn cells(text: &str) -> impl Iterator<Item = (ColumnId, &str)> + Clone {
    text.split_terminator('\0').filter_map(|cell| {
        let mut letters = cell.chars();
        Some((letters.next()?, letters.as_str()))
    })
}

#[inline]
pub(crate) fn cell(text: &str, id: ColumnId) -> Option<&str> {
    cells(text).find(|(own, _)| *own == id).map(|(_, value)| value)
}

pub(crate) fn push_cell(text: &mut String, id: ColumnId, value: &str) {
    text.push(id);
    text.push_str(value);
    text.push('\0');
}

/// Combines the cells of two rows, and returns whether they agree. Where they do not, the value that sorts first wins, so
/// that every node chooses the same, whatever the order of the source's rows.
pub(crate) fn merge(one: &str, other: &str) -> (String, bool) {
    let mut all: BTreeMap<_, _> = cells(one).collect();
    let mut agree = true;
    for (id, value) in cells(other) {
        let known = all.entry(id).or_insert(value);
        agree &= *known == value;
        *known = value.min(known);
    }

    let mut text = String::new();
    all.into_iter().for_each(|(id, value)| push_cell(&mut text, id, value));
    (text, agree)
}

/// The cells of `from` that `text` lacks, among the columns that pass `filter`.
pub(crate) fn lacking(text: &str, from: &str, filter: impl Fn(ColumnId) -> bool) -> String {
    let mut found = String::new();
    for (id, value) in cells(from).filter(|(id, _)| filter(*id) && cell(text, *id).is_none()) {
        push_cell(&mut found, id, value);
    }
    found
}
