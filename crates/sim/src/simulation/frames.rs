//! Carries frames from a node's timer, across the link, to the receiving engine.

use tidegate_core::{
    ids::Incarnation,
    store::{EpochTag, Records},
};

use super::{FrameInFlight, SimEvent, Simulation};
use crate::{
    checker::Observation,
    frames::{self, Forgery},
    queue::SimTime,
    scenario::Claims,
    store::ServerChoice,
};

impl Simulation<'_> {
    /// Sets a node's timer to its engine's next deadline.
    pub(super) fn schedule_wake(&mut self, now: SimTime, node: usize) {
        let reachable = self.stores[self.nodes[node].region].is_reachable(now);
        let Some(incarnation) = &mut self.nodes[node].incarnation else { return };
        // The last event may have changed the node's clock, if only briefly.
        let shows = incarnation.engine.cluster_time(incarnation.mono(now));
        self.checkers.observe(now, &Observation::Clock { incarnation: incarnation.number, shows });
        // A timer that fired during a pause would be discarded as stale afterwards.
        let at = incarnation.next_wake(now, reachable).max(incarnation.paused_until);
        if at < incarnation.wake_at {
            incarnation.wake_at = at;
            self.queue.push(at, SimEvent::Wake { node, incarnation: incarnation.number });
        }
    }

    pub(super) fn wake(&mut self, now: SimTime, node: usize, incarnation: usize) {
        let Some(awake) = self.nodes[node].incarnation.as_mut().filter(|l| l.number == incarnation)
        else {
            return;
        };
        if awake.wake_at != now {
            return; // Superseded by an earlier wake-up.
        }
        awake.wake_at = SimTime(u64::MAX);
        let mono = awake.mono(now);
        awake.engine.handle_timeout(mono);
        while let Some(incarnation) = &self.nodes[node].incarnation
            && let Some((to, bytes)) = incarnation.engine.poll_frame(mono)
        {
            self.send(now, node, &to, bytes);
        }
        self.read_clock(now, node);
        self.call_store(now, node);
        self.hand_over(now, node);
        self.schedule_wake(now, node);
    }

    fn send(&mut self, now: SimTime, node: usize, to: &Incarnation, bytes: Vec<u8>) {
        self.trace_event(4, node as u64, bytes.len() as u64);
        self.trace.bytes(&bytes);
        let Some(peer) = self.nodes.iter().position(|other| other.id == to.id) else { return };
        let link = self.network.between(node, peer);
        // Drop frames addressed to an earlier incarnation.
        let current = self.nodes[peer]
            .incarnation
            .as_ref()
            .is_some_and(|incarnation| incarnation.identity == *to);
        if self.network.link(link).up && current {
            let lies = self.forge_frames(now, node, peer, &bytes);
            for bytes in [bytes].into_iter().chain(lies) {
                self.transmit(now, node, peer, bytes);
            }
        }
    }

    fn transmit(&mut self, now: SimTime, from: usize, to: usize, mut bytes: Vec<u8>) {
        let link = self.network.between(from, to);
        let epoch = self.network.link(link).epoch;
        let fate = self.network.send(from, to, bytes.len(), now);
        if fate.corrupt {
            bytes = self.network.mangle(from, to, &bytes);
            // Drop corrupted frames that still parse, as an authenticated transport would. The receiver must reject the
            // rest.
            if frames::outline(&bytes).is_some() {
                return;
            }
        }
        let corrupt = fate.corrupt;
        for arrival in fate.arrivals.into_iter().flatten() {
            let flight = FrameInFlight { link, epoch, from, to, bytes: bytes.clone(), corrupt };
            let frame = self.flights.insert(flight);
            self.queue.push(arrival, SimEvent::Frame { frame });
        }
    }

    /// Forges the frames that a lying node sends to another region after each honest frame with changes. They cover
    /// every tracked global key.
    fn forge_frames(
        &mut self,
        now: SimTime,
        node: usize,
        peer: usize,
        honest: &[u8],
    ) -> Vec<Vec<u8>> {
        let from = self.nodes[node].region;
        let to = self.nodes[peer].region;
        let mut forged = Vec::new();
        for claims in self.scenario.faults.claims(node, now).filter(|_| from != to) {
            let Some(honest) = frames::outline(honest).filter(|honest| honest.has_changes) else {
                break;
            };
            let epoch = EpochTag::of(self.stores[from].table(ServerChoice::Current).epoch());
            let forgery = Forgery {
                sent: honest.sent,
                from: self.region_numbers[from],
                epoch,
                to: self.region_numbers[to],
                regions: &self.region_numbers,
            };
            for (key, metadata) in
                self.subjects.keys[..self.checkers.history.followed()].iter().enumerate()
            {
                let is_global = metadata.region.is_none() && metadata.has_counts();
                if is_global && (claims == Claims::Used || metadata.is_strict()) {
                    let window_id = metadata.window.id_at(self.scenario.schedule.cluster_time(now));
                    forged.push(forgery.frame(claims, metadata, window_id));
                    self.checkers.observe(now, &Observation::Lied { key, window_id });
                }
            }
        }
        forged
    }

    pub(super) fn deliver(&mut self, now: SimTime, frame: usize) {
        let Some(flight) = self.flights.try_remove(frame) else { return };
        self.trace_event(5, flight.from as u64, flight.to as u64);
        let link = self.network.link(flight.link);
        if !link.up || link.epoch != flight.epoch {
            return;
        }
        let (Some(from), Some(to)) =
            (&self.nodes[flight.from].incarnation, &self.nodes[flight.to].incarnation)
        else {
            return;
        };
        // Corruption in transit must not count against the honest sender.
        let sent_by = if flight.corrupt { &self.unknown_incarnation } else { &from.identity };
        let is_taken = to.engine.handle_frame(to.mono(now), sent_by, &flight.bytes).is_ok();
        while let Some(notice) = to.engine.poll_quarantine() {
            if notice.incarnation != self.unknown_incarnation {
                self.checkers.observe(
                    now,
                    &Observation::Quarantined { incarnation: to.number, peer: from.number },
                );
            }
        }
        if is_taken && flight.corrupt {
            self.checkers.observe(now, &Observation::CorruptFrameAccepted { to: to.number });
        } else if is_taken && frames::outline(&flight.bytes).is_some_and(|frame| frame.has_changes)
        {
            self.checkers
                .observe(now, &Observation::Delivered { from: from.number, to: to.number });
        }
        self.trace_event(6, u64::from(is_taken), 0);
        self.serve_store(now, flight.to);
        self.schedule_wake(now, flight.to);
    }
}
