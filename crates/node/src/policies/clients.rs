//! Rows of a database that give single clients a tier or quantities. Each row becomes an override of its policy.
//!
//! A wrong row is ignored and reported. Customers may cause one, so it must not hold back the rows of others.

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tidegate_core::policy::{
    Adjustment, Draft, DraftValue, GLOB_BYTES_MAX, Policy, PolicySet, ValuePattern,
};
use tidegate_system::sanitize::sanitize;

use super::texts::elements;

/// The most wrong rows that a report lists.
const LISTED_MAX: usize = 10;

/// The rows of a table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClientTable {
    pub(super) name: String,
    pub(super) rows: Vec<ClientRow>,
}

/// The tier and the quantities of one client in one policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ClientRow {
    pub(super) policy: String,
    /// The value of the first attribute in the policy's `key`.
    pub(super) client: String,
    pub(super) tier: Option<String>,
    /// A JSON object of limits and their quantities. They count before those of the tier.
    pub(super) quantities: Option<String>,
}

/// The wrong rows of a table. Their clients have the quantities that they would have without a row.
#[derive(Debug, Clone, Default)]
pub struct IgnoredRows {
    /// How many there are.
    pub count: u64,
    /// The first ones, each with its mistake.
    listed: Vec<String>,
}

impl IgnoredRows {
    fn add(&mut self, table: &ClientTable, row: &ClientRow, mistake: &str) {
        self.count += 1;
        if self.listed.len() < LISTED_MAX {
            let (name, policy, client) =
                (&table.name, sanitize(&row.policy), abridged(&row.client));
            self.listed
                .push(format!("table {name}, policy \"{policy}\", client \"{client}\": {mistake}"));
        }
    }

    /// Adds the rows whose policy does not exist.
    pub(super) fn add_without_policy(&mut self, table: &ClientTable, set: &PolicySet) {
        for row in table.rows.iter().filter(|row| set.named(&row.policy).is_none()) {
            self.add(table, row, "there is no such policy");
        }
    }
}

impl fmt::Display for IgnoredRows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "wrong rows are ignored, {} in all:\n{}", self.count, self.listed.join("\n"))
    }
}

/// The two ends of a client's name, which may be an API key. Errors reach the log and `/readyz`.
pub fn abridged(client: &str) -> String {
    const WHOLE_MAX: usize = 15;
    const END: usize = 4;
    let characters: Vec<_> = client.chars().collect();
    if characters.len() <= WHOLE_MAX {
        return sanitize(client);
    }
    let (first, last) = (&characters[..END], &characters[characters.len() - END..]);
    sanitize(&first.iter().chain(&['…']).chain(last).collect::<String>())
}

/// Adds the table's rows to `draft`, after the overrides of their policies. Wrong rows go to `ignored`. `set` has the
/// policies of the draft, and `document` is its name.
pub(super) fn add(
    table: &ClientTable,
    set: &PolicySet,
    draft: &mut Draft,
    document: &str,
    ignored: &mut IgnoredRows,
) {
    for (policy, written) in set.policies.iter().zip(list_mut(draft, "policy")) {
        let mut locations = overridden_clients(policy, written, document);
        let bare = without_adjustments(written);
        // Most rows differ only in their client, so each pair of tier and quantities is validated once.
        let mut verdicts = HashMap::new();
        for row in table.rows.iter().filter(|row| *row.policy == *policy.name) {
            let found = match locations.insert(&row.client, "another row".into()) {
                Some(other) => Err(format!("{other} has this client already: remove one of them")),
                None => override_of(row, policy),
            };
            let valid = found.and_then(|found| {
                let Some(added) = &found else { return Ok(None) };
                let verdict: &Result<(), String> = verdicts
                    .entry((&row.tier, &row.quantities))
                    .or_insert_with(|| validate_override(&bare, added));
                verdict.clone().map(|()| found)
            });
            match valid {
                Ok(Some(added)) => list_mut(written, "override").push(added),
                Ok(None) => {}
                Err(mistake) => ignored.add(table, row, &mistake),
            }
        }
    }
}

/// The draft of a policy without its tiers and overrides, of which it may have thousands.
fn without_adjustments(policy: &Draft) -> Draft {
    let DraftValue::Table(fields) = &policy.value else { unreachable!("the draft is valid") };
    let named = fields.iter().map(|(name, (_, value))| (&**name, value));
    let kept = named.filter(|(name, _)| !["tier", "override"].contains(name));
    Draft::table(kept.map(|(name, value)| (name, value.clone())).collect())
}

