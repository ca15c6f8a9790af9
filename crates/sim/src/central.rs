//! An ideal central limiter that sees all regions' requests in order and without delay. Under-admission is the
//! shortfall against this baseline.

use std::ops::Range;

use tidegate_core::{
    ids::LimitId,
    time::{ClusterTime, Micros, WindowId},
};

use crate::{
    checker::Charge,
    meter::IdealMeter,
    scenario::Scenario,
    subjects::{CountedKey, Subjects},
    workload::Arrival,
};

/// One key's usage, tracked in a fixed window or a meter.
#[derive(Debug, Clone, Default)]
struct CentralUsage {
    window_id: WindowId,
    used: u64,
    meter: IdealMeter,
    banned_until: ClusterTime,
    reached_quota: bool,
    /// When it was last charged.
    charged_at: Option<ClusterTime>,
    /// Whether a charge and the denial after it both fell within one partition.
    ran_out_in_partition: bool,
    /// Units requested during the whole run.
    demand: u64,
    /// Whether any limit denied one of those requests.
    was_denied: bool,
}

impl CentralUsage {
    fn has_capacity(&mut self, metadata: &CountedKey, now: ClusterTime, cost: u64) -> bool {
        let window_id = metadata.window.id_at(now);
        if self.window_id != window_id {
            (self.window_id, self.used) = (window_id, 0);
        }
        if now < self.banned_until {
            return false;
        }
        // A request that costs nothing still needs one unit of headroom.
        let cost = cost.max(1);
        let has_capacity = match metadata.meter(now) {
            Some(spec) => self.meter.has_capacity(spec, now, cost),
            None => {
                self.used + cost <= metadata.min_quota(window_id) + metadata.credit(window_id, now)
            }
        };
        let capacity = || metadata.meter(now).map_or(metadata.quota, |meter| meter.capacity);
        if let Some(duration) = metadata.ban.filter(|_| !has_capacity && cost <= capacity()) {
            self.banned_until = now + duration;
        }
        self.reached_quota |= !has_capacity && capacity() > 0;
        has_capacity
    }
}

/// The central limiter and its counts.
#[derive(Debug)]
pub(crate) struct CentralLimiter {
    usage: Vec<CentralUsage>,
    /// These do not affect it. It only notes whether they have put a quota to the test.
    partitions: Vec<Range<ClusterTime>>,
}

impl CentralLimiter {
    /// Creates a limiter with no usage.
    pub(crate) fn new(subjects: &Subjects) -> Self {
        Self { usage: vec![CentralUsage::default(); subjects.keys.len()], partitions: Vec::new() }
    }

    /// Creates the limiter that a scenario's runs are compared with.
    pub(crate) fn for_scenario(subjects: &Subjects, scenario: &Scenario) -> Self {
        let time = |at| scenario.schedule.cluster_time(at);
        let partitions = scenario.topology.partitions.iter().map(|it| time(it.start)..time(it.end));
        Self { partitions: partitions.collect(), ..Self::new(subjects) }
    }

    /// Decides a request at true cluster time. Nothing is charged unless all enforced limits have capacity.
    ///
    /// `held` is the duration of the request's reservation, if any. `charged` is called for each charged key.
    pub(crate) fn offer(
        &mut self,
        subjects: &Subjects,
        request: Arrival,
        now: ClusterTime,
        held: Option<Micros>,
        mut charged: impl FnMut(usize, WindowId, u64),
    ) -> bool {
        // Evaluate every limit even after a denial, because each one may start its own ban.
        let mut is_allowed = true;
        for (key, cost) in subjects.costs_of(request) {
            let limit = &subjects.keys[key];
            let usage = &mut self.usage[key];
            usage.demand = usage.demand.saturating_add(cost);
            if usage.has_capacity(limit, now, cost) {
                continue;
            }
            is_allowed &= !limit.enforced;
            if let Some(charged_at) = usage.charged_at.take() {
                let has_both = |span: &Range<_>| span.contains(&charged_at) && span.contains(&now);
                usage.ran_out_in_partition |= self.partitions.iter().any(has_both);
            }
        }
        if !is_allowed {
            for (key, _) in subjects.costs_of(request) {
                self.usage[key].was_denied = true;
            }
            return false;
        }

        for (key, cost) in subjects.costs_of(request) {
            let metadata = &subjects.keys[key];
            let count = &mut self.usage[key];
            if count.has_capacity(metadata, now, cost) {
                count.used += cost;
                count.charged_at = Some(now);
                if let Some(spec) = metadata.meter(now) {
                    count.meter.charge(spec, now, cost, held);
                }
                charged(key, count.window_id, cost);
            }
        }
        true
    }

