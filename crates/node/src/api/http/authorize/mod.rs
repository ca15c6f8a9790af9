//! `/v1/authorize`: checks a request before a gateway forwards it.
//!
//! Attributes come from the path and the forwarded headers, some of which the client may have set. Conflicting values
//! are therefore rejected rather than resolved by precedence.
//!
//! The body and query are ignored, as is `Idempotency-Key`, which belongs to the original request rather than the
//! check.

use std::{mem, net::IpAddr, sync::Arc, time::Duration};

use axum::{
    extract::{Request, State},
    http::StatusCode,
};
use tidegate_core::{
    check::{Decision, Reason},
    policy::{API_KEY, CUSTOMER, MatchBudget, PolicySet},
};
use tidegate_customers::{CustomerRow, Customers};
use tidegate_limiter::{
    Attempt, CheckRequest, RateLimiter,
    bounds::value_error,
    telemetry::{HeaderMeaning, TraceSpan},
};
use tidegate_listener::{
    problem::HttpProblem,
    request::{HeaderList, RawRequest},
    response::RawResponse,
};

use super::{
    Api, attempt,
    attributes::{AttributePairs, borrowed},
    query,
};
use crate::{api::http::errors::to_problem, config::AttributeHeader, telemetry::TraceHeaders as _};

use header_reader::{EscapedHeaders, HeaderReader};
use original::OriginalRequest;

pub use explain::DescribedRequest;
pub use gateway::Gateway;

mod client_address;
mod denial;
mod explain;
mod gateway;
mod grpc_denial;
mod header_reader;
mod original;
mod path;
pub(super) mod readings;

const PREFIX: &str = "/v1/authorize";

/// Check a request that a gateway forwards.
///
/// Accepts any method, and the original path after `/v1/authorize`. See [requests from
/// gateways](http-behaviour.md#requests-from-gateways).
#[utoipa::path(
    get, path = "/v1/authorize", operation_id = "authorize", tag = "checks",
    params(
        ("X-API-Key" = Option<String>, Header, nullable = false, description = "The attribute `api_key`."),
        ("X-User-ID" = Option<String>, Header, nullable = false, description = "The attribute `user`."),
        ("X-Tenant-ID" = Option<String>, Header, nullable = false, description = "The attribute `tenant`."),
        ("Tidegate-Wants-Receipt" = Option<String>, Header, nullable = false, description = "Asks for any [receipt](http-behaviour.md#free-statuses), in `Tidegate-Receipt`."),
        ("X-Original-URI" = Option<String>, Header, nullable = false, description = "The attribute `route`."),
    ),
    responses(
        (status = 200, description = "The request is allowed. There is no body."),
        (status = 401, description = "The request's key is not in the customer directory.",
            body = Object, content_type = "application/problem+json"),
        (status = 429, description = "The request is denied. The body is a problem for the visitor.",
            body = Object, content_type = "application/problem+json"),
    ),
)]
pub(crate) async fn any<L: RateLimiter>(
    State(api): State<Arc<Api<L>>>,
    request: Request,
) -> Result<RawResponse, HttpProblem> {
    let (head, _body) = request.into_parts();
    handle(&api, &RawRequest::without_body(&head), false).await
}

/// Check a gateway's request again, after a node has not responded.
///
/// This works like `/v1/authorize`, but does not bill the request [again](http-behaviour.md#retries). It has its own
/// path because a visitor may be able to set any header.
#[utoipa::path(
    get, path = "/v1/reauthorize", operation_id = "reauthorize", tag = "checks",
    params(("Tidegate-Check-Id" = String, Header, description = "The random hex digits of the first attempt.")),
    responses(
        (status = 200, description = "The request is allowed. There is no body."),
        (status = 401, description = "The request's key is not in the customer directory.",
            body = Object, content_type = "application/problem+json"),
        (status = 429, description = "The request is denied. The body is a problem for the visitor.",
            body = Object, content_type = "application/problem+json"),
    ),
)]
pub(crate) async fn retry<L: RateLimiter>(
    State(api): State<Arc<Api<L>>>,
    request: Request,
) -> Result<RawResponse, HttpProblem> {
    let (head, _body) = request.into_parts();
    handle(&api, &RawRequest::without_body(&head), true).await
}

/// Whether a request is for this endpoint.
pub(super) fn accepts(request: &RawRequest<'_>) -> bool {
    let path = request.path.strip_prefix(PREFIX);
    path.is_some_and(|path| path.is_empty() || path.starts_with('/')) && request.method != "CONNECT"
}

