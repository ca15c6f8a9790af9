use serde_json::{Value, json};
use tidegate_core::{
    ids::Secret,
    policy::PolicySet,
    time::{Anchor, ClusterTime},
};

use super::{row::choose_limit, *};
use crate::fleet::usage::queries::export::id_fingerprint;

const POLICIES: &str = r#"
[[policy]]
name = "plan"
key = [["api_key"], ["customer"]]
labels = ["customer"]
limit = [
    { name = "billing", quota = 100, window = "month", anchor = "since" },
    { name = "yearly", quota = 100, window = "year", anchor = "since" },
    { name = "daily", id = "old", quota = 100, window = "day", scope = "region" },
]
tier.pro.quota = { billing = 1_000 }
"#;
const SECRET: Secret = Secret([1; 16]);
const ID: &str = "000102030405060708090a0b0c0d0e0f";
/// 2027-03-10T00:00:00Z.
const NOW: ClusterTime = ClusterTime(1_804_636_800_000_000);

/// Returns how the caller was matched, its anchor, and whether its window has ended.
fn resolve(limit: &str, row: Value) -> Result<(MatchedBy, Option<Anchor>, bool), String> {
    let policies = PolicySet::parse(POLICIES).unwrap();
    let (policy, limit) =
        choose_limit(&policies, LimitChoice { policy: None, limit: Some(limit) }).unwrap();
    let resolver = Resolver {
        policies: &policies,
        policy,
        limit,
        regions: &["eu".into()],
        directory: None,
        secret: SECRET,
        now: NOW,
    };

    let row = serde_json::from_value(row).unwrap();
    let target = resolver.resolve(&row).map_err(|error| error.to_string())?;
    Ok((target.matched_by, target.record.anchor, target.has_ended))
}

fn exported(labels: &Value, start: &str, end: Option<&str>) -> Value {
    let time = |day| format!("2027-{day}T00:00:00Z");
    let policies = PolicySet::parse(POLICIES).unwrap();
    json!({
        "id": ID,
        "labels": labels,
        "used": 1,
        "window_start": time(start),
        "window_end": end.map(time),
        "fingerprint": id_fingerprint(&SECRET, &policies.policies[0]),
    })
}

#[test]
fn infers_the_billing_date_from_the_window() {
    for (start, end, anchor, has_ended) in [
        ("02-28", Some("03-30"), Anchor::new(1, 30), false),
        ("02-05", Some("03-05"), Anchor::new(1, 5), true),
        ("03-01", Some("04-01"), Anchor::new(1, 1), false),
        ("01-31", Some("02-28"), Anchor::new(1, 31), true),
    ] {
        let resolved = resolve("billing", exported(&Value::Null, start, end));
        assert_eq!(resolved, Ok((MatchedBy::Id, anchor, has_ended)), "{start}");
    }
}

#[test]
fn does_not_guess_between_28_and_29_february() {
    let anchor = |labels| {
        let mut row = exported(&labels, "02-28", Some("02-28"));
        row["window_start"] = json!("2026-02-28T00:00:00Z");
        resolve("yearly", row).map(|(_, anchor, _)| anchor)
    };

    assert!(anchor(Value::Null).unwrap_err().contains("add the billing date"));
    assert_eq!(anchor(json!({ "since": "2024-02-28" })), Ok(Anchor::new(2, 28)));
    assert_eq!(anchor(json!({ "since": "2024-02-29" })), Ok(Anchor::new(2, 29)));
}

#[test]
fn rehashes_only_labels_that_determine_the_key() {
    let mut row = exported(&json!({ "api_key": "k" }), "03-10", Some("03-11"));
    assert!(resolve("old", row.clone()).unwrap_err().contains("no longer agree with its `id`"));
    row["fingerprint"] = json!("of another cluster");
    assert_eq!(resolve("old", row).unwrap().0, MatchedBy::Rehashed);

    for (labels, expected) in [
        (json!({ "api_key": "k".repeat(256) }), MatchedBy::Id),
        (json!({ "customer": "acme" }), MatchedBy::Id),
    ] {
        assert_eq!(resolve("old", exported(&labels, "03-10", Some("03-11"))).unwrap().0, expected);
    }
}

#[test]
fn rejects_rows_that_would_be_misattributed() {
    for (limit, row, expected) in [
        ("daily", exported(&Value::Null, "03-01", Some("04-01")), "not a window of"),
        ("daily", exported(&Value::Null, "03-11", Some("03-12")), "has not started"),
        ("billing", exported(&Value::Null, "03-01", None), "billing day is unknown"),
        ("billing", exported(&Value::Null, "03-20", Some("04-20")), "has not started"),
        ("daily", json!({ "used": 1, "attributes": { "api_key": "k" }, "credit": 5 }), "add up"),
        (
            "daily",
            json!({ "used": 1, "attributes": { "api_key": "k" }, "credits": { "us/1f": 5 } }),
            "regions that exist",
        ),
        ("daily", json!({ "used": 1 }), "names no caller"),
        (
            "daily",
            json!({ "id": ID, "used": 1, "window_start": "2027-03-10T00:00:00Z" }),
            "cannot be verified",
        ),
        (
            "daily",
            json!({ "used": 1, "attributes": { "api_key": "k", "teir": "pro" } }),
            "column `teir`",
        ),
        (
            "daily",
            json!({ "used": 1, "attributes": { "api_key": "k", "tier": "Pro" } }),
            "change it to `pro`",
        ),
        (
            "daily",
            json!({ "used": 1, "attributes": { "api_key": "k ", "tier": "free" } }),
            "whitespace",
        ),
        ("daily", json!({ "used": 1, "regions": { "us": 1 } }), "no region `us`"),
        ("billing", json!({ "used": 1, "attributes": { "api_key": "k" } }), "billing date"),
        ("billing", json!({ "used": 1, "policy": "plan", "limit": "old" }), "exported from"),
    ] {
        let error = resolve(limit, row).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}