    /// Whether any caller ever ran out of quota under a limit.
    pub(crate) fn reached_quota(&self, subjects: &Subjects, limit: LimitId) -> bool {
        subjects
            .keys
            .iter()
            .zip(&self.usage)
            .any(|(key, usage)| key.key.limit == limit && usage.reached_quota)
    }

    /// Whether the run has partitions, but no caller ran out of a limit's quota during one. Regions that are cut off can
    /// only exceed a quota of which some is left, and whose rest is asked for.
    pub(crate) fn misses_partitions(&self, subjects: &Subjects, limit: LimitId) -> bool {
        let mut callers =
            subjects.keys.iter().zip(&self.usage).filter(|(key, _)| key.key.limit == limit);
        !self.partitions.is_empty() && !callers.any(|(_, usage)| usage.ran_out_in_partition)
    }

    /// The limits that have capacity for a request.
    pub(crate) fn allowing(
        &mut self,
        subjects: &Subjects,
        request: Arrival,
        now: ClusterTime,
    ) -> impl Iterator<Item = LimitId> {
        subjects.costs_of(request).filter_map(move |(key, cost)| {
            let counted = &subjects.keys[key];
            self.usage[key].has_capacity(counted, now, cost).then_some(counted.key.limit)
        })
    }

    /// Whether any limit denied the caller who requested the most units of `limit`.
    pub(crate) fn denied_heaviest_caller(&self, subjects: &Subjects, limit: LimitId) -> bool {
        let callers =
            subjects.keys.iter().zip(&self.usage).filter(|(key, _)| key.key.limit == limit);
        callers.max_by_key(|(_, usage)| usage.demand).is_some_and(|(_, usage)| usage.was_denied)
    }

    /// Refunds a charge. This frees no capacity if the charge's window has expired.
    pub(crate) fn refund(&mut self, subjects: &Subjects, now: ClusterTime, charge: &Charge) {
        let count = &mut self.usage[charge.key];
        count.used -= if count.window_id == charge.window_id { charge.cost } else { 0 };
        if let Some(spec) = subjects.keys[charge.key].meter(now) {
            count.meter.refund(spec, now, charge.window_id, charge.cost as f64);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::subjects::testing::subjects;

    const START: ClusterTime = ClusterTime(100_000_000);

    #[test]
    fn shares_quota_across_regions() {
        let subjects = subjects();
        let mut central = CentralLimiter::new(&subjects);
        let mut offer = |region, now| {
            central.offer(
                &subjects,
                Arrival { region, subject: 0, cost: 1 },
                now,
                None,
                |_, _, _| {},
            )
        };
        let admitted = (0..30).filter(|n| offer(n % 2, START)).count();
        assert_eq!(admitted, 10);
        assert!(offer(0, ClusterTime(START.0 + 1_000_000)), "the next window is new");
    }

    #[test]
    fn charges_limits_atomically() {
        let subjects = subjects();
        let mut central = CentralLimiter::new(&subjects);
        // Subject 1 has a limit of 10 for all regions and one of 4 in each.
        let mut charges = Vec::new();
        let mut offer = |region| {
            let request = Arrival { region, subject: 1, cost: 1 };
            central.offer(&subjects, request, START, None, |key, _, cost| charges.push((key, cost)))
        };
        assert_eq!((0..9).filter(|_| offer(0)).count(), 4);
        assert_eq!((0..9).filter(|_| offer(1)).count(), 4);
        let global = subjects.all[1].limits[0].key_in(0);
        assert_eq!(charges.iter().filter(|(key, _)| *key == global).count(), 8);
        assert_eq!(charges.len(), 16);
    }
}