/// Validates a policy with one more override, and returns the first mistake.
fn validate_override(policy: &Draft, added: &Draft) -> Result<(), String> {
    let mut policy = policy.clone();
    list_mut(&mut policy, "override").push(added.clone());
    let file = Draft::table(vec![("policy", Draft::list(vec![policy]))]);
    let mistakes = PolicySet::from_draft(&file).err().unwrap_or_default();
    let Some(first) = mistakes.first() else { return Ok(()) };
    let (_, field) = first.location.rsplit_once(", field ").unwrap_or_default();
    Err(format!("{}: {}", sanitize(field), first.message))
}

/// The attribute that names the clients of a policy.
fn client_attribute(policy: &Policy) -> Option<&str> {
    Some(policy.key.first()?.first()?)
}

/// The clients that an override in the document names by themselves, each with its location.
fn overridden_clients<'a>(
    policy: &'a Policy,
    written: &Draft,
    document: &str,
) -> HashMap<&'a str, String> {
    let mut locations = HashMap::new();
    for (one, written) in policy.overrides.iter().zip(elements(written, "override")) {
        let [condition] = &one.matches[..] else { continue };
        if condition.negated || Some(&*condition.attribute) != client_attribute(policy) {
            continue;
        }
        for pattern in &condition.patterns {
            if let ValuePattern::Glob(glob) = pattern {
                let location = format!("the override at {document}:{}", written.at.line);
                locations.extend(glob.literal().map(|client| (client, location)));
            }
        }
    }
    locations
}

/// The override that a row means; `None` if the row changes nothing.
fn override_of(row: &ClientRow, policy: &Policy) -> Result<Option<Draft>, String> {
    let attribute =
        client_attribute(policy).ok_or("the policy has `key = []`, so it has no clients")?;
    let mut quantities = match &row.tier {
        Some(tier) => quantities_of_tier(policy, tier)?,
        None => BTreeMap::new(),
    };
    let own: Map<String, Value> =
        serde_json::from_str(row.quantities.as_deref().unwrap_or("{}"))
            .map_err(|_| r#"`quantities` must be an object such as {"hourly": 5000}, or NULL"#)?;
    quantities.extend(own.iter().map(|(limit, quantity)| {
        let value = match quantity {
            Value::String(word) => DraftValue::Text(word.as_str().into()),
            Value::Number(number) => DraftValue::Integer(number.as_u64()),
            _ => DraftValue::Unusable("neither a number nor \"unlimited\""),
        };
        (limit.as_str(), value)
    }));
    if quantities.is_empty() {
        return Ok(None);
    }
    // A client is a name, and never a pattern or a network: a customer may have chosen it.
    let mut literal = String::new();
    for character in row.client.chars() {
        literal.extend(matches!(character, '\\' | '*' | '?' | '/').then_some('\\'));
        literal.push(character);
    }
    if literal.len() > GLOB_BYTES_MAX {
        return Err(format!("the name is too long: it may have {GLOB_BYTES_MAX} bytes"));
    }
    let matches = Draft::table(vec![(attribute, Draft::text(literal))]);
    let quantities = quantities.into_iter().map(|(limit, value)| (limit, Draft::from(value)));
    Ok(Some(Draft::table(vec![
        ("match", matches),
        ("quantity", Draft::table(quantities.collect())),
    ])))
}

/// The quantity of every limit in a tier. All are named, so that the request's own `tier` changes none.
fn quantities_of_tier<'a>(
    policy: &'a Policy,
    name: &str,
) -> Result<BTreeMap<&'a str, DraftValue>, String> {
    let Some(tier) = policy.tier(&[("tier", name)]) else {
        let name = sanitize(name);
        return Err(format!(
            "the policy has no [policy.tier.{name}]: add it, or write NULL for the policy's own quantities"
        ));
    };
    let quantity = |index| match tier.quantities.of(index) {
        Some(Adjustment::Unlimited) => DraftValue::Text("unlimited".into()),
        Some(Adjustment::Quantity(own)) => {
            DraftValue::Integer(Some(policy.limit(own as usize).quantity))
        }
        None => DraftValue::Integer(Some(policy.limits[index].quantity)),
    };
    Ok(policy
        .limits
        .iter()
        .enumerate()
        .map(|(index, limit)| (&*limit.name, quantity(index)))
        .collect())
}

