//! Gives policies the rows of a table. A row counts for the limits that no override in the file names.
//!
//! Rows with the same tier and quotas are validated once, so the work does not grow with the number of rows.
//! A wrong row is ignored and reported. Customers may cause one, so it must not hold back the rows of others.

use alloc::{
    boxed::Box,
    format,
    string::{String, ToString},
    sync::Arc,
    vec::Vec,
};

use hashbrown::HashMap;

use super::{
    Adjustment, Adjustments, Attributes, MAX_QUOTA, Policy, PolicySet, QuotaError, RowTable, Until,
    ValuePattern, attribute,
    error::QuotedText,
    quotas::AdjustedLimit,
    row_table::{RowTerms, StoredRow},
    suggest::choices,
};

/// The most wrong rows that are listed.
const MAX_LISTED: usize = 10;

/// Reads the quotas of a row: names of limits, each with a number or `None` for unlimited. Core knows no JSON.
pub type QuotaReader = fn(&str) -> Result<Vec<(String, Option<u64>)>, RowError>;

/// Why a row is ignored.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum RowError {
    #[error("there is no such policy")]
    UnknownPolicy,
    #[error("the policy has `key = []`, so it has no clients")]
    NoClients,
    #[error(
        "the policy has no [policy.tier.{0}]: add it, or write NULL for the policy's own quotas"
    )]
    UnknownTier(Box<str>),
    #[error("`quotas` must be an object such as {{\"hourly\": 5000}}, or NULL")]
    NotAnObject,
    #[error("{}: is no limit of this policy; {hint}", QuotedText(.limit))]
    UnknownLimit { limit: String, hint: String },
    #[error("{}: must be a whole number from 0 on, or \"unlimited\"", QuotedText(.limit))]
    NotAQuota { limit: String },
    #[error("{}: must be a whole number from 0 to {MAX_QUOTA}", QuotedText(.limit))]
    TooLarge { limit: String },
    #[error("{}: {reason}", QuotedText(.limit))]
    Uncountable { limit: String, reason: QuotaError },
}

/// The rows that a policy has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PolicyRows {
    table: Arc<RowTable>,
    /// What the valid terms mean, by their hash.
    pub(super) quotas: HashMap<u64, Adjustments>,
}

/// The wrong rows of a table. Their clients have the quotas that they would have without a row.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WrongRows {
    /// How many there are.
    pub count: u64,
    /// Some of them: the policy's name, the client, and the mistake.
    pub listed: Vec<[String; 3]>,
}

impl WrongRows {
    fn list(&mut self, table: &RowTable, row: &StoredRow, error: &str) {
        if self.listed.len() < MAX_LISTED {
            self.listed.push([&*table.terms_of(row).policy, &*row.client, error].map(Into::into));
        }
    }
}

impl PolicySet {
    /// These policies, which have no rows yet, with those of `table`. The hash stays: rows change too often for nodes
    /// to compare them.
    pub fn with_rows(&self, table: &Arc<RowTable>, read: QuotaReader) -> (Self, WrongRows) {
        let mut by_policy = HashMap::<&str, Vec<(u64, &RowTerms)>>::new();
        for (hash, (terms, _)) in &table.terms {
            by_policy.entry(&terms.policy).or_default().push((*hash, terms));
        }
        let mut wrong = WrongRows::default();
        let mut errors = HashMap::new();
        let mut policies = self.policies.clone();
        for policy in &mut policies {
            let terms: Vec<_> =
                policy.references().filter_map(|name| by_policy.get(name)).flatten().collect();
            if terms.is_empty() {
                continue;
            }
            let mut own = Policy::clone(policy);
            let mut quotas = HashMap::new();
            let mut known = HashMap::new();
            for (hash, terms) in terms {
                match own.adjust_to(terms, read, &mut known) {
                    Ok(valid) => drop(quotas.insert(*hash, valid)),
                    Err(error) => drop(errors.insert(*hash, error)),
                }
            }
            own.rows = Some(Box::new(PolicyRows { table: Arc::clone(table), quotas }));
            for (number, row) in own.hidden_rows() {
                wrong.count += 1;
                let error =
                    format!("override {number} has this client already: remove one of them");
                wrong.list(table, row, &error);
            }
            *policy = Arc::new(own.with_unlimited_counts());
        }
        for name in self.policies.iter().flat_map(|policy| policy.references()) {
            by_policy.remove(name);
        }
        let without_policy = by_policy.values().flatten();
        errors.extend(without_policy.map(|(hash, _)| (*hash, RowError::UnknownPolicy)));
        let count: u64 = errors.keys().map(|hash| table.terms[hash].1).sum();
        wrong.count += count;
        // Without a mistake, this reads no row.
        let named = table.iter().filter_map(|row| Some((row, errors.get(&row.terms)?)));
        for (row, error) in named.take(MAX_LISTED.min(count as usize)) {
            wrong.list(table, row, &error.to_string());
        }
        let set = Self::with_parts(policies, Arc::clone(&self.descriptors));
        (set.with_deprecations(self.deprecations.clone()), wrong)
    }
}

