//! `GET /v1/policies/in-force`: a readable summary of the active policies. Admin only, because conditions may name
//! callers.

use axum::{extract::State, http::StatusCode, response::Response};
use serde::Serialize;
use tidegate_listener::response;

use crate::{api::admin::AdminState, policy_summary};

/// The maximum number of overrides listed per policy.
const MAX_OVERRIDES: usize = 100;

#[derive(Serialize)]
struct ActivePolicies<'a> {
    hash: &'a str,
    policies: Vec<PolicySummary<'a>>,
}

#[derive(Serialize)]
struct PolicySummary<'a> {
    name: &'a str,
    /// In a canary, the old version comes before the new one.
    in_canary: bool,
    /// Setting names and descriptions, in policy file order.
    settings: Vec<(String, String)>,
    overrides_left_out: usize,
}

pub(super) async fn in_force(State(node): AdminState) -> Response {
    let set = node.policies();
    let policies = set.policies.iter().map(|policy| PolicySummary {
        name: &policy.name,
        in_canary: policy.is_in_canary(),
        settings: policy_summary::in_order(policy, MAX_OVERRIDES),
        overrides_left_out: policy.overrides.iter().len().saturating_sub(MAX_OVERRIDES),
    });
    response::json(
        StatusCode::OK,
        &ActivePolicies { hash: &set.hash, policies: policies.collect() },
    )
}
