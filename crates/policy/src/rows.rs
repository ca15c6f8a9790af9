//! Attaches client table rows to policies.
//!
//! Rows with the same tier and quotas are validated once, so the cost does not grow with the number of rows. Invalid
//! rows are reported and skipped: a customer may be able to cause one, and it must not block other rows.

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
    attribute,
    error::QuotedText,
    quotas::{AdjustedLimit, Terms},
    row_table::{RowTerms, StoredRow},
    suggest::choices,
};

/// The maximum number of invalid rows to list.
const MAX_LISTED: usize = 10;

/// Parses a row's quotas into limit names and values, where `None` means unlimited. Injected because this crate has no
/// JSON parser.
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
    #[error("{}: is not a limit in this policy; {hint}", QuotedText(.limit))]
    UnknownLimit { limit: String, hint: String },
    #[error("{}: must be a non-negative whole number, or \"unlimited\"", QuotedText(.limit))]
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
    /// The adjustments for each valid set of terms, by hash.
    pub(super) quotas: HashMap<u64, Terms>,
}

/// The invalid rows of a table. Their clients get the same quotas as clients without a row.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InvalidRows {
    /// How many there are.
    pub count: u64,
    /// A sample, each as policy name, client and error.
    pub listed: Vec<[String; 3]>,
}

impl InvalidRows {
    fn list(&mut self, table: &RowTable, row: &StoredRow, error: &str) {
        if self.listed.len() < MAX_LISTED {
            self.listed.push([&*table.terms_of(row).policy, &*row.client, error].map(Into::into));
        }
    }
}

impl PolicySet {
    /// Attaches the rows of `table` to a set that has none yet. The hash is unaffected, because rows change too often
    /// for nodes to compare them.
    pub fn with_rows(&self, table: &Arc<RowTable>, read: QuotaReader) -> (Self, InvalidRows) {
        let mut by_policy = HashMap::<&str, Vec<(u64, &RowTerms)>>::new();
        for (hash, (terms, _)) in &table.terms {
            by_policy.entry(&terms.policy).or_default().push((*hash, terms));
        }
        let mut wrong = InvalidRows::default();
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
                    format!("override {number} already covers this client: remove one of them");
                wrong.list(table, row, &error);
            }
            *policy = Arc::new(own.with_variants());
        }
        for name in self.policies.iter().flat_map(|policy| policy.references()) {
            by_policy.remove(name);
        }
        let without_policy = by_policy.values().flatten();
        errors.extend(without_policy.map(|(hash, _)| (*hash, RowError::UnknownPolicy)));
        let count: u64 = errors.keys().map(|hash| table.terms[hash].1).sum();
        wrong.count += count;
        // No rows are scanned unless there is an error.
        let named = table.iter().filter_map(|row| Some((row, errors.get(&row.terms)?)));
        for (row, error) in named.take(MAX_LISTED.min(count as usize)) {
            wrong.list(table, row, &error.to_string());
        }
        (self.with_policies(policies), wrong)
    }
}

impl PolicySet {
    /// Pairs each policy that has tiers but no rows with one that has rows for the same clients. Rows name one policy,
    /// so a copy of it misses them.
    pub fn policies_without_rows(&self) -> impl Iterator<Item = (&Policy, &Policy)> {
        let without = self.policies.iter().filter(|it| it.rows.is_none() && !it.tiers.is_empty());
        without.filter_map(|policy| {
            let mut with = self.policies.iter().filter(|other| other.rows.is_some());
            let other = with.find(|other| other.client_attribute() == policy.client_attribute())?;
            Some((&**policy, &**other))
        })
    }
}

impl Policy {
    /// Returns the anchor month (1 to 12) and day from the client's row. It applies even if the row has expired or is
    /// invalid, because changing the date would start a new period.
    pub fn row_anchor(&self, attributes: &Attributes<'_>) -> Option<(u8, u8)> {
        self.row(self.rows.as_deref()?, attributes)?.anchor
    }

    /// Returns the terms of the client's row and their end, unless the row is invalid or expired.
    #[inline]
    pub(super) fn row_terms(
        &self,
        attributes: &Attributes<'_>,
        now: Until,
    ) -> Option<(&Terms, Until)> {
        let rows = self.rows.as_deref()?;
        let row = self.row(rows, attributes)?;
        rows.quotas.get(&row.terms).filter(|_| now < row.until).map(|terms| (terms, row.until))
    }

    fn row<'a>(&self, rows: &'a PolicyRows, attributes: &Attributes<'_>) -> Option<&'a StoredRow> {
        let name = self.client_attribute()?;
        let client = attribute(attributes, name)?;
        let mut forms =
            (name == crate::API_KEY).then(|| crate::credential_forms(client)).into_iter().flatten();
        self.row_of(rows, client).or_else(|| forms.find_map(|form| self.row_of(rows, &form)))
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
    ) -> Result<Terms, RowError> {
        self.client_attribute().ok_or(RowError::NoClients)?;
        let quotas = terms.quotas.as_deref().map_or(Ok(Vec::new()), read)?;
        let find_tier =
            |name: &str| self.tier_index(name).ok_or_else(|| RowError::UnknownTier(name.into()));
        let tier = terms.tier.as_deref().map(find_tier).transpose()?;
        Ok(Terms { quotas: self.add_quotas(quotas, known)?, tier })
    }

    /// Validates quotas, and adds the limits that are not in `known` yet.
    pub(super) fn add_quotas(
        &mut self,
        quotas: Vec<(String, Option<u64>)>,
        known: &mut HashMap<(usize, u64), u32>,
    ) -> Result<Adjustments, RowError> {
        let first_added = self.adjusted.len();
        let mut changes = Vec::new();
        let mut added = Vec::new();
        for (name, quota) in quotas {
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
        // Deferred until now so that an invalid row cannot raise a limit's largest quota.
        for (index, position, limit) in added {
            known.insert((index, limit.quota), position);
            self.adjusted.push(AdjustedLimit { limit, tier: "".into() });
        }
        Ok(Adjustments::new(changes))
    }

    /// Returns the rows that are fully shadowed by a permanent override, with that override's number.
    fn hidden_rows(&self) -> Vec<(usize, &StoredRow)> {
        let Some(rows) = &self.rows else { return Vec::new() };
        let mut hidden = Vec::new();
        for (number, one) in (1..).zip(self.overrides.iter()) {
            let [condition] = &one.matches[..] else { continue };
            let names_clients = Some(&*condition.attribute) == self.client_attribute();
            if condition.negated || !names_clients || one.until != Until::NEVER {
                continue;
            }
            let named = condition
                .patterns
                .iter()
                .filter_map(|pattern| self.row_of(rows, pattern.glob()?.literal()?));
            let is_hidden = |row: &&StoredRow| {
                let Some(own) = rows.quotas.get(&row.terms) else { return false };
                let counts = |at: usize| {
                    let change = own.quotas.of(at);
                    let is_set = change.is_some() || own.tier.is_some();
                    change.is_some_and(|change| self.is_block(change))
                        || (is_set && one.quotas.of(at).is_none())
                };
                // A row may have nothing but an anchor.
                *own != Terms::default() && !(0..self.limits.len()).any(counts)
            };
            hidden.extend(named.filter(is_hidden).map(|row| (number, row)));
        }
        hidden
    }
}
