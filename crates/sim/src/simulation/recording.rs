//! Counts rare states and store calls, and passes decisions and charges to the explained caller.

use tidegate_core::{
    check::{Decision, Reason},
    store::{OpKind, Operation},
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
        if let Some(flood) = &mut self.flood {
            let load = self.subjects.load_of(request.subject);
            flood.record_decision(now, request.region, load, decision.degraded);
        }
        self.explain_decision(now, request, decision);
    }

    /// Counts a call that a store executes while the load runs.
    pub(super) fn count_store_call(&mut self, now: SimTime, operations: &[Operation]) {
        if now >= self.scenario.schedule.load_start && !self.quiet {
            let merges =
                operations.iter().filter(|operation| matches!(operation.op_kind, OpKind::Merge));
            self.store_work.calls += 1;
            self.store_work.merges += merges.count() as u64;
        }
    }

    /// Shows the checkers a denial by a working store that is not due to the caller's usage.
    pub(super) fn show_unavailability(&mut self, now: SimTime, region: usize, decision: &Decision) {
        let is_recovering = decision.reason == Some(Reason::StoreRecovering);
        // A region that has been removed is suspended on purpose.
        let is_suspended = decision.reason == Some(Reason::StoreUnavailable)
            && self.checkers.history.metadata.is_permanent(region);
        if is_recovering || is_suspended {
            self.checkers.observe(now, &Observation::StrictUnavailable { region, is_recovering });
        }
    }

    pub(super) fn explain_charge(&mut self, charge: &Charge) {
        self.add_to_true_total(charge, charge.cost as f64);
    }

    pub(super) fn explain_refund(&mut self, refund: &Charge) {
        self.add_to_true_total(refund, -(refund.cost as f64));
    }

    fn add_to_true_total(&mut self, charge: &Charge, units: f64) {
        if let Some(recorder) = &mut self.explained {
            let total = recorder.totals.entry((charge.key, charge.window_id)).or_default();
            *total = (*total + units).max(0.0);
        }
    }
}
