//! The address for checks: it is reserved at the start, and opened when the node can decide.

use std::{io, net::SocketAddr, path::PathBuf, sync::Arc};

use tidegate_listener::{ListenAddress, Listener, ServerTls, is_left_behind};

use super::{ReservedAddress, ServerError};

const FIELD: &str = "listen.http";

/// Where clients will connect. Connections are refused as yet.
pub(super) enum HttpAddress {
    Tcp(ReservedAddress, Option<Arc<ServerTls>>),
    /// Only checked to be free: a socket that is bound would look like one of a dead process.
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
                is_left_behind(path).await.map_err(|source| cannot_listen(address, source))?;
                Ok(Self::Unix(path.clone()))
            }
        }
    }

    /// The address as the system knows it; an error for a Unix socket.
    pub(super) fn socket_address(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Tcp(reserved, _) => reserved.socket.local_addr(),
            Self::Unix(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// The address, for people.
    pub(super) fn shown(&self) -> io::Result<ListenAddress> {
        match self {
            Self::Tcp(..) => self.socket_address().map(ListenAddress::Tcp),
            Self::Unix(path) => Ok(ListenAddress::Unix(path.clone())),
        }
    }

    /// Accepts connections from now on. Fails if another process listens there meanwhile.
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
