//! Samples the nodes' clocks and the stores' records for the checkers, without changing anything.

use tidegate_core::time::Micros;

use super::{SimEvent, Simulation};
use crate::{checker::Observation, queue::SimTime, store::ServerChoice};

/// Keys read per sample. Transactions reveal every change to a record except its expiry.
const READ_BATCH_SIZE: usize = 4;
/// How often stores are compared once the load has ended, until they agree.
const QUIET_SAMPLE: Micros = Micros::from_millis(1);

impl Simulation<'_> {
    /// Samples all clocks, and the records of the next few keys.
    pub(super) fn sample(&mut self, now: SimTime) {
        self.sample_clocks(now);
        self.sample_tables(now);
        self.sample_flood(now);
        let unfit = self.unfit(now);
        self.checkers.observe(now, &Observation::Sampled { unfit });
        let followed = self.checkers.history.followed();
        for _ in 0..followed.min(READ_BATCH_SIZE) {
            self.next_read = (self.next_read + 1) % followed;
            for region in 0..self.stores.len() {
                self.show_record(now, region, ServerChoice::Current, self.next_read, None);
            }
        }
        let impatient = self.quiet && self.checkers.convergence.after().is_none();
        let pause = if impatient { QUIET_SAMPLE } else { self.scenario.gossip_interval };
        if self.quiet || now + pause < self.scenario.schedule.load_end {
            self.queue.push(now + pause, SimEvent::Sample);
        }
    }

    /// The number of nodes that are down or paused, and of links that are down.
    /// Nodes that never come back do not count.
    fn unfit(&mut self, now: SimTime) -> usize {
        let faults = &self.scenario.faults;
        let mut unfit = 0;
        for (at, node) in self.nodes.iter().enumerate() {
            let fit = node
                .incarnation
                .as_ref()
                .is_some_and(|incarnation| incarnation.paused_until <= now);
            unfit += usize::from(!fit && !faults.is_gone(at, now));
        }
        for at in 0..self.network.len() {
            let link = self.network.link(at);
            let missed = !link.up && !link.ends.iter().any(|end| faults.is_gone(*end, now));
            unfit += usize::from(missed);
        }
        unfit
    }

    /// Looks for signs of dropped changes, if the tables are small enough to drop any.
    fn sample_tables(&mut self, now: SimTime) {
        if !self.checkers.history.metadata.may_overflow {
            return;
        }

        let mut overflowed = 0;
        let mut has_full_cache = false;
        for incarnation in self.nodes.iter().filter_map(|node| node.incarnation.as_ref()) {
            let stats = incarnation.engine.stats();
            overflowed += stats.replication.overflowed;
            has_full_cache |= stats.cached >= self.scenario.node.max_cached;
        }
        self.checkers.observe(now, &Observation::TablesSampled { overflowed, has_full_cache });
    }

    fn sample_flood(&mut self, now: SimTime) {
        let Some(flood) = &mut self.flood else { return };
        let mut living = self.nodes.iter().filter_map(|node| node.incarnation.as_ref());
        let has_unwritten = living.any(|node| node.engine.status(node.mono(now)).has_unwritten);
        flood.sample(&self.checkers.history, now, has_unwritten);
    }

    /// Samples every node's clock.
    fn sample_clocks(&mut self, now: SimTime) {
        for incarnation in self.nodes.iter().filter_map(|node| node.incarnation.as_ref()) {
            let shows = incarnation.engine.cluster_time(incarnation.mono(now));
            self.checkers
                .observe(now, &Observation::Clock { incarnation: incarnation.number, shows });
        }
    }
}
