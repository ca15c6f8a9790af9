//! How Tidegate's nodes find and reach each other: QUIC connections, gossip about members, and injected faults.
//!
//! It carries frames, and does not read them. `docs/how-it-works/wire.md` describes the protocol.

use std::net::SocketAddr;

pub mod faults;
pub mod membership;
pub mod transport;

/// The form in which addresses are compared: an IPv4-mapped IPv6 address becomes IPv4.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
