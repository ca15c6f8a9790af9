//! Ambiguous paths, such as `/api/../x`.
//!
//! A file server interprets that as `/x`, while a router sees a path under `/api`. The node cannot know which applies
//! upstream, so a request must satisfy the policies of every interpretation. Otherwise, a client could pick one that
//! has no limit.

use std::{borrow::Cow, collections::BTreeSet};

use tidegate_core::policy::path::{
    normalized, path_of, resolved_before_merging, unresolved, with_detours_exposed,
};
use tidegate_core::policy::{FoldedRoute, MatchBudget, Policy, PolicySet};

use super::path;
use crate::{
    api::http::attributes::{AttributePairs, borrowed},
    config::IdentityConfig,
};

/// The maximum length of an ambiguous path. Each of its up to 24 interpretations has to be built and matched.
const MAX_AMBIGUOUS_BYTES: usize = 2 << 10;

/// An ambiguous path that cannot be resolved safely.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AmbiguousRoute {
    /// No interpretation covers the limits of all the others.
    #[error(
        "this path is ambiguous, and its interpretations have different limits: write it without `..`, `\\` and `%2F`"
    )]
    OtherLimits,
    /// Comparing the interpretations would take too long.
    #[error(
        "this path is ambiguous, and too long to resolve: write it without `..`, `\\` and `%2F`"
    )]
    TooLong,
}

/// Returns the interpretations of a URI other than [`path::route_of`]. Almost always empty.
pub(crate) fn other_routes(uri: &str, settings: &IdentityConfig) -> Vec<String> {
    let path = path_of(uri);
    let is_unclear = |at: usize| match &path.as_bytes()[at..] {
        [b'\\', ..] | [b'/', b'.' | b';', ..] | [b'%', b'2', b'e' | b'E', ..] => true,
        [b'%', b'2', b'f' | b'F', ..] => settings.decode_slashes,
        _ => false,
    };
    if !(path.starts_with('.') || (0..path.len()).any(is_unclear)) {
        return Vec::new();
    }
    if path.len() > MAX_AMBIGUOUS_BYTES {
        let has_slash = settings.decode_slashes && (path.contains("%2f") || path.contains("%2F"));
        let is_ambiguous = has_slash
            || path.contains('\\')
            || has_dot_segment(&unresolved(path))
            || with_detours_exposed(path) != path;
        // `choose_route` rejects a route this long, so skip building its interpretations.
        return Vec::from_iter(is_ambiguous.then(|| path.to_owned()));
    }
    let mut spellings = vec![path.to_owned(), path.replace('\\', "/")];
    if settings.decode_slashes {
        spellings.extend(spellings.clone().iter().map(|path| path::with_slashes_decoded(path)));
    }
    if path.contains(';') {
        spellings.extend(spellings.clone().iter().map(|path| with_detours_exposed(path)));
    }
    let readings = spellings
        .iter()
        .flat_map(|path| [normalized(path), unresolved(path), resolved_before_merging(path)]);
    let mut routes: BTreeSet<_> = readings.map(|route| path::folded(route, settings)).collect();
    routes.remove(&path::route_of(uri, settings));
    routes.into_iter().map(Cow::into_owned).collect()
}

