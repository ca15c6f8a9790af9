//! Policies: which requests they match, whom they count, and under which limits.
//!
//! The feature `parse` adds the file formats and spelling suggestions, whose libraries need `std`. The engine does not
//! enable it.
#![no_std]
#![cfg_attr(not(feature = "parse"), allow(dead_code, reason = "only the parser builds policies"))]

extern crate alloc;
#[cfg(feature = "parse")]
extern crate std;

use alloc::{borrow::Cow, boxed::Box, collections::BTreeSet, sync::Arc, vec::Vec};

use tidegate_model::{
    algorithm::{Bucket, Rule, WindowBounds},
    amount::MAX_COUNT,
    ids::LimitId,
    time::{Micros, StoreTime, Window},
};

pub use algorithms::{Algorithm, AlgorithmKind};
pub use budget::{CheckBudget, MatchBudget};
pub use canary::SHARE_ALL;
pub use condition::Condition;
#[cfg(feature = "parse")]
pub use descriptors::{DescriptorDocument, DescriptorTable, Located};
pub use descriptors::{
    DescriptorEntry, DescriptorMatch, DescriptorRule, DescriptorSettings, Descriptors, Domain,
    DomainSettings, Rate, TimeUnit,
};
pub use discard::BilledCount;
pub use enforcement::Enforcement;
pub use error::PolicyError;
pub use explain::{ExplainedLimit, PolicyExplanation, QuotaSource};
pub use folding::{FoldedRoute, lower_case};
pub use glob::{Glob, GlobError, MAX_GLOB_BYTES};
pub use labels::{MAX_LABEL_BYTES, MAX_LABELS};
#[cfg(feature = "parse")]
pub use load::{DomainTable, PolicyFile, json_schema, too_deep, unknown_field_hint};
pub use network::{IpNetwork, IpNetworkError, KeyPrefix, counted_address, parse_address};
pub use overrides::{Override, Overrides};
pub use patterns::{Patterns, ValuePattern};
pub use quotas::{Adjustment, Adjustments, QuotaError, Tier};
pub use request::{RequestLimit, RequestLimitError};
pub use routes::CostRule;
pub use row_table::{ClientRow, RowChange, RowTable};
pub use rows::{InvalidRows, QuotaReader, RowError};
pub use runtime::{
    MAX_RUNTIME_OVERRIDES, MatchCount, RuntimeOverride, RuntimeOverrideError, Selector,
};
pub use spec::{Counting, LimitSpec};
pub use syntax::{
    MAX_ATTRIBUTE_BYTES, MAX_ATTRIBUTES, MAX_FILE_BYTES, MAX_LIMITS, MAX_NAME_CHARS, MAX_POLICIES,
    MAX_WAIT, SyntaxError, parse_percent, percent_text,
};
pub use units::{Costs, UnknownUnit, cost_in};
pub use until::{MAX_EXPIRY_DELAY, Until};
pub use warnings::likely_attribute;

use canary::Cohort;
use credit::CreditedLimit;
use enforcement::Variant;
use fingerprint::CommonStarts;
use match_index::MatchIndex;
use quotas::AdjustedLimit;
use rows::PolicyRows;
use runtime::{OverrideTable, RuntimeOverrides};

mod ad_hoc;
mod algorithms;
mod anchor;
mod ban;
mod billing;
mod budget;
mod canary;
mod condition;
mod credit;
mod descriptors;
mod discard;
mod enforcement;
mod error;
mod explain;
mod fingerprint;
mod folding;
mod glob;
mod hash;
mod identity;
mod labels;
#[cfg(feature = "parse")]
mod load;
mod match_index;
mod matching_cost;
mod memo;
mod network;
mod overrides;
mod patterns;
mod precedence;
mod quotas;
mod request;
mod requirements;
mod routes;
mod row_table;
mod rows;
mod runtime;
mod spec;
mod suggest;
mod syntax;
mod units;
mod unknown_tier;
mod until;
mod warnings;

/// Trying this many policies one by one is faster than a search of their index.
const MAX_UNINDEXED_POLICIES: usize = 8;

/// The maximum quota: the largest count that every store represents exactly.
pub const MAX_QUOTA: u64 = MAX_COUNT;

