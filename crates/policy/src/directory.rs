//! The policies' side of the customer directory: which of them depend on it, and what they need from its rows.
//!
//! The rows stay in the node, which adds them to checks as attributes, so no change of a row touches the policies.

use alloc::{format, string::String, sync::Arc, vec::Vec};

use tidegate_model::time::{Anchor, Zone};

use super::{
    AdjustedLimit, Attributes, Condition, FoldedRoute, Limit, MatchBudget, Policy, PolicySet,
    QuotaError, attribute,
};

/// The attribute that names a customer.
pub const CUSTOMER: &str = "customer";
/// Begins the name of an attribute with a customer's own quota, as in `quota.monthly`. Only the directory may set one.
pub const QUOTA_PREFIX: &str = "quota.";

/// The result of a request's lookup in the directory, which travels as one more attribute.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lookup {
    /// The attributes include all terms of the request's customer.
    Found,
    /// The request has a key without a row, or an untrusted claim, and names no customer.
    UnknownKey,
}

impl Lookup {
    /// The attribute's name. Only the directory may set it.
    pub const ATTRIBUTE: &str = "quota.*";

    /// The attribute's value.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Found => "found",
            Self::UnknownKey => "unknown key",
        }
    }

    /// Whether a request has this result.
    #[inline]
    pub fn is_in(self, attributes: &Attributes<'_>) -> bool {
        attributes.contains(&(Self::ATTRIBUTE, self.as_str()))
    }
}

/// Everything that policies need to know about a customer directory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DirectoryOutline {
    /// The attribute that finds a row.
    pub by: String,
    /// The attributes that rows add, other than quotas.
    pub attributes: Vec<String>,
    /// The limits that have a `quota.LIMIT` column.
    pub limits: Vec<String>,
}

/// How a policy depends on the directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DirectoryLink {
    outline: Arc<DirectoryOutline>,
    /// Whether rows set any of its quotas.
    pub(super) has_contracts: bool,
    /// Whether a key without a row would slip past it, or have no caller.
    needs_row: bool,
}

impl DirectoryOutline {
    /// Whether rows add this attribute.
    pub fn adds(&self, name: &str) -> bool {
        self.attributes.iter().any(|own| own == name)
    }

    /// Whether rows set the policy's quotas: it is keyed by one of the directory's columns.
    pub fn governs(&self, policy: &Policy) -> bool {
        policy.key.iter().flatten().any(|name| **name == *self.by || self.adds(name))
    }

    /// Whether the policy identifies this caller by its key or its customer, so that a row should name it.
    pub fn should_list(&self, policy: &Policy, attributes: &Attributes<'_>) -> bool {
        let identity = policy.identity(attributes);
        identity.iter().any(|(name, _)| *name == self.by || *name == CUSTOMER && self.adds(name))
    }

    /// Explains why a limit that `new` renames would no longer get its customers' own quotas, if that is so.
    pub fn lost_column(&self, old: &PolicySet, new: &PolicySet) -> Option<String> {
        let column = |limit: &Limit| self.limits.iter().find(|name| limit.is_known_as(name));
        let mut limits = old
            .policies
            .iter()
            .filter(|policy| self.governs(policy))
            .flat_map(|policy| &policy.limits);
        limits.find_map(|limit| {
            let name = column(limit)?;
            let (_, renamed) = new.limit(limit.id).filter(|(_, renamed)| column(renamed).is_none())?;
            Some(format!(
                "limit \"{}\" would lose the quotas in the customer directory's column `quota.{name}`: first rename that \
                 column to `quota.{}`, which works under both names",
                renamed.name,
                renamed.stable_id()
            ))
        })
    }

    /// Whether each of the policy's keys has an attribute that rows add.
    fn names_all_callers(&self, policy: &Policy) -> bool {
        !policy.key.is_empty()
            && policy.key.iter().all(|names| names.iter().any(|name| self.adds(name)))
    }
}