/// Replaces the `route` attribute with one of `other_routes` if that is needed to cover the limits of every
/// interpretation.
///
/// # Errors
///
/// Fails, leaving the attributes unchanged, if no route covers them all or the routes exceed the length limit or
/// `budget`.
pub(crate) fn choose_route(
    policies: &PolicySet,
    pairs: &mut AttributePairs<'_>,
    other_routes: &[String],
    budget: &mut MatchBudget,
) -> Result<(), AmbiguousRoute> {
    let Some(index) = pairs.iter().position(|(name, _)| name == "route") else { return Ok(()) };
    if other_routes.iter().any(|route| route.len() > MAX_AMBIGUOUS_BYTES) {
        return Err(AmbiguousRoute::TooLong);
    }
    // Limits are identified by (policy index, limit index). Overrides have their own limit indices.
    // Interpretations must also agree on the cost, and on the path segments that identify the caller.
    let mut limits_of = |route: &str| {
        let mut attributes: Vec<(&str, &str)> = borrowed(pairs);
        attributes[index].1 = route;
        let folded = FoldedRoute::of(&attributes);
        let mut limits = BTreeSet::new();
        for number in policies.candidates(&attributes) {
            let policy = &policies.policies[number];
            // A policy in shadow mode must never cause a rejection.
            if !policy.shadow && policy.applies_within(&attributes, &folded, budget) {
                let segments = policy.path_values(&attributes).join("/");
                let factor = policy.cost_factor(&attributes, budget);
                let indices = policy.limits_within(&attributes, budget);
                limits.extend(indices.map(|limit| (number, limit.index, factor, segments.clone())));
            }
        }
        limits
    };
    let usual = limits_of(&pairs[index].1);
    let others: Vec<_> = other_routes.iter().map(|route| limits_of(route)).collect();
    if budget.is_spent() {
        return Err(AmbiguousRoute::TooLong);
    }
    let all: BTreeSet<_> = others.iter().chain([&usual]).flatten().cloned().collect();
    // Under a policy that counts by route, a client could get a fresh count with each spelling.
    let has_route_key = |limits: &BTreeSet<(usize, usize, u32, String)>| {
        limits.iter().any(|(number, ..)| counts_by_route(&policies.policies[*number]))
    };
    if has_route_key(&all) && other_routes.iter().any(|route| has_dot_segment(route)) {
        return Err(AmbiguousRoute::OtherLimits);
    }
    if usual == all {
        return Ok(());
    }
    if has_route_key(&usual) {
        return Err(AmbiguousRoute::OtherLimits);
    }
    let strictest = others.iter().position(|met| *met == all).ok_or(AmbiguousRoute::OtherLimits)?;
    pairs[index].1 = other_routes[strictest].clone().into();
    Ok(())
}

fn has_dot_segment(route: &str) -> bool {
    route.split('/').any(|segment| matches!(segment, "." | ".."))
}

