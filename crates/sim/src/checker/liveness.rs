//! Liveness: the cluster fully recovers soon after the last fault ends.
//!
//! Every request gets the store's decision, every node and link is up, and the counts that existed when the fault ended
//! have reached every store that needs them. The checker measures how long this takes and reports anything still
//! failing at the deadline. Equal totals require quiescence, so the convergence checker covers them.

use tidegate_core::{
    store::Counts,
    time::{Micros, WindowId},
};

use super::{Checker, History, Observation, Violations, WindowHistory};
use crate::queue::SimTime;

/// A count that some store had when the last fault ended, and another one still lacks.
#[derive(Debug, Clone, Copy)]
pub(super) struct UndeliveredCount {
    key: usize,
    window_id: WindowId,
    /// The index into the window's entries.
    entry: usize,
    counts: Counts,
}

/// Checks that everything is normal again soon after the last fault.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    healed: bool,
    /// Counts that have not reached every store yet.
    backlog: Vec<UndeliveredCount>,
    /// When something was last wrong.
    last_bad: Option<SimTime>,
    /// Whether the backlog and nodes have been checked at the recovery deadline.
    judged: bool,
    violations: Violations,
}

impl Liveness {
    /// Returns the time from the end of the last fault to full recovery.
    pub(crate) fn normal_after(&self, history: &History) -> Option<Micros> {
        let normal = history.metadata.faulty && self.healed && self.backlog.is_empty();
        let last = self.last_bad.unwrap_or(history.metadata.healed);
        normal.then(|| last.since(history.metadata.healed))
    }

    /// Records that something is wrong.
    fn bad(&mut self, history: &History, at: SimTime, what: &str) {
        if !self.healed {
            return;
        }
        self.last_bad = Some(at);
        if at > history.metadata.recovered() {
            let after = at.since(history.metadata.healed).as_millis();
            self.violations.record(at, format_args!("{after} ms after the last fault {what}"));
        }
    }

    fn remember(&mut self, history: &History) {
        self.backlog.extend(history.windows().flat_map(|window| newest_counts(history, window)));
    }

    /// Removes counts that have reached every store that needs them.
    fn drop_delivered(&mut self, history: &History, at: SimTime) {
        let before = self.backlog.len();
        self.backlog.retain(|item| find_uninformed(history, at, item).is_some());
        if self.backlog.len() < before {
            self.last_bad = self.last_bad.max(Some(at));
        }
    }
}

/// The highest count that any store has of each of a window's entries.
pub(super) fn newest_counts(
    history: &History,
    window: &WindowHistory,
) -> impl Iterator<Item = UndeliveredCount> {
    let WindowHistory { key, window_id, .. } = *window;
    window.entries.iter().enumerate().map(move |(entry, known)| {
        let copies = history.stores_of(key).map(|region| known.stored[region]);
        let counts = copies.fold(Counts::default(), Counts::max);
        UndeliveredCount { key, window_id, entry, counts }
    })
}

/// Finds a store that must have a count and lacks it.
pub(super) fn find_uninformed(
    history: &History,
    at: SimTime,
    item: &UndeliveredCount,
) -> Option<usize> {
    let window = history
        .window(item.key, item.window_id)
        .filter(|window| history.must_converge(window, at))?;
    let entry = &window.entries[item.entry];
    history
        .stores_of(item.key)
        .find(|region| entry.stored[*region].max(item.counts) != entry.stored[*region])
        .filter(|_| !history.may_hold_back(window, entry.id.region, at))
}

