//! Parses a configuration file into a [`LimiterConfig`], reporting all validation errors at once.
//!
//! A node's configuration is a superset of these settings. See `docs/reference/settings.md`.

use std::{
    env, fmt,
    net::SocketAddr,
    path::{Path, PathBuf},
    str::FromStr,
    time::Duration,
};

use rustls::pki_types::ServerName;
use tidegate_core::{
    ids::{NodeId, Secret},
    region_weights::Regions,
    store_guard::breaker,
};
use tidegate_store::RedisUrl;
use tidegate_system::cluster_keys::ClusterKeys;

pub use declarations::{Declarations, describe_range};
pub use problem::{ConfigError, ConfigProblem};
pub use resolve::{CLUSTER_PORT, Resolver};
pub use timeouts::{DefaultTimeouts, MAX_ROUND_TRIP, Timeouts};
pub use variables::Variables;

mod declarations;
mod parts;
mod policies;
mod problem;
#[doc(hidden)]
pub mod raw;
mod resolve;
#[doc(hidden)]
pub mod syntax;
mod timeouts;
mod variables;

/// Maximum configuration file size, in bytes.
pub const MAX_FILE_BYTES: u64 = 64 << 10;

/// The memory store's snapshot in the state directory, unless `store.snapshot` names another file.
pub(crate) const SNAPSHOT_FILE: &str = "counts.snapshot";

/// Hashes the callers of a node on Redis that has no secret, which only the drop-in for envoyproxy/ratelimit may be.
/// Anyone could forge tokens with it, so such a node accepts none.
pub const PUBLIC_SECRET: Secret = Secret(*b"tidegate, public");

/// Validated limiter settings. Defaults to a single region with an in-memory store.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LimiterConfig {
    /// The node's region and name.
    #[doc(hidden)]
    pub id: NodeId,
    /// How long a check may wait for the store: 1 ms to 10 s.
    pub deadline: Duration,
    /// The regional store.
    #[doc(hidden)]
    pub store: StoreBackend,
    /// Where the limiter keeps what must outlast its process.
    #[doc(hidden)]
    pub state_dir: StateDir,
    /// Which timeouts scale with the Redis round-trip time.
    #[doc(hidden)]
    pub default_timeouts: DefaultTimeouts,
    /// How long the store keeps idempotency records (`Idempotency-Key`): 1 s to 24 h.
    pub idempotency_ttl: Duration,
    /// Cluster settings. `None` for a lone node with the memory store, and for the drop-in without a secret.
    #[doc(hidden)]
    pub cluster: Option<ClusterConfig>,
}

/// The resolved `state_dir` setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StateDir {
    /// Nothing is set, and there is no default.
    Unset,
    /// `state_dir = false` asks for a node that forgets.
    Disabled,
    /// The directory, which is created at the start.
    Path(PathBuf),
}

impl StateDir {
    /// The directory, if there is one.
    pub fn path(&self) -> Option<&Path> {
        match self {
            Self::Path(path) => Some(path),
            Self::Unset | Self::Disabled => None,
        }
    }
}

/// The regional store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreBackend {
    /// An in-memory store, for a single-node region.
    Memory(MemoryStoreConfig),
    /// Redis, shared by all nodes in the region.
    Redis(Box<RedisConfig>),
}

/// Settings for the in-memory store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemoryStoreConfig {
    /// Maximum number of records: 64 to 100,000,000.
    pub max_records: usize,
    /// Snapshot settings, or `None` to disable persistence.
    pub snapshot: Option<SnapshotConfig>,
}

/// Snapshot settings for the memory store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotConfig {
    /// The file.
    pub path: PathBuf,
    /// How often it is written: 1 s to 1 h.
    pub every: Duration,
}

/// Settings for a Redis store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RedisConfig {
    /// The connection URL.
    pub url: RedisUrl,
    /// TLS settings, or `None` for plaintext.
    pub tls: Option<RedisTls>,
    /// The call timeout: 1 ms to 5 s.
    pub timeout: Duration,
    /// The key prefix: 1 to 32 characters from `A-Z`, `a-z`, `0-9`, `_` and `-`.
    pub namespace: String,
    /// Maximum concurrent calls: 1 to 65,536.
    pub max_calls: u32,
    /// Whether a new deployment may keep billed limits in a Redis that would lose them in a crash.
    pub allow_volatile: bool,
    /// Circuit breaker thresholds.
    pub breaker: breaker::BreakerSettings,
}

/// Certificate files (PEM) for TLS with a Redis server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RedisTls {
    /// The server's CA or self-signed certificate. Defaults to the system roots.
    pub ca: Option<PathBuf>,
    /// The node's certificate and its key, if the server requires one.
    pub client: Option<(PathBuf, PathBuf)>,
    /// The name to verify in server certificates. Defaults to each server's host.
    pub name: Option<ServerName<'static>>,
}

