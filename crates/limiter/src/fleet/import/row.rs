//! Validates a row, and resolves it to a caller, a window and a quota.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

use serde::{Deserialize, Serialize};
use tidegate_core::{
    engine::EpochCounts,
    ids::{Caller, RegionNumber, Secret},
    policy::{
        Algorithm, Attributes, BilledCount, CUSTOMER, Limit, MAX_LABEL_BYTES, MAX_QUOTA, Policy,
        PolicySet, QUOTA_PREFIX, Scope, attribute, resembled_column, spelled_as,
    },
    store::{Counts, EpochTag},
    time::{Anchor, ClusterTime, Window, WindowId},
};

use tidegate_text::cell;

use super::{ImportOutcome, ImportStatus, region::CallerWindow};
use crate::{
    callers::{CallerId, CustomerDirectory, Profile, borrowed},
    fleet::{
        CallerQuota, LimitChoice, QueryError,
        usage::{
            choice::choose_name,
            queries::export::{id_fingerprint, unexportable_reason},
        },
    },
};

/// A label of this many bytes may have been truncated at a character boundary.
const MIN_TRUNCATED_BYTES: usize = MAX_LABEL_BYTES - 3;

/// A row to import: an exported row, or only attributes and usage.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ImportRow {
    /// The caller's ID in the exporting cluster.
    pub id: Option<CallerId>,
    /// The caller's labels, and any other attributes of its requests. Also accepted as `labels`.
    #[serde(alias = "labels")]
    pub attributes: Option<BTreeMap<String, String>>,
    /// The usage to reach, in units.
    pub used: u64,
    /// The usage of each region.
    #[serde(default)]
    pub regions: BTreeMap<String, u64>,
    /// The start of the window, in RFC 3339. Without it, the row belongs to the current window.
    pub window_start: Option<String>,
    /// The end of the window, in RFC 3339.
    pub window_end: Option<String>,
    /// The exported window's ID. It is needed only if the bounds fit several billing days.
    pub window_id: Option<u64>,
    /// The name or `id` of the exported policy.
    pub policy: Option<String>,
    /// The name or `id` of the exported limit.
    pub limit: Option<String>,
    /// The caller's quota, without credits.
    pub quota: Option<CallerQuota>,
    /// As exported. The imported usage keeps it, whatever the caller's plan is now.
    pub overage: Option<u64>,
    /// Present in the rows of an export with `by`, which cannot be imported.
    pub part_source: Option<String>,
    /// The sum of `credits`, which is only verified.
    pub credit: Option<u64>,
    /// The units of each credit, as exported.
    #[serde(default)]
    pub credits: BTreeMap<String, u64>,
    /// The part of each region's usage that open reservations held. It is not imported.
    #[serde(default)]
    pub reserved: BTreeMap<String, u64>,
    /// The export's fingerprint. It must be this deployment's, unless `attributes` identify the caller.
    pub fingerprint: Option<String>,
    /// The count that the row was exported from.
    pub count_id: Option<String>,
    /// As exported. With these, usage since a loss or a reset is kept on top of `used`. They are ignored unless they
    /// add up to `used`, and `fingerprint` and `count_id` are this limit's.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, Vec<u64>>))]
    pub epochs: BTreeMap<String, [u64; 2]>,
}

impl ImportRow {
    /// Returns the row without its open reservations, because nothing could settle an imported estimate. Its regions
    /// get the letter case that they have in `regions`.
    pub(super) fn settled(&self, regions: &[String]) -> Self {
        let mut row = Self { regions: BTreeMap::new(), ..self.clone() };
        let net = self.epochs.values().map(|[used, refunded]| used.saturating_sub(*refunded));
        if net.fold(0, u64::saturating_add) != self.used {
            // An operator has edited `used`, so it is a total to reach, as in a hand-made file.
            row.epochs.clear();
        }

        for (name, units) in &self.regions {
            let name = spelled_as(name, regions.iter().map(String::as_str));
            let used = row.regions.entry(name.into()).or_default();
            *used = used.saturating_add(*units);
        }
        for (region, units) in std::mem::take(&mut row.reserved) {
            row.used = row.used.saturating_sub(units);
            row.regions.entry(region).and_modify(|used| *used = used.saturating_sub(units));
        }
        row
    }

