//! TCP addresses that a node reserves or listens on.

use std::net::SocketAddr;

use tokio::net::{TcpListener, TcpSocket};

use super::ServerError;

/// A bound socket that is not listening yet.
pub(super) struct ReservedAddress {
    field: &'static str,
    address: SocketAddr,
    pub(super) socket: TcpSocket,
}

impl ReservedAddress {
    /// How many connections may wait to be accepted.
    const BACKLOG: u32 = 1024;

    pub(super) fn new(field: &'static str, address: SocketAddr) -> Result<Self, ServerError> {
        let reserve = || {
            let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            // Connections from the previous run may still be in TIME_WAIT.
            socket.set_reuseaddr(true)?;
            socket.bind(address)?;
            Ok(socket)
        };
        let socket = reserve().map_err(|source| {
            let address = address.into();
            ServerError::Listen { field, address, source }
        })?;
        Ok(Self { field, address, socket })
    }

    #[cfg(any(feature = "envoy", feature = "webhooks"))]
    pub(super) fn if_set(
        field: &'static str,
        address: Option<SocketAddr>,
    ) -> Result<Option<Self>, ServerError> {
        address.map(|address| Self::new(field, address)).transpose()
    }

    /// Accepts connections from now on. Fails if another process reserved the address at the same time.
    pub(super) fn listen(self) -> Result<TcpListener, ServerError> {
        let Self { field, address, socket } = self;
        let listener = socket.listen(Self::BACKLOG);
        listener.map_err(|source| ServerError::Listen { field, address: address.into(), source })
    }
}

pub(super) async fn listen(
    field: &'static str,
    address: SocketAddr,
) -> Result<TcpListener, ServerError> {
    let listener = TcpListener::bind(address).await;
    listener.map_err(|source| ServerError::Listen { field, address: address.into(), source })
}
