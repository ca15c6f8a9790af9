//! A node's configuration: the file as written (`raw`), and the settings that the node runs with ([`NodeConfig`]). It
//! is checked as a whole, so that all mistakes are reported at once.

use std::{
    env::{self, VarError},
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use axum::http::StatusCode;
use jsonwebtoken::Algorithm;
use tidegate_core::policy::{DescriptorSettings, IpNetwork};
use tidegate_limiter::config::{ConfigError, LimiterConfig, Variables, load_file, raw::parse};
use tidegate_listener::{ListenAddress, ListenTls};
use tidegate_system::secret::BearerToken;
#[cfg(feature = "webhooks")]
use tidegate_webhook::{NotifyConfig, WebhookConfig};

pub use policies::{CanaryConfig, EtcdAddress, EtcdLogin, PolicyConfig, SourceAddress};
#[cfg(feature = "postgres")]
pub use postgres::PostgresAddress;
pub use schema::json_schema;

mod policies;
#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "envoy")]
pub mod ratelimit;
mod raw;
mod resolve;
mod schema;
#[cfg(test)]
mod tests;

/// The settings that a node runs with. Paths are absolute, or relative to the working directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeConfig {
    /// Its name, its store and its cluster.
    pub limiter: LimiterConfig,
    /// The source of policies; without one every request passes, unmatched.
    pub policies: Option<PolicyConfig>,
    /// The addresses that it listens on.
    pub listen: ListenConfig,
    /// How it reads requests that gateways pass on.
    pub identity: IdentityConfig,
    /// How it answers Envoy's rate-limit service by descriptors.
    pub envoy: EnvoyConfig,
    /// The webhooks that it takes; set only for `tidegate webhook`.
    pub webhook: Option<WebhookConfig>,
    /// Where it sends the events of `notify` thresholds.
    pub notify: Option<NotifyConfig>,
}

// There are no such tables without the feature `webhooks`.
#[cfg(not(feature = "webhooks"))]
use std::convert::{Infallible as NotifyConfig, Infallible as WebhookConfig};

/// Settings for the descriptors of Envoy's rate-limit service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EnvoyConfig {
    /// The folder of YAML files, if there is one.
    pub dir: Option<PathBuf>,
    /// Whether files whose name begins with a dot are skipped. Only `ratelimit` sets this.
    pub ignore_dot_files: bool,
    /// How descriptors are loaded and counted.
    pub settings: DescriptorSettings,
    /// The near-limit threshold, in millionths of the quota. Only `ratelimit` changes this.
    pub near_limit_per_million: u32,
    /// The names of response headers for the limit, the remaining units and the reset. `None`: there are none.
    pub headers: Option<[String; 3]>,
}

impl Default for EnvoyConfig {
    fn default() -> Self {
        Self {
            dir: None,
            ignore_dot_files: false,
            settings: DescriptorSettings::default(),
            near_limit_per_million: 800_000,
            headers: None,
        }
    }
}

/// Where a node listens, and for whom.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenConfig {
    /// Checks.
    pub http: ListenAddress,
    /// Envoy's services over gRPC; `None`: they are off.
    pub grpc: Option<SocketAddr>,
    /// How long a connection to `grpc` lasts: 1 s to 24 h.
    pub grpc_connection_age: Duration,
    /// Health, metrics, state; not for the public. With port 0 the system chooses one.
    pub admin: SocketAddr,
    /// Client connections that may be open at a time: 1 to 1,000,000.
    pub max_connections: usize,
    /// Whether `/healthz` and `/readyz` are also on `http`.
    pub health: bool,
    /// How long a node still answers checks after SIGTERM, so that clients can connect to others: 0 to 10 m.
    pub drain: Duration,
    /// The certificate of all addresses; `None`: without TLS. A Unix socket never has TLS.
    pub tls: Option<ListenTls>,
    /// What requests that change something on `admin` must have. `None`: only this machine may send them.
    pub admin_token: Option<BearerToken>,
    /// The token of gateways, for reports and for limits that come with a request.
    pub token: Option<BearerToken>,
}

/// Reads a boolean in the spellings of Go.
pub fn parse_flag(text: &str) -> Option<bool> {
    match &*text.to_ascii_lowercase() {
        "1" | "t" | "true" => Some(true),
        "0" | "f" | "false" => Some(false),
        _ => None,
    }
}

