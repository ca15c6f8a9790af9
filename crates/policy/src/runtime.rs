//! Run-time overrides: blocks, quotas and tiers that operators set without changing the policy file.
//!
//! They select requests by a keyed hash, so values such as API keys need not be stored.

use alloc::{boxed::Box, string::String, sync::Arc, vec::Vec};
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use hashbrown::{HashMap, HashTable};

use super::{
    API_KEY, Attributes, FoldedRoute, IPV6_PREFIX, IpNetwork, Limit, MatchBudget, Policy,
    PolicySet, RowError, Until, canonical_value, counted_address, credential_forms,
    error::QuotedText, folding::without_parameters, network::NetworkMap, parse_address,
    quotas::Terms, suggest::choices,
};
use tidegate_model::{
    ids::{CallerHasher, Secret},
    time::ClusterTime,
};

/// The maximum number of run-time overrides in a cluster.
pub const MAX_RUNTIME_OVERRIDES: usize = 10_000;

/// Selects the requests in which an attribute has an exact value, or is in a network. Built by [`PolicySet::selector`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Selector {
    /// The attribute's name.
    pub attribute: Box<str>,
    /// A keyed hash of the name and the value.
    pub hash: [u64; 2],
    /// The network that the value must be in. The hash then only identifies the override.
    pub network: Option<IpNetwork>,
}

/// How many checks a block has denied on this node, and when it last did. Comparisons of overrides ignore it.
#[derive(Debug, Default)]
pub struct MatchCount {
    checks: AtomicU64,
    last: AtomicU64,
}

impl MatchCount {
    /// Counts a check.
    pub fn record(&self, now: ClusterTime) {
        self.checks.fetch_add(1, Relaxed);
        self.last.store(now.0, Relaxed);
    }

    /// The number of checks, and the time of the last one.
    pub fn get(&self) -> (u64, ClusterTime) {
        (self.checks.load(Relaxed), ClusterTime(self.last.load(Relaxed)))
    }
}

impl PartialEq for MatchCount {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for MatchCount {}

/// A block, or a tier and quotas, for the selected requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuntimeOverride {
    /// The requests that it applies to.
    pub selector: Selector,
    /// A policy's name or `id`. A block without one applies to every check.
    pub policy: Option<Box<str>>,
    /// Whether it denies the requests. Excludes `tier` and `quotas`.
    pub block: bool,
    /// Replaces the tier of the request or its row.
    pub tier: Option<Box<str>>,
    /// Quotas by limit name or `id`, where `None` means unlimited.
    pub quotas: Vec<(String, Option<u64>)>,
    /// Whether `quotas` are lower bounds, which leave a larger quota as it is.
    pub is_raise: bool,
    /// When it expires.
    pub until: Until,
    /// Shared with earlier and later copies of this override.
    pub matches: Arc<MatchCount>,
}

/// Why a run-time override cannot apply.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum RuntimeOverrideError {
    #[error("the override changes nothing: specify a quota, a tier or a block")]
    NoEffect,
    #[error("a block cannot have a quota or a tier: specify one or the other")]
    BlockWithQuota,
    #[error("a raise to 0 changes nothing: specify a larger quota")]
    RaiseToZero,
    #[error("a quota or a tier belongs to one policy: specify the policy")]
    MissingPolicy,
    #[error("unknown policy {}; {hint}", QuotedText(.name))]
    UnknownPolicy { name: String, hint: String },
    #[error("unknown tier {}; {hint}", QuotedText(.name))]
    UnknownTier { name: String, hint: String },
    #[error(
        "limit \"{0}\" is a bucket, which has one size for all requests of a caller: select a caller instead of a route or method"
    )]
    ResizedBucket(Box<str>),
    #[error("quota {0}")]
    Quota(RowError),
}

/// The run-time overrides of a set, shared by its policies.
#[derive(Debug)]
pub(super) struct OverrideTable {
    secret: Secret,
    ipv6_prefix: u8,
    entries: Vec<Arc<RuntimeOverride>>,
    /// Indices of entries, by attribute and then by the first half of their hash, which several may share.
    index: HashMap<Box<str>, HashTable<usize>>,
    /// Indices of the entries that select a network of `ip`.
    networks: NetworkMap<usize>,
}

impl PartialEq for OverrideTable {
    fn eq(&self, other: &Self) -> bool {
        (self.secret, self.ipv6_prefix, &self.entries)
            == (other.secret, other.ipv6_prefix, &other.entries)
    }
}

impl Eq for OverrideTable {}

