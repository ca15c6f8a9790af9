//! Addresses, lists, prefixes in keys, bursts, and the warnings about them.

use alloc::{
    format,
    string::{String, ToString},
    vec::Vec,
};

use tidegate_model::ids::Secret;

use crate::PolicySet;

const BUCKET: &str =
    "limit = [{ name = 'l', quota = 10, window = '1s', algorithm = 'token-bucket' }]";

fn parse(key: &str, rest: &str) -> Result<PolicySet, String> {
    PolicySet::parse(&format!("[[policy]]\nname = 'p'\nkey = {key}\n{BUCKET}\n{rest}"))
        .map_err(|errors| errors[0].to_string())
}

fn matches(set: &PolicySet, name: &str, value: &str) -> usize {
    set.matching(&[(name, value)]).count()
}

#[test]
fn an_address_matches_in_every_spelling() {
    for (pattern, value) in [
        ("2001:DB8:A::1", "2001:db8:a::1"),
        ("2001:0db8:0:0:0:0:0:1", "[2001:DB8::1]:443"),
        ("192.0.2.1", "::ffff:192.0.2.1"),
        ("::ffff:192.0.2.1", "192.0.2.1"),
        ("::ffff:192.0.2.0/120", "192.0.2.9"),
    ] {
        let set = parse("[]", &format!("match.ip = '{pattern}'")).unwrap();
        assert_eq!([value, "198.51.100.1"].map(|ip| matches(&set, "ip", ip)), [1, 0], "{pattern}");
    }
    for wrong in
        ["192.0.2.1-192.0.2.9", "192.0.2.0/244", "192.0.2.0/255.255.255.0", "192.0.*", "010.0.0.1"]
    {
        let error = parse("[]", &format!("match.ip.in_list = 'a'\n[lists]\na = [\n'{wrong}']"))
            .unwrap_err();
        assert!(error.starts_with("8: ") && error.contains("not an address"), "{error}");
    }
}

#[test]
fn policies_share_a_long_list() {
    let networks: Vec<_> =
        (0..40_000).map(|n| format!("'10.{}.{}.0/25'", n >> 8, n & 255)).collect();
    let second = format!("[[policy]]\nname = 'q'\nkey = []\n{BUCKET}\nmatch.ip.not_in_list = 'us'");
    let rest = format!("match.ip.in_list = 'us'\n{second}\n[lists]\nus = [{}]", networks.join(","));
    let set = parse("[]", &rest).unwrap();

    for (ip, policy) in [("10.0.7.1", "p"), ("10.0.7.129", "q")] {
        assert!(set.matching(&[("ip", ip)]).map(|found| &*found.name).eq([policy]));
    }
    assert_ne!(set.hash, parse("[]", &rest.replace("10.9.9.0/25", "10.9.9.0/24")).unwrap().hash);
    assert!(
        parse("[]", "match.ip.in_list = 'uss'\n[lists]\nus = ['::1']")
            .unwrap_err()
            .contains("\"us\"")
    );
}

#[test]
fn patterns_ignore_case_only_if_asked() {
    for (ignore_case, expected) in [(true, 1), (false, 0)] {
        let set = parse(
            "[]",
            &format!("match.agent = {{ in = ['Example**'], ignore_case = {ignore_case} }}"),
        );
        assert_eq!(matches(&set.unwrap(), "agent", "EXAMPLEBot/2"), expected);
    }
}

#[test]
fn a_key_counts_networks() {
    for (key, left, right, is_same) in [
        ("ip/24", "192.0.2.1", "::ffff:192.0.2.200", true),
        ("ip/24", "192.0.2.1", "192.0.3.1", false),
        ("ip/24", "2001:db8:0:1::", "2001:db8:0:2::", false),
        ("ip/32/48", "2001:db8:0:1::", "2001:db8:0:2::", true),
        ("ip/32/48", "192.0.2.1", "192.0.2.2", false),
    ] {
        let set = parse(&format!("['{key}']"), "").unwrap();
        let caller = |ip| set.policies[0].caller(&Secret([1; 16]), &[("ip", ip)]);
        assert_eq!(caller(left) == caller(right), is_same, "{key} {left} {right}");
    }
    for wrong in ["['ip/48']", "['ip/0']", "['ip/24/129']", "['ip/']", "[['user', 'ip'], 'ip/24']"]
    {
        assert!(parse(wrong, "").unwrap_err().contains("prefix length"), "{wrong}");
    }
}

#[test]
fn an_override_sets_a_burst() {
    let with =
        |change: &str| parse("['ip']", &format!("override = [{{ match.user = 'a', {change} }}]"));
    for (change, expected) in [("burst.l = 500", (10, 500)), ("quota.l = 20, burst.l = 3", (20, 3))]
    {
        let set = with(change).unwrap();
        let policy = &set.policies[0];
        let limit = policy.limit(policy.limits_for(&[("user", "a")]).next().unwrap());
        assert_eq!((limit.quota, limit.capacity()), expected);
        let (_, replicated) = set.limit_with_quota(limit.id, limit.quota).unwrap();
        assert!(replicated.capacity() >= limit.capacity());
    }
    for wrong in ["quota.l = 0, burst.l = 5", "burst.l = 0", "burst.m = 5", "burst = {}"] {
        assert!(with(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn warns_of_regular_expressions_and_shared_counts() {
    for (key, rest, expected) in [
        ("['ip']", "match.agent = 'curl/[0-9]'", Some("regular expression")),
        ("['ip']", "match.route = '/favicon.*'", None),
        ("['api_key']", "", Some("without \"api_key\"")),
        ("[['tenant', 'route']]", "match.tenant.not = 'a'", Some("without \"tenant\"")),
        ("['api_key', 'ip']", "", None),
        ("['api_key']", "match.api_key = '**'", None),
        ("['id']", "match.route = '/users/{id}'", None),
    ] {
        let warnings = parse(key, rest).unwrap().warnings(false).concat();
        assert!(
            expected.map_or(warnings.is_empty(), |text| warnings.contains(text)),
            "{key} {rest}: {warnings}"
        );
    }
}

#[test]
fn overrides_of_single_addresses_are_indexed() {
    let one = |n: u32| {
        format!(
            "[[policy.override]]\nmatch.ip = '10.0.{}.{}'\nquota.l = {}\n",
            n >> 8,
            n & 255,
            n % 7
        )
    };
    let set = parse("['ip']", &(0..20_000).map(one).collect::<String>()).unwrap();
    assert_eq!(set.policies[0].overrides.find(&[("ip", "::ffff:10.0.1.2")]).unwrap().0, 258);
}
