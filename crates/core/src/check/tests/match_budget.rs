//! Tests the work budget for matching a request against policies.

use alloc::{format, string::String, vec::Vec};

use crate::{
    check::{CheckLimits, CheckOptions, CheckSubject, PlanError},
    ids::Secret,
    policy::{CheckBudget, PolicySet},
};

/// The index cannot tell these patterns apart, because they only differ in a segment with a wildcard.
const UNINDEXED: &str = "/api/*/r#-*/**";

/// `count` policies with `each` patterns. `#` in `spec` stands for the number of a pattern.
fn policies(count: usize, spec: &str, each: usize, shadow: bool) -> String {
    let policy = |number: usize| {
        let pattern = |at| format!("'{}'", spec.replace('#', &format!("{at}")));
        let patterns: Vec<_> = (number * each..(number + 1) * each).map(pattern).collect();
        format!(
            "[[policy]]\nname = 'p{number}-{shadow}'\nkey = []\nshadow = {shadow}\n\
             match = {{ route = {{ in = [{}] }} }}\n\
             limit = [{{ name = 'l', quota = 1, window = '1h' }}]\n",
            patterns.join(", ")
        )
    };
    (0..count).map(policy).collect()
}

/// The number of limits that apply to a route, and the steps of finding them.
fn check(file: &str, route: &str) -> (Result<usize, PlanError>, u64) {
    let policies = PolicySet::parse(file).expect("a policy file");
    let attributes = [("route", route)];
    let subjects = [CheckSubject { attributes: &attributes, cost: 1 }];
    let options = CheckOptions::default();
    let mut budget = CheckBudget::default();
    let found =
        CheckLimits::find_within(&policies, &Secret([0; 16]), &subjects, &options, &mut budget);
    (found.map(|found| found.keys().count()), budget.steps_taken())
}

#[test]
fn a_path_of_200_bytes_fits_a_thousand_route_policies() {
    let flat = format!("/api/{}/r999/x", "a".repeat(188));
    let deep = format!("/api{}/r999/x", "/0123456789abcdef".repeat(11));
    for (spec, route, max_steps) in [
        ("/api/*/r#/**", &flat, 100),
        ("/api/*/r#/*", &flat, 100),
        (UNINDEXED, &flat.replace("r999", "r999-"), 20_000),
        ("**/r#/x", &deep, 2_000),
        // Each pattern reads the whole path, at 7 steps for each segment.
        ("/**/r#/**", &deep, 110_000),
    ] {
        let (found, steps) = check(&policies(1_000, spec, 1, false), route);
        assert_eq!(found, Ok(1), "{spec}");
        assert!(steps <= max_steps, "{spec}: {steps}");
    }
}

#[test]
fn budget_does_not_grow_with_pattern_count() {
    let route = format!("/api/{}/x", "a".repeat(2_000));
    let found = check(&policies(1_000, UNINDEXED, 4, false), &route);
    assert_eq!(found, (Err(PlanError::TooLongToMatch), 150_000));
}

#[test]
fn shadow_policies_never_fail_a_check() {
    let file = policies(500, UNINDEXED, 1, true) + &policies(500, UNINDEXED, 1, false);
    let limits = |bytes| check(&file, &format!("/api/{}/r499-/x", "a".repeat(bytes))).0;
    assert_eq!(limits(200), Ok(2));
    assert_eq!(limits(6_000), Ok(1), "both kinds together would spend the enforced budget");

    let file = policies(500, "/**", 1, true) + &policies(500, "/r#", 1, false);
    assert_eq!(check(&file, "/r7").0, Ok(16), "they only fill the room that is left");
}

#[test]
fn a_file_that_would_fail_short_values_is_rejected() {
    for (count, each, shadow) in [(1_000, 20, false), (1, 20_000, false), (1_000, 5, true)] {
        let errors = PolicySet::parse(&policies(count, UNINDEXED, each, shadow)).unwrap_err();
        assert!(errors[0].message.contains("steps") && errors[0].line > 0, "{errors:?}");
    }
    for spec in ["*bot#*", "/api/*-*-r#/**", "**Bot#/*.0**"] {
        assert!(PolicySet::parse(&policies(1, spec, 8_000, false)).is_err(), "{spec}");
    }
    for spec in ["/r#", "**r#**", "/r#/**"] {
        assert_eq!(check(&policies(1, spec, 20_000, false), "/r19999").0, Ok(1), "{spec}");
    }
}
