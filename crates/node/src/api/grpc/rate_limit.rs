//! `RateLimitService/ShouldRateLimit`. Calls are decided by their domain's descriptor tree. If it has none, policies
//! apply, and the descriptors become the subjects of a single check.

use std::{borrow::Cow, net::IpAddr, sync::Arc, time::Duration};

use axum::{Extension, extract::State, http::HeaderMap, response::Response};
use tidegate_core::{
    check::{CheckSubject, Decision, DescriptorCall, QuotaMode},
    policy::{MatchBudget, TimeUnit},
    time::{CalendarUnit, Window},
};
use tidegate_customers::CustomerRow;
use tidegate_envoy::{
    call::GrpcCall,
    descriptors::{self, capped, code, cost_of, mode_of, to_unit, whole_seconds},
    rate_limit::{
        Descriptor, DescriptorStatus, Entry, RateLimit, RateLimitRequest, RateLimitResponse,
        rate_limit::Unit,
    },
};
use tidegate_limiter::{
    CheckRequest, RateLimiter,
    bounds::{MAX_ATTRIBUTES, MAX_SUBJECTS},
    internal::DescriptorRequest,
};
use tidegate_listener::front::RemoteIp;
use tidegate_system::clock;
use tonic::Status;

use super::RateLimitService;
use crate::{
    api::http::{
        AmbiguousRoute, Api,
        attributes::{AttributePairs, borrowed},
        choose_route, headers,
    },
    audit::{Actor, AuditEvent},
};

pub(super) async fn should_rate_limit<L: RateLimiter>(
    State(service): State<Arc<RateLimitService<L>>>,
    Extension(RemoteIp(peer)): Extension<RemoteIp>,
    call: GrpcCall,
) -> Response {
    if service.authenticate(&call.metadata).is_err() {
        // Envoy fails open on an error, and a response with another mode is one.
        let RateLimitRequest { quota_mode, .. } = call.message().unwrap_or_default();
        let denial =
            RateLimitResponse { overall_code: code(false), quota_mode, ..Default::default() };
        return service.respond(Ok(denial));
    }
    if let Some(reason) = call.too_large() {
        return service.respond(Ok(service.reject(reason)));
    }
    let result = match call.message() {
        // Envoy cancels slow calls, and a cost that it sends after the response must still be recorded.
        Ok(request) if may_adjust_usage(&request) => {
            let service = Arc::clone(&service);
            let task = async move {
                service.decide(&request, call.deadline(), &call.metadata, peer).await
            };
            tokio::spawn(task)
                .await
                .unwrap_or_else(|error| Err(Status::internal(error.to_string())))
        }
        Ok(request) => {
            call.cancel_if_reset().await;
            service.decide(&request, call.deadline(), &call.metadata, peer).await
        }
        Err(status) => Err(status),
    };
    service.respond(result)
}

/// Whether a call may be a refund or a usage report, which must be applied even if Envoy has stopped waiting.
///
/// A report (`apply_on_stream_done`) looks like any other call with an explicit cost, unless it states its mode.
fn may_adjust_usage(request: &RateLimitRequest) -> bool {
    let adjusts =
        |descriptor: &Descriptor| descriptor.is_negative_hits || descriptor.hits_addend.is_some();
    match mode_of(request) {
        Ok(QuotaMode::CheckAndConsume) => {
            request.hits_addend > 1 || request.descriptors.iter().any(adjusts)
        }
        Ok(QuotaMode::Consume) => true,
        Ok(QuotaMode::Check) | Err(_) => false,
    }
}

impl<L: RateLimiter> RateLimitService<L> {
    /// Decides a call, waiting up to `deadline` for the store.
    ///
    /// # Errors
    ///
    /// Fails if Envoy is misconfigured. Anything that a downstream client can trigger yields a denial instead.
    pub async fn decide(
        &self,
        request: &RateLimitRequest,
        deadline: Duration,
        metadata: &HeaderMap,
        peer: IpAddr,
    ) -> Result<RateLimitResponse, Status> {
        let started = self.clock.now();
        let result = self.decide_call(request, deadline, metadata, peer).await;
        self.metrics
            .envoy
            .count_call(clock::duration(self.clock.now().since(started)), result.is_err());
        result.map(|response| RateLimitResponse { quota_mode: request.quota_mode, ..response })
    }

