//! Settings on top of a scenario: tables that replace some of its keys, for variants and for targets.

use std::path::Path;

use serde::Deserialize;
use tidegate_core::policy::{PolicyError, PolicySet};
use toml::{Table, Value};

use super::{Scenario, ScenarioError, build, file, parse_policies, policy_text};

/// A mistake in one place.
pub(crate) fn error_at(location: &str, mistake: &str) -> ScenarioError {
    ScenarioError(vec![format!("{location}: {mistake}")])
}

/// Merges `given` into a table: tables key by key, all else as a whole.
pub(crate) fn merge(into: &mut Table, given: Table) {
    for (key, value) in given {
        match (into.get_mut(&key), value) {
            (Some(Value::Table(old)), Value::Table(new)) => merge(old, new),
            (_, value) => {
                into.insert(key, value);
            }
        }
    }
}

/// Builds a scenario from a table. `limits` are keys that are replaced in every global limit.
pub(crate) fn scenario(
    table: Table,
    limits: &Table,
    location: &str,
    folder: &Path,
) -> Result<Scenario, ScenarioError> {
    let file = file::ScenarioFile::deserialize(Value::Table(table))
        .map_err(|error| error_at(location, error.message()))?;
    let (text, called) = policy_text(&file.policies, location, folder)?;
    let mut policies = parse_policies(&text, &called)?;
    if !limits.is_empty() {
        let changed = changed_limits(&text, limits, location)?;
        // The line numbers match no file now; only the changed settings can be wrong.
        policies = PolicySet::parse(&changed).map_err(|mistakes| {
            let line = |m: &PolicyError| format!("{location}: {}: {}", m.location, m.message);
            ScenarioError(mistakes.iter().map(line).collect())
        })?;
    }
    build::build(file, policies, folder).map_err(|mistakes| {
        ScenarioError(mistakes.into_iter().map(|line| format!("{location}: {line}")).collect())
    })
}

/// A scenario's table with its policies inline, and `limits` applied to them: it needs no other file.
pub(crate) fn in_place(
    mut table: Table,
    limits: &Table,
    location: &str,
    folder: &Path,
) -> Result<Table, ScenarioError> {
    let given = table.get("policies").and_then(Value::as_str).unwrap_or_default();
    let (mut text, _) = policy_text(given, location, folder)?;
    if !limits.is_empty() {
        text = changed_limits(&text, limits, location)?;
    }
    table.insert("policies".into(), Value::String(text));
    Ok(table)
}

fn changed_limits(policies: &str, limits: &Table, location: &str) -> Result<String, ScenarioError> {
    change_limits(policies, limits).ok_or_else(|| {
        let names: Vec<_> = limits.keys().map(|name| format!("`{name}`")).collect();
        error_at(location, &format!("it sets {}, and no limit is global", names.join(" and ")))
    })
}

/// The policies with some keys of every global limit replaced; `None` if there is none. A new mode removes the
/// overdraft of the old one.
fn change_limits(policies: &str, given: &Table) -> Option<String> {
    let mut table: Table = policies.parse().ok()?;
    let mut changed = given.is_empty();
    let lists = table.get_mut("policy").and_then(Value::as_array_mut).into_iter().flatten();
    let limits = lists
        .filter_map(|policy| policy.get_mut("limit").and_then(Value::as_array_mut))
        .flatten()
        .filter_map(Value::as_table_mut);
    for limit in limits.filter(|limit| limit.get("scope").and_then(Value::as_str) == Some("global"))
    {
        changed = true;
        if given.contains_key("consistency") {
            limit.remove("overdraft");
        }
        if given
            .get("algorithm")
            .and_then(Value::as_str)
            .is_some_and(|name| !name.ends_with("-bucket"))
        {
            limit.remove("burst");
        }
        for (key, value) in given {
            limit.insert(key.clone(), value.clone());
        }
    }
    changed.then(|| table.to_string())
}