impl OverrideTable {
    /// The attributes that its entries select by.
    pub(super) fn attributes(&self) -> impl Iterator<Item = &str> {
        self.index.keys().map(|name| &**name)
    }

    fn add(&mut self, index: usize, selector: &Selector) {
        let values = self.index.entry(selector.attribute.clone()).or_default();
        let hash_of = |index: &usize| self.entries[*index].selector.hash[0];
        match selector.network {
            Some(network) => self.networks.list_mut(network).push(index),
            None => _ = values.insert_unique(selector.hash[0], index, hash_of),
        }
    }

    /// The indices of the unexpired entries that select any of these attributes, in order of precedence.
    fn find<'a>(
        &self,
        attributes: impl Iterator<Item = (&'a str, &'a str)>,
        now: Until,
        budget: &mut MatchBudget,
    ) -> Vec<usize> {
        let mut indices: Vec<usize> = Vec::new();
        for (name, value) in attributes {
            let Some(values) = self.index.get(name) else { continue };
            let mut select = |value: &str| {
                // Hashing about 8 bytes costs one step.
                if !values.is_empty() && budget.spend(value.len() / 8) {
                    let hash = hash(&self.secret, self.ipv6_prefix, name, value);
                    let is_selected = |index: &&usize| self.entries[**index].selector.hash == hash;
                    indices.extend(values.iter_hash(hash[0]).filter(is_selected));
                }
            };
            // A stored hash does not show whether its key had a scheme.
            if name == API_KEY {
                credential_forms(value).filter(|form| form != value).for_each(|form| select(&form));
            }
            select(value);

            if name == "ip"
                && !self.networks.is_empty()
                && let Some(address) = parse_address(value)
            {
                indices.extend(self.networks.covering(address.into()).flatten());
            }
        }
        indices.retain(|index| now < self.entries[*index].until);
        indices.sort_unstable();
        indices.dedup();
        indices
    }
}

/// The run-time overrides as they apply to one policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RuntimeOverrides {
    pub(super) table: Arc<OverrideTable>,
    /// The terms of the valid entries that name this policy, by index. Those with the same effect share them.
    terms: HashMap<usize, Arc<Terms>>,
}

impl RuntimeOverride {
    fn is_global_block(&self) -> bool {
        self.policy.is_none() && self.check_fields().is_ok()
    }

    fn check_fields(&self) -> Result<(), RuntimeOverrideError> {
        match (self.block, self.tier.is_some() || !self.quotas.is_empty()) {
            (false, false) => Err(RuntimeOverrideError::NoEffect),
            (true, true) => Err(RuntimeOverrideError::BlockWithQuota),
            (false, true) if self.policy.is_none() => Err(RuntimeOverrideError::MissingPolicy),
            _ if self.is_raise && self.quotas.iter().any(|(_, quota)| *quota == Some(0)) => {
                Err(RuntimeOverrideError::RaiseToZero)
            }
            _ => Ok(()),
        }
    }
}

fn hash(secret: &Secret, ipv6_prefix: u8, name: &str, value: &str) -> [u64; 2] {
    let address = if name == "ip" { counted_address(value, 32, ipv6_prefix) } else { None };
    let value = address.as_deref().unwrap_or_else(|| canonical_value(name, value));
    // No policy can have this name, so the hash is never a caller's fingerprint.
    CallerHasher::new(secret).part("(override)").part(name).part(value).finish().0
}

fn hint<'a>(given: &str, known: impl Iterator<Item = &'a str>) -> String {
    let known: Vec<_> = known.collect();
    if known.is_empty() { "none is defined".into() } else { choices(given, &known) }
}

impl PolicySet {
    /// Returns the selector for `attribute=value`. Routes and addresses are normalized as they are in keys.
    pub fn selector(&self, secret: &Secret, attribute: &str, value: &str) -> Selector {
        let hash = hash(secret, self.selector_prefix(), attribute, value);
        Selector { attribute: attribute.into(), hash, network: None }
    }

    fn selector_prefix(&self) -> u8 {
        self.policies.first().map_or(IPV6_PREFIX, |policy| policy.ipv6_prefix)
    }

    /// Checks that an override can apply to these policies. In a canary, it must suit both versions.
    ///
    /// # Errors
    ///
    /// Fails if its fields conflict, it names an unknown policy, limit or tier, or a quota is out of range.
    pub fn validate_override(&self, entry: &RuntimeOverride) -> Result<(), RuntimeOverrideError> {
        let (_, mut errors) =
            self.with_runtime_overrides(&Secret([0; 16]), &[Arc::new(entry.clone())]);
        errors.pop().map_or(Ok(()), |(_, error)| Err(error))
    }

