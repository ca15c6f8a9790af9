//! A caller's profiles by window, as stored in the catalog.
//!
//! A history is a state-based CRDT: a merge takes the union of the entries and discards those that are superseded. So
//! nodes and regions may write it in any order, and more than once.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
};

use bincode::{Decode, Encode};
use tidegate_core::{
    billing::{Period, Readings, Terms},
    ids::Key,
    policy::{Limit, Policy},
    store_guard::Flow,
    time::{ClusterTime, Micros, Window},
};
use tidegate_store::{Catalog, StoreError, catalog::Annotation};

use super::{NameCache, Profile, Version, carrier, is_in_key};
use crate::codec;

/// Beyond this size, the oldest entries are dropped. Normally, those belong to limits that no longer exist.
pub(crate) const MAX_HISTORY_BYTES: usize = 16 << 10;
/// The part of that which readings may take. It holds two months of days in ten regions.
const MAX_READINGS_BYTES: usize = 12 << 10;
/// How many updates to pass to [`store_histories`] at a time, so that checks get their turn in between.
pub(crate) const MAX_UPDATES: usize = 512;
const MAX_SWAP_ATTEMPTS: usize = 8;

/// The profiles of one caller under one policy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ProfileHistory {
    /// When the caller's last count expires, in seconds since 1970.
    expires: u32,
    /// Sorted, oldest first.
    entries: Vec<Entry>,
    /// Only for limits that [take readings](Policy::takes_readings).
    pub(crate) readings: BTreeMap<Period, Readings>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    profile: Profile,
    /// The period that admitted the request, and the quota that it applied without credits. `None` if it was denied.
    admission: Option<(Period, u64)>,
}

#[derive(Encode, Decode)]
struct StoredEntry {
    version: Version,
    admission: Option<(Period, u64)>,
    /// `None` repeats the previous entry's, since most callers never change.
    content: Option<Profile>,
}

impl ProfileHistory {
    /// The history of a single request, which was admitted in these periods under these quotas.
    pub(crate) fn new(
        profile: Profile,
        admissions: impl IntoIterator<Item = (Period, u64)>,
        expires: ClusterTime,
    ) -> Self {
        let mut entries: Vec<_> = admissions
            .into_iter()
            .map(|admission| Entry { profile: profile.clone(), admission: Some(admission) })
            .collect();
        if entries.is_empty() {
            entries.push(Entry { profile, admission: None });
        }
        entries.sort_unstable();
        Self {
            expires: expires.0.div_ceil(1_000_000).try_into().unwrap_or(u32::MAX),
            entries,
            readings: BTreeMap::new(),
        }
    }