impl Policy {
    /// The month, 1 to 12, and the day on which the periods of a request's client begin, if its row has an anchor.
    /// It holds after the row's `until`, and beside a wrong tier or quota: another date would open a new period.
    pub fn row_anchor(&self, attributes: &Attributes<'_>) -> Option<(u8, u8)> {
        self.row(self.rows.as_deref()?, attributes)?.anchor
    }

    /// What the row of a request's client changes, unless it is wrong or has ended.
    #[inline]
    pub(super) fn row_quotas(&self, attributes: &Attributes<'_>) -> Option<&Adjustments> {
        let rows = self.rows.as_deref()?;
        let row = self.row(rows, attributes)?;
        rows.quotas.get(&row.terms).filter(|_| self.overrides.time.is_before(row.until))
    }

    fn row<'a>(&self, rows: &'a PolicyRows, attributes: &Attributes<'_>) -> Option<&'a StoredRow> {
        self.row_of(rows, attribute(attributes, self.client_attribute()?)?)
    }

    /// A row under the policy's name takes precedence over one under its `id`.
    fn row_of<'a>(&self, rows: &'a PolicyRows, client: &str) -> Option<&'a StoredRow> {
        self.references().find_map(|name| rows.table.get(name, client))
    }

    /// The attribute that names the clients of rows.
    fn client_attribute(&self) -> Option<&str> {
        Some(self.key.first()?.first()?)
    }

    /// Validates the terms of rows, and adds their limits. `known` has those added so far, by limit and quota.
    fn adjust_to(
        &mut self,
        terms: &RowTerms,
        read: QuotaReader,
        known: &mut HashMap<(usize, u64), u32>,
    ) -> Result<Adjustments, RowError> {
        self.client_attribute().ok_or(RowError::NoClients)?;
        let first_added = self.adjusted.len();
        let mut changes = Vec::new();
        let mut added = Vec::new();
        for (name, quota) in terms.quotas.as_deref().map_or(Ok(Vec::new()), read)? {
            let Some(index) = self.limits.iter().position(|limit| limit.is_known_as(&name)) else {
                let names: Vec<&str> = self.limits.iter().map(|limit| &*limit.name).collect();
                return Err(RowError::UnknownLimit { hint: choices(&name, &names), limit: name });
            };
            let change = match quota {
                None => Adjustment::Unlimited,
                Some(quota) if quota > MAX_QUOTA => {
                    return Err(RowError::TooLarge { limit: name });
                }
                Some(quota) => Adjustment::Quota(match known.get(&(index, quota)) {
                    Some(position) => *position,
                    None => {
                        let limit = self.limits[index]
                            .with_quota(quota)
                            .map_err(|reason| RowError::Uncountable { limit: name, reason })?;
                        let position = (self.limits.len() + first_added + added.len()) as u32;
                        added.push((index, position, limit));
                        position
                    }
                }),
            };
            changes.push((index as u8, change));
        }
        if let Some(name) = &terms.tier {
            let tier =
                self.tier(&[("tier", name)]).ok_or_else(|| RowError::UnknownTier(name.clone()))?;
            // All limits are named, so that the request's own `tier` changes none. The first change of a limit counts.
            changes.extend((0..self.limits.len()).map(|index| {
                (index as u8, tier.quotas.of(index).unwrap_or(Adjustment::Quota(index as u32)))
            }));
        }
        // Only now: the quota of a wrong row must not become the largest of its limit.
        for (index, position, limit) in added {
            known.insert((index, limit.quota), position);
            self.adjusted.push(AdjustedLimit { limit, tier: "".into() });
        }
        Ok(Adjustments::new(changes))
    }

    /// The rows whose quotas never count, because an override without an end replaces all of them. Each comes
    /// with the number of that override.
    fn hidden_rows(&self) -> Vec<(usize, &StoredRow)> {
        let Some(rows) = &self.rows else { return Vec::new() };
        let mut hidden = Vec::new();
        for (number, one) in (1..).zip(self.overrides.iter()) {
            let [condition] = &one.matches[..] else { continue };
            let names_clients = Some(&*condition.attribute) == self.client_attribute();
            if condition.negated || !names_clients || one.until != Until::NEVER {
                continue;
            }
            let named = condition.patterns.iter().filter_map(|pattern| match pattern {
                ValuePattern::Glob(glob) => self.row_of(rows, glob.literal()?),
                ValuePattern::Network(_) => None,
            });
            let is_hidden = |row: &&StoredRow| {
                let Some(own) = rows.quotas.get(&row.terms) else { return false };
                let counts = |at| own.of(at).is_some() && one.quotas.of(at).is_none();
                // A row may have nothing but an anchor.
                *own != Adjustments::default() && !(0..self.limits.len()).any(counts)
            };
            hidden.extend(named.filter(is_hidden).map(|row| (number, row)));
        }
        hidden
    }
}
