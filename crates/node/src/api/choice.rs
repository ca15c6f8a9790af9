//! Selects the limits to reset or credit, from a caller's attributes and optional policy and limit names.

use std::sync::Arc;

use axum::http::StatusCode;
use tidegate_core::policy::{Attributes, Limit, Policy};
use tidegate_limiter::ResetTarget;
use tidegate_listener::problem::HttpProblem;

/// An error selecting limits.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ChoiceError {
    NoLimit,
    /// One limit was expected, but the listed ones all match.
    SeveralLimits(String),
    /// The attributes identify several callers, such as an organisation and an address. The text lists the policies.
    SeveralCallers(String),
}

impl From<ChoiceError> for HttpProblem {
    fn from(error: ChoiceError) -> Self {
        match error {
            ChoiceError::NoLimit => {
                let detail = "no limit matches this request and identifies a caller by these attributes. A policy \
                              that other callers share must be named in `policy`. With `api_key` or `user`, that means \
                              any policy with another key. `tidegate policy explain` shows which policies apply";
                Self::new(StatusCode::NOT_FOUND, detail)
            }
            ChoiceError::SeveralLimits(limits) => {
                let detail = format!(
                    "several limits match, so nothing was changed. Choose one with `policy` and `limit`: {limits}"
                );
                Self::new(StatusCode::CONFLICT, detail)
            }
            ChoiceError::SeveralCallers(policies) => {
                let detail = format!(
                    "these attributes identify several callers, so nothing was changed. Choose one policy with \
                     `policy` (--policy): {policies}"
                );
                Self::new(StatusCode::CONFLICT, detail)
            }
        }
    }
}

/// The limits that a request names, in the order of the file. They all count the same caller.
fn choose<'a>(
    policies: impl Iterator<Item = &'a Arc<Policy>>,
    attributes: &'a Attributes<'a>,
    policy_name: Option<&str>,
    limit_name: Option<&str>,
) -> Result<Vec<(&'a Policy, &'a Limit)>, ChoiceError> {
    let chosen = choose_among(policies.map(Arc::as_ref), attributes, policy_name, limit_name)?;
    if chosen.is_empty() { Err(ChoiceError::NoLimit) } else { Ok(chosen) }
}

/// The limits of these policies that a request selects, possibly none. They all count the same caller.
pub(super) fn choose_among<'a>(
    policies: impl Iterator<Item = &'a Policy>,
    attributes: &'a Attributes<'a>,
    policy_name: Option<&str>,
    limit_name: Option<&str>,
) -> Result<Vec<(&'a Policy, &'a Limit)>, ChoiceError> {
    let mut chosen = Vec::new();
    let mut callers = Vec::new();
    let mut described = Vec::new();
    for policy in policies {
        let is_meant = policy_name
            .map_or_else(|| !is_shared(policy, attributes), |name| policy.is_known_as(name));
        let has_name = |limit: &&Limit| limit_name.is_none_or(|name| limit.is_known_as(name));
        let limits: Vec<_> = policy.limits.iter().filter(has_name).collect();
        // Skip anonymous requests, whose counter is shared by all anonymous callers.
        if !is_meant || limits.is_empty() || policy.is_anonymous(attributes) {
            continue;
        }
        chosen.extend(limits.into_iter().map(|limit| (policy, limit)));
        let mut names: Vec<_> =
            policy.identity(attributes).into_iter().map(|(name, _)| name).collect();
        names.sort_unstable();
        described.push(format!("\"{}\" counts by {}", policy.name, names.join(" and ")));
        callers.push(names);
    }
    callers.dedup();
    match callers.len() {
        0 | 1 => Ok(chosen),
        // Only the operator knows which of them is the caller, and which one others share.
        _ => Err(ChoiceError::SeveralCallers(described.join(", "))),
    }
}

