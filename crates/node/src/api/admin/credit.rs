//! `POST /v1/credit`: an operator adds units to a caller's quantity, until its window ends.

use axum::{
    Extension,
    extract::{Request, State},
    http::StatusCode,
    response::Response,
};
use serde::{Deserialize, Serialize};
use tidegate_core::{
    engine::CreditAnswer,
    policy::{Algorithm, QUANTITY_MAX},
};
use tidegate_limiter::{UtcTime, queries::ClusterQueries};
use tidegate_listener::{problem::HttpProblem, response};

use super::selector::{Labels, Resolver, Selector, as_attributes, audit_event, tier_warning};
use crate::{
    api::{
        choice::ChoiceError,
        http::{errors::to_problem, key_and_body, parse_body},
    },
    audit::Actor,
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CreditRequest {
    name: Option<String>,
    id: Option<String>,
    #[serde(default)]
    attributes: Labels,
    policy: Option<String>,
    limit: Option<String>,
    amount: u64,
}

#[derive(Serialize)]
struct CreditResponse<'a> {
    policy: &'a str,
    limit: &'a str,
    scope: &'static str,
    /// The attributes that identify the caller; empty if all callers share the count.
    key: &'a Labels,
    credit: u64,
    quantity: u64,
    used: u64,
    until: UtcTime,
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
}

/// Answers when this region's store has the credit.
pub(super) async fn credit(
    State(queries): State<ClusterQueries>,
    Extension(actor): Extension<Actor>,
    request: Request,
) -> Result<Response, HttpProblem> {
    let (idempotency_key, body) = key_and_body(request).await?;
    let CreditRequest { name, id, attributes, policy, limit, amount } = parse_body(&body)?;
    if !(1..=QUANTITY_MAX).contains(&amount) {
        return Err(HttpProblem::field("amount", format!("expected 1 to {QUANTITY_MAX}")));
    }

    let attributes = as_attributes(&attributes);
    let policies = queries.limiter().policies();
    let resolver = Resolver {
        queries: Some(&queries),
        policies: &policies,
        secret: queries.limiter().secret(),
        policy: policy.as_deref(),
        limit: limit.as_deref(),
    };
    let mut targets =
        resolver.targets(Selector::new(name.as_deref(), id.as_deref(), &attributes)?).await?;

    // A burst limit beside the quota takes no credit, so it does not make the request ambiguous.
    if targets.iter().any(|(_, limit)| limit.algorithm == Algorithm::FixedWindow) {
        targets.retain(|(_, limit)| limit.algorithm == Algorithm::FixedWindow);
    }
    let [target @ (caller, limit)] = &*targets else {
        let names =
            targets.iter().map(|(caller, limit)| format!("{}/{}", caller.policy.name, limit.name));
        return Err(ChoiceError::SeveralLimits(names.collect::<Vec<_>>().join(", ")).into());
    };

    let pending = queries.limiter().credit(caller, limit, amount, idempotency_key.as_deref());
    let granted = actor.track(&[audit_event("credit", target, Some(amount))], pending).await;
    let CreditAnswer { credit, quantity, used, until } = granted.map_err(to_problem)?;

    let body = CreditResponse {
        policy: &caller.policy.name,
        limit: &limit.name,
        scope: limit.scope.as_str(),
        key: &caller.labels,
        credit,
        quantity,
        used,
        until: until.into(),
        warning: tier_warning(caller),
    };
    Ok(response::json(StatusCode::OK, &body))
}
