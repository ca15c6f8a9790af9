//! Random valid policies, rows and descriptors. Names are reused, so a limit's definition changes under the same name.
//!
//! Each source includes a *probe*: an ordinary limit whose quota identifies the active version.

use std::{fmt::Write as _, iter::repeat_with};

use serde_json::{Map, Value, json};
use tidegate_core::{
    policy::{Algorithm, PolicySet, TimeUnit},
    time::{CalendarUnit, Zone},
};

use super::rng::FuzzRng;

/// The probe's base quota, offset by the version number.
pub(super) const PROBE_QUOTA: u64 = 1_000_000;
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
    /// Adds a field. JSON numbers, strings and arrays are also valid TOML.
    fn set(&mut self, name: &str, value: impl Into<Value>) {
        _ = writeln!(self.0, "{name} = {}", value.into());
    }

    /// With probability `1 / times`, adds a field set to one of `values`.
    fn maybe(
        &mut self,
        rng: &mut FuzzRng,
        times: usize,
        name: &str,
        values: &[impl Into<Value> + Clone],
    ) {
        if rng.one_in(times) {
            self.set(name, rng.pick(values));
        }
    }
}

/// A policy file, whose first policy is the probe. The `window_id` of its limit `clock` is the cluster time in ms.
pub(super) fn policies(rng: &mut FuzzRng, version: u64) -> String {
    let mut text = format!(
        "[[policy]]\nname = 'probe'\nmatch.probe = '*'\nkey = ['probe']\nlimit = [\n\
         {{ name = 'clock', quota = 1_000_000, window = '1ms', scope = 'region' }},\n\
         {{ name = 'count', quota = {}, window = '400d' }}]\n",
        PROBE_QUOTA + version
    );
    let longest = "z".repeat(64);
    let names = ["x", "y", &longest];
    for name in ["a", "b", "c", "d"] {
        let mut policy = head(rng, name);
        let limits = &names[..=rng.below(3)];
        for name in limits {
            extend(&mut policy, || limit(rng, name));
        }
        for _ in 0..rng.below(4) {
            extend(&mut policy, || adjustment(rng, limits));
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

fn head(rng: &mut FuzzRng, name: &str) -> String {
    let mut lines =
        Lines(format!("[[policy]]\nname = '{name}'\nmatch.app.in = ['{name}', 'all']\n"));
    let keys = [json!(["user"]), json!(["user", "ip"]), json!([["user", "route"]]), json!([])];
    lines.set("key", rng.pick(&keys));
    lines.maybe(rng, 8, "match.route", &["/**", "**?**?**", "/a/*"]);
    lines.maybe(rng, 8, "match.ip.not", &["::/0", "255.255.255.255/32"]);
    if !rng.one_in(4) {
        lines.set("labels", rng.pick(&[json!(["user"]), json!(["route", "user", "date"])]));
    }
    lines.maybe(rng, 3, "on_store_failure", &["open", "closed"]);
    lines.maybe(rng, 8, "shadow", &[true]);
    lines.maybe(rng, 4, "max_reserve", &PERCENTAGES);
    lines.maybe(rng, 4, "request_limits", &[true]);
    lines.0
}

/// A limit, which may be invalid.
fn limit(rng: &mut FuzzRng, name: &str) -> String {
    let mut lines = Lines(format!("[[policy.limit]]\nname = '{name}'\n"));
    let algorithm = if rng.one_in(4) { "fixed-window" } else { rng.pick(&Algorithm::NAMES) };
    let is_list = matches!(algorithm, "sliding-log" | "concurrency");
    let quota = if is_list { rng.count().min(1_000) } else { rng.count() };
    lines.set("algorithm", algorithm);
    lines.set("quota", quota);
    if algorithm == "fixed-window" && rng.one_in(2) {
        lines.set("window", rng.pick(&CalendarUnit::ALL).as_str());
        let zones = [rng.pick(&ODD_ZONES), rng.pick(Zone::names())];
        lines.set("time_zone", rng.pick(&zones));
        lines.maybe(rng, 2, "anchor", &["date"]);
    } else {
        lines.set("window", rng.pick(&LENGTHS));
    }
    if algorithm.ends_with("bucket") && !rng.one_in(3) {
        lines.set("burst", rng.around(quota));
    }
    let consistency = if algorithm == "fixed-window" && rng.one_in(2) {
        "strict"
    } else {
        rng.pick(&["", "eventual", "eventual"])
    };
    if is_list || consistency.is_empty() {
        lines.set("scope", "region");
        lines.maybe(rng, if algorithm == "leaky-bucket" { 2 } else { 100 }, "shaper", &[true]);
    } else {
        lines.set("consistency", consistency);
        if consistency == "strict" {
            lines.maybe(rng, 4, "wait", &["0s", "1ms", "50ms"]);
        }
    }
    lines.maybe(rng, 6, "unit", &["tokens"]);
    lines.maybe(rng, 6, "ban", &["1s", "400d"]);
    lines.maybe(rng, 4, "notify", &[json!(PERCENTAGES)]);
    lines.0
}

/// A tier or an override, which may be invalid.
fn adjustment(rng: &mut FuzzRng, limits: &[&str]) -> String {
    let mut lines = Lines::default();
    if rng.one_in(2) {
        lines.0 = format!("[policy.tier.{}]\n", rng.pick(&["gold", "free"]));
    } else {
        lines.0 = "[[policy.override]]\n".into();
        lines.set("match.user", rng.pick(&["ann", "b*", ""]));
        lines.maybe(rng, 3, "until", &["0001-01-01T00:00:00+23:59", "9999-12-31T23:59:59Z"]);
    }
    lines.set(&format!("quota.{}", rng.pick(limits)), quota(rng));
    lines.0
}

/// The quota of a tier, an override or a row.
fn quota(rng: &mut FuzzRng) -> Value {
    if rng.one_in(5) { "unlimited".into() } else { rng.count().into() }
}

/// SQL that replaces all rows. The table accepts each of them, and the node ignores some.
pub(super) fn rows(rng: &mut FuzzRng, set: &PolicySet, version: u64) -> String {
    const ENDS: [&str; 5] =
        ["infinity", "-infinity", "4713-01-01 BC", "294276-12-31", "2106-02-08"];
    const ANCHORS: [&str; 4] = ["2024-02-29", "0001-01-31", "4713-12-31 BC", "5874897-12-31"];
    const ODD: [&str; 5] =
        ["{}", "null", "[[]]", r#"{"x": 1e400}"#, r#"{"x": 18446744073709551615}"#];
    let text = |text: &str| format!("$${text}$$");
    let mut sql = format!(
        "DELETE FROM rate_limits; INSERT INTO rate_limits VALUES \
         ('probe', 'row', NULL, '{{\"count\": {}}}', NULL, NULL)",
        PROBE_QUOTA - version
    );
    for (policy, user) in set.policies[1..].iter().flat_map(|one| USERS.map(|user| (one, user))) {
        let tier = policy.tiers.first().map_or("NULL".into(), |tier| text(&tier.name));
        let own = json!({ &*rng.pick(&policy.limits).name: quota(rng) }).to_string();
        let quotas = text(if rng.one_in(8) { rng.pick(&ODD) } else { &own });
        let columns = [tier, quotas, text(rng.pick(&ENDS)), text(rng.pick(&ANCHORS))];
        let columns = columns.map(|value| if rng.one_in(3) { "NULL".into() } else { value });
        _ = write!(sql, ", ('{}', {}, {})", policy.name, text(user), columns.join(", "));
    }
    sql
}

/// Generates a descriptor file as JSON, which is valid YAML.
pub(super) fn descriptors(rng: &mut FuzzRng, domain: &str, version: u64) -> String {
    let mut all = level(rng, 2);
    let probe = json!({ "unit": "year", "requests_per_unit": PROBE_QUOTA + version });
    all.push(json!({ "key": "probe", "rate_limit": probe }));
    json!({ "domain": domain, "descriptors": all }).to_string()
}

/// Generates a descriptor tree `depth` levels deep.
fn level(rng: &mut FuzzRng, depth: u32) -> Vec<Value> {
    let entries = [("user", ""), ("user", "ann"), ("user", "*o*"), ("app", "*"), ("app", "é*")];
    let descriptor = |(key, value): (&str, &str)| {
        let unit = rng.pick(&TimeUnit::ALL).as_str();
        let mut limit = match rng.below(8) {
            0 => json!({ "unlimited": true }),
            _ => json!({ "unit": unit, "requests_per_unit": rng.narrow() }),
        };
        limit["name"] = key.into();
        if key == "app" && rng.one_in(4) {
            limit["replaces"] = json!([{ "name": "user" }]);
        }
        let flags = ["shadow_mode", "quota_mode", "detailed_metric", "value_to_metric"];
        let flags = flags.into_iter().chain(value.contains('*').then_some("share_threshold"));
        let flags: Map<String, Value> =
            flags.map(|flag| (flag.into(), rng.one_in(4).into())).collect();
        let mut one = Value::from(flags);
        (one["key"], one["value"], one["rate_limit"]) = (key.into(), value.into(), limit);
        if depth > 1 {
            one["descriptors"] = level(rng, depth - 1).into();
        }
        one
    };
    entries.map(descriptor).into()
}
