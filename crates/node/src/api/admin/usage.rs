//! `POST /v1/callers/usage`: a customer's usage under all its policies, for `tidegate usage` and the console.

use axum::{Extension, extract::State, http::StatusCode, response::Response};
use futures_util::future::{join_all, try_join_all};
use serde::{Deserialize, Serialize};
use tidegate_core::policy::{Attributes, MAX_LABEL_BYTES, QuotaSource, RequestLimit, attribute};
use tidegate_customers::Customers;
use tidegate_limiter::{
    Decision, RateLimiter as _, UsageError,
    fleet::{CallerUse, Fleet, ResolvedCaller},
};
use tidegate_listener::{problem::HttpProblem, response};
use utoipa::ToSchema;

use super::{
    json_body::JsonBody,
    query_errors::problem,
    selector::{
        Labels, NamedCaller, Resolver, Selector, as_attributes, candidates, labels_agree,
        request_limits, tier_warning, unknown_caller,
    },
};
use crate::api::http::{
    errors::to_problem,
    json::LimitObject,
    usage::{PolicyUsage, Usage},
};

const MAX_CALLERS: usize = 32;
/// Labels are truncated at a character boundary, so a longer one may be incomplete.
const MAX_INTACT_LABEL_BYTES: usize = MAX_LABEL_BYTES - 4;

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = CustomerQuery)]
pub(super) struct UsageRequest {
    /// Instead of `attributes`: the exact value of an attribute in `labels`.
    name: Option<String>,
    /// Instead of `attributes`: the caller's ID. Requires `policy`.
    id: Option<String>,
    /// The policy that `id` belongs to.
    policy: Option<String>,
    /// The attributes of the caller's checks.
    #[serde(default)]
    #[schema(value_type = BTreeMap<String, String>)]
    attributes: Labels,
    /// A limit that is sent with the caller's checks. Requires `attributes`.
    request_limit: Option<LimitObject>,
}

#[derive(Default, Serialize, ToSchema)]
#[schema(as = CustomerUsage)]
struct UsageResponse<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    region: Option<&'a str>,
    /// This node's view of `callers` and of other matching policies, as in `/v1/usage`. It adds bans,
    /// staleness, shared counters and request limits.
    #[serde(skip_serializing_if = "Option::is_none")]
    policies: Option<Vec<PolicyUsage<'a>>>,
    /// The customer's usage in all regions, under each policy that identifies it.
    callers: Vec<CallerUse>,
    /// Present if a block without a policy denies all of the caller's checks, such as `run-time override on api_key`.
    #[serde(skip_serializing_if = "Option::is_none")]
    blocked_by: Option<String>,
    /// The attributes and quotas that the customer directory added. Present only if it knows the key or the customer.
    #[serde(skip_serializing_if = "Option::is_none")]
    directory: Option<std::collections::BTreeMap<String, String>>,
    warnings: Vec<String>,
}

/// Read a customer's usage under all its policies.
#[utoipa::path(
    post, path = "/v1/callers/usage", operation_id = "customer_usage", tag = "operators", security(("operator" = [])),
    request_body = UsageRequest,
    responses((status = 200, description = "The usage, with warnings about unknown tiers or billing dates.", body = UsageResponse)),
)]
pub(super) async fn usage(
    State(fleet): State<Fleet>,
    Extension(customers): Extension<Customers>,
    JsonBody(request): JsonBody<UsageRequest>,
) -> Result<Response, HttpProblem> {
    let named =
        NamedCaller::new(Some(&fleet), &customers, request.name, request.id, request.attributes)
            .await;
    let policies = fleet.limiter().policies();
    let (attributes, row) = (named.attributes(&policies), &named.row);
    let limits = request_limits(request.request_limit, &attributes)?;
    let selector = named.selector(&attributes)?;

    let resolver = Resolver {
        fleet: Some(&fleet),
        policies: &policies,
        secret: fleet.limiter().hash_key(),
        policy: request.policy.as_deref(),
        limit: None,
    };
    match selector {
        Selector::Attributes(attributes) => {
            let mut report = UsageResponse { directory: row.shown(), ..UsageResponse::default() };
            let key =
                customers.by().filter(|by| !row.is_found() && attribute(attributes, by).is_some());
            let is_denied = policies.denies_unknown_key(attributes);
            let effect = if is_denied { ", so its checks are denied" } else { "" };
            report.warnings.extend(
                key.map(|by| format!("this `{by}` is not in the customer directory{effect}")),
            );
            by_attributes(&fleet, &resolver, report, attributes, &limits).await
        }
        _ => by_profile(&fleet, &customers, &resolver, selector).await,
    }
}

