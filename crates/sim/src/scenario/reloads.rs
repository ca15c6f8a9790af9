//! Quota changes during a run, rolled out one node at a time.

use std::sync::Arc;

use tidegate_core::{
    policy::{Policy, PolicySet},
    time::Micros,
};

use crate::queue::SimTime;

/// A rolling policy reload.
#[derive(Debug, Clone)]
pub struct Reload {
    /// When the first node reloads.
    pub at: SimTime,
    /// How much later the last node reloads.
    pub over: Micros,
    /// The new policies; only quotas differ.
    pub policies: PolicySet,
}

impl Reload {
    /// Returns when `node` reloads, in a cluster of `nodes`.
    fn reaches(&self, node: usize, nodes: usize) -> SimTime {
        let steps = nodes.saturating_sub(1).max(1) as u64;
        self.at + Micros(self.over.0 * node as u64 / steps)
    }

    /// Returns the policies that a node has reloaded by `now`, if any.
    pub fn of(reloads: &[Self], node: usize, nodes: usize, now: SimTime) -> Option<&PolicySet> {
        let read = reloads.iter().rev().find(|reload| reload.reaches(node, nodes) <= now);
        read.map(|reload| &reload.policies)
    }
}

/// Whether two policy sets differ only in quotas. Any other change would alter the identity of a limit or caller.
pub(super) fn differ_in_quotas(a: &PolicySet, b: &PolicySet) -> bool {
    let alike = |a: &Arc<Policy>, b: &Arc<Policy>| {
        let ids = |policy: &Policy| policy.limits.iter().map(|limit| limit.id).collect::<Vec<_>>();
        let same_requests = a.name == b.name && a.matches == b.matches && a.key == b.key;
        let same_decisions = a.shadow == b.shadow && a.on_store_failure == b.on_store_failure;
        let modes = |policy: &Policy| {
            let limits = policy.limits.iter();
            limits
                .map(|limit| (limit.consistency, limit.unit.clone(), limit.ban))
                .collect::<Vec<_>>()
        };
        same_requests && same_decisions && ids(a) == ids(b) && modes(a) == modes(b)
    };
    a.policies.len() == b.policies.len()
        && a.policies.iter().zip(&b.policies).all(|(a, b)| alike(a, b))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policies(lines: &str) -> PolicySet {
        let text = format!(
            "[[policy]]\nname = \"a\"\nkey = [\"k\"]\n[[policy.limit]]\nname = \"l\"\nalgorithm = \"fixed-window\"\nscope = \"global\"\nconsistency = \"strict\"\n{lines}"
        );
        PolicySet::parse(&text).expect("policies")
    }

    #[test]
    fn only_quotas_may_differ() {
        let first = policies("quota = 10\nwindow = \"1s\"");
        assert!(differ_in_quotas(&first, &policies("quota = 7\nwindow = \"1s\"")));
        assert!(!differ_in_quotas(&first, &policies("quota = 10\nwindow = \"2s\"")));
        assert!(!differ_in_quotas(&first, &PolicySet::default()));
    }

    #[test]
    fn nodes_reload_in_sequence() {
        let policies = policies("quota = 7\nwindow = \"1s\"");
        let reloads = [Reload { at: SimTime(100), over: Micros(40), policies }];
        let has = |node, now| Reload::of(&reloads, node, 3, SimTime(now)).is_some();
        assert_eq!([has(0, 99), has(0, 100), has(1, 119), has(1, 120)], [false, true, false, true]);
        assert_eq!([has(2, 139), has(2, 140)], [false, true]);
    }
}
