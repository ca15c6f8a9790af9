//! Random valid policies, rows and descriptors. They use few names, so limits change their shape under one name.
//!
//! Each text has a *probe*: an ordinary limit whose quantity shows which version is in force.

use std::{fmt::Write as _, iter::repeat_with};

use serde_json::{Map, Value, json};
use tidegate_core::{
    policy::{Algorithm, PolicySet, TimeUnit},
    time::{CalendarUnit, Zone},
};

use super::dice::Dice;

/// The quantity of a probe, less its version.
pub(super) const PROBE_QUANTITY: u64 = 1_000_000;
/// The callers of all requests.
pub(super) const USERS: [&str; 4] = ["ann", "bob", "", "é'\\\"\n*\u{10ffff}"];
/// Envoy's domains. Each is named after its consistency or scope.
pub(super) const DOMAINS: [&str; 3] = ["region", "eventual", "strict"];

const LENGTHS: [&str; 9] =
    ["1ms", "2ms", "7ms", "999ms", "1s", "1m", "1h", "34559999999ms", "400d"];
const ODD_ZONES: [&str; 5] =
    ["Pacific/Kiritimati", "Etc/GMT+12", "Australia/Lord_Howe", "Africa/Casablanca", "Asia/Gaza"];
const PERCENTAGES: [&str; 4] = ["0.0001%", "2%", "99.9999%", "100%"];

/// Lines of TOML.
#[derive(Default)]
struct Lines(String);

impl Lines {
    /// Adds a field. Numbers, texts and lists in JSON are TOML too.
    fn set(&mut self, name: &str, value: impl Into<Value>) {
        _ = writeln!(self.0, "{name} = {}", value.into());
    }

    /// Adds a field with one of these values, once in so many times.
    fn maybe(
        &mut self,
        dice: &mut Dice,
        times: usize,
        name: &str,
        values: &[impl Into<Value> + Clone],
    ) {
        if dice.one_in(times) {
            self.set(name, dice.pick(values));
        }
    }
}

/// A policy file, whose first policy is the probe. The `label` of its limit `clock` is the cluster time in ms.
pub(super) fn policies(dice: &mut Dice, version: u64) -> String {
    let mut text = format!(
        "[[policy]]\nname = 'probe'\nmatch.probe = '*'\nkey = ['probe']\nlimit = [\n\
         {{ name = 'clock', quantity = 1_000_000, window = '1ms', scope = 'region' }},\n\
         {{ name = 'count', quantity = {}, window = '400d' }}]\n",
        PROBE_QUANTITY + version
    );
    let longest = "z".repeat(64);
    let names = ["x", "y", &longest];
    for name in ["a", "b", "c", "d"] {
        let mut policy = head(dice, name);
        let limits = &names[..=dice.below(3)];
        for name in limits {
            extend(&mut policy, || limit(dice, name));
        }
        for _ in 0..dice.below(4) {
            extend(&mut policy, || adjustment(dice, limits));
        }
        text += &policy;
    }
    text
}

/// Appends the first of these parts that leaves the policy valid.
fn extend(policy: &mut String, part: impl FnMut() -> String) {
    let mut longer = repeat_with(part).take(1_000).map(|part| format!("{policy}{part}"));
    *policy = longer.find(|text| PolicySet::parse(text).is_ok()).expect("some parts are valid");
}

fn head(dice: &mut Dice, name: &str) -> String {
    let mut lines =
        Lines(format!("[[policy]]\nname = '{name}'\nmatch.app.in = ['{name}', 'all']\n"));
    let keys = [json!(["user"]), json!(["user", "ip"]), json!([["user", "route"]]), json!([])];
    lines.set("key", dice.pick(&keys));
    lines.maybe(dice, 8, "match.route", &["/**", "**?**?**", "/a/*"]);
    lines.maybe(dice, 8, "match.ip.not", &["::/0", "255.255.255.255/32"]);
    if !dice.one_in(4) {
        lines.set("show", dice.pick(&[json!(["user"]), json!(["route", "user", "date"])]));
    }
    lines.maybe(dice, 3, "on_store_failure", &["open", "closed"]);
    lines.maybe(dice, 8, "shadow", &[true]);
    lines.maybe(dice, 4, "reserve_max", &PERCENTAGES);
    lines.maybe(dice, 4, "request_limits", &[true]);
    lines.0
}

