//! Layers of settings: how one changes another, and how they are written.

use toml::{
    Table, Value,
    de::{DeTable, DeValue},
};

/// The lists to which a layer adds. It replaces any other.
const ADDITIVE: [&str; 2] = ["seeds", "trusted_proxies"];

/// Applies `layer` to `base`. TOML has no null, so `false` removes a setting that cannot be false.
pub(super) fn apply(mut base: Table, layer: &Table) -> Table {
    for (key, new) in layer {
        let value = match (base.remove(key), new) {
            (Some(Value::Table(old)), Value::Table(new)) => apply(old, new).into(),
            (Some(Value::Array(old)), Value::Array(new)) if ADDITIVE.contains(&key.as_str()) => {
                [old.clone(), without(new, &old)].concat().into()
            }
            (Some(old), Value::Boolean(false)) if !old.is_bool() && key != "state_dir" => continue,
            _ => new.clone(),
        };
        base.insert(key.clone(), value);
    }
    base
}

/// The layer that turns `base` into `wanted`, except that it takes nothing from an additive list.
pub(super) fn difference(base: &Table, wanted: &Table) -> Table {
    let removed = base.keys().filter(|key| !wanted.contains_key(*key));
    let changed = wanted.iter().filter_map(|(key, new)| {
        let value = match (base.get(key), new) {
            (Some(Value::Table(old)), Value::Table(new)) => {
                Some(difference(old, new)).filter(|it| !it.is_empty())?.into()
            }
            (Some(Value::Array(old)), Value::Array(new)) if ADDITIVE.contains(&key.as_str()) => {
                Some(without(new, old)).filter(|it| !it.is_empty())?.into()
            }
            (old, new) => (old != Some(new)).then(|| new.clone())?,
        };
        Some((key.clone(), value))
    });
    removed.map(|key| (key.clone(), false.into())).chain(changed).collect()
}

fn without(all: &[Value], others: &[Value]) -> Vec<Value> {
    all.iter().filter(|item| !others.contains(item)).cloned().collect()
}

/// The settings that are the same in both.
pub(super) fn shared(one: &Table, other: &Table) -> Table {
    let in_both = |(key, value): (&String, &Value)| match (value, other.get(key)?) {
        (one, other) if one == other => Some((key.clone(), one.clone())),
        (Value::Table(one), Value::Table(other)) => {
            Some((key.clone(), Some(shared(one, other)).filter(|it| !it.is_empty())?.into()))
        }
        _ => None,
    };
    one.iter().filter_map(in_both).collect()
}

/// Looks up a name with dots.
pub(super) fn get<'a>(table: &'a Table, name: &str) -> Option<&'a Value> {
    let mut keys = name.split('.');
    let first = table.get(keys.next()?);
    keys.try_fold(first?, |value, key| value.get(key))
}

/// Every string, also in lists, by its name with dots.
pub(super) fn strings(table: &Table) -> Vec<(String, &str)> {
    fn below<'a>(name: &str, value: &'a Value) -> Vec<(String, &'a str)> {
        match value {
            Value::String(text) => vec![(name.into(), text)],
            Value::Array(items) => items.iter().flat_map(|item| below(name, item)).collect(),
            Value::Table(table) => {
                table.iter().flat_map(|(key, it)| below(&format!("{name}.{key}"), it)).collect()
            }
            _ => Vec::new(),
        }
    }
    table.iter().flat_map(|(key, value)| below(key, value)).collect()
}

/// The line of every key in a TOML text, by its name with dots. A table comes before its keys.
pub(super) fn lines(text: &str) -> Vec<(String, usize)> {
    fn below(text: &str, prefix: &str, table: &DeTable<'_>, found: &mut Vec<(String, usize)>) {
        for (key, value) in table {
            let name = format!("{prefix}{}", key.get_ref());
            found.push((name.clone(), text[..key.span().start].matches('\n').count() + 1));
            if let DeValue::Table(table) = value.get_ref() {
                below(text, &format!("{name}."), table, found);
            }
        }
    }
    let mut found = Vec::new();
    below(text, "", DeTable::parse_recoverable(text).0.get_ref(), &mut found);
    found
}

/// Writes tables as YAML blocks, and all else as JSON, which is valid YAML.
pub(super) fn yaml(table: &Table, indent: &str) -> String {
    let entry = |(key, value): (&String, &Value)| {
        let is_plain = key.starts_with(|c: char| c.is_ascii_alphabetic())
            && key.chars().all(|c| c.is_ascii_alphanumeric() || "_-".contains(c))
            && !["y", "n", "yes", "no", "on", "off", "true", "false", "null"]
                .contains(&&*key.to_lowercase());
        let key = if is_plain { key.clone() } else { serde_json::json!(key).to_string() };
        match value.as_table().filter(|table| !table.is_empty()) {
            Some(table) => format!("{indent}{key}:\n{}", yaml(table, &format!("{indent}  "))),
            None => format!("{indent}{key}: {}\n", serde_json::json!(value)),
        }
    };
    table.iter().map(entry).collect()
}
