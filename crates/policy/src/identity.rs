//! The identity under which usage is stored, and the policy changes that lose it.

use alloc::{collections::BTreeSet, format, string::String, sync::Arc, vec::Vec};

use super::{Limit, Policy, PolicySet};
use tidegate_model::{ids::LimitId, time::Window};

/// Derives a limit's ID from its policy's `id` and its own `id`, algorithm, window and scope.
pub(super) fn limit_id(names: [&str; 5], is_strict: bool) -> LimitId {
    // Usage admitted under `eventual` may exceed a region's share, so a limit that becomes strict starts from zero. It
    // also gets its own group, which a recovering region can read without scanning the policy's other records.
    if is_strict {
        LimitId::of(&[&names[..], &["strict"]].concat())
    } else {
        LimitId::of(&names).in_policy(names[0])
    }
}

impl Limit {
    /// The limit's `id` setting, which defaults to its name.
    pub fn stable_id(&self) -> &str {
        self.explicit_id.as_deref().unwrap_or(&self.name)
    }

    /// Whether `reference` is its name or its `id`.
    pub fn is_known_as(&self, reference: &str) -> bool {
        *self.name == *reference || self.stable_id() == reference
    }

    /// Whether the two are versions of one limit: they share a name or an `id`.
    pub fn is_version_of(&self, other: &Self) -> bool {
        self.name == other.name || self.stable_id() == other.stable_id()
    }
}

impl Policy {
    /// Whether `reference` is its name or its `id`. Rows and requests may use either, so that they need not change
    /// at the same instant as the policy file.
    pub fn is_known_as(&self, reference: &str) -> bool {
        *self.name == *reference || *self.id == *reference
    }

    /// Its name, followed by its `id` if that differs.
    pub fn references(&self) -> impl Iterator<Item = &str> {
        core::iter::once(&*self.name).chain((self.id != self.name).then_some(&*self.id))
    }

    /// Whether the two are versions of one policy: they share a name or an `id`.
    pub fn is_version_of(&self, other: &Self) -> bool {
        self.name == other.name || self.id == other.id
    }

    /// Whether its counts are bills or guarantees: it has a `billed` or `strict` limit. A full store favors such policies.
    pub fn is_protected(&self) -> bool {
        self.underlying().limits.iter().any(|limit| limit.billed || limit.is_strict())
    }

    /// The [groups](LimitId::group) that may have its records, other than those of request limits.
    pub fn groups(&self) -> BTreeSet<u32> {
        let configured = self.limits.iter().map(|limit| limit.id).filter(|id| !id.is_ad_hoc());
        let ids = configured.chain([LimitId::of(&[&self.id])]);
        ids.flat_map(|id| [id.group(), id.unlimited().group()]).collect()
    }

    /// Changes the name of one of its [limits](super::PolicyDefinition::limits), which keeps its ID.
    pub fn rename_limit(&mut self, index: usize, name: &str) {
        self.definition.limits[index].name = name.into();
    }

    /// A policy with this one's name and `id`, default settings, and the given limits.
    #[must_use]
    pub fn derive(&self, limits: Vec<Limit>) -> Self {
        self.namesake(limits).into()
    }
}

impl PolicySet {
    /// The policy with this `id`. During a canary, that is the old version.
    pub fn by_id(&self, id: &str) -> Option<&Arc<Policy>> {
        self.policies.iter().find(|policy| *policy.id == *id)
    }

    /// One warning for each change from these policies to `new` that resets or reinterprets usage, or lifts bans.
    pub fn reset_warnings(&self, new: &Self) -> Vec<String> {
        let mut warnings = Vec::new();
        for old in self.with_domains() {
            match new.with_domains().find(|policy| policy.id == old.id) {
                Some(policy) => compare_policies(old, policy, &mut warnings),
                None => {
                    let successor = self.probable_successor(old, new).map(|policy| &*policy.name);
                    let warning = removal_warning(&old.name, &old.id, successor);
                    warnings.push(format!("policy \"{}\": {warning}", old.name));
                }
            }
        }
        warnings
    }

