//! Tiers, overrides and conditions.

use super::*;
use crate::{Attributes, QuotaSource};

const PLANS: &str = r#"
[[policy]]
name = "api"
match = { route = "/api/**", method = { not = "OPTIONS" } }
key = ["tenant", "ip"]

[[policy.limit]]
name = "burst"
quota = 10
window = "1s"
algorithm = "token-bucket"
burst = 20

[[policy.limit]]
name = "hourly"
quota = 100
window = "1h"

[policy.tier.premium]
quota.hourly = 5_000
quota.burst = 50

[policy.tier.free]
quota = { hourly = 7 }

[[policy.override]]
match = { tenant = "acme" }
quota = { hourly = "unlimited" }

[[policy.override]]
match = { ip = { in = ["192.0.2.0/24", "2001:db8::/32"] } }
quota = { hourly = 0 }

[[policy.override]]
match = { tenant = { in = ["acme", "beta*"] } }
quota = { hourly = 9 }
"#;

/// The names and quotas of the limits that apply to a request.
fn quotas(attributes: &Attributes<'_>) -> Vec<(String, u64)> {
    let policies = PolicySet::parse(PLANS).expect("right");
    let policy = &policies.policies[0];
    let limits = policy.limits_for(attributes).map(|index| policy.limit(index));
    limits.map(|limit| (limit.name.to_string(), limit.quota)).collect()
}

#[test]
fn overrides_take_precedence_over_tiers() {
    let both = |burst, hourly| vec![("burst".to_string(), burst), ("hourly".to_string(), hourly)];
    assert_eq!(quotas(&[]), both(10, 100));
    assert_eq!(quotas(&[("tier", "unknown")]), both(10, 100));
    assert_eq!(quotas(&[("tier", "free")]), both(10, 7));
    assert_eq!(quotas(&[("tier", "premium")]), both(50, 5_000));
    assert_eq!(quotas(&[("tenant", "acme"), ("tier", "premium")]), both(50, 0)[..1]);
    assert_eq!(quotas(&[("tenant", "beta-2"), ("tier", "premium")]), both(50, 9));
    assert_eq!(quotas(&[("tenant", "x"), ("ip", "192.0.2.7")]), both(10, 0));
    assert_eq!(quotas(&[("ip", "::ffff:192.0.2.7")]), both(10, 0));
    assert_eq!(quotas(&[("ip", "2001:db8:1::1")]), both(10, 0));
    assert_eq!(quotas(&[("ip", "198.51.100.1")]), both(10, 100));
}

#[test]
fn limit_id_is_independent_of_quota() {
    let policies = PolicySet::parse(PLANS).expect("right");
    let [burst, hourly] = [0, 1].map(|index| policies.policies[0].limits[index].id);
    let quota = |found: Option<(&Policy, &Limit)>| found.map(|(_, limit)| limit.quota);
    assert_eq!(quota(policies.limit(hourly)), Some(100));
    assert_eq!(quota(policies.largest_limit(hourly)), Some(5_000));
    assert_eq!(quota(policies.limit_with_quota(hourly, 7)), Some(7));
    assert_eq!(quota(policies.limit_with_quota(hourly, 8)), None);
    let capacity = |quota| policies.limit_with_quota(burst, quota).map(|(_, l)| l.capacity());
    assert_eq!([capacity(10), capacity(50)], [Some(20), Some(100)], "the burst keeps its ratio");
}

#[test]
fn missing_attribute_satisfies_negated_condition() {
    let policies = PolicySet::parse(PLANS).expect("right");
    let applies = |method: Option<&str>| {
        let mut attributes = vec![("route", "/api/x")];
        attributes.extend(method.map(|method| ("method", method)));
        policies.policies[0].applies_to(&attributes)
    };
    assert_eq!([None, Some("GET"), Some("OPTIONS")].map(applies), [true, true, false]);
}

#[test]
fn explanations_name_where_a_quota_comes_from() {
    let policies = PolicySet::parse(PLANS).expect("right");
    let explained = policies.explain(&[("tenant", "acme"), ("tier", "premium"), ("route", "/x")]);
    assert_eq!(explained[0].failed.len(), 1);
    assert_eq!(&*explained[0].failed[0].attribute, "route");
    assert_eq!(explained[0].identity, [("tenant", "acme".into())]);
    let [burst, hourly] = &explained[0].limits[..] else { panic!("two limits") };
    assert_eq!(burst.source, QuotaSource::Tier("premium"));
    assert_eq!((hourly.source, hourly.applied.as_deref()), (QuotaSource::Override(1), None));
}

