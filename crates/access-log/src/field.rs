//! Finds a request's attributes among the columns of a line, whichever gateway has named them.

use std::borrow::Cow;

use crate::LogLine;

/// The columns for each attribute, best first: nginx's, Envoy's, Caddy's and Kong's, Traefik's, Envoy Gateway's and AWS's.
const COLUMNS: [(&str, &[&str]); 5] = [
    (
        "ip",
        &[
            "remote_addr",
            "DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT",
            "DOWNSTREAM_REMOTE_ADDRESS",
            "REQ(X-FORWARDED-FOR)",
            "request.client_ip",
            "request.remote_ip",
            "client_ip",
            "ClientHost",
            "downstream_remote_address",
            "c-ip",
        ],
    ),
    ("method", &["request_method", "REQ(:METHOD)", "request.method", "RequestMethod", "cs-method"]),
    (
        "route",
        &[
            "request_uri",
            "uri",
            "REQ(X-ENVOY-ORIGINAL-PATH?:PATH)",
            "REQ(:PATH)",
            "request.uri",
            "RequestPath",
            "x-envoy-origin-path",
            "cs-uri-stem",
            "path",
        ],
    ),
    (
        "host",
        &[
            "http_host",
            "REQ(:AUTHORITY)",
            "request.host",
            "request.headers.host",
            "RequestHost",
            ":authority",
            "x-host-header",
        ],
    ),
    (
        "status",
        &[
            "RESPONSE_CODE",
            "response.status",
            "DownstreamStatus",
            "response_code",
            "elb_status_code",
            "sc-status",
        ],
    ),
];

/// The attributes that a node takes from headers by default.
const HEADERS: [(&str, &str); 3] =
    [("api_key", "X-Api-Key"), ("user", "X-User-Id"), ("tenant", "X-Tenant-Id")];

/// Gateways write these in place of a value that is missing or secret.
const PLACEHOLDERS: [&str; 3] = ["", "-", "REDACTED"];

/// Where a line has one attribute, or the response's `status`.
#[derive(Debug, Clone)]
pub struct Field {
    columns: Vec<String>,
    /// The part of the request line that stands in for those.
    of_request: Option<fn(&str) -> Option<&str>>,
}

impl Field {
    /// The columns in which gateways log this attribute, and then one with its own name.
    pub fn usual(attribute: &str) -> Self {
        let listed = COLUMNS.iter().filter(|(name, _)| *name == attribute);
        let headers = HEADERS.iter().filter(|(name, _)| *name == attribute);
        let columns = listed
            .flat_map(|(_, columns)| columns.iter().map(|column| (*column).to_owned()))
            .chain(headers.flat_map(|(_, header)| columns_of_header(header)))
            .chain([attribute.to_owned()]);

        let of_request: Option<fn(&str) -> Option<&str>> = match attribute {
            "method" => Some(|request| Some(request.split_once(' ')?.0)),
            "route" => Some(|request| {
                request.split(' ').nth(1).or(request.starts_with('/').then_some(request))
            }),
            "host" => Some(host_of),
            _ => None,
        };
        Self { columns: columns.collect(), of_request }
    }

    /// Whether gateways have usual columns for this attribute.
    pub fn is_known(attribute: &str) -> bool {
        Self::usual(attribute).columns.len() > 1
    }

    /// The column with this name alone.
    pub fn named(column: &str) -> Self {
        Self { columns: vec![column.into()], of_request: None }
    }

    /// Its value in a line, if the request had one.
    pub fn read<'a>(&self, line: &'a LogLine<'_>) -> Option<Cow<'a, str>> {
        // The request line has the path as it was sent, whereas a column may have it rewritten.
        let of_request = self.of_request.and_then(|part| match line.get("request")? {
            Cow::Borrowed(request) => part(request).map(Cow::from),
            Cow::Owned(_) => None,
        });
        let columns = self.columns.iter().filter_map(|name| line.get(name));
        of_request.into_iter().chain(columns).find(|value| !PLACEHOLDERS.contains(&&**value))
    }
}

/// A request header's column in nginx, Envoy, Caddy, Kong and Traefik.
fn columns_of_header(header: &str) -> [String; 5] {
    let lower = header.to_ascii_lowercase();
    [
        format!("http_{}", lower.replace('-', "_")),
        format!("REQ({})", header.to_ascii_uppercase()),
        format!("request.headers.{header}"),
        format!("request.headers.{lower}"),
        format!("request_{header}"),
    ]
}

/// The host of a request line with a whole URL, as a load balancer logs it.
fn host_of(request: &str) -> Option<&str> {
    let uri = request.split(' ').nth(1)?;
    uri.strip_prefix("http://").or_else(|| uri.strip_prefix("https://"))?.split('/').next()
}