/// Removes user and password from a URL, to show it.
pub fn without_credentials(url: &str) -> String {
    let (scheme, rest) = url.split_once("://").unwrap_or(("redis", url));
    let server = rest.rsplit_once('@').map_or(rest, |(_, server)| server);
    format!("{scheme}://{server}")
}

/// How a node reads requests that gateways pass on: who sent them, and for what.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdentityConfig {
    /// Networks of proxies whose `X-Forwarded-For` counts; none by default.
    pub trusted_proxies: Vec<IpNetwork>,
    /// The header with the client's address, which counts before `X-Forwarded-For`: `ip` in `identity.headers`.
    pub ip_header: Option<String>,
    /// How many leading bits of an IPv6 address identify a caller: 1 to 128.
    pub ipv6_prefix: u8,
    /// The header with the path. Without it, those that gateways usually send are read.
    pub route_header: Option<String>,
    /// The header with the method. Without it, the one that belongs to the path's header is read.
    pub method_header: Option<String>,
    /// Whether routes are in lower case.
    pub ignore_case: bool,
    /// Whether `%2F` in a path is a slash.
    pub decode_slashes: bool,
    /// The status of a refusal: 400 to 499.
    pub deny_status: StatusCode,
    /// The attributes that come from headers, each from one of its own.
    pub headers: Vec<AttributeHeader>,
    /// The tokens that prove who a client is; without this, tokens are not read.
    pub jwt: Option<JwtConfig>,
}

/// An attribute that comes from a header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttributeHeader {
    /// The name of the attribute.
    pub attribute: String,
    /// The name of the header, as it was written. Its letter case does not matter.
    pub header: String,
}

/// Tokens (JWT) that prove who a client is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JwtConfig {
    /// The name of the header with the token.
    pub header: String,
    /// The file with the keys that verify tokens: JWKS, PEM, or a shared secret.
    pub keys: PathBuf,
    /// The algorithms by which tokens may be signed; empty: each that a key in the file is for.
    pub algorithms: Vec<Algorithm>,
    /// The issuer (`iss`) that a token must have, if any.
    pub issuer: Option<String>,
    /// The audience (`aud`) that a token must have, if any.
    pub audience: Option<String>,
    /// The attributes that come from a token. None of them is read from a header.
    pub claims: Vec<AttributeClaim>,
}

/// An attribute that comes from a claim of a token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttributeClaim {
    /// The name of the attribute.
    pub attribute: String,
    /// The name of the claim. `a.b` is the member `b` of the claim `a`.
    pub claim: String,
}

impl Default for IdentityConfig {
    fn default() -> Self {
        let headers = [("api_key", "X-API-Key"), ("user", "X-User-ID"), ("tenant", "X-Tenant-ID")];
        let headers = headers.map(|(attribute, header)| AttributeHeader {
            attribute: attribute.into(),
            header: header.into(),
        });
        Self {
            trusted_proxies: Vec::new(),
            ip_header: None,
            ipv6_prefix: 64,
            route_header: None,
            method_header: None,
            ignore_case: false,
            decode_slashes: false,
            deny_status: StatusCode::TOO_MANY_REQUESTS,
            headers: headers.into(),
            jwt: None,
        }
    }
}

impl IdentityConfig {
    /// Whether a proxy at this address is trusted to report its client's address.
    pub fn trusts(&self, proxy: IpAddr) -> bool {
        self.trusted_proxies.iter().any(|network| network.contains(proxy))
    }
}

impl NodeConfig {
    /// Reads a configuration file. Without one: one region, memory store, and addresses of this
    /// machine only.
    pub fn load(file: Option<&Path>) -> Result<Self, ConfigError> {
        match file {
            Some(file) => load_file(file, Self::parse),
            None => Self::parse("", Path::new("")),
        }
    }

    /// Reads the text of a configuration file whose paths are relative to `directory`.
    pub fn parse(text: &str, directory: &Path) -> Result<Self, ConfigError> {
        Self::parse_with(text, directory, &|name| env::var(name))
    }

    /// Like [`parse`](Self::parse), with the values of environment variables from `look_up`.
    fn parse_with(
        text: &str,
        directory: &Path,
        look_up: &dyn Fn(&str) -> Result<String, VarError>,
    ) -> Result<Self, ConfigError> {
        let mut variables = Variables::new(look_up);
        let raw = parse(text, &mut variables);
        let config = raw.and_then(|raw| resolve::config(&raw, text, directory));
        config.map_err(|error| variables.hide(error))
    }
}