async fn by_attributes(
    fleet: &Fleet,
    resolver: &Resolver<'_>,
    mut report: UsageResponse<'_>,
    attributes: &Attributes<'_>,
    limits: &[RequestLimit],
) -> Result<Response, HttpProblem> {
    let mut callers = Vec::new();
    for candidate in candidates(resolver.policies, attributes) {
        if candidate.identity.is_empty() || callers.len() > MAX_CALLERS {
            continue;
        }

        callers.push(ResolvedCaller::from_request(&candidate, attributes, &resolver.secret));
    }
    join_all(callers.iter_mut().map(|caller| fleet.lookup.complete_caller(caller))).await;

    let named = resolver.stored(Selector::Attributes(attributes)).await?;
    callers.extend(named.callers);
    report.warnings.extend(named.incomplete);
    respond(fleet, report, &callers, attributes, limits).await
}

/// Reads the usage of the resolved callers, however they were selected.
async fn respond(
    fleet: &Fleet,
    mut report: UsageResponse<'_>,
    callers: &[ResolvedCaller<'_>],
    attributes: &Attributes<'_>,
    limits: &[RequestLimit],
) -> Result<Response, HttpProblem> {
    report.add_callers(fleet, callers).await?;

    let limiter = fleet.limiter();
    let in_force = limiter.policies();
    let block = in_force.global_blocks(attributes).into_iter().max_by_key(|block| block.until);
    report.blocked_by = block.map(|block| QuotaSource::Runtime(block).to_string());

    // A caller that was found by name has no date among its attributes, and the query would be rejected without one.
    let dates: Vec<_> = callers.iter().flat_map(known_dates).collect();
    let mut dated = attributes.to_vec();
    for (name, date) in &dates {
        if attribute(&dated, name).is_none() {
            dated.push((name, date));
        }
    }
    let mut decision = match limiter.usage(&dated, limits).await {
        Ok(decision) => decision,
        Err(UsageError::Plan(_)) if in_force.denies_unknown_key(attributes) => {
            Decision::unlimited()
        }
        Err(error) if callers.is_empty() || !limits.is_empty() => return Err(to_problem(error)),
        Err(error) => {
            report.warnings.push(format!("bans and shared limits are not shown: {error}"));
            return Ok(response::json(StatusCode::OK, &report));
        }
    };
    // The attributes may lack a caller's key, route, tier or billing date, so its limits are read separately. The
    // exception is a check with a request limit, which may replace a quota.
    decision.limits.retain(|verdict| {
        verdict.limit().id.is_ad_hoc()
            || callers.iter().all(|caller| {
                caller.policy.name != verdict.policy.name
                    || (!limits.is_empty() && caller.id == verdict.caller)
            })
    });
    let mut unread: Vec<_> = callers.iter().take(MAX_CALLERS).collect();
    unread.retain(|caller| {
        decision.limits.iter().all(|verdict| {
            verdict.limit().id.is_ad_hoc() || verdict.policy.name != caller.policy.name
        })
    });
    let reads: Vec<_> = unread.iter().map(|caller| fleet.lookup.local_verdicts(caller)).collect();
    let readings = try_join_all(reads).await.unwrap_or_else(|error| {
        report.warnings.push(format!("bans are not shown: the store {}", error.kind.summary()));
        Vec::new()
    });

    let mut policies = Vec::new();
    for (caller, verdicts) in unread.iter().zip(&readings) {
        if !verdicts.is_empty() {
            let with_bans = verdicts.iter().map(|(verdict, ban)| (verdict, *ban));
            policies.push(PolicyUsage::new(caller.policy, with_bans, attributes));
        }
    }
    let matched = Usage::new(fleet.own_region(), &decision, attributes);
    policies.extend(matched.policies);
    let report = UsageResponse { region: Some(matched.region), policies: Some(policies), ..report };
    Ok(response::json(StatusCode::OK, &report))
}

/// The attributes that state a caller's billing dates, as far as they are known.
fn known_dates<'a>(caller: &ResolvedCaller<'a>) -> impl Iterator<Item = (&'a str, String)> {
    caller.policy.limits.iter().filter_map(|limit| {
        Some((limit.anchor.as_deref()?, caller.billing_dates(limit).into_iter().next()?))
    })
}

