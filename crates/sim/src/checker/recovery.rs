//! Recovery from a store loss ends neither too early nor too late.
//!
//! - **Safety.** A store spends and gives nothing while it recovers. Before the deadline, recovery finishes only once
//!   the store has all acknowledged usage and transfers that survived in a connected node's cache or a peer's store.
//! - **Liveness.** `strict` serves again within 5 s once nothing else is wrong, and within 30 s of the loss even if
//!   other regions or their stores are unreachable.

use std::collections::BTreeSet;

use tidegate_core::time::{Micros, WindowId};

use super::{Checker, EntryId, History, Observation, Violations, WindowHistory};
use crate::{queue::SimTime, store::ServerChoice};

/// How long `strict` may stay unavailable in a healthy cluster.
const MAX_HEALTHY_RECOVERY: Micros = Micros::from_secs(5);
/// How long a recovery may take in any case.
const MAX_RECOVERY: Micros = Micros::from_secs(30);

/// A copy of a region's entry that another region's store held when the original was lost.
#[derive(Debug, Clone, Copy)]
struct RemoteCopy {
    key: usize,
    window_id: WindowId,
    id: EntryId,
    holder: usize,
    units: u64,
}

/// Checks the safety and liveness of recovery.
#[derive(Debug, Default)]
pub(crate) struct RecoveryChecker {
    copies: Vec<RemoteCopy>,
    /// Regions that have spent units since their last loss.
    resumed: BTreeSet<usize>,
    violations: Violations,
}

fn strict_windows(history: &History) -> impl Iterator<Item = &WindowHistory> {
    history.windows().filter(|window| history.keys[window.key].is_strict() && !window.has_lies)
}

impl RecoveryChecker {
    fn track_loss(&mut self, history: &History, region: usize) {
        self.resumed.remove(&region);
        self.copies.retain(|copy| copy.holder != region && copy.id.region != region);

        for window @ &WindowHistory { key, window_id, .. } in strict_windows(history) {
            for entry in window.entries.iter().filter(|entry| entry.id.region == region) {
                // A recovery that relies on caches alone cannot know of writes whose replies were lost.
                let acknowledged = entry.cached.iter().copied().max().unwrap_or(0);
                for holder in (0..history.regions).filter(|holder| *holder != region) {
                    let units = entry.stored[holder].used.min(acknowledged);
                    self.copies.push(RemoteCopy { key, window_id, id: entry.id, holder, units });
                }
            }
        }
    }

    fn check_caches(
        &mut self,
        history: &History,
        at: SimTime,
        region: usize,
        incarnations: &[usize],
    ) {
        for window in strict_windows(history).filter(|window| history.is_live(window, at)) {
            for entry in window.entries.iter().filter(|entry| entry.id.region == region) {
                let cached = incarnations
                    .iter()
                    .filter_map(|incarnation| entry.cached.get(*incarnation))
                    .max();
                let cached = cached.copied().unwrap_or(0);
                self.require(history, at, window, entry.id, cached, "a connected node");
            }
        }
    }

    fn check_peers(&mut self, history: &History, at: SimTime, region: usize, peers: &[usize]) {
        let copies: Vec<_> = self.copies.extract_if(.., |copy| copy.id.region == region).collect();
        for copy in copies.iter().filter(|copy| peers.contains(&copy.holder)) {
            if let Some(window) = history.window(copy.key, copy.window_id)
                && history.is_live(window, at)
            {
                self.require(history, at, window, copy.id, copy.units, "another region");
            }
        }
    }

    /// Reports a violation if an entry's home store recovered fewer than the `units` that `holder` has.
    fn require(
        &mut self,
        history: &History,
        at: SimTime,
        window: &WindowHistory,
        id: EntryId,
        units: u64,
        holder: &str,
    ) {
        let stored = window.entry(id).map_or(0, |entry| entry.stored[id.region].used);
        if stored < units {
            let window = history.keys[window.key].show(window.window_id);
            let message = format_args!(
                "{window}: recovery finished with {stored} units of {id}, but {holder} has {units}"
            );
            self.violations.record(at, message);
        }
    }

