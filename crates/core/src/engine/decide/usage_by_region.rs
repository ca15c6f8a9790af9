//! Per-region usage and worst-case over-admission for usage queries.

use alloc::vec::Vec;

use crate::{
    algorithm::sliding_window::still_counts,
    check::{LimitVerdict, RegionalUsage, plan::PlannedLimit},
    engine::Engine,
    ids::{RegionName, RegionNumber},
    lock::{Lock, LockFamily},
    node_tables::{HoldBack, QuietRule},
    policy::{Algorithm, Scope},
    replication::RegionFreshness,
    store::{Counts, Entries, Entry},
    time::{ClusterTime, Micros, MonoTime, WindowId},
};

/// A region sends every second, so it is unreachable if its newest frame is older than this.
const UNREACHABLE_AFTER: Micros = Micros::from_millis(2_500);
/// The shortest time over which a rate is computed.
const MIN_RATE_SPAN: Micros = Micros::from_millis(100);

impl<L: LockFamily> Engine<L> {
    /// Adds the counts of each region to a verdict, from all entries of its record.
    pub(crate) fn add_regions(
        &self,
        now: MonoTime,
        plan: &PlannedLimit,
        entries: &Entries,
        verdict: &mut LimitVerdict,
    ) {
        let limit = plan.limit();
        let window_id = plan.window_id;
        let cluster = self.node.cluster_time(now);
        let local = self.node.settings.incarnation.id.region.clone();
        let mut views = Vec::from([RegionFreshness {
            region: RegionNumber::LOCAL,
            name: local,
            as_of: Some(now),
            busy_at: None,
        }]);
        if limit.scope == Scope::Global {
            let (unmet, is_known) = self.peers.view.with(|known| {
                views.extend(known.regions.iter().cloned());
                (known.unmet, known.knows_all_regions())
            });
            // The store may have counts from regions this node has not met, but it does not know their names.
            let recent =
                |entry: &&Entry| entry.has_region() && entry.window_id >= window_id.previous();
            for entry in entries.all().iter().filter(recent) {
                if views.iter().all(|view| view.region != entry.region)
                    && let Ok(name) = RegionName::new(&entry.region.placeholder_name())
                {
                    views.push(RegionFreshness {
                        region: entry.region,
                        name,
                        as_of: None,
                        busy_at: None,
                    });
                }
            }
            let silent = views.iter().filter(|view| view.as_of.is_none());
            let unnamed = silent.filter(|view| view.name.as_str().starts_with("region-")).count();
            let of_unmet =
                limit.max_per_window().saturating_mul(unmet.saturating_sub(unnamed) as u64);
            let max_held_back = self.max_held_back(plan, views.len());
            let others = views[1..].iter().map(|view| {
                let in_flight = exposure(plan, entries, view, now, cluster);
                // Held-back usage outlasts the load, and can count until the next window ends.
                let lifetime = limit.window.nominal_length().times(2);
                let was_busy = view.busy_at.is_some_and(|at| now.since(at) < lifetime);
                let held_back = if was_busy { max_held_back } else { 0 };
                in_flight.saturating_add(held_back).min(limit.max_per_window())
            });
            let exposure = others.fold(of_unmet, u64::saturating_add);
            verdict.worst_over_admission =
                is_known.then_some(if limit.is_strict() { 0 } else { exposure });
        }
        let usage_of = |view: &RegionFreshness| {
            let mut counts = counts_of(entries, view.region, window_id);
            if limit.scope == Scope::Region {
                counts.used = verdict.used.saturating_add(counts.refunded);
            } else if limit.algorithm == Algorithm::SlidingWindow {
                let before = counts_of(entries, view.region, window_id.previous()).net();
                counts.used += still_counts(before, limit.window.nominal_length(), cluster);
            }
            RegionalUsage { region: view.name.clone(), counts, staleness: view.staleness(now) }
        };
        verdict.regions = views.iter().map(usage_of).collect();
    }

    /// The maximum units of this caller that a busy region holds back.
    fn max_held_back(&self, plan: &PlannedLimit, regions: usize) -> u64 {
        if !QuietRule::applies_to(&plan.policy, plan.limit()) {
            return 0;
        }

        let rule = QuietRule { regions: regions as u64, hold_back: HoldBack::Active };
        self.node.spec_of(plan).map_or(0, |spec| rule.threshold(&spec))
    }
}

/// A region's counts in a window, summed over the epochs of its store.
fn counts_of(entries: &Entries, region: RegionNumber, window_id: WindowId) -> Counts {
    let of_region = entries.of(window_id).filter(|entry| entry.region == region);
    of_region.fold(Counts::default(), |sum, entry| sum.plus(entry.counts))
}

/// The most a region may have admitted beyond its known entries: its rate times the age of its counts, capped at its
/// headroom. An unreachable region counts with its full headroom. See `docs/how-it-works/proofs.md` for the formula.
fn exposure(
    plan: &PlannedLimit,
    entries: &Entries,
    view: &RegionFreshness,
    now: MonoTime,
    cluster: ClusterTime,
) -> u64 {
    let limit = plan.limit();
    let window = plan.window();
    let region = view.region;
    let window_id = window.id_at(cluster);
    let headroom =
        limit.max_per_window().saturating_sub(counts_of(entries, region, window_id).net());
    let Some(age) = view.staleness(now).filter(|age| *age < UNREACHABLE_AFTER) else {
        return headroom;
    };
    let in_age = |window_id, over: Micros| {
        let of_region = entries.of(window_id).filter(|entry| entry.region == region);
        let offered: u128 =
            of_region.map(|entry| u128::from(entry.counts.used + entry.denied)).sum();
        offered * u128::from(age.0) / u128::from(over.max(MIN_RATE_SPAN).0)
    };
    let current = in_age(window_id, cluster.since(window.start(window_id)));
    let before = in_age(window_id.previous(), window.length_of(window_id.previous()));
    u64::try_from(current.max(before)).unwrap_or(u64::MAX).min(headroom)
}
