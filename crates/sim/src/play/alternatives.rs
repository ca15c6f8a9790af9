//! The alternatives to Tidegate: a Lua script in one Redis, or in a separate Redis in each region.
//!
//! They get the benefit of every doubt. Their script is exact, their clients notice an outage without waiting for a
//! timeout, and they have no nodes that could crash. They see the same requests, and are measured by the same code.

use serde::{Deserialize, Serialize};
use tidegate_core::{policy::Policy, time::Window};

use crate::{
    central::CentralLimiter,
    checker::Charge,
    ledger::{AdmissionLedger, ResponseLatency, TooManyWindowsError},
    meter::MeterKind,
    outcomes::CallerOutcomes,
    page::{Figure, Measure},
    queue::SimTime,
    report::{LimitReport, RunReport},
    scenario::Scenario,
    simulation::limit_reports,
    subjects::Subjects,
    topology::NodeSelector,
    workload::{Arrival, ArrivalSource},
};

/// The region of the central Redis. The page's presets put no fault there.
const CENTRAL_REGION: usize = 0;

/// A way to enforce a global quota with Redis alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Alternative {
    /// Each region's Redis enforces the whole quota.
    WholeQuota,
    /// Each region's Redis enforces an even share of it.
    EvenShare,
    /// All regions call one Redis.
    Central,
}

/// The failure mode of an [`Alternative`] whose clients cannot reach their Redis.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum FailureMode {
    Open,
    Closed,
}

/// One row of the comparison, for the limits of one policy.
#[derive(Debug, Serialize)]
pub(super) struct Outcome {
    name: String,
    /// The usage above a quota, for the worst caller and window.
    pub over_admission: Figure,
    /// The share of honest callers' requests that a limit denied.
    pub wrongful_denials: Figure,
    /// The time that a completed check adds to a request, without processing time.
    p50_ms: f64,
    p99_ms: f64,
}

impl Outcome {
    fn new(name: &str, limits: &[LimitReport], policy: &Policy, latency: ResponseLatency) -> Self {
        let prefix = format!("{}/", policy.name);
        let own: Vec<_> = limits.iter().filter(|limit| limit.name.starts_with(&prefix)).collect();
        let figure = |measure: Measure| measure.figure(&own).expect("the policy has a limit");
        Self {
            name: name.into(),
            over_admission: figure(Measure::OverAdmission),
            wrongful_denials: figure(Measure::WrongfulDenials),
            p50_ms: latency.p50_ms,
            p99_ms: latency.p99_ms,
        }
    }

    /// Tidegate's row. A report omits the round trips to the node and from there to Redis, so this adds them.
    pub(super) fn of_run(
        name: &str,
        scenario: &Scenario,
        report: &RunReport,
        policy: &Policy,
    ) -> Self {
        let local_round_trip = scenario.topology.round_trips[0][0];
        let hops_ms = local_round_trip.times(2).0 as f64 / 1e3;
        let mut latency = report.latency;
        latency.p50_ms += hops_ms;
        latency.p99_ms += hops_ms;
        Self::new(name, &report.limits, policy, latency)
    }
}

/// A Redis with an exact rate limiting script.
struct Redis {
    /// The limits as this server knows them.
    limits: Subjects,
    counts: CentralLimiter,
    /// When it last lost its data.
    wiped_at: Option<SimTime>,
}

impl Alternative {
    pub(super) const ALL: [Self; 3] = [Self::WholeQuota, Self::EvenShare, Self::Central];