/// How many leading bits of an IPv6 address identify a caller, unless a node sets it otherwise. One customer usually has
/// a whole network of this size.
pub const IPV6_PREFIX: u8 = 64;

/// Whether a limit counts usage per region or globally.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Scope {
    /// Each region counts separately.
    Region,
    /// All regions share one count.
    Global,
}

impl Scope {
    /// The name used in policy files and responses.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Region => "region",
            Self::Global => "global",
        }
    }
}

/// How a global limit treats usage in other regions that has not been replicated yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Consistency {
    /// Admit while the known usage, plus what others are expected to have admitted since, leaves room.
    Eventual,
    /// Admit only from the local region's share of the quota. Requires a fixed window.
    Strict,
}

impl Consistency {
    /// The name used in policy files and responses.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Eventual => "eventual",
            Self::Strict => "strict",
        }
    }

    /// Whether the quota is split among the regions.
    pub const fn is_strict(self) -> bool {
        matches!(self, Self::Strict)
    }
}

/// How a check is decided while the store is unavailable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum OnStoreFailure {
    /// Enforce limits using the last known counts.
    Degrade,
    /// Allow every request.
    Open,
    /// Deny every request.
    Closed,
}

impl OnStoreFailure {
    /// The name used in policy files and responses.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Degrade => "degrade",
            Self::Open => "open",
            Self::Closed => "closed",
        }
    }
}

/// A quota per window.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limit {
    /// Unique within its policy.
    pub name: Box<str>,
    /// Its `id` setting, if that differs from the name. See [`stable_id`](Self::stable_id).
    pub explicit_id: Option<Box<str>>,
    /// The units allowed per window, up to [`MAX_QUOTA`]. Tiers and overrides can set it to 0, which denies every
    /// request.
    pub quota: u64,
    /// Which of a request's [`Costs`] it is charged. Without a unit, it is charged the request's cost.
    pub unit: Option<Box<str>>,
    /// A fixed length or a calendar unit.
    pub window: Window,
    /// The attribute with the date on which a caller's months or years begin. Its window is then anchored.
    pub anchor: Option<Box<str>>,
    /// How usage is counted.
    pub algorithm: Algorithm,
    /// Whether usage is counted per region or globally.
    pub scope: Scope,
    /// The consistency mode of a global limit. Regional limits are exact, and leave this at `Eventual`.
    pub consistency: Consistency,
    /// How long a check may wait for units that another region holds, up to [`MAX_WAIT`].
    pub wait: Micros,
    /// How long to ban a caller who exceeds the limit. Always a fixed length.
    pub ban: Option<Window>,
    /// The usage thresholds that trigger an event, in millionths of the capacity and in ascending order.
    pub notify: Box<[u32]>,
    /// Whether its usage is money, which only a credential and an explicit request may lower or discard.
    pub billed: bool,
    /// How it handles usage beyond the quota. Only tiers and overrides change this from `Deny`.
    pub enforcement: Enforcement,
    /// The hash of the limit's identity and spec. See [`LimitId`].
    pub id: LimitId,
}

impl Limit {
    /// Returns the bucket parameters, if the algorithm has any.
    pub const fn bucket(&self) -> Option<Bucket> {
        match self.algorithm {
            Algorithm::TokenBucket(bucket) | Algorithm::LeakyBucket(bucket) => Some(bucket),
            Algorithm::FixedWindow
            | Algorithm::SlidingWindow
            | Algorithm::SlidingLog
            | Algorithm::Concurrency => None,
        }
    }

    /// Whether it shapes traffic: admitted requests get a delay.
    pub fn shapes(&self) -> bool {
        self.bucket().is_some_and(|bucket| bucket.shapes)
    }

    /// The most that can be used at a time: the burst of a bucket, else the quota.
    pub const fn capacity(&self) -> u64 {
        match self.bucket() {
            Some(bucket) => bucket.capacity,
            None => self.quota,
        }
    }