/// Whether this request's counter is shared with other callers, in which case the policy must be named explicitly.
fn is_shared<'a>(policy: &'a Policy, attributes: &Attributes<'a>) -> bool {
    let identity = policy.identity(attributes);
    let is_of_request = |name: &str| matches!(name, "route" | "method" | "tier");
    let is_personal = |name: &str| matches!(name, "api_key" | "user");
    // If an API key or user is given, any other attribute identifies a group, such as an organization.
    identity.iter().all(|(name, _)| is_of_request(name))
        || (attributes.iter().any(|(name, _)| is_personal(name))
            && !identity.iter().any(|(name, _)| is_personal(name)))
}

/// Like [`choose`], but requires exactly one limit.
pub(super) fn choose_one<'a>(
    policies: impl Iterator<Item = &'a Arc<Policy>>,
    attributes: &'a Attributes<'a>,
    policy_name: Option<&str>,
    limit_name: Option<&str>,
) -> Result<ResetTarget<'a>, ChoiceError> {
    match *choose(policies, attributes, policy_name, limit_name)? {
        [(policy, limit)] => Ok(ResetTarget::new(attributes, policy, limit)),
        ref several => {
            let names =
                several.iter().map(|(policy, limit)| format!("{}/{}", policy.name, limit.name));
            Err(ChoiceError::SeveralLimits(names.collect::<Vec<_>>().join(", ")))
        }
    }
}

#[cfg(test)]
mod tests {
    use tidegate_core::policy::PolicySet;

    use super::*;

    const POLICIES: &str = r#"
[[policy]]
name = "key"
key = ["api_key"]
limit = [{ name = "hourly", quota = 5, window = "1h" }, { name = "monthly", quota = 9, window = "month" }]

[[policy]]
name = "org"
key = ["org"]
limit = [{ name = "monthly", quota = 99, window = "month" }]

[[policy]]
name = "address"
key = ["ip", "route"]
limit = [{ name = "monthly", quota = 99, window = "month" }]

[[policy]]
name = "service"
key = []
limit = [{ name = "monthly", quota = 999, window = "month" }]
"#;

    fn chosen(
        attributes: &Attributes<'_>,
        policy: Option<&str>,
        limit: Option<&str>,
    ) -> Result<String, ChoiceError> {
        let in_force = PolicySet::parse(POLICIES).unwrap();
        let mut names = Vec::new();
        for (policy, limit) in choose(in_force.matching(attributes), attributes, policy, limit)? {
            names.push(format!("{}/{}", policy.name, limit.name));
        }
        Ok(names.join(" "))
    }

    #[test]
    fn shared_counters_require_explicit_policy() {
        let key = [("api_key", "k")];
        let both = [("api_key", "k"), ("org", "acme")];
        assert_eq!(chosen(&key, None, None).unwrap(), "key/hourly key/monthly");
        assert_eq!(chosen(&key, None, Some("monthly")).unwrap(), "key/monthly");
        assert_eq!(chosen(&key, Some("service"), None).unwrap(), "service/monthly");
        assert_eq!(chosen(&key, Some("org"), None), Err(ChoiceError::NoLimit));
        assert_eq!(chosen(&key, None, Some("daily")), Err(ChoiceError::NoLimit));
        assert_eq!(chosen(&both, None, None).unwrap(), "key/hourly key/monthly");
        assert_eq!(chosen(&[("org", "acme")], None, None).unwrap(), "org/monthly");
        assert_eq!(
            chosen(&[("user", "u"), ("org", "acme")], None, None),
            Err(ChoiceError::NoLimit)
        );
        assert_eq!(chosen(&[("route", "/")], None, None), Err(ChoiceError::NoLimit));
        let groups = chosen(&[("org", "acme"), ("ip", "192.0.2.1")], None, None);
        assert!(matches!(groups, Err(ChoiceError::SeveralCallers(_))));
        assert_eq!(chosen(&both, None, Some("hourly")).unwrap(), "key/hourly");
        assert_eq!(chosen(&both, Some("org"), None).unwrap(), "org/monthly");
    }
}
