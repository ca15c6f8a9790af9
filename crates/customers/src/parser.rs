//! Reads a source's header, and validates its rows. No error quotes a cell, since any of them may be a secret.

use std::{borrow::Cow, sync::Arc};

use tidegate_core::policy::{
    CUSTOMER, DirectoryOutline, MAX_LABEL_BYTES, MAX_QUOTA, QUOTA_PREFIX, QuotaError,
    is_valid_date, spelled_as,
};
use tidegate_text::cell;

use crate::{
    cells::{ColumnId, Columns, Role, cells, push_cell},
    needs::Needs,
};

/// The most columns for attributes, and separately for quotas.
const MAX_COLUMNS: usize = 16;
/// Labels are cut at this length, and two customers must not get the same one.
const MAX_CELL_BYTES: usize = MAX_LABEL_BYTES;
/// Attributes that describe the request rather than its sender. Columns with these names are ignored.
pub(crate) const OF_REQUEST: [&str; 5] = ["domain", "ip", "method", "remote_address", "route"];

/// Why a header is unusable.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HeaderError {
    #[error(
        "it has no column `{0}`: name the key's column like that, or set `customers.by`. A file must not be empty, and its first row must be its header"
    )]
    NoKey(String),
    #[error(
        "it has lost the column `customer`, which policies use: restore it, or first change those policies"
    )]
    NoCustomer,
    #[error("it has two columns named `{0}`: rename one")]
    Repeated(String),
    #[error(
        "policies use more than {MAX_COLUMNS} of its columns for attributes or for quotas: remove some"
    )]
    TooMany,
}

/// Why a row is invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RowError {
    #[error("it has neither a key nor a customer: leave out such rows")]
    NoKey,
    #[error("its key is not 64 hex digits: store the SHA-256 digest, or remove `customers.hash`")]
    NotADigest,
    #[error("it has another number of cells than the header: put values with commas in quotes")]
    Misaligned,
    #[error(
        "`{0}` is longer than {MAX_CELL_BYTES} bytes, or has a line break, a NUL or a formula's error"
    )]
    NotAValue(String),
    #[error("`{0}` is not valid UTF-8: save the file as UTF-8")]
    NotUtf8(String),
    #[error(
        "`{0}` must be a date such as 2026-03-17, whose day cannot be taken for its month, a timestamp, or Unix seconds"
    )]
    NotADate(String),
    #[error("`{0}` must be a whole number from 0 to {MAX_QUOTA}, such as 5000, or unlimited")]
    NotAQuota(String),
    #[error("`{0}`: {1}")]
    Uncountable(String, QuotaError),
    #[error(
        "it has no `{0}`, which its plan needs: check the customer's spelling, or give customers without a subscription a fixed date"
    )]
    Undated(String),
    #[error("it repeats a key with other values: keep one row for each key")]
    RepeatedKey,
    #[error(
        "its customer has another tier, date or quota in an earlier row: make them agree, or leave one empty"
    )]
    Disagrees,
}

/// A used column of the source.
struct Field {
    id: ColumnId,
    /// Its position among a row's cells.
    at: usize,
    name: String,
    role: Role,
    is_date: bool,
}

/// The text of a valid row, by where it is kept.
#[derive(Default)]
pub(crate) struct ParsedRow {
    pub(crate) key: String,
    pub(crate) terms: String,
}

/// Turns the cells of a source's rows into the text that the directory keeps.
pub(crate) struct RowParser {
    pub(crate) columns: Columns,
    /// Describes only the source's columns.
    pub(crate) outline: DirectoryOutline,
    pub(crate) headings: Vec<String>,
    /// The positions of the key and the customer among the cells.
    pub(crate) key: usize,
    pub(crate) customer: Option<usize>,
    /// Whether the source's commas cannot be decimal marks.
    pub(crate) commas_group: bool,
    /// In the order of their IDs.
    fields: Vec<Field>,
    needs: Arc<Needs>,
}

