//! CSRF and DNS rebinding protection for the admin API.
//!
//! Any page open in an operator's browser can send requests to `listen.admin`, but the browser identifies the page in
//! `Origin` on every mutating request. With DNS rebinding, a page points its own hostname at the node. `Origin` and
//! `Host` then agree, and only the unexpected name in `Host` gives it away.

use axum::http::{
    HeaderName, StatusCode,
    header::{HOST, ORIGIN},
    request::Parts,
};
use tidegate_listener::problem::HttpProblem;

const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// Rejects a request that may be cross-site.
///
/// An IP address or `localhost` in `Host` cannot result from rebinding. Other hostnames are accepted only on a
/// non-loopback listener, and only from non-browser clients, which send no `Origin`.
pub(super) fn check(request: &Parts, is_loopback: bool) -> Result<(), HttpProblem> {
    let text =
        |name| request.headers.get_all(name).iter().map(|value| value.to_str().unwrap_or(""));
    // HTTP/2 carries the host in the URI.
    let in_uri = request.uri.authority().map(|authority| authority.as_str());
    let mut hosts = in_uri.into_iter().chain(text(HOST));
    let mut origins = text(ORIGIN);
    let mut sites = text(SEC_FETCH_SITE);

    let is_same = |origin: &str| {
        let host = in_uri.or_else(|| text(HOST).next());
        let authority = origin.split_once("://").map(|(_, authority)| authority);
        host.is_some() && authority == host
    };
    if !origins.all(is_same) || !sites.all(|site| ["same-origin", "none"].contains(&site)) {
        let detail = "this request came from a web page on another site; only this node's own pages may change its \
                      state";
        return Err(HttpProblem::new(StatusCode::FORBIDDEN, detail));
    }
    let is_browser = request.headers.contains_key(ORIGIN);
    if (is_loopback || is_browser) && !hosts.all(is_local_name) {
        let detail = "`Host` is a name that another site may control: use the IP address of `listen.admin` in the \
                      URL or `localhost`, or set `listen.admin_token_file` to allow any name";
        return Err(HttpProblem::new(StatusCode::FORBIDDEN, detail));
    }
    Ok(())
}

/// Whether a host with or without a port is an IP address or `localhost`.
fn is_local_name(host: &str) -> bool {
    let Ok(authority) = host.parse::<axum::http::uri::Authority>() else { return false };
    let name = authority.host().trim_end_matches('.').to_ascii_lowercase();
    let address = name.trim_start_matches('[').trim_end_matches(']');
    address.parse::<std::net::IpAddr>().is_ok()
        || name == "localhost"
        || name.ends_with(".localhost")
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;

    fn is_accepted(is_loopback: bool, method: &str, headers: &[(&str, &str)]) -> bool {
        let mut request = Request::builder().method(method).uri("/v1/faults");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        check(&request.body(()).unwrap().into_parts().0, is_loopback).is_ok()
    }

    #[test]
    fn rejects_cross_site_requests() {
        for is_loopback in [true, false] {
            let put = |headers: &[(&str, &str)]| is_accepted(is_loopback, "PUT", headers);
            for host in
                ["127.0.0.1:9090", "[::1]:9090", "10.0.0.5", "localhost.:9090", "a.localhost"]
            {
                let own = format!("http://{host}");
                let page = "http://evil.example";
                assert!(put(&[("host", host)]), "{host}");
                assert!(put(&[("host", host), ("origin", &own)]), "{host}");
                assert!(!put(&[("host", host), ("origin", page)]), "{host}");
                assert!(!put(&[("host", host), ("origin", "null")]), "{host}");
                assert!(!put(&[("host", host), ("sec-fetch-site", "cross-site")]), "{host}");
            }
            // DNS rebinding: the page's hostname resolves to this node.
            let rebound = [("host", "evil.example:9090"), ("origin", "http://evil.example:9090")];
            assert!(!put(&rebound));
            assert!(!put(&[
                ("host", "127.0.0.1.evil.example"),
                ("origin", "http://127.0.0.1.evil.example")
            ]));
            assert!(put(&[("host", "LOCALHOST")]));
            assert!(put(&[]), "no browser leaves `Host` out");
        }
    }

    #[test]
    fn accepts_hostname_from_non_browser_unless_loopback() {
        let headers = [("host", "eu-0.internal:9090")];
        assert!(is_accepted(false, "PUT", &headers));
        assert!(!is_accepted(true, "PUT", &headers));
    }
}
