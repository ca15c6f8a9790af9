//! Operating system facilities for Tidegate's server crates: clocks, locks, files, certificates and secrets.
//!
//! Contains no rate limiting, store or protocol logic.

pub use tidegate_text::sanitize;

pub mod certs;
pub mod client_tls;
pub mod clock;
pub mod cluster_keys;
pub mod file_watch;
pub mod files;
#[cfg(feature = "grpc")]
pub mod grpc_client;
pub mod lock;
pub mod log_throttle;
pub mod reload_state;
pub mod secret;