    /// The most that can be used in one window.
    pub const fn max_per_window(&self) -> u64 {
        match self.algorithm {
            Algorithm::TokenBucket(bucket) | Algorithm::LeakyBucket(bucket) => {
                self.quota.saturating_add(bucket.capacity)
            }
            Algorithm::FixedWindow
            | Algorithm::SlidingWindow
            | Algorithm::SlidingLog
            | Algorithm::Concurrency => self.quota,
        }
    }

    /// The store's rule for a window that starts at `starts` by the store's clock. `None` for fixed windows and
    /// concurrency limits, which need no more than counts and holds.
    pub const fn rule(&self, starts: StoreTime) -> Option<Rule> {
        let window = WindowBounds { starts, length: self.window.nominal_length() };
        match self.algorithm {
            Algorithm::FixedWindow | Algorithm::Concurrency => None,
            Algorithm::SlidingWindow => Some(Rule::SlidingWindow(window)),
            Algorithm::SlidingLog => Some(Rule::SlidingLog(window)),
            Algorithm::TokenBucket(bucket) | Algorithm::LeakyBucket(bucket) => {
                Some(Rule::Bucket(window, bucket))
            }
        }
    }

    /// The time it takes for the whole capacity to become available again, rounded up: a bucket's drain time, or else
    /// the window length.
    pub fn refill_time(&self) -> Micros {
        let length = self.window.nominal_length();
        match self.bucket() {
            // A blocked caller has no rate to divide by.
            Some(bucket) if self.quota > 0 => {
                let time = u128::from(length.0) * u128::from(bucket.capacity);
                Micros(time.div_ceil(u128::from(self.quota)) as u64)
            }
            _ => length,
        }
    }

    /// Whether this is a global `eventual` limit, whose decisions include a forecast of other regions' usage.
    pub const fn is_eventual(&self) -> bool {
        matches!((self.scope, self.consistency), (Scope::Global, Consistency::Eventual))
    }

    /// Whether the quota is split among the regions. A strict limit is always a global fixed window.
    pub const fn is_strict(&self) -> bool {
        self.consistency.is_strict()
    }
}

/// A rule that selects requests by their attributes, identifies the caller and applies limits.
#[derive(Debug, Clone, PartialEq, Eq)]
// Every check updates the `Arc`'s reference count. The alignment prevents false sharing with the fields.
#[repr(align(64))]
pub struct Policy {
    /// Unique within the file.
    pub name: Box<str>,
    /// The identity under which its usage is stored. Defaults to the name.
    pub id: Box<str>,
    /// The conditions that a request must all satisfy.
    pub matches: Vec<Condition>,
    /// Alternatives; the first whose attributes are all present names the caller.
    pub key: Vec<Vec<Box<str>>>,
    /// By how much of an address `ip` in the key identifies a caller.
    pub key_prefix: KeyPrefix,
    /// Whether the key identifies billed counts. It is then never folded, since stored usage would lose its caller.
    has_billed_key: bool,
    /// The attributes by which lists, exports and events name a caller. If there are none, no name is stored.
    pub labels: Vec<Box<str>>,
    /// The path segments that `key` and `labels` refer to.
    parameters: Vec<routes::PathParameter>,
    /// The costs of specific requests. The first match applies.
    pub costs: Vec<CostRule>,
    /// How checks are decided while the store is unavailable.
    pub on_store_failure: OnStoreFailure,
    /// Whether to count and log decisions without enforcing them.
    pub shadow: bool,
    /// The most that a caller's reservations may hold in one region, in millionths of each limit's capacity.
    pub max_reserve: Option<u32>,
    /// Whether the cost of a call from Envoy is recorded even if the call is denied.
    pub cost_after_response: bool,
    /// Whether requests may supply their own limits.
    pub request_limits: bool,
    /// The request limit that this policy was derived for, if any.
    pub of_request: Option<Box<RequestLimit>>,
    /// The limits in file order. May be empty only with `request_limits`.
    pub limits: Vec<Limit>,
    /// Quotas selected by the `tier` attribute, sorted by name.
    pub tiers: Vec<Tier>,
    /// Quotas for specific requests. Overrides take precedence over tiers.
    pub overrides: Overrides,
    /// Run-time overrides, if any can apply. They rank above those in the file.
    runtime: Option<Box<RuntimeOverrides>>,
    /// Per-client rows from a table. They rank below overrides and above tiers.
    rows: Option<Box<PolicyRows>>,
    /// The limits with the quotas of tiers, overrides and rows.
    adjusted: Vec<AdjustedLimit>,
    /// The limits that count without denying, sorted by the limit that they stand in for and their enforcement.
    variants: Vec<Variant>,
    /// The policy that has the bans of its limits.
    bans: Option<Arc<Self>>,
    is_ban: bool,
    /// The original limit, if this policy was derived for a caller with a credit.
    credited: Option<Box<CreditedLimit>>,
    /// The prefix length by which IPv6 callers are grouped unless the key names one.
    ipv6_prefix: u8,
    /// Set if this is the old or the new version of a policy in a canary.
    cohort: Option<Box<Cohort>>,
    common_starts: CommonStarts,
}