    fn check_denial(&mut self, history: &History, at: SimTime, region: usize, is_recovering: bool) {
        // A new cluster recovers like a wiped one.
        let since_loss = at.since(history.losses[region].last_loss.unwrap_or(SimTime(0)));
        // A node that reloads changed weights briefly denies for the same reason.
        let is_overdue =
            is_recovering && since_loss > MAX_RECOVERY && !self.resumed.contains(&region);

        if is_overdue || history.healthy_for(at) > MAX_HEALTHY_RECOVERY {
            let state = if is_recovering { "recovering" } else { "suspended" };
            self.violations.record(at, format_args!("region {region} is still {state}"));
        }
    }
}

impl Checker for RecoveryChecker {
    fn observe(&mut self, history: &History, at: SimTime, seen: &Observation<'_>) {
        // The deadline runs on the store's clock, and a wrong clock suspends `strict` for as long as it is wrong.
        if history.metadata.has_wrong_clocks {
            return;
        }
        match *seen {
            Observation::StoreLost { region } => self.track_loss(history, region),
            Observation::RecoveryFinished { region, incarnations, peers } => {
                if history.metadata.caches_all {
                    self.check_caches(history, at, region, incarnations);
                }
                self.check_peers(history, at, region, peers);
            }
            Observation::Stored {
                region,
                server: ServerChoice::Current,
                key,
                spent_in: Some(window_id),
                ..
            } if history.keys[key].is_strict() => {
                if history.losses[region].is_recovering(at) {
                    let window = history.keys[key].show(window_id);
                    let message =
                        format_args!("{window}: store {region} spent units while recovering");
                    self.violations.record(at, message);
                } else {
                    self.resumed.insert(region);
                }
            }
            Observation::StrictUnavailable { region, is_recovering } => {
                self.check_denial(history, at, region, is_recovering);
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

    /// Region 0 has lost 5 units. Its node has cached all of them, and region 1 has received 3.
    fn after_loss() -> CheckerBench<RecoveryChecker> {
        let mut bench = CheckerBench::new(strict_history(), RecoveryChecker::default());
        bench.admit(0, 5);
        bench.store(AT, 1, [3, 0]);
        bench.observe(Observation::StoreLost { region: 0 });
        bench
    }

    #[test]
    fn reports_a_recovery_that_leaves_surviving_writes_behind() {
        let violations = |restored, incarnations: &[usize], peers: &[usize]| {
            let mut bench = after_loss();
            bench.store(AT, 0, [restored, 0]);
            bench.observe(Observation::RecoveryFinished { region: 0, incarnations, peers });
            bench.finish()
        };
        assert_eq!(violations(5, &[0], &[1]), 0);
        assert_eq!(violations(4, &[0], &[1]), 1);
        assert_eq!(violations(3, &[], &[1]), 0);
        assert_eq!(violations(2, &[], &[1]), 1);
        assert_eq!(violations(0, &[], &[]), 0);
    }

    #[test]
    fn reports_spending_during_recovery() {
        let mut bench = after_loss();
        bench.admit(0, 1);
        assert_eq!(bench.finish(), 1);
    }

    #[test]
    fn reports_a_region_that_stays_closed() {
        for (partition_s, denied_s, violations) in [(0, 5, 0), (0, 6, 1), (60, 30, 0), (60, 31, 1)]
        {
            let mut bench = after_loss();
            bench.history.metadata.fault_periods.push((AT, AT + Micros::from_secs(partition_s)));
            let denial = Observation::StrictUnavailable { region: 0, is_recovering: true };
            bench.observe_at(AT + Micros::from_secs(denied_s), denial);
            assert_eq!(bench.finish(), violations);
        }
    }
}
