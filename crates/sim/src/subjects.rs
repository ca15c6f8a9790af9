//! Indexes every caller and counter key before the run, so that the simulation can refer to them by small integers.
//!
//! A *subject* is one caller of one load. A *key index* identifies a counter, with one per region for regional limits.

use std::collections::BTreeMap;

use tidegate_core::{
    ids::Key,
    policy::{Attributes, Consistency, Limit, OnStoreFailure, PolicySet, Scope},
    time::{ClusterTime, Micros, Window, WindowId},
};

pub(crate) use crate::workload::SECRET;
use crate::{
    meter::{MeterKind, MeterSpec},
    scenario::{Reload, RunSchedule, ScenarioCredit, ScenarioLoad},
    workload::{Arrival, LoadCosts, applicable_limits, borrowed},
};

/// How long nodes whose clocks agree may be in different windows.
const CLOCK_SKEW: Micros = Micros::from_secs(1);

/// A key that is counted, and its limit's properties for the checkers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CountedKey {
    pub key: Key,
    /// Policy and limit, as `policy/limit`.
    pub limit: String,
    /// The caller's display name.
    pub caller: String,
    /// The initial quota per window.
    pub quota: u64,
    /// Reloaded quotas, as `(rollout start, rollout end, quota)`.
    pub later: Vec<(ClusterTime, ClusterTime, u64)>,
    /// Credits, as `(grant time, amount)`.
    pub credits: Vec<(ClusterTime, u64)>,
    /// How long a caller is banned for exceeding the limit.
    pub ban: Option<Micros>,
    /// The windows that its counts belong to.
    pub window: Window,
    /// The initial meter, followed by one per entry in `later`. Empty for fixed windows.
    pub meters: Vec<MeterSpec>,
    /// The region of a regional key, or `None` for a global one.
    pub region: Option<usize>,
    /// The limit's mode.
    pub consistency: Consistency,
    /// Whether the limit denies requests, as opposed to running in shadow mode.
    pub enforced: bool,
    /// Whether exports or threshold events need all of its usage in every region.
    pub is_reported: bool,
    /// The fallback when the store is unavailable.
    pub on_store_failure: OnStoreFailure,
}

impl CountedKey {
    /// Whether the limit is `strict`: a region admits no more than its allocation.
    pub(crate) const fn is_strict(&self) -> bool {
        matches!(self.consistency, Consistency::Strict)
    }

    /// Whether it has fixed windows.
    pub(crate) const fn is_fixed(&self) -> bool {
        self.meters.is_empty()
    }

    /// Whether the key has counters, which concurrency limits do not.
    pub(crate) fn has_counts(&self) -> bool {
        self.meters.first().is_none_or(|meter| meter.kind != MeterKind::Concurrency)
    }

    /// Returns the meter in effect at `now`.
    pub(crate) fn meter(&self, now: ClusterTime) -> Option<&MeterSpec> {
        self.meters.get(self.later.partition_point(|(first, ..)| *first <= now))
    }

    /// Returns the meter if no reload changes it.
    pub(crate) fn steady_meter(&self) -> Option<MeterSpec> {
        self.meters.first().copied().filter(|first| self.meters.iter().all(|meter| meter == first))
    }

    /// Returns every quota that a node may apply in a window, allowing for clock skew.
    fn in_force(&self, window_id: WindowId) -> impl Iterator<Item = u64> {
        let start = self.window.start(window_id);
        let end = self.window.end(window_id) + CLOCK_SKEW;
        let ended =
            move |n: usize| self.later.get(n).is_some_and(|(_, all, _)| *all + CLOCK_SKEW <= start);
        let later = self.later.iter().enumerate();
        let later = later.filter(move |(n, (first, ..))| *first < end && !ended(n + 1));
        let before = (!ended(0)).then_some(self.quota);
        before.into_iter().chain(later.map(|(_, (.., quota))| *quota))
    }

    /// Returns the largest quota in effect during a window, plus all its credits.
    pub(crate) fn max_quota(&self, window_id: WindowId) -> u64 {
        let largest =
            if self.later.is_empty() { Some(self.quota) } else { self.in_force(window_id).max() };
        largest.unwrap_or(0) + self.credit(window_id, ClusterTime(u64::MAX))
    }

