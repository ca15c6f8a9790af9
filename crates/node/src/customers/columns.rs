//! Reads a source's header, and validates its rows. No error quotes a cell, since any of them may be a secret.

use std::{collections::BTreeSet, collections::HashSet, sync::Arc};

use tidegate_core::policy::{
    DirectoryOutline, MAX_LABEL_BYTES, MAX_QUOTA, PolicySet, QuotaError, is_valid_date, spelled_as,
};
use tidegate_limiter::bounds::name_error;
use tidegate_system::sanitize::sanitize;

use super::directory::Columns;

/// The most columns for attributes, and separately for quotas.
const MAX_COLUMNS: usize = 16;
/// Labels are cut at this length, and two customers must not get the same one.
const MAX_CELL_BYTES: usize = MAX_LABEL_BYTES;
/// Attributes that describe the request rather than its sender.
const OF_REQUEST: [&str; 5] = ["domain", "ip", "method", "remote_address", "route"];

/// Why a header is unusable.
#[derive(Debug, thiserror::Error)]
pub(super) enum HeaderError {
    #[error(
        "it has no column `{0}`: name the key's column like that, or set `customers.by`. A file's first row must be its header"
    )]
    NoKey(String),
    #[error("it has two columns named `{0}`: rename one")]
    Repeated(String),
    #[error("column {0} needs a name of 1 to 64 bytes, such as `tier` or `quota.monthly`")]
    Unnamed(usize),
    #[error("the column `{0}` would replace a part of each request: rename it")]
    OfRequest(String),
    #[error(
        "it has more than {MAX_COLUMNS} columns of attributes or of quotas: select only those that policies use"
    )]
    TooMany,
}

/// Why a row is invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum RowError {
    #[error("it has no key: leave out such rows")]
    NoKey,
    #[error("its key is not 64 hex digits: store the SHA-256 digest, or remove `customers.hash`")]
    NotADigest,
    #[error("it has another number of cells than the header: put values with commas in quotes")]
    Misaligned,
    #[error("`{0}` is longer than {MAX_CELL_BYTES} bytes, or has a NUL")]
    NotAValue(String),
    #[error("`{0}` must be a date such as 2026-03-17, a timestamp, or Unix seconds")]
    NotADate(String),
    #[error("`quota.{0}` must be a whole number from 0 to {MAX_QUOTA}, or unlimited")]
    NotAQuota(String),
    #[error("`quota.{0}`: {1}")]
    Uncountable(String, QuotaError),
}

/// Turns the cells of a source's rows into the text that the directory keeps.
pub(super) struct RowParser {
    pub(super) columns: Arc<Columns>,
    /// Has no quotas yet.
    pub(super) outline: DirectoryOutline,
    /// The position of the key among the cells.
    pub(super) key: usize,
    /// The number of cells in a row.
    pub(super) width: usize,
    /// The position of each attribute, and whether it is a billing date.
    attributes: Vec<(usize, bool)>,
    /// The position of each quota.
    limits: Vec<usize>,
    policies: Arc<PolicySet>,
    /// The quotas that the policies have accepted, with their positions.
    countable: HashSet<(usize, u64)>,
}

