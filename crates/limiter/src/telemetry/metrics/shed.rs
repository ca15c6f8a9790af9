//! Counts shed checks by policy and bottleneck.
//!
//! Policies are looked up by name, because Envoy's overrides and limits defined in a request have no registered ID.

use std::{collections::BTreeMap, mem};

use parking_lot::Mutex;
use tidegate_core::{check::Decision, policy::PolicySet};

use crate::telemetry::MetricsSample;

/// The component that limits throughput while checks are shed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bottleneck {
    Node,
    Redis,
}

/// Shed checks by policy name.
#[derive(Debug, Default)]
pub(crate) struct ShedChecks(Mutex<BTreeMap<String, ShedCounts>>);

#[derive(Debug, Default)]
struct ShedCounts {
    /// The bottleneck is known only at the end of the interval in which a check was shed.
    unattributed: u64,
    node: u64,
    redis: u64,
}

impl ShedChecks {
    /// Counts a shed check once for each policy that it matched.
    pub(super) fn record(&self, decision: &Decision) {
        let mut policies = self.0.lock();
        let mut previous = None;
        for verdict in &decision.limits {
            let (policy, _) = verdict.policy.without_credit(verdict.index);
            let name: &str = &policy.name;
            if previous.replace(name) != Some(name) {
                policies.entry(name.to_owned()).or_default().unattributed += 1;
            }
        }
    }

    /// Attributes the checks shed since the last call to `bottleneck`, and returns their number by policy.
    pub(crate) fn attribute(&self, bottleneck: Bottleneck) -> Vec<(String, u64)> {
        let mut policies = self.0.lock();
        let mut shed = Vec::new();
        for (name, counts) in policies.iter_mut().filter(|(_, counts)| counts.unattributed > 0) {
            let checks = mem::take(&mut counts.unattributed);
            match bottleneck {
                Bottleneck::Node => counts.node += checks,
                Bottleneck::Redis => counts.redis += checks,
            }
            shed.push((name.clone(), checks));
        }
        shed
    }

    /// Starts the series of new policies at zero, and deletes those of removed policies.
    pub(super) fn set_active_policies(&self, active: &PolicySet) {
        let mut policies = self.0.lock();
        let mut before = mem::take(&mut *policies);
        for policy in active.with_domains() {
            let counts = before.remove(&*policy.name).unwrap_or_default();
            policies.entry(policy.name.to_string()).or_insert(counts);
        }
    }

    pub(super) fn add_to(&self, out: &mut MetricsSample) {
        let policies = self.0.lock();
        let series = policies.iter().flat_map(|(name, counts)| {
            [
                ([("policy", name.as_str()), ("bottleneck", "node")], counts.node),
                ([("policy", name.as_str()), ("bottleneck", "redis")], counts.redis),
            ]
        });
        out.counters(
            "tidegate_shed_checks",
            "Checks shed because of overload, counted for each policy that they matched",
            series,
        );
    }
}