async fn by_profile(
    fleet: &Fleet,
    customers: &Customers,
    resolver: &Resolver<'_>,
    selector: Selector<'_>,
) -> Result<Response, HttpProblem> {
    let mut found = resolver.stored(selector).await?;
    let Some(first) = found.callers.first().cloned() else {
        let unavailable = |reason| HttpProblem::new(StatusCode::SERVICE_UNAVAILABLE, reason);
        return Err(found.incomplete.map_or_else(unknown_caller, unavailable));
    };

    // An id is specific to one policy. The caller's name links it to the others.
    let name = first
        .policy
        .labels
        .iter()
        .filter(|key| &***key != "tier")
        .find_map(|key| first.labels.get(&**key));
    if let (Selector::Id(_), Some(name)) = (selector, name) {
        let all_policies = Resolver { policy: None, ..*resolver };
        let related =
            all_policies.search(name, |labels| labels_agree(labels, &first.labels)).await?;
        found.callers.extend(
            related.callers.into_iter().filter(|other| other.policy.name != first.policy.name),
        );
        found.incomplete = related.incomplete;
    }

    // Other policies may not have stored this name, but the labels may contain their key.
    let mut attributes = as_attributes(&first.labels);
    attributes.retain(|(_, value)| value.len() <= MAX_INTACT_LABEL_BYTES);
    let row = customers.find(&attributes);
    row.add_to(&mut attributes);
    let mut callers = found.callers;
    let stored = callers.len();
    for candidate in candidates(resolver.policies, &attributes) {
        let is_found = callers.iter().any(|caller| caller.policy.id == candidate.policy.id);
        if !is_found && !candidate.identity.is_empty() && callers.len() <= MAX_CALLERS {
            callers.push(ResolvedCaller::from_request(&candidate, &attributes, &resolver.secret));
        }
    }
    join_all(callers[stored..].iter_mut().map(|caller| fleet.lookup.complete_caller(caller))).await;

    let mut report = UsageResponse { directory: row.shown(), ..UsageResponse::default() };
    report.warnings.extend(found.incomplete);
    respond(fleet, report, &callers, &attributes, &[]).await
}

impl UsageResponse<'_> {
    async fn add_callers(
        &mut self,
        fleet: &Fleet,
        callers: &[ResolvedCaller<'_>],
    ) -> Result<(), HttpProblem> {
        if callers.len() > MAX_CALLERS {
            self.warnings.push(format!(
                "only {MAX_CALLERS} policies are listed: add attributes such as `route`"
            ));
        }

        let mut reads = Vec::new();
        for caller in
            callers.iter().filter(|caller| !caller.policy.limits.is_empty()).take(MAX_CALLERS)
        {
            self.warn_about_assumptions(caller);
            reads.push(async {
                let mut usage = fleet.lookup.usage_of(caller).await?;
                fleet.lookup.add_days(caller, &mut usage).await;
                Ok(usage)
            });
        }
        self.callers = try_join_all(reads).await.map_err(|error| problem(&error))?;
        self.callers.sort_by(|left, right| left.policy.cmp(&right.policy));
        Ok(())
    }

    fn warn_about_assumptions(&mut self, caller: &ResolvedCaller<'_>) {
        self.warnings.extend(tier_warning(caller));
        for limit in &caller.policy.limits {
            if let Err(error) = caller.require_date(limit) {
                let policy = &caller.policy.name;
                self.warnings.push(format!("policy {policy} shows no usage for a limit: {error}"));
            }
        }
    }
}