    /// Whether an operator wrote the row. Exported rows repeat what requests sent, including any typos.
    const fn is_migration(&self) -> bool {
        self.id.is_none() && self.window_start.is_none()
    }
}

/// How a row's caller was identified. `rehashed` means that its attributes hash to a different `id` here.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum MatchedBy {
    /// By its key attributes.
    Attributes,
    /// By its key attributes, which hash to another ID here: the cluster secret or the policy's identity differs.
    Rehashed,
    /// By its ID alone, which only the row's `fingerprint` can verify.
    Id,
}

/// The reason that a row cannot be imported.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum RowError {
    #[error("a row with an `id` needs its `window_start`")]
    MissingWindow,
    #[error(
        "its `id` was hashed with another secret or policy `id`, so it matches no caller: restore those, or add the \
         policy's `key` attributes to the row"
    )]
    ForeignId,
    #[error(
        "its `id` cannot be verified: add the export's `fingerprint`, or the policy's `key` attributes"
    )]
    MissingFingerprint,
    #[error(
        "its labels no longer agree with its `id`, as when a spreadsheet drops zeros or rounds a number: use the \
         original export, or clear the labels to import the row by its `id`. If you have changed the policy's `key`, \
         clear the row's `fingerprint` instead"
    )]
    AlteredLabels,
    #[error("its window has not started yet: check `window_start` and the clocks")]
    FutureWindow,
    #[error(
        "it was exported from {policy}/{limit}, not {target}: import each limit from its own file"
    )]
    OtherLimit { policy: String, limit: String, target: String },
    #[error("`used` must be at most {MAX_QUOTA}")]
    UsageTooLarge,
    #[error("`{column}` must be a whole number up to {MAX_QUOTA}, `unlimited`, or empty")]
    InvalidContract { column: String },
    #[error("the limit is regional, so `used` must equal the sum of the regions")]
    SumMismatch,
    #[error("the limit is regional, and there is no region `{region}`: change it to one of {}", known.join(", "))]
    UnknownRegion { region: String, known: Vec<String> },
    #[error(
        "nothing uses column `{name}`, and there is no column `{similar}`: rename it to that, or remove it"
    )]
    MisnamedColumn { name: String, similar: String },
    #[error(
        "neither the customer directory nor the store knows this customer with this billing day: correct the row, or \
         pass --force"
    )]
    Unlisted,
    #[error(
        "the customer directory does not know this customer: correct its name, or give its billing date"
    )]
    UnlistedWithoutDate,
    #[error("its key belongs to another customer: correct the row")]
    OtherCustomer,
    #[error("it is only a part of a caller's usage: export again without --by")]
    Part,
    #[error("column `{name}` appears twice: keep one")]
    RepeatedColumn { name: String },
    #[error(
        "unknown tier `{tier}`: change it to `{similar}`, or leave it empty for the default quota"
    )]
    UnknownTier { tier: String, similar: String },
    #[error("`{name}` has leading or trailing whitespace: remove the whitespace")]
    Whitespace { name: String },
    #[error("it names no caller: add a value for `{}`", keys.join("`, or `"))]
    MissingKey { keys: Vec<String> },
    #[error("`{name}` must be the billing date, such as 2026-03-17")]
    InvalidAnchor { name: String },
    #[error("its billing day is unknown: add its `window_end`, or the billing date as `{name}`")]
    MissingAnchor { name: String },
    #[error(
        "its window fits both 28 and 29 February: add the billing date to its labels as `{name}`"
    )]
    AmbiguousAnchor { name: String },
    #[error(
        "`credits` must be as exported from a fixed window with this limit's scope, in regions that exist, and must \
         add up to `credit`. To add a credit, use `tidegate credit`"
    )]
    InvalidCredits,
    #[error("`epochs` must be as exported: use the original export, or remove `epochs`")]
    InvalidEpochs,
    #[error("its window is not a window of limit `{limit}`: check --policy and --limit")]
    UnknownWindow { limit: String },
    #[error("`{field}` must be a time such as 2027-03-01T00:00:00Z")]
    InvalidTime { field: &'static str },
}

impl RowError {
    pub(super) const fn is_unknown_caller(&self) -> bool {
        matches!(
            self,
            Self::ForeignId
                | Self::MissingFingerprint
                | Self::AlteredLabels
                | Self::MissingKey { .. }
                | Self::Unlisted
                | Self::UnlistedWithoutDate
        )
    }
}