/// A list in a table of a valid draft. It is added if it is missing.
fn list_mut<'a>(table: &'a mut Draft, name: &str) -> &'a mut Vec<Draft> {
    let DraftValue::Table(fields) = &mut table.value else { unreachable!("the draft is valid") };
    let empty = || (table.at, Draft { at: table.at, value: DraftValue::List(Vec::new()) });
    match &mut fields.entry(name.into()).or_insert_with(empty).1.value {
        DraftValue::List(elements) => elements,
        _ => unreachable!("the draft is valid"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policies::{PolicyDocument, PolicyTexts};

    const POLICIES: &str = "[[policy]]\nname = 'api'\nkey = ['tenant', 'ip']\n\
        limit = [{ name = 'hourly', quantity = 10, window = '1h' }, { name = 'daily', quantity = 100, window = '1d' }]\n\
        tier.premium.quantity.hourly = 50\ntier.huge.quantity.daily = 'unlimited'\n\
        [[policy.override]]\nmatch = { tenant = 'blocked' }\nquantity = { hourly = 0 }\n";

    /// Validates rows of policy, client, tier and quantities. An empty text is NULL.
    fn validate(rows: &[[&str; 4]]) -> (PolicySet, IgnoredRows) {
        let rows: Vec<_> = rows.iter().map(|row| row.map(str::to_owned)).collect();
        let documents = vec![PolicyDocument { name: "p.toml".into(), text: POLICIES.into() }];
        PolicyTexts::from(documents).with_rows("t", &rows).validate_rows().unwrap()
    }

    #[test]
    fn a_row_gives_its_client_a_tier_and_quantities() {
        let (set, ignored) = validate(&[
            ["api", "a", "premium", ""],
            ["api", "b", "premium", r#"{"daily": 7}"#],
            ["api", "*", "", r#"{"hourly": "unlimited"}"#],
            ["api", "d", "", ""],
            ["api", "0.0.0.0/0", "premium", ""],
            ["api", "10.0.0.1/8", "premium", ""],
        ]);
        assert_eq!(ignored.count, 0, "{ignored}");
        let policy = &set.policies[0];
        let quantities = |tenant, tier| {
            let locations = policy.limits_for(&[("tenant", tenant), ("tier", tier)]);
            locations.map(|location| policy.limit(location).quantity).collect::<Vec<_>>()
        };
        assert_eq!(quantities("a", "huge"), [50, 100]);
        assert_eq!(quantities("b", ""), [50, 7]);
        assert_eq!(quantities("*", ""), [100]);
        assert_eq!(quantities("d", ""), [10, 100]);
        assert_eq!(quantities("10.1.2.3", ""), [10, 100], "a name is no network");
        assert_eq!(quantities("0.0.0.0/0", ""), [50, 100]);
        assert_eq!(quantities("10.0.0.1/8", ""), [50, 100]);
    }

    #[test]
    fn a_wrong_row_is_named_and_harms_no_other() {
        let long = "x".repeat(GLOB_BYTES_MAX + 1);
        let (first, last) = (["api", "first", "premium", ""], ["api", "last", "premium", ""]);
        let (without, _) = validate(&[first, last]);
        for (row, expected) in [
            (["shop", "a", "", ""], "policy \"shop\", client \"a\": there is no such policy"),
            (["api", "blocked", "premium", ""], "client \"blocked\": the override at p.toml:7 has"),
            (["api", "first", "", ""], "client \"first\": another row has"),
            (["api", "sk_live_0123456789", "gold", ""], "client \"sk_l…6789\": the policy has no"),
            (["api", "a", "", "[1]"], "client \"a\": `quantities` must be an object"),
            (["api", "a", "", r#"{"hourly": -1}"#], "client \"a\": \"hourly\": "),
            (["api", "a", "", r#"{"hourli": 1}"#], "client \"a\": \"hourli\": is no limit"),
            (["api", &*long, "premium", ""], "the name is too long"),
        ] {
            let (set, ignored) = validate(&[first, row, last]);
            let report = ignored.to_string();
            assert!(
                report.contains("1 in all:\ntable t, ") && report.contains(expected),
                "{report}"
            );
            assert_eq!(set.hash, without.hash, "{report}");
        }
    }

    #[test]
    fn any_number_of_wrong_rows_is_counted() {
        let names: Vec<_> = (0..300).map(|n| n.to_string()).collect();
        let rows: Vec<_> =
            names.iter().map(|name| ["api", name.as_str(), "", r#"{"x": 1}"#]).collect();
        let (_, ignored) = validate(&rows);
        assert_eq!((ignored.count, ignored.listed.len()), (300, LISTED_MAX));
    }
}