/// Decides the request that a gateway has received.
pub(super) async fn handle<L: RateLimiter>(
    api: &Api<L>,
    request: &RawRequest<'_>,
    is_retry: bool,
) -> Result<RawResponse, HttpProblem> {
    let id = attempt::id_of(&request.headers);
    let attempt =
        if is_retry { Some(attempt::retry(id)?) } else { id.map(|id| Attempt { id, is_retry }) };
    if !request.query.is_empty() && query::has_name(request.query, "deny_status") {
        api.gateway.report_deny_status();
    }
    let escaped = EscapedHeaders::of(&request.headers);
    let escaped = escaped.as_ref().map(EscapedHeaders::list);
    let mut headers = HeaderReader::new(escaped.as_ref().unwrap_or(&request.headers));
    let path = request.path.strip_prefix(PREFIX).unwrap_or_default();
    let mut original =
        OriginalRequest::read(&mut headers, &api.gateway.settings, path, request.method);
    original.ip = request.peer.map(|peer| {
        api.gateway.report_if_untrusted(peer, &headers);
        api.gateway.client_address(peer, &mut headers)
    });
    let is_grpc = grpc_denial::is_grpc(&original.method, &request.headers);
    let trace = api.trace(&request.headers);
    let decision = decide(api, headers, original, attempt, None, trace.as_ref()).await?;
    let mut response = respond(api, &decision, &request.headers, is_grpc);
    // A gateway that does not know receipts might show this header to its visitor.
    if let Some(receipt) = &decision.receipt
        && request.headers.values("tidegate-wants-receipt").next().is_some()
    {
        response.headers.field("tidegate-receipt").text(&api.limiter.receipt_token(receipt));
    }
    if request.method == "HEAD" {
        denial::repeat_body_in_header(&mut response);
    }
    Ok(response)
}

/// The original request as received by the gateway. Headers cannot override its route or method.
pub(crate) struct ClientRequest<'a> {
    pub(crate) method: &'a str,
    /// The path and the query.
    pub(crate) uri: &'a str,
    pub(crate) headers: HeaderList<'a>,
    /// The other end of the gateway's connection: the client, or another proxy.
    pub(crate) peer: IpAddr,
}

/// Decides a request that a gateway has described in another protocol.
pub(crate) async fn respond_to_client<L: RateLimiter>(
    api: &Api<L>,
    request: &ClientRequest<'_>,
    deadline: Duration,
    trace: Option<&TraceSpan>,
) -> Result<RawResponse, HttpProblem> {
    let escaped = EscapedHeaders::of(&request.headers);
    let escaped = escaped.as_ref().map(EscapedHeaders::list);
    let mut headers = HeaderReader::new(escaped.as_ref().unwrap_or(&request.headers));
    let ip = api.gateway.client_address(request.peer, &mut headers);
    let original = OriginalRequest {
        route: Some(api.gateway.route_of(request.uri)),
        other_routes: api.gateway.other_routes(request.uri),
        method: request.method.into(),
        ip: Some(ip),
    };
    let is_grpc = grpc_denial::is_grpc(&original.method, &request.headers);
    let decision = decide(api, headers, original, None, Some(deadline), trace).await?;
    Ok(respond(api, &decision, &request.headers, is_grpc))
}

async fn decide<'a, L: RateLimiter>(
    api: &'a Api<L>,
    headers: HeaderReader<'a>,
    original: OriginalRequest<'a>,
    attempt: Option<Attempt>,
    deadline: Option<Duration>,
    trace: Option<&TraceSpan>,
) -> Result<Decision, HttpProblem> {
    let policies = || api.limiter.policies();
    let reader = RequestReader { gateway: &api.gateway, customers: &api.customers, policies };
    let mut row = CustomerRow::default();
    let pairs = reader.attributes(headers, original, Vec::new(), &mut row)?;

    let attributes = borrowed(&pairs);
    let check = CheckRequest::new(&attributes, 1)
        .without_slots()
        .attempt(attempt)
        .trace(trace)
        .deadline(deadline);
    api.limiter.check(check).await.map_err(to_problem)
}

