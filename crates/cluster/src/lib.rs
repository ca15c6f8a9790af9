//! How Tidegate's nodes find and reach each other: QUIC connections, gossip about members, and injected faults.
//!
//! It carries frames, and does not read them. `docs/wire.md` describes the protocol.

pub mod faults;
pub mod membership;
pub mod transport;
