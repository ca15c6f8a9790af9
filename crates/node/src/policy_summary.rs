//! Human-readable policy descriptions and diffs.

use std::collections::{BTreeMap, BTreeSet};

use tidegate_core::{
    policy::{
        Adjustment, Adjustments, Condition, Consistency, Limit, Override, Policy, PolicySet, Scope,
        Until, ValuePattern, percent_text,
    },
    time::Window,
};

/// The maximum number of lines returned by [`outline`].
const MAX_OUTLINE_LINES: usize = 10;

/// Formatted values by setting name.
type SettingTexts = BTreeMap<String, String>;

/// One line for each policy that differs, followed by indented lines for what differs in it. The [`warnings`] come
/// last.
pub fn changes(old: &PolicySet, new: &PolicySet) -> Vec<String> {
    let mut lines = Vec::new();
    for policy in old.policies.iter().filter(|policy| new.by_id(&policy.id).is_none()) {
        lines.push(format!("policy \"{}\" is removed", policy.name));
    }
    for policy in &new.policies {
        match old.by_id(&policy.id) {
            None => {
                lines.push(format!("policy \"{}\" is added", policy.name));
                let set =
                    settings(policy).into_iter().filter(|(name, value)| !is_default(name, value));
                lines.extend(set.map(|(name, value)| format!("  {name}: {value}")));
            }
            Some(before) => {
                let found = differences(before, policy);
                lines.extend(
                    (!found.is_empty()).then(|| format!("policy \"{}\" changes", policy.name)),
                );
                lines.extend(found.iter().map(|line| format!("  {line}")));
            }
        }
    }
    let (before, after) = (old.discards(), new.discards());
    lines.extend(after.difference(before).map(|name| format!("\"{name}\" is added to `discard`")));
    lines.extend(
        before.difference(after).map(|name| format!("\"{name}\" is removed from `discard`")),
    );
    lines.extend(warnings(old, new).iter().map(|warning| format!("warning: {warning}")));
    if lines.is_empty() && old.hash != new.hash {
        lines.push("the order of the policies changes".into());
    }
    lines
}

/// Warnings about what a change requires of checks, and about usage that it resets.
pub fn warnings(old: &PolicySet, new: &PolicySet) -> Vec<String> {
    [old.requirement_warnings(new), old.reset_warnings(new)].concat()
}

/// A shortened [`changes`] that is safe to expose without authentication. Omits conditions, which may identify callers.
pub(crate) fn outline(old: &PolicySet, new: &PolicySet) -> Vec<String> {
    let without_callers = |line: String| match line.trim_start() {
        text if text.starts_with("override") => "  overrides change".into(),
        text if text.starts_with("match") => "  match changes".into(),
        _ => line,
    };
    let mut lines: Vec<_> = changes(old, new).into_iter().map(without_callers).collect();
    lines.dedup();
    if lines.len() > MAX_OUTLINE_LINES {
        lines.truncate(MAX_OUTLINE_LINES - 1);
        lines.push("and more".into());
    }
    lines
}

fn is_default(name: &str, value: &str) -> bool {
    settings(&Policy::new("", Vec::new()))
        .get(name)
        .is_some_and(|default| name != "key" && default == value)
}

fn differences(old: &Policy, new: &Policy) -> Vec<String> {
    let mut renames = Vec::new();
    if old.name != new.name {
        renames.push(format!("name: {} → {}", old.name, new.name));
    }
    // Compare under the new names, so that a renamed limit does not appear as removed and added.
    let mut renamed = old.clone();
    for (index, limit) in old.limits.iter().enumerate() {
        let successor = new.limits.iter().find(|other| other.stable_id() == limit.stable_id());
        if let Some(Limit { name, .. }) = successor.filter(|other| other.name != limit.name) {
            renames.push(format!("limit \"{}\" is renamed to \"{name}\"", limit.name));
            renamed.rename_limit(index, name);
        }
    }

    let (before, after) = (settings(&renamed), settings(new));
    let names: BTreeSet<_> = before.keys().chain(after.keys()).collect();
    let line = |name: &String| match (before.get(name), after.get(name)) {
        (Some(before), Some(after)) if before != after => {
            Some(format!("{name}: {before} → {after}"))
        }
        (Some(before), None) => Some(format!("{name} is removed; it was {before}")),
        (None, Some(after)) => Some(format!("{name} is added: {after}")),
        _ => None,
    };
    let mut lines: Vec<_> = renames.into_iter().chain(names.into_iter().filter_map(line)).collect();
    // Order matters because the first matching override wins.
    let order = |policy: &Policy, other: &SettingTexts| {
        let names = policy.overrides.iter().map(override_name);
        names.filter(|name| other.contains_key(name)).collect::<Vec<_>>()
    };
    if order(old, &after) != order(new, &before) {
        lines.push("the order of the overrides changes".into());
    }
    lines
}

