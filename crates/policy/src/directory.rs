//! The policies' side of the customer directory: the quotas that its rows set, and the gaps that policies may leave.
//!
//! The rows stay in the node, which adds them to checks as attributes. A row's quotas are one more attribute. Each
//! distinct value of it is validated once, so a new key or a change of tier does not touch the policies.

use alloc::{
    boxed::Box,
    collections::BTreeSet,
    format,
    string::{String, ToString},
    sync::Arc,
    vec::Vec,
};

use hashbrown::HashMap;
use tidegate_model::time::{Anchor, Zone};

use super::{Adjustments, Attributes, Policy, PolicySet, QuotaError, attribute};

/// The attribute with a row's quotas, as in `monthly=5000,rate=unlimited`. Only the directory may set it.
pub const ROW_QUOTAS: &str = "quota.*";

/// A policy's adjustments for each value of [`ROW_QUOTAS`].
pub(super) type Contracts = HashMap<Box<str>, Adjustments>;

/// Everything that policies need to know about a customer directory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DirectoryOutline {
    /// The attribute that finds a row.
    pub by: String,
    /// The attributes that rows add.
    pub attributes: Vec<String>,
    /// The limits that have a `quota.LIMIT` column.
    pub limits: Vec<String>,
    /// The values of [`ROW_QUOTAS`] that rows may have.
    pub quotas: BTreeSet<Box<str>>,
}

impl DirectoryOutline {
    fn adds(&self, name: &str) -> bool {
        self.attributes.iter().any(|own| own == name)
    }

    /// Whether rows set the policy's quotas: it is keyed by one of the directory's columns.
    fn governs(&self, policy: &Policy) -> bool {
        policy.key.iter().flatten().any(|name| **name == *self.by || self.adds(name))
    }
}

/// Splits a value of [`ROW_QUOTAS`] into the names of limits and their quotas as written.
pub fn row_quotas(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.split(',').filter_map(|quota| quota.split_once('='))
}

impl PolicySet {
    /// Adds a directory's quotas. Also returns how many of them some limit cannot count, and therefore ignores.
    pub fn with_directory(&self, directory: &DirectoryOutline) -> (Self, usize) {
        let mut ignored = 0;
        let mut policies = self.policies.clone();
        let has_column = |policy: &Policy| directory.limits.iter().any(|it| policy.has_limit(it));
        for policy in policies.iter_mut().filter(|it| directory.governs(it) && has_column(it)) {
            let mut own = Policy::clone(policy);
            let mut contracts = Contracts::new();
            let mut known = HashMap::new();
            for text in &directory.quotas {
                // A column applies to every policy with such a limit, so ignore limits that this one lacks.
                let quotas = row_quotas(text).filter(|(limit, _)| policy.has_limit(limit));
                let quotas = quotas.map(|(limit, quota)| (limit.to_string(), quota.parse().ok()));
                match own.add_quotas(quotas.collect(), &mut known) {
                    Ok(valid) => drop(contracts.insert(text.clone(), valid)),
                    Err(_) => ignored += 1,
                }
            }
            own.contracts = Some(contracts.into());
            *policy = Arc::new(own.with_variants());
        }
        (self.with_policies(policies), ignored)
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
        limits.filter(|own| own.is_known_as(limit)).find_map(|own| own.with_quota(quota).err())
    }

    /// Whether an enforced limit takes its billing date from this attribute.
    pub fn is_billing_date(&self, name: &str) -> bool {
        let enforced = self.policies.iter().filter(|policy| !policy.shadow);
        enforced
            .flat_map(|policy| &policy.limits)
            .any(|limit| limit.anchor.as_deref() == Some(name))
    }

    /// The ways in which these policies and a directory do not fit together.
    pub fn directory_warnings(&self, directory: &DirectoryOutline) -> Vec<String> {
        let governed = || self.policies.iter().filter(|policy| directory.governs(policy));
        let unused =
            directory.limits.iter().filter(|limit| !governed().any(|it| it.has_limit(limit)));
        let unused = unused.map(|limit| {
            format!(
                "the customer directory's column `quota.{limit}` sets nothing, because no policy that is keyed by one \
                 of its columns has that limit: rename the column, or remove it"
            )
        });
        self.unknown_key_warning(directory).into_iter().chain(unused).collect()
    }

