//! Sizes the page's traffic: the limit that it tests, the cost of a request, and how many each caller sends.

use std::collections::BTreeMap;

use serde::Serialize;
use tidegate_core::policy::{Limit, Policy, Scope};

use crate::{chaos::traffic::callers::Counter, workload::MAX_COST};

/// Long enough for a per-minute limit to run in real time.
pub(super) const DURATION_S: u32 = 60;
/// Larger quotas are used up by costlier requests, as far as those fit.
const REQUESTS_PER_QUOTA: f64 = 100.0;
/// The corresponding number for the whole run, which matters for short windows. It also bounds an honest caller.
const REQUESTS_PER_RUN: f64 = 1_200.0;
/// Bounds the heavy caller, and with it the time that a run takes.
const MAX_REQUESTS: f64 = 20_000.0;
/// A request costs at most this fraction of what a limit admits at once, so that a region's share holds several.
const REQUESTS_PER_BURST: u64 = 20;
/// The same, if limits in other units admit too few requests to use up the quota otherwise.
const MIN_REQUESTS_PER_BURST: u64 = 4;
/// An honest caller's demand, as a share of the quota. It exceeds one region's share, so `strict` must move quota.
const MAX_HONEST_DEMAND: f64 = 0.7;

/// The size of the traffic. Numbers of requests are means for the whole run.
#[derive(Debug, Serialize)]
pub(super) struct Scale {
    /// The limit that the heavy caller's demand refers to, as `policy/limit`.
    pub limit: String,
    /// Whether that limit counts in each region separately.
    pub is_regional: bool,
    /// Whether it is a bucket, whose allowance is its burst and its refills during the run.
    pub is_bucket: bool,
    /// The heavy caller's demand, as a multiple of that limit. It is lower than asked for if the run would be too long.
    pub demand: f64,
    /// The cost of a request by unit. The plain cost has an empty name.
    pub costs: BTreeMap<String, u64>,
    pub heavy_requests: f64,
    pub honest_requests: f64,
    /// The seconds that the run stands for, if it spends the quota of a longer window. Faults and replication delays
    /// then take far more of that window than they would at a steady pace.
    pub span_s: Option<f64>,
}

impl Scale {
    /// Scales to a caller with these counters who sends to this many `regions`. `None` if none is the `policy`'s.
    pub(super) fn new(
        counters: &[Counter<'_>],
        policy: &Policy,
        regions: usize,
        demand: f64,
    ) -> Option<Self> {
        let allowance = |limit: &Limit| {
            budget(limit) * if limit.scope == Scope::Region { regions as f64 } else { 1.0 }
        };
        let own: Vec<_> =
            counters.iter().copied().filter(|it| it.policy.name == policy.name).collect();
        let limit = target(&own, allowance)?.limit;
        let limits = || counters.iter().map(|counter| counter.limit);
        let cost = cost(limit, limits(), allowance);
        let cost_in = |other: &Limit| if other.unit == limit.unit { cost } else { 1 };

        let requests_per_quota = (allowance(limit) / cost as f64).max(1.0);
        let sent = demand.min(MAX_REQUESTS / requests_per_quota);
        let honest = limits().map(|limit| honest_requests(limit, cost_in(limit)));
        let spent = budget(limit) * (sent / demand) / limit.quota.max(1) as f64;
        let span_s = spent.min(1.0) * window_s(limit);

        let unit_of = |limit: &Limit| limit.unit.as_deref().unwrap_or_default().to_owned();
        Some(Self {
            limit: format!("{}/{}", policy.name, limit.name),
            is_regional: limit.scope == Scope::Region,
            is_bucket: limit.bucket().is_some(),
            demand: sent,
            costs: limits().map(|limit| (unit_of(limit), cost_in(limit))).collect(),
            heavy_requests: sent * requests_per_quota,
            honest_requests: honest.fold(REQUESTS_PER_RUN, f64::min),
            span_s: (span_s >= 1.5 * f64::from(DURATION_S)).then_some(span_s),
        })
    }
}

/// The limit to test. Only the tightest in each unit can be reached. Of those, a global one is what faults affect, and
/// one with a unit can be reached before the others, through its cost.
fn target<'a>(counters: &[Counter<'a>], allowance: impl Fn(&Limit) -> f64) -> Option<Counter<'a>> {
    let is_tightest = |one: &&Counter<'a>| {
        let mut rivals = counters.iter().filter(|it| it.limit.unit == one.limit.unit);
        rivals.all(|rival| allowance(rival.limit) >= allowance(one.limit))
    };
    let candidates = counters.iter().filter(is_tightest);
    candidates.min_by_key(|it| (it.limit.scope == Scope::Region, it.limit.unit.is_none())).copied()
}

/// The cost of a request in the unit of `target`. In other units it is 1.
fn cost<'a>(
    target: &Limit,
    limits: impl Iterator<Item = &'a Limit>,
    allowance: impl Fn(&Limit) -> f64,
) -> u64 {
    let (same_unit, others): (Vec<_>, Vec<_>) = limits.partition(|it| it.unit == target.unit);
    let burst = same_unit.into_iter().map(Limit::capacity).min().unwrap_or(0);
    let spread_over = |requests: f64| (allowance(target) / requests) as u64;

    let usual = spread_over((REQUESTS_PER_QUOTA * windows(target)).min(REQUESTS_PER_RUN));
    // The other limits must let twice the quota through, or they would hide any excess.
    let needed =
        spread_over(others.into_iter().map(&allowance).fold(f64::INFINITY, f64::min) / 2.0);
    let cost =
        usual.min(burst / REQUESTS_PER_BURST).max(needed.min(burst / MIN_REQUESTS_PER_BURST));
    cost.clamp(1, if target.unit.is_some() { u32::MAX.into() } else { MAX_COST })
}

