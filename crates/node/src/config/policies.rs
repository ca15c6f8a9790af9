//! Policy sources and rollout settings.

use std::{
    fmt,
    path::{Path, PathBuf},
    time::Duration,
};

use axum::http::uri::Authority;
use tidegate_system::client_tls::ClientTls;

/// The reason that `policies.source` is invalid. Messages omit the URL, which may contain a password.
#[derive(Debug, thiserror::Error)]
#[cfg_attr(not(feature = "postgres"), expect(dead_code, reason = "some are for PostgreSQL"))]
pub(super) enum SourceUrlError {
    #[error(
        "must be \"file:PATH\", \"dir:PATH\", \"etcd://host:2379/prefix/\" or \
         \"postgres://user@host/database?table=rate_limits\""
    )]
    Malformed,
    #[error("{}", crate::needs_feature(.0))]
    MissingFeature(&'static str),
    #[error("must end with a prefix and \"/\", such as \"etcd://host:2379/tidegate/policies/\"")]
    MissingPrefix,
    #[error("must have a port for each server, such as \"etcd://a:2379,b:2379/tidegate/\"")]
    MissingPort,
    #[error(
        "must name a table using lowercase letters, digits and \"_\", such as table=billing.rate_limits"
    )]
    InvalidTable,
    #[cfg(feature = "postgres")]
    #[error(
        "is not a valid PostgreSQL URL: {}",
        std::error::Error::source(.0).map(ToString::to_string).unwrap_or_default()
    )]
    Postgres(tokio_postgres::Error),
    #[error(
        "has a password with \"@\": write %40, or take it from a variable such as ${{PASSWORD}}"
    )]
    UnescapedPassword,
    #[error("has sslmode=prefer, which is not supported: write require or disable")]
    OptionalTls,
    #[error("has no TLS, but there are certificates: add sslmode=require")]
    MissingTls,
    #[error(
        "has sslmode=verify-ca, which needs the server's own CA: set `ca`, or add sslrootcert=PATH"
    )]
    MissingCa,
    #[error("has {0}, but `{1}` is set too: remove one")]
    Repeats(&'static str, &'static str),
}

/// The settings in `[policies]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyConfig {
    /// Where the policies are.
    pub source: SourceAddress,
    /// A file caching the last known good policies. Without it, the source must be available at startup.
    pub cache: Option<PathBuf>,
    /// Set if new policies are rolled out to a share of callers first.
    pub canary: Option<CanaryConfig>,
}

impl PolicyConfig {
    /// The name of the cache in the state directory.
    pub(super) const CACHE_FILE: &str = "policies.json";

    /// Expands the `policies = "PATH"` shorthand, whose cache is in the state directory.
    pub fn of_file(path: PathBuf, state_dir: Option<&Path>) -> Self {
        let cache = state_dir.map(|directory| directory.join(Self::CACHE_FILE));
        Self { source: SourceAddress::File(path), cache, canary: None }
    }
}

/// The settings in `[policies.canary]`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CanaryConfig {
    /// The share of callers in the first step, in millionths.
    pub share: u32,
    /// The duration of each step: 1 s to 24 h.
    pub step_duration: Duration,
    /// The share of callers that may be denied more often than under the old policies, in millionths.
    pub max_denied_increase: u32,
    /// Whether new policies wait for `tidegate policy canary start`.
    pub is_manual: bool,
}

/// A policy source. `Display` omits credentials.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SourceAddress {
    /// A policy file.
    File(PathBuf),
    /// A directory of policy files.
    Folder(PathBuf),
    /// Keys in etcd.
    Etcd(Box<EtcdAddress>),
    /// A table in PostgreSQL.
    #[cfg(feature = "postgres")]
    Postgres(Box<super::PostgresAddress>),
}

impl SourceAddress {
    /// Returns the name of the client table, if any.
    pub(crate) fn table(&self) -> Option<&str> {
        match self {
            #[cfg(feature = "postgres")]
            Self::Postgres(address) => Some(&address.table),
            _ => None,
        }
    }
}

/// The keys in etcd whose values are policy files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EtcdAddress {
    /// The etcd endpoints. Never empty.
    pub servers: Vec<Authority>,
    /// The key prefix, which starts and ends with `/`.
    pub prefix: String,
    /// Set if etcd requires authentication.
    pub login: Option<EtcdLogin>,
    /// Set for `etcds://`.
    pub tls: Option<ClientTls>,
}

/// Credentials for etcd.
#[derive(Clone, PartialEq, Eq)]
pub struct EtcdLogin {
    /// The user's name.
    pub user: String,
    /// The password, which is omitted from `Debug` output.
    pub password: String,
}

impl fmt::Debug for EtcdLogin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EtcdLogin")
    }
}

impl fmt::Display for SourceAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => path.display().fmt(f),
            Self::Folder(path) => write!(f, "dir:{}", path.display()),
            Self::Etcd(address) => {
                let EtcdAddress { servers, prefix, tls, .. } = &**address;
                let servers: Vec<_> = servers.iter().map(Authority::as_str).collect();
                write!(
                    f,
                    "etcd{}://{}{prefix}",
                    if tls.is_some() { "s" } else { "" },
                    servers.join(",")
                )
            }
            #[cfg(feature = "postgres")]
            Self::Postgres(address) => address.fmt(f),
        }
    }
}
