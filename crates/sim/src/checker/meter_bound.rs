//! The bound of buckets, sliding windows and logs: one ideal meter that counts the admissions of all regions stays
//! within the capacity.
//!
//! Under rights this holds whatever fails, with the overdraft of a `bounded` limit. The meter runs by the times that
//! nodes put into their commands, as the guarantee does. Where these come out of order by `ε`, a bucket may hold what
//! drains in `ε` more. Each refunded unit may be spent once more.
//!
//! Without rights, the meter may hold more by the admissions that were not replicated yet. That is checked in runs
//! without faults. Keys whose quantity changes are not checked.

use std::collections::{BTreeMap, VecDeque};

use tidegate_core::time::{ClusterTime, Micros, WindowId};

use super::{
    Book, Charge, Checker, Observation, Violations,
    rights_bound::{ClusterMemory, overdrafts},
};
use crate::{
    meter::{IdealMeter, MeterKind, MeterSpec, ROUNDING},
    queue::SimTime,
};

/// A step is judged after this time, when its client has had its answer or never will.
const ANSWERED_WITHIN: Micros = Micros::from_secs(20);
/// How far a store's clock may differ from true time in a run without faults.
const CLOCK_ERROR: Micros = Micros::from_millis(20);

/// A step of a store on rights that renew.
#[derive(Debug, Clone, Copy)]
struct RenewalStep {
    at: SimTime,
    key: usize,
    /// The time in its command.
    shows: ClusterTime,
    /// The request that it has charged; 0: none.
    request: u64,
    /// What that client was admitted for.
    admitted: u64,
}

/// What is kept of one key.
#[derive(Debug, Clone, Default)]
struct KeyAudit {
    meter: IdealMeter,
    /// The latest time in any command, and the most by which a later command was behind it.
    latest: ClusterTime,
    disorder: Micros,
    /// Refunded units that have excused nothing yet.
    credit: f64,
    /// Without rights: admissions that other nodes may not know yet, and their sum.
    recent: VecDeque<(SimTime, u64)>,
    under_way: u64,
}

/// Checks that no bucket, sliding window or log exceeds its bound.
#[derive(Debug, Default)]
pub(crate) struct MeterBound {
    keys: Vec<KeyAudit>,
    steps: VecDeque<RenewalStep>,
    memory: ClusterMemory,
    /// The most by which a node's clock was ahead of true time, up to [`CLOCK_ERROR`].
    clock_lead: Micros,
    /// Under rights: the most by which the capacity was exceeded, by key and window.
    pub peaks: BTreeMap<(usize, WindowId), u64>,
    /// Units admitted beyond the bound.
    pub(super) excess: u64,
    violations: Violations,
}

impl MeterBound {
    /// Notes the cluster time that a node shows.
    pub(super) fn note_clock(&mut self, book: &Book, at: SimTime, shows: ClusterTime) {
        let lead = shows.since(book.facts.schedule.cluster_time(at));
        self.clock_lead = self.clock_lead.max(lead.min(CLOCK_ERROR));
    }

    fn judge_step(&mut self, book: &Book, step: RenewalStep) {
        let (facts, audit) = (&book.keys[step.key], &mut self.keys[step.key]);
        let Some(spec) = facts.steady_meter() else { return };
        audit.latest = audit.latest.max(step.shows);
        audit.disorder = audit.disorder.max(audit.latest.since(step.shows));
        audit.meter.level(&spec, audit.latest);
        if step.admitted == 0 {
            return;
        }
        let by_clocks =
            if spec.kind == MeterKind::Bucket { spec.units_in(audit.disorder) } else { 0.0 };
        let over = audit.meter.charge(&spec, step.shows, step.admitted, None) - by_clocks;
        let overdraft = overdrafts(book, spec.capacity, facts.consistency.overdraft()) as f64;
        let window_id = spec.window.id_at(step.shows);
        let beyond = audit.excuse(&spec, over - overdraft);
        let peak = (over.min(overdraft) + beyond + ROUNDING) as u64;
        if peak > 0 {
            let known = self.peaks.entry((step.key, window_id)).or_default();
            *known = peak.max(*known);
        }
        if !self.memory.was_lost_before(step.at) {
            self.report(book, step.at, step.key, window_id, beyond);
        }
    }