fn settings(policy: &Policy) -> SettingTexts {
    // If two overrides have the same conditions, the first one applies.
    in_order(policy, usize::MAX).into_iter().rev().collect()
}

/// The names and texts of a policy's settings, limits, tiers and first overrides.
pub(crate) fn in_order(policy: &Policy, max_overrides: usize) -> Vec<(String, String)> {
    let name = |name: &str| {
        if name == "ip" { format!("ip{}", policy.key_prefix) } else { name.to_owned() }
    };
    let key = policy
        .key
        .iter()
        .map(|names| names.iter().map(|one| name(one)).collect::<Vec<_>>().join(" and "))
        .collect::<Vec<_>>()
        .join(", else ");
    let max_reserve = policy.max_reserve.map(percent_text);
    let own = [
        ("match", conditions_text(&policy.matches)),
        ("key", if key.is_empty() { "all requests together".into() } else { key }),
        (
            "labels",
            if policy.labels.is_empty() { "no names".into() } else { policy.labels.join(", ") },
        ),
        ("on_store_failure", policy.on_store_failure.as_str().into()),
        ("shadow", policy.shadow.to_string()),
        ("max_reserve", max_reserve.unwrap_or_else(|| "none".into())),
        ("request_limits", policy.request_limits.to_string()),
    ];
    let rare = policy.cost_after_response.then(|| ("cost_after_response", "true".into()));
    let mut all: Vec<_> =
        own.into_iter().chain(rare).map(|(name, value)| (name.into(), value)).collect();
    all.extend(
        policy.limits.iter().map(|limit| (format!("limit \"{}\"", limit.name), limit_text(limit))),
    );
    for (index, rule) in policy.costs.iter().enumerate() {
        let text = format!("{} for {}", rule.amount, conditions_text(&rule.matches));
        all.push((format!("cost {}", index + 1), text));
    }
    for tier in &policy.tiers {
        let overage =
            tier.overage.iter().map(|at| format!(", {} with overage", policy.limits[*at].name));
        let mode =
            tier.on_store_failure.map(|mode| format!(", on_store_failure {}", mode.as_str()));
        let text = quotas_text(policy, &tier.quotas) + &overage.chain(mode).collect::<String>();
        all.push((format!("tier \"{}\"", tier.name), text));
    }
    for one in policy.overrides.iter().take(max_overrides) {
        all.push((override_name(one), quotas_text(policy, &one.quotas)));
    }
    all
}

fn override_name(one: &Override) -> String {
    let end =
        if one.until == Until::NEVER { String::new() } else { format!(", until {}", one.until) };
    format!("override where {}{end}", conditions_text(&one.matches))
}

fn conditions_text(conditions: &[Condition]) -> String {
    let text = |one: &Condition| {
        format!(
            "{} {} {}",
            one.attribute,
            if one.negated { "is not" } else { "is" },
            patterns_text(one)
        )
    };
    let texts: Vec<_> = conditions.iter().map(text).collect();
    if texts.is_empty() { "all requests".into() } else { texts.join(" and ") }
}

/// `100 in 1m (token-bucket, burst 20, strict)`; defaults are left out.
fn limit_text(limit: &Limit) -> String {
    let mut details = Vec::new();
    details.extend(Some(limit.algorithm.as_str().to_owned()).filter(|name| name != "fixed-window"));
    details.extend(limit.bucket().map(|bucket| format!("burst {}", bucket.capacity)));
    details.extend(limit.anchor.iter().map(|name| format!("begins on the day of {name}")));
    details.extend(limit.billed.then(|| "billed".into()));
    details.extend(limit.keeps_days.then(|| "by day".into()));
    details.extend(limit.free_statuses.iter().map(|status| format!("{status} is free")));
    details.extend((!limit.headers).then(|| "no headers".into()));
    details.extend(limit.shapes().then(|| "shaper".into()));
    details.extend(limit.ban.map(|ban| format!("ban for {}", window_text(ban))));
    details.extend(limit.notify.iter().map(|part| format!("notify at {}", percent_text(*part))));
    match (limit.scope, limit.consistency) {
        (Scope::Global, Consistency::Eventual) => {}
        (Scope::Global, consistency) => details.push(consistency.as_str().into()),
        (Scope::Region, _) => details.push("in each region".into()),
    }
    let details =
        if details.is_empty() { String::new() } else { format!(" ({})", details.join(", ")) };
    let unit = limit.unit.as_ref().map_or_else(String::new, |unit| format!(" {unit}"));
    format!("{}{unit} in {}{details}", limit.quota, window_text(limit.window))
}