impl PolicySet {
    /// Makes the policies take a directory's quotas, and deny its unknown keys.
    #[must_use]
    pub fn with_directory(&self, outline: &Arc<DirectoryOutline>) -> Self {
        let link = |policy: &Arc<Policy>| {
            // A column applies to every policy with such a limit.
            let limits = policy.limits.iter().filter(|limit| {
                outline.governs(policy) && outline.limits.iter().any(|name| limit.is_known_as(name))
            });
            // Other regions are trusted up to the largest quota of a limit.
            let largest: Vec<_> =
                limits.map(|it| AdjustedLimit { limit: it.largest(), tier: "".into() }).collect();
            let is_matched = policy.matches.iter().any(|one| outline.adds(&one.attribute));
            let needs_row = !policy.shadow && (is_matched || outline.names_all_callers(policy));
            let has_contracts = !largest.is_empty();
            if !needs_row && !has_contracts {
                return Arc::clone(policy);
            }

            let mut own = Policy::clone(policy);
            own.directory =
                Some(DirectoryLink { outline: Arc::clone(outline), has_contracts, needs_row });
            own.adjusted.extend(largest);
            Arc::new(own.with_variants())
        };
        self.with_policies(self.policies.iter().map(link).collect())
    }

    /// Whether a request has an unknown key, and a policy that could apply to it needs that key's row.
    #[inline]
    pub fn denies_unknown_key(&self, attributes: &Attributes<'_>) -> bool {
        Lookup::UnknownKey.is_in(attributes) && {
            let route = FoldedRoute::of(attributes);
            let mut budget = MatchBudget::ENFORCED;
            // A request that is too long to match could apply to any policy.
            self.policies.iter().any(|it| it.misses_row(attributes, &route, &mut budget))
                || budget.is_spent()
        }
    }

    /// Why an enforced limit with this name cannot count a row's quota, if it cannot.
    pub fn quota_error(
        &self,
        directory: &DirectoryOutline,
        limit: &str,
        quota: u64,
    ) -> Option<QuotaError> {
        let governed = self.policies.iter().filter(|it| !it.shadow && directory.governs(it));
        let limits = governed.flat_map(|policy| &policy.limits);
        limits
            .filter(|own| own.is_known_as(limit))
            .find_map(|own| own.algorithm_for(quota, None).err())
    }

    /// The attribute that finds a row and those that rows add, if any policy depends on a directory.
    pub fn directory_attributes(&self) -> impl Iterator<Item = &str> {
        let outline = self.policies.iter().find_map(|it| Some(&it.directory.as_ref()?.outline));
        outline.into_iter().flat_map(|it| it.attributes.iter().chain([&it.by])).map(String::as_str)
    }

    /// The attributes from which enforced limits take their billing dates. A name may repeat.
    pub fn billing_dates(&self) -> impl Iterator<Item = &str> {
        let enforced = self.policies.iter().filter(|policy| !policy.shadow);
        enforced.flat_map(|policy| &policy.limits).filter_map(|limit| limit.anchor.as_deref())
    }

    /// The date that the plan of a row with these attributes needs from the directory, if the row lacks one.
    pub fn missing_date(&self, directory: &DirectoryOutline, row: &Attributes<'_>) -> Option<&str> {
        let fits = |policy: &&Arc<Policy>| {
            let mut of_rows = policy.matches.iter().filter(|one| directory.adds(&one.attribute));
            !policy.shadow && directory.governs(policy) && of_rows.all(|one| one.applies_to(row))
        };
        self.policies.iter().filter(fits).find_map(|policy| {
            let counting = policy.limits_for(row).chain(policy.unlimited_for(row));
            let undated = counting
                .map(|index| policy.limit(index))
                .filter(|it| policy.anchor_of(it, row).is_none());
            undated.filter_map(|limit| limit.anchor.as_deref()).find(|name| directory.adds(name))
        })
    }
}

impl Policy {
    /// The conditions of its `match`, its overrides and its cost rules.
    pub fn conditions(&self) -> impl Iterator<Item = &Condition> {
        let of_overrides = self.overrides.iter().flat_map(|entry| &entry.matches);
        self.matches
            .iter()
            .chain(of_overrides)
            .chain(self.costs.iter().flat_map(|rule| &rule.matches))
    }

    /// Whether the policy could apply to a request that has no row, and would need one.
    fn misses_row(
        &self,
        attributes: &Attributes<'_>,
        route: &FoldedRoute<'_>,
        budget: &mut MatchBudget,
    ) -> bool {
        let Some(DirectoryLink { outline, needs_row: true, .. }) = &self.directory else {
            return false;
        };
        // A directory may call its customers `tenant`, for example, and an application may then send that.
        let is_named = outline.names_all_callers(self) && !self.is_anonymous(attributes);
        let mut others = self.matches.iter().filter(|one| !outline.adds(&one.attribute));
        !is_named
            && self.is_for_caller(attributes)
            && others.all(|one| one.covers(attributes, route, budget))
    }

