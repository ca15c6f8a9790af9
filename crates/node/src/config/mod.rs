//! Node configuration: the file as written (`raw`) and the validated settings ([`NodeConfig`]). Validation reports all
//! errors at once.

use std::{
    env::{self, VarError},
    fs,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use axum::http::StatusCode;
use jsonwebtoken::Algorithm;
use tempfile::NamedTempFile;
use tidegate_core::policy::{DescriptorSettings, IpNetwork};
use tidegate_limiter::config::{ConfigError, LimiterConfig, Variables, load_file, raw::parse};
use tidegate_listener::{ListenAddress, ListenTls};
use tidegate_system::secret::{BearerToken, ClusterSecret};
#[cfg(feature = "webhooks")]
use tidegate_webhook::{NotifyConfig, WebhookConfig};
use toml::Spanned;

#[cfg(feature = "postgres")]
pub use customers::CustomerQueries;
pub use customers::{CustomerSource, CustomersConfig};
pub use policies::{CanaryConfig, EtcdAddress, EtcdLogin, PolicyConfig, SourceAddress};
#[cfg(feature = "postgres")]
pub use postgres::{PostgresAddress, PostgresServer};
pub use schema::json_schema;
pub(crate) use state_dir::forgetfulness;

mod customers;
mod policies;
#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "envoy")]
pub mod ratelimit;
mod raw;
mod resolve;
mod schema;
mod state_dir;
#[cfg(test)]
mod tests;

/// The settings that a node runs with. Paths are absolute, or relative to the working directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeConfig {
    /// The node's identity, store and cluster settings.
    pub limiter: LimiterConfig,
    /// The policy source. Without one, every request is allowed as unmatched.
    pub policies: Option<PolicyConfig>,
    /// The customer directory, if there is one.
    pub customers: Option<CustomersConfig>,
    /// Listener settings.
    pub listen: ListenConfig,
    /// How to extract attributes from requests forwarded by gateways.
    pub identity: IdentityConfig,
    /// Descriptor settings for Envoy's rate limit service.
    pub envoy: EnvoyConfig,
    /// Webhook relay settings, set only for `tidegate webhook`.
    pub webhook: Option<WebhookConfig>,
    /// The destination for `notify` threshold events.
    pub notify: Option<NotifyConfig>,
}

// These tables require the `webhooks` feature.
#[cfg(not(feature = "webhooks"))]
use std::convert::{Infallible as NotifyConfig, Infallible as WebhookConfig};

/// Settings for the descriptors of Envoy's rate-limit service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EnvoyConfig {
    /// The directory of YAML files, if any.
    pub dir: Option<PathBuf>,
    /// Whether files whose name begins with a dot are skipped. Only `ratelimit` sets this.
    pub ignore_dot_files: bool,
    /// How descriptors are loaded and counted.
    pub settings: DescriptorSettings,
    /// The near-limit threshold, in millionths of the quota. Only `ratelimit` changes this.
    pub near_limit_per_million: u32,
    /// Response header names for the limit, remaining units and reset time. `None` disables the headers.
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

/// Listener addresses, TLS and authentication.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenConfig {
    /// The address of the HTTP API.
    pub http: ListenAddress,
    /// The gRPC address, or `None` to disable gRPC.
    pub grpc: Option<SocketAddr>,
    /// The maximum gRPC connection age: 1 s to 24 h.
    pub grpc_connection_age: Duration,
    /// The private address for health, metrics and state. Port 0 picks an ephemeral port.
    pub admin: SocketAddr,
    /// The maximum number of concurrent client connections: 1 to 1,000,000.
    pub max_connections: usize,
    /// Whether `/healthz` and `/readyz` are also on `http`.
    pub health: bool,
    /// How long to keep serving after SIGTERM while clients move to other nodes: 0 to 10 minutes.
    pub drain: Duration,
    /// TLS settings for all listeners, or `None` for plaintext. Unix sockets never use TLS.
    pub tls: Option<ListenTls>,
    /// The token required for mutating admin requests. If `None`, only local clients may send them.
    pub admin_token: Option<BearerToken>,
    /// The token for admin requests that change nothing. Only set together with `admin_token`.
    pub read_token: Option<BearerToken>,
    /// The service token, required for reports and request-supplied limits.
    pub token: Option<BearerToken>,
    /// The token for checks. If `None`, they need none.
    pub check_token: Option<BearerToken>,
    /// Whether the operator vouches for every client that can reach the node.
    pub trusted_network: bool,
    /// Where a process that was started as `ratelimit` serves `/json`, always without TLS.
    pub ratelimit_http: Option<SocketAddr>,
}