    /// Decodes a history. Returns `None` if it is damaged or has another format.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.len() > MAX_HISTORY_BYTES {
            return None;
        }
        let (expires, stored): (u32, Vec<StoredEntry>) = codec::decode(bytes)?;

        let mut previous = Profile::default();
        let mut entries = Vec::with_capacity(stored.len());
        let mut readings = BTreeMap::new();
        for StoredEntry { version, admission, content } in stored {
            previous = content.unwrap_or(previous);
            if carrier::is_carrier(&previous) {
                readings = carrier::unpack(&previous)?;
            } else {
                entries.push(Entry { profile: Profile { version, ..previous.clone() }, admission });
            }
        }
        Some(Self { expires, entries, readings })
    }

    /// Decodes what the store has under `key`, where no bytes mean no history. If that fails, the node reports the key
    /// until it is repaired.
    pub(crate) fn from_store(
        catalog: Catalog<'_>,
        key: Key,
        bytes: &[u8],
    ) -> Result<Self, StoreError> {
        if bytes.is_empty() {
            return Ok(Self::default());
        }
        Self::decode(bytes)
            .ok_or_else(|| catalog.report_annotation(&key, |bytes| Self::decode(bytes).is_some()))
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let carrier = carrier::pack(&self.readings, MAX_READINGS_BYTES);
        let encode_from = |first: usize| {
            let mut previous = None;
            let stored = self.entries[first..].iter().map(|entry| {
                let content = Some(entry.content());
                let is_repeat = content == previous;
                previous.clone_from(&content);
                StoredEntry {
                    version: entry.profile.version,
                    admission: entry.admission,
                    content: content.filter(|_| !is_repeat),
                }
            });
            let carrier = carrier.iter().map(|profile| StoredEntry {
                version: Version::Unset,
                admission: None,
                content: Some(profile.clone()),
            });
            codec::encode(&(self.expires, carrier.chain(stored).collect::<Vec<_>>()))
        };
        (0..=self.entries.len())
            .map(encode_from)
            .find(|bytes| bytes.len() <= MAX_HISTORY_BYTES)
            .unwrap_or_default()
    }

    pub(crate) fn merge(&mut self, mut other: Self) {
        let unread: Vec<_> = self.unread_among(&other).chain(other.unread_among(self)).collect();
        for (period, readings) in mem::take(&mut other.readings).into_iter().chain(unread) {
            self.readings.entry(period).or_default().merge(readings);
        }

        self.expires = self.expires.max(other.expires);
        self.entries.extend(other.entries);
        self.entries.sort_unstable();

        let periods: BTreeSet<_> = self
            .entries
            .iter()
            .filter_map(Entry::period)
            .chain(self.readings.keys().copied())
            .collect();
        self.readings.retain(|period, _| is_retained(*period, &periods));
        let mut kept: BTreeSet<_> = self.entries.last().into_iter().collect();
        for &period in periods.iter().filter(|period| is_retained(**period, &periods)) {
            kept.extend(self.entries.iter().rfind(|entry| entry.period() == Some(period)));
            kept.extend(self.label_sources(period).into_values());
        }
        self.entries = kept.into_iter().cloned().collect();
    }

    /// Stands in for the periods that `other` has readings of, and in which a release without readings has admitted usage.
    fn unread_among<'a>(
        &'a self,
        other: &'a Self,
    ) -> impl Iterator<Item = (Period, Readings)> + 'a {
        other
            .readings
            .keys()
            .filter_map(|period| Some((*period, self.of_earlier_release(*period)?)))
    }

    /// Gives a period without readings the terms that earlier releases invoiced: the quota of its last request.
    pub(crate) fn of_earlier_release(&self, period: Period) -> Option<Readings> {
        if self.readings.contains_key(&period) {
            return None;
        }
        let entry = self.entries.iter().rfind(|entry| {
            entry.period() == Some(period) && !matches!(entry.profile.version, Version::Credit(_))
        })?;
        let profile = self.completed(entry);
        let custom = profile.quotas.iter().find(|(id, _)| *id == period.limit.0);
        let included = custom.map_or(entry.admission.map(|(_, quota)| quota), |(_, quota)| *quota);
        Some(Readings::of_earlier_release(Terms { tier: profile.tier().into(), included }))
    }

    /// Whether a caller's terms may have changed in some period.
    pub(crate) fn has_several_terms(&self) -> bool {
        self.readings.values().any(Readings::has_several_terms)
    }

    /// Returns the profile of the last request, admitted or not.
    pub(crate) fn latest(&self) -> Option<Profile> {
        Some(self.completed(self.entries.last()?))
    }

    /// The billing periods in which requests are known to have been admitted.
    pub(crate) fn billing_periods(&self) -> BTreeSet<Period> {
        self.entries.iter().filter_map(Entry::period).filter(|one| one.anchor.is_some()).collect()
    }

    /// The labels and the quota that apply to a period of `limit`, or `None` if no admitted request had labels by then.
    /// The quota excludes credits, and is `None` if the caller was unlimited.
    pub(crate) fn bill(&self, limit: &Limit, period: Period) -> Option<(Profile, Option<u64>)> {
        let mut admitted = self.entries.iter().filter_map(|entry| Some((entry.admission?, entry)));
        let mut of_limit =
            admitted.clone().filter(|((own, _), _)| own.limit == limit.id).peekable();
        if of_limit.peek().is_none() {
            // Short windows are not tracked alongside longer ones.
            let profile = self.completed(admitted.next_back()?.1);
            let quota = profile.quota(limit);
            return Some((profile, quota));
        }

        // Settlements carry no labels, so a period may have to inherit them.
        let ((_, applied), entry) = of_limit
            .filter(|((own, _), _)| own.window_id <= period.window_id)
            .max_by_key(|((own, _), _)| (*own == period, own.window_id))?;
        let profile = self.completed(entry);
        // The limit's default may have changed since.
        let quota = profile.custom_quota(limit).unwrap_or(Some(applied));
        Some((profile, quota))
    }

    /// The latest profile, to name a period that has no [bill](Self::bill). It may be from another period, so it omits the
    /// tier unless that identifies the caller.
    pub(crate) fn name(&self, policy: &Policy) -> Option<Profile> {
        let mut profile = self.latest()?;
        profile.labels.retain(|(name, _)| name != "tier" || is_in_key(policy, name));
        Some(profile)
    }

    /// Whether the caller is known only from reports that carry nothing but its key.
    pub(crate) fn has_only_reports(&self) -> bool {
        self.entries.last().is_some_and(|entry| entry.profile.version == Version::Unset)
    }

    /// For each label, the last entry of a period that has it. An import replaces earlier imports entirely.
    fn label_sources(&self, period: Period) -> BTreeMap<&str, &Entry> {
        let mut sources = BTreeMap::new();
        for entry in self.entries.iter().filter(|entry| entry.period() == Some(period)) {
            if entry.profile.is_imported() {
                sources.clear();
            }
            sources.extend(entry.profile.labels.iter().map(|(name, _)| (name.as_str(), entry)));
        }
        sources
    }

    /// The profile of a window's last entry, with omitted labels filled in from earlier ones. An omitted tier
    /// also supplies the quotas that the entry does not set itself.
    fn completed(&self, last: &Entry) -> Profile {
        let mut profile = last.profile.clone();
        let sources = last.period().into_iter().flat_map(|period| self.label_sources(period));
        for (name, source) in sources.filter(|(_, source)| *source != last) {
            profile
                .labels
                .extend(source.profile.labels.iter().find(|(own, _)| own == name).cloned());
            if name == "tier" {
                let is_set = |limit: u64| last.profile.quotas.iter().any(|(id, _)| *id == limit);
                profile
                    .quotas
                    .extend(source.profile.quotas.iter().filter(|(id, _)| !is_set(*id)).copied());
            }
        }
        profile
    }

    fn equals_ignoring_time(&self, other: &Self) -> bool {
        let outline =
            |entry: &Entry| (entry.admission, entry.profile.is_imported(), entry.content());
        self.expires == other.expires
            && self.entries.iter().map(outline).eq(other.entries.iter().map(outline))
            && self.readings.keys().eq(other.readings.keys())
            && self.readings.values().zip(other.readings.values()).all(|(a, b)| a.is_like(b))
    }

    pub(super) fn expires(&self) -> ClusterTime {
        ClusterTime(u64::from(self.expires) * 1_000_000)
    }
}