fn respond<L: RateLimiter>(
    api: &Api<L>,
    decision: &Decision,
    headers: &HeaderList<'_>,
    is_grpc: bool,
) -> RawResponse {
    api.gateway.report_unsupported(decision);
    let is_unknown = decision.reason == Some(Reason::UnknownKey);
    let denied =
        if is_unknown { StatusCode::UNAUTHORIZED } else { api.gateway.settings.deny_status };
    let mut response = api.respond(decision, denied, Vec::new());
    if is_unknown {
        // RFC 9110 requires a challenge with a 401.
        let scheme = if api.gateway.reads_authorization() { "Bearer" } else { "ApiKey" };
        response.headers.field("www-authenticate").raw(scheme);
    }
    match (decision.allowed, is_grpc) {
        // Gateways would discard a body.
        (true, _) => {}
        (false, true) => grpc_denial::add_status(&mut response.headers, decision),
        (false, false) => denial::add_problem(&mut response, decision, headers.request_id()),
    }
    response
}

/// Turns a gateway's request into the attributes of its check. `tidegate policy explain` uses it too.
struct RequestReader<'a, F> {
    gateway: &'a Gateway,
    customers: &'a Customers,
    /// Returns the policies, which only an ambiguous path needs.
    policies: F,
}

impl<'a, F: FnOnce() -> Arc<PolicySet>> RequestReader<'a, F> {
    /// The attributes in `given` replace those of the request. The result borrows from the customer's `row`.
    fn attributes(
        self,
        mut headers: HeaderReader<'a>,
        mut original: OriginalRequest<'a>,
        given: AttributePairs<'a>,
        row: &'a mut CustomerRow,
    ) -> Result<AttributePairs<'a>, HttpProblem> {
        let other_routes = mem::take(&mut original.other_routes);
        let (mut pairs, has_claim) =
            read_attributes(self.gateway, self.customers, &mut headers, original)?;
        for pair in given {
            pairs.retain(|(name, _)| *name != pair.0);
            pairs.push(pair);
        }
        *row = self.customers.find(&pairs);
        if has_claim && pairs.iter().all(|(name, _)| name != CUSTOMER) {
            row.reject_claim();
        }
        row.add_to(&mut pairs);

        // The customer's policies count too when a path can be read in several ways.
        if !other_routes.is_empty() {
            let (policies, mut budget) = ((self.policies)(), MatchBudget::ENFORCED);
            let chosen = readings::choose_route(&policies, &mut pairs, &other_routes, &mut budget);
            if let Err(error) = chosen {
                headers.add_ambiguous("route", HeaderMeaning::Route, error.to_string());
                self.gateway.check_headers(&mut headers)?;
            }
        }
        Ok(pairs)
    }
}

/// Extracts the original request's attributes, failing if they are invalid or ambiguous. Also returns whether
/// an untrusted header has named a customer.
fn read_attributes<'a>(
    gateway: &'a Gateway,
    customers: &Customers,
    headers: &mut HeaderReader<'a>,
    original: OriginalRequest<'a>,
) -> Result<(AttributePairs<'a>, bool), HttpProblem> {
    let settings = &gateway.settings;
    let mut pairs = AttributePairs::with_capacity(settings.headers.len() + 3);
    pairs.extend(headers.key(settings.key_headers()).map(|key| (API_KEY.into(), key)));
    for AttributeHeader { attribute, header } in
        settings.headers.iter().filter(|it| it.attribute != API_KEY)
    {
        let value = headers.identity(attribute, header);
        pairs.extend(value.map(|value| (attribute.into(), value)));
    }
    let has_claim = customers.remove_claims(&mut pairs, &settings.trusted_attributes);
    let token = settings.jwt.as_ref().and_then(|jwt| headers.token(&jwt.header));
    pairs.extend(original.route.map(|route| ("route".into(), route)));
    let mut method = original.method;
    // Some services treat `post` as `POST`.
    if method.bytes().any(|byte| byte.is_ascii_lowercase()) {
        method.to_mut().make_ascii_uppercase();
    }
    pairs.push(("method".into(), method));
    pairs.extend(original.ip.map(|ip| ("ip".into(), client_address::format_address(ip).into())));
    for (name, value) in &pairs {
        if let Some(message) = value_error(value) {
            headers.errors.add(&**name, message);
        }
    }
    gateway.check_headers(headers)?;
    let proven = gateway.token_attributes(token);
    // Valid tokens are always canonical, so skip this check for them.
    if proven.is_empty()
        && let Some(jwt) = &settings.jwt
    {
        headers.check_token_spelling(&jwt.header);
        gateway.check_headers(headers)?;
    }
    pairs.extend(proven.into_iter().map(|(name, value)| (name.into(), value.into())));
    Ok((pairs, has_claim))
}