    /// The added policy that most resembles the removed policy `old`.
    fn probable_successor<'a>(&self, old: &Policy, new: &'a Self) -> Option<&'a Arc<Policy>> {
        let resembles = |policy: &&Arc<Policy>| {
            policy.name == old.name || (policy.key == old.key && policy.matches == old.matches)
        };
        let similarity = |policy: &&Arc<Policy>| {
            let is_kept = |limit: &&Limit| policy.limits.iter().any(|new| new.is_version_of(limit));
            (policy.name == old.name, old.limits.iter().filter(is_kept).count())
        };
        let similar = new.policies.iter().filter(resembles);
        similar.filter(|policy| self.by_id(&policy.id).is_none()).max_by_key(similarity)
    }
}

fn compare_policies(old: &Policy, new: &Policy, warnings: &mut Vec<String>) {
    let location = format!("policy \"{}\"", new.name);
    if (&old.key, old.key_prefix) != (&new.key, new.key_prefix) {
        warnings.push(format!(
            "{location}: changing `key` resets usage for callers that it now identifies differently"
        ));
    }
    if old.bans.is_some() && !old.shadow && new.shadow {
        warnings.push(format!("{location}: shadow mode lifts its bans"));
    }

    for before in &old.limits {
        let changes = if let Some(after) = same_limit(new, before) {
            compare_limits(before, after)
        } else {
            let mut added = new.limits.iter().filter(|limit| same_limit(old, limit).is_none());
            let successor = added.find(|limit| {
                limit.name == before.name
                    || (limit.unit == before.unit && resetting_fields(before, limit).is_empty())
            });
            let successor = successor.map(|limit| &*limit.name);
            [removal_warning(&before.name, before.stable_id(), successor)].into()
        };
        let name = &before.name;
        warnings.extend(changes.iter().map(|text| format!("{location}, limit \"{name}\": {text}")));
    }
}

/// The limit of `policy` that has the identity of `limit`.
fn same_limit<'a>(policy: &'a Policy, limit: &Limit) -> Option<&'a Limit> {
    // Envoy's limits are named after their windows, so two names may denote the same counter.
    policy
        .limits
        .iter()
        .find(|other| other.id == limit.id || other.stable_id() == limit.stable_id())
}

fn compare_limits(old: &Limit, new: &Limit) -> Vec<String> {
    let mut warnings = Vec::new();
    if old.id == new.id {
        if old.anchor != new.anchor {
            warnings.push("changing `anchor` resets usage for callers whose period moves".into());
        }
        if old.unit != new.unit {
            warnings.push(
                "changing `unit` counts existing usage in the new unit. To start from zero, set a new `id`".into(),
            );
        }
    } else {
        warnings
            .push(format!("changing {} resets usage", resetting_fields(old, new).join(" and ")));
    }

    if old.ban.is_some() && new.ban.is_none() {
        warnings.push("removing `ban` lifts its bans".into());
    } else if old.ban.is_some() && old.scope != new.scope {
        warnings.push("changing `scope` lifts its bans".into());
    }
    warnings
}

/// The fields that differ and are part of a [`LimitId`].
fn resetting_fields(old: &Limit, new: &Limit) -> Vec<&'static str> {
    let period = |window: Window| (window.length(), window.unit().map(|(unit, _)| unit));
    let calendars = old.window.unit().zip(new.window.unit());
    let fields = [
        ("`window`", period(old.window) != period(new.window)),
        ("`time_zone`", calendars.is_some_and(|((_, old), (_, new))| old.name() != new.name())),
        ("`anchor`", old.window.is_anchored() != new.window.is_anchored()),
        ("`algorithm`", old.algorithm.as_str() != new.algorithm.as_str()),
        ("`scope`", old.scope != new.scope),
        ("`consistency`", old.consistency != new.consistency),
    ];
    fields.into_iter().filter_map(|(field, differs)| differs.then_some(field)).collect()
}

