//! The client-facing HTTP API on `listen.http`, backed by a [`RateLimiter`].

use std::{future::Future, io, sync::Arc, time::Duration};

use axum::{
    Router,
    http::StatusCode,
    middleware::from_fn_with_state,
    routing::{any, get, post},
};
use tidegate_core::ids::RegionName;
use tidegate_customers::Customers;
use tidegate_limiter::{RateLimiter, telemetry::TraceSpan};
use tidegate_listener::{
    Connections, HttpService, Listener, connections, direct::DirectEndpoints, method_not_allowed,
    not_found, problem::HttpProblem, request::RawRequest, response::RawResponse,
};
use tidegate_system::secret::BearerToken;

use super::openapi;
use crate::telemetry::{TraceHeaders, Tracer};

pub use authorize::{DescribedRequest, Gateway};

#[cfg(feature = "envoy")]
pub(crate) use authorize::readings::{AmbiguousRoute, choose_route};
pub(super) use check::key_and_body;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) use fuzzing::{fuzz_batch, fuzz_check, fuzz_forwarded, fuzz_query};
pub use health::IsReady;
pub(super) use json::parse_body;

mod access;
mod attempt;
pub(super) mod attributes;
#[cfg_attr(not(feature = "envoy"), expect(dead_code, reason = "gRPC uses some of it"))]
pub(super) mod authorize;
mod batch;
mod check;
mod customer;
mod deliver;
mod encode;
pub(super) mod errors;
#[cfg(any(test, feature = "fuzzing"))]
mod fuzzing;
pub(super) mod headers;
mod health;
pub(super) mod json;
pub(super) mod keywords;
mod query;
mod reserve;
mod reset;
mod response;
mod rollback;
mod schemas;
#[cfg(test)]
mod tests;
pub(super) mod usage;

#[derive(utoipa::OpenApi)]
#[openapi(paths(
    check::post,
    check::get,
    authorize::any,
    authorize::retry,
    batch::post_json,
    batch::post_lines,
    deliver::post,
    reset::post,
    usage::get,
    usage::post,
    reserve::reserve,
    reserve::settle,
    reserve::refund,
    reserve::report
))]
pub(super) struct Endpoints;

/// Shared state for the client-facing endpoints.
pub struct Api<L> {
    /// Decides the checks.
    pub limiter: Arc<L>,
    /// The region of this node.
    pub region: RegionName,
    /// Parses requests forwarded by gateways.
    pub gateway: Gateway,
    /// Adds customers' attributes to checks.
    pub customers: Customers,
    /// Returns the Unix time, for `X-RateLimit-Reset`.
    pub unix_now: Arc<dyn Fn() -> Duration + Send + Sync>,
    /// Set if `/healthz` and `/readyz` are served too.
    pub is_ready: Option<IsReady>,
    /// Set if traces are on.
    pub tracer: Option<Tracer>,
    /// The service token, if configured.
    pub token: Option<BearerToken>,
    /// The check token, if configured.
    pub check_token: Option<BearerToken>,
    /// The admin token, if there is one. It also authorizes refunds and resets.
    pub admin_token: Option<BearerToken>,
}

impl<L> Api<L> {
    /// Returns the parent span from the request's headers, or `None` if it is not traced.
    pub(crate) fn trace(&self, headers: &impl TraceHeaders) -> Option<TraceSpan> {
        self.tracer.as_ref()?.caller(headers)
    }
}

/// The latency-critical endpoints, served without hyper or axum.
struct DirectChecks<L>(Arc<Api<L>>);

impl<L> Clone for DirectChecks<L> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<L: RateLimiter> DirectEndpoints for DirectChecks<L> {
    fn accepts(&self, request: &RawRequest<'_>) -> bool {
        check::accepts(request) || batch::accepts_lines(request) || authorize::accepts(request)
    }

    async fn respond(&self, request: &RawRequest<'_>) -> RawResponse {
        let response = if let Err(problem) = self.0.admit(&request.headers) {
            Err(problem)
        } else if check::accepts(request) {
            check::handle(&self.0, request).await
        } else if batch::accepts_lines(request) {
            batch::check_lines(&self.0, &request.headers, request.body).await
        } else {
            authorize::handle(&self.0, request, false).await
        };
        let response = response.unwrap_or_else(RawResponse::from);
        self.0.count_if_invalid(response.status);
        response
    }
}

/// Builds the client-facing HTTP service.
pub fn service<L: RateLimiter>(api: impl Into<Arc<Api<L>>>) -> HttpService {
    let api = api.into();
    let health = api.is_ready.clone().map_or_else(Router::new, health::routes);
    let router = Router::new()
        .route("/v1/check", post(check::post::<L>))
        // HEAD would charge without returning a body.
        .route("/check", get(check::get::<L>).head(method_not_allowed))
        .route("/v1/check/batch", post(batch::post_json::<L>))
        .route("/v1/check/lines", post(batch::post_lines::<L>))
        .route("/v1/authorize", any(authorize::any::<L>))
        .route("/v1/authorize/", any(authorize::any::<L>))
        .route("/v1/authorize/{*path}", any(authorize::any::<L>))
        .route("/v1/reauthorize", any(authorize::retry::<L>))
        .route("/v1/deliver", post(deliver::post::<L>))
        .route("/v1/usage", get(usage::get::<L>).post(usage::post::<L>))
        .route("/v1/reserve", post(reserve::reserve::<L>))
        .route("/v1/report", post(reserve::report::<L>))
        .route("/v1/settle", post(reserve::settle::<L>))
        .route("/v1/refund", post(reserve::refund::<L>))
        .route("/v1/reset", post(reset::post::<L>))
        .route_layer(from_fn_with_state(Arc::clone(&api), access::guard::<L>))
        .route("/", any(root_hint))
        .route("/openapi.json", get(openapi::get))
        .with_state(api)
        .merge(health)
        .fallback(not_found)
        .method_not_allowed_fallback(method_not_allowed);
    HttpService::new(router)
        .reject_browser_posts()
        .skip_abandoned(is_check)
        .roll_back_abandoned(can_grant_token)
}

/// Whether a path asks for a decision, which is useless once the client has given up. Reports, settlements and refunds
/// record what has already happened, so they are applied regardless.
fn is_check(path: &str) -> bool {
    can_grant_token(path) || path.starts_with("/v1/authorize") || path == "/v1/reauthorize"
}

/// Whether a path's response can carry a token for slots or a reservation.
fn can_grant_token(path: &str) -> bool {
    matches!(path, "/check" | "/v1/check" | "/v1/check/batch" | "/v1/check/lines" | "/v1/reserve")
}

/// Responds to `/` with a usage hint. The status is 404, so that a gateway with a misconfigured path does not allow
/// everything.
async fn root_hint() -> HttpProblem {
    let detail = r#"this is Tidegate's port for checks: POST {"attributes":{"api_key":"ada"}} to /v1/check. /openapi.json describes the API, and the console is on `listen.admin`"#;
    HttpProblem::new(StatusCode::NOT_FOUND, detail)
}

/// Serves the API until `shutdown` completes and in-flight requests finish.
pub async fn serve<L: RateLimiter>(
    listener: Listener,
    api: impl Into<Arc<Api<L>>>,
    connections: Arc<Connections>,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let api = api.into();
    let direct = DirectChecks(Arc::clone(&api));
    connections::serve(listener, service::<L>(api), direct, connections, shutdown).await
}
