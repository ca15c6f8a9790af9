//! `/v1/usage`: how much a caller has used, without charging anything.

use std::{borrow::Cow, collections::BTreeMap, ptr, sync::Arc};

use axum::{
    extract::{Request, State},
    http::StatusCode,
    response::Response,
};
use serde::Serialize;
use tidegate_core::{
    check::{Decision, LimitVerdict, Reason, RegionalUsage},
    policy::{API_KEY, Attributes, MAX_QUOTA, Policy, RequestLimit},
    time::Micros,
};
use tidegate_limiter::{DayUsage, RateLimiter, UsageError};
use tidegate_listener::{
    body::{self, MAX_BODY_BYTES},
    problem::HttpProblem,
    response,
};
use utoipa::ToSchema;

use super::{
    Api,
    attributes::borrowed,
    encode,
    errors::to_problem,
    json,
    keywords::{Algorithm, Consistency, Scope},
    query,
    response::as_object,
    schemas::{AttributeQuery, Check},
};
use crate::api::credential::counted_key;

const INCLUDE_DAYS: (&str, &str) = ("include", "days");

/// A caller's usage under each matching policy.
#[derive(Debug, Serialize, ToSchema)]
pub(in crate::api) struct Usage<'a> {
    /// The region of the responding node.
    pub(in crate::api) region: &'a str,
    pub(in crate::api) policies: Vec<PolicyUsage<'a>>,
    /// The attributes and quotas that the customer directory added. Present only if it knows the key or the customer.
    #[serde(skip_serializing_if = "Option::is_none")]
    directory: Option<BTreeMap<String, String>>,
    /// `unknown_key` if a check would be denied for that reason. Absent otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'static str>,
}

impl<'a> Usage<'a> {
    /// Describes a result of [`RateLimiter::usage`].
    pub(in crate::api) fn new(
        region: &'a str,
        decision: &'a Decision,
        attributes: &Attributes<'a>,
    ) -> Self {
        let policies = decision
            .limits
            .chunk_by(|one, next| ptr::eq(one.policy.underlying(), next.policy.underlying()))
            .map(|limits| policy_usage(decision, limits, attributes))
            .collect();
        Self { region, policies, directory: None, reason: None }
    }
}

#[derive(Debug, Serialize, ToSchema)]
pub(in crate::api) struct PolicyUsage<'a> {
    policy: &'a str,
    /// The attributes that identify the caller.
    #[serde(serialize_with = "as_object")]
    #[schema(value_type = BTreeMap<String, String>)]
    key: Vec<(&'a str, Cow<'a, str>)>,
    limits: Vec<LimitUsage<'a>>,
}

