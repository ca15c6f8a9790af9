//! `Authorization/Check`: the gRPC equivalent of `/v1/authorize`, for Envoy's `ext_authz` filter.

use std::{net::IpAddr, sync::Arc};

use axum::{extract::State, http::StatusCode, response::Response};
use tidegate_envoy::authorization::{
    self as messages, DeniedHttpResponse, HeaderValue, HeaderValueOption, HttpRequest,
    OkHttpResponse, Peer, check_response::HttpResponse,
};
use tidegate_envoy::call::GrpcCall;
use tidegate_limiter::RateLimiter;
use tidegate_listener::{
    UNIX_PEER, problem::HttpProblem, request::HeaderList, response::RawResponse,
};
use tonic::{Code, Status};

use super::RateLimitService;
use crate::api::http::authorize::{self, ClientRequest};

/// The maximum number of request headers: ten times Envoy's default. Empty headers use far more memory than their wire
/// size.
const MAX_HEADERS: usize = 1_000;

pub(super) async fn check<L: RateLimiter>(
    State(api): State<Arc<RateLimitService<L>>>,
    call: GrpcCall,
) -> Response {
    api.respond(decide(&api, &call).await.map(|response| to_message(&response)))
}

/// Invalid client input yields a denial rather than a gRPC error, because Envoy may fail open on errors.
async fn decide<L: RateLimiter>(
    api: &RateLimitService<L>,
    call: &GrpcCall,
) -> Result<RawResponse, Status> {
    if let Err(problem) = api.http.require_check_token(&(&call.metadata).into()) {
        return Ok(problem.into());
    }
    if let Some(reason) = call.too_large() {
        api.log_error(reason);
        return Ok(HttpProblem::new(StatusCode::PAYLOAD_TOO_LARGE, reason).into());
    }
    let attributes = call.message::<messages::CheckRequest>()?.attributes.unwrap_or_default();
    let Some(http) = attributes.request.and_then(|request| request.http) else {
        return Err(Status::invalid_argument(
            "attributes.request.http is missing: use ext_authz as an HTTP filter",
        ));
    };
    if http.headers.len() + http.header_map.as_ref().map_or(0, |map| map.headers.len())
        > MAX_HEADERS
    {
        let detail = format!("the request has more than {MAX_HEADERS} header fields");
        return Ok(HttpProblem::new(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, detail).into());
    }
    let request = ClientRequest {
        method: &http.method,
        uri: &String::from_utf8_lossy(&http.path),
        headers: headers_of(&http),
        peer: attributes.source.and_then(address_of).unwrap_or(UNIX_PEER),
    };
    let trace = api.http.trace(&call.metadata);
    let response =
        authorize::respond_to_client(&api.http, &request, call.deadline(), trace.as_ref()).await;
    Ok(response
        .inspect_err(|problem| api.http.count_if_invalid(problem.status))
        .unwrap_or_else(RawResponse::from))
}

fn headers_of(http: &HttpRequest) -> HeaderList<'_> {
    let joined = http.headers.iter().map(|(name, value)| (&**name, &**value));
    let separate = http.header_map.iter().flat_map(|map| &map.headers);
    joined.chain(separate.map(|header| (&*header.key, &*header.raw_value))).collect()
}

fn address_of(peer: Peer) -> Option<IpAddr> {
    let address: IpAddr = peer.address?.socket_address?.address.parse().ok()?;
    Some(address.to_canonical())
}

fn to_message(reply: &RawResponse) -> messages::CheckResponse {
    let header = |(name, value): (&str, &str)| HeaderValueOption {
        header: Some(HeaderValue { key: name.into(), value: value.into(), raw_value: Vec::new() }),
    };
    let headers = reply.headers.fields().map(header).collect();
    let (code, response) = if reply.status == StatusCode::OK {
        (Code::Ok, HttpResponse::OkResponse(OkHttpResponse { response_headers_to_add: headers }))
    } else {
        let status = Some(messages::Status { code: reply.status.as_u16().into() });
        let body = String::from_utf8_lossy(&reply.body).into_owned();
        (
            Code::PermissionDenied,
            HttpResponse::DeniedResponse(DeniedHttpResponse { status, headers, body }),
        )
    };
    messages::CheckResponse {
        status: Some(messages::Status { code: code.into() }),
        http_response: Some(response),
    }
}