/// The attributes of one request: names and values; each name occurs once.
pub type Attributes<'a> = [(&'a str, &'a str)];

/// The value of attribute `name`, if the request has it. A `route` is returned without its trailing slash.
pub fn attribute<'a>(attributes: &Attributes<'a>, name: &str) -> Option<&'a str> {
    attributes.iter().find(|(n, _)| *n == name).map(|(_, value)| canonical_value(name, value))
}

/// Most frameworks serve `/login` and `/login/` alike, so a trailing slash must not let a request escape a policy.
fn canonical_value<'a>(name: &str, value: &'a str) -> &'a str {
    if name != "route" {
        return value;
    }
    // Routers that end their regular expressions with `$` also accept a trailing newline.
    let route = value.strip_suffix("%0A").or_else(|| value.strip_suffix("%0a")).unwrap_or(value);
    match route.trim_end_matches('/') {
        "" if !route.is_empty() => "/",
        trimmed => trimmed,
    }
}

impl Policy {
    /// A policy with these limits, for all requests, which are counted together.
    pub fn new(name: &str, limits: Vec<Limit>) -> Self {
        Self {
            name: name.into(),
            id: name.into(),
            matches: Vec::new(),
            key: Vec::new(),
            key_prefix: KeyPrefix::DEFAULT,
            has_billed_key: false,
            labels: Vec::new(),
            parameters: Vec::new(),
            costs: Vec::new(),
            on_store_failure: OnStoreFailure::Degrade,
            shadow: false,
            max_reserve: None,
            cost_after_response: false,
            request_limits: false,
            of_request: None,
            limits,
            tiers: Vec::new(),
            overrides: Overrides::default(),
            runtime: None,
            rows: None,
            adjusted: Vec::new(),
            variants: Vec::new(),
            bans: None,
            is_ban: false,
            credited: None,
            ipv6_prefix: IPV6_PREFIX,
            cohort: None,
            common_starts: CommonStarts::default(),
        }
    }

    /// Whether the policy applies to a request.
    pub fn applies_to(&self, attributes: &Attributes<'_>) -> bool {
        self.applies_within(attributes, &FoldedRoute::of(attributes), &mut MatchBudget::unlimited())
    }

    /// Like [`applies_to`](Self::applies_to), but it stops when the budget is spent.
    pub fn applies_within(
        &self,
        attributes: &Attributes<'_>,
        route: &FoldedRoute<'_>,
        budget: &mut MatchBudget,
    ) -> bool {
        // Each canary policy hashes the caller. Hashing about 8 bytes costs one step.
        let hashing = || attributes.iter().map(|(_, value)| value.len() / 8).sum::<usize>();
        self.matches.iter().all(|condition| condition.covers(attributes, route, budget))
            && (self.cohort.is_none() || budget.spend(hashing()))
            && self.is_for_caller(attributes)
    }

    /// Whether a request satisfies all conditions.
    fn fits(&self, attributes: &Attributes<'_>, budget: &mut MatchBudget) -> bool {
        let route = FoldedRoute::within(attributes, budget);
        self.matches.iter().all(|condition| condition.covers(attributes, &route, budget))
    }

    /// Whether this version of the policy applies to the request's caller. Always true outside a canary.
    fn is_for_caller(&self, attributes: &Attributes<'_>) -> bool {
        self.cohort.as_ref().is_none_or(|cohort| cohort.contains(attributes))
    }