/// How many requests a caller in one region can send at random times without exceeding a limit.
fn honest_requests(limit: &Limit, cost: u64) -> f64 {
    let at_once = (limit.capacity() as f64 / cost as f64).max(1.0);
    // Leave a margin for their variance, and a wider one if every short window is another chance to exceed the quota.
    let deviations = if windows(limit) > 1.0 { 6.0 } else { 3.0 };
    let share = at_once / (at_once + deviations * libm::sqrt(at_once));
    share.min(MAX_HONEST_DEMAND) * (budget(limit) / cost as f64).max(1.0)
}

fn window_s(limit: &Limit) -> f64 {
    limit.window.nominal_length().0 as f64 / 1e6
}

/// The number of a limit's windows in a run, but at least one.
fn windows(limit: &Limit) -> f64 {
    (f64::from(DURATION_S) / window_s(limit)).max(1.0)
}

/// Roughly the units that one counter of a limit admits during a run.
fn budget(limit: &Limit) -> f64 {
    let refills = if limit.bucket().is_some() {
        f64::from(DURATION_S) / window_s(limit)
    } else {
        windows(limit) - 1.0
    };
    limit.capacity() as f64 + limit.quota as f64 * refills
}

#[cfg(test)]
mod tests {
    use tidegate_core::policy::PolicySet;

    use super::*;
    use crate::chaos::traffic::callers::Caller;

    const MONTH: &str = "{ name = 'month', quota = 1_000_000, window = 'month' }";

    /// The traffic of a caller who is to send twice its quota to three regions.
    fn scale(limits: &str) -> Scale {
        let text = format!("[[policy]]\nname = 'api'\nkey = ['user']\nlimit = [{limits}]\n");
        let policies = PolicySet::parse(&text).expect("valid limits");
        let caller = Caller::new(&policies, &policies.policies[0], None, "heavy", 1);
        Scale::new(&caller.expect("no conditions").counters(), &policies.policies[0], 3, 2.0)
            .expect("a limit")
    }

    /// The units that the heavy caller asks for.
    fn sent(scale: &Scale, unit: &str) -> u64 {
        (scale.heavy_requests * scale.costs[unit] as f64).round() as u64
    }

    #[test]
    fn heavy_caller_sends_its_demand_under_every_algorithm_and_scope() {
        for (algorithm, in_a_minute) in [
            ("algorithm = 'fixed-window'", 1_200),
            ("algorithm = 'sliding-window'", 1_200),
            ("algorithm = 'sliding-log'", 1_200),
            ("algorithm = 'concurrency'", 1_200),
            ("algorithm = 'token-bucket', burst = 10", 1_210),
            ("algorithm = 'leaky-bucket', burst = 10", 1_210),
        ] {
            for (scope, counters) in [("global", 1), ("region", 3)] {
                // These two cannot be global.
                if scope == "global"
                    && ["concurrency", "log"].iter().any(|it| algorithm.contains(it))
                {
                    continue;
                }
                let limit = format!("name = 'a', quota = 200, window = '10s', scope = '{scope}'");
                let scale = scale(&format!("{{ {limit}, {algorithm} }}"));
                assert_eq!(sent(&scale, ""), 2 * counters * in_a_minute, "{algorithm}, {scope}");
            }
        }
    }

    #[test]
    fn a_capped_cost_is_made_up_for_by_more_requests() {
        let hourly = scale(
            "{ name = 'second', quota = 20, window = '1s' }, { name = 'hour', quota = 1_000, window = '1h', scope = 'global' }",
        );
        assert_eq!((&*hourly.limit, hourly.costs[""], sent(&hourly, "")), ("api/hour", 1, 2_000));

        let large = scale(&MONTH.replace("1_000_000", "200_000_000"));
        assert_eq!((large.costs[""], sent(&large, "")), (MAX_COST, 400_000_000));
    }

    #[test]
    fn a_demand_that_takes_too_many_requests_is_reported_as_lower() {
        let huge = scale(&MONTH.replace("1_000_000", "200_000_000_000"));
        assert_eq!(sent(&huge, ""), 20_000_000_000);
        assert!((huge.demand - 0.1).abs() < 1e-9, "{}", huge.demand);
    }

    #[test]
    fn a_budget_runs_out_before_the_limits_on_requests() {
        let scale = scale(
            "{ name = 'parallel', algorithm = 'concurrency', quota = 4, window = '10m' }, \
             { name = 'budget', unit = 'tokens', quota = 600_000, window = 'month' }",
        );
        assert_eq!(scale.limit, "api/budget");
        assert_eq!((sent(&scale, ""), sent(&scale, "tokens")), (12, 1_200_000));
    }

    #[test]
    fn only_a_long_window_that_sets_the_scale_is_compressed() {
        let second = "{ name = 'second', quota = 10, window = '1s' }";
        assert_eq!(scale("{ name = 'minute', quota = 100, window = '1m' }").span_s, None);
        assert_eq!(scale("{ name = 'day', quota = 1_000, window = '24h' }").span_s, Some(86_400.0));
        assert_eq!(scale(&format!("{second}, {MONTH}")).span_s, None);
    }
}
