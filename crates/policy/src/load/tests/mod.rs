//! Whole policy files, good and bad.

use alloc::{
    boxed::Box,
    collections::BTreeMap,
    format,
    string::{String, ToString},
    vec,
    vec::Vec,
};

use proptest::prelude::*;

use super::*;
use crate::{
    Algorithm, Consistency, Enforcement, Limit, MAX_LIMITS, OnStoreFailure, Scope, parse_percent,
};
use tidegate_model::{
    ids::LimitId,
    time::{Micros, Window},
};

mod calendar;
mod matching;
mod plans;
mod routes;

const EXAMPLE: &str = include_str!("../../../../../config/policies.example.toml");

/// A file of one policy with one limit; `policy` and `limit` are further lines of each.
fn file(policy: &str, limit: &str) -> String {
    format!(
        "[[policy]]\nname = \"p\"\n{policy}\n[[policy.limit]]\nname = \"l\"\nquota = 1\n{limit}\n"
    )
}

/// Returns a file's errors as displayed to the user.
fn errors(text: &str) -> Vec<String> {
    let errors = PolicySet::parse(text).expect_err("the file has errors");
    errors.iter().map(PolicyError::to_string).collect()
}

/// Returns the single error caused by these extra policy and limit lines.
fn only_error(policy: &str, limit: &str) -> String {
    let mut errors = errors(&file(policy, limit));
    assert_eq!(errors.len(), 1, "{errors:?}");
    errors.remove(0)
}

fn of_policy(lines: &str) -> String {
    only_error(lines, "window = \"1s\"")
}

fn of_limit(lines: &str) -> String {
    only_error("key = []", lines)
}

#[test]
fn parses_the_policies_example() {
    let set = PolicySet::parse(EXAMPLE).expect("the example is right");
    let [policy, companion] = &set.policies[..] else { panic!("two policies") };
    assert_eq!((&*companion.name, &companion.key), ("per-address", &vec![vec![Box::from("ip")]]));
    assert_eq!(set.warnings(true), [""; 0]);
    assert_eq!(&*policy.name, "public-api");
    assert_eq!(policy.matches.len(), 1);
    assert!(policy.applies_to(&[("route", "/api/x")]) && !policy.applies_to(&[("route", "/x")]));
    assert_eq!(policy.key, ["api_key", "user", "ip"].map(|name| vec![Box::from(name)]));
    assert_eq!((policy.on_store_failure, policy.shadow), (OnStoreFailure::Degrade, false));
    let [per_second, hourly] = &policy.limits[..] else { panic!("two limits") };
    assert_eq!((&*per_second.name, per_second.quota), ("per-second", 100));
    assert_eq!(per_second.window.length(), Some(Micros::from_secs(1)));
    assert_eq!(per_second.scope, Scope::Region);
    let expected = Limit {
        name: "hourly".into(),
        quota: 1_000,
        unit: None,
        window: Window::new(Micros::from_secs(3_600)).expect("in range"),
        anchor: None,
        algorithm: Algorithm::FixedWindow,
        scope: Scope::Global,
        consistency: Consistency::Eventual,
        wait: Micros::ZERO,
        ban: None,
        explicit_id: None,
        notify: [].into(),
        billed: false,
        headers: true,
        keeps_days: false,
        free_statuses: [].into(),
        enforcement: Enforcement::Deny,
        id: LimitId::of(&["public-api", "hourly", "fixed-window", "3600000000", "global"])
            .in_policy("public-api"),
    };
    assert_eq!(hourly, &expected);
}

#[test]
fn consistency_is_part_of_the_limit_id() {
    let id = |consistency: &str| {
        let limit = format!("window = \"1h\"\nscope = \"global\"\nconsistency = {consistency}");
        PolicySet::parse(&file("key = []", &limit)).expect("right").policies[0].limits[0].id
    };
    assert_ne!(id("\"eventual\""), id("\"strict\""));
}

#[test]
fn omitted_fields_use_defaults() {
    let set = PolicySet::parse(&file("key = []", "window = \"250ms\"")).expect("right");
    let policy = &set.policies[0];
    assert_eq!(policy.on_store_failure, OnStoreFailure::Degrade);
    assert!(!policy.shadow && policy.matches.is_empty() && policy.key.is_empty());
    let limit = &policy.limits[0];
    assert_eq!((limit.algorithm, limit.scope), (Algorithm::FixedWindow, Scope::Global));
    assert_eq!(limit.window.length(), Some(Micros::from_millis(250)));
}

