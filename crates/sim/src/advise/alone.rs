//! Policy files with only one limit of the user's file.
//!
//! Beside other limits, a limit's figures would be theirs too: the tightest one refuses first.

use tidegate_core::policy::{Limit, PolicySet};
use toml::{Table, Value};

/// One limit, with the conditions, tiers and overrides of its policy.
pub(super) struct LimitAlone {
    policy_name: String,
    policy: Table,
    /// The limit as the user's file has it.
    pub(super) limit: Limit,
    /// Its window as it is written.
    pub(super) window: String,
}

/// Every limit of a valid policy file.
pub(super) fn limits(file: &Table) -> Vec<LimitAlone> {
    let each_limit =
        |policy| tables(policy, "limit").filter_map(move |limit| LimitAlone::new(policy, limit));
    tables(file, "policy").flat_map(each_limit).collect()
}

fn tables<'a>(table: &'a Table, key: &str) -> impl Iterator<Item = &'a Table> + use<'a> {
    table.get(key).and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_table)
}

fn table<const N: usize>(entries: [(&str, Value); N]) -> Value {
    Value::Table(entries.into_iter().map(|(key, value)| (key.to_owned(), value)).collect())
}

/// The policies of a file with only this one, or its first mistake.
fn parse(policy: Table) -> Result<PolicySet, String> {
    let file = Table::from_iter([("policy".to_owned(), Value::from(vec![policy]))]);
    PolicySet::parse(&file.to_string())
        .map_err(|mistakes| mistakes.first().map(|first| first.message.clone()).unwrap_or_default())
}

/// Leaves a tier or an override only its quantity for one limit. Returns whether it has one.
fn keep_quantity(entry: &mut Value, limit: &str) -> bool {
    let Some(quantities) = entry.get_mut("quantity").and_then(Value::as_table_mut) else {
        return false;
    };
    quantities.retain(|name, _| name == limit);
    !quantities.is_empty()
}

/// Leaves the overrides of a policy only their quantities for one limit.
///
/// Only the first matching override applies. So an override that does not name the limit still hides later ones, and
/// must stay. An override cannot be empty, so it names a placeholder limit that is unlimited for every request.
fn reduce_overrides(policy: &mut Table, limit: &str) -> Option<()> {
    let overrides = policy.get_mut("override")?.as_array_mut()?;
    let names_limit: Vec<_> =
        overrides.iter_mut().map(|entry| keep_quantity(entry, limit)).collect();
    overrides.truncate(names_limit.iter().rposition(|names| *names).map_or(0, |last| last + 1));
    if !names_limit[..overrides.len()].contains(&false) {
        return Some(());
    }
    let placeholder = if limit == "unused" { "spare" } else { "unused" };
    // The last override matches all other requests.
    overrides.push(table([("match", Table::new().into()), ("quantity", Table::new().into())]));
    for entry in overrides {
        entry.get_mut("quantity")?.as_table_mut()?.insert(placeholder.into(), "unlimited".into());
    }
    let placeholder =
        table([("name", placeholder.into()), ("quantity", 1.into()), ("window", "1s".into())]);
    policy.get_mut("limit")?.as_array_mut()?.push(placeholder);
    Some(())
}

impl LimitAlone {
    fn new(policy: &Table, limit: &Table) -> Option<Self> {
        let (name, mut policy) = (limit.get("name")?.as_str()?, policy.clone());
        policy.insert("limit".into(), vec![limit.clone()].into());
        policy.remove("shadow");
        if let Some(tiers) = policy.get_mut("tier").and_then(Value::as_table_mut) {
            tiers.retain(|_, tier| keep_quantity(tier, name));
        }
        if policy.contains_key("override") {
            reduce_overrides(&mut policy, name)?;
        }
        policy.retain(|key, value| match key {
            "tier" => value.as_table().is_some_and(|tiers| !tiers.is_empty()),
            "override" => value.as_array().is_some_and(|overrides| !overrides.is_empty()),
            _ => true,
        });
        let parsed = parse(policy.clone()).ok()?;
        let first = parsed.policies.first()?;
        Some(Self {
            policy_name: first.name.to_string(),
            limit: first.limit(0).clone(),
            window: limit.get("window")?.as_str()?.to_owned(),
            policy,
        })
    }

    /// `policy/limit`.
    pub(super) fn name(&self) -> String {
        format!("{}/{}", self.policy_name, self.limit.name)
    }

    /// The policies with another consistency and `wait`, or why the limit cannot have it.
    pub(super) fn with(&self, consistency: &str, wait: Option<&str>) -> Result<PolicySet, String> {
        let mut policy = self.policy.clone();
        let limit = policy["limit"][0].as_table_mut().expect("`new` has written this table");
        limit.insert("consistency".into(), consistency.into());
        limit.remove("wait");
        limit.extend(wait.map(|wait| ("wait".into(), wait.into())));
        parse(policy.clone()).or_else(|_| {
            // `strict` limits cannot fail open.
            policy.remove("on_store_failure");
            parse(policy)
        })
    }
}