    /// Attaches overrides to a set that has none yet, leaving its hash unchanged. Call this after all other changes to
    /// the set. Earlier entries take precedence. Invalid ones are skipped, and returned by index.
    pub fn with_runtime_overrides(
        &self,
        secret: &Secret,
        entries: &[Arc<RuntimeOverride>],
    ) -> (Self, Vec<(usize, RuntimeOverrideError)>) {
        let mut table = OverrideTable {
            secret: *secret,
            ipv6_prefix: self.selector_prefix(),
            entries: entries.to_vec(),
            index: HashMap::new(),
            networks: NetworkMap::default(),
        };
        let mut errors = Vec::new();
        let mut by_policy = HashMap::<&str, Vec<usize>>::new();
        for (index, entry) in entries.iter().enumerate() {
            if let Err(error) = entry.check_fields().and_then(|()| self.check_policy_of(entry)) {
                errors.push((index, error));
                continue;
            }
            table.add(index, &entry.selector);
            if let Some(name) = entry.policy.as_deref() {
                by_policy.entry(name).or_default().push(index);
            }
        }

        let table = Arc::new(table);
        let attach = |policy: &Arc<Policy>| {
            let named = policy.references().filter_map(|name| by_policy.get(name));
            let indices: Vec<usize> = named.flatten().copied().collect();
            if indices.is_empty() {
                return Arc::clone(policy);
            }
            let mut policy = Policy::clone(policy);
            let mut known = HashMap::new();
            let mut by_effect = HashMap::new();
            let mut terms = HashMap::with_capacity(indices.len());
            for index in indices {
                let entry = &*entries[index];
                let effect = (&entry.selector.attribute, entry.block, &entry.tier, &entry.quotas);
                if let Some(shared) = by_effect.get(&effect) {
                    terms.insert(index, Arc::clone(shared));
                    continue;
                }
                match policy.add_override(entry, &mut known).map(Arc::new) {
                    Ok(added) => {
                        by_effect.insert(effect, Arc::clone(&added));
                        terms.insert(index, added);
                    }
                    Err(error) => errors.push((index, error)),
                }
            }
            let table = Arc::clone(&table);
            policy.runtime = Some(Box::new(RuntimeOverrides { table, terms }));
            Arc::new(policy.with_variants())
        };
        let policies = self.policies.iter().map(attach).collect();
        let blocks = entries.iter().any(|entry| entry.is_global_block()).then_some(table);

        // Both versions in a canary may reject an entry.
        errors.sort_by_key(|(index, _)| *index);
        errors.dedup_by_key(|(index, _)| *index);
        let set = Self { blocks, ..self.with_policies(policies) };
        (set, errors)
    }

    fn check_policy_of(&self, entry: &RuntimeOverride) -> Result<(), RuntimeOverrideError> {
        match entry.policy.as_deref() {
            Some(name) if self.named(name).is_none() => Err(RuntimeOverrideError::UnknownPolicy {
                name: name.into(),
                hint: hint(name, self.policies.iter().map(|policy| &*policy.name)),
            }),
            _ => Ok(()),
        }
    }

    /// The unexpired blocks without a policy that match a request's own attributes.
    #[inline]
    pub fn global_blocks(&self, attributes: &Attributes<'_>) -> Vec<&RuntimeOverride> {
        let Some(table) = &self.blocks else { return Vec::new() };
        let route = FoldedRoute::of(attributes);
        let all = attributes.iter().copied().chain(route.other_paths().map(|path| ("route", path)));
        let indices = table.find(all, self.time.now(), &mut MatchBudget::unlimited());
        indices
            .into_iter()
            .map(|index| &*table.entries[index])
            .filter(|entry| entry.policy.is_none())
            .collect()
    }
}

impl Policy {
    /// Whether a run-time override may select a route or a path parameter.
    #[inline]
    pub(super) fn has_runtime_override_on_path(&self) -> bool {
        self.runtime.as_deref().is_some_and(|runtime| {
            !self.parameters.is_empty() || runtime.table.index.contains_key("route")
        })
    }