fn quotas_text(policy: &Policy, quotas: &Adjustments) -> String {
    let text = |(index, limit): (usize, &Limit)| {
        Some(match quotas.of(index)? {
            Adjustment::Unlimited => format!("{} unlimited", limit.name),
            Adjustment::Quota(own) => {
                let own = policy.limit(own as usize);
                let is_scaled = limit
                    .with_quota(own.quota)
                    .is_ok_and(|scaled| scaled.capacity() == own.capacity());
                let burst =
                    if is_scaled { String::new() } else { format!(" (burst {})", own.capacity()) };
                format!("{} {}{burst}", limit.name, own.quota)
            }
        })
    };
    let texts: Vec<_> = policy.limits.iter().enumerate().filter_map(text).collect();
    if texts.is_empty() { "the limits' own quotas".into() } else { texts.join(", ") }
}

/// `"/a" or "/b/**"`. A named or long list is abridged, with a hash that tells its versions apart.
pub fn patterns_text(Condition { patterns, .. }: &Condition) -> String {
    const MAX_SHOWN: usize = 20;

    let texts = patterns.iter().take(MAX_SHOWN).map(|pattern| match pattern {
        ValuePattern::Glob(glob) => format!("\"{glob}\""),
        ValuePattern::Network(network) => network.to_string(),
    });
    let shown = texts.collect::<Vec<_>>().join(" or ");
    let size =
        format!("{} patterns, version {:08x}", patterns.len(), patterns.fingerprint() as u32);
    let case = if patterns.ignores_case() { " in any case" } else { "" };
    match patterns.name() {
        Some(name) => format!("in list \"{name}\" ({size}){case}"),
        None if patterns.len() > MAX_SHOWN => format!("{shown} or others ({size}){case}"),
        None => format!("{shown}{case}"),
    }
}

/// Formats a window as in a policy file.
pub fn window_text(window: Window) -> String {
    if let Some((unit, zone)) = window.unit() {
        return format!("a {} ({})", unit.as_str(), zone.name());
    }
    let millis = window.nominal_length().as_millis();
    let units = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];
    let whole = units.into_iter().find(|(_, length)| millis.is_multiple_of(*length));
    let (unit, length) = whole.unwrap_or(("ms", 1));
    format!("{}{unit}", millis / length)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_difference_has_a_line() {
        let old = "[[policy]]\nname = 'api'\nkey = ['user']\n\
            limit = [{ name = 'a', quota = 100, window = '1m' }, { name = 'b', quota = 5, window = '1s' }]\n\
            tier.gold.quota.a = 500\noverride = [{ match = { user = 'ann' }, quota = { b = 0 } }]\n\
            [[policy]]\nname = 'login'\nkey = []\nlimit = [{ name = 'a', quota = 1, window = 'day' }]";
        let new = old.replace("100", "10").replace("'1s'", "'1s', algorithm = 'token-bucket'");
        let new =
            new.replace("500", "'unlimited'").replace("ann", "bob").replace("login", "sign-in");
        let old = PolicySet::parse(old).unwrap();
        let new = PolicySet::parse(&new).unwrap();
        let expected = [
            "policy \"login\" is removed",
            "policy \"api\" changes",
            "  limit \"a\": 100 in 1m → 10 in 1m",
            "  limit \"b\": 5 in 1s → 5 in 1s (token-bucket, burst 5)",
            "  override where user is \"ann\" is removed; it was b 0",
            "  override where user is \"bob\" is added: b 0",
            "  tier \"gold\": a 500 → a unlimited",
            "policy \"sign-in\" is added",
            "  key: all requests together",
            "  limit \"a\": 1 in a day (UTC)",
            "warning: policy \"api\", limit \"b\": changing `algorithm` resets usage",
            "warning: policy \"login\": renaming it to \"sign-in\" resets usage. To keep it, set id = \"login\"",
        ];
        assert_eq!(changes(&old, &new), expected);
        assert_eq!(outline(&old, &new)[4..6], ["  overrides change", expected[6]]);
        assert!(changes(&old, &old).is_empty());
    }
}
