//! Clients that admit requests from leases, using the same [`LeaseHolder`] as the Rust client.
//!
//! Nodes and checkers see a lease as a reservation. The ledger counts each request in the window of its true time, so a
//! lease that is spent late, or both spent and refunded, shows up as over-admission.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tidegate_core::{
    check::{Decision, Reservation, ReservationTerms},
    ids::HoldId,
    time::Micros,
};
use tidegate_lease::{DURATION_DEFAULT, Headroom, LeaseHolder, LeaseRequest, LimitState};

use super::{
    RequestSpec, SimEvent, Simulation,
    reservations::{ClientSettlement, RESERVATION_CUTOFF},
};
use crate::{checker::Charge, queue::SimTime, rng::RandomStream, workload::LeasingClients};

/// All clients of a run.
pub(super) struct SimClients {
    /// Includes killed clients, since responses and timers may still refer to them.
    all: Vec<SimClient>,
    /// The newest client, by region, subject and number within the region.
    newest: BTreeMap<(usize, usize, u64), usize>,
    /// Every lease that was requested.
    requests: Vec<LeaseRequest>,
    holds: BTreeSet<HoldId>,
    random: RandomStream,
    /// Requests that were admitted by leases.
    pub(super) admitted: u64,
}

/// One client's leases for one subject.
struct SimClient {
    region: usize,
    subject: usize,
    killed_at: SimTime,
    leases: LeaseHolder<SimLease>,
}

/// The state needed to settle a lease.
struct SimLease {
    /// The node and incarnation that made the reservation.
    by: (usize, usize),
    reservation: Reservation,
}

/// A client's call to a node, small enough for an event.
#[derive(Debug, Clone, Copy)]
pub(super) enum ClientCall {
    Check { client: u32, sent: SimTime },
    Lease { client: u32, request: u32 },
}

impl ClientCall {
    pub(super) const fn check(client: usize, sent: SimTime) -> Self {
        Self::Check { client: client as u32, sent }
    }

    pub(super) const fn is_lease(self) -> bool {
        matches!(self, Self::Lease { .. })
    }
}

impl SimClients {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            all: Vec::new(),
            newest: BTreeMap::new(),
            requests: Vec::new(),
            holds: BTreeSet::new(),
            random: RandomStream::new(seed, "clients", 0),
            admitted: 0,
        }
    }

    /// The terms of the reservation, if the call requests a lease.
    pub(super) fn lease_terms(
        &mut self,
        call: ClientCall,
        new_id: impl FnOnce() -> HoldId,
    ) -> Option<ReservationTerms> {
        let ClientCall::Lease { request, .. } = call else { return None };
        let LeaseRequest { ttl, charge_on_expiry, .. } = self.requests[request as usize];
        let id = new_id();
        self.holds.insert(id);
        Some(ReservationTerms { id, ttl: Micros(ttl.as_micros() as u64), charge_on_expiry })
    }

    pub(super) fn is_lease(&self, id: HoldId) -> bool {
        self.holds.contains(&id)
    }
}