    /// Returns the unexpired run-time overrides that match a request, in order of precedence. Hashes cannot be folded,
    /// so those of a folded path come in addition to those of the route as it was sent.
    #[inline]
    pub(super) fn runtime_matches(
        &self,
        attributes: &Attributes<'_>,
        folded_path: Option<&str>,
        now: Until,
        budget: &mut MatchBudget,
    ) -> Vec<(&RuntimeOverride, &Terms)> {
        let Some(runtime) = self.runtime.as_deref() else { return Vec::new() };
        let table = &*runtime.table;
        let parameters = self.parameters.iter().filter_map(|parameter| {
            Some((&*parameter.name, self.value_of(attributes, &parameter.name)?))
        });
        // A path parameter hides an attribute of the same name, which a client might set through a header.
        let visible = attributes.iter().copied().filter(|(name, _)| !self.has_path_parameter(name));

        let bare = parameters.clone().map(|(name, value)| (name, without_parameters(value)));
        let folded = folded_path.map(|path| bare.chain([("route", path)])).into_iter().flatten();

        let indices = table.find(visible.chain(parameters).chain(folded), now, budget).into_iter();
        indices
            .filter_map(|index| Some((&*table.entries[index], &**runtime.terms.get(&index)?)))
            .collect()
    }

    /// The unexpired run-time blocks under this policy that match a request.
    pub fn blocks(&self, attributes: &Attributes<'_>) -> Vec<&RuntimeOverride> {
        let (now, route) = (self.overrides.time.now(), FoldedRoute::of(attributes));
        let mut blocks: Vec<&RuntimeOverride> = Vec::new();
        for path in route.other_paths().map(Some).chain([None]) {
            for (entry, _) in
                self.runtime_matches(attributes, path, now, &mut MatchBudget::unlimited())
            {
                if entry.block && !blocks.contains(&entry) {
                    blocks.push(entry);
                }
            }
        }
        blocks
    }

    /// Whether `key` or `labels` takes this attribute from the path.
    pub fn has_path_parameter(&self, name: &str) -> bool {
        self.parameters.iter().any(|parameter| *parameter.name == *name)
    }

    fn add_block(&mut self, known: &mut HashMap<(usize, u64), u32>) -> Result<Terms, RowError> {
        let zeros = self.limits.iter().map(|limit| (String::from(&*limit.name), Some(0))).collect();
        Ok(Terms { quotas: self.add_quotas(zeros, known)?, tier: None })
    }