impl ListenConfig {
    /// The setting and the address of a listener on which strangers could send checks, if there is one.
    pub(crate) fn unguarded(&self) -> Option<(&'static str, SocketAddr)> {
        if self.trusted_network || self.check_token.is_some() {
            return None;
        }

        let mutual_tls = self.tls.as_ref().filter(|tls| tls.client_ca.is_some());
        let http = match self.http {
            ListenAddress::Tcp(address) => Some(address),
            ListenAddress::Unix(_) => None,
        };
        let without_certificates = [
            ("listen.http", http.filter(|_| mutual_tls.is_none_or(|tls| tls.grpc_only))),
            ("listen.grpc", self.grpc.filter(|_| mutual_tls.is_none())),
            ("HOST", self.ratelimit_http),
        ];
        without_certificates
            .into_iter()
            .filter_map(|(setting, address)| Some((setting, address?)))
            .find(|(_, address)| !address.ip().to_canonical().is_loopback())
    }
}

/// Parses a Go-style boolean.
pub fn parse_flag(text: &str) -> Option<bool> {
    match &*text.to_ascii_lowercase() {
        "1" | "t" | "true" => Some(true),
        "0" | "f" | "false" => Some(false),
        _ => None,
    }
}

/// Strips the user name and password from a URL for display.
pub fn without_credentials(url: &str) -> String {
    let (scheme, rest) = url.split_once("://").unwrap_or(("redis", url));
    let server = rest.rsplit_once('@').map_or(rest, |(_, server)| server);
    format!("{scheme}://{server}")
}

/// How to identify the caller and route of a request forwarded by a gateway.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdentityConfig {
    /// Proxy networks whose `X-Forwarded-For` is trusted. Empty by default.
    pub trusted_proxies: Vec<IpNetwork>,
    /// The client IP header (`identity.headers.ip`), which takes precedence over `X-Forwarded-For`.
    pub ip_header: Option<String>,
    /// How many leading bits of an IPv6 address identify a caller: 1 to 128.
    pub ipv6_prefix: u8,
    /// The header carrying the original path. Defaults to the common gateway headers.
    pub route_header: Option<String>,
    /// The header carrying the original method. Defaults to the counterpart of the path header.
    pub method_header: Option<String>,
    /// Whether to lowercase routes.
    pub ignore_case: bool,
    /// Whether `%2F` in a path is a slash.
    pub decode_slashes: bool,
    /// The status code for denials: 400 to 499.
    pub deny_status: StatusCode,
    /// Attributes read from headers. No two share a header, and only `api_key` may have several.
    pub headers: Vec<AttributeHeader>,
    /// The attributes of the customer directory that a gateway may set.
    pub trusted_attributes: Vec<String>,
    /// JWT verification settings. If `None`, tokens are ignored.
    pub jwt: Option<JwtConfig>,
}

/// An attribute that comes from a header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttributeHeader {
    /// The name of the attribute.
    pub attribute: String,
    /// The header name as configured. Matched case-insensitively.
    pub header: String,
}

/// Settings for authenticating clients with JWTs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JwtConfig {
    /// The name of the header with the token.
    pub header: String,
    /// The file with the keys that verify tokens: JWKS, PEM, or a shared secret.
    pub keys: PathBuf,
    /// The accepted signature algorithms. If empty, they are inferred from the keys.
    pub algorithms: Vec<Algorithm>,
    /// The issuer (`iss`) that a token must have, if any.
    pub issuer: Option<String>,
    /// The audience (`aud`) that a token must have, if any.
    pub audience: Option<String>,
    /// The attributes that come from a token. None of them is read from a header.
    pub claims: Vec<AttributeClaim>,
}

/// An attribute read from a JWT claim.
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
            trusted_attributes: Vec::new(),
            jwt: None,
        }
    }
}

