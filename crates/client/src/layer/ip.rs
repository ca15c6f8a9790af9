//! Key extractors for the caller's IP address.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Once,
};

#[cfg(feature = "axum")]
use axum::extract::{ConnectInfo, connect_info::MockConnectInfo};
use hyper::{StatusCode, http::request::Parts};
use ipnet::IpNet;
use tracing::{error, warn};

use super::key::{KeyExtractor, KeyMissing, RequestKey};
use crate::{error::BuildError, telemetry::LogThrottle};

const FORWARDED_FOR: &str = "x-forwarded-for";

/// The attribute `ip`: the address at the other end of the connection. Behind a proxy, use
/// [`SmartIpKeyExtractor`].
///
/// It needs the feature `axum` or `tonic`, or a [`SocketAddr`] in the request's extensions.
/// Otherwise the response is 500.
#[derive(Debug, Clone, Copy)]
pub struct PeerIpKeyExtractor;

impl KeyExtractor for PeerIpKeyExtractor {
    fn extract(&self, request: &Parts) -> Result<RequestKey, KeyMissing> {
        static WARNING: Once = Once::new();
        if request.headers.contains_key(FORWARDED_FOR) {
            WARNING.call_once(|| {
                warn!(
                    "ignoring X-Forwarded-For from an untrusted peer; if it is your proxy, all its \
                     visitors share one rate limit until you list it in `SmartIpKeyExtractor::new`"
                );
            });
        }
        peer_address(request).map(ip_key)
    }
}

/// The attribute `ip` behind trusted proxies: the rightmost address in `X-Forwarded-For` that is
/// not itself trusted.
///
/// The header is ignored unless the peer is trusted. If the chosen entry is malformed, the response
/// is 400.
#[derive(Debug, Clone)]
pub struct SmartIpKeyExtractor {
    networks: Vec<IpNet>,
    trusts_unix: bool,
}

impl SmartIpKeyExtractor {
    /// Trusts these proxies: IP addresses, CIDR ranges, or `unix` for any peer on a Unix socket.
    ///
    /// # Errors
    ///
    /// If an entry is none of these.
    pub fn new(trusted_proxies: impl IntoIterator<Item: AsRef<str>>) -> Result<Self, BuildError> {
        let mut extractor = Self { networks: Vec::new(), trusts_unix: false };
        for proxy in trusted_proxies {
            match proxy.as_ref().trim() {
                "unix" => extractor.trusts_unix = true,
                text => {
                    let invalid = || BuildError::TrustedProxy(text.to_owned());
                    extractor.networks.push(parse_network(text).ok_or_else(invalid)?);
                }
            }
        }
        Ok(extractor)
    }

    fn trusts(&self, address: IpAddr) -> bool {
        self.networks.iter().any(|network| network.contains(&address.to_canonical()))
    }
}

impl KeyExtractor for SmartIpKeyExtractor {
    fn extract(&self, request: &Parts) -> Result<RequestKey, KeyMissing> {
        let mut caller = None;
        if !(self.trusts_unix && is_unix_peer(request)) {
            let peer = peer_address(request)?;
            if !self.trusts(peer) {
                return PeerIpKeyExtractor.extract(request);
            }
            caller = Some(peer);
        }

        // Each proxy appends its peer, so anything left of the first untrusted entry may be forged.
        let lines = request.headers.get_all(FORWARDED_FOR).iter().rev();
        for entry in lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b',')) {
            caller = parse_forwarded(entry);
            if !caller.is_some_and(|address| self.trusts(address)) {
                break;
            }
        }

        caller.map(ip_key).ok_or_else(|| {
            static THROTTLE: LogThrottle = LogThrottle::new();
            if THROTTLE.is_due() {
                warn!("rejecting a request: a trusted proxy sent no valid X-Forwarded-For address");
            }
            KeyMissing(StatusCode::BAD_REQUEST)
        })
    }
}

/// Parses a CIDR range or a single address. An IPv4-mapped range becomes the IPv4 range.
fn parse_network(text: &str) -> Option<IpNet> {
    let network = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from)).ok()?;
    match (network, network.addr().to_canonical()) {
        (IpNet::V6(_), address @ IpAddr::V4(_)) => {
            IpNet::new(address, network.prefix_len().saturating_sub(96)).ok()
        }
        _ => Some(network),
    }
}

/// Parses an entry of `X-Forwarded-For`, which may have a port, brackets and a zone.
fn parse_forwarded(entry: &[u8]) -> Option<IpAddr> {
    let mut host = str::from_utf8(entry).ok()?.trim();
    // The last group of an IPv6 address without brackets is not a port.
    if let Some((before, port)) = host.rsplit_once(':')
        && (before.ends_with(']') || !before.contains(':'))
    {
        port.parse::<u16>().ok()?;
        host = before;
    }
    if let Some(bracketed) = host.strip_prefix('[') {
        host = bracketed.strip_suffix(']')?;
    }
    match host.split_once('%') {
        Some((address, _zone)) => address.parse().ok().map(IpAddr::V6),
        None => host.parse().ok(),
    }
}

fn peer_address(request: &Parts) -> Result<IpAddr, KeyMissing> {
    static THROTTLE: LogThrottle = LogThrottle::new();
    if let Some(peer) = connect_info::<SocketAddr>(request) {
        return Ok(peer.ip());
    }
    #[cfg(feature = "tonic")]
    if let Some(info) = request.extensions.get::<tonic::transport::server::TcpConnectInfo>() {
        // The address is missing if the peer has already reset the connection.
        return info.remote_addr().map(|peer| peer.ip()).ok_or(KeyMissing(StatusCode::BAD_REQUEST));
    }

    if THROTTLE.is_due() {
        error!(
            "the rate limiter cannot see the peer's address: enable the `axum` or `tonic` feature of \
             tidegate-client, and serve axum with `into_make_service_with_connect_info`; on a Unix \
             socket, also list `unix` in `SmartIpKeyExtractor::new`"
        );
    }
    Err(KeyMissing(StatusCode::INTERNAL_SERVER_ERROR))
}

#[cfg(unix)]
fn is_unix_peer(request: &Parts) -> bool {
    #[cfg(feature = "tonic")]
    if request.extensions.get::<tonic::transport::server::UdsConnectInfo>().is_some() {
        return true;
    }
    connect_info::<tokio::net::unix::SocketAddr>(request).is_some()
}

#[cfg(not(unix))]
fn is_unix_peer(_: &Parts) -> bool {
    false
}

fn connect_info<T: Send + Sync + 'static>(request: &Parts) -> Option<&T> {
    #[cfg(feature = "axum")]
    if let Some(ConnectInfo(info)) = request.extensions.get::<ConnectInfo<T>>() {
        // An address that the application has inserted itself takes precedence.
        return request.extensions.get().or(Some(info));
    }
    #[cfg(feature = "axum")]
    if let Some(MockConnectInfo(info)) = request.extensions.get::<MockConnectInfo<T>>() {
        return Some(info);
    }
    request.extensions.get()
}

fn ip_key(address: IpAddr) -> RequestKey {
    vec![("ip", address.to_canonical().to_string())]
}
