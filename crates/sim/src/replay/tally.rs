//! Counts the requests and denials of a replay, by policy and caller.

use std::{borrow::Cow, cmp::Reverse, collections::BTreeMap};

use jiff::Timestamp;
use tidegate_core::{
    check::{Decision, PlanError},
    ids::Caller,
    policy::{Algorithm, Attributes, IPV6_PREFIX, KeyPrefix, Policy, PolicySet, counted_address},
};

use super::{CallerDenials, PolicyDenials, ReplaySummary, SECRET};

#[derive(Default)]
pub(super) struct Tally {
    requests: u64,
    denied: u64,
    /// How many checks a node would reject as invalid, and the first reason.
    rejected: Option<(u64, PlanError)>,
    policies: BTreeMap<Box<str>, BTreeMap<Caller, CallerTally>>,
}

#[derive(Default)]
struct CallerTally {
    requests: u64,
    denied: u64,
    /// The caller's name, and the time.
    first_denial: Option<(String, u64)>,
}

impl Tally {
    pub(super) fn count(
        &mut self,
        policies: &PolicySet,
        at: u64,
        attributes: &Attributes<'_>,
        result: Result<Decision, PlanError>,
    ) {
        let decision = result.unwrap_or_else(|error| {
            self.rejected.get_or_insert((0, error)).0 += 1;
            Decision::unlimited()
        });
        self.requests += 1;
        self.denied += u64::from(!decision.allowed || decision.shadow);

        for policy in policies.matching(attributes) {
            let callers = self.policies.entry(policy.name.clone()).or_default();
            let caller = callers.entry(policy.caller(&SECRET, attributes)).or_default();
            caller.requests += 1;

            let mut verdicts = decision.limits.iter().chain(&decision.hidden);
            if verdicts.any(|verdict| !verdict.allowed && verdict.policy.name == policy.name) {
                caller.denied += 1;
                caller.first_denial.get_or_insert_with(|| (caller_name(policy, attributes), at));
            }
        }
    }

    pub(super) fn summary(
        mut self,
        policies: &PolicySet,
        (first, last): (u64, u64),
        top: usize,
    ) -> ReplaySummary {
        let (requests, denied) = (self.requests, self.denied);
        let mut summary = ReplaySummary {
            requests,
            denied,
            first: time(first),
            last: time(last),
            ..ReplaySummary::default()
        };
        if let Some((count, error)) = self.rejected {
            summary.warnings.push(format!(
                "a node would reject the checks of {count} requests as invalid: {error}"
            ));
        }

        for policy in &policies.policies {
            let name = policy.name.to_string();
            let Some(callers) = self.policies.remove(&policy.name) else {
                summary.never_matched.push(name);
                continue;
            };
            summary.warnings.extend(untested_limits(policy));

            let mut row = PolicyDenials {
                policy: name.clone(),
                callers: callers.len(),
                ..PolicyDenials::default()
            };
            for CallerTally { requests, denied, first_denial } in callers.into_values() {
                row.requests += requests;
                row.denied += denied;
                if let Some((caller, at)) = first_denial {
                    row.denied_callers += 1;
                    summary.callers.push(CallerDenials {
                        caller,
                        policy: name.clone(),
                        requests,
                        denied,
                        first_denied: time(at),
                    });
                }
            }
            summary.policies.push(row);
        }

        summary.callers.sort_by_cached_key(|row| (Reverse(row.denied), row.caller.clone()));
        summary.callers.truncate(top);
        summary
    }
}

/// Warns of each limit that a log cannot test.
fn untested_limits(policy: &Policy) -> impl Iterator<Item = String> {
    let untested = policy
        .limits
        .iter()
        .filter(|limit| limit.algorithm == Algorithm::Concurrency || limit.unit.is_some());
    untested.map(|limit| {
        format!(
            "limit \"{}/{}\" is not tested: a log has neither durations nor costs",
            policy.name, limit.name
        )
    })
}

fn caller_name(policy: &Policy, attributes: &Attributes<'_>) -> String {
    let KeyPrefix { ipv4, ipv6 } = policy.key_prefix;
    let part = |(name, value): (&str, Cow<'_, str>)| {
        let network =
            counted_address(&value, ipv4, ipv6.unwrap_or(IPV6_PREFIX)).filter(|_| name == "ip");
        format!("{name}={}", network.map_or(value, Cow::Owned))
    };
    let parts: Vec<_> = policy.identity(attributes).into_iter().map(part).collect();
    if parts.is_empty() { "everyone".into() } else { parts.join(" ") }
}

fn time(micros: u64) -> String {
    let time = i64::try_from(micros).ok().and_then(|it| Timestamp::from_microsecond(it).ok());
    time.unwrap_or(Timestamp::MAX).to_string()
}
