//! The layer before the routes: request ids, the peer's address, and early refusals. It needs no task and no box of its
//! own.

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
use futures_util::future::{Either, Ready, ready as at_once};
use tower::Service;

use super::problem::HttpProblem;

pub(super) const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
/// The longest request id that is accepted from a client, in bytes.
const MAX_REQUEST_ID_BYTES: usize = 128;
/// The most fields in the head of a request. HTTP/1 has the same bound before a request comes here.
pub(super) const MAX_FIELDS: usize = 100;

/// The address at the other end of the connection.
#[derive(Debug, Clone, Copy)]
pub struct RemoteIp(pub IpAddr);

/// The routes for one connection. Every response carries the request's id: the client's, if it is short and plain, else
/// a new one.
#[derive(Clone)]
pub struct HttpService {
    router: Router,
    peer: RemoteIp,
    /// Whether all endpoints need the peer's address.
    shows_peer: bool,
    /// Whether a `POST` of a web page is refused.
    rejects_pages: bool,
}

impl HttpService {
    /// Serves the routes of `router`.
    pub fn new(router: Router) -> Self {
        Self {
            router,
            peer: RemoteIp(Ipv4Addr::UNSPECIFIED.into()),
            shows_peer: false,
            rejects_pages: false,
        }
    }

    /// Gives every endpoint the peer's address.
    pub fn with_peer(self) -> Self {
        Self { shows_peer: true, ..self }
    }

    /// Refuses every `POST` of a web page. A browser inside the network sends it for any page that it shows.
    pub fn without_pages(self) -> Self {
        Self { rejects_pages: true, ..self }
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
        let id = request.headers().get(REQUEST_ID).filter(|id| is_plain_id(id.as_bytes())).cloned();
        if let Some(problem) = reject_early(&request, self.rejects_pages) {
            return WithRequestId {
                inner: Either::Right(at_once(Ok(problem.into_response()))),
                id,
            };
        }
        // Checks do not need the address, and are spared the allocation.
        let path = request.uri().path();
        let is_audited = matches!(path, "/v1/refund" | "/v1/reset");
        if self.shows_peer || is_audited || path.starts_with("/v1/authorize") {
            request.extensions_mut().insert(self.peer);
        }
        WithRequestId { inner: Either::Left(self.router.call(request)), id }
    }
}

/// A response under way, and the id it will carry.
pub struct WithRequestId {
    inner: Either<<Router as Service<Request>>::Future, Ready<Result<Response, Infallible>>>,
    id: Option<HeaderValue>,
}

impl Future for WithRequestId {
    type Output = Result<Response, Infallible>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Ok(mut response) = ready!(Pin::new(&mut self.inner).poll(cx));
        let id = self.id.take().unwrap_or_else(|| {
            HeaderValue::from_bytes(&new_id()).expect("hexadecimal digits are visible ASCII")
        });
        response.headers_mut().insert(REQUEST_ID, id);
        Poll::Ready(Ok(response))
    }
}

/// Why a request is refused before any route, if it is.
fn reject_early(request: &Request, rejects_pages: bool) -> Option<HttpProblem> {
    if request.headers().len() > MAX_FIELDS {
        let detail = format!("the request has more than {MAX_FIELDS} header fields");
        return Some(HttpProblem::new(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, detail));
    }
    // A route for any method would accept it, and a success has no body then.
    if request.method() == Method::CONNECT {
        let detail = "this is no proxy: CONNECT is not supported";
        return Some(HttpProblem::new(StatusCode::METHOD_NOT_ALLOWED, detail));
    }
    // A browser names the page in each `POST`. But gateways pass that header of their own clients on to `/v1/authorize`.
    if rejects_pages
        && request.method() == Method::POST
        && request.headers().contains_key(ORIGIN)
        && !request.uri().path().starts_with("/v1/authorize")
    {
        let detail = "this request has the header `Origin`, so a web page has sent it: only servers may post here";
        return Some(HttpProblem::new(StatusCode::FORBIDDEN, detail));
    }
    None
}

/// Whether an id may be repeated to clients and in logs as it is.
pub(super) fn is_plain_id(id: &[u8]) -> bool {
    let plain = |b: &u8| b.is_ascii_alphanumeric() || b"-_.:/+=@".contains(b);
    (1..=MAX_REQUEST_ID_BYTES).contains(&id.len()) && id.iter().all(plain)
}

/// 128 random bits in hexadecimal.
pub(super) fn new_id() -> [u8; 32] {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let random = rand::random::<u128>().to_le_bytes();
    let mut id = [0; 32];
    for (pair, byte) in id.as_chunks_mut().0.iter_mut().zip(random) {
        *pair = [DIGITS[usize::from(byte >> 4)], DIGITS[usize::from(byte & 0xf)]];
    }
    id
}
