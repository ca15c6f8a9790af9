//! Admin access control. Mutations require the admin token, and caller data requires it or the read-only token. If no
//! admin token is configured, both are restricted to local, unproxied clients.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use axum::http::{Method, StatusCode, header::AUTHORIZATION, request::Parts};
use tidegate_listener::{bearer::authenticate, front::RemoteIp, problem::HttpProblem};
use tidegate_system::secret::BearerToken;

use crate::audit::{Actor, Role};

/// Prefixes of the headers that proxies add.
const PROXY_HEADERS: [&str; 6] =
    ["forwarded", "via", "x-forwarded-", "x-real-ip", "x-envoy-", "l5d-"];

/// The API paths that anybody may read, because their responses identify no callers.
const PUBLIC_PATHS: [&str; 8] = [
    "/v1/cluster",
    "/v1/cluster/regions",
    "/v1/cluster/status",
    "/v1/faults",
    "/v1/policies",
    "/v1/status",
    "/v1/traffic",
    "/v1/webhooks",
];

/// The paths that change nothing, but use `POST` to keep callers' names out of URLs.
const LOOKUP_PATHS: [&str; 4] =
    ["/v1/caller", "/v1/callers/search", "/v1/callers/usage", "/v1/overrides/search"];

/// Whether a request needs no token. Outside `/v1/` there are only probes, metrics and static files.
pub(super) fn is_public(request: &Parts) -> bool {
    let path = request.uri.path();
    request.method.is_safe() && (!path.starts_with("/v1/") || PUBLIC_PATHS.contains(&path))
}

/// Whether a request is known to change nothing.
fn is_read(request: &Parts) -> bool {
    request.method.is_safe()
        || (request.method == Method::POST && LOOKUP_PATHS.contains(&request.uri.path()))
}

/// Identifies the operator who sent a request, and rejects anybody else.
pub(super) fn check(
    request: &Parts,
    token: Option<&BearerToken>,
    read_token: Option<&BearerToken>,
    service_token: Option<&BearerToken>,
    local_address: IpAddr,
) -> Result<Actor, HttpProblem> {
    let peer = request.extensions.get().map(|RemoteIp(peer)| *peer);
    let header = request.headers.get(AUTHORIZATION).map(|value| value.as_bytes());
    // This comes first, so that a token in both files gets the lesser role.
    if let Some(read_token) = read_token
        && header.and_then(BearerToken::in_header).is_some_and(|given| read_token.is(given))
    {
        if !is_read(request) {
            let detail =
                "this token is read-only: changes require the token in `listen.admin_token_file`";
            return Err(HttpProblem::new(StatusCode::FORBIDDEN, detail));
        }
        return Ok(Actor::new(Role::Reader, header, peer));
    }
    if let Some(token) = token {
        authenticate(header, token, "listen.admin_token_file")?;
        return Ok(Actor::new(Role::Admin, header, peer));
    }

    // A local client that connects to the machine's address also uses it as its source. Other loopback addresses are
    // not trusted: Istio's sidecar forwards from 127.0.0.6, and adds no header to plain TCP.
    let own = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST), local_address];
    if !peer.is_some_and(|peer| own.contains(&peer)) || is_forwarded(request) {
        let detail = "without an admin token, changes and caller lookups require a local, unproxied client: \
                      run this on the node's own machine, or set `listen.admin_token_file`";
        return Err(HttpProblem::new(StatusCode::FORBIDDEN, detail));
    }

    // Otherwise a local process could bypass the token for resets by switching ports.
    if let Some(token) = service_token.filter(|_| request.uri.path() == "/v1/reset") {
        authenticate(header, token, "listen.token_file")?;
        return Ok(Actor::new(Role::Service, header, peer));
    }
    Ok(Actor::new(Role::Local, None, peer))
}

/// Whether the request came through a proxy, and so could be from anywhere.
fn is_forwarded(request: &Parts) -> bool {
    let mut names = request.headers.keys();
    names.any(|name| PROXY_HEADERS.iter().any(|start| name.as_str().starts_with(*start)))
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;

    #[test]
    fn proxied_local_request_requires_token() {
        let is_accepted = |peer: &str, header: &str, token: Option<&BearerToken>| {
            let request = Request::post("/v1/reset")
                .header(header, "x")
                .header(AUTHORIZATION, "Bearer correct-horse-battery")
                .extension(RemoteIp(peer.parse().unwrap()));
            let (head, ()) = request.body(()).unwrap().into_parts();
            check(&head, token, None, None, IpAddr::from([10, 1, 2, 3])).is_ok()
        };
        let token = BearerToken::from_bytes(b"correct-horse-battery").ok();
        for peer in ["127.0.0.1", "::1", "10.1.2.3"] {
            assert!(is_accepted(peer, "User-Agent", None), "{peer}");
            for header in ["X-Forwarded-For", "X-Forwarded-Proto", "Forwarded", "Via", "X-Real-IP"]
            {
                assert!(!is_accepted(peer, header, None), "{peer}, {header}");
                assert!(is_accepted(peer, header, token.as_ref()), "{peer}, {header}");
            }
        }
        assert!(!is_accepted("127.0.0.6", "User-Agent", None));
    }
}
