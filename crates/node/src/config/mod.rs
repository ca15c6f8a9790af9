//! A node's configuration: the file as written (`raw`), and the settings that the node runs with ([`NodeConfig`]). It
//! is checked as a whole, so that all mistakes are reported at once.

use std::{
    env::{self, VarError},
    fmt, io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use axum::http::StatusCode;
use jsonwebtoken::Algorithm;
use rustls::pki_types::ServerName;
use tidegate_core::{
    breaker,
    ids::{NodeId, RegionName, Secret},
    policy::{DescriptorSettings, IpNetwork},
    rights::Regions,
};

use crate::store::RedisUrl;
pub use policies::{
    CanaryConfig, EtcdAddress, EtcdLogin, PolicyConfig, PostgresAddress, SourceAddress,
};
pub use problem::{ConfigError, ConfigProblem};
pub use secret::BearerToken;
pub use timeouts::{DefaultTimeouts, ROUND_TRIP_MAX, Timeouts};
use variables::Variables;
pub use webhook::{SenderConfig, SignatureScheme, WEBHOOK_BYTES_MAX, WebhookConfig};

mod policies;
mod problem;
pub mod ratelimit;
mod raw;
mod resolve;
mod secret;
#[cfg(test)]
mod tests;
mod timeouts;
mod variables;
mod webhook;

/// The address that requests over a Unix socket seem to come from.
pub const UNIX_PEER: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// The longest configuration file, in bytes.
pub const FILE_BYTES_MAX: u64 = 64 << 10;

/// The settings that a node runs with. Paths are absolute, or relative to the working directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeConfig {
    /// The node's region and name.
    pub id: NodeId,
    /// The source of policies; without one every request passes, unmatched.
    pub policies: Option<PolicyConfig>,
    /// The most accounts of `strict` and `bounded` limits in memory: one for each caller, limit and live window. 1,000
    /// to 100,000,000.
    pub counts_max: usize,
    /// The addresses that it listens on.
    pub listen: ListenConfig,
    /// Its region's store.
    pub store: StoreBackend,
    /// The timeouts that follow the round trip to Redis.
    pub default_timeouts: DefaultTimeouts,
    /// How long the store keeps idempotency records (`Idempotency-Key`): 1 s to 24 h.
    pub remember: Duration,
    /// How it connects to other nodes; `None` for a single region without peers.
    pub cluster: Option<ClusterConfig>,
    /// How it reads requests that gateways pass on.
    pub identity: IdentityConfig,
    /// How it answers Envoy's rate-limit service by descriptors.
    pub envoy: EnvoyConfig,
    /// The webhooks that it takes; set only for `tidegate webhook`.
    pub webhook: Option<WebhookConfig>,
}

/// Settings for the descriptors of Envoy's rate-limit service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EnvoyConfig {
    /// The folder of YAML files, if there is one.
    pub folder: Option<PathBuf>,
    /// Whether files whose name begins with a dot are left out.
    pub ignore_dot_files: bool,
    /// How descriptors are loaded and counted.
    pub settings: DescriptorSettings,
    /// From which part of a limit on use counts as near it, in millionths.
    pub near_limit_per_million: u32,
    /// The names of response headers for the limit, the remaining units and the reset. `None`: there are none.
    pub headers: Option<[String; 3]>,
}

impl Default for EnvoyConfig {
    fn default() -> Self {
        Self {
            folder: None,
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
    pub connections_max: usize,
    /// How long a check may wait for the store: 1 ms to 10 s.
    pub deadline: Duration,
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

/// Where clients send checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListenAddress {
    /// An IP address. With port 0 the system chooses one.
    Tcp(SocketAddr),
    /// The path of a Unix socket, for clients on the same machine.
    Unix(PathBuf),
}

impl From<SocketAddr> for ListenAddress {
    fn from(address: SocketAddr) -> Self {
        Self::Tcp(address)
    }
}

/// As in the configuration: `127.0.0.1:8080` or `unix:/run/tidegate/http.sock`.
impl fmt::Display for ListenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(f),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

/// Files (PEM) for TLS with clients and operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenTls {
    /// The certificate, followed by those between it and an authority that clients trust.
    pub cert: PathBuf,
    /// Its key.
    pub key: PathBuf,
    /// The authorities of the clients' certificates; `None`: clients need none.
    pub client_ca: Option<PathBuf>,
    /// The name that a client's certificate must have; `None`: any.
    pub client_name: Option<ServerName<'static>>,
    /// Whether the addresses for HTTP stay without TLS.
    pub grpc_only: bool,
}

impl ListenTls {
    /// TLS on all addresses, for all clients of `client_ca`.
    pub const fn new(cert: PathBuf, key: PathBuf, client_ca: Option<PathBuf>) -> Self {
        Self { cert, key, client_ca, client_name: None, grpc_only: false }
    }
}

/// The regional store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreBackend {
    /// In the process, for a region of one node.
    Memory(MemoryStoreConfig),
    /// In Redis, shared by the nodes of a region.
    Redis(Box<RedisConfig>),
}

/// Settings of the store in the process' own memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemoryStoreConfig {
    /// Records in the store, at most: 64 to 100,000,000.
    pub records_max: usize,
    /// Where the records are saved for restarts; `None`: nowhere.
    pub snapshot: Option<SnapshotConfig>,
}

