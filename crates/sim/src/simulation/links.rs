//! Link setup, partitions and idle timeouts.

use tidegate_core::ids::Incarnation;

use super::{SimEvent, Simulation};
use crate::{
    checker::Observation,
    network::{MAX_SILENCE, REDIAL},
    queue::SimTime,
};

impl Simulation<'_> {
    pub(super) fn dial(&mut self, now: SimTime, link: usize) {
        let ends = self.network.link(link).ends;
        if self.network.link(link).up {
            return;
        }
        let alive = ends.iter().all(|end| self.nodes[*end].incarnation.is_some());
        if alive && self.can_connect(now, link) {
            // A handshake takes a round trip and a half.
            let trip = self.network.round_trip(link);
            let epoch = self.network.link(link).epoch;
            let at = now + trip + trip.divided_by(2);
            self.queue.push(at, SimEvent::Connected { link, epoch });
        } else if alive {
            self.queue.push(now + REDIAL, SimEvent::Dial { link });
        }
        // If either end is down, it dials when it restarts.
    }

    /// Whether a handshake can succeed: there is no partition and neither end is paused.
    fn can_connect(&mut self, now: SimTime, link: usize) -> bool {
        let ends = self.network.link(link).ends;
        let awake = |end: &usize| {
            self.nodes[*end]
                .incarnation
                .as_ref()
                .is_none_or(|incarnation| incarnation.paused_until <= now)
        };
        ends.iter().all(awake) && self.network.is_unpartitioned(link, now)
    }

    pub(super) fn connect(&mut self, now: SimTime, at: usize, epoch: u64) {
        let link = self.network.link(at);
        if link.up || link.epoch != epoch {
            return;
        }
        if !self.can_connect(now, at) {
            self.queue.push(now + REDIAL, SimEvent::Dial { link: at });
            return;
        }
        self.trace_event(7, at as u64, epoch);
        let link = self.network.link(at);
        link.up = true;
        link.epoch += 1;
        let ends = link.ends;
        let believes = link.believes;
        for (side, (end, other)) in [(ends[0], ends[1]), (ends[1], ends[0])].into_iter().enumerate()
        {
            let (Some(incarnation), Some(peer)) =
                (&self.nodes[end].incarnation, &self.nodes[other].incarnation)
            else {
                continue;
            };
            let mono = incarnation.mono(now);
            if believes[side].is_some_and(|believed| believed != peer.number)
                && let Some(identity) = self.incarnation_of(believes[side])
            {
                incarnation.engine.handle_disconnected(mono, identity);
            }
            // A rejected peer exchanges no counts, which the checkers will detect.
            let taken = incarnation.engine.handle_connected(mono, &peer.identity);
            let number = peer.number;
            self.trace_event(8, end as u64, u64::from(taken.is_ok()));
            self.network.link(at).believes[side] = Some(number);
            self.schedule_wake(now, end);
        }
        let number =
            |end: usize| self.nodes[end].incarnation.as_ref().map(|incarnation| incarnation.number);
        if let (Some(a), Some(b)) = (number(ends[0]), number(ends[1])) {
            self.checkers.observe(now, &Observation::PeersConnected { incarnations: [a, b] });
        }
    }

    pub(super) fn incarnation_of(&self, incarnation: Option<usize>) -> Option<&Incarnation> {
        self.incarnations
            .iter()
            .find(|(_, number)| Some(**number) == incarnation)
            .map(|(identity, _)| identity)
    }

    pub(super) fn begin_partition(&mut self, now: SimTime, partition: usize) {
        let partition = self.scenario.topology.partitions[partition];
        for link in 0..self.network.len() {
            let [a, b] = self.network.ends(link);
            if partition.concerns(a, b) || partition.concerns(b, a) {
                self.expect_silence(now, link);
            }
        }
    }

    /// Schedules a link's idle timeout, assuming that nothing arrives from now on.
    pub(super) fn expect_silence(&mut self, now: SimTime, link: usize) {
        let epoch = self.network.link(link).epoch;
        self.queue.push(now + MAX_SILENCE, SimEvent::LinkTimeout { link, epoch, since: now });
    }

    /// Breaks a link if at least one direction has been blocked continuously from `since` until now.
    pub(super) fn time_out_link(&mut self, now: SimTime, at: usize, epoch: u64, since: SimTime) {
        let [a, b] = self.network.ends(at);
        let partition = self.scenario.topology.partitions.iter().any(|partition| {
            let here = partition.concerns(a, b) || partition.concerns(b, a);
            here && partition.start <= since && now < partition.end
        });
        let paused = self.scenario.faults.pauses.iter().any(|pause| {
            let here = pause.node == a.0 || pause.node == b.0;
            here && pause.at <= since && now < pause.at + pause.duration
        });
        let is_silent = partition || paused;
        let link = self.network.link(at);
        if link.epoch != epoch {
            return; // The timeout belongs to an earlier connection.
        }
        if link.up && is_silent {
            self.network.break_link(at);
            self.forget_peers(now, at);
            self.queue.push(now + REDIAL, SimEvent::Dial { link: at });
        } else if !link.up {
            self.forget_peers(now, at); // The crashed peer has timed out.
        }
    }

    /// Reports to both ends of a link that the other is gone.
    pub(super) fn forget_peers(&mut self, now: SimTime, at: usize) {
        self.trace_event(9, at as u64, 0);
        let link = self.network.link(at);
        let ends = link.ends;
        let believes = std::mem::take(&mut link.believes);
        for (end, believed) in ends.into_iter().zip(believes) {
            if let (Some(incarnation), Some(peer)) = (&self.nodes[end].incarnation, believed) {
                self.lose_peer(now, end, incarnation.number, peer);
            }
        }
    }

    /// Notifies a node that a peer disconnected, deferring this while the node is paused.
    pub(super) fn lose_peer(&mut self, now: SimTime, node: usize, incarnation: usize, peer: usize) {
        let Some(here) = self.nodes[node].living(incarnation) else { return };
        if self.checkers.history.incarnations[peer].region == self.nodes[node].region {
            self.checkers.observe(now, &Observation::SiblingLost { incarnation });
        }
        if now < here.paused_until {
            self.queue.push(here.paused_until, SimEvent::PeerLost { node, incarnation, peer });
            return;
        }
        if let Some(identity) = self.incarnation_of(Some(peer)) {
            here.engine.handle_disconnected(here.mono(now), identity);
            self.schedule_wake(now, node);
        }
    }
}