/// A credit to restore.
#[derive(Debug)]
pub(super) struct RowCredit<'a> {
    /// `None` for a global limit.
    pub(super) region: Option<&'a str>,
    pub(super) number: u32,
    pub(super) units: u64,
}

/// A valid row.
#[derive(Debug)]
pub(super) struct Target<'a> {
    /// As in [`Write::included`](super::region::Write::included).
    pub(super) included: Option<u64>,
    pub(super) row: &'a ImportRow,
    pub(super) record: CallerWindow,
    /// As in [`ImportOutcome::Valid`].
    pub(super) public_window_id: u64,
    pub(super) credits: Vec<RowCredit<'a>>,
    /// The counts behind the row's usage. Empty unless it was exported from this very count.
    pub(super) exported: EpochCounts,
    pub(super) matched_by: MatchedBy,
    pub(super) has_ended: bool,
    /// Whether an operator has named a customer or a billing day that the directory lacks.
    pub(super) is_unlisted: bool,
    /// The labels to store, if any.
    pub(super) labels: Option<Vec<(String, String)>>,
}

impl Target<'_> {
    /// Whether this is a migration row whose labels, quota or anchor differ from the stored ones.
    pub(super) fn corrects(&self, limit: &Limit, stored: &Profile) -> bool {
        self.row.is_migration()
            && (self.labels.as_ref() != Some(&stored.labels)
                || self.record.quota != stored.quota(limit)
                || self.record.anchor != stored.anchor(limit))
    }

    pub(super) fn outcome(&self, status: ImportStatus, added: u64) -> ImportOutcome {
        ImportOutcome::Valid {
            id: CallerId(self.record.caller()),
            window_id: self.public_window_id,
            matched_by: self.matched_by,
            status,
            added,
        }
    }
}

/// Finds the limit to import into. Unlike in an export, its policy needs no labels.
pub(super) fn choose_limit<'a>(
    policies: &'a PolicySet,
    choice: LimitChoice<'_>,
) -> Result<(&'a Policy, &'a Limit), QueryError> {
    let names = policies.policies.iter().map(|policy| &*policy.name);
    let name = match choice.policy {
        Some(given) if policies.named(given).is_some() => given,
        given => choice.policy_name(policies).or_else(|_| choose_name("policy", given, names))?,
    };
    let policy = policies.named(name).expect("the name was checked");

    let find = |name: &str| policy.limits.iter().find(|limit| limit.is_known_as(name));
    let name = match choice.limit {
        Some(given) if find(given).is_some() => given,
        given => choose_name("limit", given, policy.limits.iter().map(|limit| &*limit.name))?,
    };
    let limit = find(name).expect("the name was checked");

    if !limit.algorithm.is_window_counter() {
        return Err(QueryError::Unsupported(format!(
            "a {} limit cannot be restored from a window's total: choose a fixed or sliding window",
            limit.algorithm.as_str()
        )));
    }
    // Teams often migrate in shadow mode, so only a canary is an obstacle.
    match unexportable_reason(policies, policy, limit).filter(|_| policy.is_in_canary()) {
        Some(reason) => Err(QueryError::Unsupported(reason)),
        None => Ok((policy, limit)),
    }
}

/// Resolves rows against one limit.
pub(super) struct Resolver<'a> {
    pub(super) policies: &'a PolicySet,
    pub(super) policy: &'a Policy,
    pub(super) limit: &'a Limit,
    pub(super) regions: &'a [String],
    pub(super) directory: Option<&'a dyn CustomerDirectory>,
    pub(super) secret: Secret,
    pub(super) now: ClusterTime,
}

