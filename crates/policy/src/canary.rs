//! Canary releases: old and new policies in one set, each applied to a share of callers.
//!
//! Both versions of a limit have the same [`LimitId`] unless its spec changed, so callers keep their usage when they
//! move between versions.

use alloc::{boxed::Box, string::ToString, sync::Arc, vec::Vec};

use super::{
    Attributes, Condition, Consistency, Limit, MatchBudget, Origin, Override, Policy, PolicySet,
    QuotaSource, ValuePattern,
};
use tidegate_model::ids::{Caller, CallerHasher, LimitId, Secret};

/// A share of 100%, in millionths.
pub const SHARE_ALL: u32 = 1_000_000;
/// Attributes that identify a client even when they are not part of the policy's key.
const CLIENT_ATTRIBUTES: [&str; 4] = ["api_key", "user", "tenant", "ip"];

/// The callers that one version of a policy applies to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Cohort {
    /// Whether this is the new version, which applies inside the share. The old one applies outside.
    pub(super) is_new: bool,
    /// The share of callers with the new version, in millionths.
    pub(super) share: u32,
    /// The policy whose key assigns callers to a cohort. Both versions share it, so exactly one applies to each caller.
    keyed_by: Arc<Policy>,
    /// Identifies the release, so that each release samples different callers.
    salt: Box<str>,
}

impl Cohort {
    /// Whether the request's caller is in the canary share. This is independent of the secret and the policy name, so
    /// all regions and all policies with the same key agree. Increasing the share only ever adds callers.
    fn is_in_share(&self, attributes: &Attributes<'_>) -> bool {
        let mut hasher = CallerHasher::new(&Secret([0; 16])).part(&self.salt);
        self.keyed_by.add_identity(&mut hasher, attributes);
        hasher.finish().0[0] % u64::from(SHARE_ALL) < u64::from(self.share)
    }

    pub(super) fn contains(&self, attributes: &Attributes<'_>) -> bool {
        self.is_in_share(attributes) == self.is_new
    }
}

impl PolicySet {
    /// These policies for most callers, and `new` for `share` millionths of them. Policies are paired by `id`. Those
    /// that are equal in both sets apply to all callers. `salt` chooses the callers.
    #[must_use]
    pub fn with_canary(&self, new: &Self, share: u32, salt: &str) -> Self {
        let version = |policy: &Policy, keyed_by: &Arc<Policy>, is_new| {
            let cohort =
                Cohort { is_new, share, keyed_by: Arc::clone(keyed_by), salt: salt.into() };
            Arc::new(Policy { origin: Origin::Canary(cohort.into()), ..policy.clone() })
        };
        let mut both = Vec::new();
        for old in &self.policies {
            match new.by_id(&old.id) {
                Some(same) if same == old => both.push(Arc::clone(old)),
                changed => {
                    both.push(version(old, old, false));
                    both.extend(changed.map(|changed| version(changed, old, true)));
                }
            }
        }
        let added = new.policies.iter().filter(|policy| self.by_id(&policy.id).is_none());
        both.extend(added.map(|policy| version(policy, policy, true)));
        Self::with_parts(both, Arc::clone(&self.descriptors), Arc::clone(&new.discards))
    }

    /// The old and the new policies of a canary, each applied to all callers. `None` if there is no canary.
    pub fn canary_versions(&self) -> Option<[Self; 2]> {
        let version = |is_new| {
            let policies = self.policies.iter().filter_map(|policy| match policy.cohort() {
                None => Some(Arc::clone(policy)),
                Some(cohort) => (cohort.is_new == is_new).then(|| {
                    Arc::new(Policy { origin: Origin::Definition, ..Policy::clone(policy) })
                }),
            });
            self.with_policies(policies.collect())
        };
        self.policies.iter().any(|policy| policy.is_in_canary()).then(|| [false, true].map(version))
    }

