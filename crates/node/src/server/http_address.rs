//! The `listen.http` address, reserved at startup and opened once the node is ready.

use std::{io, net::SocketAddr, path::PathBuf, sync::Arc};

use tidegate_listener::{ListenAddress, Listener, ServerTls, is_stale_socket};

use super::{ReservedAddress, ServerError};

const FIELD: &str = "listen.http";

/// A client address that does not accept connections yet.
pub(super) enum HttpAddress {
    Tcp(ReservedAddress, Option<Arc<ServerTls>>),
    /// Checked but not bound, since a bound socket that is not listening would look stale to another process.
    Unix(PathBuf),
}

impl HttpAddress {
    pub(super) async fn reserve(
        address: &ListenAddress,
        tls: Option<Arc<ServerTls>>,
    ) -> Result<Self, ServerError> {
        match address {
            ListenAddress::Tcp(address) => {
                Ok(Self::Tcp(ReservedAddress::new(FIELD, *address)?, tls))
            }
            ListenAddress::Unix(path) => {
                is_stale_socket(path).await.map_err(|source| cannot_listen(address, source))?;
                Ok(Self::Unix(path.clone()))
            }
        }
    }

    /// Returns the bound address, or an error for a Unix socket.
    pub(super) fn socket_address(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Tcp(reserved, _) => reserved.socket.local_addr(),
            Self::Unix(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// Returns the address for display.
    pub(super) fn shown(&self) -> io::Result<ListenAddress> {
        match self {
            Self::Tcp(..) => self.socket_address().map(ListenAddress::Tcp),
            Self::Unix(path) => Ok(ListenAddress::Unix(path.clone())),
        }
    }

    /// Starts listening. Fails if another process has taken the address in the meantime.
    pub(super) async fn listen(self) -> Result<Listener, ServerError> {
        match self {
            Self::Tcp(reserved, tls) => Ok(Listener::tcp(reserved.listen()?, tls)),
            Self::Unix(path) => {
                let listener = Listener::unix(&path).await;
                listener.map_err(|source| cannot_listen(&ListenAddress::Unix(path), source))
            }
        }
    }
}

fn cannot_listen(address: &ListenAddress, source: io::Error) -> ServerError {
    ServerError::Listen { field: FIELD, address: address.clone(), source }
}