#[test]
fn callers_by_address_are_counted_by_network() {
    let policies = PolicySet::parse(PLANS).expect("right");
    let single = policies.clone().with_ipv6_prefix(128);
    assert_ne!(policies.hash, single.hash, "nodes that count otherwise do not agree");
    let caller = |policies: &PolicySet, ip: &str| {
        policies.policies[0].caller(&tidegate_model::ids::Secret([1; 16]), &[("ip", ip)])
    };
    assert_eq!(caller(&policies, "2001:db8:1:2::1"), caller(&policies, "2001:DB8:1:2:9::2"));
    assert_ne!(caller(&policies, "2001:db8:1:2::1"), caller(&policies, "2001:db8:1:3::1"));
    assert_ne!(caller(&single, "2001:db8:1:2::1"), caller(&single, "2001:db8:1:2::2"));
    assert_eq!(caller(&policies, "::ffff:192.0.2.1"), caller(&single, "::ffff:192.0.2.1"));
    assert_ne!(caller(&policies, "192.0.2.1"), caller(&policies, "192.0.2.2"));
}

#[test]
fn tier_and_override_errors_have_locations() {
    let found = |old: &str, new: &str| {
        let text = PLANS.replacen(old, new, 1);
        assert_ne!(text, PLANS, "{old}");
        let errors = PolicySet::parse(&text).expect_err(new);
        let shown: Vec<_> =
            errors.iter().map(|m| format!("{}: {}", m.location, m.message)).collect();
        shown.join("\n")
    };
    for (old, new, expected) in [
        (
            "quota.burst = 50",
            "quota.bust = 50",
            "tier \"premium\", field \"quota\", field \"bust\": is not a limit in this policy; did you mean \"burst\"?",
        ),
        (
            "\"unlimited\"",
            "\"unlimitd\"",
            "override 1, field \"quota\", field \"hourly\": unknown value \"unlimitd\"; did you mean \"unlimited\"?",
        ),
        ("match = { tenant = \"acme\" }\n", "", "override 1, field \"match\": is missing"),
        (
            "{ not = \"OPTIONS\" }",
            "{ nott = \"OPTIONS\" }",
            "field \"match\", field \"method\", field \"nott\": unknown",
        ),
        ("{ not = \"OPTIONS\" }", "{}", "field \"method\": is empty"),
        ("\"192.0.2.0/24\"", "\"192.0.2.1/24\"", "write \"192.0.2.0/24\""),
        (
            "quota = { hourly = 7 }",
            "quota = 7",
            "tier \"free\", field \"quota\": invalid type: integer `7`, expected a map: write",
        ),
    ] {
        let found = found(old, new);
        assert!(found.contains(expected), "{found}");
    }
}

#[test]
fn warns_about_conditions_unlikely_to_match() {
    let text = PLANS.replace("key = [\"tenant\"", "key = [\"apikey\", \"tenant\"").replace(
        "{ route = \"/api/**\", method = { not = \"OPTIONS\" } }",
        "{ rout = \"/x\", route = \"/api/\", method = \"get\" }",
    );
    let warnings = PolicySet::parse(&text).expect("right").warnings(true);
    let expected = [
        "field \"key\": gateways do not send the attribute \"apikey\": did you mean \"api_key\"?",
        "field \"match\": no method matches \"get\": write \"GET\"",
        "field \"match\": gateways do not send the attribute \"rout\": did you mean \"route\"?",
        "field \"match\": \"/api/\" matches only this route, not those below it: write \"/api/**\"",
    ];
    let expected = expected.map(|warning| format!("policy \"api\", {warning}"));
    assert_eq!(warnings, expected);
    assert_eq!(PolicySet::parse(PLANS).expect("right").warnings(true), [""; 0]);
}

fn with_limit(lines: &str) -> Result<PolicySet, Vec<PolicyError>> {
    PolicySet::parse(&format!(
        "[[policy]]\nname = 'p'\nkey = []\nlimit = [{{ name = 'l', {lines} }}]"
    ))
}

#[test]
fn warns_about_unsuitable_consistency() {
    for (lines, expected) in [
        ("quota = 5, window = '15m'", Some("gets 5 in each")),
        ("quota = 60, window = '1m', consistency = 'strict'", Some("write wait")),
        ("quota = 5, window = '15m', scope = 'region'", None),
        ("quota = 5, window = '15m', consistency = 'strict', wait = '500ms'", None),
        ("quota = 60, window = '1m'", None),
        ("quota = 10, window = '1s'", None),
        ("quota = 1_000_000, window = 'month', consistency = 'strict'", Some("write wait")),
        ("quota = 5, window = '15m', algorithm = 'sliding-window'", Some("fixed-window")),
    ] {
        let set = with_limit(lines).expect("right");
        let warning = set.warnings(true).pop();
        assert_eq!(warning.is_some(), expected.is_some(), "{lines}");
        assert!(warning.unwrap_or_default().contains(expected.unwrap_or_default()), "{lines}");
        assert_eq!(set.warnings(false), [""; 0]);
    }
}