    /// Checks that a call has the check token, if one is required.
    ///
    /// # Errors
    ///
    /// `PERMISSION_DENIED`, with an explanation.
    pub fn authenticate(&self, metadata: &HeaderMap) -> Result<(), Status> {
        self.http
            .require_check_token(&metadata.into())
            .map_err(|problem| Status::permission_denied(problem.detail))
    }

    async fn decide_call(
        &self,
        request: &RateLimitRequest,
        deadline: Duration,
        metadata: &HeaderMap,
        peer: IpAddr,
    ) -> Result<RateLimitResponse, Status> {
        validate(request)?;
        let mode = mode_of(request)?;
        let trace = self.http.trace(metadata);
        let trace = trace.as_ref();
        let rows = self.rows_of(request, mode);
        let mut descriptors = descriptors::read(request)?;
        for (descriptor, row) in descriptors.iter_mut().zip(&rows) {
            row.fill(&mut descriptor.entries, &self.http.gateway.settings.trusted_attributes);
        }
        let descriptors = &descriptors;
        let call =
            DescriptorRequest { domain: &request.domain, descriptors, mode, deadline, trace };

        if descriptors.iter().any(|descriptor| descriptor.is_refund) {
            let actor = self.http.authorize_refund(metadata, Some(peer)).map_err(|problem| {
                Status::unauthenticated(format!("is_negative_hits: {}", problem.detail))
            })?;
            self.audit_refunds(&actor, call);
        }

        match self.http.limiter.check_descriptors(call).await {
            Ok(Some(response)) => Ok(descriptors::to_message(response, self.headers.as_ref())),
            Ok(None) => {
                // Like a report, this can bill more than a quota, which the check token does not allow.
                if mode == QuotaMode::Consume {
                    self.http.authorize_refund(metadata, Some(peer)).map_err(|problem| {
                        Status::unauthenticated(format!("quota_mode CONSUME: {}", problem.detail))
                    })?;
                }
                Box::pin(self.decide_by_policies(request, &rows, call)).await
            }
            Err(error) => Err(Status::invalid_argument(error.to_string())),
        }
    }

    /// Looks up each descriptor in the customer directory. The list is empty if there is none.
    fn rows_of(&self, request: &RateLimitRequest, mode: QuotaMode) -> Vec<CustomerRow> {
        let Api { customers, gateway, .. } = &*self.http;
        if customers.by().is_none() {
            return Vec::new();
        }

        let mut has_claim = false;
        let row_of = |descriptor: &Descriptor| {
            let entries = descriptor.entries.iter();
            let mut pairs: AttributePairs<'_> = entries
                .map(|entry| (Cow::from(&*entry.key), String::from_utf8_lossy(&entry.value)))
                .collect();
            has_claim |= customers.remove_claims(&mut pairs, &gateway.settings.trusted_attributes);
            if mode == QuotaMode::Consume || descriptor.is_negative_hits {
                customers.find_for_usage(&pairs, clock::unix_millis())
            } else {
                customers.find(&pairs)
            }
        };
        let mut rows: Vec<_> = request.descriptors.iter().map(row_of).collect();
        // All descriptors describe one request, so a row for one of them is enough.
        if has_claim && !rows.iter().any(CustomerRow::is_found) {
            rows.iter_mut().for_each(CustomerRow::reject_claim);
        }
        rows
    }

