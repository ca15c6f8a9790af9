//! Limits concurrent handshakes, both in total and per address.
//!
//! A handshake costs memory and CPU before the peer is authenticated. Under load, peers must first pass stateless
//! address validation. Each validated address gets only a share of the permits.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
};

use parking_lot::Mutex;

/// Maximum number of concurrent handshakes.
pub(super) const MAX_HANDSHAKES: usize = 256;
/// Number of concurrent handshakes at which address validation becomes mandatory.
const MAX_UNVALIDATED_HANDSHAKES: usize = 64;
/// Maximum concurrent handshakes per address. Allows for nodes behind a NAT making overlapping attempts after a
/// partition.
const MAX_HANDSHAKES_PER_ADDRESS: usize = 64;

/// Limits concurrent handshakes, and ignores those beyond the limit (load shedding).
#[derive(Clone, Default)]
pub(super) struct HandshakeLimiter(Arc<Mutex<HandshakeCounts>>);

#[derive(Default)]
struct HandshakeCounts {
    taken: usize,
    /// Handshakes per validated address. Unvalidated addresses may be spoofed, so they don't count against their owner.
    by_source: HashMap<IpAddr, usize>,
}

/// How to handle an incoming connection.
pub(super) enum HandshakeVerdict {
    /// Accept it. The handshake counts until the permit is dropped.
    Accept(HandshakePermit),
    /// Send a stateless QUIC Retry to validate the address.
    Retry,
    /// Ignore it; it will try again.
    Ignore,
}

/// A permit for one in-flight handshake.
pub(super) struct HandshakePermit {
    gate: HandshakeLimiter,
    /// The source address, if it was validated.
    source: Option<IpAddr>,
}

impl HandshakeLimiter {
    /// Decides how to handle a connection from `address`. `proven` is true if the address has been validated.
    pub(super) fn admit(&self, address: IpAddr, proven: bool) -> HandshakeVerdict {
        let source = proven.then(|| source(address));
        let mut permits = self.0.lock();
        let taken = permits.taken;
        if taken >= MAX_HANDSHAKES {
            return HandshakeVerdict::Ignore;
        }
        match source {
            None if taken >= MAX_UNVALIDATED_HANDSHAKES => return HandshakeVerdict::Retry,
            None => {}
            Some(source) => {
                let from_there = permits.by_source.entry(source).or_default();
                if *from_there >= MAX_HANDSHAKES_PER_ADDRESS {
                    return HandshakeVerdict::Ignore;
                }
                *from_there += 1;
            }
        }
        permits.taken += 1;
        drop(permits);
        HandshakeVerdict::Accept(HandshakePermit { gate: self.clone(), source })
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        let mut permits = self.gate.0.lock();
        permits.taken -= 1;
        if let Some(source) = self.source
            && let Some(from_there) = permits.by_source.get_mut(&source)
        {
            *from_there -= 1;
            if *from_there == 0 {
                permits.by_source.remove(&source);
            }
        }
    }
}

/// Returns the key for per-address limits. IPv6 is grouped by /64, since one host may use any address in its prefix.
pub(super) fn source(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(address) => address.into(),
        IpAddr::V6(address) => {
            let [a, b, c, d, ..] = address.segments();
            Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0).into()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from(n: usize) -> IpAddr {
        IpAddr::from([10, 0, (n / 256) as u8, (n % 256) as u8])
    }

    #[test]
    fn validates_addresses_when_busy_and_sheds_when_full() {
        let gate = HandshakeLimiter::default();
        let mut permits = Vec::new();
        for n in 0..MAX_HANDSHAKES {
            if n >= MAX_UNVALIDATED_HANDSHAKES {
                assert!(matches!(gate.admit(from(n), false), HandshakeVerdict::Retry));
            }
            let HandshakeVerdict::Accept(permit) =
                gate.admit(from(n), n >= MAX_UNVALIDATED_HANDSHAKES)
            else {
                panic!("no place for the {n}th")
            };
            permits.push(permit);
        }
        for proven in [true, false] {
            assert!(matches!(gate.admit(from(MAX_HANDSHAKES), proven), HandshakeVerdict::Ignore));
        }
        permits.pop();
        assert!(matches!(gate.admit(from(MAX_HANDSHAKES), true), HandshakeVerdict::Accept(_)));
    }

    #[test]
    fn limits_handshakes_per_address() {
        let gate = HandshakeLimiter::default();
        let mut permits = Vec::new();
        for _ in 0..1_000 {
            if let HandshakeVerdict::Accept(permit) = gate.admit(from(1), true) {
                permits.push(permit);
            }
        }
        assert_eq!(permits.len(), MAX_HANDSHAKES_PER_ADDRESS);
        // An IPv4-mapped IPv6 address counts as its IPv4 address. A neighbouring address counts separately.
        let dressed = "::ffff:10.0.0.1".parse().unwrap();
        assert!(matches!(gate.admit(dressed, true), HandshakeVerdict::Ignore));
        assert!(matches!(gate.admit(from(2), true), HandshakeVerdict::Accept(_)));
        drop(permits);
        assert!(matches!(gate.admit(from(1), true), HandshakeVerdict::Accept(_)));
        assert!(gate.0.lock().by_source.is_empty(), "nothing is kept of who has left");
    }

    #[test]
    fn spoofed_handshakes_do_not_count_against_the_address() {
        let gate = HandshakeLimiter::default();
        let permits: Vec<_> =
            (0..MAX_UNVALIDATED_HANDSHAKES).map(|_| gate.admit(from(1), false)).collect();
        assert!(permits.iter().all(|permit| matches!(permit, HandshakeVerdict::Accept(_))));
        assert!(matches!(gate.admit(from(1), false), HandshakeVerdict::Retry));
        assert!(matches!(gate.admit(from(1), true), HandshakeVerdict::Accept(_)));
    }

    #[test]
    fn groups_ipv6_addresses_by_prefix() {
        let [one, same, other] = ["2001:db8:1:2::1", "2001:db8:1:2:ffff::", "2001:db8:1:3::1"]
            .map(|a| source(a.parse().unwrap()));
        assert_eq!(one, same);
        assert_ne!(one, other);
    }
}