    /// Identifies the sender of a request that a canary's new policies reject, and says whether it is in the share.
    ///
    /// The request may lack their key, and its senders must not pass for one caller. So any enforced policy of either
    /// version may identify it, although changed ones come first.
    pub fn canary_caller(
        &self,
        secret: &Secret,
        attributes: &Attributes<'_>,
    ) -> Option<(Caller, bool)> {
        let (changed, cohort) =
            self.policies.iter().find_map(|policy| Some((policy, policy.cohort()?)))?;
        let mut budget = MatchBudget::ENFORCED;
        let candidates = self.candidates(attributes).map(|index| &self.policies[index]);
        let policy = candidates
            .filter(|policy| !policy.shadow && policy.fits(attributes, &mut budget))
            .min_by_key(|policy| (policy.identity(attributes).is_empty(), !policy.is_in_canary()))
            .unwrap_or(changed);
        let cohort = Cohort { keyed_by: Arc::clone(policy), ..cohort.clone() };
        Some((policy.caller(secret, attributes), cohort.is_in_share(attributes)))
    }

    /// The first policy with this name or `id`.
    pub fn named(&self, name: &str) -> Option<&Arc<Policy>> {
        self.policies.iter().find(|policy| policy.is_known_as(name))
    }

    /// The limit `id`. In a canary, also its counterpart in the policy's other version. Their bans follow.
    pub fn versions_of_limit(&self, id: LimitId) -> impl Iterator<Item = &Limit> {
        let (policy, limit) = self.limit(id).unzip();
        let versions = self
            .policies
            .iter()
            .filter(move |version| policy.is_some_and(|policy| version.id == policy.id));
        let all = versions.flat_map(|version| [version].into_iter().chain(version.bans()));
        all.flat_map(|part| part.limits.iter().chain(part.second_counters()))
            .filter(move |other| limit.is_some_and(|limit| other.is_version_of(limit)))
    }

    /// Returns the old policies that would apply to a request without the canary, ignoring shadow policies. Returns
    /// `None` if the canary does not affect the request.
    pub fn replaced_by_canary(&self, attributes: &Attributes<'_>) -> Option<Vec<&Arc<Policy>>> {
        let mut replaced = None;
        // The check has tried the same candidates within its budget.
        let mut budget = MatchBudget::unlimited();
        for policy in self.candidates(attributes).map(|index| &self.policies[index]) {
            let Some(cohort) = policy.cohort() else { continue };
            if !policy.shadow
                && policy.fits(attributes, &mut budget)
                && cohort.is_in_share(attributes)
            {
                replaced.get_or_insert_with(Vec::new).extend((!cohort.is_new).then_some(policy));
            }
        }
        replaced
    }

    /// Whether the canary deliberately targets a caller that was denied by the limit at `index` of `new`.
    ///
    /// That is the case if it adds an override or policy for this caller, blocks the caller with an override, or
    /// changes the quota in the caller's override.
    pub fn canary_names_caller(
        &self,
        new: &Policy,
        index: usize,
        attributes: &Attributes<'_>,
    ) -> bool {
        if !new.cohort().is_some_and(|cohort| cohort.is_new) || !new.applies_to(attributes) {
            return false;
        }
        let old =
            self.by_id(&new.id).filter(|first| first.cohort().is_some_and(|cohort| !cohort.is_new));
        if old.is_none() && new.names_callers(&new.matches) {
            return true;
        }
        // A row that is invalid under the old policies is treated as a new override.
        if new.row_terms(attributes, new.overrides.time.now()).is_some()
            && old.is_none_or(|old| old.row_terms(attributes, old.overrides.time.now()).is_none())
        {
            return true;
        }
        let limit = new.limit(index);
        let Some(found) = new.override_of(limit, attributes) else { return false };
        let before = old.and_then(|old| old.override_of(limit, attributes));
        let is_added = before.is_none_or(|before| before.matches != found.matches);
        // Generated overrides may be derived from their tier, so a change that also touches tiers or limits is not
        // targeted.
        let is_changed_alone = |old: &Arc<Policy>| {
            old.has_same_limits_and_tiers(new)
                && old.limits_for(attributes).all(|before| old.limit(before) != limit)
        };
        new.names_callers(&found.matches)
            && (is_added || limit.quota == 0 || old.is_some_and(is_changed_alone))
    }
}

impl Policy {
    /// Whether this is the old or the new version of a policy that a canary changes.
    pub const fn is_in_canary(&self) -> bool {
        matches!(self.origin, Origin::Canary(_))
    }

