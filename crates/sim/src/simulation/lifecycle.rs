//! Node lifecycle (start, pause, stop and restart), record expiry and store data loss.

use tidegate_core::time::{ClusterTime, Micros};

use super::{SimEvent, Simulation};
use crate::{
    checker::{IncarnationMetadata, Observation},
    node::{NodeIncarnation, StartClocks, StopStage},
    queue::SimTime,
    rare::RareState,
    scenario::{ClockFault, Restart, StoreFate},
    store::ServerChoice,
};

/// How often stores remove expired records, and how many entries they visit.
const SWEEP: Micros = Micros::from_millis(100);
const SWEEP_BUDGET: usize = 256;
/// The deadline for graceful shutdown.
const MAX_STOP: Micros = Micros::from_secs(5);
/// The time allowed for a stopping node's final frames to arrive.
const FLUSH_GRACE: Micros = Micros::from_millis(20);

impl Simulation<'_> {
    pub(super) fn start(&mut self, now: SimTime, node: usize) {
        let number = self.checkers.history.incarnations.len();
        self.trace_event(10, node as u64, number as u64);
        let clocks = self.clocks_of(node, now);
        let started = &mut self.nodes[node];
        let region = started.region;
        let identity = started.start(number, self.scenario, now, clocks, self.seed);
        self.incarnations.insert(identity, number);
        self.checkers.observe(now, &Observation::Started(IncarnationMetadata { node, region }));
        for link in self.network.of_node(node) {
            self.queue.push(now, SimEvent::Dial { link });
        }
        self.read_clock(now, node);
        self.schedule_wake(now, node);
    }

    /// A node's clocks if it starts now.
    fn clocks_of(&self, node: usize, now: SimTime) -> StartClocks {
        let faults = &self.scenario.faults;
        let mut offset = 0;
        let mut drift_ppm = 0;
        for fault in &faults.clocks {
            if let ClockFault::Node { node: whose, offset: off, drift_ppm: drift } = *fault
                && whose == node
            {
                offset += off;
                drift_ppm += drift;
            }
        }
        let comes_back =
            |restart: &&Restart| restart.node == node && restart.over() == now && now > SimTime(0);
        let back = faults.restarts.iter().find(comes_back).map_or(Micros::ZERO, |r| r.clock_back);
        let truth = self.scenario.schedule.cluster_time(now);
        let wall = ClusterTime(truth.0.saturating_add_signed(offset)) - back;
        StartClocks { wall, drift_ppm }
    }

    /// Pauses a node's process.
    pub(super) fn pause(&mut self, now: SimTime, pause: usize) {
        let pause = self.scenario.faults.pauses[pause];
        self.trace_event(12, pause.node as u64, pause.duration.0);
        let Some(incarnation) = &mut self.nodes[pause.node].incarnation else { return };
        incarnation.paused_until = now + pause.duration;
        // Fire the timer as soon as the pause ends.
        incarnation.wake_at = incarnation.paused_until;
        self.queue.push(
            incarnation.wake_at,
            SimEvent::Wake { node: pause.node, incarnation: incarnation.number },
        );
        for link in self.network.of_node(pause.node) {
            self.expect_silence(now, link);
        }
    }

    /// Snapshots a store for a later rollback.
    pub(super) fn save_store(&mut self, loss: usize) {
        let region = self.scenario.faults.store_losses[loss].region;
        self.trace_event(13, region as u64, loss as u64);
        self.stores[region].save(loss);
    }

    /// Wipes or rolls back a store while its nodes keep running.
    pub(super) fn lose_store(&mut self, now: SimTime, loss: usize) {
        let metadata = self.scenario.faults.store_losses[loss];
        let kept = metadata.back.map(|_| loss);
        self.trace_event(14, metadata.region as u64, loss as u64);
        let time = self.store_time(metadata.region, now);
        let lingers = (metadata.lingers > Micros::ZERO).then(|| now + metadata.lingers);
        self.stores[metadata.region].lose_data(kept, time, lingers);
        self.checkers.observe(now, &Observation::StoreLost { region: metadata.region });
        self.show_store(now, metadata.region);
    }

    /// Which of its region's servers a node uses: the first node of a region is the last to notice a replacement.
    pub(super) fn server_of(&self, now: SimTime, node: usize) -> ServerChoice {
        let region = self.nodes[node].region;
        let is_first = || self.nodes.iter().position(|other| other.region == region) == Some(node);
        self.stores[region].server(now, is_first)
    }

    /// Kills a node or starts its graceful shutdown.
    pub(super) fn stop(&mut self, now: SimTime, restart: usize) {
        let Restart { node, down, store, is_graceful, .. } = self.scenario.faults.restarts[restart];
        let Some(incarnation) = &mut self.nodes[node].incarnation else { return };
        let number = incarnation.number;
        if is_graceful {
            incarnation.stop =
                Some(StopStage::Draining(now + self.scenario.store.deadline().times(2)));
            let deadline = now + down.map_or(MAX_STOP, |down| down.min(MAX_STOP));
            self.queue.push(deadline, SimEvent::End { node, incarnation: number });
        } else {
            self.end(now, node, number);
        }
        if store == StoreFate::Lost {
            let region = self.nodes[node].region;
            let time = self.store_time(region, now);
            self.stores[region].lose_data(None, time, None);
            self.checkers.observe(now, &Observation::StoreLost { region });
        }
        if let Some(down) = down {
            self.queue.push(now + down, SimEvent::Start { node });
        }
    }

    /// Advances a graceful shutdown to its next stage.
    pub(super) fn hand_over(&mut self, now: SimTime, node: usize) {
        let Some(incarnation) = &mut self.nodes[node].incarnation else { return };
        match incarnation.stop {
            Some(StopStage::Draining(until))
                if until <= now
                    && !incarnation.engine.status(incarnation.mono(now)).has_unwritten =>
            {
                incarnation.engine.leave();
                incarnation.stop = Some(StopStage::HandingOver);
            }
            Some(StopStage::HandingOver) if incarnation.engine.has_handed_over() => {
                incarnation.stop = Some(StopStage::Closing);
                self.queue.push(
                    now + FLUSH_GRACE,
                    SimEvent::End { node, incarnation: incarnation.number },
                );
            }
            _ => {}
        }
    }

    /// Ends an incarnation if it is still running. Peers notice a graceful shutdown immediately.
    pub(super) fn end(&mut self, now: SimTime, node: usize, incarnation: usize) {
        let Some(incarnation) =
            self.nodes[node].incarnation.take_if(|here| here.number == incarnation)
        else {
            return;
        };
        self.trace_event(11, node as u64, incarnation.number as u64);
        for at in self.network.of_node(node) {
            let is_closed = incarnation.stop.is_some() && self.network.is_unpartitioned(at, now);
            self.network.break_link(at);
            let link = self.network.link(at);
            let side = usize::from(link.ends[1] == node);
            link.believes[side] = None;
            if is_closed {
                self.forget_peers(now, at);
            } else {
                self.expect_silence(now, at);
            }
        }
        self.collect_stats(now, &incarnation);
        self.checkers.observe(now, &Observation::Stopped { incarnation: incarnation.number });
        self.abandon_jobs(now, incarnation);
    }

    /// Collects an ending incarnation's statistics and reports its broken invariants.
    pub(super) fn collect_stats(&mut self, now: SimTime, incarnation: &NodeIncarnation) {
        let opened = incarnation.guard.scheduler.status(incarnation.mono(now)).opened;
        for (sum, (_, times)) in self.opened.iter_mut().zip(opened) {
            *sum += times;
        }
        let status = incarnation.engine.status(incarnation.mono(now));
        let replication = incarnation.engine.stats().replication;
        self.count_rare(RareState::Sweep, replication.swept);
        self.count_rare(RareState::ReadRepair, status.merges.repairs);
        self.count_rare(RareState::OutboxOverflow, replication.overflowed);
        for (invariant, times) in status.broken {
            let seen =
                Observation::InvariantBroken { incarnation: incarnation.number, invariant, times };
            self.checkers.observe(now, &seen);
        }
    }

    pub(super) fn sweep(&mut self, now: SimTime) {
        for region in 0..self.stores.len() {
            let time = self.store_time(region, now);
            self.stores[region].table(ServerChoice::Current).sweep(time, SWEEP_BUDGET);
        }
        self.queue.push(now + SWEEP, SimEvent::Sweep);
    }
}