    /// Whether the directory has a column with quotas for one of its limits.
    pub fn has_column_for(&self, limit: &Limit) -> bool {
        let link = self.directory.as_ref().filter(|link| link.has_contracts);
        link.is_some_and(|link| link.outline.limits.iter().any(|name| limit.is_known_as(name)))
    }

    /// Whether a row of the directory may set quotas that these attributes do not show.
    pub fn may_lack_row(&self, attributes: &Attributes<'_>) -> bool {
        self.takes_contracts()
            && attribute(attributes, Lookup::ATTRIBUTE) != Some(Lookup::Found.as_str())
    }
}

/// Whether limits with `anchor` accept this text as a billing date.
pub fn is_valid_date(text: &str) -> bool {
    Anchor::parse_date(text).is_some()
        || Zone::named("UTC").and_then(|zone| Anchor::parse(text, zone)).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MAX_QUOTA;

    const PLAN: &str = "
        [[policy]]
        name = 'plan'
        match.customer = '**'
        key = ['customer']
        limit = [{ name = 'monthly', quota = 10, window = 'month' }, { name = 'rate', quota = 5, window = '1m' }]
        tier.pro = { quota = { monthly = 100, rate = 50 }, overage = ['monthly'] }
        override = [{ match.customer = 'special', quota.monthly = 7 }]
        [[policy]]
        name = 'address'
        key = ['ip']
        limit = [{ name = 'monthly', quota = 3, window = 'month' }]
    ";

    fn linked(policies: &str) -> PolicySet {
        let outline = DirectoryOutline {
            by: "api_key".into(),
            attributes: ["customer", "tier"].map(Into::into).into(),
            limits: ["monthly".into()].into(),
        };
        PolicySet::parse(policies).unwrap().with_directory(&outline.into())
    }

    #[test]
    fn a_contract_ranks_between_overrides_and_tiers_in_the_policies_that_it_keys() {
        let set = linked(PLAN);
        let quotas = |customer, text| {
            let attributes =
                [("customer", customer), ("tier", "pro"), ("ip", "::1"), ("quota.monthly", text)];
            let limits = set.explain(&attributes).into_iter().flat_map(|policy| policy.limits);
            limits
                .map(|limit| limit.applied.map(|it| (it.quota, it.allows_overage())))
                .collect::<Vec<_>>()
        };

        let others = [Some((50, false)), Some((3, false))];
        assert_eq!(quotas("a", ""), [Some((100, true)), others[0], others[1]]);
        assert_eq!(quotas("a", "500"), [Some((500, true)), others[0], others[1]]);
        assert_eq!(quotas("a", "unlimited"), [None, others[0], others[1]]);
        assert_eq!(quotas("special", "500")[0], Some((7, true)));
        assert_eq!(quotas("special", "0")[0], Some((0, false)), "a block outranks an override");
    }

    #[test]
    fn a_record_finds_the_limit_of_its_contract() {
        let set = linked(PLAN);
        let id = set.policies[0].limits[0].id;
        let (policy, index) = set.find(id, 500, None).unwrap();
        assert_eq!(policy.limit(index).quota, 500);
        assert_eq!(policy.underlying(), &*set.policies[0]);
        assert_eq!(set.largest_limit(id).unwrap().1.quota, MAX_QUOTA);
    }

    #[test]
    fn an_unknown_key_is_denied_if_a_policy_that_could_apply_needs_its_row() {
        for (settings, expected) in [
            ("key = ['customer']", true),
            ("key = [['customer', 'route']]", true),
            ("key = ['api_key']\nmatch.tier = 'free'", true),
            ("key = []\nmatch.customer.not = '**'", true),
            ("key = ['customer']\nmatch.route = '/api/**'", true),
            ("key = ['customer']\nmatch.route = '/other/**'", false),
            ("key = ['customer']\nshadow = true", false),
            ("key = ['customer', 'ip']", false),
            ("key = ['api_key']", false),
        ] {
            let limit = "limit = [{ name = 'l', quota = 1, window = '1h' }]";
            let set = linked(&format!("[[policy]]\nname = 'p'\n{limit}\n{settings}"));
            let attributes = [
                ("api_key", "k"),
                ("route", "/API/x"),
                (Lookup::ATTRIBUTE, Lookup::UnknownKey.as_str()),
            ];
            assert_eq!(set.denies_unknown_key(&attributes), expected, "{settings}");
            assert!(!set.denies_unknown_key(&attributes[..2]));
        }
    }
}
