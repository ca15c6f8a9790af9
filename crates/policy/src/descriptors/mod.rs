//! Envoy's descriptors: for each domain, a tree of keys and values whose nodes may have a limit.
//!
//! The files and the matching rules are those of [envoyproxy/ratelimit](https://github.com/envoyproxy/ratelimit).
//! A tree may have tens of thousands of limits, and the engine needs few, so all limits of a domain with the same
//! window
//! are one [`Limit`] with several quotas, and the descriptor's entries are the caller.

use alloc::{
    boxed::Box, collections::BTreeMap, collections::BTreeSet, format, string::String, sync::Arc,
    vec::Vec,
};

use super::{
    Algorithm, Consistency, Enforcement, Limit, OnStoreFailure, Policy, PolicyDefinition, Scope,
    identity::limit_id,
};
use tidegate_model::{
    ids::{Caller, CallerHasher, LimitId, Secret},
    time::Micros,
};

pub use rate::{Rate, TimeUnit};
#[cfg(feature = "parse")]
pub use table::{DescriptorDocument, DescriptorTable, Located};
use tree::{DescriptorLevel, DescriptorNode};

#[cfg(feature = "parse")]
mod load;
mod rate;
#[cfg(feature = "parse")]
mod table;
#[cfg(test)]
mod tests;
mod tree;
#[cfg(feature = "parse")]
mod validate;

/// A key and a value of a request's descriptor. A client may have written the value, so it need not be UTF-8.
pub type DescriptorEntry<'a> = (&'a str, &'a [u8]);

/// Settings that descriptor files cannot express.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DescriptorSettings {
    /// Whether several files may have the same domain.
    pub merge_domains: bool,
    /// Whether a denied call is charged to all of its limits, rather than only to those it exceeded.
    pub count_denied: bool,
    /// Whether every call is allowed, regardless of its descriptors' statuses.
    pub shadow: bool,
    /// Settings by domain name. `*` is the fallback for unlisted domains.
    pub domains: BTreeMap<String, DomainSettings>,
}

impl Default for DescriptorSettings {
    fn default() -> Self {
        Self { merge_domains: false, count_denied: true, shadow: false, domains: BTreeMap::new() }
    }
}

/// Settings shared by all limits in a domain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DomainSettings {
    /// Whether usage is counted per region or globally.
    pub scope: Scope,
    /// The consistency mode of global limits.
    pub consistency: Consistency,
    /// How calls are decided while the store is unavailable.
    pub on_store_failure: OnStoreFailure,
}

impl Default for DomainSettings {
    fn default() -> Self {
        Self {
            scope: Scope::Region,
            consistency: Consistency::Eventual,
            on_store_failure: OnStoreFailure::Degrade,
        }
    }
}

/// The trees of all domains, validated as a whole.
#[derive(Debug, PartialEq, Eq, Default)]
pub struct Descriptors {
    /// Sorted by name.
    domains: Vec<Domain>,
    settings: DescriptorSettings,
    warnings: Vec<String>,
    fingerprint: u64,
}

impl Descriptors {
    /// Whether there is no domain.
    pub fn is_empty(&self) -> bool {
        self.domains.is_empty()
    }

    /// The keys of all descriptors.
    pub(crate) fn keys(&self) -> BTreeSet<&str> {
        let mut keys = BTreeSet::new();
        for domain in &self.domains {
            domain.root.visit(&mut Vec::new(), &mut |path| {
                keys.extend(path.last().map(|node| &*node.key));
            });
        }
        keys
    }

    /// The domain of this name.
    pub fn domain(&self, name: &str) -> Option<&Domain> {
        let found = self.domains.binary_search_by(|domain| (*domain.name).cmp(name));
        found.ok().map(|at| &self.domains[at])
    }

    /// All domains, sorted by name.
    pub fn domains(&self) -> &[Domain] {
        &self.domains
    }

    /// The settings that the trees were loaded with.
    pub fn settings(&self) -> &DescriptorSettings {
        &self.settings
    }

    /// One-line warnings about configuration that is valid but probably unintended.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Lists all limits, one a line, as `/rlconfig` of envoyproxy/ratelimit does.
    pub fn dump(&self) -> String {
        let mut text = String::new();
        for domain in &self.domains {
            domain.root.visit(&mut Vec::new(), &mut |path| {
                let Some(rule) = path.last().and_then(|node| node.rule.as_ref()) else {
                    return;
                };
                text += &domain.name;
                for DescriptorNode { key, value, .. } in path {
                    text.extend([".", key, if value.is_empty() { "" } else { "_" }, value]);
                }
                let unit =
                    rule.rate.map_or("unknown", |rate| rate.unit.as_str()).to_ascii_uppercase();
                let quota = rule.rate.map_or(0, |rate| rate.quota);
                let shadow = rule.is_shadow;
                text +=
                    &format!(": unit={unit} requests_per_unit={quota}, shadow_mode: {shadow}\n");
            });
        }
        text
    }

    /// A hash that is equal on nodes with equivalent descriptors.
    pub(super) const fn fingerprint(&self) -> u64 {
        self.fingerprint
    }

    /// One policy for each domain, with all its limits. These match no request: background tasks look limits up there.
    pub(super) fn policies(&self) -> impl Iterator<Item = &Arc<Policy>> {
        self.domains.iter().map(|domain| &domain.policy)
    }

    /// The policy at an index of [`policies`](Self::policies).
    pub(super) fn policy(&self, index: usize) -> Option<&Arc<Policy>> {
        Some(&self.domains.get(index)?.policy)
    }
}

