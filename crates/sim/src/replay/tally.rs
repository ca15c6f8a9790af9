//! Counts the requests, denials and demand of a replay, by policy and caller.

use std::{cmp::Reverse, collections::BTreeMap};

use hashbrown::HashMap;
use jiff::Timestamp;
use tidegate_core::{
    check::{Decision, LimitVerdict, PlanError, Reason},
    ids::Caller,
    policy::{Adjustment, Attributes, MatchBudget, Policy, PolicySet},
};

use super::{
    CallerDenials, LimitUsage, PolicyDenials, ReplaySummary, coverage::is_countable,
    demand::Demand, log::Request, names::CallerNames, node::SECRET,
};

pub(super) struct Tally<'a> {
    policies: &'a PolicySet,
    names: CallerNames,
    requests: u64,
    denied: u64,
    unknown_keys: u64,
    /// How many checks a node would reject as invalid, and the first reason.
    rejected: Option<(u64, PlanError)>,
    /// By the policy's name.
    callers: HashMap<&'a str, HashMap<Caller, CallerTally<'a>>>,
}

#[derive(Default)]
struct CallerTally<'a> {
    requests: u64,
    denied: u64,
    /// The caller's name, and the time.
    first_denial: Option<(String, u64)>,
    limits: Vec<LimitTally<'a>>,
}

/// A caller's requests under one limit, while it was in one tier.
#[derive(Default)]
struct LimitTally<'a> {
    group: Group<'a>,
    demand: Demand,
    is_denied: bool,
    has_overage: bool,
}

/// The callers in one row of the summary.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Group<'a> {
    /// The limit's index.
    index: usize,
    tier: Option<&'a str>,
    /// Whether an override or the directory gives them another quota than the tier's.
    has_own_quota: bool,
}

impl<'a> Tally<'a> {
    pub(super) fn new(policies: &'a PolicySet, names: CallerNames) -> Self {
        let callers = HashMap::new();
        Self { policies, names, requests: 0, denied: 0, unknown_keys: 0, rejected: None, callers }
    }

    pub(super) fn count(
        &mut self,
        request: &Request,
        attributes: &Attributes<'_>,
        result: Result<Decision, PlanError>,
    ) {
        self.requests += 1;
        let decision = match result {
            Ok(decision) => decision,
            Err(error) => {
                self.rejected.get_or_insert((0, error)).0 += 1;
                return;
            }
        };
        self.denied += u64::from(!decision.allowed || decision.shadow);
        if decision.reason == Some(Reason::UnknownKey) {
            self.unknown_keys += 1;
            return;
        }

        let policies = self.policies.candidates(attributes).map(|at| &self.policies.policies[at]);
        for policy in policies.filter(|policy| policy.applies_to(attributes)) {
            let callers = self.callers.entry(&policy.name).or_default();
            let caller = callers.entry(policy.caller(&SECRET, attributes)).or_default();
            if caller.count(policy, request, attributes, &decision) {
                caller
                    .first_denial
                    .get_or_insert_with(|| (self.names.of(policy, attributes), request.at));
            }
        }
    }

