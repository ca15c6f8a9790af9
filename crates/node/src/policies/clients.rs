//! Rows of a database that give single clients a tier or quantities. Each row becomes an override of its policy.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tidegate_core::policy::{
    Adjustment, Draft, DraftValue, Policy, PolicyError, PolicySet, TextPosition, ValuePattern,
};

use super::texts::elements;
use crate::sanitize::sanitize;

/// The most rows of a table: as many as a policy may have overrides.
pub(super) const ROWS_MAX: usize = 100_000;
/// The most wrong rows that an error lists.
const MISTAKES_MAX: usize = 100;
/// The validator reports a mistake by its line. Rows get lines from here on, which no document has.
const FIRST_ROW_LINE: usize = 1 << 30;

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

impl ClientTable {
    /// A mistake for each row whose policy does not exist.
    pub(super) fn without_policy(&self, set: &PolicySet) -> Vec<String> {
        let orphans = self.rows.iter().filter(|row| set.named(&row.policy).is_none());
        orphans.take(MISTAKES_MAX).map(|row| self.mistake(row, "there is no such policy")).collect()
    }

    fn mistake(&self, row: &ClientRow, message: &str) -> String {
        let (policy, client) = (sanitize(&row.policy), abridged(&row.client));
        format!("table {}, policy \"{policy}\", client \"{client}\": {message}", self.name)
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

/// Adds the table's rows to `draft`, after the overrides of their policies, and validates it again. `set` has the
/// policies of the draft, and `document` is its name.
pub(super) fn add(
    table: &ClientTable,
    set: &PolicySet,
    draft: &mut Draft,
    document: &str,
) -> Result<PolicySet, Vec<String>> {
    let mut mistakes = Vec::new();
    for (policy, written) in set.policies.iter().zip(list_mut(draft, "policy")) {
        let mut places = overridden_clients(policy, written, document);
        let rows = table.rows.iter().enumerate().filter(|(_, row)| *row.policy == *policy.name);
        for (index, row) in rows {
            let at = TextPosition { line: FIRST_ROW_LINE + index, column: 0 };
            let found = match places.insert(&row.client, "another row".into()) {
                Some(other) => Err(format!("{other} has this client already: remove one of them")),
                None => override_of(row, policy, at),
            };
            match found {
                Ok(found) => list_mut(written, "override").extend(found),
                Err(message) => mistakes.push(table.mistake(row, &message)),
            }
        }
    }
    let of_row = |mistake: &PolicyError| match mistake.line.checked_sub(FIRST_ROW_LINE) {
        Some(index) => {
            let (_, field) = mistake.place.rsplit_once(", field ").unwrap_or_default();
            table.mistake(&table.rows[index], &format!("{field}: {}", mistake.message))
        }
        None => mistake.in_source(document),
    };
    match PolicySet::from_draft(draft) {
        Ok(set) if mistakes.is_empty() => return Ok(set),
        found => mistakes.extend(found.err().iter().flatten().map(of_row)),
    }
    mistakes.truncate(MISTAKES_MAX);
    Err(mistakes)
}

/// The attribute that names the clients of a policy.
fn client_attribute(policy: &Policy) -> Option<&str> {
    Some(policy.key.first()?.first()?)
}

/// The clients that an override in the document names by themselves, each with its place.
fn overridden_clients<'a>(
    policy: &'a Policy,
    written: &Draft,
    document: &str,
) -> HashMap<&'a str, String> {
    let mut places = HashMap::new();
    for (one, written) in policy.overrides.iter().zip(elements(written, "override")) {
        let [condition] = &one.matches[..] else { continue };
        if condition.negated || Some(&*condition.attribute) != client_attribute(policy) {
            continue;
        }
        for pattern in &condition.patterns {
            if let ValuePattern::Glob(glob) = pattern {
                let place = format!("the override at {document}:{}", written.at.line);
                places.extend(glob.literal().map(|client| (client, place)));
            }
        }
    }
    places
}

/// The override that a row means; `None` if the row changes nothing.
fn override_of(
    row: &ClientRow,
    policy: &Policy,
    at: TextPosition,
) -> Result<Option<Draft>, String> {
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
    let table = |fields: Vec<(&str, DraftValue)>| {
        let placed = fields.into_iter().map(|(name, value)| (name, Draft { at, value }));
        Draft::table(placed.collect()).value
    };
    // A client is a name, and never a pattern: a customer may have chosen it.
    let literal = row.client.replace('\\', "\\\\").replace('*', "\\*").replace('?', "\\?");
    let matches = table(vec![(attribute, DraftValue::Text(literal.into()))]);
    let quantities = table(quantities.into_iter().collect());
    Ok(Some(Draft { at, value: table(vec![("match", matches), ("quantity", quantities)]) }))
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
    let quantity = |place| match tier.quantities.of(place) {
        Some(Adjustment::Unlimited) => DraftValue::Text("unlimited".into()),
        Some(Adjustment::Quantity(own)) => {
            DraftValue::Integer(Some(policy.limit(own as usize).quantity))
        }
        None => DraftValue::Integer(Some(policy.limits[place].quantity)),
    };
    Ok(policy
        .limits
        .iter()
        .enumerate()
        .map(|(place, limit)| (&*limit.name, quantity(place)))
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
    fn validate(rows: &[[&str; 4]]) -> Result<PolicySet, String> {
        let rows: Vec<_> = rows.iter().map(|row| row.map(str::to_owned)).collect();
        let documents = vec![PolicyDocument { name: "p.toml".into(), text: POLICIES.into() }];
        PolicyTexts::from(documents).with_rows("t", &rows).validate()
    }

    #[test]
    fn a_row_gives_its_client_a_tier_and_quantities() {
        let set = validate(&[
            ["api", "a", "premium", ""],
            ["api", "b", "premium", r#"{"daily": 7}"#],
            ["api", "*", "", r#"{"hourly": "unlimited"}"#],
            ["api", "d", "", ""],
        ]);
        let policy = &set.unwrap().policies[0];
        let quantities = |tenant, tier| {
            let places = policy.limits_for(&[("tenant", tenant), ("tier", tier)]);
            places.map(|place| policy.limit(place).quantity).collect::<Vec<_>>()
        };
        assert_eq!(quantities("a", "huge"), [50, 100]);
        assert_eq!(quantities("b", ""), [50, 7]);
        assert_eq!(quantities("*", ""), [100]);
        assert_eq!(quantities("d", ""), [10, 100]);
    }

    #[test]
    fn a_wrong_row_is_named() {
        for (row, expected) in [
            (["shop", "a", "", ""], "policy \"shop\", client \"a\": there is no such policy"),
            (["api", "blocked", "premium", ""], "client \"blocked\": the override at p.toml:7 has"),
            (["api", "first", "", ""], "client \"first\": another row has"),
            (["api", "sk_live_0123456789", "gold", ""], "client \"sk_l…6789\": the policy has no"),
            (["api", "a", "", "[1]"], "client \"a\": `quantities` must be an object"),
            (["api", "a", "", r#"{"hourly": -1}"#], "client \"a\": \"hourly\": "),
            (["api", "a", "", r#"{"hourli": 1}"#], "client \"a\": \"hourli\": is no limit"),
        ] {
            let error = validate(&[["api", "first", "premium", ""], row]).unwrap_err();
            assert!(error.starts_with("table t, ") && error.contains(expected), "{error}");
        }
    }
}
