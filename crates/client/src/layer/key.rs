//! Key extractors: who sends a request. They are named as those of the crate `tower_governor`.

use std::net::{IpAddr, SocketAddr};

use hyper::{StatusCode, http::request::Parts};
use tracing::error;

/// The attributes that identify the sender of a request, as names and values.
pub type RequestKey = Vec<(&'static str, String)>;

/// A request has no key. The layer answers it with this status, and sends no check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyMissing(pub StatusCode);

/// Finds the attributes that policies identify a caller by, such as `api_key`, `user`, `tenant` or `ip`.
///
/// A function of the request's head is an extractor. A pair of extractors returns the attributes of both.
pub trait KeyExtractor: Send + Sync + 'static {
    /// The attributes of a request, each name once.
    ///
    /// # Errors
    ///
    /// If the request must not go on without a key.
    fn extract(&self, request: &Parts) -> Result<RequestKey, KeyMissing>;
}

impl<F> KeyExtractor for F
where
    F: Fn(&Parts) -> Result<RequestKey, KeyMissing> + Send + Sync + 'static,
{
    fn extract(&self, request: &Parts) -> Result<RequestKey, KeyMissing> {
        self(request)
    }
}

impl<A: KeyExtractor, B: KeyExtractor> KeyExtractor for (A, B) {
    fn extract(&self, request: &Parts) -> Result<RequestKey, KeyMissing> {
        let mut key = self.0.extract(request)?;
        key.extend(self.1.extract(request)?);
        Ok(key)
    }
}

/// No attribute: all requests count as those of one caller.
#[derive(Debug, Clone, Copy)]
pub struct GlobalKeyExtractor;

impl KeyExtractor for GlobalKeyExtractor {
    fn extract(&self, _: &Parts) -> Result<RequestKey, KeyMissing> {
        Ok(Vec::new())
    }
}

/// An attribute from a header. Without the header, the attribute is absent. A header that is given twice is a 400.
#[derive(Debug, Clone, Copy)]
pub struct HeaderKeyExtractor {
    /// The name of the header, such as `x-api-key`.
    pub header: &'static str,
    /// The name of the attribute, such as `api_key`.
    pub attribute: &'static str,
}

impl HeaderKeyExtractor {
    /// The attribute `api_key`, from `X-API-Key`.
    pub const API_KEY: Self = Self { header: "x-api-key", attribute: "api_key" };
}

impl KeyExtractor for HeaderKeyExtractor {
    fn extract(&self, request: &Parts) -> Result<RequestKey, KeyMissing> {
        let mut values = request.headers.get_all(self.header).iter();
        let value = values.next().filter(|value| !value.is_empty());
        // The service might authenticate one value, while the limit counts the other.
        if values.next().is_some() {
            return Err(KeyMissing(StatusCode::BAD_REQUEST));
        }
        let text = value.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
        Ok(Vec::from_iter(text.map(|text| (self.attribute, text))))
    }
}

/// The attribute `ip`: the address at the other end of the connection.
///
/// It needs the feature `axum` or `tonic`, or a [`SocketAddr`] in the request's extensions. Otherwise the answer is 500.
#[derive(Debug, Clone, Copy)]
pub struct PeerIpKeyExtractor;

impl KeyExtractor for PeerIpKeyExtractor {
    fn extract(&self, request: &Parts) -> Result<RequestKey, KeyMissing> {
        let extensions = &request.extensions;
        let peer = extensions.get::<SocketAddr>().copied();
        #[cfg(feature = "axum")]
        let peer =
            peer.or_else(|| Some(extensions.get::<axum::extract::ConnectInfo<SocketAddr>>()?.0));
        #[cfg(feature = "tonic")]
        let peer = peer.or_else(|| {
            extensions.get::<tonic::transport::server::TcpConnectInfo>()?.remote_addr()
        });
        peer.map(|peer| ip_key(peer.ip())).ok_or_else(|| {
            error!(
                "the rate limiter lacks the peer's address: enable the feature `axum` or `tonic` of tidegate-client, \
                 and serve axum by `into_make_service_with_connect_info::<SocketAddr>()`"
            );
            KeyMissing(StatusCode::INTERNAL_SERVER_ERROR)
        })
    }
}

/// The attribute `ip` behind one proxy: the last address in `X-Forwarded-For`, else `X-Real-IP`, else the peer's.
///
/// Use it only if every request passes a proxy that appends to `X-Forwarded-For`, or removes it. Earlier addresses in
/// that header are ignored, since the sender may have written them.
#[derive(Debug, Clone, Copy)]
pub struct SmartIpKeyExtractor;

impl KeyExtractor for SmartIpKeyExtractor {
    fn extract(&self, request: &Parts) -> Result<RequestKey, KeyMissing> {
        let last_address = |header| {
            let line = request.headers.get_all(header).iter().next_back()?;
            let hop = line.as_bytes().rsplit(|byte| *byte == b',').next()?;
            let hop = str::from_utf8(hop).ok()?.trim();
            hop.parse().or_else(|_| hop.parse().map(|with_port: SocketAddr| with_port.ip())).ok()
        };
        match ["x-forwarded-for", "x-real-ip"].into_iter().find_map(last_address) {
            Some(address) => Ok(ip_key(address)),
            None => PeerIpKeyExtractor.extract(request),
        }
    }
}

fn ip_key(address: IpAddr) -> RequestKey {
    vec![("ip", address.to_canonical().to_string())]
}
