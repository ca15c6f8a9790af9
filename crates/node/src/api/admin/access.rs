//! Changing a node or reading its callers needs the operators' token. Without a token, only clients on the node's own
//! machine may do so, and not through a proxy.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use axum::http::{StatusCode, header::AUTHORIZATION, request::Parts};
use tidegate_listener::{bearer::authenticate, front::RemoteIp, problem::HttpProblem};
use tidegate_system::secret::BearerToken;

use crate::audit::{Actor, Role};

/// How the names of headers begin that a proxy adds to a request which it forwards.
const PROXY_HEADERS: [&str; 6] =
    ["forwarded", "via", "x-forwarded-", "x-real-ip", "x-envoy-", "l5d-"];

/// How the paths begin whose answers name callers.
const NAMING_PATHS: [&str; 4] = ["/v1/top", "/v1/export", "/v1/callers", "/v1/policies/in-force"];

/// Whether a request changes nothing, and its answer names no caller.
pub(super) fn is_public(request: &Parts) -> bool {
    request.method.is_safe()
        && !NAMING_PATHS.iter().any(|start| request.uri.path().starts_with(start))
}

/// Identifies the operator who sent a request, and rejects anybody else.
pub(super) fn check(
    request: &Parts,
    token: Option<&BearerToken>,
    service_token: Option<&BearerToken>,
    local_address: IpAddr,
) -> Result<Actor, HttpProblem> {
    let peer = request.extensions.get().map(|RemoteIp(peer)| *peer);
    let header = request.headers.get(AUTHORIZATION).map(|value| value.as_bytes());
    if let Some(token) = token {
        authenticate(header, token, "listen.admin_token_file")?;
        return Ok(Actor::new(Role::Admin, header, peer));
    }

    // A client that connects to the machine's own address has that address itself. Other loopback addresses are
    // chosen on purpose: Istio's sidecar forwards from 127.0.0.6, and adds no header to plain TCP.
    let own = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST), local_address];
    if !peer.is_some_and(|peer| own.contains(&peer)) || is_forwarded(request) {
        let detail = "only a client on the node's own machine may change something or look up a caller here, and \
                      not through a proxy: run this there, or set `listen.admin_token_file`";
        return Err(HttpProblem::new(StatusCode::FORBIDDEN, detail));
    }

    // Otherwise a local process could bypass the token for resets by switching ports.
    if let Some(token) = service_token.filter(|_| request.uri.path() == "/v1/reset") {
        authenticate(header, token, "listen.token_file")?;
        return Ok(Actor::new(Role::Service, header, peer));
    }
    Ok(Actor::new(Role::Local, None, peer))
}

/// Whether a proxy has marked a request. Its client may then be anywhere.
fn is_forwarded(request: &Parts) -> bool {
    let mut names = request.headers.keys();
    names.any(|name| PROXY_HEADERS.iter().any(|start| name.as_str().starts_with(*start)))
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;

    #[test]
    fn a_request_that_a_local_proxy_has_forwarded_needs_the_token() {
        let is_taken = |peer: &str, header: &str, token: Option<&BearerToken>| {
            let request = Request::post("/v1/reset")
                .header(header, "x")
                .header(AUTHORIZATION, "Bearer correct-horse-battery")
                .extension(RemoteIp(peer.parse().unwrap()));
            let (head, ()) = request.body(()).unwrap().into_parts();
            check(&head, token, None, IpAddr::from([10, 1, 2, 3])).is_ok()
        };
        let token = BearerToken::from_bytes(b"correct-horse-battery").ok();
        for peer in ["127.0.0.1", "::1", "10.1.2.3"] {
            assert!(is_taken(peer, "User-Agent", None), "{peer}");
            for header in ["X-Forwarded-For", "X-Forwarded-Proto", "Forwarded", "Via", "X-Real-IP"]
            {
                assert!(!is_taken(peer, header, None), "{peer}, {header}");
                assert!(is_taken(peer, header, token.as_ref()), "{peer}, {header}");
            }
        }
        assert!(!is_taken("127.0.0.6", "User-Agent", None));
    }
}