impl RowParser {
    /// `policies` say which attributes are dates, and which quotas can be counted.
    pub(super) fn new(
        by: &str,
        header: &[&str],
        policies: Arc<PolicySet>,
    ) -> Result<Self, HeaderError> {
        // Spreadsheets capitalize headings, and a `Tier` would silently leave everyone on the default plan.
        let all = policies.policies.iter();
        let quotas = all.clone().flat_map(|it| &it.limits).map(|it| format!("quota.{}", it.name));
        let overrides = all.clone().flat_map(|it| it.overrides.iter()).flat_map(|it| &it.matches);
        let attributes =
            all.flat_map(|it| it.column_names()).chain(overrides.map(|it| &*it.attribute));
        let attributes: BTreeSet<_> = attributes.chain([by, "customer", "tier"]).collect();
        let known: Vec<_> = attributes.into_iter().map(String::from).chain(quotas).collect();
        let standard = |name: &str| spelled_as(name, known.iter().map(String::as_str)).to_owned();
        let mut names: Vec<_> = header.iter().map(|name| standard(name.trim())).zip(0..).collect();
        // Without the key's column, the header may be a row, so no other error may come first.
        let key = names
            .iter()
            .position(|(name, _)| name == by)
            .ok_or_else(|| HeaderError::NoKey(by.into()))?;
        names.sort_unstable();

        let (mut columns, mut attributes, mut limits) =
            (Columns::default(), Vec::new(), Vec::new());
        for (index, (name, at)) in names.iter().enumerate() {
            let limit = name.strip_prefix("quota.");
            if name_error(name).is_some()
                || limit.is_some_and(|it| it.is_empty() || it.contains([',', '=', '*']))
            {
                return Err(HeaderError::Unnamed(at + 1));
            }
            if names[..index].last().is_some_and(|(before, _)| before == name) {
                return Err(HeaderError::Repeated(sanitize(name)));
            }
            match limit {
                _ if *at == key => {}
                Some(limit) => {
                    columns.limits.push(limit.into());
                    limits.push(*at);
                }
                None if OF_REQUEST.contains(&&**name) => {
                    return Err(HeaderError::OfRequest(name.clone()));
                }
                None => {
                    columns.attributes.push(name.clone());
                    attributes.push((*at, policies.is_billing_date(name)));
                }
            }
        }
        if attributes.len().max(limits.len()) > MAX_COLUMNS {
            return Err(HeaderError::TooMany);
        }

        let (outline, width) = (columns.outline(by), header.len());
        let countable = HashSet::new();
        Ok(Self {
            columns: columns.into(),
            outline,
            key,
            width,
            attributes,
            limits,
            policies,
            countable,
        })
    }

    /// Replaces `text` with a row's values. There must be a cell for each column.
    pub(super) fn parse(&mut self, cells: &[&str], text: &mut String) -> Result<(), RowError> {
        text.clear();
        for (&(at, is_date), name) in self.attributes.iter().zip(&self.columns.attributes) {
            let (value, start) = (cells[at].trim(), text.len());
            if value.len() > MAX_CELL_BYTES || value.contains('\0') {
                return Err(RowError::NotAValue(sanitize(name)));
            }
            text.push_str(value);
            if is_zoneless_timestamp(value) {
                text.push('Z');
            }
            if is_date && !value.is_empty() && !is_valid_date(&text[start..]) {
                return Err(RowError::NotADate(sanitize(name)));
            }
            text.push('\0');
        }

        for (&at, limit) in self.limits.iter().zip(&self.columns.limits) {
            let value = cells[at].trim();
            if value.is_empty() {
                continue;
            }
            let quota = parse_quota(value).ok_or_else(|| RowError::NotAQuota(sanitize(limit)))?;
            if let Ok(units) = quota.parse()
                && !self.countable.contains(&(at, units))
            {
                if let Some(error) = self.policies.quota_error(&self.outline, limit, units) {
                    return Err(RowError::Uncountable(sanitize(limit), error));
                }
                self.countable.insert((at, units));
            }
            text.extend([limit, "=", quota, ","]);
        }

        // Only a directory with quotas has a last value for them.
        if self.limits.is_empty() || text.ends_with(',') {
            text.pop();
        }
        Ok(())
    }
}

impl Columns {
    /// An outline without quotas.
    pub(super) fn outline(&self, by: &str) -> DirectoryOutline {
        let (attributes, limits) = (self.attributes.clone(), self.limits.clone());
        DirectoryOutline { by: by.into(), attributes, limits, ..DirectoryOutline::default() }
    }
}

/// Returns a valid quota in its standard form. A `numeric` column or a spreadsheet may write 5000 as `5000.00`.
fn parse_quota(value: &str) -> Option<&str> {
    if value.eq_ignore_ascii_case("unlimited") {
        return Some("unlimited");
    }
    let (whole, fraction) = value.split_once('.').unwrap_or((value, ""));
    // In much of the world, `5.000` means five thousand.
    let is_whole = fraction.bytes().all(|digit| digit == b'0') && fraction.len() != 3;
    (is_whole && whole.len() <= 20 && whole.parse::<u64>().ok()? <= MAX_QUOTA).then_some(whole)
}

/// Whether a value looks like `2026-03-17 09:30:00`.
fn is_zoneless_timestamp(value: &str) -> bool {
    match value.as_bytes() {
        [_, _, _, _, b'-', _, _, b'-', _, _, b' ' | b'T', _, _, b':', rest @ ..] => {
            rest.iter().all(|byte| matches!(byte, b'0'..=b'9' | b':' | b'.'))
        }
        _ => false,
    }
}