impl IdentityConfig {
    /// The headers that may have a request's key, in order.
    pub fn key_headers(&self) -> impl Iterator<Item = &str> {
        self.headers
            .iter()
            .filter(|one| one.attribute == tidegate_core::policy::API_KEY)
            .map(|one| &*one.header)
    }

    /// Whether a proxy at this address is trusted to report its client's address.
    pub fn trusts(&self, proxy: IpAddr) -> bool {
        self.trusted_proxies.iter().any(|network| network.contains(proxy))
    }
}

impl NodeConfig {
    /// Loads a configuration file. Without one, defaults to a single region, the memory store and loopback addresses.
    pub fn load(file: Option<&Path>) -> Result<Self, ConfigError> {
        file.map_or_else(|| Self::parse("", Path::new("")), |file| Self::load_with(file, |raw| raw))
    }

    /// Loads a file as if it named the secret that it lacks, to find out what else a start would need.
    pub fn load_assuming_secret(file: &Path) -> Option<Self> {
        let secret = NamedTempFile::new().ok()?;
        fs::write(&secret, ClusterSecret::generate()).ok()?;
        let assume = |mut raw: raw::ConfigFile| {
            let cluster = raw.cluster.get_or_insert_with(|| Spanned::new(0..0, Default::default()));
            let path = Spanned::new(0..0, secret.path().display().to_string());
            cluster.get_mut().secret_file.get_or_insert(path);
            raw
        };
        Self::load_with(file, assume).ok()
    }

    fn load_with(
        file: &Path,
        change: impl FnOnce(raw::ConfigFile) -> raw::ConfigFile,
    ) -> Result<Self, ConfigError> {
        let add_defaults = |raw: raw::ConfigFile| {
            let policies = match raw.policies.as_ref().map(Spanned::get_ref) {
                Some(raw::PoliciesSetting::File(path)) => Some(path.as_str()),
                Some(raw::PoliciesSetting::Table(table)) => {
                    table.source.get_ref().strip_prefix("file:")
                }
                None => None,
            };
            let default_state_dir = state_dir::default_with(file, policies.map(Path::new));
            change(raw::ConfigFile { default_state_dir, ..raw })
        };
        load_file(file, |text, directory| {
            Self::parse_with(text, directory, &|name| env::var(name), add_defaults)
        })
    }

    /// The defaults, with a policy file and any further `tables`. The state directory is beside that file.
    ///
    /// # Errors
    ///
    /// Returns every problem in the tables.
    pub fn of_policies(file: &Path, tables: &str) -> Result<Self, ConfigError> {
        let path = toml::Value::from(file.to_string_lossy().replace("${", "$${"));
        let default_state_dir = state_dir::default_for(file, env::var_os("STATE_DIRECTORY"));
        let text = format!("policies = {path}\n{tables}");
        Self::parse_with(&text, Path::new(""), &|name| env::var(name), |raw| raw::ConfigFile {
            default_state_dir,
            ..raw
        })
    }

    /// Parses a configuration string. Relative paths are resolved against `directory`.
    pub fn parse(text: &str, directory: &Path) -> Result<Self, ConfigError> {
        Self::parse_with(text, directory, &|name| env::var(name), |raw| raw)
    }

    /// Like [`parse`](Self::parse), but Redis needs no secret. For commands that only probe the store.
    ///
    /// # Errors
    ///
    /// Returns every problem in the text.
    pub fn parse_without_secret(text: &str) -> Result<Self, ConfigError> {
        Self::parse_with(text, Path::new(""), &|name| env::var(name), without_secret)
    }

    /// Like [`parse`](Self::parse), with the values of environment variables from `look_up`.
    fn parse_with(
        text: &str,
        directory: &Path,
        look_up: &dyn Fn(&str) -> Result<String, VarError>,
        add_defaults: impl FnOnce(raw::ConfigFile) -> raw::ConfigFile,
    ) -> Result<Self, ConfigError> {
        let mut variables = Variables::new(look_up);
        let raw = parse(text, &mut variables).map(add_defaults);
        let config = raw.and_then(|raw| resolve::config(&raw, text, directory));
        config.map_err(|error| variables.hide(error))
    }
}

fn without_secret(raw: raw::ConfigFile) -> raw::ConfigFile {
    raw::ConfigFile { allows_public_secret: true, ..raw }
}
