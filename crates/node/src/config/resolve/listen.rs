//! Validates `[listen]`: addresses, TLS and tokens.

use std::net::SocketAddr;

use tidegate_core::policy::IpNetwork;
use tidegate_limiter::config::{Resolver, raw::SpannedText};
use tidegate_listener::{ListenAddress, ListenTls, UNIX_PEER};
use tidegate_system::secret::BearerToken;

use crate::config::raw;

/// The prefix of a Unix socket path, and the socket's name in `identity.trusted_proxies`.
const UNIX: &str = "unix:";

/// Parses `listen.http`, which is a socket address or a Unix socket path.
pub(super) fn read_http_address(
    resolver: &mut Resolver<'_>,
    text: &SpannedText,
) -> Option<ListenAddress> {
    const FIELD: &str = "listen.http";
    match text.get_ref().strip_prefix(UNIX) {
        None => resolver.address(FIELD, text).map(ListenAddress::Tcp),
        Some("") => {
            resolver.reject(FIELD, text, "has no path: write \"unix:/run/tidegate/http.sock\"")
        }
        Some(path) => Some(ListenAddress::Unix(resolver.directory.join(path))),
    }
}

/// Parses the optional gRPC address and checks that it does not overlap with the other listeners.
pub(super) fn read_grpc_address(
    resolver: &mut Resolver<'_>,
    raw: &raw::ListenTable,
    http: Option<&ListenAddress>,
    admin: Option<SocketAddr>,
) -> Option<Option<SocketAddr>> {
    let Some(text) = &raw.grpc else { return Some(None) };
    let grpc = resolver.address("listen.grpc", text)?;
    for (field, other) in [("listen.http", http.cloned()), ("listen.admin", admin.map(Into::into))]
    {
        if let Some(other) = other.filter(|other| collide(other, grpc)) {
            let message = format_args!(
                "{grpc} overlaps with {field}, which is {other}: give them different ports"
            );
            return resolver.reject("listen.grpc", text, message);
        }
    }
    Some(Some(grpc))
}

/// The certificate of all listeners, if they have one.
pub(super) fn read_listen_tls(
    resolver: &mut Resolver<'_>,
    raw: &raw::ListenTable,
) -> Option<Option<ListenTls>> {
    let (cert, key) = match (&raw.cert, &raw.key) {
        (Some(cert), Some(key)) => (cert, key),
        (Some(cert), None) => {
            let message = "requires listen.key: set both or neither";
            return resolver.reject("listen.cert", cert, message);
        }
        (None, Some(key)) => {
            let message = "requires listen.cert: set both or neither";
            return resolver.reject("listen.key", key, message);
        }
        (None, None) => {
            let Some(ca) = &raw.client_ca else { return Some(None) };
            let message = "client certificates require TLS: set listen.cert and listen.key too";
            return resolver.reject("listen.client_ca", ca, message);
        }
    };
    let cert = resolver.path("listen.cert", cert);
    let key = resolver.path("listen.key", key);
    let client_ca = match &raw.client_ca {
        Some(ca) => resolver.path("listen.client_ca", ca).map(Some),
        None => Some(None),
    };
    Some(Some(ListenTls::new(cert?, key?, client_ca?)))
}

/// Reads an optional token file.
pub(super) fn read_token(
    resolver: &mut Resolver<'_>,
    field: &'static str,
    file: Option<&SpannedText>,
) -> Option<Option<BearerToken>> {
    let Some(text) = file else { return Some(None) };
    match BearerToken::read(&resolver.path(field, text)?) {
        Ok(token) => Some(Some(token)),
        Err(wrong) => resolver.reject(field, text, wrong),
    }
}

/// A network of `identity.trusted_proxies`, or `unix:` for requests over the Unix socket of `listen.http`.
pub(super) fn read_proxy_network(
    resolver: &mut Resolver<'_>,
    written: &SpannedText,
) -> Option<IpNetwork> {
    let text = written.get_ref();
    if text == UNIX {
        return Some(format!("{UNIX_PEER}/32").parse().expect("it is a network of one address"));
    }
    match text.parse() {
        Ok(network) => Some(network),
        Err(error) => {
            let message = format_args!("{text:?} is {error}");
            resolver.reject("identity.trusted_proxies", written, message)
        }
    }
}

/// Whether binding both addresses would conflict.
pub(super) fn collide(one: &ListenAddress, other: SocketAddr) -> bool {
    let ListenAddress::Tcp(one) = one else { return false };
    let meet = one.ip() == other.ip() || one.ip().is_unspecified() || other.ip().is_unspecified();
    one.port() != 0 && one.port() == other.port() && meet
}