    /// `first` and `last` are the times of the log.
    pub(super) fn summary(mut self, (first, last): (u64, u64), top: usize) -> ReplaySummary {
        let Self { requests, denied, unknown_keys, .. } = self;
        let mut summary = ReplaySummary {
            requests,
            denied,
            unknown_keys,
            first: time(first),
            last: time(last),
            ..ReplaySummary::default()
        };
        if let Some((count, error)) = self.rejected {
            summary.warnings.push(format!(
                "a node would reject the checks of {count} requests as invalid: {error}"
            ));
        }

        for policy in &self.policies.policies {
            let name = policy.name.to_string();
            let Some(callers) = self.callers.remove(&*policy.name) else {
                summary.never_matched.push(name);
                continue;
            };
            summary.usage.extend(usage(policy, callers.values(), last - first));

            let mut row = PolicyDenials {
                policy: name.clone(),
                callers: callers.len(),
                ..PolicyDenials::default()
            };
            for CallerTally { requests, denied, first_denial, .. } in callers.into_values() {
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

impl<'a> CallerTally<'a> {
    /// Adds a request, and returns whether the policy has denied it.
    fn count(
        &mut self,
        policy: &'a Policy,
        request: &Request,
        attributes: &Attributes<'_>,
        decision: &Decision,
    ) -> bool {
        let verdicts = decision.limits.iter().chain(&decision.hidden);
        let mut verdicts = verdicts.filter(|verdict| verdict.policy.name == policy.name);
        let tier = policy.applied_tier(attributes).map(|tier| &*tier.name);
        let cost = policy.cost_factor(attributes, &mut MatchBudget::unlimited());

        for (index, limit) in policy.limits.iter().enumerate().filter(|(_, it)| is_countable(it)) {
            let of_limit =
                |it: &&LimitVerdict| it.limit().name == limit.name && !it.policy.is_ban();
            let verdict = verdicts.clone().find(of_limit);
            let quota =
                verdict.map(LimitVerdict::limit).filter(|it| !it.is_unlimited()).map(|it| it.quota);
            let group =
                Group { index, tier, has_own_quota: quota != quota_of(policy, index, tier) };
            let at = self.limits.iter().position(|it| it.group == group).unwrap_or_else(|| {
                self.limits.reserve_exact(1);
                self.limits.push(LimitTally { group, ..LimitTally::default() });
                self.limits.len() - 1
            });
            let own = &mut self.limits[at];
            own.is_denied |= verdict.is_some_and(|it| !it.allowed);
            own.has_overage |=
                verdict.is_some_and(|it| it.limit().allows_overage() && it.used > it.limit().quota);

            let window = limit.window.at_anchor(policy.anchor_of(limit, attributes));
            own.demand.add(limit.algorithm, window, request.at, cost.into());
            let is_free = |status| limit.free_statuses.iter().any(|free| free.matches(status));
            if request.status.is_some_and(is_free) {
                own.demand.refund(cost.into());
            }
        }

        let is_denied = verdicts.any(|verdict| !verdict.allowed);
        self.requests += 1;
        self.denied += u64::from(is_denied);
        is_denied
    }
}

/// One row for each of a policy's limits and tiers that has callers. `span` is the log's length in microseconds.
fn usage<'a>(
    policy: &Policy,
    callers: impl Iterator<Item = &'a CallerTally<'a>>,
    span: u64,
) -> impl Iterator<Item = LimitUsage> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for tally in callers.flat_map(|caller| &caller.limits) {
        groups.entry(tally.group).or_default().push(tally);
    }

    groups.into_iter().map(move |(Group { index, tier, has_own_quota }, callers)| {
        let mut peaks: Vec<_> = callers.iter().map(|it| it.demand.peak).collect();
        peaks.sort_unstable();
        let percentile = |rank: usize| peaks[(peaks.len() * rank).div_ceil(100) - 1];
        let limit = &policy.limits[index];
        LimitUsage {
            policy: policy.name.to_string(),
            limit: limit.name.to_string(),
            tier: tier.map(String::from),
            quota: quota_of(policy, index, tier),
            has_own_quota,
            callers: peaks.len(),
            median: percentile(50),
            p99: percentile(99),
            max: percentile(100),
            denied_callers: callers.iter().filter(|it| it.is_denied).count(),
            overage_callers: callers.iter().filter(|it| it.has_overage).count(),
            is_partial: span < limit.window.nominal_length().0,
        }
    })
}

/// A limit's quota in a tier, or `None` if that is unlimited.
fn quota_of(policy: &Policy, index: usize, tier: Option<&str>) -> Option<u64> {
    let tier = policy.tiers.iter().find(|own| Some(&*own.name) == tier);
    match tier.and_then(|tier| tier.quotas.of(index)) {
        None => Some(policy.limits[index].quota),
        Some(Adjustment::Quota(at)) => Some(policy.limit(at as usize).quota),
        Some(Adjustment::Unlimited) => None,
    }
}

fn time(micros: u64) -> String {
    let time = i64::try_from(micros).ok().and_then(|it| Timestamp::from_microsecond(it).ok());
    time.unwrap_or(Timestamp::MAX).to_string()
}