/// Whether the store may still have a period's counts, judging by the other periods of the caller.
fn is_retained(period: Period, periods: &BTreeSet<Period>) -> bool {
    let mut later = periods
        .iter()
        .filter(|other| other.limit == period.limit && other.window_id > period.window_id);
    // A record holds two windows. Those of an abandoned billing day expire as time passes in the others.
    later.clone().filter(|other| other.anchor == period.anchor).count() < 2
        && !later.any(|other| {
            other.anchor != period.anchor && other.window_id.0 - period.window_id.0 > 2
        })
}

impl Entry {
    fn period(&self) -> Option<Period> {
        self.admission.map(|(period, _)| period)
    }

    fn content(&self) -> Profile {
        Profile { version: Version::default(), ..self.profile.clone() }
    }
}

/// An encoded history and its key.
pub(crate) type HistoryUpdate = (Key, Arc<[u8]>);

/// Where an update comes from.
#[derive(Clone, Copy)]
pub(crate) enum Origin {
    /// This node. Most updates only confirm what is stored, and are neither written nor replicated.
    Local,
    /// An import. Like a local update, but the operator has asked for it, so it is stored whatever its policy's share.
    Import,
    /// Another region. Timestamps are merged too, so that the regions' digests converge.
    Remote,
}

/// Merges histories into the store, and returns those that changed. After an error, it is safe to retry.
///
/// A stored history that cannot be read stays as it is. Its update is returned too, so that other regions get it.
/// So is a new history that the store has no space for, which never happens to those of billed policies.
pub(crate) async fn store_histories(
    catalog: Catalog<'_>,
    names: &NameCache,
    updates: &[HistoryUpdate],
    origin: Origin,
    flow: Flow,
    now: ClusterTime,
) -> Result<Vec<HistoryUpdate>, StoreError> {
    let merge = |key: Key, update: &[u8], stored: ProfileHistory, replaces: Vec<u8>| {
        let mut merged = ProfileHistory::decode(update)?;
        merged.merge(stored.clone());
        // The first attempt's bytes are merged again if the store turns out to have a history.
        if !replaces.is_empty() {
            merged.readings.values_mut().for_each(Readings::compact);
        }

        let is_redundant = match origin {
            Origin::Local | Origin::Import => merged.equals_ignoring_time(&stored),
            Origin::Remote => merged == stored,
        };
        let ttl = merged.expires().since(now).min(Window::MAX.times(3));
        (!is_redundant && ttl > Micros::ZERO).then(|| Annotation {
            key,
            ttl,
            bytes: merged.encode().into(),
            replaces,
            is_optional: !matches!(origin, Origin::Import) && !names.is_billed(key.limit),
        })
    };

    tokio::task::yield_now().await;

    // The first attempt assumes a new caller. If that is wrong, it serves as the read.
    let mut annotations: Vec<_> = updates
        .iter()
        .filter_map(|(key, bytes)| merge(*key, bytes, ProfileHistory::default(), Vec::new()))
        .collect();
    let mut changed = Vec::new();
    for _ in 0..MAX_SWAP_ATTEMPTS {
        let conflicts = catalog.write_annotations_in(flow, &annotations).await?;
        for (note, conflict) in mem::take(&mut annotations).into_iter().zip(conflicts) {
            if let Some(bytes) = conflict
                && let Ok(stored) = ProfileHistory::from_store(catalog, note.key, &bytes)
            {
                annotations.extend(merge(note.key, &note.bytes, stored, bytes));
            } else {
                changed.push((note.key, note.bytes));
            }
        }
        if annotations.is_empty() {
            return Ok(changed);
        }
    }
    Err(StoreError::rejected("other nodes keep changing a caller's labels".into()))
}