/// The tree of one domain.
#[derive(Debug, PartialEq, Eq)]
pub struct Domain {
    name: Box<str>,
    settings: DomainSettings,
    root: DescriptorLevel,
    /// Has a limit for each window of the tree.
    policy: Arc<Policy>,
    /// The policies used for checks, by rate and by whether they are enforced. Shared between leaves.
    by_rate: hashbrown::HashMap<(Rate, bool), Arc<Policy>>,
}

/// A tree node's `rate_limit`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DescriptorRule {
    /// The name by which other rules replace it; may be empty.
    pub name: Box<str>,
    /// `None`: unlimited.
    pub rate: Option<Rate>,
    /// The names of rules to skip when a call matches this one.
    pub replaces: Vec<Box<str>>,
    /// Whether the rule counts usage without ever denying.
    pub is_shadow: bool,
    /// Whether the rule denies only when all of the call's other quotas are also exhausted.
    pub is_quota: bool,
}

/// The result of matching a request's descriptor against a tree.
#[derive(Debug, Clone, Copy)]
pub struct DescriptorMatch<'a> {
    /// The rule at its last entry.
    pub rule: &'a DescriptorRule,
    /// The caller to charge.
    pub caller: Caller,
    /// Metric labels for the first two entries. They use the configured values unless the file opts in to request
    /// values.
    pub metric_labels: [DescriptorEntry<'a>; 2],
}

impl Domain {
    /// The domain name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The settings shared by the domain's limits.
    pub const fn settings(&self) -> DomainSettings {
        self.settings
    }

    /// Matches a descriptor against the tree, one entry per level and without backtracking. Returns `None` if the last
    /// entry has no rule.
    pub fn find<'a>(
        &'a self,
        secret: &Secret,
        entries: &[DescriptorEntry<'a>],
    ) -> Option<DescriptorMatch<'a>> {
        let mut hasher = self.hasher(secret);
        let mut metric_labels = [("", &[][..]); 2];
        let mut detailed = [("", &[][..]); 2];
        let mut level = &self.root;
        let mut last = None;
        for (depth, &(key, value)) in entries.iter().enumerate() {
            let node = level.find(key, value)?;
            let counted = if node.shares_threshold { node.value.as_bytes() } else { value };
            hasher.add(key);
            hasher.add_bytes(counted);
            if depth < metric_labels.len() {
                metric_labels[depth] =
                    (key, if node.shows_value { counted } else { node.value.as_bytes() });
                detailed[depth] = (key, counted);
            }
            (level, last) = (&node.children, Some(node));
        }
        let last = last?;
        let metric_labels = if last.shows_all_values { detailed } else { metric_labels };
        Some(DescriptorMatch { rule: last.rule.as_ref()?, caller: hasher.finish(), metric_labels })
    }

    /// Returns the caller for a descriptor that carries a limit override.
    pub fn caller(&self, secret: &Secret, entries: &[DescriptorEntry<'_>]) -> Caller {
        let mut hasher = self.hasher(secret);
        for (key, value) in entries {
            hasher.add(key);
            hasher.add_bytes(value);
        }
        hasher.finish()
    }

    /// Returns a policy with a single limit of `rate`. It is in shadow mode unless `denies` is set.
    ///
    /// Returns `None` for a strict limit whose window is not in the tree, because other regions would never transfer
    /// units for it.
    pub fn policy_for(&self, rate: Rate, denies: bool) -> Option<Arc<Policy>> {
        if let Some(policy) = self.by_rate.get(&(rate, denies)) {
            return Some(Arc::clone(policy));
        }
        let mut policy = self.settings.policy(&self.name, rate, denies)?;
        let limit = &mut policy.definition.limits[0];
        let is_known = self.policy.limits.iter().any(|known| known.id == limit.id);
        if !is_known && limit.is_eventual() {
            // Anti-entropy cannot find this window in the tree.
            limit.id = LimitId::AD_HOC;
        }
        (is_known || !limit.is_strict()).then(|| Arc::new(policy))
    }

    fn hasher(&self, secret: &Secret) -> CallerHasher {
        // Policy names are never empty, so this prefix cannot collide with a policy's callers.
        CallerHasher::new(secret).part("").part(&self.name)
    }
}

impl DomainSettings {
    /// A policy with these settings and one limit; `None` if the rate's window is too long.
    fn policy(self, domain: &str, rate: Rate, denies: bool) -> Option<Policy> {
        let Self { scope, consistency, on_store_failure } = self;
        let name = rate.window_name();
        let window = rate.window()?;
        let algorithm = Algorithm::FixedWindow;
        let names = [domain, "envoy:", algorithm.as_str(), &window.spec(), scope.as_str()];
        let id = limit_id(names, consistency.is_strict());
        let limit = Limit {
            name: name.into(),
            quota: rate.quota.into(),
            unit: None,
            window,
            anchor: None,
            algorithm,
            scope,
            consistency,
            wait: Micros::ZERO,
            ban: None,
            explicit_id: None,
            notify: [].into(),
            billed: false,
            headers: true,
            keeps_days: false,
            free_statuses: [].into(),
            enforcement: Enforcement::Deny,
            id,
        };
        let policy = PolicyDefinition::new(&policy_name(domain), [limit].into());
        Some(PolicyDefinition { on_store_failure, shadow: !denies, ..policy }.into())
    }
}

/// The domain name used in Tidegate's metrics and traces. It contains no characters that need escaping.
fn policy_name(domain: &str) -> String {
    format!("envoy:{}", domain.replace(|c: char| c.is_control() || matches!(c, '"' | '\\'), "_"))
}
