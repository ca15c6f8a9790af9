//! Checks token buckets, sliding windows and sliding logs: an ideal meter fed with all regions' admissions must stay
//! within capacity.
//!
//! The meter may exceed it by the admissions that are in flight or held back, and refunded units may be spent again.
//! Where changes can be dropped, concurrent admissions need not leave a bucket in debt.
//! Runs with faults and keys whose quota changes are skipped.

use std::collections::VecDeque;

use tidegate_core::time::{ClusterTime, Micros, WindowId};

use super::{Charge, Checker, History, Observation, Violations};
use crate::{
    meter::{IdealMeter, MeterKind, MeterSpec, ROUNDING},
    queue::SimTime,
};

/// How far a store's clock may differ from true time in a run without faults.
const CLOCK_ERROR: Micros = Micros::from_millis(20);

/// Per-key checker state.
#[derive(Debug, Clone, Default)]
struct KeyAudit {
    meter: IdealMeter,
    /// Refunded units not yet offset against an excess.
    credit: f64,
    /// Admissions that other nodes may not know yet, and their sum.
    recent: VecDeque<(SimTime, u64)>,
    in_flight: u64,
}

/// Checks that no bucket, sliding window or log exceeds its bound.
#[derive(Debug, Default)]
pub(crate) struct MeterBound {
    keys: Vec<KeyAudit>,
    /// The largest lead of any node's clock over true time, capped at [`CLOCK_ERROR`].
    clock_lead: Micros,
    /// Units admitted beyond the bound.
    pub(super) excess: u64,
    violations: Violations,
}

impl MeterBound {
    /// Records a sample of a node's cluster time.
    pub(super) fn record_clock(&mut self, history: &History, at: SimTime, shows: ClusterTime) {
        let lead = shows.since(history.metadata.schedule.cluster_time(at));
        self.clock_lead = self.clock_lead.max(lead.min(CLOCK_ERROR));
    }

    fn check_admission(
        &mut self,
        history: &History,
        at: SimTime,
        incarnation: usize,
        charge: &Charge,
    ) {
        let metadata = &history.keys[charge.key];
        let audit = &mut self.keys[charge.key];
        let run = &history.metadata;
        let is_calm =
            run.steady && run.stores_fit_all_keys && !run.faulty && run.disturbed.is_empty();
        let Some(spec) = metadata.steady_meter().filter(|_| is_calm) else {
            return;
        };
        let unknown_for = match metadata.region {
            Some(_) => CLOCK_ERROR + run.store.timeout,
            None => run.schedule.converge_within(),
        };
        audit.recent.push_back((at, charge.cost));
        audit.in_flight += charge.cost;
        while let Some((_, cost)) =
            audit.recent.front().copied().filter(|(then, _)| at.since(*then) > unknown_for)
        {
            audit.recent.pop_front();
            audit.in_flight -= cost;
        }
        let now = run.schedule.cluster_time(at);
        audit.meter.level(&spec, now);
        // A node with a slightly slow clock counted this in the previous window.
        let counted_at = now.min(spec.window.end(charge.window_id) - Micros(1));
        let over = audit.meter.charge(&spec, counted_at, charge.cost, None);
        // The previous window decays on the node's clock, which jitter may put a few milliseconds ahead.
        let is_fading = spec.kind == MeterKind::SlidingWindow;
        let by_clocks = if is_fading { spec.units_in(self.clock_lead) } else { 0.0 };
        let local = history.incarnations[incarnation].region;
        let other_regions = (0..history.regions).filter(|region| *region != local);
        let held_back: u64 =
            other_regions.map(|region| history.max_held_back(charge.key, region)).sum();
        let beyond = audit.excuse(&spec, over - by_clocks - (audit.in_flight + held_back) as f64);

        // Read repair and anti-entropy replace dropped changes, and keep the higher of two levels instead of their sum.
        if run.may_overflow
            && spec.kind == MeterKind::Bucket
            && is_concurrent(history, local, charge)
        {
            audit.meter.forgive(&spec, charge.cost as f64);
        }
        self.report(history, at, charge.key, charge.window_id, beyond);
    }

