//! `POST /v1/caller`: a caller's usage, and the policies, tiers and overrides that apply.
//!
//! It is read-only, but uses `POST` to keep caller names out of URLs and to require admin access.

use std::collections::BTreeMap;

use axum::{body::Body, extract::State, http::StatusCode, response::Response};
use serde::{Deserialize, Serialize};
use tidegate_core::policy::{
    Attributes, Condition, ExplainedLimit, Limit, PolicyExplanation, QuotaSource, ValuePattern,
};
use tidegate_limiter::bounds::{MAX_ATTRIBUTES, name_error};
use tidegate_listener::{
    body::{self, MAX_BODY_BYTES},
    problem::HttpProblem,
    response,
};
use tidegate_system::clock;

use crate::api::{
    admin::AdminState,
    http::{errors::to_problem, parse_body, usage::Usage},
};

/// The maximum number of policies explained in a response. Matching policies come first.
const MAX_EXPLAINED: usize = 100;
/// The maximum number of patterns listed per condition.
const MAX_PATTERNS: usize = 8;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CallerRequest {
    attributes: BTreeMap<String, String>,
}

#[derive(Serialize)]
struct CallerResponse<'a> {
    now_ms: u64,
    usage: Usage<'a>,
    explanation: Vec<PolicyMatch<'a>>,
}

/// How one policy applies to the request.
#[derive(Serialize)]
struct PolicyMatch<'a> {
    policy: &'a str,
    shadow: bool,
    /// The conditions that did not match. Empty if the policy applies.
    failed: Vec<FailedCondition<'a>>,
    key: BTreeMap<&'a str, &'a str>,
    anonymous: bool,
    limits: Vec<LimitSource<'a>>,
}

#[derive(Serialize)]
struct FailedCondition<'a> {
    attribute: &'a str,
    negated: bool,
    patterns: Vec<String>,
}

/// The quota of a limit for the request, and where it comes from.
#[derive(Serialize)]
struct LimitSource<'a> {
    name: &'a str,
    /// `None` if the request is unlimited.
    quota: Option<u64>,
    /// The most that may be used at a time: the burst of a bucket, else the quota.
    capacity: Option<u64>,
    default_quota: u64,
    calendar: Option<&'static str>,
    tier: Option<&'a str>,
    r#override: Option<usize>,
    /// Whether it comes from the client's row in a table.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    row: bool,
}

/// Reads the caller's usage from the store without charging anything.
pub(super) async fn look_up(State(node): AdminState, body: Body) -> Result<Response, HttpProblem> {
    let body = body::read(body, MAX_BODY_BYTES).await?;
    let CallerRequest { attributes } = parse_body(&body)?;
    if attributes.len() > MAX_ATTRIBUTES {
        let error = format!("a request has at most {MAX_ATTRIBUTES} attributes");
        return Err(HttpProblem::field("attributes", error));
    }
    if let Some(error) = attributes.keys().find_map(|name| name_error(name)) {
        return Err(HttpProblem::field("attributes", error));
    }
    let attributes: Vec<_> =
        attributes.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();

    let decision = node.usage(&attributes).await.map_err(to_problem)?;
    let region = node.region();
    let policies = node.policies();
    let mut explained = policies.explain(&attributes);
    explained.sort_by_key(|policy| !policy.failed.is_empty());
    explained.truncate(MAX_EXPLAINED);
    let response = CallerResponse {
        now_ms: clock::unix_millis(),
        usage: Usage::new(&region, &decision, &attributes),
        explanation: explained.iter().map(|policy| policy_match(policy, &attributes)).collect(),
    };
    Ok(response::json(StatusCode::OK, &response))
}

fn policy_match<'a>(
    explained: &PolicyExplanation<'a>,
    attributes: &Attributes<'_>,
) -> PolicyMatch<'a> {
    let limits = explained.limits.iter().filter(|_| explained.failed.is_empty());
    PolicyMatch {
        policy: &explained.policy.name,
        shadow: explained.policy.shadow,
        failed: explained.failed.iter().map(|condition| failed_condition(condition)).collect(),
        key: explained.identity.iter().copied().collect(),
        anonymous: explained.policy.is_anonymous(attributes),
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
    let (tier, r#override) = match explained.source {
        QuotaSource::Limit | QuotaSource::Row | QuotaSource::Runtime(_) => (None, None),
        QuotaSource::Tier(tier) => (Some(tier), None),
        QuotaSource::Override(index) => (None, Some(index)),
    };
    LimitSource {
        name: &explained.limit.name,
        quota: explained.applied.map(|limit| limit.quota),
        capacity: explained.applied.map(Limit::capacity),
        default_quota: explained.limit.quota,
        calendar: explained.limit.window.unit().map(|(unit, _)| unit.as_str()),
        tier,
        r#override,
        row: explained.source == QuotaSource::Row,
    }
}
