//! Availability of `strict` limits: no client is denied for long while all regions together have enough quota left.
//!
//! The checker pauses during faults and resumes soon after, also in windows that the faults affected. So it finds units
//! that a lost transfer has stranded.

use std::collections::BTreeMap;

use tidegate_core::{
    store::Counts,
    time::{Micros, WindowId},
};

use super::{Charge, Checker, History, Observation, RunMetadata, Violations};
use crate::queue::SimTime;

/// How long requests may be wrongfully denied before it counts as a violation.
const MAX_DENIAL_STREAK: Micros = Micros::from_secs(5);

/// A longer gap between requests resets the denial streak.
const MAX_REQUEST_GAP: Micros = Micros::from_millis(500);

/// A `(region, key, cost)` triple.
type RequestClass = (usize, usize, u64);

/// Checks that no client is denied for long while the global quota has headroom.
#[derive(Debug, Default)]
pub(crate) struct Availability {
    /// The window, start and end of each class's current streak of wrongful denials.
    denied: BTreeMap<RequestClass, (WindowId, SimTime, SimTime)>,
    violations: Violations,
}

/// Whether the stores' records leave room for a charge. They also count charges whose replies were lost.
fn stores_have_capacity(history: &History, charge: &Charge) -> bool {
    let Some(window) = history.window(charge.key, charge.window_id) else { return true };
    let usage = window.entries.iter().filter(|entry| entry.id.recipient.is_none());
    let newest =
        usage.map(|entry| entry.stored.iter().copied().fold(Counts::default(), Counts::max));
    let stored = newest.fold(Counts::default(), Counts::plus).net();

    // The denial was reported with a margin for units in transit, which lost replies may have used up.
    let requests = if stored > window.net_admitted { history.regions as u64 } else { 1 };
    stored + requests * charge.cost <= history.keys[charge.key].min_quota(charge.window_id)
}

/// Whether the regions' shares add up to the quota. They may not in a window that started while weights were changing.
fn is_fully_allocated(history: &History, at: SimTime, charge: &Charge) -> bool {
    let RunMetadata { schedule, weights, .. } = &history.metadata;
    let start = history.keys[charge.key].window.start(charge.window_id);
    let age = schedule.cluster_time(at).since(start);

    let is_settled = start < schedule.epoch || history.healthy_for(at) > age + MAX_DENIAL_STREAK;
    let has_all_regions = (0..history.regions).all(|region| history.metadata.is_permanent(region));
    weights.len() == 1 || (is_settled && has_all_regions)
}

impl Availability {
    fn check_denial(&mut self, history: &History, at: SimTime, region: usize, charge: &Charge) {
        let first_denial = (charge.window_id, at, at);
        let streak = self.denied.entry((region, charge.key, charge.cost)).or_insert(first_denial);
        // There may have been no requests in between.
        if streak.0 != charge.window_id || at.since(streak.2) > MAX_REQUEST_GAP {
            *streak = first_denial;
        }
        streak.2 = at;

        let denied_for = at.since(streak.1);
        if denied_for > MAX_DENIAL_STREAK
            && history.healthy_for(at) > MAX_DENIAL_STREAK
            && is_fully_allocated(history, at, charge)
            && stores_have_capacity(history, charge)
        {
            let window = history.keys[charge.key].show(charge.window_id);
            let millis = denied_for.as_millis();
            let message = format_args!(
                "{window}: {} units fit, but were denied for {millis} ms",
                charge.cost
            );
            self.violations.record(at, message);
        }
    }
}

impl Checker for Availability {
    fn observe(&mut self, history: &History, at: SimTime, seen: &Observation<'_>) {
        // Clock skew suspends `strict` limits by design.
        if history.metadata.has_wrong_clocks {
            return;
        }
        match *seen {
            Observation::Responded { incarnation, allowed: true, charges, .. } => {
                let region = history.incarnations[incarnation].region;
                for charge in charges {
                    self.denied.remove(&(region, charge.key, charge.cost));
                }
            }
            Observation::WrongfulDenial { incarnation, charges } => {
                for charge in charges.iter().filter(|charge| charge.key < history.metadata.followed)
                {
                    self.check_denial(
                        history,
                        at,
                        history.incarnations[incarnation].region,
                        charge,
                    );
                }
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
    use super::{super::testing::*, *};

    #[test]
    fn detects_prolonged_wrongful_denial() {
        let deny = |bench: &mut CheckerBench<Availability>, ms| {
            let charges = [Charge { key: 0, window_id: WINDOW_ID, cost: 3 }];
            bench.observe_at(
                AT + Micros::from_millis(ms),
                Observation::WrongfulDenial { incarnation: 0, charges: &charges },
            );
        };
        let mut bench = CheckerBench::new(history(), Availability::default());
        (0..12).for_each(|n| deny(&mut bench, n * 400));
        bench.admit(0, 3);
        (12..25).for_each(|n| deny(&mut bench, n * 400));
        assert_eq!(bench.checker.violations().count, 0, "one passed meanwhile");
        deny(&mut bench, 10_000);
        assert_eq!(bench.checker.violations().count, 1);
        deny(&mut bench, 20_000);
        assert_eq!(bench.checker.violations().count, 1, "nobody asked for long");
    }
}
