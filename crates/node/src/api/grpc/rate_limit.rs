//! `RateLimitService/ShouldRateLimit`: each descriptor is a subject, and all of them are one check.

use std::{borrow::Cow, sync::Arc};

use axum::{extract::State, response::Response};
use opentelemetry_http::HeaderExtractor;
use tidegate_core::{
    check::{CheckSubject, Decision, LimitVerdict},
    time::{CalendarUnit, Micros, Window},
};
use tidegate_envoy::rate_limit::{
    Code, Descriptor, DescriptorStatus, Entry, RateLimit, RateLimitRequest, RateLimitResponse,
    rate_limit::Unit,
};
use tonic::Status;

use super::{EnvoyApi, call::GrpcCall};
use crate::{
    api::http::{
        Gateway,
        attributes::{AttributePairs, borrowed},
        headers,
    },
    service::{
        CheckRequest, RateLimiter,
        bounds::{ATTRIBUTES_MAX, COST_MAX, SUBJECTS_MAX},
    },
};

const DAY_SECONDS: u64 = 86_400;
/// The windows that Envoy has names for, with their seconds.
const UNITS: [(Unit, u64); 7] = [
    (Unit::Second, 1),
    (Unit::Minute, 60),
    (Unit::Hour, 3_600),
    (Unit::Day, DAY_SECONDS),
    (Unit::Week, 7 * DAY_SECONDS),
    (Unit::Month, 30 * DAY_SECONDS),
    (Unit::Year, 365 * DAY_SECONDS),
];

pub(super) async fn should_rate_limit<L: RateLimiter>(
    State(api): State<Arc<EnvoyApi<L>>>,
    call: GrpcCall,
) -> Response {
    api.respond(decide(&api, &call).await)
}

async fn decide<L: RateLimiter>(
    api: &EnvoyApi<L>,
    call: &GrpcCall,
) -> Result<RateLimitResponse, Status> {
    if let Some(reason) = call.too_large() {
        return Ok(refuse(api, reason));
    }
    let request: RateLimitRequest = call.message()?;
    validate(&request)?;
    let descriptors = request.descriptors.iter();
    let read = |descriptor| attributes_of(&api.http.gateway, &request.domain, descriptor);
    let pairs: Vec<_> = descriptors.clone().map(read).collect();
    let attributes: Vec<_> = pairs.iter().map(borrowed).collect();
    let costs = descriptors.map(|descriptor| cost_of(&request, descriptor));
    let subjects: Vec<_> = attributes
        .iter()
        .zip(costs)
        .map(|(attributes, cost)| CheckSubject { attributes, cost })
        .collect();
    let (first, further) = subjects.split_first().expect("a valid request has a descriptor");
    let trace = api.http.trace(&HeaderExtractor(&call.metadata));
    let check = CheckRequest {
        further,
        deadline: Some(call.deadline()),
        trace: trace.as_ref(),
        ..CheckRequest::new(first.attributes, first.cost)
    };
    match api.http.limiter.check(check).await {
        Ok(decision) => Ok(to_message(&decision, subjects.len())),
        // By optional headers, a client chooses how many limits apply.
        Err(error) => Ok(refuse(api, &error.to_string())),
    }
}

/// Refuses a request that cannot be checked. After an error, Envoy would let it pass.
fn refuse<L>(api: &EnvoyApi<L>, reason: &str) -> RateLimitResponse {
    api.log_mistake(reason);
    RateLimitResponse { overall_code: code(false), ..Default::default() }
}

