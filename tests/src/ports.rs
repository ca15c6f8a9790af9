//! Port allocation that is exclusive across tests and processes.
//!
//! All ports are below the ephemeral range, so an outgoing connection cannot take the port of a restarting server.

use std::{
    net::{Ipv4Addr, TcpListener, UdpSocket},
    ops::Range,
    process,
    sync::atomic::{AtomicU16, Ordering},
};

/// Ports for nodes and gateways: above those of `tidegate dev` and the demo, and below the ephemeral range at 32768.
const ALL: Range<u16> = 23_000..32_600;
/// The ports of Redis servers.
const REDIS_RANGE: Range<u16> = 4_000..8_000;
/// The offset from a Redis Cluster server's port to its bus port.
pub const BUS_PORT_OFFSET: u16 = 10_000;
/// Ports per range: enough for ten regions of four nodes in the `tidegate dev` layout.
const RANGE: u16 = 400;
/// The offset of the port that locks a range. It is never needed, since a region uses only the first five of every ten.
const CLAIM: u16 = 9;

/// A range of ports, reserved until dropped.
#[derive(Debug)]
pub struct Ports {
    base: u16,
    /// While this is bound, no other claim of the range succeeds, in this process or any other.
    _claim: TcpListener,
}

impl Ports {
    /// Claims a range whose ports are all free.
    ///
    /// # Panics
    ///
    /// If there is none.
    pub fn claim() -> Self {
        static NEXT: AtomicU16 = AtomicU16::new(0);
        let ranges = (ALL.end - ALL.start) / RANGE;
        // Start each process at a different range to reduce contention.
        let first = u16::try_from(process::id() % u32::from(ranges)).expect("a small number");
        for _ in 0..ranges {
            let turn = first.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed)) % ranges;
            let base = ALL.start + turn * RANGE;
            let Ok(claim) = TcpListener::bind((Ipv4Addr::LOCALHOST, base + CLAIM)) else {
                continue;
            };
            let mut others = (base..base + RANGE).filter(|port| *port != base + CLAIM);
            if others.all(is_free) {
                return Self { base, _claim: claim };
            }
        }
        panic!("no {RANGE} free ports within {ALL:?}");
    }

    /// The first port.
    pub const fn base(&self) -> u16 {
        self.base
    }

    /// The ports that are in use now, except the one that marks the claim.
    pub fn in_use(&self) -> Vec<u16> {
        let all = self.base..self.base + RANGE;
        all.filter(|port| *port != self.base + CLAIM && !is_free(*port)).collect()
    }
}

/// A Redis server's port and cluster bus port, reserved until dropped.
#[derive(Debug)]
pub struct RedisPort {
    /// The TCP port.
    pub number: u16,
    /// The UDP port of the same number. While this is bound, no other claim succeeds.
    _claim: UdpSocket,
}

impl RedisPort {
    /// Claims a free port.
    ///
    /// # Panics
    ///
    /// If there is none.
    pub fn claim() -> Self {
        let first = rand::random_range(REDIS_RANGE);
        let claimed = (first..REDIS_RANGE.end).chain(REDIS_RANGE.start..first).find_map(|number| {
            let claim = UdpSocket::bind((Ipv4Addr::LOCALHOST, number)).ok()?;
            let is_unused = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
            (is_unused(number) && is_unused(number + BUS_PORT_OFFSET))
                .then_some(Self { number, _claim: claim })
        });
        claimed.unwrap_or_else(|| panic!("no free port within {REDIS_RANGE:?}"))
    }
}

fn is_free(port: u16) -> bool {
    let at = (Ipv4Addr::LOCALHOST, port);
    TcpListener::bind(at).is_ok() && UdpSocket::bind(at).is_ok()
}
