//! Merges the regions' slices into rows.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use hashbrown::HashMap;
use tidegate_core::{
    billing::{Stream, StreamCounts},
    check::Receipt,
    finality::{GRACE, Span},
    ids::{Caller, RegionName, RegionNumber},
    policy::{Algorithm, BilledCount, Scope},
    store::Counts,
};
use tidegate_store::catalog::SliceRange;

use super::{
    CallerQuota, ExportJob, ExportRow, id_fingerprint,
    region::{SliceEntry, SliceResponse},
};
use crate::callers::{CallerId, Period, ProfileHistory};

/// The combined data of all regions for one record's window.
#[derive(Default)]
struct MergedRecord {
    counts: BTreeMap<Stream, StreamCounts>,
    /// As in [`ExportRow::credits`].
    credits: BTreeMap<String, u64>,
    /// By region.
    reserved: BTreeMap<u32, u64>,
}

type Profiles = HashMap<Caller, ProfileHistory>;

fn merge_profiles(responses: &[(String, SliceResponse)]) -> Profiles {
    let mut profiles = Profiles::new();
    for (caller, bytes) in responses.iter().flat_map(|(_, response)| &response.profiles) {
        profiles
            .entry(*caller)
            .or_default()
            .merge(ProfileHistory::decode(bytes).unwrap_or_default());
    }
    profiles
}

impl ExportJob {
    /// Returns regions that have usage but are unknown to gossip. With `cluster.regions` set, such regions were removed
    /// and are not reported.
    pub(super) fn unknown_regions(
        &self,
        responses: &[(String, SliceResponse)],
    ) -> Vec<(String, String)> {
        if self.limiter.engine().weights().regions().present_names().next().is_some() {
            return Vec::new();
        }
        let names = self.region_names();
        let counts =
            responses.iter().flat_map(|(_, one)| &one.entries).flat_map(|entry| &entry.counts);
        let unknown: BTreeSet<_> = counts
            .map(|(stream, _)| stream.region.0)
            .filter(|one| !names.contains_key(one))
            .collect();
        let reason = "it has usage, but is unknown to this node: set `cluster.regions`";
        unknown
            .into_iter()
            .map(|region| (RegionNumber(region).placeholder_name(), reason.to_owned()))
            .collect()
    }

    /// The names of the regions, by their numbers.
    pub(super) fn region_names(&self) -> HashMap<u32, Arc<str>> {
        let known = self
            .regions
            .iter()
            .chain(&self.missing)
            .chain(&self.removed)
            .filter_map(|name| RegionName::new(name).ok());
        known.map(|name| (RegionNumber::of(&name).0, name.as_str().into())).collect()
    }

    /// Merges the regions' entries as replication would.
    fn merge(&self, responses: Vec<(String, SliceResponse)>) -> BTreeMap<Caller, MergedRecord> {
        // Other algorithms use the entries of credits for bans and markers.
        let has_credits = self.limit.algorithm == Algorithm::FixedWindow;
        let mut records: BTreeMap<_, MergedRecord> = BTreeMap::new();
        for (name, response) in responses {
            let prefix = if self.limit.scope == Scope::Region { name + "/" } else { String::new() };
            for SliceEntry { caller, counts, credits, reserved } in response.entries {
                let record = records.entry(caller).or_default();
                for (stream, totals) in counts {
                    let known = record.counts.entry(stream).or_default();
                    *known = known.max(totals);
                }
                for (number, units) in credits.into_iter().filter(|_| has_credits) {
                    let known = record.credits.entry(format!("{prefix}{number:08x}")).or_default();
                    *known = units.max(*known);
                }
                if let Some(units) = reserved {
                    let known = record.reserved.entry(response.region).or_default();
                    *known = known.saturating_add(units);
                }
            }
        }
        records
    }

