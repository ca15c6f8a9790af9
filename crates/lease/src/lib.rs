//! Leases: a client reserves some units of a caller's limits, admits requests from them in process, and settles.
//!
//! This crate decides when a lease is taken, how large it is, and when it ends. It has no clock and no socket, so the
//! client and the simulator run the same code. An instant is a [`Duration`] on the client's monotonic clock.
//!
//! Three rules keep `strict` and `bounded` limits within their bounds:
//!
//! 1. A client spends no more than the node has charged, and nothing after it has settled.
//! 2. It spends units only in the fixed windows that they were charged in.
//! 3. A lease of such a limit stays charged if it is never settled.

#![no_std]

extern crate alloc;

use alloc::vec::Vec;
use core::time::Duration;

use demand::RecentDemand;
pub use headroom::{Headroom, LimitState};

mod demand;
mod headroom;
#[cfg(test)]
mod tests;

/// How long a lease is spent at most, by default.
pub const DURATION_DEFAULT: Duration = Duration::from_secs(2);
/// How much longer the reservation lasts, so that the client can settle it.
pub const SETTLE_WITHIN: Duration = Duration::from_secs(2);
/// The fewest requests that are worth a lease. It costs two calls, and a record of its settlement in the store.
const MIN_REQUESTS: u64 = 16;
/// The largest cost that a node accepts.
const MAX_UNITS: u64 = 1_000_000;
/// The lease that is being spent, and the next one.
const MAX_LEASES: usize = 2;

/// A reservation that the client is to make.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseRequest {
    /// Its cost, 16 to 1,000,000.
    pub units: u64,
    /// How long the node holds it.
    pub ttl: Duration,
    /// Whether it stays charged if it is not settled.
    pub charge_on_expiry: bool,
    /// An instant before it was sent. The lease's time counts from there, so delays only shorten it.
    pub sent: Duration,
}

/// The leases of one client for one caller. `T` is what the client needs to settle a lease.
#[derive(Debug)]
pub struct LeaseHolder<T> {
    max_duration: Duration,
    demand: RecentDemand,
    /// From the newest answer; `None` if that allows no lease.
    headroom: Option<Headroom>,
    /// The oldest first.
    leases: Vec<Lease<T>>,
    /// No lease is requested before this instant: a request is under way, or has failed.
    paused_until: Duration,
}

#[derive(Debug)]
struct Lease<T> {
    units: u64,
    left: u64,
    /// Nothing is spent from this instant on.
    ends: Duration,
    reservation: T,
}

impl<T> LeaseHolder<T> {
    /// A holder without leases, which spends each one for `max_duration` at most.
    pub fn new(max_duration: Duration) -> Self {
        let (demand, paused_until) = Default::default();
        Self { max_duration, demand, headroom: None, leases: Vec::new(), paused_until }
    }

    /// Counts a request as demand, and takes its cost from a lease. Returns the newest reservation, and the units that
    /// are left in all leases. `None`: a node has to decide the request.
    ///
    /// Then call [`poll_ended`](Self::poll_ended) and [`poll_request`](Self::poll_request).
    pub fn spend(&mut self, now: Duration, cost: u64) -> Option<(&T, u64)> {
        self.demand.add(now, self.duration(), cost);
        let lease = self.leases.iter_mut().find(|lease| now < lease.ends && cost <= lease.left)?;
        lease.left -= cost;
        if lease.left < cost {
            // The rest is too small for the next such request.
            lease.ends = now;
        }
        let left = self.leases.iter().map(|lease| lease.left).sum();
        Some((&self.leases.last()?.reservation, left))
    }

    /// Handles a node's answer to a check. Pass `None` for one that allows no lease, such as a refusal.
    pub fn handle_answer(&mut self, headroom: Option<Headroom>) {
        self.headroom = headroom;
    }

    /// The reservation to make now, if any. If the node makes it, call [`handle_lease`](Self::handle_lease). A refusal
    /// or a failure needs no call.
    pub fn poll_request(&mut self, now: Duration) -> Option<LeaseRequest> {
        // The next lease is requested early, so that no request waits for it.
        let runs_low = self.leases.last().is_none_or(|lease| lease.left <= lease.units / 4);
        if !runs_low || now < self.paused_until || self.leases.len() >= MAX_LEASES {
            return None;
        }
        let headroom = self.headroom?;
        let duration = self.duration();
        // A lease is sized for half of its duration, so that it is used up even if demand falls.
        let horizon = (duration / 2).min(headroom.ends.saturating_sub(now));
        let units = self.demand.expected(horizon, duration).min(headroom.units).min(MAX_UNITS);
        if units < self.demand.mean_cost().saturating_mul(MIN_REQUESTS) {
            return None;
        }
        self.paused_until = now + duration;
        let ttl = duration + SETTLE_WITHIN;
        Some(LeaseRequest { units, ttl, charge_on_expiry: headroom.has_bound, sent: now })
    }

    /// Handles a reservation that the node has made. Returns when to call [`poll_ended`](Self::poll_ended) at the
    /// latest.
    pub fn handle_lease(
        &mut self,
        request: LeaseRequest,
        headroom: Option<Headroom>,
        reservation: T,
    ) -> Duration {
        let LeaseRequest { units, ttl, charge_on_expiry, sent } = request;
        // The lease ends unused if its limit has a bound by now, or if other clients have taken the room meanwhile.
        let usable = headroom
            .filter(|headroom| (charge_on_expiry || !headroom.has_bound) && headroom.units > 0);
        let latest = sent + ttl.saturating_sub(SETTLE_WITHIN);
        let ends = usable.map_or(sent, |headroom| headroom.ends.min(latest));
        self.leases.push(Lease { units, left: units, ends, reservation });
        self.headroom = headroom;
        self.paused_until = sent;
        ends
    }

    /// Removes a lease that has ended. Returns its reservation, and the spent units to settle it with. Call until
    /// `None`.
    pub fn poll_ended(&mut self, now: Duration) -> Option<(T, u64)> {
        let ended = self.leases.iter().position(|lease| lease.ends <= now)?;
        let Lease { units, left, reservation, .. } = self.leases.remove(ended);
        Some((reservation, units - left))
    }

    /// Whether it neither holds a lease nor waits for one, so that it may be dropped.
    pub fn is_idle(&self, now: Duration) -> bool {
        self.leases.is_empty() && self.paused_until <= now
    }

    /// How long the next lease is spent.
    fn duration(&self) -> Duration {
        self.headroom.map_or(self.max_duration, |headroom| headroom.duration.min(self.max_duration))
    }
}