#[test]
fn wait_is_short_and_only_for_strict_limits() {
    for (lines, expected) in [
        ("wait = '500ms'", "only applies to strict limits"),
        ("consistency = 'strict', wait = '6s'", "is longer than \"5s\""),
        ("consistency = 'strict', wait = 'soon'", "\"soon\" is "),
    ] {
        let errors = with_limit(&format!("quota = 5, window = '1m', {lines}")).expect_err("wrong");
        assert!(errors[0].message.contains(expected), "{errors:?}");
    }
}

#[test]
fn a_long_wait_names_the_client_timeout() {
    let set = with_limit("quota = 5, window = '1m', consistency = 'strict', wait = '2s'").unwrap();
    assert!(set.warnings(true)[0].ends_with("clients and gateways to 2500 ms"));
}

fn with_match(conditions: &str, key: &str) -> PolicySet {
    let limit = "limit = [{ name = 'l', quota = 1, window = '1s' }]";
    PolicySet::parse(&format!(
        "[[policy]]\nname = 'p'\nmatch = {{ {conditions} }}\nkey = [{key}]\n{limit}"
    ))
    .unwrap()
}

#[test]
fn a_trailing_slash_never_matters() {
    for pattern in ["/login", "/login/", "/log*/", "/login/**"] {
        let set = with_match(&format!("route = '{pattern}'"), "'route'");
        for route in ["/login", "/login/", "/login//", "/login%0A"] {
            let request = [("route", route)];
            assert_eq!(set.matching(&request).count(), 1, "{pattern} {route}");
            assert_eq!(set.policies[0].identity(&request), [("route", "/login".into())]);
        }
        assert_eq!(set.matching(&[("route", "/")]).count(), 0, "{pattern}");
    }
    assert_eq!(with_match("route = '/'", "").matching(&[("route", "/")]).count(), 1);
}

#[test]
fn empty_values_and_ports_do_not_identify_callers() {
    let set = with_match("ip = '192.0.2.0/24'", "'user', 'ip'");
    let policy = &set.policies[0];
    let secret = tidegate_model::ids::Secret([1; 16]);
    let request = [("user", ""), ("ip", "192.0.2.7:41000")];

    assert_eq!(set.matching(&request).count(), 1);
    assert_eq!(policy.caller(&secret, &request), policy.caller(&secret, &[("ip", "192.0.2.7")]));
    assert!(policy.is_anonymous(&[("user", "")]));
}

#[test]
fn warns_about_unreachable_overrides() {
    for (fields, loser) in [
        ("match.tenant = 'beta-1'\nquota.hourly = 5", Some(4)),
        ("match.ip = '192.0.2.0/25'\nquota.hourly = 5", Some(4)),
        ("match.tenant = 'acme'\nquota.hourly = 0", Some(1)),
        ("match.tenant = 'acme'\nquota.burst = 5", None),
        ("match.tenant = 'acme'\nquota.hourly = 0\nuntil = '2030-01-01T00:00:00Z'", None),
    ] {
        let text = alloc::format!("{PLANS}[[policy.override]]\n{fields}");
        let warnings = PolicySet::parse(&text).unwrap().warnings(false).join("\n");
        let found = (1..=4).find(|n| warnings.contains(&alloc::format!("override {n}: its quota")));
        assert_eq!(found, loser, "{fields}");
    }
}