impl Checker for Liveness {
    fn observe(&mut self, history: &History, at: SimTime, seen: &Observation<'_>) {
        match *seen {
            Observation::Healed => {
                self.healed = true;
                self.remember(history);
                self.drop_delivered(history, at);
                self.last_bad = None;
            }
            Observation::Responded { store: None, .. } if history.metadata.stores_fit_all_keys => {
                self.bad(history, at, "a request was decided without the store");
            }
            Observation::Unanswered { region } => {
                self.bad(history, at, &format!("region {region} has no running node"));
            }
            Observation::Sampled { unfit } if self.healed => {
                self.drop_delivered(history, at);
                if unfit > 0 {
                    self.last_bad = Some(at);
                }
                if at <= history.metadata.recovered() || self.judged {
                    return;
                }
                self.judged = true;
                if unfit > 0 {
                    self.bad(history, at, &format!("{unfit} nodes or links are down"));
                }
                for item in std::mem::take(&mut self.backlog) {
                    let Some(region) = find_uninformed(history, at, &item) else { continue };
                    let of = history.keys[item.key].show(item.window_id);
                    let counts = item.counts;
                    let what = format!("{of}: store {region} has not received {counts:?}");
                    self.bad(history, at, &what);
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

    /// The last fault ends at 2.5 s; by 2.9 s everything must be normal.
    fn bench() -> CheckerBench<Liveness> {
        let mut history = history();
        history.metadata.faulty = true;
        history.metadata.healed = AT;
        history.metadata.recover_within = Micros::from_millis(400);
        CheckerBench::new(history, Liveness::default())
    }

    fn ms(after: u64) -> SimTime {
        AT + Micros::from_millis(after)
    }

    fn sample(bench: &mut CheckerBench<Liveness>, after: u64, unfit: usize) {
        bench.observe_at(ms(after), Observation::Sampled { unfit });
    }

    fn respond(bench: &mut CheckerBench<Liveness>, after: u64, store: Option<bool>) {
        let seen = Observation::Responded {
            incarnation: 0,
            store,
            is_named: false,
            allowed: false,
            charges: &[],
        };
        bench.observe_at(ms(after), seen);
    }

    #[test]
    fn recovery_time_ends_at_last_anomaly() {
        let mut bench = bench();
        bench.admit(0, 3);
        respond(&mut bench, 0, None);
        bench.observe(Observation::Healed);
        respond(&mut bench, 100, None);
        sample(&mut bench, 150, 1);
        respond(&mut bench, 160, Some(true));
        bench.store(ms(170), 1, [3, 0]);
        sample(&mut bench, 200, 0);
        sample(&mut bench, 500, 0);
        assert_eq!(bench.checker.normal_after(&bench.history), Some(Micros::from_millis(200)));
        assert_eq!(bench.finish(), 0);
    }

    #[test]
    fn detects_degraded_decision_after_deadline() {
        let mut bench = bench();
        bench.observe(Observation::Healed);
        respond(&mut bench, 401, None);
        assert_eq!(bench.finish(), 1);
    }

    #[test]
    fn detects_missing_response() {
        let mut bench = bench();
        bench.observe(Observation::Healed);
        bench.observe_at(ms(500), Observation::Unanswered { region: 1 });
        assert_eq!(bench.finish(), 1);
    }

    #[test]
    fn detects_node_or_link_that_stays_down() {
        let mut bench = bench();
        bench.observe(Observation::Healed);
        sample(&mut bench, 450, 2);
        sample(&mut bench, 460, 2);
        assert_eq!(bench.finish(), 1, "once is enough");
    }

    #[test]
    fn detects_undelivered_counts() {
        let mut bench = bench();
        bench.admit(0, 3);
        bench.store(AT, 1, [2, 0]);
        bench.observe(Observation::Healed);
        sample(&mut bench, 450, 0);
        assert_eq!(bench.finish(), 1);
    }

    #[test]
    fn ignores_counts_of_region_without_nodes() {
        let mut bench = bench();
        bench.admit(0, 3);
        bench.observe(Observation::Stopped { incarnation: 0 });
        bench.observe(Observation::Healed);
        sample(&mut bench, 450, 0);
        assert_eq!(bench.finish(), 0);
    }

    #[test]
    fn no_recovery_time_without_fault() {
        let mut bench = bench();
        bench.history.metadata.faulty = false;
        bench.observe(Observation::Healed);
        sample(&mut bench, 450, 0);
        assert_eq!(bench.checker.normal_after(&bench.history), None);
    }
}