impl Resolver<'_> {
    pub(super) fn resolve<'r>(&self, row: &'r ImportRow) -> Result<Target<'r>, RowError> {
        if row.part_source.is_some() {
            return Err(RowError::Part);
        }
        let names = self.column_names();
        let mut cells = Vec::new();
        for (heading, value) in row.attributes.iter().flatten() {
            let name = spelled_as(heading, names.iter().map(String::as_str));
            let is_date = row.is_migration() && self.limit.anchor.as_deref() == Some(name);
            cells.push((name, if is_date { cell::date(value) } else { Cow::Borrowed(&**value) }));
        }
        let mut attributes: Vec<_> = cells.iter().map(|(name, value)| (*name, &**value)).collect();
        if row.is_migration() {
            self.check_columns(&attributes, &names)?;
        }
        let mut contract = self.take_contract(&mut attributes)?;
        self.check_origin(row)?;
        self.check_usage(row)?;

        // A hand-made row gets the terms of its customer's next check.
        let directory = self.directory.filter(|_| row.is_migration());
        let terms = directory.and_then(|directory| directory.terms_of(&attributes));
        let mut is_unlisted = terms.is_none()
            && directory
                .and_then(CustomerDirectory::outline)
                .is_some_and(|it| it.should_list(self.policy, &attributes));
        if let Some(terms) = &terms {
            let listed = borrowed(terms);
            let [named, owner] = [&attributes, &listed]
                .map(|it| attribute(it, CUSTOMER).filter(|name| !name.is_empty()));
            if named.zip(owner).is_some_and(|(named, owner)| named != owner) {
                return Err(RowError::OtherCustomer);
            }
            is_unlisted = !self.add_terms(&mut attributes, &listed);
            contract = contract.filter(|_| !self.policy.has_column_for(self.limit));
        } else if row.is_migration() {
            // The directory would have supplied the date, so the name is more likely wrong than the file's columns.
            let lacks = |date| attribute(&attributes, date).is_none_or(str::is_empty);
            if is_unlisted && self.limit.anchor.as_deref().is_some_and(lacks) {
                return Err(RowError::UnlistedWithoutDate);
            }
            self.check_values(&attributes)?;
        }

        let (caller, matched_by) = self.caller(row, &attributes)?;
        let (window, window_id) = match &row.window_start {
            Some(start) => self.exported_window(start, row, &attributes)?,
            None if row.id.is_some() => {
                return Err(RowError::MissingWindow);
            }
            None => self.current_window(&attributes)?,
        };
        let current = window.id_at(self.now);
        if window_id > current {
            return Err(RowError::FutureWindow);
        }

        let labels = self.policy.shown(&attributes).filter(|(_, value)| !value.is_empty());
        let labels: Vec<_> =
            labels.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        // An exported quota may stem from a contract or an override that this cluster does not know.
        let quota = match contract.or(row.quota) {
            Some(CallerQuota::Units(units)) => Some(units.min(MAX_QUOTA)),
            Some(CallerQuota::Unlimited) => None,
            None => self.policy_quota(&attributes),
        };
        let credit = row.credits.values().copied().fold(0, u64::saturating_add);
        let by_policy = self.policy.included_units(self.limit, quota, &attributes);
        let included = match row.overage {
            Some(0) => by_policy.filter(|units| row.used <= units.saturating_add(credit)),
            Some(overage) => Some(row.used.saturating_sub(overage.saturating_add(credit))),
            None => by_policy,
        };
        Ok(Target {
            included,
            row,
            record: CallerWindow {
                caller: caller.to_bytes(),
                window_id: window_id.0,
                anchor: window.anchor(),
                quota,
            },
            public_window_id: window.public_id(window_id),
            credits: self.credits(row).ok_or(RowError::InvalidCredits)?,
            exported: self.exported_counts(row).ok_or(RowError::InvalidEpochs)?,
            matched_by,
            has_ended: window_id < current,
            is_unlisted,
            labels: (!labels.is_empty()).then_some(labels),
        })
    }

    /// Removes the column `quota.LIMIT`, and returns its quota.
    fn take_contract(
        &self,
        attributes: &mut Vec<(&str, &str)>,
    ) -> Result<Option<CallerQuota>, RowError> {
        let column = self.contract_column();
        let at = attributes.iter().position(|(name, _)| *name == column);
        match at.map(|at| attributes.remove(at).1.trim()) {
            None | Some("") => Ok(None),
            Some(text) if text.eq_ignore_ascii_case("unlimited") => {
                Ok(Some(CallerQuota::Unlimited))
            }
            Some(text) => match cell::whole_number(text, false) {
                Some(units @ ..=MAX_QUOTA) => Ok(Some(CallerQuota::Units(units))),
                _ => Err(RowError::InvalidContract { column }),
            },
        }
    }

    /// Rejects an export from a different limit that still exists. A missing limit may have been renamed to this one.
    fn check_origin(&self, row: &ImportRow) -> Result<(), RowError> {
        let (Some(policy), Some(limit)) = (&row.policy, &row.limit) else { return Ok(()) };
        let mut limits = self.policies.named(policy).into_iter().flat_map(|policy| &policy.limits);
        if limits.any(|origin| origin.is_known_as(limit) && origin.id != self.limit.id) {
            return Err(RowError::OtherLimit {
                policy: policy.clone(),
                limit: limit.clone(),
                target: format!("{}/{}", self.policy.name, self.limit.name),
            });
        }
        Ok(())
    }

    fn check_usage(&self, row: &ImportRow) -> Result<(), RowError> {
        if row.used > MAX_QUOTA {
            return Err(RowError::UsageTooLarge);
        }
        if self.limit.scope == Scope::Global || row.regions.is_empty() {
            return Ok(());
        }

        if row.regions.values().copied().fold(0, u64::saturating_add) != row.used {
            return Err(RowError::SumMismatch);
        }
        match row.regions.keys().find(|region| !self.regions.contains(region)) {
            Some(region) => Err(RowError::UnknownRegion {
                region: region.clone(),
                known: self.regions.to_vec(),
            }),
            None => Ok(()),
        }
    }

    /// Parses a row's credits, or returns `None` if they do not suit the limit.
    fn credits<'r>(&self, row: &'r ImportRow) -> Option<Vec<RowCredit<'r>>> {
        let total = row.credits.values().copied().fold(0, u64::saturating_add);
        if row.credit.is_some_and(|credit| credit != total) {
            return None;
        }

        let parse = |(key, &units): (&'r String, &u64)| {
            let (region, number) =
                key.split_once('/').map_or((None, &**key), |(a, b)| (Some(a), b));
            let has_scope = match region {
                Some(region) => {
                    self.limit.scope == Scope::Region
                        && self.regions.iter().any(|one| one == region)
                }
                None => self.limit.scope == Scope::Global,
            };
            let is_valid = has_scope
                && self.limit.algorithm == Algorithm::FixedWindow
                && (1..=MAX_QUOTA).contains(&units);
            let number = u32::from_str_radix(number, 16).ok().filter(|_| is_valid)?;
            Some(RowCredit { region, number, units })
        };
        row.credits.iter().map(parse).collect()
    }

    /// Parses a row's epochs, or returns `None` if they are malformed.
    fn exported_counts(&self, row: &ImportRow) -> Option<EpochCounts> {
        // Another deployment or limit may have counted the same requests as this one, as during a migration.
        let is_own_count = row.fingerprint == Some(id_fingerprint(&self.secret, self.policy))
            && row.count_id == Some(BilledCount::new(self.policy, self.limit).name());
        if !is_own_count {
            return Some(EpochCounts::new());
        }

        let parse = |(key, &[used, refunded]): (&String, &[u64; 2])| {
            let (region, epoch) = key.split_once('/')?;
            let region = RegionNumber(u32::from_str_radix(region, 16).ok()?);
            let epoch = EpochTag(u32::from_str_radix(epoch, 16).ok()?);
            Some(((region, epoch), Counts { used, refunded }))
        };
        row.epochs.iter().map(parse).collect()
    }

    fn contract_column(&self) -> String {
        format!("{QUOTA_PREFIX}{}", self.limit.name)
    }

    /// The columns that mean something in this import.
    fn column_names(&self) -> BTreeSet<String> {
        let policy = self.policy;
        let matched = policy.conditions().map(|condition| &*condition.attribute);
        let tier = (!policy.tiers.is_empty()).then_some("tier");
        let key =
            self.directory.and_then(CustomerDirectory::outline).map(|outline| outline.by.clone());
        let names = policy.column_names().chain(matched).chain(tier).map(str::to_owned);
        names.chain(key).chain([self.contract_column()]).collect()
    }

    /// Other columns than the `known` ones are ignored, unless they look like one that is missing.
    fn check_columns(
        &self,
        attributes: &Attributes<'_>,
        known: &BTreeSet<String>,
    ) -> Result<(), RowError> {
        let mut seen = BTreeSet::new();
        if let Some((name, _)) = attributes.iter().find(|(name, _)| !seen.insert(*name)) {
            return Err(RowError::RepeatedColumn { name: (*name).to_owned() });
        }

        // A file that names keys or customers needs none of the directory's other columns.
        let outline = self.directory.and_then(CustomerDirectory::outline);
        let is_supplied = |name: &str| {
            outline.as_ref().is_some_and(|it| {
                name == it.by
                    || it.adds(name) && (seen.contains(&*it.by) || seen.contains(CUSTOMER))
            })
        };
        let is_missing = |name: &&String| !seen.contains(name.as_str()) && !is_supplied(name);
        let missing: Vec<_> = known.iter().filter(is_missing).map(String::as_str).collect();
        let mut unused = seen.iter().filter(|name| !known.contains(**name));
        match unused.find_map(|name| Some((name, resembled_column(name, &missing)?))) {
            Some((name, similar)) => {
                Err(RowError::MisnamedColumn { name: (*name).into(), similar: similar.into() })
            }
            None => Ok(()),
        }
    }

    /// Puts the directory's terms in place of a row's own, except for its billing date. Returns whether they agree on that.
    fn add_terms<'r>(
        &self,
        attributes: &mut Vec<(&'r str, &'r str)>,
        terms: &Attributes<'r>,
    ) -> bool {
        let listed = self.policy.anchor_of(self.limit, terms);
        let date = self
            .limit
            .anchor
            .as_deref()
            .filter(|name| attribute(attributes, name).is_some_and(|it| !it.is_empty()));
        let agrees = date.is_none()
            || listed.is_none()
            || listed == self.policy.anchor_of(self.limit, attributes);

        for &(name, value) in terms.iter().filter(|(name, _)| Some(*name) != date) {
            attributes.retain(|(own, _)| *own != name);
            attributes.extend((!value.is_empty()).then_some((name, value)));
        }
        agrees
    }

    fn check_values(&self, attributes: &Attributes<'_>) -> Result<(), RowError> {
        // An unknown tier is valid unless it looks like a typo: `free` often just means the default quota.
        if let Some(tier) = self.policies.unknown_tier(self.policy, attributes)
            && let Some(similar) = self.policy.tier_like(tier)
        {
            return Err(RowError::UnknownTier { tier: tier.into(), similar: similar.into() });
        }

        match self
            .policy
            .identity(attributes)
            .into_iter()
            .find(|(_, value)| value.trim() != &**value)
        {
            Some((name, _)) => Err(RowError::Whitespace { name: name.into() }),
            None => Ok(()),
        }
    }

    fn caller(
        &self,
        row: &ImportRow,
        attributes: &Attributes<'_>,
    ) -> Result<(Caller, MatchedBy), RowError> {
        let hashed = self.policy.caller(&self.secret, attributes);
        let is_ours =
            || row.fingerprint.as_ref().map(|it| *it == id_fingerprint(&self.secret, self.policy));
        // The IDs of 0.4 used the bits that now hold the anchor.
        match row.id.map(|id| id.0.without_anchor()) {
            Some(id) if id == hashed => Ok((hashed, MatchedBy::Attributes)),
            Some(id) => match (self.labels_determine_key(attributes), is_ours()) {
                // The same hash key and labels would have given the same ID.
                (true, Some(true)) if self.hashes_as_written(attributes) => {
                    Err(RowError::AlteredLabels)
                }
                // 0.6 billed each spelling of a route in a row of its own, and an import cannot add rows up.
                (true, Some(true)) if self.limit.billed && self.is_folded(attributes) => {
                    Ok((id, MatchedBy::Id))
                }
                (true, _) => Ok((hashed, MatchedBy::Rehashed)),
                (false, Some(true)) => Ok((id, MatchedBy::Id)),
                (false, Some(false)) => Err(RowError::ForeignId),
                (false, None) => Err(RowError::MissingFingerprint),
            },
            None if self.policy.is_anonymous(attributes) => {
                let keys: Vec<_> =
                    self.policy.key.iter().map(|names| names.join("` and `")).collect();
                Err(RowError::MissingKey { keys })
            }
            None => Ok((hashed, MatchedBy::Attributes)),
        }
    }

    /// Whether a key's values are hashed as they are. If not, another release or setting may have given another ID:
    /// 0.5 did not fold routes, and the length of an IPv6 prefix can change.
    fn hashes_as_written(&self, labels: &Attributes<'_>) -> bool {
        let identity = self.policy.identity(labels);
        let has_ipv6 = identity.iter().any(|(name, value)| *name == "ip" && value.contains(':'));
        !has_ipv6 && !self.is_folded(labels)
    }

    /// Whether the key has a route or a path parameter that counts under another spelling.
    fn is_folded(&self, labels: &Attributes<'_>) -> bool {
        let identity = self.policy.identity(labels);
        identity.iter().any(|(name, value)| attribute(labels, name).is_some_and(|it| it != value))
    }

    /// Whether exported labels contain the whole key. A key alternative that is not exported may have taken precedence.
    fn labels_determine_key(&self, labels: &Attributes<'_>) -> bool {
        let length = |name: &str| attribute(labels, name).map_or(0, str::len);
        for names in &self.policy.key {
            if names.iter().all(|name| length(name) > 0) {
                return names.iter().all(|name| length(name) < MIN_TRUNCATED_BYTES);
            }
            let was_absent =
                names.iter().any(|name| length(name) == 0 && self.policy.labels.contains(name));
            if !was_absent {
                return false;
            }
        }
        self.policy.key.is_empty()
    }

    fn current_window(&self, attributes: &Attributes<'_>) -> Result<(Window, WindowId), RowError> {
        let anchor = self.policy.anchor_of(self.limit, attributes);
        if let Some(name) = self.limit.anchor.as_ref().filter(|_| anchor.is_none()) {
            return Err(RowError::InvalidAnchor { name: name.to_string() });
        }
        let window = self.limit.window.at_anchor(anchor);
        Ok((window, window.id_at(self.now)))
    }

    /// Finds the window with the row's bounds. They imply the billing day, which the exports of 0.4 do not state.
    fn exported_window(
        &self,
        start: &str,
        row: &ImportRow,
        attributes: &Attributes<'_>,
    ) -> Result<(Window, WindowId), RowError> {
        let start = parse_time("window_start", start)?;
        let end = row.window_end.as_ref().map(|end| parse_time("window_end", end)).transpose()?;
        let windows = self.limit.window;

        let stated = row.window_id.and_then(|id| windows.with_public_id(id)?.0.anchor());
        let mut anchors =
            Vec::from_iter(stated.into_iter().chain(self.policy.anchor_of(self.limit, attributes)));
        let stated_count = anchors.len();
        match &self.limit.anchor {
            Some(_) if end.is_some() => {
                anchors.extend(
                    (1..=12)
                        .flat_map(|month| (1..=31).filter_map(move |day| Anchor::new(month, day))),
                );
            }
            Some(name) if anchors.is_empty() => {
                return Err(RowError::MissingAnchor { name: name.to_string() });
            }
            _ => {}
        }

        let anchored = anchors.into_iter().map(|anchor| windows.at_anchor(Some(anchor)));
        let mut fitting = anchored
            .chain((!windows.is_anchored()).then_some(windows))
            .map(|window| (window, window.id_at(start)))
            .enumerate()
            .filter(|&(_, (window, id))| {
                window.start(id) == start && end.is_none_or(|end| window.end(id) == end)
            });
        let (index, (window, id)) = fitting
            .next()
            .ok_or_else(|| RowError::UnknownWindow { limit: self.limit.name.to_string() })?;

        // Between leap years, two yearly anchors give the same bounds. Each has its own count, so a guess could lose usage.
        if let Some(name) = &self.limit.anchor
            && index >= stated_count
            && fitting.any(|(_, (other, _))| other.anchor() != window.anchor())
        {
            return Err(RowError::AmbiguousAnchor { name: name.to_string() });
        }
        Ok((window, id))
    }

    /// The quota that the policy gives a caller, or `None` if it is unlimited.
    fn policy_quota(&self, attributes: &Attributes<'_>) -> Option<u64> {
        let mut applying = self.policy.applied_limits(attributes).into_iter();
        applying.find(|limit| limit.id == self.limit.id).map(|limit| limit.quota)
    }
}

fn parse_time(field: &'static str, text: &str) -> Result<ClusterTime, RowError> {
    let time = text.parse::<jiff::Timestamp>().ok();
    let micros = time.and_then(|time| u64::try_from(time.as_microsecond()).ok());
    micros.map(ClusterTime).ok_or(RowError::InvalidTime { field })
}
