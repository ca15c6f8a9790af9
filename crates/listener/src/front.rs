//! Middleware in front of the router for request IDs, the peer address and early rejection. It neither spawns nor
//! boxes.

use std::{
    convert::Infallible,
    future::Future,
    net::{IpAddr, Ipv4Addr},
    pin::Pin,
    task::{Context, Poll, ready},
};

use axum::{
    Router,
    extract::Request,
    http::{HeaderName, HeaderValue, Method, StatusCode, header::ORIGIN},
    response::{IntoResponse as _, Response},
};
use data_encoding::HEXLOWER;
use futures_util::future::{Either, Ready, ready as at_once};
use tower::Service;

use super::{abandoned::count_skipped, problem::HttpProblem};

pub(super) const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
/// The longest request id that is accepted from a client, in bytes.
const MAX_REQUEST_ID_BYTES: usize = 128;
/// The maximum number of request header fields. The HTTP/1 parser enforces the same limit.
pub(super) const MAX_FIELDS: usize = 100;

/// The address at the other end of the connection.
#[derive(Debug, Clone, Copy)]
pub struct RemoteIp(pub IpAddr);

/// The service for one connection. By default, every response carries a request ID: the client's if it is valid, or else a
/// generated one.
#[derive(Clone)]
pub struct HttpService {
    router: Router,
    peer: RemoteIp,
    /// Whether all endpoints need the peer's address.
    shows_peer: bool,
    /// Whether responses have a request ID.
    has_request_ids: bool,
    /// Whether to reject `POST` requests from browsers.
    rejects_browser_posts: bool,
    /// Selects the paths that are not served once the client has given up.
    skips_abandoned: Option<fn(&str) -> bool>,
    /// Selects the paths whose responses can have rollbacks.
    rolls_back: fn(&str) -> bool,
}

impl HttpService {
    /// Serves the routes of `router`.
    pub fn new(router: Router) -> Self {
        Self {
            router,
            peer: RemoteIp(Ipv4Addr::UNSPECIFIED.into()),
            shows_peer: false,
            has_request_ids: true,
            rejects_browser_posts: false,
            skips_abandoned: None,
            rolls_back: |_| false,
        }
    }

    /// Gives every endpoint the peer's address.
    pub fn with_peer(self) -> Self {
        Self { shows_peer: true, ..self }
    }

    /// Leaves the request ID out of the routes' responses. Under HTTP/2, a header that never repeats is costly to compress.
    pub fn without_request_ids(self) -> Self {
        Self { has_request_ids: false, ..self }
    }

    /// Rejects `POST` requests from browsers. Any web page opened inside the network could otherwise send one (CSRF).
    pub fn reject_browser_posts(self) -> Self {
        Self { rejects_browser_posts: true, ..self }
    }

    /// Never starts a request to a matching path if its client has closed or half-closed the connection, or reset the
    /// stream. All other HTTP/1 requests, including those already started, then run to completion despite a disconnect.
    pub fn skip_abandoned(self, matches_path: fn(&str) -> bool) -> Self {
        Self { skips_abandoned: Some(matches_path), ..self }
    }

    /// Finishes a started request to a matching path even if its stream is reset, in order to run its rollbacks. It then
    /// no longer counts against the stream limit, so match only paths whose responses can have rollbacks.
    pub fn roll_back_abandoned(self, matches_path: fn(&str) -> bool) -> Self {
        Self { rolls_back: matches_path, ..self }
    }

    pub(super) fn can_roll_back(&self, path: &str) -> bool {
        (self.rolls_back)(path)
    }

    pub(super) fn allows_half_close(&self) -> bool {
        self.skips_abandoned.is_some()
    }

    pub(super) fn skips_if_abandoned(&self, path: &str) -> bool {
        self.skips_abandoned.is_some_and(|matches_path| matches_path(path))
    }

    /// The service for a connection from `peer`.
    #[must_use]
    pub fn for_peer(&self, peer: IpAddr) -> Self {
        Self { peer: RemoteIp(peer.to_canonical()), ..self.clone() }
    }

    /// The address at the other end.
    pub(super) fn peer(&self) -> IpAddr {
        self.peer.0
    }
}