/// How nodes find and authenticate each other.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterConfig {
    /// The UDP listen address.
    pub listen: SocketAddr,
    /// The address that peers dial. Hostnames are resolved at startup.
    pub advertise: NodeAddress,
    /// A shared address for this region's nodes. If `None`, other regions dial each node directly.
    pub region_address: Option<NodeAddress>,
    /// Seed nodes. May include this node's own address.
    pub seeds: Vec<NodeAddress>,
    /// The operator's own certificates, or `None` to derive them from the secret.
    pub certificates: Option<CertificateFiles>,
    /// The hash key and the secrets at the start. All nodes of all regions need the same ones.
    pub keys: ClusterKeys,
    /// The gossip interval, at which changes are replicated: 10 ms to 10 s.
    pub gossip_interval: Duration,
    /// How far the store's clock may be from those of other regions before the node warns: 10 ms to 1 h.
    pub max_clock_skew: Duration,
    /// How long an unreachable region or node keeps its share of a limit: 1 s to 1 h.
    pub reclaim_after: Duration,
    /// The regions that are admitted, and their weights until the store has a copy. Required for `strict` limits.
    pub regions: Option<Regions>,
}

/// The files of a node's mutual TLS, as PEM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateFiles {
    /// The certificates of the trusted CAs.
    pub ca: PathBuf,
    /// The node's certificate.
    pub cert: PathBuf,
    /// Its private key.
    pub key: PathBuf,
}

/// Where a node can be dialled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeAddress {
    /// An IP address and port.
    Address(SocketAddr),
    /// A `hostname:port`, which may resolve to several addresses and change over time.
    Name(String),
}

/// The reason that a string is not a valid [`NodeAddress`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NodeAddressError {
    /// The IP address is a wildcard, or the port is 0.
    #[error("{0} cannot be dialled: write one address and a port")]
    Unspecified(SocketAddr),
    /// The string is not `host:port`.
    #[error(
        "must be an IP address or a host name, and a port, such as \"127.0.0.1:7946\" or \"eu.example.com:7946\""
    )]
    Malformed,
}

impl FromStr for NodeAddress {
    type Err = NodeAddressError;

    /// Reads an address or a name that peers can dial, with a port.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Ok(address) = text.parse::<SocketAddr>() {
            if address.ip().is_unspecified() || address.port() == 0 {
                return Err(NodeAddressError::Unspecified(address));
            }
            return Ok(Self::Address(address));
        }
        let is_name = |host: &str| {
            let plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
            // A host without any letters is a mistyped IP address.
            host.chars().all(plain) && host.chars().any(|c| c.is_ascii_alphabetic())
        };
        match text.rsplit_once(':') {
            Some((host, port)) if is_name(host) && port.parse::<u16>().is_ok_and(|p| p > 0) => {
                Ok(Self::Name(text.into()))
            }
            _ => Err(NodeAddressError::Malformed),
        }
    }
}

impl fmt::Display for NodeAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(f),
            Self::Name(name) => f.write_str(name),
        }
    }
}

impl LimiterConfig {
    /// Reads a file with a node's `region`, `node`, `state_dir`, `listen.deadline`, `[store]` and `[cluster]`.
    ///
    /// # Errors
    ///
    /// Returns a [`ConfigError`] that lists every problem with its line. Server-only settings are rejected.
    pub fn load(file: impl AsRef<Path>) -> Result<Self, ConfigError> {
        load_file(file.as_ref(), Self::parse)
    }

    /// Like [`load`](Self::load), but parses a string. Relative paths are resolved against `directory`.
    ///
    /// # Errors
    ///
    /// Returns a [`ConfigError`] that lists every problem with its line.
    pub fn parse(text: &str, directory: &Path) -> Result<Self, ConfigError> {
        let look_up = |name: &str| env::var(name);
        let mut variables = Variables::new(&look_up);
        let config = raw::parse(text, &mut variables).and_then(|file: raw::LimiterFile| {
            Resolver::run::<raw::LimiterFile, _>(text, directory, |resolver| {
                resolver.limiter(&file.tables())
            })
        });
        config.map_err(|error| variables.hide(error))
    }

    /// Whether callers are hashed with the [`PUBLIC_SECRET`].
    pub(crate) const fn has_public_secret(&self) -> bool {
        self.cluster.is_none() && matches!(self.store, StoreBackend::Redis(_))
    }

    /// `cluster.regions`.
    pub(crate) fn regions(&self) -> Option<&Regions> {
        self.cluster.as_ref()?.regions.as_ref()
    }
}

impl Default for LimiterConfig {
    fn default() -> Self {
        Self::parse("", Path::new("")).expect("every setting has a default")
    }
}

/// Reads a configuration file and passes its text and directory to `parse`. Errors include the file name.
pub fn load_file<T>(
    file: &Path,
    parse: impl FnOnce(&str, &Path) -> Result<T, ConfigError>,
) -> Result<T, ConfigError> {
    tidegate_text::read(file, MAX_FILE_BYTES)
        .map_err(|error| ConfigProblem::at("", None, "", format!("cannot be read: {error}")).into())
        .and_then(|text| parse(&text, file.parent().unwrap_or(Path::new(""))))
        .map_err(|error| ConfigError { file: Some(file.into()), ..error })
}