    /// The indices of the limits that apply to a request, for [`limit`](Self::limit): each of [`limits`](Self::limits),
    /// or the same one with the quota of an override or a tier, unless that is unlimited.
    pub fn limits_for<'p>(
        &'p self,
        attributes: &Attributes<'_>,
    ) -> impl Iterator<Item = usize> + use<'p> {
        self.limits_within(attributes, &mut MatchBudget::unlimited())
    }

    /// Like [`limits_for`](Self::limits_for), but it stops when the budget is spent.
    pub fn limits_within<'p>(
        &'p self,
        attributes: &Attributes<'_>,
        budget: &mut MatchBudget,
    ) -> impl Iterator<Item = usize> + use<'p> {
        let sources = self.quota_sources(attributes, budget);
        (0..self.limits.len()).filter_map(move |index| sources.resolve(index).0)
    }

    /// The limit at an index that [`limits_for`](Self::limits_for) has returned.
    pub fn limit(&self, index: usize) -> &Limit {
        match self.limits.get(index) {
            Some(limit) => limit,
            None if index < self.first_variant() => &self.adjusted[index - self.limits.len()].limit,
            None => &self.variants[index - self.first_variant()].limit,
        }
    }

    /// Returns the tier that set the quota of the limit at `index`, or an empty string.
    pub fn tier_of(&self, index: usize) -> &str {
        let index = self.without_variant(index);
        let adjusted = index.checked_sub(self.limits.len()).and_then(|at| self.adjusted.get(at));
        adjusted.map_or("", |adjusted| &adjusted.tier)
    }

    /// Returns the request's tier, if the policy defines it.
    pub fn tier(&self, attributes: &Attributes<'_>) -> Option<&Tier> {
        if self.tiers.is_empty() {
            return None;
        }
        self.tier_index(attribute(attributes, "tier")?).map(|index| &self.tiers[index])
    }

    fn tier_index(&self, name: &str) -> Option<usize> {
        self.tiers.binary_search_by(|tier| (*tier.name).cmp(name)).ok()
    }

    /// This policy, and that of its bans.
    fn parts(self: &Arc<Self>) -> impl Iterator<Item = &Arc<Self>> {
        [self].into_iter().chain(&self.bans)
    }

    /// All limits, with every quota that some request may have.
    fn all_limits(&self) -> impl Iterator<Item = &Limit> {
        (0..self.first_variant() + self.variants.len()).map(|index| self.limit(index))
    }

    /// The attributes that name the caller of a request; empty where none of `key` is present.
    pub fn identity<'a>(&'a self, attributes: &Attributes<'a>) -> Vec<(&'a str, Cow<'a, str>)> {
        let names = self.names(self.alternative(attributes)).iter();
        names.filter_map(|name| Some((&**name, self.key_value(attributes, name)?))).collect()
    }

    /// Whether a request has none of the attributes that would name its caller. All such requests count together.
    pub fn is_anonymous(&self, attributes: &Attributes<'_>) -> bool {
        !self.key.is_empty() && self.names(self.alternative(attributes)).is_empty()
    }

    /// Returns the index of the key alternative that identifies the caller, or `key.len()` if none does.
    fn alternative(&self, attributes: &Attributes<'_>) -> usize {
        // An empty value identifies nobody. Accepting it would silently merge all callers that lack the attribute.
        let is_there =
            |name: &str| self.value_of(attributes, name).is_some_and(|value| !value.is_empty());
        let found = self.key.iter().position(|names| names.iter().all(|name| is_there(name)));
        found.unwrap_or(self.key.len())
    }

    /// The attribute names of an alternative.
    fn names(&self, alternative: usize) -> &[Box<str>] {
        self.key.get(alternative).map_or(&[], |names| names)
    }
}