    /// Logs a call's refunds up front. They run in the background, and can outlive the call.
    fn audit_refunds(&self, actor: &Actor, request: DescriptorRequest<'_>) {
        let policies = self.http.limiter.policies();
        let secret = self.http.limiter.hash_key();
        // In both cases, the limiter refunds nothing either.
        let Some(domain) = policies.descriptors.domain(request.domain) else { return };
        let Ok(call) = DescriptorCall::new(domain, &secret, request.descriptors) else { return };

        for refund in call.refunds() {
            actor.record(&AuditEvent {
                policy: Some(request.domain),
                caller: Some(refund.caller),
                amount: Some(refund.cost),
                ..AuditEvent::new("refund")
            });
        }
    }

    async fn decide_by_policies(
        &self,
        request: &RateLimitRequest,
        rows: &[CustomerRow],
        DescriptorRequest { mode, deadline, trace, .. }: DescriptorRequest<'_>,
    ) -> Result<RateLimitResponse, Status> {
        validate_for_policies(request)?;
        let descriptors = request.descriptors.iter();
        let mut budget = MatchBudget::ENFORCED;
        let read = |(index, descriptor)| {
            attributes_of(&self.http, &request.domain, descriptor, rows.get(index), &mut budget)
        };
        let pairs: Vec<_> = match descriptors.clone().enumerate().map(read).collect() {
            Ok(pairs) => pairs,
            Err(error) => return Ok(self.reject(&format!("route: {error}"))),
        };
        let attributes: Vec<_> = pairs.iter().map(borrowed).collect();
        let costs = descriptors.map(|descriptor| cost_of(request, descriptor));
        let subjects: Vec<_> = attributes
            .iter()
            .zip(costs)
            .map(|(attributes, cost)| CheckSubject { attributes, cost })
            .collect();
        let policies = self.http.limiter.policies();
        if mode == QuotaMode::Consume
            && attributes.iter().any(|one| policies.denies_unknown_key(one))
        {
            return Err(Status::invalid_argument(
                "descriptors: the key is not in the customer directory, so its usage belongs to nobody",
            ));
        }
        let first = subjects.first().expect("a valid request has a descriptor");
        let check = CheckRequest::new(first.attributes, first.cost)
            .without_slots()
            .deadline(deadline)
            .trace(trace);
        match self.http.limiter.check_subjects(check, &subjects, mode).await {
            Ok(decision) => {
                self.http.gateway.report_unsupported(&decision);
                Ok(to_message(&decision, subjects.len()))
            }
            // Deny rather than fail, since a client can use optional headers to control how many limits apply.
            Err(error) => Ok(self.reject(&error.to_string())),
        }
    }

    /// Denies a request that cannot be checked. An error would make Envoy fail open.
    fn reject(&self, reason: &str) -> RateLimitResponse {
        self.log_error(reason);
        RateLimitResponse { overall_code: code(false), ..Default::default() }
    }
}

fn validate(request: &RateLimitRequest) -> Result<(), Status> {
    if request.domain.is_empty() {
        return Err(Status::invalid_argument("domain: must not be empty"));
    }
    let found = request.descriptors.len();
    if !(1..=MAX_SUBJECTS).contains(&found) {
        return Err(Status::invalid_argument(format!(
            "descriptors: expected 1 to {MAX_SUBJECTS}, found {found}"
        )));
    }
    match request
        .descriptors
        .iter()
        .position(|descriptor| descriptor.entries.len() > MAX_ATTRIBUTES)
    {
        Some(index) => Err(Status::invalid_argument(format!(
            "descriptors[{index}].entries: expected at most {MAX_ATTRIBUTES}"
        ))),
        None => Ok(()),
    }
}

fn validate_for_policies(request: &RateLimitRequest) -> Result<(), Status> {
    for (index, descriptor) in request.descriptors.iter().enumerate() {
        let (field, remedy) = match descriptor {
            Descriptor { limit: Some(_), .. } => ("limit", "a tier or an override of the policy"),
            Descriptor { is_negative_hits: true, .. } => ("is_negative_hits", "POST /v1/refund"),
            _ => continue,
        };
        return Err(Status::unimplemented(format!(
            "descriptors[{index}].{field}: requires a descriptor file for this domain; with policies, use {remedy}"
        )));
    }
    Ok(())
}

