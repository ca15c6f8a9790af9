//! Where a listener is, and its certificate.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
};

use rustls::pki_types::ServerName;

/// The address that requests over a Unix socket seem to come from.
pub const UNIX_PEER: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// Where clients send checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListenAddress {
    /// An IP address. With port 0 the system chooses one.
    Tcp(SocketAddr),
    /// The path of a Unix socket, for clients on the same machine.
    Unix(PathBuf),
}

impl From<SocketAddr> for ListenAddress {
    fn from(address: SocketAddr) -> Self {
        Self::Tcp(address)
    }
}

/// As in the configuration: `127.0.0.1:8080` or `unix:/run/tidegate/http.sock`.
impl fmt::Display for ListenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(f),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

/// Files (PEM) for TLS with clients and operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenTls {
    /// The certificate, followed by those between it and an authority that clients trust.
    pub cert: PathBuf,
    /// Its key.
    pub key: PathBuf,
    /// The authorities of the clients' certificates; `None`: clients need none.
    pub client_ca: Option<PathBuf>,
    /// The name that a client's certificate must have; `None`: any.
    pub client_name: Option<ServerName<'static>>,
    /// Whether the addresses for HTTP stay without TLS.
    pub grpc_only: bool,
}

impl ListenTls {
    /// TLS on all addresses, for all clients of `client_ca`.
    pub const fn new(cert: PathBuf, key: PathBuf, client_ca: Option<PathBuf>) -> Self {
        Self { cert, key, client_ca, client_name: None, grpc_only: false }
    }
}