    #[inline]
    pub(super) fn cohort(&self) -> Option<&Cohort> {
        match &self.origin {
            Origin::Canary(cohort) => Some(cohort),
            _ => None,
        }
    }

    /// Whether exceeding `limit` starts a ban. Both versions in a canary share their bans, and a rollback does not lift
    /// them, so a limit that the canary changes enforces existing bans, but starts none until it is promoted.
    pub fn may_start_ban(&self, limit: &Limit) -> bool {
        let Some(cohort) = self.cohort() else { return true };
        let terms = |policy: &Self| {
            let found =
                policy.limits.iter().find(|other| other.stable_id() == limit.stable_id())?;
            Some((found.id, found.quota, found.capacity(), found.ban?))
        };
        terms(&cohort.keyed_by).is_none_or(|stable| Some(stable) == terms(self))
    }

    /// Returns the file override that sets a request's quota for this policy's version of `limit`.
    fn override_of(&self, limit: &Limit, attributes: &Attributes<'_>) -> Option<&Override> {
        let index = self.limits.iter().position(|other| other.is_version_of(limit))?;
        let (_, source) =
            self.quota_sources(attributes, &mut MatchBudget::unlimited()).resolve(index);
        let QuotaSource::Override(number) = source else { return None };
        self.overrides.get(number - 1)
    }

    /// Whether both policies have the same quotas for requests without an override.
    fn has_same_limits_and_tiers(&self, other: &Self) -> bool {
        // The limits of tiers come before those of overrides, of which there may be thousands.
        let [own, others] = [self, other]
            .map(|policy| policy.adjusted.iter().take_while(|one| !one.tier.is_empty()));
        self.limits == other.limits && self.tiers == other.tiers && own.eq(others)
    }

    /// Whether conditions select callers by name or by a small network. Wildcards and routes do not count.
    fn names_callers(&self, conditions: &[Condition]) -> bool {
        let is_name = |pattern: &ValuePattern| match pattern {
            ValuePattern::Glob(glob) => glob.literal().is_some(),
            ValuePattern::Network(network) => network.is_single_site(),
        };
        conditions.iter().any(|condition| {
            let name = &*condition.attribute;
            let is_in_key = self.key.iter().flatten().any(|key| &**key == name);
            let is_of_request = matches!(name, "route" | "method" | "tier");
            !condition.negated
                && (CLIENT_ATTRIBUTES.contains(&name) || (is_in_key && !is_of_request))
                && condition.patterns.iter().all(is_name)
        })
    }

    /// Returns a policy with a non-strict copy of `limit` that has separate counters. Checking against it shows what
    /// the limit would have decided.
    pub fn baseline_of(&self, limit: &Limit) -> Self {
        let id = LimitId::of(&[&limit.id.0.to_string(), "baseline"]);
        let copy = Limit { id, consistency: Consistency::Eventual, ..limit.clone() };
        self.derive(Vec::from([copy]))
    }
}

#[cfg(test)]
mod tests {
    use alloc::format;

    use proptest::prelude::*;

    use super::*;

    /// Policies with one limit each, from their name, key and quota.
    fn set(policies: &[(&str, &str, u64)]) -> PolicySet {
        let text = policies.iter().map(|(name, key, quota)| {
            format!(
                "[[policy]]\nname = '{name}'\nkey = ['{key}']\nlimit = [{{ name = 'l', quota = {quota}, window = '1h' }}]\n"
            )
        });
        PolicySet::parse(&text.collect::<Vec<_>>().concat()).expect("a policy file")
    }

    fn quotas(set: &PolicySet, attributes: &Attributes<'_>) -> Vec<u64> {
        set.matching(attributes).map(|policy| policy.limits[0].quota).collect()
    }