fn removal_warning(name: &str, id: &str, successor: Option<&str>) -> String {
    match successor {
        Some(successor) if successor == name => {
            format!("changing `id` resets usage. To keep it, set id = \"{id}\"")
        }
        Some(successor) => {
            format!("renaming it to \"{successor}\" resets usage. To keep it, set id = \"{id}\"")
        }
        None => "removing it resets usage".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{RequestLimit, SHARE_ALL};
    use tidegate_model::ids::Secret;

    const ORIGINAL: &str = "[[policy]]\nname = 'api'\nkey = ['user']\nrequest_limits = true\n\
        [[policy.limit]]\nname = 'quota'\nquota = 5\nwindow = 'month'\nban = '1h'\n";
    const CALLER: [(&str, &str); 1] = [("user", "ann")];

    fn parse(text: &str) -> PolicySet {
        PolicySet::parse(text).expect("a valid policy file")
    }

    fn renamed() -> String {
        ORIGINAL.replace("'api'", "'plan'\nid = 'api'").replace("'quota'", "'cap'\nid = 'quota'")
    }

    #[test]
    fn rename_with_id_keeps_storage_keys() {
        let keys = |set: &PolicySet| {
            let policy = &set.policies[0];
            let limits: Vec<_> = policy.parts().map(|part| part.limits[0].id).collect();
            (policy.caller(&Secret([1; 16]), &CALLER), limits)
        };
        let old = parse(ORIGINAL);
        let new = parse(&renamed());
        assert_eq!(keys(&old), keys(&new));
        assert_eq!(old.reset_warnings(&new), [""; 0]);

        let canary = old.with_canary(&new, SHARE_ALL, "salt");
        assert_eq!(canary.matching(&CALLER).count(), 1);
        assert_eq!(canary.versions_of_limit(old.policies[0].limits[0].id).count(), 4);
    }

    #[test]
    fn request_limits_resolve_under_either_version() {
        let old = parse(ORIGINAL);
        let new = parse(&renamed());
        for (policy, name) in [("api", "quota"), ("plan", "cap"), ("plan", "ad-hoc")] {
            let limit = RequestLimit {
                policy: Some(policy.into()),
                name: name.into(),
                quota: 9,
                window: Some("month".into()),
                ..RequestLimit::default()
            };
            let resolved = new.resolve_limits(&CALLER, &[limit]).unwrap().remove(0);
            let settled = old.resolve_again(resolved.of_request().unwrap()).unwrap();
            assert_eq!(resolved.limits[0].id, settled.limits[0].id, "{name}");
        }
    }

    #[test]
    fn duplicate_ids_are_rejected() {
        let limit = "[[policy.limit]]\nname = 'quota'\nquota = 1\nwindow = '1s'";
        for text in [renamed() + ORIGINAL, format!("{ORIGINAL}{}", renamed()), renamed() + limit] {
            let errors = format!("{:?}", PolicySet::parse(&text).unwrap_err());
            assert!(errors.contains("unique") && !errors.contains("collision"), "{errors}");
        }
    }

    #[test]
    fn every_reset_has_a_warning() {
        let warnings =
            |from, to| parse(ORIGINAL).reset_warnings(&parse(&ORIGINAL.replace(from, to)));
        for (from, to, expected) in [
            ("'api'", "'plan'", "to \"plan\" resets usage. To keep it, set id = \"api\""),
            ("'quota'", "'cap'", "to \"cap\" resets usage. To keep it, set id = \"quota\""),
            ("'api'", "'api'\nid = 'v2'", "`id` resets"),
            ("'quota'", "'quota'\nid = 'v2'", "`id` resets"),
            (ORIGINAL, "policy = []", "removing it resets"),
            ("'user'", "'ip'", "`key` resets"),
            ("'month'", "'1d'\nalgorithm = 'token-bucket'", "`window` and `algorithm` resets"),
            ("'month'", "'month'\ntime_zone = 'Europe/Zurich'", "`time_zone` resets"),
            ("'month'", "'month'\nanchor = 'since'", "`anchor` resets"),
            ("'month'", "'month'\nscope = 'region'", "`scope` resets"),
            ("'month'", "'month'\nconsistency = 'strict'", "`consistency` resets"),
            ("'month'", "'month'\nunit = 'tokens'", "in the new unit"),
            ("ban = '1h'", "", "lifts its bans"),
        ] {
            let found = warnings(from, to).join("\n");
            assert!(found.contains(expected), "{to}: {found}");
            assert_ne!(parse(ORIGINAL).hash, parse(&ORIGINAL.replace(from, to)).hash);
        }
        assert!(warnings("= 5", "= 3").is_empty() && warnings("'1h'", "'2h'").is_empty());
    }
}
