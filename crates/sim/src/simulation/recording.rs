//! Counts rare states and store calls, and passes decisions and charges to the charts and the explained caller.

use tidegate_core::{
    check::{Decision, Reason},
    store::{Operation, Work},
};

use super::Simulation;
use crate::{
    checker::{Charge, Observation},
    queue::SimTime,
    rare::RareState,
    workload::Arrival,
};

impl Simulation<'_> {
    pub(super) fn count_rare(&mut self, state: RareState, times: u64) {
        if times > 0 {
            *self.rare_states.entry(state).or_default() += times;
        }
    }

    pub(super) fn record_decision(&mut self, now: SimTime, request: Arrival, decision: &Decision) {
        let is_recovering = !decision.allowed && decision.reason == Some(Reason::StoreRecovering);
        self.count_rare(RareState::Recovery, is_recovering.into());
        self.explain_decision(now, request, decision);
    }

    /// Counts a call that a store executes while the load runs.
    pub(super) fn count_store_call(&mut self, now: SimTime, operations: &[Operation]) {
        if now >= self.scenario.schedule.load_start && !self.quiet {
            let merges =
                operations.iter().filter(|operation| matches!(operation.work, Work::Merge));
            self.store_work.calls += 1;
            self.store_work.merges += merges.count() as u64;
        }
    }

    /// Shows the checkers a denial by a working store that is not due to the caller's usage.
    pub(super) fn show_unavailability(&mut self, now: SimTime, region: usize, decision: &Decision) {
        let is_recovering = decision.reason == Some(Reason::StoreRecovering);
        // A region that has been removed is suspended on purpose.
        let is_suspended = decision.reason == Some(Reason::StoreUnavailable)
            && self.panel.book.facts.is_permanent(region);
        if is_recovering || is_suspended {
            self.panel.observe(now, &Observation::StrictUnavailable { region, is_recovering });
        }
    }

    pub(super) fn chart_charge(&mut self, now: SimTime, region: usize, charge: &Charge) {
        self.chart_units(now, region, charge, charge.cost as f64);
    }

    /// Takes a refund off the region of the node whose life this is.
    pub(super) fn chart_refund(&mut self, now: SimTime, life: usize, refund: &Charge) {
        let region = self.panel.book.lives[life].region;
        self.chart_units(now, region, refund, -(refund.cost as f64));
    }

    fn chart_units(&mut self, now: SimTime, region: usize, charge: &Charge, units: f64) {
        if let Some(recorder) = &mut self.explained {
            let total = recorder.totals.entry((charge.key, charge.window_id)).or_default();
            *total = (*total + units).max(0.0);
        }
        let Some(timeline) = &mut self.timeline else { return };
        timeline.record(now, Some(region), charge.key, units);
    }
}
