//! A policy as checks use it: its definition, where it comes from, and what is computed from both.

use alloc::{borrow::Cow, boxed::Box, sync::Arc, vec::Vec};
use core::ops::Deref;

use super::{
    AdjustedLimit, AppliedLimit, Attributes, FoldedRoute, Limit, MatchBudget, PolicyDefinition,
    RequestLimit, Tier, attribute, canary::Cohort, credit::CreditedLimit, directory::DirectoryLink,
    enforcement::Variant, fingerprint::CommonStarts, routes::PathParameter, rows::PolicyRows,
    runtime::RuntimeOverrides,
};

/// How many leading bits of an IPv6 address identify a caller, unless a node sets it otherwise. One customer usually has
/// a whole network of this size.
pub const IPV6_PREFIX: u8 = 64;

/// A compiled policy. It dereferences to its [definition](PolicyDefinition), which has the settings.
#[derive(Debug, Clone, PartialEq, Eq)]
// Every check updates the `Arc`'s reference count. The alignment prevents false sharing with the fields.
#[repr(align(64))]
pub struct Policy {
    pub(crate) definition: PolicyDefinition,
    pub(crate) origin: Origin,
    /// Whether any tier has its own `on_store_failure`.
    pub(crate) has_failure_tiers: bool,
    /// The path segments that `key` and `labels` refer to.
    pub(crate) parameters: Vec<PathParameter>,
    /// Run-time overrides, if any can apply. They rank above those in the file.
    pub(crate) runtime: Option<Box<RuntimeOverrides>>,
    /// Per-client rows from a table. They rank below overrides and above tiers.
    pub(crate) rows: Option<Box<PolicyRows>>,
    /// Set if the policy depends on a customer directory.
    pub(crate) directory: Option<DirectoryLink>,
    /// The limits with the quotas of tiers, overrides and rows.
    pub(crate) adjusted: Vec<AdjustedLimit>,
    /// The limits that count without denying, sorted by the limit that they stand in for and their enforcement.
    pub(crate) variants: Vec<Variant>,
    /// The policy that has the bans of its limits.
    pub(crate) bans: Option<Arc<Self>>,
    /// The prefix length by which IPv6 callers are grouped unless the key names one.
    pub(crate) ipv6_prefix: u8,
    pub(crate) common_starts: CommonStarts,
}

/// The source from which a policy was derived.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Origin {
    /// Its definition alone.
    Definition,
    /// It is the old or the new version of a policy in a canary.
    Canary(Box<Cohort>),
    /// Its only limit came with a request.
    Request(Box<RequestLimit>),
    /// Its only limit is this policy's, with a customer's own quota.
    Contract(Arc<Policy>),
    /// Its only limit is another policy's, raised by a caller's credit. That policy may have come with a request.
    Credit(Box<CreditedLimit>),
    /// Its limits are the buckets for another policy's bans.
    Bans,
}

impl Deref for Policy {
    type Target = PolicyDefinition;

    #[inline]
    fn deref(&self) -> &PolicyDefinition {
        &self.definition
    }
}

impl From<PolicyDefinition> for Policy {
    /// Wraps a definition that has no tiers, overrides, bans or path parameters. The loader compiles those.
    fn from(definition: PolicyDefinition) -> Self {
        Self {
            definition,
            origin: Origin::Definition,
            has_failure_tiers: false,
            parameters: Vec::new(),
            runtime: None,
            rows: None,
            directory: None,
            adjusted: Vec::new(),
            variants: Vec::new(),
            bans: None,
            ipv6_prefix: IPV6_PREFIX,
            common_starts: CommonStarts::default(),
        }
    }
}

impl Policy {
    /// A policy with these limits, for all requests, which are counted together.
    pub fn new(name: &str, limits: Vec<Limit>) -> Self {
        PolicyDefinition::new(name, limits).into()
    }

    /// The request limit that this policy was derived for, if any.
    pub fn of_request(&self) -> Option<&RequestLimit> {
        match &self.uncredited().origin {
            Origin::Request(limit) => Some(limit),
            _ => None,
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
            && (!self.is_in_canary() || budget.spend(hashing()))
            && self.is_for_caller(attributes)
    }

    /// Whether a request satisfies all conditions.
    pub(crate) fn fits(&self, attributes: &Attributes<'_>, budget: &mut MatchBudget) -> bool {
        let route = FoldedRoute::within(attributes, budget);
        self.matches.iter().all(|condition| condition.covers(attributes, &route, budget))
    }

    /// Whether this version of the policy applies to the request's caller. Always true outside a canary.
    pub(crate) fn is_for_caller(&self, attributes: &Attributes<'_>) -> bool {
        self.cohort().is_none_or(|cohort| cohort.contains(attributes))
    }

    /// The indices of the limits that apply to a request, for [`limit`](Self::limit): each of [`limits`](PolicyDefinition::limits),
    /// or the same one with the quota of an override or a tier, unless that is unlimited. A contract has no index, so
    /// only [`applied_limits`](Self::applied_limits) shows it.
    pub fn limits_for<'p>(
        &'p self,
        attributes: &Attributes<'_>,
    ) -> impl Iterator<Item = usize> + use<'p> {
        self.limits_within(attributes, &mut MatchBudget::unlimited()).map(|applied| applied.index)
    }

    /// The limits that apply to a request. Unreliable once the budget is spent.
    pub fn limits_within<'p>(
        &'p self,
        attributes: &Attributes<'_>,
        budget: &mut MatchBudget,
    ) -> impl Iterator<Item = AppliedLimit> + use<'p> {
        let sources = self.quota_sources(attributes, budget);
        (0..self.limits.len()).filter_map(move |index| sources.resolve(index).0)
    }

    /// The limit at an index that [`limits_for`](Self::limits_for) has returned.
    #[inline]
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

    pub(crate) fn tier_index(&self, name: &str) -> Option<usize> {
        self.tiers.binary_search_by(|tier| (*tier.name).cmp(name)).ok()
    }

    /// This policy, and that of its bans.
    pub(crate) fn parts(self: &Arc<Self>) -> impl Iterator<Item = &Arc<Self>> {
        [self].into_iter().chain(&self.bans)
    }

    /// All limits, with every quota that some request may have.
    pub(crate) fn all_limits(&self) -> impl Iterator<Item = &Limit> {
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
    pub(crate) fn alternative(&self, attributes: &Attributes<'_>) -> usize {
        // An empty value identifies nobody. Accepting it would silently merge all callers that lack the attribute.
        let is_there =
            |name: &str| self.value_of(attributes, name).is_some_and(|value| !value.is_empty());
        let found = self.key.iter().position(|names| names.iter().all(|name| is_there(name)));
        found.unwrap_or(self.key.len())
    }

    /// The attribute names of an alternative.
    pub(crate) fn names(&self, alternative: usize) -> &[Box<str>] {
        self.key.get(alternative).map_or(&[], |names| names)
    }
}