    fn add_override(
        &mut self,
        entry: &RuntimeOverride,
        known: &mut HashMap<(usize, u64), u32>,
    ) -> Result<Terms, RuntimeOverrideError> {
        if entry.block {
            return self.add_block(known).map_err(RuntimeOverrideError::Quota);
        }
        let find_tier = |name: &str| {
            self.tier_index(name).ok_or_else(|| RuntimeOverrideError::UnknownTier {
                name: name.into(),
                hint: hint(name, self.tiers.iter().map(|tier| &*tier.name)),
            })
        };
        let tier = entry.tier.as_deref().map(find_tier).transpose()?;

        // A caller's bucket is one record, so each request with the smaller size would truncate its usage.
        let is_resized = |limit: &&Limit| {
            let mut sized = entry.quotas.iter().filter(|(_, quota)| *quota > Some(0));
            limit.bucket().is_some()
                && (tier.is_some() || sized.any(|(name, _)| limit.is_known_as(name)))
        };
        if matches!(&*entry.selector.attribute, "route" | "method")
            && let Some(limit) = self.limits.iter().find(is_resized)
        {
            return Err(RuntimeOverrideError::ResizedBucket(limit.name.clone()));
        }
        let quotas = self.add_quotas(entry.quotas.clone(), known);
        Ok(Terms { quotas: quotas.map_err(RuntimeOverrideError::Quota)?, tier })
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;

    const SECRET: Secret = Secret([1; 16]);
    const PLAN: &str = "[[policy]]\nname = 'plan'\nkey = ['customer']\nlabels = ['tier']\n\
        limit = [{ name = 'rate', quota = 1, window = '1m' }, { name = 'daily', quota = 2, window = '1d' }]\n\
        tier.pro.quota = { rate = 10, daily = 20 }\n\
        override = [{ match.customer = 'acme', quota.rate = 30 }, { match.customer = 'acme', quota.daily = 40 },\
                    { match.api_key = 'leaked', quota.rate = 0 }]";

    fn entry(customer: &str, tier: Option<&str>, limit: Option<&str>) -> RuntimeOverride {
        RuntimeOverride {
            selector: PolicySet::default().selector(&SECRET, "customer", customer),
            policy: Some("plan".into()),
            block: false,
            tier: tier.map(Into::into),
            quotas: limit.map(|name| (name.into(), Some(50))).into_iter().collect(),
            is_raise: false,
            until: Until(10),
            matches: Arc::default(),
        }
    }

    #[test]
    fn precedence_applies_per_limit_until_expiry() {
        let base = PolicySet::parse(PLAN).unwrap();
        let block = RuntimeOverride { policy: None, block: true, ..entry("evil", None, None) };
        let entries = [entry("acme", None, Some("rate")), entry("beta", Some("pro"), None), block];
        let (set, errors) = base.with_runtime_overrides(&SECRET, &entries.map(Arc::new));
        assert_eq!((errors.len(), &set.hash), (0, &base.hash));
        let policy = &set.policies[0];
        let quotas = |customer: &str, key: &str| -> Vec<u64> {
            let indices = policy.limits_for(&[("customer", customer), ("api_key", key)]);
            indices.map(|index| policy.limit(index).quota).collect()
        };
        let all = || ["acme", "beta", "evil"].map(|customer| quotas(customer, "k"));
        assert_eq!(all(), [[50, 40], [10, 20], [1, 2]]);
        assert_eq!(set.global_blocks(&[("customer", "evil")]).len(), 1);
        assert_eq!(quotas("acme", "leaked"), [0, 40]);
        assert!(policy.shown(&[("customer", "beta"), ("tier", "free")]).eq([("tier", "pro")]));

        set.set_time(ClusterTime(10_000_000));
        assert_eq!(all(), [[30, 40], [1, 2], [1, 2]]);
        assert!(set.global_blocks(&[("customer", "evil")]).is_empty());
    }

    #[test]
    fn a_raise_is_a_lower_bound_that_no_block_yields_to() {
        let text = PLAN
            .replace("rate = 10,", "rate = 1000,")
            .replace("labels", "request_limits = true\nlabels");
        let base = PolicySet::parse(&text).unwrap();
        let set = entry("beta", None, Some("rate"));
        let raise = RuntimeOverride { is_raise: true, ..set.clone() };
        let lower = RuntimeOverride { quotas: [("rate".into(), Some(3))].into(), ..set };
        let quota = |entries: &[&RuntimeOverride], more: (&str, &str), requested: Option<u64>| {
            let entries: Vec<_> = entries.iter().copied().cloned().map(Arc::new).collect();
            let (set, _) = base.with_runtime_overrides(&SECRET, &entries);
            let (policy, attributes) = (&set.policies[0], [("customer", "beta"), more]);
            let limits =
                Vec::from_iter(requested.map(|quota| crate::RequestLimit::new("rate", quota)));
            let own = set.resolve_limits(&attributes, &limits).unwrap().pop();
            own.map_or_else(
                || policy.limit(policy.limits_for(&attributes).next().unwrap()).quota,
                |own| own.limits[0].quota,
            )
        };
        let smaller = RuntimeOverride { is_raise: true, ..lower.clone() };

        let free = ("tier", "free");
        assert_eq!(quota(&[&smaller, &raise], free, None), 50);
        assert_eq!(quota(&[&raise], free, None), 50);
        assert_eq!(quota(&[&raise], ("tier", "pro"), None), 1000);
        assert_eq!(quota(&[&raise], ("api_key", "leaked"), None), 0);
        assert_eq!(
            [quota(&[&raise, &lower], free, None), quota(&[&lower, &raise], free, None)],
            [50, 3]
        );
        assert_eq!([0, 7, 700].map(|own| quota(&[&raise], free, Some(own))), [0, 50, 700]);
    }

    #[test]
    fn an_override_lifts_a_tiers_quota_of_zero() {
        let set = PolicySet::parse(&PLAN.replace("rate = 10", "rate = 0")).unwrap();
        let policy = &set.policies[0];
        for (customer, expected) in [("acme", 30), ("beta", 0)] {
            let index =
                policy.limits_for(&[("customer", customer), ("tier", "pro")]).next().unwrap();
            assert_eq!(policy.limit(index).quota, expected);
        }
    }

    #[test]
    fn unknown_names_are_rejected() {
        let set = PolicySet::parse(PLAN).unwrap();
        let valid = entry("a", Some("pro"), None);
        for (invalid, expected) in [
            (RuntimeOverride { policy: Some("plam".into()), ..valid }, "unknown policy \"plam\""),
            (entry("a", Some("gold"), None), "unknown tier \"gold\""),
            (entry("a", None, Some("rte")), "\"rte\": is not a limit"),
            (entry("a", None, None), "changes nothing"),
        ] {
            let error = set.validate_override(&invalid).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