    /// Returns the total credit granted in a window up to `by`.
    pub(crate) fn credit(&self, window_id: WindowId, by: ClusterTime) -> u64 {
        let added =
            self.credits.iter().filter(|(at, _)| *at <= by && self.window.id_at(*at) == window_id);
        added.map(|(_, amount)| amount).sum()
    }

    /// Returns the smallest quota in effect during a window.
    pub(crate) fn min_quota(&self, window_id: WindowId) -> u64 {
        if self.later.is_empty() { self.quota } else { self.in_force(window_id).min().unwrap_or(0) }
    }

    /// Describes one of this key's windows for messages.
    pub(crate) fn show(&self, window_id: WindowId) -> String {
        format!("{} of {}, window {}", self.limit, self.caller, window_id.0)
    }
}

/// One limit that applies to a subject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SubjectLimit {
    /// The key index. A regional limit has consecutive keys, one per region, starting here.
    first: u32,
    /// Whether each region has a key of its own.
    regional: bool,
    /// The constant charge per request, or `None` if each request's amount is charged.
    pub fixed_cost: Option<u64>,
}

impl SubjectLimit {
    /// The key that counts in a region.
    pub(crate) const fn key_in(self, region: usize) -> usize {
        self.first as usize + if self.regional { region } else { 0 }
    }
}

/// A caller of a load.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LoadSubject {
    /// The attributes of its requests.
    pub attributes: Vec<(String, String)>,
    /// The limits that apply to it, in the order in which a decision lists them.
    pub limits: Vec<SubjectLimit>,
    /// The units that its requests are charged in.
    pub costs: LoadCosts,
    /// Replaces the node's policies if its requests stand for prior usage of one limit.
    pub isolated: Option<Box<PolicySet>>,
}

/// Policies that charge a caller's counter of the limit `name`, as `policy/limit`, and nothing else.
fn isolate(policies: &PolicySet, attributes: &Attributes<'_>, name: &str) -> Box<PolicySet> {
    let isolated = policies.matching(attributes).filter_map(|policy| {
        let mut limits = policy.limits_for(attributes).map(|index| policy.limit(index));
        let limit = limits.find(|limit| format!("{}/{}", policy.name, limit.name) == name)?;
        Some(policy.with_limit(limit.clone()).into())
    });
    Box::new(PolicySet::new(isolated.collect()))
}

/// All subjects and keys of a run.
#[derive(Debug, Clone, Default)]
pub(crate) struct Subjects {
    /// Callers of the first load, then of the second, and so on.
    pub all: Vec<LoadSubject>,
    /// Where each load's callers begin in `all`.
    pub first_of_load: Vec<usize>,
    /// The counted keys.
    pub keys: Vec<CountedKey>,
    global: BTreeMap<Key, usize>,
    regional: BTreeMap<Key, usize>,
    regions: usize,
}

impl Subjects {
    /// The load of a subject.
    pub(crate) fn load_of(&self, subject: usize) -> usize {
        self.first_of_load.partition_point(|first| *first <= subject) - 1
    }

    /// For each subject, the first one with the same attributes. Several loads can come from one caller.
    pub(crate) fn callers(&self) -> Vec<usize> {
        let mut first = BTreeMap::new();
        let caller_of = |(index, subject): (usize, _)| match subject {
            &LoadSubject { ref attributes, isolated: None, .. } if self.first_of_load.len() > 1 => {
                *first.entry(attributes).or_insert(index)
            }
            _ => index,
        };
        self.all.iter().enumerate().map(caller_of).collect()
    }

    /// The keys that count a subject's requests in a region, in the order in which a decision lists their limits.
    pub(crate) fn keys_of(
        &self,
        subject: usize,
        region: usize,
    ) -> impl Iterator<Item = usize> + Clone {
        self.all[subject].limits.iter().map(move |limit| limit.key_in(region))
    }

