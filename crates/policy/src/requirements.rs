//! What a policy change requires of checks: attributes and units that they must send, or stop sending.

use alloc::{collections::BTreeSet, format, string::String, vec::Vec};

use super::{Limit, Policy, PolicySet};

impl PolicySet {
    /// One warning for each way in which checks that suit these policies may be rejected or miscounted by `new`.
    pub fn requirement_warnings(&self, new: &Self) -> Vec<String> {
        let known: BTreeSet<_> = self.policies.iter().flat_map(|it| it.attribute_names()).collect();
        let mut warnings = Vec::new();
        for policy in new.policies.iter().filter(|policy| !policy.shadow) {
            // Under another `match`, checks that never met the old requirements may meet them now.
            let old = self
                .policies
                .iter()
                .find(|old| old.id == policy.id && old.matches == policy.matches);
            let mut texts = policy.new_requirements(old.map(|old| &**old), &known);
            let trial = self.policies.iter().find(|old| old.id == policy.id && old.shadow);
            texts.extend(trial.into_iter().flat_map(|trial| policy.inherited_usage(trial)));
            warnings.extend(texts.iter().map(|text| format!("policy \"{}\": {text}", policy.name)));
        }

        warnings.extend(new.units.difference(&self.units).map(|unit| {
            format!(
                "the unit \"{unit}\" is new: its limits count nothing until checks send it in `costs`, which the old \
                 policies reject"
            )
        }));
        warnings.extend(self.units.difference(&new.units).map(|unit| {
            format!(
                "no limit has the unit \"{unit}\" any more: checks that still send it in `costs` will be rejected"
            )
        }));
        warnings
    }
}

impl Policy {
    /// The attributes that select this policy or identify its callers.
    fn attribute_names(&self) -> BTreeSet<&str> {
        let is_parameter = |name: &str| self.parameters.iter().any(|one| *one.name == *name);
        let key = self.key.iter().flatten().filter(|name| !is_parameter(name));
        let conditions = self.matches.iter().map(|condition| &condition.attribute);
        conditions.chain(key).map(|name| &**name).collect()
    }

    /// Says what happens to the usage that this policy's billed limits take over from their trial.
    fn inherited_usage<'a>(&'a self, trial: &'a Self) -> impl Iterator<Item = String> {
        let continues = |limit: &&Limit| trial.limits.iter().any(|old| old.id == limit.id);
        self.limits.iter().filter(|limit| limit.billed).filter(continues).map(|limit| {
            format!(
                "limit \"{}\" keeps the usage that it has counted in shadow mode. That is never overage, but it is part of \
                 `used` and has used up the quota, so callers beyond it are denied or pay overage at once: to start at 0, \
                 give the limit a new `id`",
                limit.name
            )
        })
    }

    fn anchors(&self) -> BTreeSet<&str> {
        self.limits.iter().filter_map(|limit| limit.anchor.as_deref()).collect()
    }

    /// Whether a check is rejected if it has none of the policy's keys.
    fn requires_key(&self) -> bool {
        !self.key.is_empty() && self.limits.iter().any(|limit| limit.billed)
    }

    /// Lists the requirements of this policy that `old` lacks. `known` has the attributes that any old policy uses.
    fn new_requirements(&self, old: Option<&Self>, known: &BTreeSet<&str>) -> Vec<String> {
        let mut texts = Vec::new();
        texts.extend(self.attribute_names().difference(known).map(|name| {
            format!("no old policy uses the attribute `{name}`: make sure that checks send it")
        }));

        // A trial skips a check without a date.
        let old_anchors = old.filter(|old| !old.shadow).map(Self::anchors).unwrap_or_default();
        texts.extend(
            self.anchors()
                .difference(&old_anchors)
                .map(|name| format!("checks without a billing date in `{name}` will be rejected")),
        );

        let accepts_keys_of = |old: &Self| old.key.iter().all(|names| self.key.contains(names));
        // A check that lacks an attribute in `match` never reaches the policy.
        let is_matched =
            |name: &str| self.matches.iter().any(|it| *it.attribute == *name && !it.negated);
        let always_has_key = self.key.iter().any(|names| names.iter().all(|name| is_matched(name)));
        if self.requires_key()
            && !always_has_key
            && !old.is_some_and(|old| old.requires_key() && accepts_keys_of(old))
        {
            let keys: Vec<_> = self.key.iter().map(|names| names.join("` and `")).collect();
            let keys = keys.join("`, or `");
            texts.push(format!("it is billed, so checks without `{keys}` will be rejected"));
        }
        texts
    }
}