    fn report(
        &mut self,
        history: &History,
        at: SimTime,
        key: usize,
        window_id: WindowId,
        beyond: f64,
    ) {
        if beyond > ROUNDING && history.keys[key].enforced {
            self.excess += libm::ceil(beyond) as u64;
            let of = history.keys[key].show(window_id);
            self.violations.record(at, format_args!("{of}: {beyond:.2} units beyond the bound"));
        }
    }
}

/// Whether `region` admitted a charge while its store lacked another region's usage in the same window.
fn is_concurrent(history: &History, region: usize, charge: &Charge) -> bool {
    history.window(charge.key, charge.window_id).is_some_and(|window| {
        let mut remote = window.entries.iter().filter(|entry| entry.id.region != region);
        remote.any(|entry| entry.stored[region].used < entry.charged)
    })
}

impl KeyAudit {
    /// Removes the excess `beyond` from the meter so that it is reported only once. Returns the part not covered by
    /// refunds.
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
    fn observe(&mut self, history: &History, at: SimTime, seen: &Observation<'_>) {
        self.keys.resize_with(history.keys.len(), KeyAudit::default);
        match *seen {
            Observation::Responded { incarnation, store: Some(true), charges, .. } => {
                charges
                    .iter()
                    .for_each(|charge| self.check_admission(history, at, incarnation, charge));
            }
            Observation::Refunded { charges } => {
                charges
                    .iter()
                    .for_each(|charge| self.keys[charge.key].credit += charge.cost as f64);
            }
            _ => {}
        }
    }

    fn violations(&self) -> &Violations {
        &self.violations
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::testing::{AT, CheckerBench, WINDOW_ID, history};

    #[test]
    fn waives_debt_only_for_concurrent_admissions_that_may_be_dropped() {
        for (may_overflow, is_replicated, violations) in
            [(true, false, 0), (true, true, 1), (false, false, 1)]
        {
            let mut history = history();
            history.metadata.may_overflow = may_overflow;
            let window = history.keys[0].window;
            history.keys[0].meters =
                vec![MeterSpec { kind: MeterKind::Bucket, window, quota: 10, capacity: 10 }];
            let mut bench = CheckerBench::new(history, MeterBound::default());

            bench.admit(0, 10);
            if is_replicated {
                bench.store(AT, 1, [10, 0]);
            }
            bench.admit(1, 10);

            let admission = Observation::Responded {
                incarnation: 1,
                store: Some(true),
                allowed: true,
                is_named: false,
                charges: &[Charge { key: 0, window_id: WINDOW_ID.next(), cost: 1 }],
            };
            bench.observe_at(AT + Micros::from_millis(500), admission);
            assert_eq!(bench.finish(), violations);
        }
    }

    #[test]
    fn reports_a_bucket_that_ignores_replicated_usage() {
        // The second admission comes after the first must have arrived, and after 5 units have drained.
        for (is_busy, first_cost, violations) in
            [(false, 15, 0), (false, 16, 1), (true, 17, 0), (true, 18, 1)]
        {
            let mut history = history();
            let window = history.keys[0].window;
            history.keys[0].meters =
                vec![MeterSpec { kind: MeterKind::Bucket, window, quota: 10, capacity: 10 }];
            let mut bench = CheckerBench::new(history, MeterBound::default());
            if is_busy {
                bench.make_busy();
            }

            bench.admit(0, first_cost);
            let charges = &[Charge { key: 0, window_id: WINDOW_ID.next(), cost: 1 }];
            let admission = Observation::Responded {
                incarnation: 1,
                store: Some(true),
                allowed: true,
                is_named: false,
                charges,
            };
            bench.observe_at(AT + Micros::from_millis(500), admission);
            assert_eq!(bench.finish(), violations);
        }
    }
}