/// The snapshots of the memory store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotConfig {
    /// The file.
    pub path: PathBuf,
    /// How often it is written: 1 s to 1 h.
    pub every: Duration,
}

/// A Redis server as regional store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RedisConfig {
    /// Where it is.
    pub url: RedisUrl,
    /// TLS settings; `None`: plain text.
    pub tls: Option<RedisTls>,
    /// The timeout of a call: 1 ms to 5 s.
    pub timeout: Duration,
    /// The prefix of all its keys: 1 to 32 of `A-Z`, `a-z`, `0-9`, `_`, `-`.
    pub namespace: String,
    /// Calls that may wait for it at a time, at most: 1 to 65,536.
    pub calls_max: u32,
    /// The fence: how long a server that another has replaced can go on without noticing. 0 to 1 h.
    pub fence: Duration,
    /// When the circuit breaker opens, since the store fails or is slow.
    pub breaker: breaker::BreakerSettings,
    /// Whether `strict` and `bounded` limits need settings of the server that a node can verify.
    pub trust: StoreTrust,
}

/// `store.trust`: what `strict` and `bounded` limits need of a Redis server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreTrust {
    /// The server must show that it evicts nothing, and writes nothing without its replicas.
    Verified,
    /// The operator accepts that an eviction or a failover can make these limits go over.
    Assumed,
}

impl StoreBackend {
    /// Whether `store.trust` is `assumed`.
    pub fn is_trust_assumed(&self) -> bool {
        matches!(self, Self::Redis(redis) if redis.trust == StoreTrust::Assumed)
    }
}

/// Certificate files (PEM) for TLS with a Redis server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RedisTls {
    /// The certificate authorities of the server, or its own certificate; `None`: the system's.
    pub ca: Option<PathBuf>,
    /// The node's certificate and its key, if the server requires one.
    pub client: Option<(PathBuf, PathBuf)>,
    /// The name that the certificates of servers must have; `None`: their host.
    pub name: Option<ServerName<'static>>,
}

/// Removes user and password from a URL, to show it.
pub fn without_credentials(url: &str) -> String {
    let (scheme, rest) = url.split_once("://").unwrap_or(("redis", url));
    let server = rest.rsplit_once('@').map_or(rest, |(_, server)| server);
    format!("{scheme}://{server}")
}

/// How nodes find and authenticate each other.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterConfig {
    /// Where it listens (UDP).
    pub listen: SocketAddr,
    /// The address that peers dial. A name is looked up at the start.
    pub advertise: NodeAddress,
    /// Peers to begin with; its own address among them is harmless.
    pub seeds: Vec<NodeAddress>,
    /// The certificate of the authority that signs all nodes, PEM.
    pub ca: PathBuf,
    /// The node's certificate, PEM.
    pub cert: PathBuf,
    /// The key of that certificate, PEM.
    pub key: PathBuf,
    /// The secret that hashes callers; the same on all nodes of all regions.
    pub secret: Secret,
    /// The gossip interval, at which changes are replicated: 10 ms to 10 s.
    pub gossip: Duration,
    /// How far the store's clock may be from those of other regions before the node warns: 10 ms to 1 h.
    pub clock_error: Duration,
    /// How long an unreachable region or node keeps its share of a limit: 1 s to 1 h.
    pub reclaim_after: Duration,
    /// All regions that share limits under rights, with their weights; without them there are no such limits.
    pub regions: Option<Regions>,
    /// The names of these regions, and of those that they have replaced.
    pub region_names: Vec<RegionName>,
    /// Whether running windows are opened after a region has lost its store together with all nodes that had spent
    /// rights.
    pub opens_unproven: bool,
}

/// Where a node can be dialled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeAddress {
    /// An IP address and port.
    Address(SocketAddr),
    /// `name:port`; a name may have several addresses, and others later.
    Name(String),
}

impl fmt::Display for NodeAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(f),
            Self::Name(name) => f.write_str(name),
        }
    }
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
    /// Whether all spellings of a path are one route.
    pub normalize_path: bool,
    /// Whether routes are in lower case.
    pub ignore_case: bool,
    /// Whether a slash at the end of a path is left out.
    pub ignore_trailing_slash: bool,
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
            normalize_path: true,
            ignore_case: false,
            ignore_trailing_slash: false,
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
        let Some(file) = file else { return Self::parse("", Path::new("")) };
        read(file)
            .map_err(|error| ConfigError::whole(format!("cannot be read: {error}")))
            .and_then(|text| Self::parse(&text, file.parent().unwrap_or(Path::new(""))))
            .map_err(|error| error.in_file(file))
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
        let raw = raw::parse(text, &mut variables);
        let config = raw.and_then(|raw| resolve::config(&raw, text, directory));
        config.map_err(|error| variables.hide(error))
    }
}

/// Reads a file, unless it is too long.
fn read(file: &Path) -> io::Result<String> {
    use io::Read;
    let mut text = String::new();
    std::fs::File::open(file)?.take(FILE_BYTES_MAX + 1).read_to_string(&mut text)?;
    if text.len() as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other(format!("it has more than {FILE_BYTES_MAX} bytes")));
    }
    Ok(text)
}
