//! Node URL parsing and DNS resolution.

use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;
use http_body_util::Full;
use hyper::{
    Method, Request, Uri,
    header::{CONTENT_TYPE, HeaderMap, HeaderValue},
};
use tokio::net::lookup_host;

use crate::{
    call::{Call, Endpoint},
    connector::{Certificates, Connector, Destination},
    error::BuildError,
};

/// The maximum number of nodes per hostname.
const MAX_ADDRESSES: usize = 64;
/// Leaves room for the longest query within the 64 KiB of a [`Uri`].
const MAX_URL_BYTES: usize = 2_048;

/// A valid URL, and how to connect to it.
#[derive(Debug)]
pub(crate) struct NodeUrl {
    /// The URL as configured.
    pub(super) text: String,
    pub(super) connector: Connector,
    /// Ends with `/v1/`.
    base: String,
    check: Uri,
    lines: Uri,
    /// The headers with the service token and the check token.
    tokens: HeaderMap,
    /// The host and its port, unless the host is an address.
    name: Option<(String, u16)>,
}

impl NodeUrl {
    pub(crate) fn parse(
        text: &str,
        certificates: &Certificates<'_>,
        http2: bool,
        tokens: HeaderMap,
    ) -> Result<Self, BuildError> {
        let bad = |reason| BuildError::Url { url: text.to_owned(), reason };
        let socket = text.strip_prefix("unix:").filter(|path| !path.is_empty());
        let root = if socket.is_some() { "http://localhost" } else { text.trim_end_matches('/') };
        let base = format!("{root}/v1/");
        let uri = |path| {
            let uri =
                format!("{base}{path}").parse::<Uri>().ok().filter(|_| base.len() <= MAX_URL_BYTES);
            uri.ok_or_else(|| bad("invalid syntax"))
        };
        let check = uri("check")?;
        let lines = uri("check/lines")?;
        let default_port = match check.scheme_str() {
            Some("http") => 80,
            Some("https") => 443,
            _ => return Err(bad("it must start with `http://`, `https://` or `unix:`")),
        };
        if root.contains(['?', '#', '@']) {
            return Err(bad("it must not have a query, a fragment or a user"));
        }
        let host = check.host().unwrap_or_default().trim_matches(['[', ']']);
        let is_name = socket.is_none() && host.parse::<IpAddr>().is_err();
        let name = is_name.then(|| (host.to_owned(), check.port_u16().unwrap_or(default_port)));
        let destination = socket.map_or(Destination::Host, |path| Destination::Unix(path.into()));
        let connector = Connector::with_protocol(&check, certificates, http2)?.to(destination);
        Ok(Self { text: text.to_owned(), connector, base, check, lines, tokens, name })
    }

    pub(super) const fn has_name(&self) -> bool {
        self.name.is_some()
    }

    /// Resolves the hostname to node addresses. A single node yields `[None]`, so that each connection resolves it and
    /// can use either IP version. Returns `None` if there is no hostname or the lookup fails.
    pub(super) async fn look_up(&self) -> Option<Vec<Option<SocketAddr>>> {
        let mut found: Vec<_> = lookup_host(self.name.clone()?).await.ok()?.collect();
        // Count a dual-stack node only once.
        if found.iter().any(SocketAddr::is_ipv4) {
            found.retain(SocketAddr::is_ipv4);
        }
        found.sort_unstable();
        found.dedup();
        found.truncate(MAX_ADDRESSES);
        Some(if found.len() > 1 { found.into_iter().map(Some).collect() } else { vec![None] })
    }

    pub(super) fn request(&self, call: &Call) -> Request<Full<Bytes>> {
        let builder = Request::builder().method(Method::POST);
        let mut builder = match &call.endpoint {
            Endpoint::Check => builder.uri(self.check.clone()),
            Endpoint::Lines(_) => builder.uri(self.lines.clone()),
            Endpoint::Post(path) => builder.uri(format!("{}{path}", self.base)),
            Endpoint::Deliver { count, status } => {
                let status = status.map(|status| format!("&status={status}")).unwrap_or_default();
                builder.uri(format!("{}deliver?count={count}{status}", self.base))
            }
            Endpoint::Health => {
                let root = self.base.strip_suffix("v1/").unwrap_or(&self.base);
                builder.method(Method::GET).uri(format!("{root}healthz"))
            }
            Endpoint::Usage(query) => {
                builder.method(Method::GET).uri(format!("{}usage?{query}", self.base))
            }
        };
        for (name, token) in &self.tokens {
            builder = builder.header(name, token);
        }
        if let Some(traceparent) = &call.traceparent {
            builder = builder.header("traceparent", traceparent);
        }
        if let Some(id) = &call.request_id {
            builder = builder.header("x-request-id", id);
        }
        if let Some(attempt) = call.attempt {
            builder = builder.header("tidegate-check-id", format!("{:016x}", attempt.id));
            if let Some(line) = attempt.retry {
                builder = builder.header("tidegate-retry", u16::from(line));
            }
        }
        if let Some(key) = &call.idempotency_key {
            builder = builder.header("idempotency-key", key);
        }
        builder
            .header(CONTENT_TYPE, HeaderValue::from_static("application/json"))
            .body(Full::new(call.body.clone()))
            .expect("the URL was checked, and a query is encoded and bounded")
    }
}