#[test]
fn keys_are_alternatives_of_one_or_more_attributes() {
    let text = file("key = [\"user\", [\"tenant\", \"route\"]]", "window = \"1s\"");
    let set = PolicySet::parse(&text).expect("right");
    let expected = vec![vec!["user".into()], vec!["tenant".into(), "route".into()]];
    assert_eq!(set.policies[0].key, expected);
}

#[test]
fn accepts_an_empty_list_of_policies() {
    let set = PolicySet::parse("policy = []\n").expect("right");
    assert_eq!(set, PolicySet::default());
    assert_eq!(set.hash.len(), 16);
}

#[test]
fn all_invalid_values_are_reported_at_once() {
    let text = r#"# two policies
[[policy]]
name = "public-api"
key = ["api_key"]
on_store_failure = "opened"

[[policy.limit]]
name = "burst"
quota = 0
window = "1s"

[[policy.limit]]
name = "hourly"
quota = 5000
window = "0h"
scope = "global"
consistency = "eventual"

[[policy]]
name = "public-api"
key = [[]]
[[policy.limit]]
name = "daily"
quota = 9
window = "1d"
"#;
    assert_eq!(
        errors(text),
        [
            r#"5: policy "public-api", field "on_store_failure": unknown value "opened"; did you mean "open"? expected one of "degrade", "open", "closed""#,
            r#"9: policy "public-api", limit "burst", field "quota": must be a whole number from 1 to 9007199254740991"#,
            r#"15: policy "public-api", limit "hourly", field "window": "0h" is not within "1ms" to "400d""#,
            r#"20: policy "public-api", field "name": line 3 already uses this name: names must be unique"#,
            r#"21: policy "public-api", field "key": an alternative names no attribute: write key = [] to count all requests together"#,
        ]
    );
}

#[test]
fn a_syntax_error_is_reported_alone() {
    let errors = errors("[[policy]]\nname = 1\nkey = [\n[[x\n");
    assert_eq!(errors.len(), 1, "{errors:?}");
    assert!(errors[0].contains(": not TOML: "), "{errors:?}");
    let twice = "a = 1\na = 2\n";
    assert!(self::errors(twice)[0].starts_with("2: not TOML: duplicate key"), "{twice}");
}

