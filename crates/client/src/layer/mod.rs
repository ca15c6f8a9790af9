//! The tower layer: checks each request before a service receives it.

use std::{
    borrow::Cow,
    fmt, mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use hyper::{
    Request, Response, StatusCode,
    header::{CONTENT_TYPE, HeaderName, HeaderValue},
    http::request::Parts,
};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use serde_json::Value;
use tower_layer::Layer;
use tower_service::Service;

use self::bill::Bill;
use crate::{
    admission::{Admission, OnFailure},
    call::{OnExpiry, ReserveOptions},
    charge::Charge,
    client::Client,
    headers::add_outer,
    problem::{self, PROBLEM_JSON},
    reservation::shortest_hold,
    slot::{SLOT_TTL, SlotGuard},
};

pub use body::ResponseBody;
pub use ip::{PeerIpKeyExtractor, SmartIpKeyExtractor};
pub use key::{GlobalKeyExtractor, HeaderKeyExtractor, KeyExtractor, KeyMissing, RequestKey};

use body::{RequestGuard, write_body};
use pass::Pass;
use route::normalized;

mod bill;
mod body;
mod ip;
mod key;
mod pass;
mod route;
mod upgrade;

/// The ASCII characters that must be percent-encoded in `grpc-message`.
const GRPC_ENCODED: &AsciiSet = &CONTROLS.add(b'%');

/// Rate limits an HTTP or gRPC service using [`Client::check`].
///
/// Each check carries the [key](Self::key) attributes plus `route` and `method`. The layer adds rate limit headers and
/// an [`Admission`] extension to the response. Denials have an `application/problem+json` body if the body type is
/// axum's, `String` or `Full<Bytes>`. In gRPC, denials map to `RESOURCE_EXHAUSTED` with `grpc-retry-pushback-ms`, and rate limiter failures to
/// `UNAVAILABLE`.
///
/// Slots of `concurrency` limits are released when the response body and any upgraded connection have ended, or the
/// request fails or is cancelled. They are renewed until then, and expire within 45 s if the process dies.
///
/// A request is charged once if it passes the layer or its clones again with the same key, or another layer that would
/// send the same check through the same client.
#[derive(Clone)]
#[must_use]
pub struct RateLimitLayer {
    client: Client,
    key: Arc<dyn KeyExtractor>,
    cost: Arc<dyn Fn(&Parts) -> u64 + Send + Sync>,
    sends_route: bool,
    reserve: Option<Duration>,
    on_failure: Option<Arc<OnFailureOf>>,
    /// Shared by clones, until one of them is configured differently.
    identity: Arc<()>,
}

/// Chooses the failure mode for a request.
type OnFailureOf = dyn Fn(&Parts) -> OnFailure + Send + Sync;

/// A response extension with which a handler reports the request's actual cost. See [`RateLimitLayer::reserve`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ActualCost(pub u64);

/// A service behind a [`RateLimitLayer`].
#[derive(Debug, Clone)]
pub struct RateLimit<S> {
    inner: S,
    layer: Arc<RateLimitLayer>,
}

impl RateLimitLayer {
    /// A layer that identifies callers by [`PeerIpKeyExtractor`], and charges 1 for each request.
    pub fn new(client: Client) -> Self {
        Self {
            client,
            key: Arc::new(PeerIpKeyExtractor),
            cost: Arc::new(|_| 1),
            sends_route: true,
            reserve: None,
            on_failure: None,
            identity: Arc::default(),
        }
    }

    /// Sets how callers are identified. A `route` or `method` in the key replaces the layer's own.
    pub fn key(self, extractor: impl KeyExtractor) -> Self {
        Self { key: Arc::new(extractor), identity: Arc::default(), ..self }
    }

    /// Sets the cost of a request, 0 to 2^53 - 1. Any other cost gets 500.
    pub fn cost(self, cost: impl Fn(&Parts) -> u64 + Send + Sync + 'static) -> Self {
        Self { cost: Arc::new(cost), identity: Arc::default(), ..self }
    }

    /// Chooses per request whether to fail open or closed, overriding the client's setting.
    pub fn on_failure(self, choose: impl Fn(&Parts) -> OnFailure + Send + Sync + 'static) -> Self {
        Self { on_failure: Some(Arc::new(choose)), identity: Arc::default(), ..self }
    }

    /// Omits the `route` and `method` attributes, so that one lease can serve all of a caller's requests.
    pub fn without_route(self) -> Self {
        Self { sends_route: false, identity: Arc::default(), ..self }
    }

    /// Reserves the cost, and settles when the response has ended. Such requests use no lease, and fail closed unless
    /// the client or this layer is set to fail open.
    ///
    /// An [`ActualCost`] in the response lowers or raises the charge. Without one, the whole cost stays
    /// charged. The reservation is renewed while the request runs, so `ttl` (1 ms to 24 h) matters only if this process dies.
    pub fn reserve(self, ttl: Duration) -> Self {
        Self { reserve: Some(ttl), identity: Arc::default(), ..self }
    }

    /// Describes a request's check. The error is the response to a request that cannot be checked.
    fn describe(self: Arc<Self>, request: &Parts) -> Result<Pass, (StatusCode, Value)> {
        let mut key = self
            .key
            .extract(request)
            .map_err(|KeyMissing(status)| (status, problem::of_status(status)))?;
        // An empty value would be one caller shared by everyone, and would hide a policy's fallback key.
        key.retain(|(_, value)| !value.is_empty());
        let route =
            self.sends_route.then(|| route_of(request).ok_or_else(ambiguous_path)).transpose()?;
        Ok(Pass {
            key,
            target: route.map(|route| (route.into_owned(), request.method.clone())),
            cost: (self.cost)(request),
            on_failure: self.on_failure.as_ref().map(|choose| choose(request)),
            is_reused: false.into(),
            layer: self,
        })
    }

    /// Decides a request, and waits for a shaper's delay.
    async fn admit(
        &self,
        pass: &Pass,
        request: &Parts,
        bill: &mut Bill<'_>,
    ) -> (Admission, RequestGuard) {
        let &Pass { ref key, cost, on_failure, .. } = pass;
        let mut attributes = Vec::with_capacity(key.len() + 2);
        attributes.extend(key.iter().map(|(name, value)| (*name, value.as_str())));
        if let Some((route, method)) = &pass.target {
            let own = [("route", route.as_str()), ("method", method.as_str())];
            attributes
                .extend(own.into_iter().filter(|(own, _)| key.iter().all(|(name, _)| name != own)));
        }
        let header = |name| request.headers.get(name).and_then(|value| value.to_str().ok());
        let charge = Charge::new(&attributes)
            .cost(cost)
            .traceparent(header("traceparent"))
            .request_id(header("x-request-id"));
        let Some(ttl) = self.reserve else {
            let charge = Charge {
                slot_ttl_ms: Some(SLOT_TTL.as_millis() as u64),
                unsent: Some(&bill.unsent),
                ..charge
            };
            let admission = self.client.check_or(charge, on_failure).await;
            bill.admission = Some(admission.clone());
            let guard = RequestGuard { slot: admission.0.slot_guard(), reservation: None };
            if let Some(slot) = &guard.slot.0 {
                slot.keep_renewing(shortest_hold(&admission, SLOT_TTL) / 3);
            }
            admission.wait_for_shaper().await;
            return (admission, guard);
        };
        let options = ReserveOptions { ttl, on_expiry: OnExpiry::Charge };
        match Box::pin(self.client.reserve_or(charge, options, on_failure)).await {
            Ok(reservation) => {
                let admission = reservation.admission().clone();
                let reservation = Some(Box::new(reservation));
                (admission, RequestGuard { slot: SlotGuard::default(), reservation })
            }
            Err(denial) => (denial, RequestGuard::default()),
        }
    }
}

impl<S> Layer<S> for RateLimitLayer {
    type Service = RateLimit<S>;

    fn layer(&self, inner: S) -> RateLimit<S> {
        RateLimit { inner, layer: Arc::new(self.clone()) }
    }
}

impl<S, In, Out> Service<Request<In>> for RateLimit<S>
where
    S: Service<Request<In>, Response = Response<Out>, Future: Send> + Clone + Send + 'static,
    In: Send + 'static,
    Out: Default + 'static,
{
    type Response = Response<ResponseBody<Out>>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, S::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<In>) -> Self::Future {
        // Take the service that was polled ready, and leave a clone in its place.
        let clone = self.clone();
        let Self { mut inner, layer } = mem::replace(self, clone);
        Box::pin(async move {
            let (mut head, body) = request.into_parts();
            let pass = match layer.describe(&head) {
                Ok(pass) => pass,
                Err((status, problem)) => {
                    let response = denial(&head, status, &problem);
                    return Ok(response.map(|body| ResponseBody::new(body, None)));
                }
            };
            // The outer layer holds the slots and the reservation, and adds the headers.
            if pass.reuse(&head.extensions) {
                pass.record(&mut head.extensions);
                let response = inner.call(Request::from_parts(head, body)).await?;
                return Ok(response.map(|body| ResponseBody::new(body, None)));
            }

            let layer = Arc::clone(&pass.layer);
            let mut bill = Bill::new(&layer.client);
            let (admission, guard) = layer.admit(&pass, &head, &mut bill).await;
            let guard = guard.shared();
            let mut response = if admission.is_allowed() {
                pass.record(&mut head.extensions);
                if let Some(guard) = &guard {
                    Box::pin(upgrade::share_guard(&mut head.extensions, guard)).await;
                }
                let result = inner.call(Request::from_parts(head, body)).await;
                bill.status =
                    result.as_ref().map_or(StatusCode::INTERNAL_SERVER_ERROR, Response::status);
                result?
            } else {
                let mut response = denial(&head, admission.status(), &admission.problem());
                add_grpc_pushback(&mut response, &admission);
                response
            };
            if let Some(reservation) = guard.as_ref().and_then(|guard| guard.reservation.as_ref())
                && let Some(ActualCost(actual)) = response.extensions().get()
            {
                reservation.count_cost(*actual);
            }
            add_admission(&mut response, admission);
            Ok(response.map(|body| ResponseBody::new(body, guard)))
        })
    }
}