/// All policies of one file, checked as a whole.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicySet {
    /// The policies in file order. The other fields are derived from them, so build a [new](Self::new) set to change
    /// them.
    pub policies: Vec<Arc<Policy>>,
    /// Envoy descriptor trees, used only by the Envoy rate limit service.
    pub descriptors: Arc<Descriptors>,
    /// A fingerprint of everything that affects decisions, except rows and run-time overrides, as 16 hex digits.
    pub hash: Box<str>,
    /// The [names](BilledCount::name) of the billed counts that these policies give up.
    discards: Arc<BTreeSet<Box<str>>>,
    /// The position of each limit, sorted by ID, quota and capacity.
    positions: Box<[LimitPosition]>,
    /// The index of the policies' conditions.
    index: MatchIndex,
    /// The units of all limits.
    units: BTreeSet<Box<str>>,
    /// The tiers that any policy names.
    known_tiers: BTreeSet<Box<str>>,
    /// Set if there are run-time blocks without a policy. See [`global_blocks`](Self::global_blocks).
    blocks: Option<Arc<OverrideTable>>,
    /// The current time, which expires those blocks.
    time: until::PolicyTime,
}

/// Where one limit is in a [`PolicySet`], with the quota of the policy, a tier or an override.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct LimitPosition {
    id: LimitId,
    quota: u64,
    /// As in [`Limit::ceiling`].
    capacity: u64,
    /// As in [`PolicySet::with_domains`].
    policy: usize,
    /// Which of that policy's [parts](Policy::parts).
    part: usize,
    /// As in [`Policy::limit`].
    limit: usize,
}

/// No policy at all: every request passes, unmatched.
impl Default for PolicySet {
    fn default() -> Self {
        Self::new(Vec::new())
    }
}

impl PolicySet {
    /// Builds a set of policies, in the order in which they apply.
    pub fn new(policies: Vec<Arc<Policy>>) -> Self {
        Self::with_parts(policies, Arc::default(), Arc::default())
    }

    /// Returns a copy with the descriptors replaced.
    #[must_use]
    pub fn with_descriptors(&self, descriptors: Arc<Descriptors>) -> Self {
        Self::with_parts(self.policies.clone(), descriptors, Arc::clone(&self.discards))
    }

    /// The policies, and then one for each domain of descriptors. Together they have every limit that is in force.
    pub fn with_domains(&self) -> impl Iterator<Item = &Arc<Policy>> {
        self.policies.iter().chain(self.descriptors.policies())
    }

    /// Returns a copy with the policies replaced.
    fn with_policies(&self, policies: Vec<Arc<Policy>>) -> Self {
        Self::with_parts(policies, Arc::clone(&self.descriptors), Arc::clone(&self.discards))
    }

    fn with_parts(
        policies: Vec<Arc<Policy>>,
        descriptors: Arc<Descriptors>,
        discards: Arc<BTreeSet<Box<str>>>,
    ) -> Self {
        let hash = hash::of(&policies, &descriptors, &discards);
        let mut positions = Vec::new();
        for (at, policy) in policies.iter().chain(descriptors.policies()).enumerate() {
            for (part, own) in policy.parts().enumerate() {
                for (limit, variant) in own.all_limits().enumerate() {
                    let (id, quota, capacity) = (variant.id, variant.quota, variant.ceiling());
                    positions.push(LimitPosition { id, quota, capacity, policy: at, part, limit });
                }
            }
        }
        positions.sort_unstable();
        let index = MatchIndex::new(policies.iter().map(|policy| &policy.matches[..]));
        let units = units::of(&policies);
        let known_tiers = unknown_tier::known_tiers(&policies);
        Self {
            policies,
            descriptors,
            hash,
            discards,
            positions: positions.into(),
            index,
            units,
            known_tiers,
            blocks: None,
            time: until::PolicyTime::default(),
        }
    }

    /// These policies, with callers counted by this many leading bits of their IPv6 address, 1 to 128.
    #[must_use]
    pub fn with_ipv6_prefix(self, prefix: u8) -> Self {
        if self.policies.iter().all(|policy| policy.ipv6_prefix == prefix) {
            return self;
        }
        let with_prefix = |policy: Arc<Policy>| {
            Arc::new(Policy { ipv6_prefix: prefix, ..Arc::unwrap_or_clone(policy) })
        };
        let policies = self.policies.into_iter().map(with_prefix).collect();
        Self::with_parts(policies, self.descriptors, self.discards)
    }