    proptest! {
        #[test]
        fn caller_gets_all_old_or_all_new_policies(
            user in "[a-z]{1,6}", ip in "[0-9]{1,3}", share in 0..=SHARE_ALL, more in 0..=SHARE_ALL,
        ) {
            let old = set(&[("same", "user", 1), ("rekeyed", "user", 2), ("removed", "user", 3)]);
            let new = set(&[("same", "user", 1), ("rekeyed", "ip", 20), ("added", "user", 40)]);
            let attributes = [("user", &*user), ("ip", &*ip)];
            let both = old.with_canary(&new, share, "a");
            if let Some(replaced) = both.replaced_by_canary(&attributes) {
                prop_assert_eq!(quotas(&both, &attributes), [1, 20, 40]);
                let replaced: Vec<_> = replaced.iter().map(|old| old.limits[0].quota).collect();
                prop_assert_eq!(replaced, [2, 3]);
                let larger = old.with_canary(&new, share + more, "a");
                prop_assert_eq!(quotas(&larger, &attributes), [1, 20, 40]);
            } else {
                prop_assert_eq!(quotas(&both, &attributes), [1, 2, 3]);
            }
            prop_assert_eq!(both.explain(&attributes).len(), 3);

            let versions = both.canary_versions().expect("a canary");
            prop_assert_eq!(versions.map(|one| quotas(&one, &attributes)), [[1, 2, 3], [1, 20, 40]]);
            let (_, is_in_share) = both.canary_caller(&Secret([1; 16]), &attributes).expect("a canary");
            prop_assert_eq!(is_in_share, both.replaced_by_canary(&attributes).is_some());
        }
    }

    #[test]
    fn detects_targeted_callers() {
        let policy = |name: &str, more: &str| {
            format!(
                "[[policy]]\nname = '{name}'\nkey = ['user']\nlimit = [{{ name = 'l', quota = 9, window = '1h' }}]\n{more}\n"
            )
        };
        let with_override = |matches: &str, quota: u64| {
            let one = format!("{{ match = {{ {matches} }}, quota = {{ l = {quota} }} }}");
            policy("api", &format!("override = [{one}]"))
        };
        let plain = policy("api", "");
        let of_ann = with_override("user = 'ann'", 5);
        let in_tier = |of_tier: u64, own: u64| {
            format!("{}tier.gold.quota.l = {of_tier}\n", with_override("user = 'ann'", own))
        };
        let attributes = [("user", "ann"), ("ip", "10.0.0.1"), ("route", "/a")];
        for (old, new, is_named) in [
            (&plain, of_ann.clone(), true),
            (&plain, with_override("ip = '10.0.0.0/24'", 0), true),
            (&plain, with_override("ip = '10.0.0.0/8'", 0), false),
            (&plain, policy("ann", "match = { user = 'ann' }"), true),
            (&of_ann, with_override("user = 'ann'", 0), true),
            (&of_ann, with_override("user = 'ann'", 1), true),
            (&of_ann, of_ann.replace("'1h'", "'1d'"), false),
            (&of_ann, of_ann.replace("key =", "on_store_failure = 'closed'\nkey ="), false),
            (&in_tier(5, 5), in_tier(5, 1), true),
            (&in_tier(5, 5), in_tier(1, 1), false),
            (&plain, with_override("user = 'bob'", 0), false),
            (&plain, with_override("user = '*'", 0), false),
            (&plain, with_override("route = '/a'", 0), false),
        ] {
            let parse = |text: &str| PolicySet::parse(text).expect("a policy file");
            let both = parse(old).with_canary(&parse(&new), SHARE_ALL, "a");
            let last = both.policies.last().expect("the new version");
            let index = last.limits_for(&attributes).next().expect("a limit");
            assert_eq!(both.canary_names_caller(last, index, &attributes), is_named, "{new}");
        }
    }

    #[test]
    fn share_is_accurate_and_varies_with_salt() {
        let old = set(&[("api", "user", 100)]);
        let in_share = |salt| {
            let both = old.with_canary(&set(&[("api", "user", 10)]), 50_000, salt);
            let is_in = |n: &u32| both.replaced_by_canary(&[("user", &n.to_string())]).is_some();
            (0..10_000).filter(is_in).collect::<Vec<_>>()
        };
        let one = in_share("a");
        let other = in_share("b");
        assert!((420..580).contains(&one.len()), "{}", one.len());
        assert!(one.iter().filter(|user| other.contains(user)).count() < 60);
    }
}
