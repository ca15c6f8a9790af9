//! `GET /v1/status`: a node's cluster view, problems and policies in one response.

use axum::{extract::State, http::StatusCode, response::Response};
use serde::Serialize;
use tidegate_core::policy::{Policy, PolicySet};
use tidegate_listener::response;

use crate::api::admin::{AdminState, ClusterView, NodeProblem, PolicyControl, PolicyStatus};

/// The maximum number of problems in a response.
const MAX_PROBLEMS: usize = 100;
/// The maximum number of attribute names in a response.
const MAX_ATTRIBUTE_NAMES: usize = 8;
/// The maximum number of overrides per policy to scan for attribute names.
const MAX_OVERRIDES_READ: usize = 100;

#[derive(Serialize)]
struct NodeStatus<'a> {
    cluster: ClusterView,
    problems: Vec<NodeProblem>,
    warnings: Vec<String>,
    /// The limits whose callers can be listed.
    listed: Vec<ListedLimit<'a>>,
    attributes: Vec<&'a str>,
    release: Option<PolicyStatus>,
    #[cfg(feature = "webhooks")]
    webhooks: Option<Vec<tidegate_webhook::SenderStatus>>,
}

#[derive(Serialize)]
struct ListedLimit<'a> {
    policy: &'a str,
    limit: &'a str,
    shadow: bool,
    has_ban: bool,
    /// Whether several callers can have the same labels.
    has_hidden_key: bool,
    algorithm: &'static str,
    /// Approximate for calendar windows.
    window_ms: u64,
}

/// Served from memory. The response contains no caller data, so it needs no token.
pub(super) async fn status(State(node): AdminState) -> Response {
    let in_force = node.policies();
    let mut policies: Vec<_> =
        in_force.policies.iter().filter(|one| !one.labels.is_empty()).collect();
    // During a canary, a policy's two versions are adjacent.
    policies.dedup_by_key(|policy| &policy.id);
    let listed = policies.iter().flat_map(|policy| {
        policy.limits.iter().map(|limit| ListedLimit {
            policy: &policy.name,
            limit: &limit.name,
            shadow: policy.shadow,
            has_ban: limit.ban.is_some(),
            has_hidden_key: policy
                .key
                .iter()
                .flatten()
                .any(|name| !policy.labels.iter().any(|label| **label == **name)),
            algorithm: limit.algorithm.as_str(),
            window_ms: limit.window.nominal_length().as_millis(),
        })
    });
    let (warnings, problems): (Vec<_>, Vec<_>) =
        node.problems().into_iter().partition(NodeProblem::is_warning);
    let customers = node.customers();
    let status = NodeStatus {
        cluster: node.cluster(),
        problems: problems.into_iter().take(MAX_PROBLEMS).collect(),
        warnings: warnings.into_iter().map(|warning| warning.text).collect(),
        listed: listed.collect(),
        attributes: attribute_names(&in_force, customers.by()),
        release: node.policy_control().map(PolicyControl::status),
        #[cfg(feature = "webhooks")]
        webhooks: node.webhooks().map(tidegate_webhook::Webhooks::status),
    };
    response::json(StatusCode::OK, &status)
}

/// The attributes that the policies read. Those that identify callers come first.
fn attribute_names<'a>(set: &'a PolicySet, directory_key: Option<&'a str>) -> Vec<&'a str> {
    let keys = set.policies.iter().flat_map(|policy| policy.key.iter().flatten());
    let matched = set.policies.iter().flat_map(|policy| matched_names(policy));
    let mut names = Vec::new();
    for name in directory_key.into_iter().chain(keys.map(|name| &**name)).chain(matched) {
        if names.len() < MAX_ATTRIBUTE_NAMES && !names.contains(&name) {
            names.push(name);
        }
    }
    names
}

/// The attributes that choose a policy, its tier or its override.
fn matched_names(policy: &Policy) -> impl Iterator<Item = &str> {
    let overrides = policy.overrides.iter().take(MAX_OVERRIDES_READ);
    let conditions = policy.matches.iter().chain(overrides.flat_map(|one| &one.matches));
    let tier = (!policy.tiers.is_empty()).then_some("tier");
    conditions.map(|condition| &*condition.attribute).chain(tier)
}