#[test]
fn long_labeled_windows_are_billed_by_default() {
    let parse = |policy: &str, limit: &str| {
        let text = format!(
            "[[policy]]\nname = 'p'\nkey = ['k']\n{policy}\n[[policy.limit]]\nname = 'l'\nquota = 9\n{limit}"
        );
        PolicySet::parse(&text)
            .map(|set| set.policies[0].limits[0].clone())
            .map_err(|errors| errors[0].to_string())
    };
    let labels = "labels = ['k']";
    let shadow = "labels = ['k']\nshadow = true";
    let bucket = "window = '1d'\nalgorithm = 'token-bucket'";

    for (policy, limit, billed) in [
        (labels, "window = 'day'", true),
        (labels, "window = '24h'\nalgorithm = 'sliding-window'", true),
        (labels, "window = '1m'\nbilled = true", true),
        (labels, "window = '23h'", false),
        (labels, "window = 'month'\nbilled = false", false),
        (labels, bucket, false),
        (shadow, "window = 'month'", false),
        ("", "window = 'month'", false),
    ] {
        assert_eq!(parse(policy, limit).unwrap().billed, billed, "{policy} {limit}");
    }
    for (policy, limit, fix) in [
        ("", "window = 'month'", "add labels"),
        (labels, bucket, "fixed-window"),
        (shadow, "window = 'month'", "shadow"),
    ] {
        let error = parse(policy, &format!("{limit}\nbilled = true")).unwrap_err();
        assert!(error.contains(fix), "{error}");
    }

    let [on, off] =
        [true, false].map(|it| parse(labels, &format!("window = 'month'\nbilled = {it}")).unwrap());
    assert_eq!(on.id, off.id);
}

const OVERAGE: &str = r#"
[[policy]]
name = "plan"
key = ["customer"]
limit = [
    { name = "monthly", quota = 100, window = "month" },
    { name = "prepaid", quota = 100, window = "month", consistency = "strict" },
    { name = "rate", quota = 10, window = "1s", algorithm = "token-bucket" },
]
tier.free = {}
tier.pro = { quota.monthly = 500, overage = ["monthly"] }
tier.metered = { quota.monthly = 0, overage = ["monthly"] }
override = [
    { match = { customer = "large" }, quota.monthly = 9_000 },
    { match = { customer = "gone" }, quota.monthly = 0 },
]
"#;

#[test]
fn overage_applies_to_every_quota_of_its_tier_except_a_block() {
    let policies = PolicySet::parse(OVERAGE).unwrap();
    let policy = &policies.policies[0];
    for (customer, tier, expected) in [
        ("acme", "free", (100, false)),
        ("acme", "pro", (500, true)),
        ("acme", "metered", (0, true)),
        ("large", "free", (9_000, false)),
        ("large", "pro", (9_000, true)),
        ("gone", "pro", (0, false)),
    ] {
        let attributes = [("customer", customer), ("tier", tier)];
        let limits: Vec<_> = policy.limits_for(&attributes).map(|at| policy.limit(at)).collect();
        let monthly = limits[0];
        assert_eq!((monthly.quota, monthly.allows_overage()), expected, "{customer} {tier}");
        assert_eq!(monthly.id, policy.limits[0].id);
        assert!(limits[1..].iter().all(|limit| limit.is_capped()));

        let (found, at) =
            policies.find(monthly.id, monthly.quota, Some(monthly.ceiling())).unwrap();
        assert_eq!(found.limit(at), monthly, "a settlement finds the same limit");
    }

    let without = PolicySet::parse(&OVERAGE.replacen("[\"monthly\"]", "[]", 1)).unwrap();
    assert_ne!(without.hash, policies.hash);
}

#[test]
fn rejects_overage_that_cannot_be_counted() {
    for (old, new, expected) in [
        ("[\"monthly\"]", "[\"prepaid\"]", "limit \"prepaid\" is strict"),
        ("[\"monthly\"]", "[\"rate\"]", "limit \"rate\" cannot count beyond its quota"),
        ("[\"monthly\"]", "[\"montly\"]", "did you mean \"monthly\"?"),
        ("= 500", "= \"unlimited\"", "limit \"monthly\" is unlimited in this tier"),
    ] {
        let errors = PolicySet::parse(&OVERAGE.replacen(old, new, 1)).expect_err(new);
        let [error] = &errors[..] else { panic!("{errors:?}") };
        assert!(error.message.contains(expected), "{error:?}");
        assert!(error.location.contains("tier \"pro\", field \"overage\""), "{error:?}");
    }
}

#[test]
fn a_billed_policy_warns_that_it_rejects_requests_without_its_key() {
    let warnings = |policy: &str, limit: &str| {
        let text = format!(
            "[[policy]]\nname = 'plan'\nkey = ['user']\nlabels = ['user']\n{policy}\n\
             [[policy.limit]]\nname = 'daily'\nquota = 99\nwindow = '1d'\n{limit}"
        );
        PolicySet::parse(&text).unwrap().warnings(false).concat()
    };
    assert!(warnings("", "").contains(r#"are rejected: exempt them with match = { user = "**" }"#));
    assert!(warnings("", "billed = false").contains("share one count"));
    assert_eq!(warnings("match = { user = '**' }", ""), "");
}