    /// Returns the limit with this ID and its policy, with the default quota rather than a tier's or override's.
    ///
    /// This and the next two lookups are O(log n), which matters because callers hold a shard lock.
    pub fn limit(&self, id: LimitId) -> Option<(&Policy, &Limit)> {
        let (policy, largest) = self.largest_limit(id)?;
        // A second counter is not among the policy's own limits, and has only one quota.
        Some((policy, policy.limits.iter().find(|limit| limit.id == id).unwrap_or(largest)))
    }

    /// Returns the limit with this ID, with the largest quota that any request can get.
    pub fn largest_limit(&self, id: LimitId) -> Option<(&Policy, &Limit)> {
        let after = self.positions.partition_point(|at| at.id <= id);
        self.at(self.positions[..after].last().filter(|at| at.id == id)?)
    }

    /// Returns the limit with this ID and quota, if that combination is configured.
    ///
    /// Records do not have a bucket's burst, so this takes the largest one. A smaller one would truncate
    /// the caller's usage.
    pub fn limit_with_quota(&self, id: LimitId, quota: u64) -> Option<(&Policy, &Limit)> {
        self.at(self.position_of(id, quota)?)
    }

    /// Returns the policy and index of the limit with this ID, quota and [ceiling](Limit::ceiling). Falls back to the
    /// largest ceiling, and then to the default limit.
    pub fn find(
        &self,
        id: LimitId,
        quota: u64,
        capacity: Option<u64>,
    ) -> Option<(&Arc<Policy>, usize)> {
        let exact = |quota, capacity| {
            self.positions
                .binary_search_by_key(&(id, quota, capacity), |at| (at.id, at.quota, at.capacity))
                .ok()
                .map(|at| &self.positions[at])
        };
        let usual = || self.limit(id).and_then(|(_, limit)| exact(limit.quota, limit.ceiling()));
        let position = capacity.and_then(|capacity| exact(quota, capacity));
        let position = position.or_else(|| self.position_of(id, quota)).or_else(usual)?;
        Some((self.policy_at(position)?, position.limit))
    }

    fn position_of(&self, id: LimitId, quota: u64) -> Option<&LimitPosition> {
        let after = self.positions.partition_point(|at| (at.id, at.quota) <= (id, quota));
        self.positions[..after].last().filter(|at| (at.id, at.quota) == (id, quota))
    }

    fn at(&self, position: &LimitPosition) -> Option<(&Policy, &Limit)> {
        let policy = self.policy_at(position)?;
        Some((policy, policy.limit(position.limit)))
    }

    fn policy_at(&self, position: &LimitPosition) -> Option<&Arc<Policy>> {
        let of_domain = || self.descriptors.policy(position.policy - self.policies.len());
        let policy = self.policies.get(position.policy).or_else(of_domain)?;
        policy.parts().nth(position.part)
    }

    /// The policies that apply to a request, in file order. Those in shadow mode have a budget, as in a check.
    #[inline]
    pub fn matching<'a>(
        &'a self,
        attributes: &'a Attributes<'_>,
    ) -> impl Iterator<Item = &'a Arc<Policy>> {
        let candidates = self.candidates(attributes).map(move |index| &self.policies[index]);
        let (route, mut budget) = (FoldedRoute::of(attributes), MatchBudget::SHADOW);
        candidates.filter(move |policy| {
            if !policy.shadow {
                return policy.applies_within(attributes, &route, &mut MatchBudget::unlimited());
            }
            let applies = policy.applies_within(attributes, &route, &mut budget);
            if applies {
                // Callers go on to find the overrides, without a budget.
                policy.quota_sources(attributes, &mut budget);
            }
            applies && !budget.is_spent()
        })
    }

    /// The indices of the [policies](Self::policies) that may apply to a request, in ascending order.
    #[inline]
    pub fn candidates(&self, attributes: &Attributes<'_>) -> impl Iterator<Item = usize> + use<> {
        let (few, indexed) = match self.policies.len() {
            few @ ..=MAX_UNINDEXED_POLICIES => (few, Vec::new()),
            _ => (0, self.index.candidates(attributes, &FoldedRoute::of(attributes))),
        };
        (0..few).chain(indexed.into_iter().map(|index| index as usize))
    }
}
