//! The original request that a gateway has received: its path, its method and its client.

use std::{borrow::Cow, net::IpAddr};

use tidegate_limiter::telemetry::HeaderMeaning;

use super::{header_reader::HeaderReader, path::route_of, readings};
use crate::config::IdentityConfig;

/// Two headers that a gateway writes together.
struct HeaderPair {
    route: &'static str,
    method: &'static str,
}

/// The headers that gateways usually write.
const WELL_KNOWN_HEADERS: [HeaderPair; 3] = [
    HeaderPair { route: "X-Original-URI", method: "X-Original-Method" },
    HeaderPair { route: "X-Forwarded-Uri", method: "X-Forwarded-Method" },
    HeaderPair { route: "X-Original-URL", method: "X-Original-Method" },
];

/// All headers for methods in [`WELL_KNOWN_HEADERS`].
const COMMON_METHODS: [&str; 2] = ["X-Original-Method", "X-Forwarded-Method"];

/// The protocol-specific attributes of the original request.
pub(super) struct OriginalRequest<'a> {
    pub(super) route: Option<Cow<'a, str>>,
    /// Other routes that an upstream service might interpret the path as.
    pub(super) other_routes: Vec<String>,
    pub(super) method: Cow<'a, str>,
    pub(super) ip: Option<IpAddr>,
}

impl<'a> OriginalRequest<'a> {
    /// Reads the route and method. `path` is the suffix after this endpoint's path. `own_method` is the method of the
    /// gateway's request, used if no header supplies one.
    pub(super) fn read(
        headers: &mut HeaderReader<'a>,
        settings: &'a IdentityConfig,
        path: &'a str,
        own_method: &'a str,
    ) -> Self {
        let used = route_headers(headers, settings, path);
        let mut other_routes = Vec::new();
        let mut read_route = |uri: &'a str| {
            other_routes.append(&mut readings::other_routes(uri, settings));
            route_of(uri, settings)
        };
        let route = match &settings.route_header {
            _ if !path.is_empty() => Some(read_route(path)),
            Some(header) => headers
                .required(header, HeaderMeaning::Route, "identity.route_header")
                .map(read_route),
            None => headers.common_value(
                used.iter().map(|pair| pair.route),
                HeaderMeaning::Route,
                "identity.route_header",
                read_route,
            ),
        };
        let method = match &settings.method_header {
            Some(header) => headers
                .required(header, HeaderMeaning::Method, "identity.method_header")
                .map(Cow::Borrowed),
            None => headers.common_value(
                COMMON_METHODS
                    .into_iter()
                    .filter(|name| used.iter().any(|pair| pair.method == *name)),
                HeaderMeaning::Method,
                "identity.method_header",
                Cow::Borrowed,
            ),
        };
        Self { route, other_routes, method: method.unwrap_or(own_method.into()), ip: None }
    }
}

/// Returns the well-known headers that supply this request's route.
fn route_headers(
    headers: &HeaderReader<'_>,
    settings: &IdentityConfig,
    path: &str,
) -> Vec<&'static HeaderPair> {
    let is_used = |pair: &&HeaderPair| match &settings.route_header {
        _ if !path.is_empty() => false,
        Some(header) => pair.route.eq_ignore_ascii_case(header),
        None => headers.is_present(pair.route),
    };
    WELL_KNOWN_HEADERS.iter().filter(is_used).collect()
}