impl RowParser {
    /// `known` has the columns of the rows in force.
    pub(crate) fn new(
        by: &str,
        header: &[&str],
        known: &Columns,
        needs: Arc<Needs>,
    ) -> Result<Self, HeaderError> {
        let name_of = |heading: &str| match spelled_as(heading, [by].into_iter()) {
            name if name == by && (heading == by || !needs.names.contains(heading)) => Some(by),
            _ => needs.name_of(heading).filter(|name| !OF_REQUEST.contains(name)),
        };
        let mut used: Vec<_> = header
            .iter()
            .zip(0..)
            .filter_map(|(heading, at)| Some((name_of(heading.trim())?, at)))
            .collect();
        used.sort_unstable();
        let position =
            |wanted: &str| used.iter().find(|(name, _)| *name == wanted).map(|(_, at)| *at);
        // Without the key's column, the header may be a row, so no other error may come first.
        let key = position(by).ok_or_else(|| HeaderError::NoKey(by.into()))?;
        let customer = position(CUSTOMER).filter(|at| *at != key);
        if let Some([(name, _), _]) = used.array_windows().find(|[one, next]| one.0 == next.0) {
            return Err(HeaderError::Repeated((*name).into()));
        }

        // Without customers, every key would pass unbilled.
        let had_customers = known.used().any(|column| column.name == CUSTOMER);
        if had_customers
            && customer.is_none()
            && needs.policies.used_attributes().contains(&CUSTOMER)
        {
            return Err(HeaderError::NoCustomer);
        }

        // A column that the source has lost keeps its role for now, so that its cells count as emptied.
        let mut columns = known.clone();
        for column in &mut columns.0 {
            column.is_missing = column.role != Role::Unused && needs.names.contains(&column.name);
            column.role = if column.is_missing { column.role } else { Role::Unused };
        }
        let mut fields = Vec::new();
        for &(name, at) in used.iter().filter(|(_, at)| *at != key) {
            let role =
                if customer.is_some() && needs.is_term(name) { Role::Terms } else { Role::Key };
            let id = columns.insert(name, role);
            fields.push(Field {
                id,
                at,
                name: name.into(),
                role,
                is_date: needs.dates.contains(name),
            });
        }
        fields.sort_by_key(|field| field.id);

        let mut present = columns.clone();
        present.drop_missing();
        let outline = present.outline(by);
        if outline.attributes.len().max(outline.limits.len()) > MAX_COLUMNS {
            return Err(HeaderError::TooMany);
        }
        let headings = header.iter().map(|heading| heading.trim().to_owned()).collect();
        Ok(Self { columns, outline, headings, key, customer, commas_group: false, fields, needs })
    }

    /// The customer's cell, unless it may have moved. A key by itself has an empty one.
    pub(crate) fn customer_of<'a>(&self, cells: &[&'a str]) -> Option<&'a str> {
        let at = self.customer?;
        let is_alone =
            (0..cells.len()).all(|at| at == self.key || cell::value(cells[at]).is_empty());
        // A comma too many can only move the cells after it.
        let is_in_place = cells.len() <= self.headings.len() || at.max(self.key) == 1;
        if is_alone {
            Some("")
        } else {
            cells.get(at).filter(|_| is_in_place).map(|name| cell::value(name))
        }
    }

    /// Replaces `row` with the values of these cells.
    pub(crate) fn parse(&self, cells: &[&str], row: &mut ParsedRow) -> Result<(), RowError> {
        if cells.len() != self.headings.len() {
            return Err(RowError::Misaligned);
        }
        row.key.clear();
        row.terms.clear();
        for field in &self.fields {
            let value = cell::value(cells[field.at]);
            if !value.is_empty() {
                let text = if field.role == Role::Terms { &mut row.terms } else { &mut row.key };
                push_cell(text, field.id, &self.standard_form(field, value)?);
            }
        }
        Ok(())
    }

    fn standard_form<'a>(&self, field: &Field, value: &'a str) -> Result<Cow<'a, str>, RowError> {
        let name = || field.name.clone();
        if value.len() > MAX_CELL_BYTES
            || value.contains(['\0', '\n', '\r'])
            || cell::is_formula_error(value)
        {
            return Err(RowError::NotAValue(name()));
        }
        if value.contains(char::REPLACEMENT_CHARACTER) {
            return Err(RowError::NotUtf8(name()));
        }
        if field.is_date {
            return Some(cell::date(value))
                .filter(|date| is_valid_date(date))
                .ok_or_else(|| RowError::NotADate(name()));
        }

        let Some(limit) = field.name.strip_prefix(QUOTA_PREFIX) else { return Ok(value.into()) };
        if value.eq_ignore_ascii_case("unlimited") {
            return Ok("unlimited".into());
        }
        let units =
            cell::whole_number(value, self.commas_group).filter(|units| *units <= MAX_QUOTA);
        let units = units.ok_or_else(|| RowError::NotAQuota(name()))?;
        match self.needs.policies.quota_error(&self.outline, limit, units) {
            Some(error) => Err(RowError::Uncountable(name(), error)),
            None => Ok(units.to_string().into()),
        }
    }

    /// The column of the date that a row's plan needs, if the row lacks one.
    pub(crate) fn missing_date(&self, row: &ParsedRow) -> Option<ColumnId> {
        let filled = cells(&row.key).chain(cells(&row.terms));
        let mut dates = self.fields.iter().filter(|field| field.is_date);
        dates.clone().find(|date| filled.clone().all(|(id, _)| id != date.id))?;

        let named = filled.filter_map(|(id, value)| Some((&*self.columns.get(id)?.name, value)));
        let name = self.needs.policies.missing_date(&self.outline, &named.collect::<Vec<_>>())?;
        dates.find(|date| date.name == name).map(|date| date.id)
    }
}
