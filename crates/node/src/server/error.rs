//! Why a node cannot start, or had to stop.

use std::io;

use tidegate_limiter::{LimiterError, config::ConfigError};
use tidegate_listener::ListenAddress;

/// Why a node cannot start, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The configuration is wrong.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The limiter cannot start, or had to stop.
    #[error(transparent)]
    Limiter(#[from] LimiterError),
    /// The policies are wrong, or their source does not answer.
    #[error("{0}")]
    Policies(String),
    /// The files of Envoy's descriptors are wrong.
    #[error("{0}")]
    Descriptors(String),
    /// A file with the secrets of a sender of webhooks is wrong.
    #[error("{0}")]
    Webhooks(String),
    /// An address cannot be listened on.
    #[error("cannot listen on {address} (`{field}`): {source}; is another process using it?")]
    Listen {
        /// The setting.
        field: &'static str,
        /// The address.
        address: ListenAddress,
        /// The operating system's error.
        source: io::Error,
    },
    /// The certificate of the listeners is wrong.
    #[error("{0}")]
    ListenerTls(String),
    /// A certificate for connections to a gRPC server is wrong.
    #[error("{0}")]
    ClientTls(String),
    /// The file with the keys for tokens cannot be used.
    #[error("`identity.jwt.keys` is wrong: {0}")]
    TokenKeys(String),
    /// A listener broke while running.
    #[error("the server stopped: {0}")]
    Broken(#[from] io::Error),
}

impl ServerError {
    /// Whether something broke while the node ran. Otherwise it could not start.
    pub const fn is_broken(&self) -> bool {
        matches!(self, Self::Broken(_) | Self::Limiter(LimiterError::Broken(_)))
    }
}
