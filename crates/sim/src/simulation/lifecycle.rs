//! Nodes start, pause, die and restart; stores remove expired records, and lose more by faults.

use tidegate_core::time::{ClusterTime, Micros};

use super::{SimEvent, Simulation};
use crate::{
    checker::{LifeFacts, Observation},
    node::{NodeLife, StartClocks},
    queue::SimTime,
    scenario::{ClockFault, Restart, StoreFate},
    store::ServerChoice,
};

/// How often stores remove expired records, and how many entries they visit.
const SWEEP: Micros = Micros::from_millis(100);
const SWEEP_BUDGET: usize = 256;

impl Simulation<'_> {
    pub(super) fn start(&mut self, now: SimTime, node: usize) {
        let number = self.panel.book().lives.len();
        self.trace_event(10, node as u64, number as u64);
        let clocks = self.clocks_of(node, now);
        let started = &mut self.nodes[node];
        let region = started.region;
        let session = started.start(number, self.scenario, now, clocks, self.seed);
        self.sessions.insert(session, number);
        self.panel.observe(now, &Observation::Started(LifeFacts { node, region, since: now }));
        for link in self.network.of_node(node) {
            self.queue.push(now, SimEvent::Dial { link });
        }
        self.schedule_wake(now, node);
    }

    /// A node's clocks if it starts now.
    fn clocks_of(&self, node: usize, now: SimTime) -> StartClocks {
        let faults = &self.scenario.faults;
        let (mut offset, mut drift_ppm) = (0, 0);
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
        self.trace_event(12, pause.node as u64, pause.lasts.0);
        let Some(life) = &mut self.nodes[pause.node].life else { return };
        life.paused_until = now + pause.lasts;
        // Its timer fires as soon as it can.
        life.wake_at = life.paused_until;
        self.queue.push(life.wake_at, SimEvent::Wake { node: pause.node, life: life.number });
        for link in self.network.of_node(pause.node) {
            self.expect_silence(now, link);
        }
    }

    /// Copies a store for a later loss.
    pub(super) fn save_store(&mut self, now: SimTime, loss: usize) {
        let region = self.scenario.faults.store_losses[loss].region;
        self.trace_event(13, region as u64, loss as u64);
        self.stores[region].save(loss);
        self.panel.observe(now, &Observation::StoreSaved { region, loss });
    }

    /// A store loses its memory while its nodes go on.
    pub(super) fn lose_store(&mut self, now: SimTime, loss: usize) {
        let facts = self.scenario.faults.store_losses[loss];
        let kept = facts.back.map(|_| loss);
        self.trace_event(14, facts.region as u64, loss as u64);
        let time = self.store_time(facts.region, now);
        let lingers = (facts.lingers > Micros::ZERO).then(|| now + facts.lingers);
        self.stores[facts.region].lose_memory(kept, time, lingers);
        // Restored records may have expired by a clock that was set forward since they were copied.
        let error = |at| self.scenario.faults.store_clock_error(facts.region, at);
        let saved = facts.back.map(|back| SimTime(facts.at.0.saturating_sub(back.0)));
        let kept = kept.filter(|_| saved.is_some_and(|saved| error(now) <= error(saved)));
        self.panel.observe(now, &Observation::StoreLost { region: facts.region, kept });
    }

    /// Which of its region's servers a node uses: the first node of a region is the last to notice a replacement.
    pub(super) fn server_of(&self, now: SimTime, node: usize) -> ServerChoice {
        let region = self.nodes[node].region;
        let is_first = || self.nodes.iter().position(|other| other.region == region) == Some(node);
        self.stores[region].server(now, is_first)
    }

    pub(super) fn stop(&mut self, now: SimTime, restart: usize) {
        let restart = self.scenario.faults.restarts[restart];
        let node = restart.node;
        let Some(life) = self.nodes[node].life.take() else { return };
        let store_lost = restart.store == StoreFate::Lost;
        self.trace_event(11, node as u64, u64::from(store_lost));
        for at in self.network.of_node(node) {
            self.network.break_link(at);
            let link = self.network.link(at);
            let side = usize::from(link.ends[1] == node);
            link.believes[side] = None;
            self.expect_silence(now, at);
        }
        self.examine(now, &life);
        self.panel.observe(now, &Observation::Stopped { life: life.number });
        if store_lost {
            let region = self.nodes[node].region;
            let time = self.store_time(region, now);
            self.stores[region].lose_memory(None, time, None);
            self.panel.observe(now, &Observation::StoreLost { region, kept: None });
        }
        if let Some(down) = restart.down {
            self.queue.push(now + down, SimEvent::Start { node });
        }
    }

    /// At the end of a life: reports its engine's broken invariants, and adds up its breaker's openings.
    pub(super) fn examine(&mut self, now: SimTime, life: &NodeLife) {
        let opened = life.guard.calls().state(life.mono(now)).opened;
        for (sum, (_, times)) in self.opened.iter_mut().zip(opened) {
            *sum += times;
        }
        for (invariant, times) in life.engine.status(life.mono(now)).broken {
            self.panel.observe(
                now,
                &Observation::InvariantBroken { life: life.number, invariant, times },
            );
        }
    }

    pub(super) fn sweep(&mut self, now: SimTime) {
        for region in 0..self.stores.len() {
            let time = self.store_time(region, now);
            self.stores[region].sweep(time, SWEEP_BUDGET);
        }
        self.queue.push(now + SWEEP, SimEvent::Sweep);
    }
}