impl Service<Request> for HttpService {
    type Response = Response;
    type Error = Infallible;
    type Future = WithRequestId;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request) -> WithRequestId {
        if let Some(problem) = reject_early(&request, self.rejects_browser_posts) {
            return WithRequestId::rejection(&request, problem);
        }

        let id = self.has_request_ids.then(|| request_id(&request));
        // Checks do not need the address, and are spared the allocation.
        let path = request.uri().path();
        let is_audited = matches!(path, "/v1/refund" | "/v1/reset");
        if self.shows_peer
            || is_audited
            || path.starts_with("/v1/authorize")
            || path == "/v1/reauthorize"
        {
            request.extensions_mut().insert(self.peer);
        }
        WithRequestId { inner: Either::Left(self.router.call(request)), id }
    }
}

/// A response future that adds the request ID.
pub struct WithRequestId {
    inner: Either<<Router as Service<Request>>::Future, Ready<Result<Response, Infallible>>>,
    id: Option<HeaderValue>,
}

impl WithRequestId {
    fn rejection(request: &Request, problem: HttpProblem) -> Self {
        let inner = Either::Right(at_once(Ok(problem.into_response())));
        Self { inner, id: Some(request_id(request)) }
    }

    /// Rejects an abandoned request instead of starting it. A client that has only half-closed the connection can still read the reason.
    pub(super) fn abandon(self) -> Self {
        count_skipped();
        let detail = "the request was not processed because the client closed its side of the connection: \
                      keep it open until the response arrives";
        let response = HttpProblem::new(StatusCode::BAD_REQUEST, detail).into_response();
        Self { inner: Either::Right(at_once(Ok(response))), id: self.id }
    }
}

impl Future for WithRequestId {
    type Output = Result<Response, Infallible>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Ok(mut response) = ready!(Pin::new(&mut self.inner).poll(cx));
        if let Some(id) = self.id.take() {
            response.headers_mut().insert(REQUEST_ID, id);
        }
        Poll::Ready(Ok(response))
    }
}

/// Returns an error if the request should be rejected before routing.
fn reject_early(request: &Request, rejects_browser_posts: bool) -> Option<HttpProblem> {
    if request.headers().len() > MAX_FIELDS {
        let detail = format!("the request has more than {MAX_FIELDS} header fields");
        return Some(HttpProblem::new(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, detail));
    }
    // An any-method route would accept CONNECT, whose successful responses cannot have a body.
    if request.method() == Method::CONNECT {
        let detail = "this is not a proxy: CONNECT is not supported";
        return Some(HttpProblem::new(StatusCode::METHOD_NOT_ALLOWED, detail));
    }
    // Browsers send `Origin` with every `POST`. `/v1/authorize` is exempt because gateways forward their clients'
    // headers to it.
    if rejects_browser_posts
        && request.method() == Method::POST
        && request.headers().contains_key(ORIGIN)
        && !request.uri().path().starts_with("/v1/authorize")
    {
        let detail = "POST requests from a web page (with an `Origin` header) are not allowed; call this API from a server";
        return Some(HttpProblem::new(StatusCode::FORBIDDEN, detail));
    }
    None
}

fn request_id(request: &Request) -> HeaderValue {
    let own = request.headers().get(REQUEST_ID).filter(|id| is_plain_id(id.as_bytes())).cloned();
    own.unwrap_or_else(|| {
        HeaderValue::from_bytes(&new_id()).expect("hexadecimal digits are visible ASCII")
    })
}

/// Whether an ID is safe to echo in responses and logs.
pub(super) fn is_plain_id(id: &[u8]) -> bool {
    let plain = |b: &u8| b.is_ascii_alphanumeric() || b"-_.:/+=@".contains(b);
    (1..=MAX_REQUEST_ID_BYTES).contains(&id.len()) && id.iter().all(plain)
}

/// 128 random bits in hexadecimal.
pub(super) fn new_id() -> [u8; 32] {
    let mut id = [0; 32];
    HEXLOWER.encode_mut(&rand::random::<u128>().to_le_bytes(), &mut id);
    id
}