    /// Warns if a policy skips the keys that have no row, and no other one is meant for them.
    fn unknown_key_warning(&self, directory: &DirectoryOutline) -> Option<String> {
        let required_column = |policy: &Policy| {
            let required = policy.matches.iter().filter(|one| !one.negated);
            required.map(|one| one.attribute.clone()).find(|name| directory.adds(name))
        };
        let takes_unknown_keys = |policy: &Policy| {
            // One for a single route, such as a login's, leaves the others unlimited.
            let counts_keys = policy.key.iter().flatten().any(|name| **name == *directory.by)
                && policy.matches.iter().all(|one| *one.attribute == *directory.by);
            let excludes_rows =
                policy.matches.iter().any(|one| one.negated && directory.adds(&one.attribute));
            required_column(policy).is_none() && (counts_keys || excludes_rows)
        };

        let enforced = || self.policies.iter().filter(|policy| !policy.shadow);
        if enforced().any(|policy| takes_unknown_keys(policy)) {
            return None;
        }
        let (name, column) = enforced().find_map(|it| Some((&it.name, required_column(it)?)))?;
        let by = &directory.by;
        Some(format!(
            "policy \"{name}\" skips every `{by}` that is not in the customer directory, so a revoked key is unlimited: \
             add a policy with match = {{ {by} = \"**\", {column} = {{ not = \"**\" }} }} and an override with a quota of 0"
        ))
    }
}

impl Policy {
    fn has_limit(&self, name: &str) -> bool {
        self.limits.iter().any(|limit| limit.is_known_as(name))
    }

    /// The quotas that the request's row in the directory sets.
    #[inline]
    pub(super) fn contract(&self, attributes: &Attributes<'_>) -> Option<&Adjustments> {
        self.contracts.as_deref()?.get(attribute(attributes, ROW_QUOTAS)?)
    }

    /// Whether a row of the directory may set quotas that these attributes do not show.
    pub fn may_lack_row(&self, attributes: &Attributes<'_>) -> bool {
        self.contracts.is_some() && attribute(attributes, ROW_QUOTAS).is_none()
    }
}

/// Whether limits with `anchor` accept this text as a billing date.
pub fn is_valid_date(text: &str) -> bool {
    Zone::named("UTC").and_then(|zone| Anchor::parse(text, zone)).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAN: &str = "
        [[policy]]
        name = 'plan'
        match.customer = '**'
        key = ['customer']
        limit = [{ name = 'monthly', quota = 10, window = 'month' }, { name = 'rate', quota = 5, window = '1m' }]
        tier.pro.quota = { monthly = 100, rate = 50 }
        override = [{ match.customer = 'special', quota.monthly = 7 }]
        [[policy]]
        name = 'address'
        key = ['ip']
        limit = [{ name = 'monthly', quota = 3, window = 'month' }]
    ";

    fn outline(quotas: &[&str]) -> DirectoryOutline {
        DirectoryOutline {
            by: "api_key".into(),
            attributes: ["customer", "tier"].map(Into::into).into(),
            limits: ["monthly".into()].into(),
            quotas: quotas.iter().map(|text| (*text).into()).collect(),
        }
    }

    #[test]
    fn a_row_ranks_between_overrides_and_tiers_in_the_policies_that_it_keys() {
        let texts = ["", "monthly=500,other=1", "monthly=0", "monthly=unlimited"];
        let (set, ignored) = PolicySet::parse(PLAN).unwrap().with_directory(&outline(&texts));
        assert_eq!(ignored, 0);
        let quotas = |customer, text| {
            let attributes =
                [("customer", customer), ("tier", "pro"), ("ip", "::1"), (ROW_QUOTAS, text)];
            let limits = set.explain(&attributes).into_iter().flat_map(|policy| policy.limits);
            limits.map(|limit| limit.applied.map(|it| it.quota)).collect::<Vec<_>>()
        };

        assert_eq!(quotas("a", texts[0]), [Some(100), Some(50), Some(3)]);
        assert_eq!(quotas("a", texts[1]), [Some(500), Some(50), Some(3)]);
        assert_eq!(quotas("a", texts[3]), [None, Some(50), Some(3)]);
        assert_eq!(quotas("special", texts[1])[0], Some(7));
        assert_eq!(quotas("special", texts[2])[0], Some(0), "a block outranks an override");
        assert_eq!(set.largest_limit(set.policies[0].limits[0].id).unwrap().1.quota, 500);
    }

    #[test]
    fn warns_until_some_policy_takes_the_keys_without_a_row() {
        let warnings = |settings: &str| {
            let limit = "limit = [{ name = 'l', quota = 1, window = '1h' }]";
            let text = format!("{PLAN}[[policy]]\nname = 'more'\n{limit}\n{settings}");
            PolicySet::parse(&text).unwrap().directory_warnings(&outline(&[])).len()
        };
        assert_eq!(warnings("key = []\nmatch = { api_key = '**', customer.not = '**' }"), 0);
        assert_eq!(warnings("key = ['api_key']"), 0);
        assert_eq!(warnings("key = ['api_key']\nmatch.route = '/login'"), 1);
        assert_eq!(warnings("key = ['api_key']\nshadow = true"), 1);
        assert_eq!(warnings("key = ['api_key']\nmatch.tier = 'free'"), 1);
        assert_eq!(warnings("key = ['customer']\nmatch = { tier = '**', customer.not = '**' }"), 1);
    }
}