    /// Like [`keys_of`](Self::keys_of), with the request's cost under each key.
    pub(crate) fn costs_of(&self, request: Arrival) -> impl Iterator<Item = (usize, u64)> {
        let limits = self.all[request.subject].limits.iter();
        limits.map(move |limit| {
            (limit.key_in(request.region), limit.fixed_cost.unwrap_or(request.cost))
        })
    }

    /// Whether a key is charged the request's amount, which a settlement may change, rather than a constant.
    pub(crate) fn charges_amount(&self, request: Arrival, key: usize) -> bool {
        let mut limits = self.all[request.subject].limits.iter();
        limits.any(|limit| limit.key_in(request.region) == key && limit.fixed_cost.is_none())
    }

    /// Finds every subject and key of a scenario.
    pub(crate) fn new(policies: &PolicySet, loads: &[ScenarioLoad], regions: usize) -> Self {
        let mut subjects = Self { regions, ..Self::default() };
        for load in loads {
            subjects.first_of_load.push(subjects.all.len());
            for n in 0..load.callers.count() {
                let attributes = load.attributes_of(n);
                let prior_usage_of = load.prior_usage_of.as_ref();
                let isolated =
                    prior_usage_of.map(|name| isolate(policies, &borrowed(&attributes), name));
                let limits = subjects.meet(
                    isolated.as_deref().unwrap_or(policies),
                    &attributes,
                    &load.costs,
                );
                subjects.all.push(LoadSubject {
                    attributes,
                    limits,
                    costs: load.costs.clone(),
                    isolated,
                });
            }
        }
        subjects
    }

    /// Records changes of quotas.
    pub(crate) fn change(&mut self, reloads: &[Reload], schedule: &RunSchedule) {
        for reload in reloads {
            let first = reload.at;
            let all = reload.at + reload.over;
            let [first, all] = [first, all].map(|at| schedule.cluster_time(at));
            let limits = self.limits(&reload.policies);
            for metadata in &mut self.keys {
                let Some(limit) = limits.get(&metadata.key) else { continue };
                metadata.later.push((first, all, limit.quota));
                metadata.meters.extend(MeterSpec::of(limit));
            }
        }
    }

    /// Records credits.
    pub(crate) fn credit(
        &mut self,
        credits: &[ScenarioCredit],
        policies: &PolicySet,
        schedule: &RunSchedule,
    ) {
        for credit in credits {
            let Some((policy, limit)) = policies.limit(credit.limit) else { continue };
            let attributes = borrowed(&credit.attributes);
            let key = limit
                .key(policy.caller(&SECRET, &attributes), policy.anchor_of(limit, &attributes));
            if let Some(index) = self.key_index(&key, credit.region) {
                self.keys[index].credits.push((schedule.cluster_time(credit.at), credit.amount));
            }
        }
    }

    /// Returns each key's limit under `policies`.
    fn limits(&self, policies: &PolicySet) -> BTreeMap<Key, Limit> {
        let mut limits = BTreeMap::new();
        for subject in &self.all {
            let attributes = borrowed(&subject.attributes);
            let applicable = applicable_limits(policies, &attributes, &subject.costs)
                .expect("the scenario was validated");
            limits.extend(applicable.into_iter().map(|(key, _, limit)| (key, limit.clone())));
        }
        limits
    }