impl<'a> PolicyUsage<'a> {
    /// Describes a policy's verdicts, each with the time left on its ban.
    pub(in crate::api) fn new(
        policy: &'a Policy,
        limits: impl Iterator<Item = (&'a LimitVerdict, Option<Micros>)>,
        attributes: &Attributes<'a>,
    ) -> Self {
        Self {
            policy: &policy.name,
            key: policy.identity(attributes),
            limits: limits.map(|(verdict, ban)| limit_usage(verdict, ban)).collect(),
        }
    }
}

#[derive(Debug, Serialize, ToSchema)]
struct LimitUsage<'a> {
    name: &'a str,
    quota: u64,
    /// Present only if the limit has a unit.
    #[serde(skip_serializing_if = "Option::is_none")]
    unit: Option<&'a str>,
    window_ms: u64,
    window_id: u64,
    #[schema(value_type = Algorithm)]
    algorithm: &'static str,
    #[schema(value_type = Scope)]
    scope: &'static str,
    #[schema(value_type = Option<Consistency>, required)]
    consistency: Option<&'static str>,
    /// Whether this limit would allow a check that costs 1.
    allowed: bool,
    /// If it would not, the longest time until it would. Null if waiting does not help.
    #[schema(required)]
    retry_after_ms: Option<u64>,
    used: u64,
    remaining: u64,
    /// Present, and true, only if the caller's tier may exceed the quota. `remaining` then counts the included units.
    #[serde(skip_serializing_if = "Option::is_none")]
    overage: Option<bool>,
    /// Present, and true, only for a billed limit that merely counts this caller. `quota` and `remaining` are then as large
    /// as a count can be.
    #[serde(skip_serializing_if = "Option::is_none")]
    unlimited: Option<bool>,
    /// The window's usage by day, oldest first. Present only with `include=days`, for a limit with `days`.
    #[serde(skip_serializing_if = "Option::is_none")]
    days: Option<Vec<DayUsage>>,
    /// The part of `quota` that credits have added. Present only if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    credit: Option<u64>,
    /// How much longer the caller is banned. Present only during a ban.
    #[serde(skip_serializing_if = "Option::is_none")]
    banned_for_ms: Option<u64>,
    reset_after_ms: u64,
    /// The usage of each region.
    #[serde(serialize_with = "as_object")]
    #[schema(value_type = BTreeMap<String, RegionUsage>)]
    regions: Vec<(&'a str, RegionUsage)>,
    #[schema(required)]
    staleness_ms: Option<u64>,
    /// How far all regions together may exceed the limit. Null for a regional limit, and until an expected peer first
    /// connects.
    #[schema(required)]
    worst_over_admission: Option<u64>,
    /// This region's share of a `strict` limit.
    #[schema(required)]
    allocation: Option<RegionAllocation>,
}

/// The region's share of a `strict` limit.
#[derive(Debug, Serialize, ToSchema)]
struct RegionAllocation {
    /// The total that this region may spend.
    held: u64,
    /// Units that this region has transferred to others.
    granted: u64,
    /// Units that other regions hold and cannot currently transfer.
    stranded: u64,
}

#[derive(Debug, Serialize, ToSchema)]
struct RegionUsage {
    used: u64,
    refunded: u64,
    #[schema(required)]
    staleness_ms: Option<u64>,
}

/// Read a caller's usage.
///
/// Charges nothing. Returns 503 if the store is unavailable.
#[utoipa::path(
    get, path = "/v1/usage", operation_id = "usage", tag = "usage",
    params(AttributeQuery, ("include" = Option<String>, Query, description = "With `days`, each limit that keeps days has them.")),
    responses((status = 200, description = "The usage under each matching policy.", body = Usage, example = json!({
        "region": "eu", "policies": [{"policy": "plan", "key": {"api_key": "k"}, "limits": [{"name": "monthly",
        "quota": 1000, "window_ms": 2678400000_u64, "window_id": 683, "algorithm": "fixed-window", "scope": "global",
        "consistency": "eventual", "used": 1, "remaining": 999, "reset_after_ms": 189699634,
        "regions": {"eu": {"used": 1, "refunded": 0, "staleness_ms": 0}, "us": {"used": 0, "refunded": 0,
        "staleness_ms": 977}}, "staleness_ms": 977, "worst_over_admission": 0, "allocation": null}]}]
    }))),
)]
pub(crate) async fn get<L: RateLimiter>(
    State(api): State<Arc<Api<L>>>,
    request: Request,
) -> Result<Response, HttpProblem> {
    let query = query::attributes(request.uri().query().unwrap_or_default())?;
    if query.cost.is_some() {
        return Err(HttpProblem::field("cost", "not allowed in a usage query"));
    }
    let mut attributes = borrowed(&query.attributes).to_vec();
    let has_days = attributes.extract_if(.., |pair| *pair == INCLUDE_DAYS).count() > 0;
    respond(&api, &attributes, &[], has_days).await
}

/// Read usage, including request limits.
///
/// Takes the body of a check, and charges nothing. Each request limit has its own entry in `policies`.
#[utoipa::path(
    post, path = "/v1/usage", operation_id = "usageWithLimits", tag = "usage", security((), ("gateway" = [])),
    params(("include" = Option<String>, Query, description = "With `days`, each limit that keeps days has them.")),
    request_body = Check,
    responses((status = 200, description = "The usage under each matching policy.", body = Usage)),
)]
pub(crate) async fn post<L: RateLimiter>(
    State(api): State<Arc<Api<L>>>,
    request: Request,
) -> Result<Response, HttpProblem> {
    let access = api.authenticate(&request.headers().into());
    let query = query::attributes(request.uri().query().unwrap_or_default());
    let has_days = query.is_ok_and(|query| borrowed(&query.attributes).contains(&INCLUDE_DAYS));
    let body = body::read(request.into_body(), MAX_BODY_BYTES).await?;
    let check = json::check(&body)?.if_allowed(|| access)?;
    respond(&api, &borrowed(&check.pairs), &check.limits, has_days).await
}