    /// Builds a row for each caller that has or had usage, or has credits.
    pub(super) fn rows(
        &self,
        range: SliceRange,
        responses: Vec<(String, SliceResponse)>,
    ) -> VecDeque<ExportRow> {
        let profiles = merge_profiles(&responses);
        let names = self.region_names();
        // A region's counts remain after it is removed from the cluster.
        let name_of = |region: u32| {
            let placeholder = || RegionNumber(region).placeholder_name().into();
            names.get(&region).cloned().unwrap_or_else(placeholder)
        };
        let policy_id: Arc<str> = (*self.policy.id).into();
        let limit_id: Arc<str> = self.limit.stable_id().into();
        let fingerprint = id_fingerprint(&self.limiter.hash_key(), &self.policy);
        let count_id = BilledCount::new(&self.policy, &self.limit).name();

        let mut records = self.merge(responses);
        for caller in self.dropped_callers(range) {
            records.entry(caller).or_default();
        }

        let mut rows = VecDeque::new();
        for (stored, MergedRecord { counts, credits, reserved }) in records {
            let epochs = epochs_of(&counts);
            let mut regions = BTreeMap::<_, u64>::new();
            for (stream, totals) in counts.iter().filter(|(_, totals)| totals.counts.net() > 0) {
                let used = regions.entry(name_of(stream.region.0)).or_default();
                *used = used.saturating_add(totals.counts.net());
            }
            let held =
                reserved.iter().filter(|(_, units)| **units > 0).filter_map(|(region, units)| {
                    let (name, used) = regions.get_key_value(&name_of(*region))?;
                    Some((Arc::clone(name), *units.min(used)))
                });

            let caller = stored.without_anchor();
            let window = stored.align(self.limit.window);
            let window_id = self.id_in(window);
            let period = Period { limit: self.limit.id, anchor: window.anchor(), window_id };
            let history = profiles.get(&caller);
            let (profile, quota) = history.and_then(|it| it.bill(&self.limit, period)).unzip();
            let span = Span::of(window, window_id);
            let has_loss = self.finality.is_incomplete(stored, span);
            let is_incomplete = has_loss || self.is_split;
            // Usage that was refunded in full keeps its row. A check that was denied and rolled back has no labels.
            let was_admitted =
                profile.is_some() || history.is_some_and(ProfileHistory::has_only_reports);
            if regions.is_empty() && credits.is_empty() && !was_admitted && !has_loss {
                continue;
            }
            let profile = profile.or_else(|| history?.name(&self.policy));

            let credit = credits.values().copied().fold(0, u64::saturating_add);
            let unknown = ProfileHistory::default();
            let parts = history.unwrap_or(&unknown).split(
                (&self.policy, &self.limit),
                period,
                &counts,
                credit,
            );
            let has_valid_receipts = !self.limit.free_statuses.is_empty()
                && self.began < span.until + Receipt::LIFETIME + GRACE;
            let row = ExportRow {
                id: CallerId(caller),
                labels: profile.map(|profile| profile.shown_by(&self.policy)),
                used: regions.values().copied().fold(0, u64::saturating_add),
                reserved: held.collect(),
                regions,
                window_start: window.start(window_id).into(),
                window_end: window.end(window_id).into(),
                missing_regions: self.missing.clone(),
                window_id: window.public_id(window_id),
                policy: Arc::clone(&policy_id),
                limit: Arc::clone(&limit_id),
                quota: quota.map(|quota| quota.map_or(CallerQuota::Unlimited, CallerQuota::Units)),
                credit,
                credits,
                is_final: self.finality.is_final(stored, span)
                    && self.missing.is_empty()
                    && reserved.is_empty()
                    && !has_valid_receipts
                    && self.orphans.is_empty()
                    && !self.is_split,
                is_incomplete,
                fingerprint: fingerprint.clone(),
                count_id: count_id.clone(),
                epochs,
                overage: parts.iter().map(|part| part.overage).fold(0, u64::saturating_add),
                part_source: None,
                day: None,
            };
            match self.split_by {
                Some(by) => rows.extend(by.split(row, &parts, |region| name_of(region.0))),
                None => rows.push_back(row),
            }
        }
        rows
    }
}

/// Builds [`ExportRow::epochs`] from [`MergedRecord::counts`].
fn epochs_of(counts: &BTreeMap<Stream, StreamCounts>) -> BTreeMap<String, [u64; 2]> {
    /// With more, a row could be too long to import.
    const MAX_EPOCHS: usize = 512;

    let mut sums = BTreeMap::<_, Counts>::new();
    for (stream, totals) in counts {
        let sum = sums.entry((stream.region.0, stream.epoch.0)).or_default();
        *sum = sum.plus(totals.counts);
    }
    sums.retain(|_, sum| sum.net() > 0);
    if sums.len() > MAX_EPOCHS {
        return BTreeMap::new();
    }

    let named = sums.into_iter().map(|((region, epoch), sum)| {
        (format!("{region:08x}/{epoch:08x}"), [sum.used, sum.refunded])
    });
    named.collect()
}