impl Simulation<'_> {
    pub(super) fn leasing_clients(&self, subject: usize) -> Option<LeasingClients> {
        self.scenario.loads[self.subjects.load_of(subject)].leases
    }

    /// Picks a random client for a request if its load uses leases, replacing the client if it was killed.
    pub(super) fn draw_client(
        &mut self,
        now: SimTime,
        region: usize,
        subject: usize,
    ) -> Option<usize> {
        let LeasingClients { clients, lifetime } = self.leasing_clients(subject)?;
        let SimClients { all, newest, random, .. } = &mut self.clients;
        let index = (region, subject, random.below(clients.into()));
        if newest.get(&index).is_none_or(|client| all[*client].killed_at <= now) {
            let lifespan = lifetime.map(|mean| Micros(random.exponential(mean.0 as f64) as u64));
            let killed_at = lifespan.map_or(SimTime(u64::MAX), |lifespan| now + lifespan);
            newest.insert(index, all.len());
            let leases = LeaseHolder::new(DURATION_DEFAULT);
            all.push(SimClient { region, subject, killed_at, leases });
        }
        newest.get(&index).copied()
    }

    /// Tries to admit a request from a client's lease. Returns whether it succeeded.
    pub(super) fn admit_by_lease(
        &mut self,
        now: SimTime,
        client: usize,
        cost: u64,
        measured: bool,
    ) -> bool {
        let SimClient { region, subject, ref mut leases, .. } = self.clients.all[client];
        let is_admitted = leases.spend(client_time(now), cost).is_some();
        if is_admitted {
            let true_time = self.scenario.schedule.cluster_time(now);
            for at in 0..self.subjects.all[subject].limits.len() {
                let key = self.subjects.all[subject].limits[at].key_in(region);
                let window_id = self.subjects.keys[key].window.id_at(true_time);
                self.ledger.record_admission(key, window_id, cost);
                self.explain_charge(&Charge { key, window_id, cost });
            }
            if measured {
                self.ledger.record_passed(region);
                self.outcomes.record_admission(subject, now);
            }
            self.counts[region].admitted += 1;
            self.clients.admitted += 1;
        }
        self.settle_leases(now, client);
        if now + RESERVATION_CUTOFF < self.scenario.schedule.load_end {
            self.request_lease(now, client);
        }
        is_admitted
    }

    fn request_lease(&mut self, now: SimTime, client: usize) {
        let SimClient { region, subject, ref mut leases, .. } = self.clients.all[client];
        let Some(request) = leases.poll_request(client_time(now)) else { return };
        let Some((node, incarnation)) = self.draw_node(region) else { return };
        let number = self.clients.requests.len() as u32;
        let call = ClientCall::Lease { client: client as u32, request: number };
        self.clients.requests.push(request);
        let subject = subject as u32;
        let cost = request.units as u32;
        let spec = RequestSpec { subject, cost, client: Some(call), ..RequestSpec::default() };
        self.queue.push(now, SimEvent::Check { node, incarnation, spec });
    }

    /// Passes the decision of a node to the client that has called it.
    pub(super) fn respond_to_client(
        &mut self,
        now: SimTime,
        call: ClientCall,
        by: (usize, usize),
        decision: &Decision,
    ) {
        match call {
            ClientCall::Check { client, sent } => {
                let leases = &mut self.clients.all[client as usize].leases;
                leases.handle_response(headroom(client_time(sent), decision));
            }
            ClientCall::Lease { client, request } => {
                let Some(reservation) = decision.reservation.as_deref().cloned() else { return };
                let client = client as usize;
                let request = self.clients.requests[request as usize];
                let headroom = headroom(request.sent, decision);
                let lease = SimLease { by, reservation };
                let ends = self.clients.all[client].leases.handle_lease(request, headroom, lease);
                let ends = SimTime(ends.as_nanos().div_ceil(1_000) as u64);
                self.queue.push(ends.max(now), SimEvent::LeaseEnds { client });
            }
        }
    }

    /// Settles a client's expired leases, unless it was killed.
    pub(super) fn settle_leases(&mut self, now: SimTime, client: usize) {
        let client = &mut self.clients.all[client];
        while now < client.killed_at
            && let Some((SimLease { by, reservation }, actual)) =
                client.leases.poll_ended(client_time(now))
        {
            let settlement = self.settlements.insert(ClientSettlement {
                by,
                reservation,
                actual: actual.into(),
            });
            self.queue.push(now, SimEvent::Settle { settlement });
        }
    }
}

const fn client_time(now: SimTime) -> Duration {
    Duration::from_micros(now.0)
}

/// Computes headroom as a client would from the response, which has millisecond precision.
fn headroom(sent: Duration, decision: &Decision) -> Option<Headroom> {
    let limits = decision.limits.iter().map(|verdict| LimitState {
        used: verdict.used,
        remaining: verdict.remaining,
        window: Duration::from_millis(verdict.window_length().as_millis()),
        ends_after: Some(Duration::from_millis(verdict.reset_after.as_millis_ceil())),
        has_bound: verdict.limit().consistency.is_strict(),
    });
    Headroom::of(sent, limits)
        .filter(|_| decision.allowed && !decision.degraded && !decision.shadow)
}
