//! The columns that the policies use. A read ignores all others.

use std::{collections::BTreeSet, sync::Arc};

use tidegate_core::policy::{CUSTOMER, PolicySet, QUOTA_PREFIX, spelled_as};

/// What a read must provide.
pub struct Needs {
    /// Rows are validated against these.
    pub(crate) policies: Arc<PolicySet>,
    pub(crate) names: BTreeSet<String>,
    /// Those that are billing dates.
    pub(crate) dates: BTreeSet<String>,
}

impl Needs {
    /// The needs of the policies in force, and of any that are about to replace them.
    pub fn of(policies: Arc<PolicySet>, upcoming: Option<&PolicySet>) -> Self {
        let mut names = BTreeSet::from([CUSTOMER, "tier"].map(String::from));
        let mut dates = BTreeSet::new();
        for set in [&*policies].into_iter().chain(upcoming) {
            let limits = set.policies.iter().flat_map(|policy| &policy.limits);
            let references = limits.flat_map(|limit| [&*limit.name, limit.stable_id()]);
            names.extend(references.map(|limit| format!("{QUOTA_PREFIX}{limit}")));
            names.extend(set.used_attributes().into_iter().map(String::from));
            dates.extend(set.billing_dates().map(String::from));
        }
        Self { policies, names, dates }
    }

    /// The used name that a heading stands for, if any.
    pub(crate) fn name_of(&self, heading: &str) -> Option<&str> {
        self.names
            .get(spelled_as(heading, self.names.iter().map(String::as_str)))
            .map(String::as_str)
    }

    /// Whether a column belongs to the customer rather than to the key.
    pub(crate) fn is_term(&self, name: &str) -> bool {
        name == "tier" || name.starts_with(QUOTA_PREFIX) || self.dates.contains(name)
    }

    /// Whether a source with these headings gives other columns than it has for the `earlier` needs.
    pub fn changes_columns(&self, earlier: &Self, headings: &[String]) -> bool {
        let column = |needs: &Self, heading: &str| {
            needs.name_of(heading).map(|name| (name.to_owned(), needs.is_term(name)))
        };
        headings.iter().any(|heading| column(self, heading) != column(earlier, heading))
    }

    /// Whether rows that were validated for the `earlier` needs must be validated again.
    pub fn changes_rules(&self, earlier: &Self) -> bool {
        self.policies.hash != earlier.policies.hash
    }
}
