//! What a policy change requires of checks: attributes and units that they must send, or stop sending.

use alloc::{collections::BTreeSet, format, string::String, vec::Vec};

use super::{Policy, PolicySet};

impl PolicySet {
    /// One warning for each way in which checks that suit these policies may be rejected or miscounted by `new`.
    pub fn requirement_warnings(&self, new: &Self) -> Vec<String> {
        let enforced = || self.policies.iter().filter(|policy| !policy.shadow);
        let known: BTreeSet<_> = enforced().flat_map(|policy| policy.attribute_names()).collect();
        let mut warnings = Vec::new();
        for policy in new.policies.iter().filter(|policy| !policy.shadow) {
            // Under another `match`, checks that never met the old requirements may meet them now.
            let old = enforced().find(|old| old.id == policy.id && old.matches == policy.matches);
            let texts = policy.new_requirements(old.map(|old| &**old), &known);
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

        let old_anchors = old.map(Self::anchors).unwrap_or_default();
        texts.extend(
            self.anchors()
                .difference(&old_anchors)
                .map(|name| format!("checks without a billing date in `{name}` will be rejected")),
        );

        let accepts_keys_of = |old: &Self| old.key.iter().all(|names| self.key.contains(names));
        if self.requires_key() && !old.is_some_and(|old| old.requires_key() && accepts_keys_of(old))
        {
            let keys: Vec<_> = self.key.iter().map(|names| names.join("` and `")).collect();
            let keys = keys.join("`, or `");
            texts.push(format!("it is billed, so checks without `{keys}` will be rejected"));
        }
        texts
    }
}