    fn meet(
        &mut self,
        policies: &PolicySet,
        attributes: &[(String, String)],
        costs: &LoadCosts,
    ) -> Vec<SubjectLimit> {
        let attributes = borrowed(attributes);
        let mut met = Vec::new();
        let limits =
            applicable_limits(policies, &attributes, costs).expect("the scenario was validated");
        for (key, policy, limit) in limits {
            let identity: Vec<_> =
                policy.identity(&attributes).iter().map(|(n, v)| format!("{n}={v}")).collect();
            let shown = if identity.is_empty() { "everyone".into() } else { identity.join(" ") };
            let regional = limit.scope == Scope::Region;
            let index = if regional { &mut self.regional } else { &mut self.global };
            let first = *index.entry(key).or_insert_with(|| {
                let first = self.keys.len();
                let length = limit.window.nominal_length();
                let mut global = policy.limits.iter().filter(|other| other.scope == Scope::Global);
                let is_longest = global.all(|other| other.window.nominal_length() <= length);
                let metadata = |region| CountedKey {
                    key,
                    limit: format!("{}/{}", policy.name, limit.name),
                    caller: shown.clone(),
                    quota: limit.quota,
                    later: Vec::new(),
                    credits: Vec::new(),
                    ban: limit.ban.map(Window::nominal_length),
                    window: limit.window.at_anchor(policy.anchor_of(limit, &attributes)),
                    meters: MeterSpec::of(limit).into_iter().collect(),
                    region,
                    consistency: limit.consistency,
                    enforced: !policy.shadow,
                    is_reported: is_longest && !policy.labels.is_empty()
                        || !limit.notify.is_empty(),
                    on_store_failure: policy.on_store_failure_for(&attributes),
                };
                if regional {
                    self.keys.extend((0..self.regions).map(|region| metadata(Some(region))));
                } else {
                    self.keys.push(metadata(None));
                }
                first
            });
            met.push(SubjectLimit {
                first: first as u32,
                regional,
                fixed_cost: costs.fixed_cost(limit),
            });
        }
        met
    }

    /// The index of a key in the store of `region`.
    pub(crate) fn key_index(&self, key: &Key, region: usize) -> Option<usize> {
        self.global.get(key).copied().or_else(|| Some(self.regional.get(key)? + region))
    }
}

#[cfg(test)]
pub(crate) mod testing {
    use std::sync::Arc;

    use tidegate_core::time::Micros;

    use super::*;
    use crate::scenario::{LoadCallers, RequestSource};

    /// Two regions. Caller 0 of load 0 has a global limit of 10, caller 0 of load 1 also one of 4 per region.
    pub(crate) fn subjects() -> Subjects {
        let policies = PolicySet::parse(
            r#"
            [[policy]]
            name = "api"
            match = { route = "**" }
            key = ["user"]
            [[policy.limit]]
            name = "all"
            quota = 10
            window = "1s"
            algorithm = "fixed-window"
            scope = "global"
            consistency = "eventual"

            [[policy]]
            name = "writes"
            match = { route = "/write" }
            key = ["user"]
            [[policy.limit]]
            name = "here"
            quota = 4
            window = "1s"
            algorithm = "fixed-window"
            scope = "region"
            "#,
        )
        .expect("good policies");
        let load = |route: &str, user: &str| ScenarioLoad {
            name: user.to_owned(),
            attributes: [("route", route), ("user", user)]
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .to_vec(),
            caller: None,
            callers: LoadCallers::Numbered(1),
            requests: RequestSource::Recorded(Arc::default()),
            start: Micros::ZERO,
            end: None,
            reserve: 0.0,
            retries: 0.0,
            costs: LoadCosts::default(),
            leases: None,
            streams: None,
            prior_usage_of: None,
        };
        Subjects::new(&policies, &[load("/read", "a"), load("/write", "b"), load("/read", "b")], 2)
    }
}

#[cfg(test)]
mod tests {
    use super::testing::subjects;

    #[test]
    fn keys_are_shared_across_loads_and_split_by_scope() {
        let subjects = subjects();
        let limits: Vec<_> = subjects.keys.iter().map(|key| (&*key.limit, key.region)).collect();
        let expected = [
            ("api/all", None),
            ("api/all", None),
            ("writes/here", Some(0)),
            ("writes/here", Some(1)),
        ];
        assert_eq!(limits, expected);
        let met = |subject: usize, region| {
            subjects.all[subject].limits.iter().map(|met| met.key_in(region)).collect::<Vec<_>>()
        };
        assert_eq!((met(0, 0), met(0, 1)), (vec![0], vec![0]));
        assert_eq!((met(1, 0), met(1, 1)), (vec![1, 2], vec![1, 3]));
        assert_eq!(met(2, 1), [1], "the same caller through another load");
        assert_eq!(subjects.keys[1].caller, "user=b");
    }

    #[test]
    fn key_index_round_trips() {
        let subjects = subjects();
        for (at, metadata) in subjects.keys.iter().enumerate() {
            assert_eq!(subjects.key_index(&metadata.key, metadata.region.unwrap_or(1)), Some(at));
        }
    }
}