async fn respond<L: RateLimiter>(
    api: &Api<L>,
    attributes: &Attributes<'_>,
    limits: &[RequestLimit],
    has_days: bool,
) -> Result<Response, HttpProblem> {
    let counted = match api.customers.by() {
        None if api.gateway.reads_authorization() => counted_key(&*api.limiter, attributes).await,
        _ => None,
    };
    let mut attributes = attributes.to_vec();
    for (_, value) in attributes.iter_mut().filter(|(name, _)| *name == API_KEY) {
        *value = counted.as_deref().unwrap_or(value);
    }
    let row = api.customers.find(&attributes);
    row.add_to(&mut attributes);

    let reason = api
        .limiter
        .policies()
        .denies_unknown_key(&attributes)
        .then_some(Reason::UnknownKey.as_str());
    let mut decision = match api.limiter.usage(&attributes, limits).await {
        // A billed policy has no caller for such a key.
        Err(UsageError::Plan(_)) if reason.is_some() => Decision::unlimited(),
        result => result.map_err(to_problem)?,
    };
    // An unlimited caller is still billed. Each policy's limits must stay together.
    for verdict in
        decision.hidden.extract_if(.., |it| it.limit().billed && it.limit().is_unlimited())
    {
        let is_sibling =
            |it: &LimitVerdict| ptr::eq(it.policy.underlying(), verdict.policy.underlying());
        let at =
            decision.limits.iter().rposition(is_sibling).map_or(decision.limits.len(), |at| at + 1);
        decision.limits.insert(at, verdict);
    }

    let mut usage = Usage {
        directory: row.shown(),
        reason,
        ..Usage::new(api.region.as_str(), &decision, &attributes)
    };
    let entries = usage.policies.iter_mut().flat_map(|policy| &mut policy.limits);
    for (entry, verdict) in entries.zip(&decision.limits).filter(|_| has_days) {
        entry.days = api.limiter.days(verdict).await.map_err(to_problem)?;
    }
    Ok(response::json(StatusCode::OK, &usage))
}

/// Builds the usage for one policy. `limits` must not be empty.
fn policy_usage<'a>(
    decision: &Decision,
    limits: &'a [LimitVerdict],
    attributes: &Attributes<'a>,
) -> PolicyUsage<'a> {
    let with_bans = limits.iter().map(|verdict| (verdict, decision.ban_of(verdict)));
    PolicyUsage::new(limits[0].policy.underlying(), with_bans, attributes)
}

fn limit_usage(verdict: &LimitVerdict, ban: Option<Micros>) -> LimitUsage<'_> {
    let limit = verdict.limit();
    let (quota, remaining) = match ban {
        _ if limit.is_unlimited() => (MAX_QUOTA, MAX_QUOTA - verdict.used),
        Some(_) => (limit.quota, 0),
        None => (limit.quota, verdict.remaining),
    };
    let (has_room, retry_after) = verdict.dry_run();
    LimitUsage {
        name: &limit.name,
        quota,
        unit: limit.unit.as_deref(),
        window_ms: verdict.window_length().as_millis(),
        window_id: verdict.public_window_id(),
        algorithm: limit.algorithm.as_str(),
        scope: limit.scope.as_str(),
        consistency: encode::consistency(limit),
        allowed: has_room && ban.is_none(),
        retry_after_ms: ban.max(retry_after).map(Micros::as_millis_ceil),
        used: verdict.used,
        remaining,
        unlimited: limit.is_unlimited().then_some(true),
        days: None,
        overage: limit.allows_overage().then_some(true),
        credit: Some(verdict.policy.credit()).filter(|units| *units > 0),
        banned_for_ms: ban.map(Micros::as_millis_ceil),
        reset_after_ms: verdict.reset_after.as_millis_ceil(),
        regions: verdict.regions.iter().map(region_usage).collect(),
        staleness_ms: verdict.staleness.map(Micros::as_millis),
        worst_over_admission: verdict.worst_over_admission,
        allocation: verdict.allocation.map(|allocation| RegionAllocation {
            held: allocation.held,
            granted: allocation.transferred,
            stranded: allocation.stranded,
        }),
    }
}

fn region_usage(one: &RegionalUsage) -> (&str, RegionUsage) {
    let used = one.counts.used;
    let refunded = one.counts.refunded;
    let staleness_ms = one.staleness.map(Micros::as_millis);
    (one.region.as_str(), RegionUsage { used, refunded, staleness_ms })
}