fn validate(request: &RateLimitRequest) -> Result<(), Status> {
    if request.domain.is_empty() {
        return Err(Status::invalid_argument("domain: must not be empty"));
    }
    let found = request.descriptors.len();
    if !(1..=SUBJECTS_MAX).contains(&found) {
        return Err(Status::invalid_argument(format!(
            "descriptors: expected 1 to {SUBJECTS_MAX}, found {found}"
        )));
    }
    for (index, descriptor) in request.descriptors.iter().enumerate() {
        let at = |mistake: &str| format!("descriptors[{index}].{mistake}");
        if descriptor.entries.len() > ATTRIBUTES_MAX {
            return Err(Status::invalid_argument(at(&format!(
                "entries: expected at most {ATTRIBUTES_MAX}"
            ))));
        }
        if descriptor.limit.is_some() {
            return Err(Status::unimplemented(at(
                "limit: not supported yet; use a tier or an override of the policy",
            )));
        }
        if descriptor.is_negative_hits {
            return Err(Status::unimplemented(at(
                "is_negative_hits: not supported yet; use POST /v1/refund",
            )));
        }
    }
    Ok(())
}

/// A descriptor's cost. A huge one is refused like any that exceeds its limit.
fn cost_of(request: &RateLimitRequest, descriptor: &Descriptor) -> u64 {
    descriptor.hits_addend.unwrap_or(request.hits_addend.max(1).into()).min(COST_MAX)
}

/// A descriptor's attributes. Of two with one name, policies see the first.
fn attributes_of<'a>(
    gateway: &Gateway,
    domain: &'a str,
    descriptor: &'a Descriptor,
) -> AttributePairs<'a> {
    let mut pairs = AttributePairs::with_capacity(descriptor.entries.len() + 2);
    pairs.push(("domain".into(), domain.into()));
    for Entry { key, value } in &descriptor.entries {
        let mut value = String::from_utf8_lossy(value);
        // Otherwise a client could avoid a policy by a query, or by another spelling.
        if key == "route" && value.starts_with('/') {
            value = Cow::Owned(gateway.route_of(&value).into_owned());
        }
        pairs.push((key.into(), value));
    }
    // Envoy cannot rename this entry, and only `ip` counts IPv6 by network.
    let address = pairs.iter().find(|(name, _)| name == "remote_address");
    pairs.extend(address.map(|(_, address)| ("ip".into(), address.clone())));
    pairs
}

fn to_message(decision: &Decision, descriptors: usize) -> RateLimitResponse {
    let header = |(name, value): (&str, &str)| Entry { key: name.into(), value: value.into() };
    RateLimitResponse {
        overall_code: code(decision.allowed),
        statuses: (0..descriptors).map(|subject| status_of(decision.binding_of(subject))).collect(),
        // Envoy makes `X-RateLimit-*` itself, from the statuses.
        response_headers_to_add: headers::without_legacy(decision).fields().map(header).collect(),
    }
}

fn status_of(binding: Option<&LimitVerdict>) -> DescriptorStatus {
    let Some(verdict) = binding else {
        return DescriptorStatus { code: code(true), ..Default::default() };
    };
    let capped = |units: u64| u32::try_from(units).unwrap_or(u32::MAX);
    let limit = verdict.limit();
    // Envoy would round down.
    let seconds = verdict.reset_after.as_secs_ceil().cast_signed();
    DescriptorStatus {
        code: code(verdict.allowed || verdict.policy.shadow),
        current_limit: Some(RateLimit {
            name: limit.name.to_string(),
            requests_per_unit: capped(limit.quantity),
            unit: unit_of(limit.window).into(),
        }),
        limit_remaining: capped(verdict.remaining),
        duration_until_reset: Some(prost_types::Duration { seconds, nanos: 0 }),
    }
}

fn unit_of(window: Window) -> Unit {
    match window.unit() {
        Some((CalendarUnit::Day, _)) => Unit::Day,
        Some((CalendarUnit::Week, _)) => Unit::Week,
        Some((CalendarUnit::Month, _)) => Unit::Month,
        None => {
            let named = UNITS
                .iter()
                .find(|(_, seconds)| window.length() == Some(Micros::from_secs(*seconds)));
            named.map_or(Unit::Unknown, |(unit, _)| *unit)
        }
    }
}

fn code(passes: bool) -> i32 {
    if passes { Code::Ok.into() } else { Code::OverLimit.into() }
}