    const fn name(self) -> &'static str {
        match self {
            Self::WholeQuota => "A Redis per region, whole quota",
            Self::EvenShare => "A Redis per region, even share",
            Self::Central => "One central Redis",
        }
    }

    /// Decides the requests of a scenario, under its partitions and store faults.
    pub(super) fn run(
        self,
        scenario: &Scenario,
        policy: &Policy,
        failure_mode: FailureMode,
    ) -> Result<Outcome, TooManyWindowsError> {
        let Scenario { schedule, topology, .. } = scenario;
        let regions = topology.regions.len();
        let subjects = Subjects::new(&scenario.policies, &scenario.loads, regions);
        let mut servers: Vec<_> =
            (0..regions).map(|at| self.server(&subjects, at, regions)).collect();
        let mut ideal = CentralLimiter::for_scenario(&subjects, scenario);
        let mut ledger = AdmissionLedger::new(&subjects, regions, schedule)?;
        let mut outcomes = CallerOutcomes::new(&subjects, schedule);

        for (now, request) in arrivals(scenario, &subjects) {
            let time = schedule.cluster_time(now);
            let is_deserved = ideal.offer(&subjects, request, time, None, |_, _, _| {});
            outcomes.record_request(request.subject, now, is_deserved);

            let at = if self == Self::Central { CENTRAL_REGION } else { request.region };
            let server = &mut servers[at];
            let losses = scenario.faults.store_losses.iter();
            let wiped_at =
                losses.filter(|it| it.region == at && it.at <= now).map(|it| it.at).max();
            if wiped_at != server.wiped_at {
                server.wiped_at = wiped_at;
                server.counts = CentralLimiter::new(&subjects);
            }

            let mut charge = |key: usize, cost| {
                let counted = &subjects.keys[key];
                let charge = Charge { key, window_id: counted.window.id_at(time), cost };
                ledger.record_charge(counted, time, &charge, None);
            };
            if is_reachable(scenario, request.region, at, now) {
                let Redis { limits, counts, .. } = server;
                if counts.offer(limits, request, time, None, |key, _, cost| charge(key, cost)) {
                    outcomes.record_admission(request.subject, now);
                } else {
                    outcomes.record_denial(request.subject, counts.allowing(limits, request, time));
                }
                ledger.record_latency(topology.round_trips[request.region][at]);
            } else if failure_mode == FailureMode::Open {
                subjects.costs_of(request).for_each(|(key, cost)| charge(key, cost));
                outcomes.record_admission(request.subject, now);
            }
        }

        let limits = limit_reports(scenario, &subjects, &ledger, &ideal, &outcomes);
        Ok(Outcome::new(self.name(), &limits, policy, ledger.latency()))
    }

    fn server(self, subjects: &Subjects, region: usize, regions: usize) -> Redis {
        let mut limits = subjects.clone();
        if self == Self::EvenShare {
            // The first regions get the remainder, and no region is locked out.
            let share = |quota: u64| {
                let has_extra = (region as u64) < quota % regions as u64;
                (quota / regions as u64 + u64::from(has_extra)).max(quota.min(1))
            };
            for key in limits.keys.iter_mut().filter(|key| key.region.is_none()) {
                key.quota = share(key.quota);
                for meter in &mut key.meters {
                    // A bucket can refill at an exact fraction of its rate, however small its quota.
                    let slower = Window::new(meter.window.nominal_length().times(regions as u64));
                    match slower.filter(|_| meter.kind == MeterKind::Bucket) {
                        Some(window) => meter.window = window,
                        None => meter.quota = share(meter.quota),
                    }
                    meter.capacity = share(meter.capacity);
                }
            }
        }
        Redis { counts: CentralLimiter::new(&limits), limits, wiped_at: None }
    }
}

/// The requests that a simulation of `scenario` receives, in order of time.
fn arrivals(scenario: &Scenario, subjects: &Subjects) -> Vec<(SimTime, Arrival)> {
    let start = scenario.schedule.load_start;
    let end = scenario.schedule.load_end;
    let sources = ArrivalSource::all(
        &scenario.loads,
        &subjects.first_of_load,
        scenario.seed,
        end.since(start),
    );
    let mut arrivals = Vec::new();
    for mut source in sources {
        while let Some(at) = source.next(start).filter(|at| *at < end) {
            arrivals.push((at, source.arrival()));
        }
    }
    arrivals.sort_by_key(|(at, _)| *at);
    arrivals
}

