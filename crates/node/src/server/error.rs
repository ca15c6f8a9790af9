//! Why a node cannot start, or had to stop.

use std::io;

use tidegate_limiter::LimiterError;
use tidegate_listener::ListenAddress;

/// Why a node cannot start, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The limiter cannot start, or had to stop.
    #[error(transparent)]
    Limiter(#[from] LimiterError),
    /// Policies, descriptors, secrets or certificates cannot be read, or are wrong.
    #[error("{0}")]
    Input(String),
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