fn counts_by_route(policy: &Policy) -> bool {
    policy.key.iter().flatten().any(|name| &**name == "route")
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE_CALLER: &str = "key = []";

    /// Returns the route chosen for `uri`, given one policy per pattern with `lines` appended.
    fn route(patterns: &[&str], lines: &str, uri: &str) -> Result<String, AmbiguousRoute> {
        let policy = |(number, pattern)| {
            format!(
                "[[policy]]\nname = 'p{number}'\nmatch = {{ route = '{pattern}' }}\n{lines}\n\
                 limit = [{{ name = 'l', quota = 1, window = '1s' }}]\n"
            )
        };
        let file: String = patterns.iter().enumerate().map(policy).collect();
        let settings = IdentityConfig { decode_slashes: true, ..IdentityConfig::default() };
        let mut pairs = AttributePairs::with_capacity(1);
        pairs.push(("route".into(), path::route_of(uri, &settings)));
        let policies = PolicySet::parse(&file).unwrap();
        let mut budget = MatchBudget::ENFORCED;
        choose_route(&policies, &mut pairs, &other_routes(uri, &settings), &mut budget)?;
        Ok(pairs[0].1.to_string())
    }

    #[test]
    fn no_interpretation_escapes_a_policy() {
        for (pattern, uri, counted) in [
            ("/api/**", "/api/files/a/../../../x", "/api/files/a/../../../x"),
            ("/api/**", "/api/%2e%2e/x", "/api/../x"),
            ("/api/search/*", "/api/search/a%2F..%2F..%2Fx", "/api/search/a%2F..%2F..%2Fx"),
            ("/projects/*/issues", "/projects/team%2Fshop/issues", "/projects/team%2Fshop/issues"),
            ("/auth/login", "/auth\\login#", "/auth/login"),
            ("/login", "/login\\#", "/login/"),
            ("/api/login", "/api//../login", "/api/login"),
            ("/api/search/*", "/api/search/.", "/api/search/."),
            ("/login", "/x/..;a/login", "/login"),
            // The default interpretation is kept if it covers all policies.
            ("/login", "/x/../login", "/login"),
            ("/login", "/%2Flogin", "/login"),
            ("/login", "/;a/LOGIN", "/;a/LOGIN"),
            ("/app", "/app/;jsessionid=1", "/app/;jsessionid=1"),
            ("/api/**", "/api/a/../b?c=..", "/api/b"),
        ] {
            assert_eq!(route(&[pattern], ONE_CALLER, uri).as_deref(), Ok(counted), "{uri}");
        }
    }

    #[test]
    fn ambiguous_path_cannot_choose_its_caller_or_cost() {
        let cost = "key = []\ncost = [{ match = { route = '/c/7/**' }, amount = 5 }]";
        for (pattern, lines) in [("/c/{id}/**", "key = ['id']"), ("/c/**", cost)] {
            assert_eq!(route(&[pattern], lines, "/c/7/../8"), Err(AmbiguousRoute::OtherLimits));
            assert!(route(&[pattern], lines, "/c/7/a/../b").is_ok());
        }
    }

    #[test]
    fn conflicting_limits_make_path_ambiguous() {
        let uri = "/api/../login";
        assert_eq!(
            route(&["/api/**", "/login"], ONE_CALLER, uri),
            Err(AmbiguousRoute::OtherLimits)
        );
        assert_eq!(route(&["/api/**", "/**"], ONE_CALLER, uri).as_deref(), Ok(uri));
        assert_eq!(
            route(&["/api/**", "/**"], "key = ['route']", uri),
            Err(AmbiguousRoute::OtherLimits)
        );
        for uri in ["/api/7\\..\\login", "/api/07//../../login"] {
            assert_eq!(
                route(&["/api/**"], "key = ['route']", uri),
                Err(AmbiguousRoute::OtherLimits),
                "{uri}"
            );
        }
        assert_eq!(route(&["/api/**"], "key = ['route']", "/api/a%2Fb").as_deref(), Ok("/api/a/b"));
        let shadow = "key = []\nshadow = true";
        assert_eq!(route(&["/api/**", "/login"], shadow, uri).as_deref(), Ok("/login"));
    }

    #[test]
    fn rejects_ambiguous_path_that_is_too_long() {
        const DETOURS: &str = "/a/b/c/d//../e\\f\\..\\g%2Fh%2F..%2F./i";
        let patterns: Vec<_> = (0..1_000).map(|n| format!("/api/*/r{n}-*/**")).collect();
        let patterns: Vec<_> = patterns.iter().map(String::as_str).collect();
        let error = |patterns: &[&str], bytes: usize, end: &str| {
            route(patterns, ONE_CALLER, &format!("/api/{}{end}", "a".repeat(bytes))).err()
        };
        assert_eq!(error(&patterns, 40, "/r7-/a%2Fb"), None);
        assert_eq!(error(&patterns, 1_900, DETOURS), Some(AmbiguousRoute::TooLong));
        assert_eq!(error(&patterns[..1], 1_900, DETOURS), None);
        assert_eq!(error(&patterns[..1], 2_100, DETOURS), Some(AmbiguousRoute::TooLong));
        assert_eq!(error(&patterns[..1], 60_000, "%20"), None, "it has one reading");
    }

    #[test]
    fn ambiguous_path_cannot_borrow_an_override() {
        let uri = "/api/search/x%2F..%2F..%2Fhealth";
        let with = |quota| {
            let lines = format!(
                "key = []\noverride = [{{ match = {{ route = '/api/health' }}, quota.l = {quota} }}]"
            );
            route(&["/api/**"], &lines, uri)
        };
        assert!(with("'unlimited'").is_ok_and(|route| route.starts_with("/api/search/")));
        assert_eq!(with("1000"), Err(AmbiguousRoute::OtherLimits));
    }
}
