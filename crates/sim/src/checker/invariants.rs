//! Checks the engine's internal invariants.
//!
//! Debug builds panic on the first violation. Release builds count it and respond as if the store had failed, which no
//! other checker would notice.

use super::{Checker, History, Observation, Violations};
use crate::queue::SimTime;

/// Checks that no engine has counted a broken invariant.
#[derive(Debug, Default)]
pub(crate) struct Invariants {
    violations: Violations,
}

impl Checker for Invariants {
    fn observe(&mut self, history: &History, at: SimTime, seen: &Observation<'_>) {
        match *seen {
            Observation::InvariantBroken { incarnation, invariant, times } => {
                let node = history.incarnations[incarnation].node;
                for _ in 0..times {
                    self.violations
                        .record(at, format_args!("{invariant} was broken on node {node}"));
                }
            }
            Observation::Quarantined { incarnation, peer } => {
                let [node, peer] =
                    [incarnation, peer].map(|incarnation| history.incarnations[incarnation].node);
                let what =
                    format_args!("node {node} quarantined node {peer}, which sent no false counts");
                self.violations.record(at, what);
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
    use tidegate_core::invariants::Invariant;

    use super::{super::testing::*, *};

    #[test]
    fn counts_every_broken_invariant() {
        let mut bench = CheckerBench::new(history(), Invariants::default());
        bench.observe(Observation::InvariantBroken {
            incarnation: 1,
            invariant: Invariant::ALL[0],
            times: 3,
        });
        assert_eq!(bench.finish(), 3);
    }

    #[test]
    fn detects_quarantine_of_honest_peer() {
        let mut bench = CheckerBench::new(history(), Invariants::default());
        bench.observe(Observation::Quarantined { incarnation: 1, peer: 0 });
        assert_eq!(bench.finish(), 1);
    }

    #[test]
    fn clean_run_has_no_violations() {
        assert_eq!(CheckerBench::new(history(), Invariants::default()).finish(), 0);
    }
}
