//! Why a node cannot start, or had to stop.

use std::{io, path::PathBuf};

use super::wan::WanError;
use crate::{
    config::{ConfigError, ListenAddress},
    membership::MembershipError,
    transport::TransportError,
};

/// Why a node cannot start, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The configuration is wrong.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The policies are wrong, or their source does not answer.
    #[error("{0}")]
    Policies(String),
    /// The files of Envoy's descriptors are wrong.
    #[error("{0}")]
    Descriptors(String),
    /// A file with the secrets of a sender of webhooks is wrong.
    #[error("{0}")]
    Webhooks(String),
    /// The file with the simulated round trips is wrong.
    #[error(transparent)]
    Wan(#[from] WanError),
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
    /// A file that the configuration names cannot be read.
    #[error("cannot read {} (`{field}`): {source}", path.display())]
    File {
        /// The setting.
        field: &'static str,
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The certificate of the listeners is wrong.
    #[error("{0}")]
    ListenerTls(String),
    /// A certificate for connections to a gRPC server is wrong.
    #[error("{0}")]
    ClientTls(String),
    /// The name that peers should dial has no address.
    #[error(
        "cannot look up `{name}` (`cluster.advertise`): {error}. In Kubernetes, the name of a pod needs a headless \
         service with `publishNotReadyAddresses: true`"
    )]
    Advertise {
        /// The name.
        name: String,
        /// The operating system's error.
        error: io::Error,
    },
    /// The snapshot belongs to another process.
    #[error(
        "{} (`store.snapshot`) is in use by another process: give each node a file of its own, or stop the \
         other node first",
        path.display()
    )]
    SnapshotTaken {
        /// The file.
        path: PathBuf,
    },
    /// The snapshot has more than the store may hold.
    #[error(
        "the snapshot in {} (`store.snapshot`) has {records} live records, which do not fit into \
         `store.records_max` = {records_max}, split evenly over 64 shards. Set it back to its value when the \
         snapshot was written, or move the file away to start with an empty store",
        path.display()
    )]
    SnapshotTooLarge {
        /// The file.
        path: PathBuf,
        /// Live records in it.
        records: u64,
        /// The setting.
        records_max: usize,
    },
    /// The store's URL, or a file that comes with it, is wrong.
    #[error("`store` is wrong: {0}")]
    Store(String),
    /// The file with the keys for tokens cannot be used.
    #[error("`identity.jwt.keys` is wrong: {0}")]
    TokenKeys(String),
    /// QUIC cannot start: certificates, mostly.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// Membership cannot start.
    #[error(transparent)]
    Membership(#[from] MembershipError),
    /// A listener broke while running.
    #[error("the server stopped: {0}")]
    Broken(#[from] io::Error),
}
