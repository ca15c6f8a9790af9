//! An operator who changes the regions, as `tidegate cluster regions` does.

use tidegate_core::time::Micros;

use super::{SimEvent, Simulation};
use crate::queue::SimTime;

/// The operator's retry interval and timeout.
const RETRY: Micros = Micros::from_millis(250);
const TIMEOUT: Micros = Micros::from_secs(5);

impl Simulation<'_> {
    /// Proposes a change to every running node that lacks it. Unlike the CLI, this does not wait for all regions to
    /// respond, so changes may overlap as if two operators had made them.
    pub(super) fn change_regions(&mut self, now: SimTime, index: usize) {
        let change = &self.scenario.faults.configs[index];
        let mut is_made = false;
        for incarnation in self.nodes.iter().filter_map(|node| node.incarnation.as_ref()) {
            let weights = incarnation.engine.weights();
            let at = incarnation.mono(now);
            if now < incarnation.paused_until {
                continue;
            }
            weights.declare_gone(at, &change.gone);
            let regions = weights.regions();
            is_made |= *regions.weights() == change.weights && regions.epoch().0 > 0;
            if !is_made {
                weights.propose_regions(at, regions.epoch(), change.weights.clone(), Vec::new());
            }
        }
        if !is_made && now.since(change.at) < TIMEOUT {
            self.queue.push(now + RETRY, SimEvent::ChangeRegions { change: index });
        }
    }
}
