//! Finds the ways in which a source and the policies do not fit together. Anyone may see these, so none quotes a cell.

use std::collections::BTreeSet;

use tidegate_core::policy::{
    CUSTOMER, DirectoryOutline, Policy, PolicySet, QUOTA_PREFIX, resembled_column,
};
use tidegate_text::sanitize::sanitize;

use crate::{
    cells::{ColumnId, Columns, cells},
    needs::Needs,
    parser::{OF_REQUEST, ParsedRow},
};

/// A column with more distinct values is not compared with the policies.
const MAX_VALUES: usize = 256;
const MAX_WARNINGS: usize = 10;

/// The distinct values of the columns that policies compare with something.
#[derive(Default)]
pub(crate) struct Samples(Vec<Sample>);

struct Sample {
    id: ColumnId,
    name: String,
    values: BTreeSet<Box<str>>,
}

impl Samples {
    pub(crate) fn of(columns: &Columns, policies: &PolicySet) -> Self {
        let conditions = policies.policies.iter().flat_map(|policy| policy.conditions());
        let compared: BTreeSet<_> = conditions.map(|one| &*one.attribute).chain(["tier"]).collect();
        // Applications may name customers that have no row.
        let sampled =
            columns.used().filter(|it| compared.contains(&*it.name) && it.name != CUSTOMER);
        Self(
            sampled
                .map(|it| Sample { id: it.id, name: it.name.clone(), values: BTreeSet::new() })
                .collect(),
        )
    }

    pub(crate) fn add(&mut self, row: &ParsedRow) {
        for sample in self.0.iter_mut().filter(|sample| sample.values.len() <= MAX_VALUES) {
            let value = cells(&row.key).chain(cells(&row.terms)).find(|(id, _)| *id == sample.id);
            if let Some((_, value)) = value.filter(|(_, value)| !sample.values.contains(*value)) {
                sample.values.insert(value.into());
            }
        }
    }

    fn values(&self, name: &str) -> Option<&BTreeSet<Box<str>>> {
        self.0.iter().find(|sample| sample.name == name).map(|sample| &sample.values)
    }
}

pub(crate) fn of(
    needs: &Needs,
    outline: &DirectoryOutline,
    headings: &[String],
    samples: &Samples,
) -> Vec<String> {
    let policies = &*needs.policies;
    let all = missing_columns(policies, outline)
        .chain(ignored_headings(needs, outline, headings))
        .chain(unknown_tiers(policies, outline, samples))
        .chain(unsatisfied_conditions(policies, samples));

    // The two versions of a canary give the same warnings.
    let mut seen = BTreeSet::new();
    all.filter(|warning| seen.insert(warning.clone())).take(MAX_WARNINGS).collect()
}

fn missing_columns<'a>(
    policies: &'a PolicySet,
    outline: &'a DirectoryOutline,
) -> impl Iterator<Item = String> + 'a {
    policies.policies.iter().flat_map(move |policy| {
        let is_keyed_by_customer = policy.key.first().is_some_and(|names| names.iter().any(|name| **name == *CUSTOMER));
        let dates = policy.limits.iter().filter_map(|limit| limit.anchor.as_deref());
        let terms = dates.chain((!policy.tiers.is_empty()).then_some("tier"));
        let needed = terms.filter(|_| outline.governs(policy)).chain(is_keyed_by_customer.then_some(CUSTOMER));
        needed.filter(|name| !outline.adds(name) && *name != outline.by).map(|name| {
            let policy = &policy.name;
            format!(
                "policy \"{policy}\" needs `{name}`, but the customer directory has no such column: add or rename one, \
                 unless every check sends that attribute"
            )
        })
    })
}

fn ignored_headings<'a>(
    needs: &'a Needs,
    outline: &'a DirectoryOutline,
    headings: &'a [String],
) -> impl Iterator<Item = String> + 'a {
    let is_absent = |name: &&str| {
        let has_quota = name
            .strip_prefix(QUOTA_PREFIX)
            .is_some_and(|limit| outline.limits.iter().any(|it| it == limit));
        !(outline.adds(name) || has_quota || *name == outline.by || OF_REQUEST.contains(name))
    };
    let absent: Vec<_> = needs.names.iter().map(String::as_str).filter(is_absent).collect();
    let governed = needs.policies.policies.iter().filter(|policy| outline.governs(policy));
    let sets_quota = move |limit: &str| {
        governed.clone().flat_map(|it| &it.limits).any(|it| it.is_known_as(limit))
    };

    headings.iter().filter_map(move |heading| {
        let name = needs.name_of(heading);
        let reason = match name.unwrap_or(heading).strip_prefix(QUOTA_PREFIX) {
            Some(limit) if sets_quota(limit) => return None,
            Some(_) => "no policy that is keyed by one of its columns has that limit: rename the column, or remove it".into(),
            None if name.is_some_and(|name| OF_REQUEST.contains(&name) && name != outline.by) => {
                "policies take that attribute from each request: rename the column to use it".into()
            }
            None if name.is_some() || resembled_column(heading, &[&outline.by]).is_some() => return None,
            None => format!("nothing uses it: did you mean `{}`?", resembled_column(heading, &absent)?),
        };
        Some(format!("the customer directory's column `{}` is ignored, because {reason}", sanitize(heading)))
    })
}

fn unknown_tiers<'a>(
    policies: &'a PolicySet,
    outline: &'a DirectoryOutline,
    samples: &'a Samples,
) -> impl Iterator<Item = String> + 'a {
    let of_policy = move |policy: &Policy| {
        let tiers = samples.values("tier")?.iter();
        let unknown: Vec<_> =
            tiers.filter_map(|tier| policies.unknown_tier(policy, &[("tier", tier)])).collect();
        let similar = unknown.iter().find_map(|tier| policy.tier_like(tier));
        let hint = similar
            .map(|name| format!(", such as another spelling of \"{name}\""))
            .unwrap_or_default();
        (!unknown.is_empty()).then(|| {
            format!(
                "the customer directory has tiers that policy \"{}\" lacks, {} in total{hint}, so those customers get its \
                 default quotas: correct the rows, or add [policy.tier.NAME], which may be empty",
                policy.name,
                unknown.len()
            )
        })
    };
    policies
        .policies
        .iter()
        .filter(|policy| outline.governs(policy))
        .filter_map(move |policy| of_policy(policy))
}

fn unsatisfied_conditions<'a>(
    policies: &'a PolicySet,
    samples: &'a Samples,
) -> impl Iterator<Item = String> + 'a {
    policies.policies.iter().flat_map(move |policy| {
        policy.conditions().filter(|condition| !condition.negated).filter_map(move |condition| {
            let name = &*condition.attribute;
            let values = samples.values(name).filter(|values| (1..=MAX_VALUES).contains(&values.len()))?;
            // No customer needs to be suspended today for `suspended = "true"` to be right.
            let is_boolean = values.iter().all(|value| matches!(&**value, "true" | "false"));
            let mut possible = values.iter().map(|value| &**value).chain(["true", "false"].into_iter().filter(|_| is_boolean));
            (!possible.any(|value| condition.applies_to(&[(name, value)]))).then(|| {
                format!(
                    "policy \"{}\" has a `match` on `{name}` that no row of the customer directory satisfies: compare its \
                     patterns with that column's values",
                    policy.name
                )
            })
        })
    })
}