    fn judge_without_rights(&mut self, book: &Book, at: SimTime, charge: &Charge) {
        let (facts, audit, run) = (&book.keys[charge.key], &mut self.keys[charge.key], &book.facts);
        let is_calm = run.steady && run.roomy && !run.faulty && run.disturbed.is_empty();
        let Some(spec) = facts.steady_meter().filter(|_| is_calm && !facts.has_rights()) else {
            return;
        };
        let unknown_for = match facts.region {
            Some(_) => CLOCK_ERROR + run.store.timeout,
            None => run.schedule.converge_within(),
        };
        audit.recent.push_back((at, charge.cost));
        audit.under_way += charge.cost;
        while let Some((_, cost)) =
            audit.recent.front().copied().filter(|(then, _)| at.since(*then) > unknown_for)
        {
            audit.recent.pop_front();
            audit.under_way -= cost;
        }
        let now = run.schedule.cluster_time(at);
        audit.meter.level(&spec, now);
        // A node whose clock is a moment behind has counted it in the window before.
        let counted_at = now.min(spec.window.end(charge.window_id) - Micros(1));
        let over = audit.meter.charge(&spec, counted_at, charge.cost, None);
        // The window before fades by the node's clock. Jitter may put that a few milliseconds ahead.
        let is_fading = spec.kind == MeterKind::SlidingWindow;
        let by_clocks = if is_fading { spec.units_in(self.clock_lead) } else { 0.0 };
        let beyond = audit.excuse(&spec, over - by_clocks - audit.under_way as f64);
        self.report(book, at, charge.key, charge.window_id, beyond);
    }

    fn report(&mut self, book: &Book, at: SimTime, key: usize, window_id: WindowId, beyond: f64) {
        if beyond > ROUNDING && book.keys[key].enforced {
            self.excess += libm::ceil(beyond) as u64;
            let of = book.keys[key].show(window_id);
            self.violations.record(at, format_args!("{of}: {beyond:.2} units beyond the bound"));
        }
    }
}

impl KeyAudit {
    /// Takes what is `beyond` a bound out of the meter, so that it counts once. Returns the part that no refund excuses.
    fn excuse(&mut self, spec: &MeterSpec, beyond: f64) -> f64 {
        if beyond <= 0.0 {
            return 0.0;
        }
        self.meter.forgive(spec, beyond);
        let excused = beyond.min(self.credit);
        self.credit -= excused;
        beyond - excused
    }
}

impl Checker for MeterBound {
    fn observe(&mut self, book: &Book, at: SimTime, seen: &Observation<'_>) {
        self.keys.resize_with(book.keys.len(), KeyAudit::default);
        self.memory.see(book, at, seen);
        match *seen {
            Observation::Renewed { key, shows, request } => {
                self.steps.push_back(RenewalStep { at, key, shows, request, admitted: 0 });
                while let Some(step) =
                    self.steps.front().copied().filter(|step| at.since(step.at) > ANSWERED_WITHIN)
                {
                    self.steps.pop_front();
                    self.judge_step(book, step);
                }
            }
            Observation::Admitted { request, charges } => {
                for charge in charges.iter().filter(|charge| book.keys[charge.key].renews()) {
                    let is_its =
                        |step: &&mut RenewalStep| (step.request, step.key) == (request, charge.key);
                    if let Some(step) = self.steps.iter_mut().rev().find(is_its) {
                        step.admitted = charge.cost;
                    }
                }
            }
            Observation::Answered { store: Some(true), charges, .. } => {
                charges.iter().for_each(|charge| self.judge_without_rights(book, at, charge));
            }
            Observation::Refunded { charges } => {
                charges
                    .iter()
                    .for_each(|charge| self.keys[charge.key].credit += charge.cost as f64);
            }
            _ => {}
        }
    }

    fn finish(&mut self, book: &Book, _at: SimTime) {
        while let Some(step) = self.steps.pop_front() {
            self.judge_step(book, step);
        }
    }

    fn violations(&self) -> &Violations {
        &self.violations
    }
}

#[cfg(test)]
mod tests {
    use tidegate_core::policy::Consistency;

    use super::*;
    use crate::checker::testing::{CheckerBench, WINDOW_ID, book};

    /// The violations of a strict limit of 10 a second, after steps with a time in ms, a cost, and an answer or none.
    fn violations(kind: MeterKind, steps: &[(u64, u64, bool)]) -> u64 {
        let mut book = book();
        let facts = &mut book.keys[0];
        facts.consistency = Consistency::Strict;
        facts.meters = vec![MeterSpec { kind, window: facts.window, quantity: 10, capacity: 10 }];
        let mut bench = CheckerBench::new(book, MeterBound::default());
        for (request, (millis, cost, is_answered)) in (1..).zip(steps.iter().copied()) {
            bench.observe(Observation::Renewed {
                key: 0,
                shows: ClusterTime(millis * 1_000),
                request,
            });
            if is_answered {
                bench.observe(Observation::Admitted {
                    request,
                    charges: &[Charge { key: 0, window_id: WINDOW_ID, cost }],
                });
            }
        }
        bench.finish()
    }

    #[test]
    fn one_unit_too_early_is_found() {
        for (kind, free_at) in [(MeterKind::Bucket, 100), (MeterKind::SlidingWindow, 1_100)] {
            assert_eq!(violations(kind, &[(0, 10, true), (free_at, 1, true)]), 0);
            assert_eq!(violations(kind, &[(0, 10, true), (free_at - 1, 1, true)]), 1);
        }
    }

    #[test]
    fn a_charge_without_an_answer_admits_no_client() {
        assert_eq!(violations(MeterKind::Bucket, &[(0, 10, false), (1, 10, true)]), 0);
    }
}