impl fmt::Debug for RateLimitLayer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RateLimitLayer").field("client", &self.client).finish_non_exhaustive()
    }
}

/// Adds a decision to a response, without replacing the headers of an inner layer.
fn add_admission<Out>(response: &mut Response<Out>, admission: Admission) {
    match response.extensions().get().map(Admission::is_allowed) {
        None => admission.write_headers(response.headers_mut()),
        Some(true) => add_outer(response.headers_mut(), &admission.headers()),
        Some(false) => return,
    }
    response.extensions_mut().insert(admission);
}

/// The attribute `route` of a request.
fn route_of(request: &Parts) -> Option<Cow<'_, str>> {
    let uri = &request.uri;
    // A nested router removes its prefix.
    #[cfg(feature = "axum")]
    let uri = request.extensions.get::<axum::extract::OriginalUri>().map_or(uri, |whole| &whole.0);
    normalized(uri.path())
}

fn ambiguous_path() -> (StatusCode, Value) {
    let mut problem = problem::of_status(StatusCode::BAD_REQUEST);
    problem["detail"] = "The path is ambiguous.".into();
    (StatusCode::BAD_REQUEST, problem)
}

/// Builds the response for a request that was not allowed. gRPC gets a "Trailers-Only" response.
fn denial<Out: Default + 'static>(
    request: &Parts,
    status: StatusCode,
    problem: &Value,
) -> Response<Out> {
    let mut response = Response::new(Out::default());
    // gRPC errors use HTTP status 200, which could be cached for a `GET`.
    let content_type = request.headers.get(CONTENT_TYPE).filter(|_| request.method == "POST");
    let Some(grpc) = content_type.filter(|kind| kind.as_bytes().starts_with(b"application/grpc"))
    else {
        *response.status_mut() = status;
        if write_body(response.body_mut(), &problem.to_string()) {
            response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(PROBLEM_JSON));
        }
        return response;
    };
    let code = match status {
        StatusCode::BAD_REQUEST => 3,          // INVALID_ARGUMENT
        StatusCode::FORBIDDEN => 7,            // PERMISSION_DENIED
        StatusCode::TOO_MANY_REQUESTS => 8,    // RESOURCE_EXHAUSTED
        StatusCode::SERVICE_UNAVAILABLE => 14, // UNAVAILABLE
        StatusCode::UNAUTHORIZED => 16,        // UNAUTHENTICATED
        _ => 13,                               // INTERNAL
    };
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, grpc.clone());
    headers.insert("grpc-status", code.into());
    let text = problem["detail"].as_str().or_else(|| status.canonical_reason()).unwrap_or_default();
    let message = HeaderValue::try_from(utf8_percent_encode(text, GRPC_ENCODED).to_string());
    headers.extend(message.map(|message| (HeaderName::from_static("grpc-message"), message)));
    response
}

/// Tells a gRPC client when to retry a denied call. A negative delay means never (gRFC A6).
fn add_grpc_pushback<Out>(response: &mut Response<Out>, admission: &Admission) {
    if admission.status() == StatusCode::TOO_MANY_REQUESTS
        && response.headers().contains_key("grpc-status")
    {
        let millis = admission
            .retry_after()
            .map_or(-1, |delay| i32::try_from(delay.as_millis()).unwrap_or(i32::MAX));
        response.headers_mut().insert("grpc-retry-pushback-ms", millis.into());
    }
}