#[cfg(test)]
mod tests {
    use tidegate_core::policy::PolicySet;
    use tidegate_core::time::{Anchor, WindowId};

    use super::*;

    fn limit() -> Limit {
        let text = "[[policy]]\nname = 'plan'\nkey = ['api_key']\n\
                    limit = [{ name = 'monthly', quota = 9, window = 'month', anchor = 'date' }]";
        PolicySet::parse(text).unwrap().policies[0].limits[0].clone()
    }

    fn period(day: u8, window: u64) -> Period {
        Period { limit: limit().id, anchor: Anchor::new(1, day), window_id: WindowId(window) }
    }

    /// Merges requests in many orders, which must agree. Each has a tier, a billing day, and a window if admitted. Their
    /// quotas are 100, 101 and so on.
    fn history(requests: &[(&str, u8, Option<u64>)]) -> ProfileHistory {
        let mut updates = Vec::new();
        for (time, &(tier, day, window)) in (0..).zip(requests) {
            let profile = Profile {
                version: Version::Request(time),
                labels: Vec::from_iter((!tier.is_empty()).then(|| ("tier".into(), tier.into()))),
                ..Profile::default()
            };
            let admission = window.map(|window| (period(day, window), 100 + time));
            updates.push(ProfileHistory::new(profile, admission, ClusterTime(time)));
        }

        let mut results = BTreeSet::new();
        for _ in requests {
            updates.rotate_left(1);
            let mut merged = ProfileHistory::default();
            for pass in [updates.clone(), updates.iter().rev().cloned().collect()] {
                pass.into_iter().for_each(|update| merged.merge(update));
                results.insert(merged.encode());
            }
        }
        assert_eq!(results.len(), 1);
        ProfileHistory::decode(results.first().unwrap()).unwrap()
    }

    #[track_caller]
    fn assert_bill(history: &ProfileHistory, period: Period, tier: &str, quota: u64) {
        let (profile, applied) = history.bill(&limit(), period).unwrap();
        assert_eq!((&*profile.labels[0].1, applied), (tier, Some(quota)));
    }

    #[test]
    fn a_window_keeps_the_terms_of_its_last_admitted_request() {
        let history = history(&[
            ("trial", 5, Some(7)),
            ("pro", 5, Some(7)),
            ("free", 5, Some(8)),
            ("blocked", 5, None),
        ]);
        assert!(history.bill(&limit(), period(5, 6)).is_none());
        assert_bill(&history, period(5, 7), "pro", 101);
        assert_bill(&history, period(5, 8), "free", 102);
        assert_eq!(history.latest().unwrap().labels[0].1, "blocked");
    }

    #[test]
    fn periods_that_start_in_the_same_month_keep_their_own_terms() {
        let history = history(&[("free", 20, Some(7)), ("pro", 5, Some(7)), ("max", 5, Some(8))]);
        assert_bill(&history, period(20, 7), "free", 100);
        assert_bill(&history, period(5, 7), "pro", 101);
        assert_eq!(history.billing_periods().len(), 3);
    }

    #[test]
    fn an_omitted_label_keeps_its_value() {
        let history = history(&["trial", "pro", "", ""].map(|tier| (tier, 5, Some(7))));
        assert_bill(&history, period(5, 7), "pro", 103);
        assert_eq!(history.entries.len(), 2);
    }

    #[test]
    fn old_windows_and_abandoned_billing_days_are_discarded() {
        let day = |index| if index < 10 { 20 } else { 5 };
        let requests: Vec<_> = (0..30).map(|index| ("pro", day(index), Some(index / 3))).collect();
        assert!(history(&requests).billing_periods().into_iter().eq([period(5, 8), period(5, 9)]));
    }
}
