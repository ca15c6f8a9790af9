//! Why a node cannot start, or had to stop.

use std::io;

use tidegate_limiter::LimiterError;
use tidegate_listener::{ListenAddress, ServerTlsError};
use tidegate_system::client_tls::ClientTlsError;

use super::DescriptorError;
use crate::{jwt::KeyFileError, policies::LoadError};

/// Why a node cannot start, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The limiter cannot start, or had to stop.
    #[error(transparent)]
    Limiter(#[from] LimiterError),
    /// The policies cannot be loaded.
    #[error(transparent)]
    Policies(#[from] LoadError),
    /// Envoy's descriptors cannot be loaded.
    #[error(transparent)]
    Descriptors(#[from] DescriptorError),
    /// The JWT keys cannot be loaded.
    #[error("`identity.jwt.keys` is invalid: {0}")]
    JwtKeys(#[from] KeyFileError),
    /// The listeners' TLS files are unusable.
    #[error(transparent)]
    ServerTls(#[from] ServerTlsError),
    /// The xDS client's TLS files are unusable.
    #[error(transparent)]
    ClientTls(#[from] ClientTlsError),
    /// Webhooks or events cannot be set up.
    #[cfg(feature = "webhooks")]
    #[error(transparent)]
    Webhooks(#[from] tidegate_webhook::WebhookSetupError),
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
    /// Whether the failure occurred at runtime rather than during startup.
    pub const fn is_broken(&self) -> bool {
        matches!(self, Self::Broken(_) | Self::Limiter(LimiterError::Broken(_)))
    }
}