/// Whether a client in one region can use the Redis of a region. The page's store faults affect every call.
fn is_reachable(scenario: &Scenario, client: usize, server: usize, now: SimTime) -> bool {
    let link = (NodeSelector::Region(client), NodeSelector::Region(server));
    let mut partitions = scenario.topology.partitions.iter();
    let mut outages = scenario.faults.store_faults.iter();
    !partitions.any(|it| (it.from, it.to) == link && (it.start..it.end).contains(&now))
        && !outages.any(|it| it.region == server && (it.start..it.end).contains(&now))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tidegate_core::policy::PolicySet;

    use super::{Alternative::*, *};

    const EVERYWHERE: &str = "{ us = 1, eu = 1, ap = 1 }";

    /// One caller with a quota of 90 sends `per_second` requests for a minute.
    fn scenario(per_second: u32, weights: &str, faults: &str) -> Scenario {
        let text = format!(
            r#"
            name = "alternatives"
            duration = "60s"
            policies = '''
                [[policy]]
                name = "api"
                key = ["user"]
                limit = [{{ name = "minute", quota = 90, window = "1m", algorithm = "fixed-window", scope = "global" }}]
            '''
            topology = {{ regions = ["us", "eu", "ap"], round_trips = {{ us = {{ eu = "80ms", ap = "80ms" }} }} }}
            load = [{{ attributes = {{ user = "a" }}, per_second = {per_second}, weights = {weights} }}]
            {faults}
            "#
        );
        Scenario::parse(&text, "test", Path::new("")).unwrap()
    }

    fn over_admission(scenario: &Scenario, failure_mode: FailureMode) -> [String; 3] {
        Alternative::ALL.map(|it| {
            it.run(scenario, &scenario.policies.policies[0], failure_mode)
                .unwrap()
                .over_admission
                .text
        })
    }

    #[test]
    fn alternatives_get_the_requests_that_tidegate_gets() {
        let scenario = scenario(20, EVERYWHERE, "");
        let requests = arrivals(&scenario, &Subjects::new(&scenario.policies, &scenario.loads, 3));
        let report = crate::run(&scenario, scenario.seed).unwrap();
        for (region, name) in report.order.iter().enumerate() {
            let count = requests.iter().filter(|(_, request)| request.region == region).count();
            assert_eq!(count as u64, report.regions[name].offered);
        }
    }

    #[test]
    fn whole_quota_is_exact_only_for_a_caller_in_one_region() {
        let roaming = scenario(20, EVERYWHERE, "");
        assert_eq!(over_admission(&roaming, FailureMode::Open), ["200%", "0%", "0%"]);
        let at_home = scenario(20, "{ eu = 1 }", "");
        assert_eq!(over_admission(&at_home, FailureMode::Open), ["0%", "0%", "0%"]);
    }

    #[test]
    fn even_share_denies_and_central_redis_delays_an_honest_caller() {
        let scenario = scenario(1, "{ eu = 1 }", "");
        let sent = crate::run(&scenario, scenario.seed).unwrap().offered as f64;
        let [whole, share, central] = [WholeQuota, EvenShare, Central].map(|it| {
            it.run(&scenario, &scenario.policies.policies[0], FailureMode::Open).unwrap()
        });
        assert_eq!(whole.wrongful_denials.text, "0%");
        let denied: f64 = share.wrongful_denials.text.trim_end_matches('%').parse().unwrap();
        assert!((denied - 100.0 * (sent - 30.0) / sent).abs() <= 0.05, "{denied}% of {sent}");
        assert_eq!(central.wrongful_denials.text, "0%");
        assert!(whole.p50_ms < 2.0 && central.p50_ms.round() == 80.0);
    }

    #[test]
    fn partition_affects_only_the_central_redis() {
        let partition = r#"partition = [{ from = "us", to = "eu", both_ways = true, start = "0s", end = "59s" }]"#;
        let heavy = scenario(20, "{ eu = 1 }", partition);
        let [whole, share, central] = over_admission(&heavy, FailureMode::Open);
        assert_eq!([whole, share], ["0%", "0%"]);
        assert_ne!(central, "0%");
        assert_eq!(over_admission(&heavy, FailureMode::Closed), ["0%", "0%", "0%"]);
    }

    #[test]
    fn excess_of_a_bucket_is_relative_to_its_burst() {
        let mut scenario = scenario(20, EVERYWHERE, "");
        let bucket = "name = 'a', algorithm = 'token-bucket', quota = 1, window = '1s', burst = 30, scope = 'global'";
        let policies =
            format!("[[policy]]\nname = 'api'\nkey = ['user']\nlimit = [{{ {bucket} }}]");
        scenario.policies = PolicySet::parse(&policies).unwrap();
        let [whole, share, central] = over_admission(&scenario, FailureMode::Open);
        let whole: f64 = whole.trim_end_matches('%').parse().unwrap();
        // Two buckets too many admit 30 at once and 60 over the minute each, which is six bursts.
        assert!((570.0..=600.0).contains(&whole), "three buckets admitted {whole}% too much");
        assert_eq!([share, central], ["0%", "0%"]);
    }

    #[test]
    fn wiped_redis_grants_its_quota_again() {
        let wiped = scenario(20, EVERYWHERE, r#"store_loss = [{ region = "us", at = "30s" }]"#);
        assert_eq!(over_admission(&wiped, FailureMode::Open), ["300%", "33.3%", "100%"]);
    }
}