#[test]
fn decoding_errors_have_a_line_a_location_and_a_suggestion() {
    for (text, expected) in [
        (
            "[policy]",
            r#"1: field "policy": invalid type: map, expected a sequence: write each policy under its own [[policy]]"#,
        ),
        (
            "policy = [1]",
            "1: policy 1: invalid type: integer `1`, expected a table under [[policy]]",
        ),
        ("\n[limit]", r#"2: field "limit": unknown; expected one of "policy", "lists""#),
        (
            &file("key = []", "windw = '1h'"),
            r#"7: policy "p", limit "l", field "windw": unknown; did you mean "window"? expected one of "name", "id","#,
        ),
        (
            &file("key = []", ""),
            r#"4: policy "p", limit "l", field "window": is missing: write window = "1h""#,
        ),
        (
            &file("key = 'user'", "window = '1h'"),
            r#"3: policy "p", field "key": invalid type: string "user", expected a sequence: write key = ["#,
        ),
        (
            &file("key = []\nmatch.tier = ['a', 'b']", "window = '1h'"),
            r#"4: policy "p", field "match", field "tier": invalid type: sequence, expected a pattern"#,
        ),
    ] {
        let errors = errors(text);
        assert!(errors[0].starts_with(expected), "{errors:?}");
    }
}

#[test]
fn the_schema_has_required_fields_and_defaults() {
    let schema = json_schema();
    let limit = schema.pointer("/properties/policy/items/properties/limit/items").unwrap();
    assert_eq!(limit["required"].to_string(), r#"["name","quota","window"]"#);
    assert_eq!(limit["properties"]["algorithm"]["default"], "fixed-window");
    assert_eq!(limit["additionalProperties"], false);
    assert!(!schema.as_value().to_string().contains("null"), "TOML has no null");
}

#[test]
fn names_are_safe_for_metrics_and_headers() {
    for bad in ["", "a b", "a\\nb", "ä", &"x".repeat(65)] {
        let text = file("key = []", "window = \"1s\"").replace("\"l\"", &format!("\"{bad}\""));
        assert!(errors(&text)[0].contains("is not a name"), "{bad}");
    }
    let text =
        file("key = []", "window = \"1s\"").replace("\"l\"", &format!("\"{}\"", "x".repeat(64)));
    assert!(PolicySet::parse(&text).is_ok());
}

#[test]
fn limit_names_are_unique_per_policy() {
    let limit = "[[policy.limit]]\nname = \"l\"\nquota = 1\nwindow = \"2s\"\n";
    let text = file("key = []", "window = \"1s\"") + limit;
    assert_eq!(
        errors(&text),
        [
            r#"9: policy "p", limit "l", field "name": line 5 already uses this name: names must be unique"#
        ]
    );
    let other = format!("[[policy]]\nname = \"q\"\nkey = []\n{limit}");
    assert!(PolicySet::parse(&(file("key = []", "window = \"1s\"") + &other)).is_ok());
}

#[test]
fn unnamed_policy_is_reported_by_position() {
    assert_eq!(
        errors("[[policy]]\nkey = []\nlimit = []\n"),
        [r#"1: policy 1, field "name": is missing: write name = "my-name""#,]
    );
}

#[test]
fn policy_requires_key_and_limit() {
    assert!(of_policy("").starts_with("1: policy \"p\", field \"key\": is missing: write key = ["));
    let empty = errors("[[policy]]\nname = 'p'\nkey = []\nlimit = []");
    assert!(empty[0].starts_with(r#"4: policy "p", field "limit": is empty"#), "{empty:?}");
    let errors = errors("[[policy]]\nname = \"p\"\nkey = []\n");
    assert_eq!(
        errors,
        [r#"1: policy "p": has no limit: write at least one [[policy.limit]] below the policy"#]
    );
}

#[test]
fn attributes_and_globs_are_checked() {
    let long = "x".repeat(65);
    for (lines, message) in [
        (
            "match = 1\nkey = []",
            "3: policy \"p\", field \"match\": invalid type: integer `1`, expected a map: write match = {",
        ),
        (
            "key = []\nmatch = { route = 1 }",
            "4: policy \"p\", field \"match\", field \"route\": invalid type: integer `1`, expected a pattern",
        ),
        (
            "key = []\nmatch.route = '/\\'",
            "4: policy \"p\", field \"match\", field \"route\": the pattern ends in `\\`",
        ),
        (&format!("key = []\nmatch = {{ {long} = \"*\" }}"), "4: policy"),
        (
            "key = [\n\"a\",\n1]",
            "5: policy \"p\", field \"key\": invalid type: integer `1`, expected a string",
        ),
        ("key = [[]]", "3: policy \"p\", field \"key\": an alternative names no attribute"),
        (
            "key = [[[\"a\"]]]",
            "3: policy \"p\", field \"key\": invalid type: sequence, expected a string",
        ),
        ("key = [\"\"]", "3: policy \"p\", field \"key\": \"\" is not the name of an attribute"),
        (&format!("key = [\"{long}\"]"), "3: policy \"p\", field \"key\": \"xxx"),
        (
            "key = []\nshadow = \"yes\"",
            "4: policy \"p\", field \"shadow\": invalid type: string \"yes\", expected a boolean",
        ),
    ] {
        let error = of_policy(lines);
        assert!(error.starts_with(message), "{error}");
    }
    let glob = format!("key = []\nmatch = {{ route = \"{}\" }}", "x".repeat(513));
    assert!(of_policy(&glob).contains("513 bytes"));
    let many: Vec<_> = (0..33).map(|n| format!("\"a{n}\"")).collect();
    let many = many.join(", ");
    assert!(of_policy(&format!("key = [{many}]")).contains("more than 32 elements"));
    assert!(of_policy(&format!("key = [[{many}]]")).contains("more than 32 elements"));
    let entries = many.replace(',', " = \"*\",");
    let matches = format!("key = []\nmatch = {{ {entries} = \"*\" }}");
    assert!(of_policy(&matches).contains("more than 32 attributes"));
}

#[test]
fn every_entry_of_a_table_is_read() {
    let text = file("key = [[], [''], '']\nmatch = { a = {}, b.in = [] }", "window = \"1s\"");
    assert_eq!(errors(&text).len(), 5);
}

#[test]
fn quotas_and_windows_have_ranges() {
    let quota = |text: &str| {
        let file = file("key = []", "window = \"1s\"");
        PolicySet::parse(&file.replace("quota = 1", &format!("quota = {text}")))
    };
    for good in ["1", "9007199254740991", "5_000", "0xff"] {
        assert!(quota(good).is_ok(), "{good}");
    }
    for bad in
        ["0", "-1", "9007199254740992", "99999999999999999999999", "1.5", "\"9\"", "2026-01-01"]
    {
        assert_eq!(quota(bad).expect_err(bad).len(), 1, "{bad}");
    }
    for good in ["1ms", "400d"] {
        assert!(
            PolicySet::parse(&file("key = []", &format!("window = \"{good}\""))).is_ok(),
            "{good}"
        );
    }
    for (bad, message) in [
        ("0s", "\"0s\" is not within \"1ms\" to \"400d\""),
        ("401d", "\"401d\" is not within \"1ms\" to \"400d\""),
        ("1h30m", "\"1h30m\" is not a duration"),
        ("60", "\"60\" is not a duration"),
    ] {
        let error = of_limit(&format!("window = \"{bad}\""));
        assert!(error.starts_with("7: policy \"p\", limit \"l\", field \"window\": "), "{error}");
        assert!(error.contains(message), "{error}");
    }
}

#[test]
fn regional_only_algorithms_suggest_an_alternative() {
    for (lines, reason, instead) in [
        ("algorithm = 'sliding-log'", "every request", "sliding-window"),
        ("algorithm = 'concurrency'", "requests end before", "divide the quota"),
        ("algorithm = 'leaky-bucket'\nshaper = true", "one queue", "leave it out"),
    ] {
        let error = of_limit(&format!("window = '1s'\nscope = 'global'\n{lines}"));
        assert!(error.contains(reason) && error.contains(instead), "{error}");
    }
}

#[test]
fn a_limit_is_global_and_eventual_by_default_if_its_algorithm_can_be() {
    let global = (Scope::Global, Consistency::Eventual);
    let regional = (Scope::Region, Consistency::Eventual);
    for (lines, expected) in [
        ("", global),
        ("algorithm = 'sliding-window'", global),
        ("algorithm = 'token-bucket'", global),
        ("algorithm = 'leaky-bucket'", global),
        ("algorithm = 'leaky-bucket'\nshaper = true", regional),
        ("algorithm = 'sliding-log'", regional),
        ("algorithm = 'concurrency'", regional),
    ] {
        let policy = "[[policy]]\nname = 'p'\nkey = []\non_store_failure = 'open'";
        let text =
            format!("{policy}\n[[policy.limit]]\nname = 'l'\nquota = 1\nwindow = '1s'\n{lines}");
        let set = PolicySet::parse(&text).expect("valid");
        let limit = &set.policies[0].limits[0];
        assert_eq!((limit.scope, limit.consistency), expected, "{lines}");
    }
}

#[test]
fn only_a_global_limit_has_a_consistency() {
    let error = of_limit("window = '1s'\nconsistency = 'eventual'\nscope = 'region'");
    assert!(error.starts_with(
        "8: policy \"p\", limit \"l\", field \"consistency\": only applies to global"
    ));
    let error = of_limit("window = '1s'\nconsistency = 'eventual'\nalgorithm = 'sliding-log'");
    assert!(error.contains("a sliding-log cannot be global"), "{error}");
}

#[test]
fn strict_needs_a_fixed_window() {
    for algorithm in ["sliding-window", "token-bucket", "leaky-bucket"] {
        let error =
            of_limit(&format!("window = '1s'\nconsistency = 'strict'\nalgorithm = '{algorithm}'"));
        assert!(error.contains("fixed-window"), "{error}");
    }
}

#[test]
fn percentages_are_parsed_as_millionths() {
    for (text, millionths) in [("2%", 20_000), ("0.25%", 2_500), ("100%", 1_000_000)] {
        assert_eq!(parse_percent(text), Ok(millionths));
    }
    for text in ["2", "0%", "101%", "-1%", "1.23456%", "%", ".5%", "1e1%"] {
        assert!(parse_percent(text).is_err(), "{text}");
    }
}

#[test]
fn a_strict_limit_cannot_fail_open() {
    let text = "[[policy]]\nname = \"p\"\nkey = []\non_store_failure = \"open\"\n[[policy.limit]]\nname = \"l\"\nquota = 1\nwindow = \"1s\"\nscope = \"global\"\nconsistency = \"strict\"\n";
    let errors = PolicySet::parse(text).expect_err("open");
    assert!(errors[0].to_string().starts_with("4: policy \"p\", field \"on_store_failure\""));
    PolicySet::parse(&text.replace("\"open\"", "\"closed\"")).expect("closed is fine");
}

#[test]
fn limits_and_policies_are_bounded() {
    let limit =
        |n: usize| format!("[[policy.limit]]\nname = \"l{n}\"\nquota = 1\nwindow = \"1s\"\n");
    let policy = |n: usize| format!("[[policy]]\nname = \"p{n}\"\nkey = []\n{}", limit(0));
    let limits = |count| {
        "[[policy]]\nname = \"p\"\nkey = []\n".to_string()
            + &(0..count).map(limit).collect::<String>()
    };
    let policies = |count| (0..count).map(policy).collect::<String>();
    assert!(PolicySet::parse(&limits(MAX_LIMITS)).is_ok());
    assert!(PolicySet::parse(&policies(MAX_POLICIES)).is_ok());
    assert_eq!(
        errors(&limits(MAX_LIMITS + 2)),
        [r#"68: policy "p", limit "l16": the list has more than 16 elements"#]
    );
    assert_eq!(
        errors(&policies(MAX_POLICIES + 2)),
        [r#"7001: policy "p1000": the list has more than 1000 elements"#]
    );
    let endless = "#".repeat(MAX_FILE_BYTES + 1);
    assert_eq!(errors(&endless), ["1: the file has more than 16777216 bytes"]);
}

#[test]
fn reports_limit_id_collisions() {
    let mut names: BTreeMap<LimitId, u32> = BTreeMap::new();
    let (first, second) = (0..)
        .find_map(|n: u32| {
            let id = LimitId::of(&["p", &n.to_string(), "fixed-window", "1000000", "global"])
                .in_policy("p");
            names.insert(id, n).map(|first| (first, n))
        })
        .expect("32 bits are soon used up");
    let limit = |n| format!("[[policy.limit]]\nname = \"{n}\"\nquota = 1\nwindow = \"1s\"\n");
    let text = format!("[[policy]]\nname = \"p\"\nkey = []\n{}{}", limit(first), limit(second));
    let expected = format!(
        "8: policy \"p\", limit \"{second}\": has an ID hash collision with policy \"p\", limit \"{first}\": rename one of them"
    );
    assert_eq!(errors(&text), [expected]);
}

#[test]
fn hash_reflects_only_semantic_changes() {
    let hash = |text: &str| PolicySet::parse(text).expect(text).hash;
    let base = hash(EXAMPLE);
    assert!(base.len() == 16 && base.chars().all(|c| c.is_ascii_hexdigit()), "{base}");
    let bare: String = EXAMPLE
        .lines()
        .filter(|line| !line.starts_with('#'))
        .map(|line| format!("  {line}\r\n"))
        .collect();
    assert_eq!(hash(&bare), base);
    assert_eq!(hash(&EXAMPLE.replace("shadow = false", "").replace("1_000", "0x3e8")), base);
    for (from, to) in [
        ("public-api", "other"),
        ("/api/**", "/api/*"),
        ("route =", "path ="),
        ("\"api_key\", \"user\"", "[\"api_key\", \"user\"]"),
        ("\"user\", \"ip\"", "\"ip\", \"user\""),
        ("\"degrade\"\n", "\"open\"\n"),
        ("shadow = false", "shadow = true"),
        ("hourly", "each-hour"),
        ("1_000", "1_001"),
        ("\"1h\"", "\"2h\""),
        ("scope = \"global\"", "scope = \"region\""),
    ] {
        assert!(EXAMPLE.contains(from), "{from}");
        let mut text = EXAMPLE.replace(from, to);
        if from.starts_with("scope") {
            text = text.replace("consistency = \"eventual\"", "");
        }
        assert_ne!(hash(&text), base, "{from}");
    }
}

#[test]
fn deep_nesting_does_not_overflow_the_stack() {
    for text in [
        "a = ".to_string() + &"[".repeat(100_000),
        "a = ".to_string() + &"{a=".repeat(100_000),
        "a.".repeat(100_000) + "a = 1",
        format!("[[{}a]]", "a.".repeat(100_000)),
        format!("x = {}1{}", format!("{{{}a = ", "a.".repeat(70)).repeat(70), "}".repeat(70)),
        format!("x = {}1{}", "[".repeat(70), "]".repeat(70)),
    ] {
        assert!(PolicySet::parse(&text).is_err());
    }
}

/// Files that are nearly right: the example, with pieces of it replaced.
fn nearly() -> impl Strategy<Value = String> {
    let piece = prop_oneof![
        Just("[[policy]]\n".to_string()),
        Just("[[policy.limit]]\n".to_string()),
        Just("[policy.tier.x]\n".to_string()),
        "(name|match|key|shadow|quota|window|scope|consistency|[a-z]{0,9}) = (1|0|-9|true|\"[a-z0-9]{0,4}\"|\\[\\]|\\[\\[\"a\"\\], 1\\]|\\{\\}|\\{a = \"\\*\"\\}|1.5)\n",
    ];
    prop::collection::vec(piece, 0..24).prop_map(|pieces| pieces.concat())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1024, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_text_never_panics(text in any::<String>()) {
        let _ = PolicySet::parse(&text);
    }

    #[test]
    fn errors_have_valid_line_numbers(text in nearly()) {
        if let Err(errors) = PolicySet::parse(&text) {
            prop_assert!(!errors.is_empty());
            prop_assert!(errors.is_sorted_by_key(|error| error.line));
            for error in &errors {
                prop_assert!((1..=text.lines().count().max(1) + 1).contains(&error.line), "{error}");
                prop_assert_eq!(error.to_string().lines().count(), 1);
            }
        }
    }
}

#[test]
fn each_algorithm_has_its_fields() {
    let limit = |more: &str| {
        let text =
            format!("[[policy]]\nname = \"p\"\nkey = []\n[[policy.limit]]\nname = \"l\"\n{more}\n");
        let set = PolicySet::parse(&text).unwrap_or_else(|errors| panic!("{errors:?}"));
        set.policies[0].limits[0].clone()
    };
    let of = |algorithm: &str, more: &str| {
        limit(&format!("quota = 10\nwindow = \"1s\"\nalgorithm = \"{algorithm}\"\n{more}"))
    };
    assert_eq!(of("sliding-window", "").algorithm, Algorithm::SlidingWindow);
    assert_eq!(of("sliding-log", "").algorithm, Algorithm::SlidingLog);
    assert_eq!(of("concurrency", "").algorithm, Algorithm::Concurrency);
    let bucket = of("token-bucket", "burst = 20");
    assert_eq!((bucket.algorithm.as_str(), bucket.capacity()), ("token-bucket", 20));
    assert_eq!(of("leaky-bucket", "").capacity(), 10);
    // Enabling the shaper does not change the limit ID.
    let shaper = of("leaky-bucket", "shaper = true");
    assert!(shaper.shapes() && !of("leaky-bucket", "shaper = false").shapes());
    assert_eq!(shaper.id, of("leaky-bucket", "scope = 'region'").id);
    // Neither does changing the burst, but changing the algorithm does.
    assert_eq!(bucket.id, of("token-bucket", "").id);
    assert_ne!(bucket.id, of("leaky-bucket", "").id);

    let error = of_limit("window = \"1s\"\nburst = 2");
    assert!(error.contains("field \"burst\": only applies to buckets"), "{error}");
    let error = of_limit("window = \"1s\"\nalgorithm = \"token-bucket\"\nshaper = true");
    assert!(error.contains("field \"shaper\": only applies to leaky buckets"), "{error}");
    let rejected =
        |lines: &str| errors(&file("key = []", lines).replace("quota = 1\n", "")).remove(0);
    let many = rejected("quota = 1001\nwindow = \"1s\"\nalgorithm = \"sliding-log\"");
    assert!(many.contains("more than a sliding-log can store, 1000"), "{many}");
    let many = rejected("quota = 1001\nwindow = \"1s\"\nalgorithm = \"concurrency\"");
    assert!(many.contains("more requests at a time than a record can store, 1000"), "{many}");
    let huge = rejected(
        "quota = 999983\nwindow = \"400d\"\nburst = 9007199254740991\nalgorithm = \"token-bucket\"",
    );
    assert!(huge.contains("cannot be counted exactly"), "{huge}");
}