/// A limit, which may be invalid.
fn limit(dice: &mut Dice, name: &str) -> String {
    let mut lines = Lines(format!("[[policy.limit]]\nname = '{name}'\n"));
    let algorithm = if dice.one_in(4) { "fixed-window" } else { dice.pick(&Algorithm::NAMES) };
    let is_list = matches!(algorithm, "sliding-log" | "concurrency");
    let quantity = if is_list { dice.count().min(1_000) } else { dice.count() };
    lines.set("algorithm", algorithm);
    lines.set("quantity", quantity);
    if algorithm == "fixed-window" && dice.one_in(2) {
        lines.set("window", dice.pick(&CalendarUnit::ALL).as_str());
        let zones = [dice.pick(&ODD_ZONES), dice.pick(Zone::names())];
        lines.set("time_zone", dice.pick(&zones));
        lines.maybe(dice, 2, "anchor", &["date"]);
    } else {
        lines.set("window", dice.pick(&LENGTHS));
    }
    if algorithm.ends_with("bucket") && !dice.one_in(3) {
        lines.set("burst", dice.around(quantity));
    }
    let consistency = if algorithm == "fixed-window" && dice.one_in(2) {
        "strict"
    } else {
        dice.pick(&["", "eventual", "eventual"])
    };
    if is_list || consistency.is_empty() {
        lines.set("scope", "region");
        lines.maybe(dice, if algorithm == "leaky-bucket" { 2 } else { 100 }, "shaper", &[true]);
    } else {
        lines.set("consistency", consistency);
        if consistency == "strict" {
            lines.maybe(dice, 4, "wait", &["0s", "1ms", "50ms"]);
        }
    }
    lines.maybe(dice, 6, "unit", &["tokens"]);
    lines.maybe(dice, 6, "ban", &["1s", "400d"]);
    lines.maybe(dice, 4, "notify", &[json!(PERCENTAGES)]);
    lines.0
}

/// A tier or an override, which may be invalid.
fn adjustment(dice: &mut Dice, limits: &[&str]) -> String {
    let mut lines = Lines::default();
    if dice.one_in(2) {
        lines.0 = format!("[policy.tier.{}]\n", dice.pick(&["gold", "free"]));
    } else {
        lines.0 = "[[policy.override]]\n".into();
        lines.set("match.user", dice.pick(&["ann", "b*", ""]));
        lines.maybe(dice, 3, "until", &["0001-01-01T00:00:00+23:59", "9999-12-31T23:59:59Z"]);
    }
    lines.set(&format!("quantity.{}", dice.pick(limits)), quantity(dice));
    lines.0
}

/// The quantity of a tier, an override or a row.
fn quantity(dice: &mut Dice) -> Value {
    if dice.one_in(5) { "unlimited".into() } else { dice.count().into() }
}

/// SQL that replaces all rows. The table accepts each of them, and the node ignores some.
pub(super) fn rows(dice: &mut Dice, set: &PolicySet, version: u64) -> String {
    const ENDS: [&str; 5] =
        ["infinity", "-infinity", "4713-01-01 BC", "294276-12-31", "2106-02-08"];
    const ANCHORS: [&str; 4] = ["2024-02-29", "0001-01-31", "4713-12-31 BC", "5874897-12-31"];
    const ODD: [&str; 5] =
        ["{}", "null", "[[]]", r#"{"x": 1e400}"#, r#"{"x": 18446744073709551615}"#];
    let text = |text: &str| format!("$${text}$$");
    let mut sql = format!(
        "DELETE FROM rate_limits; INSERT INTO rate_limits VALUES \
         ('probe', 'row', NULL, '{{\"count\": {}}}', NULL, NULL)",
        PROBE_QUANTITY - version
    );
    for (policy, user) in set.policies[1..].iter().flat_map(|one| USERS.map(|user| (one, user))) {
        let tier = policy.tiers.first().map_or("NULL".into(), |tier| text(&tier.name));
        let own = json!({ &*dice.pick(&policy.limits).name: quantity(dice) }).to_string();
        let quantities = text(if dice.one_in(8) { dice.pick(&ODD) } else { &own });
        let columns = [tier, quantities, text(dice.pick(&ENDS)), text(dice.pick(&ANCHORS))];
        let columns = columns.map(|value| if dice.one_in(3) { "NULL".into() } else { value });
        _ = write!(sql, ", ('{}', {}, {})", policy.name, text(user), columns.join(", "));
    }
    sql
}

/// A file of descriptors. JSON is YAML too.
pub(super) fn descriptors(dice: &mut Dice, domain: &str, version: u64) -> String {
    let mut all = level(dice, 2);
    let probe = json!({ "unit": "year", "requests_per_unit": PROBE_QUANTITY + version });
    all.push(json!({ "key": "probe", "rate_limit": probe }));
    json!({ "domain": domain, "descriptors": all }).to_string()
}

/// The descriptors of one level, with `depth` levels in all.
fn level(dice: &mut Dice, depth: u32) -> Vec<Value> {
    let entries = [("user", ""), ("user", "ann"), ("user", "*o*"), ("app", "*"), ("app", "é*")];
    let descriptor = |(key, value): (&str, &str)| {
        let unit = dice.pick(&TimeUnit::ALL).as_str();
        let mut limit = match dice.below(8) {
            0 => json!({ "unlimited": true }),
            _ => json!({ "unit": unit, "requests_per_unit": dice.narrow() }),
        };
        limit["name"] = key.into();
        if key == "app" && dice.one_in(4) {
            limit["replaces"] = json!([{ "name": "user" }]);
        }
        let flags = ["shadow_mode", "quota_mode", "detailed_metric", "value_to_metric"];
        let flags = flags.into_iter().chain(value.contains('*').then_some("share_threshold"));
        let flags: Map<String, Value> =
            flags.map(|flag| (flag.into(), dice.one_in(4).into())).collect();
        let mut one = Value::from(flags);
        (one["key"], one["value"], one["rate_limit"]) = (key.into(), value.into(), limit);
        if depth > 1 {
            one["descriptors"] = level(dice, depth - 1).into();
        }
        one
    };
    entries.map(descriptor).into()
}