/// Converts a descriptor to attributes. If a name is repeated, policies see the first value.
fn attributes_of<'a>(
    api: &Api<impl RateLimiter>,
    domain: &'a str,
    descriptor: &'a Descriptor,
    row: Option<&'a CustomerRow>,
    budget: &mut MatchBudget,
) -> Result<AttributePairs<'a>, AmbiguousRoute> {
    let mut pairs = AttributePairs::with_capacity(descriptor.entries.len() + 2);
    pairs.push(("domain".into(), domain.into()));
    let mut other_routes = Vec::new();
    for Entry { key, value } in &descriptor.entries {
        let mut value = String::from_utf8_lossy(value);
        // Normalize, so that a client cannot evade a policy with a query string or another spelling.
        if key == "route" && value.starts_with('/') {
            other_routes.append(&mut api.gateway.other_routes(&value));
            value = Cow::Owned(api.gateway.route_of(&value).into_owned());
        }
        pairs.push((key.into(), value));
    }
    // Envoy may have taken any entry from its client's headers.
    api.customers.remove_claims(&mut pairs, &api.gateway.settings.trusted_attributes);
    if let Some(row) = row {
        row.add_to(&mut pairs);
    }
    // Envoy cannot rename this entry, and only `ip` counts IPv6 by network.
    let address = pairs.iter().find(|(name, _)| name == "remote_address");
    pairs.extend(address.map(|(_, address)| ("ip".into(), address.clone())));
    if !other_routes.is_empty() {
        choose_route(&api.limiter.policies(), &mut pairs, &other_routes, budget)?;
    }
    Ok(pairs)
}

fn to_message(decision: &Decision, descriptors: usize) -> RateLimitResponse {
    let header = |(name, value): (&str, &str)| Entry { key: name.into(), value: value.into() };
    RateLimitResponse {
        overall_code: code(decision.allowed),
        statuses: (0..descriptors).map(|subject| status_of(decision, subject)).collect(),
        // Envoy derives `X-RateLimit-*` from the statuses.
        response_headers_to_add: headers::without_legacy(decision).fields().map(header).collect(),
        ..Default::default()
    }
}

fn status_of(decision: &Decision, subject: usize) -> DescriptorStatus {
    let Some(verdict) = decision.binding_of(subject) else {
        // A block without a policy denies with no limits at all.
        let is_allowed = decision.allowed || !decision.limits.is_empty();
        return DescriptorStatus { code: code(is_allowed), ..Default::default() };
    };
    let code = code(verdict.allowed || verdict.policy.shadow);
    // Envoy turns the other fields into `X-RateLimit-*`.
    let Some(verdict) = decision.advertised_binding(Some(subject)) else {
        return DescriptorStatus { code, ..Default::default() };
    };
    let limit = verdict.limit();
    DescriptorStatus {
        code,
        current_limit: Some(RateLimit {
            name: limit.name.to_string(),
            requests_per_unit: capped(limit.quota),
            unit: unit_of(limit.window).into(),
            // Envoy versions without this field would report the wrong window.
            unit_multiplier: None,
        }),
        limit_remaining: capped(verdict.remaining),
        duration_until_reset: Some(whole_seconds(decision.advertised_reset(verdict))),
    }
}

fn unit_of(window: Window) -> Unit {
    match window.unit() {
        Some((CalendarUnit::Day, _)) => Unit::Day,
        Some((CalendarUnit::Week, _)) => Unit::Week,
        Some((CalendarUnit::Month, _)) => Unit::Month,
        Some((CalendarUnit::Year, _)) => Unit::Year,
        None => {
            let named =
                TimeUnit::ALL.into_iter().find(|unit| window.length() == Some(unit.length()));
            named.map_or(Unit::Unknown, to_unit)
        }
    }
}
