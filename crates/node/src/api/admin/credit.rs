//! `POST /v1/credit`: an operator adds units to a caller's quota, until its window ends.

use axum::{
    Extension,
    extract::{Request, State},
    http::StatusCode,
    response::Response,
};
use serde::{Deserialize, Serialize};
use tidegate_core::{
    engine::CreditOutcome,
    policy::{Algorithm, MAX_QUOTA},
};
use tidegate_customers::Customers;
use tidegate_limiter::{
    fleet::{Fleet, QueryError},
    internal::UtcTime,
};
use tidegate_listener::{problem::HttpProblem, response};
use utoipa::ToSchema;

use super::query_errors::problem;
use super::selector::{
    Labels, NamedCaller, Resolver, Target, audit_event, require_one_period, tier_warning,
};
use crate::{
    api::{
        choice::ChoiceError,
        http::{errors::to_problem, key_and_body, keywords::Scope, parse_body},
    },
    audit::Actor,
};

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Credit)]
struct CreditRequest {
    /// Instead of `attributes`: the exact value of an attribute in `labels`.
    name: Option<String>,
    /// Instead of `attributes`: the caller's ID. Requires `policy`.
    id: Option<String>,
    /// The attributes of the caller's checks.
    #[serde(default)]
    #[schema(value_type = BTreeMap<String, String>)]
    attributes: Labels,
    /// Required if several policies match, or if other callers share the count.
    policy: Option<String>,
    limit: Option<String>,
    /// The region whose quota grows, under a regional limit. Defaults to this node's region.
    region: Option<String>,
    /// The units to add.
    #[schema(minimum = 1, maximum = 9007199254740991_u64)]
    amount: u64,
    /// Accepts a customer or billing day that neither the customer directory nor the store knows.
    #[serde(default)]
    force: bool,
}

#[derive(Serialize, ToSchema)]
struct CreditResponse<'a> {
    policy: &'a str,
    limit: &'a str,
    #[schema(value_type = Scope)]
    scope: &'static str,
    /// The attributes that identify the caller; empty if all callers share the count.
    #[schema(value_type = BTreeMap<String, String>)]
    key: &'a Labels,
    credit: u64,
    quota: u64,
    used: u64,
    until: UtcTime,
    /// Present if `quota` assumes the default tier.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
}

/// Grant a caller extra units for the current window.
///
/// A credit cannot be revoked. Under a regional limit, it applies only in one region.
#[utoipa::path(
    post, path = "/v1/credit", tag = "operators", security(("operator" = [])),
    params((
        "Idempotency-Key" = Option<String>, Header, nullable = false, min_length = 1, max_length = 255,
        description = "Credits with the same key count once per window, across all regions."
    )),
    request_body(content = CreditRequest, example = json!({"attributes": {"api_key": "k"}, "limit": "monthly", "amount": 500})),
    responses(
        (status = 200, description = "The increased quota.", body = CreditResponse, example = json!({
            "policy": "plan", "limit": "monthly", "scope": "global", "key": {"api_key": "k"}, "credit": 500,
            "quota": 1500, "used": 1, "until": "2027-01-01T00:00:00Z"
        })),
        (status = 404, description = "No limit matches, or the customer or its billing day is unknown."),
        (status = 409, description = "Several limits match, the limit is not a fixed window, or the caller is \
            unlimited, blocked or already has 24 credits."),
        (status = 503, description = "The credit may have been applied. Retry with the same key."),
    ),
)]
pub(super) async fn credit(
    State(fleet): State<Fleet>,
    Extension(actor): Extension<Actor>,
    Extension(customers): Extension<Customers>,
    request: Request,
) -> Result<Response, HttpProblem> {
    let (idempotency_key, body) = key_and_body(request).await?;
    let CreditRequest { name, id, attributes, policy, limit, region, amount, force } =
        parse_body(&body)?;
    if !(1..=MAX_QUOTA).contains(&amount) {
        return Err(HttpProblem::field("amount", format!("expected 1 to {MAX_QUOTA}")));
    }

    let named = NamedCaller::new(Some(&fleet), &customers, name, id, attributes).await;
    let policies = fleet.limiter().policies();
    let attributes = named.attributes(&policies);
    let resolver = Resolver {
        fleet: Some(&fleet),
        policies: &policies,
        secret: fleet.limiter().hash_key(),
        policy: policy.as_deref(),
        limit: limit.as_deref(),
    };
    let mut targets = resolver.limits(named.selector(&attributes)?).await?;

    // Burst limits cannot be credited, so they do not make the request ambiguous.
    if targets.iter().any(|(_, limit)| limit.algorithm == Algorithm::FixedWindow) {
        targets.retain(|(_, limit)| limit.algorithm == Algorithm::FixedWindow);
    }
    let [target @ (caller, limit)] = &*targets else {
        let names =
            targets.iter().map(|(caller, limit)| format!("{}/{}", caller.policy.name, limit.name));
        return Err(ChoiceError::SeveralLimits(names.collect::<Vec<_>>().join(", ")).into());
    };

    if !force {
        require_known(&fleet, &customers, target).await?;
    }
    require_one_period(target)?;

    let key = idempotency_key.as_deref();
    let pending = async {
        match region.as_deref().filter(|region| *region != fleet.own_region()) {
            Some(region) => fleet
                .credits
                .grant_in(region, caller, limit, amount, key)
                .await
                .map_err(remote_problem),
            None => fleet.limiter().credit(caller, limit, amount, key).await.map_err(to_problem),
        }
    };
    let CreditOutcome { credit, quota, used, until } =
        actor.track(&[audit_event("credit", target, Some(amount))], pending).await?;

    let body = CreditResponse {
        policy: &caller.policy.name,
        limit: &limit.name,
        scope: limit.scope.as_str(),
        key: &caller.labels,
        credit,
        quota,
        used,
        until: until.into(),
        warning: tier_warning(caller),
    };
    Ok(response::json(StatusCode::OK, &body))
}

/// Fails if neither the directory nor the store knows the caller with this billing day, since a credit cannot be revoked.
async fn require_known(
    fleet: &Fleet,
    customers: &Customers,
    (caller, limit): &Target<'_>,
) -> Result<(), HttpProblem> {
    let attributes = caller.known_attributes();
    let outline = customers.0.as_ref().and_then(|directory| directory.outline());
    if !outline.is_some_and(|it| it.should_list(caller.policy, &attributes))
        || caller.is_stored(limit)
    {
        return Ok(());
    }
    let row = customers.find(&attributes);
    if row.is_found() && caller.has_period_of(limit, &row.added_to(&attributes)) {
        return Ok(());
    }

    if caller.require_date(limit).is_ok() {
        let usage = fleet.lookup.usage_of(caller).await.map_err(|error| problem(&error))?;
        if usage.limits.iter().any(|entry| *entry.limit == *limit.name && entry.used > 0) {
            return Ok(());
        }
    }
    let subject = if row.is_found() { "billing day" } else { "customer" };
    let detail = format!(
        "neither the customer directory nor the store knows this {subject}, so nothing was credited: correct it, or send \
         `force` (--force)"
    );
    Err(HttpProblem::new(StatusCode::NOT_FOUND, detail))
}

fn remote_problem(error: QueryError) -> HttpProblem {
    match error {
        QueryError::NotFound(message) => HttpProblem::field("region", message),
        QueryError::Unsupported(message) => HttpProblem::new(StatusCode::CONFLICT, message),
        other => HttpProblem::new(StatusCode::SERVICE_UNAVAILABLE, other.to_string()),
    }
}
