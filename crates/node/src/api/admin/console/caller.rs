//! `POST /v1/caller`: the policies and limits that apply to a caller.
//!
//! It is read-only, but uses `POST` to keep caller names out of URLs and to require admin access.

use std::collections::BTreeMap;

use axum::{extract::State, http::StatusCode, response::Response};
use serde::{Deserialize, Serialize};
use tidegate_core::{
    ids::Secret,
    policy::{Attributes, Condition, ExplainedLimit, Limit, PolicyExplanation, ValuePattern},
};
use tidegate_limiter::{
    bounds::{MAX_ATTRIBUTES, name_error},
    internal::CallerId,
};
use tidegate_listener::{problem::HttpProblem, response};

use crate::api::admin::{AdminState, json_body::JsonBody};

/// The maximum number of policies explained in a response. Matching policies come first.
const MAX_EXPLAINED: usize = 100;
/// The maximum number of patterns listed per condition.
const MAX_PATTERNS: usize = 8;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CallerRequest {
    attributes: BTreeMap<String, String>,
}

#[derive(Serialize)]
struct CallerResponse<'a> {
    explanation: Vec<PolicyMatch<'a>>,
}

/// How one policy applies to the request.
#[derive(Serialize)]
struct PolicyMatch<'a> {
    policy: &'a str,
    shadow: bool,
    /// The conditions that did not match. Empty if the policy applies.
    failed: Vec<FailedCondition<'a>>,
    anonymous: bool,
    /// The attributes that can identify a caller.
    key: Vec<&'a str>,
    /// The caller that these attributes identify.
    id: CallerId,
    limits: Vec<LimitSource<'a>>,
}

#[derive(Serialize)]
struct FailedCondition<'a> {
    attribute: &'a str,
    negated: bool,
    patterns: Vec<String>,
}

/// A limit as it applies to the request.
#[derive(Serialize)]
struct LimitSource<'a> {
    name: &'a str,
    /// The most that may be used at a time: the burst of a bucket, else the quota. `None` if unlimited.
    capacity: Option<u64>,
    calendar: Option<&'static str>,
}

/// Explains which policies match the attributes.
pub(super) async fn look_up(
    State(node): AdminState,
    JsonBody(CallerRequest { attributes }): JsonBody<CallerRequest>,
) -> Result<Response, HttpProblem> {
    if attributes.len() > MAX_ATTRIBUTES {
        let error = format!("a request has at most {MAX_ATTRIBUTES} attributes");
        return Err(HttpProblem::field("attributes", error));
    }
    if let Some(error) = attributes.keys().find_map(|name| name_error(name)) {
        return Err(HttpProblem::field("attributes", error));
    }
    let mut attributes: Vec<_> =
        attributes.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let row = node.customers().find(&attributes);
    row.add_to(&mut attributes);

    let policies = node.policies();
    let mut explained = policies.explain(&attributes);
    explained.sort_by_key(|policy| !policy.failed.is_empty());
    explained.truncate(MAX_EXPLAINED);
    let secret = node.hash_key();
    let response = CallerResponse {
        explanation: explained
            .iter()
            .map(|policy| policy_match(policy, &attributes, &secret))
            .collect(),
    };
    Ok(response::json(StatusCode::OK, &response))
}

fn policy_match<'a>(
    explained: &PolicyExplanation<'a>,
    attributes: &Attributes<'_>,
    secret: &Secret,
) -> PolicyMatch<'a> {
    let limits = explained.limits.iter().filter(|_| explained.failed.is_empty());
    PolicyMatch {
        policy: &explained.policy.name,
        shadow: explained.policy.shadow,
        failed: explained.failed.iter().map(|condition| failed_condition(condition)).collect(),
        anonymous: explained.policy.is_anonymous(attributes),
        key: explained.policy.key.iter().flatten().map(|name| &**name).collect(),
        id: CallerId(explained.policy.caller(secret, attributes)),
        limits: limits.map(limit_source).collect(),
    }
}

fn failed_condition(condition: &Condition) -> FailedCondition<'_> {
    let patterns = condition.patterns.iter().take(MAX_PATTERNS).map(|pattern| match pattern {
        ValuePattern::Glob(glob) => glob.to_string(),
        ValuePattern::Network(network) => network.to_string(),
    });
    FailedCondition {
        attribute: &condition.attribute,
        negated: condition.negated,
        patterns: patterns.collect(),
    }
}

fn limit_source<'a>(explained: &ExplainedLimit<'a>) -> LimitSource<'a> {
    LimitSource {
        name: &explained.limit.name,
        capacity: explained.applied.as_deref().map(Limit::capacity),
        calendar: explained.limit.window.unit().map(|(unit, _)| unit.as_str()),
    }
}
