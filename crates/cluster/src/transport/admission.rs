//! Limits how many handshakes may be under way at a time: in all, and from one address.
//!
//! A handshake costs memory and computation before the peer is authenticated. A peer may have to prove first that it
//! owns its address, which costs this node nothing. A proven address gets only a limited share of the handshakes.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
};

use parking_lot::Mutex;

/// How many handshakes may be under way at a time.
pub(super) const MAX_MEETINGS: usize = 256;
/// From how many on a peer must first prove that it owns its address.
const MAX_MEETINGS_UNPROVEN: usize = 64;
/// How many may come from one address. Nodes behind one NAT share it, and each may try several times at once after a
/// cut.
const MAX_MEETINGS_PER_ADDRESS: usize = 64;

/// Limits concurrent handshakes, and ignores those beyond the limit (load shedding).
#[derive(Clone, Default)]
pub(super) struct HandshakeLimiter(Arc<Mutex<HandshakeCounts>>);

#[derive(Default)]
struct HandshakeCounts {
    taken: usize,
    /// Handshakes by proven address. An unproven address may be forged, and its owner must not lose its share. At most
    /// one entry for each handshake.
    by_source: HashMap<IpAddr, usize>,
}

/// How an incoming connection is answered.
pub(super) enum HandshakeVerdict {
    /// Answer it; its handshake counts until this is dropped.
    Answer(HandshakePermit),
    /// Request a proof of its address first (QUIC retry), which takes no memory.
    Prove,
    /// Ignore it; it will try again.
    Ignore,
}

/// A handshake that is under way.
pub(super) struct HandshakePermit {
    gate: HandshakeLimiter,
    /// The address whose share it uses; `None` if that was not proven.
    source: Option<IpAddr>,
}

impl HandshakeLimiter {
    /// Decides how a connection from `address` is answered. `proven`: whether the peer has proved that it owns it.
    pub(super) fn admit(&self, address: IpAddr, proven: bool) -> HandshakeVerdict {
        let source = proven.then(|| source(address));
        let mut permits = self.0.lock();
        let taken = permits.taken;
        if taken >= MAX_MEETINGS {
            return HandshakeVerdict::Ignore;
        }
        match source {
            None if taken >= MAX_MEETINGS_UNPROVEN => return HandshakeVerdict::Prove,
            None => {}
            Some(source) => {
                let from_there = permits.by_source.entry(source).or_default();
                if *from_there >= MAX_MEETINGS_PER_ADDRESS {
                    return HandshakeVerdict::Ignore;
                }
                *from_there += 1;
            }
        }
        permits.taken += 1;
        drop(permits);
        HandshakeVerdict::Answer(HandshakePermit { gate: self.clone(), source })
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

/// What counts as one address: for IPv6 the /64 network, since one machine may use any address in it.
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
    fn the_gate_asks_for_proof_when_it_is_busy_and_closes_when_it_is_full() {
        let gate = HandshakeLimiter::default();
        let mut permits = Vec::new();
        for n in 0..MAX_MEETINGS {
            if n >= MAX_MEETINGS_UNPROVEN {
                assert!(matches!(gate.admit(from(n), false), HandshakeVerdict::Prove));
            }
            let HandshakeVerdict::Answer(permit) = gate.admit(from(n), n >= MAX_MEETINGS_UNPROVEN)
            else {
                panic!("no place for the {n}th")
            };
            permits.push(permit);
        }
        for proven in [true, false] {
            assert!(matches!(gate.admit(from(MAX_MEETINGS), proven), HandshakeVerdict::Ignore));
        }
        permits.pop();
        assert!(matches!(gate.admit(from(MAX_MEETINGS), true), HandshakeVerdict::Answer(_)));
    }

    #[test]
    fn one_address_takes_a_share_and_leaves_the_others_theirs() {
        let gate = HandshakeLimiter::default();
        let mut permits = Vec::new();
        for _ in 0..1_000 {
            if let HandshakeVerdict::Answer(permit) = gate.admit(from(1), true) {
                permits.push(permit);
            }
        }
        assert_eq!(permits.len(), MAX_MEETINGS_PER_ADDRESS);
        // An IPv4-mapped IPv6 address is the same one; a neighbour is another.
        let dressed = "::ffff:10.0.0.1".parse().unwrap();
        assert!(matches!(gate.admit(dressed, true), HandshakeVerdict::Ignore));
        assert!(matches!(gate.admit(from(2), true), HandshakeVerdict::Answer(_)));
        drop(permits);
        assert!(matches!(gate.admit(from(1), true), HandshakeVerdict::Answer(_)));
        assert!(gate.0.lock().by_source.is_empty(), "nothing is kept of who has left");
    }

    #[test]
    fn what_is_sent_in_somebodys_name_does_not_cost_him_his_share() {
        let gate = HandshakeLimiter::default();
        let permits: Vec<_> =
            (0..MAX_MEETINGS_UNPROVEN).map(|_| gate.admit(from(1), false)).collect();
        assert!(permits.iter().all(|permit| matches!(permit, HandshakeVerdict::Answer(_))));
        assert!(matches!(gate.admit(from(1), false), HandshakeVerdict::Prove));
        assert!(matches!(gate.admit(from(1), true), HandshakeVerdict::Answer(_)));
    }

    #[test]
    fn a_network_of_ipv6_is_one_address() {
        let [one, same, other] = ["2001:db8:1:2::1", "2001:db8:1:2:ffff::", "2001:db8:1:3::1"]
            .map(|a| source(a.parse().unwrap()));
        assert_eq!(one, same);
        assert_ne!(one, other);
    }
}
