//! One region's part of an import: reading callers from its store, and charging them there.

use std::{collections::BTreeMap, sync::Arc};

use bincode::{Decode, Encode};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tidegate_core::{
    check::{MatchedLimit, Purpose},
    engine::{Credit, CreditError, ImportFailure, WindowUsage},
    ids::{RegionName, RegionNumber},
    policy::{Limit, Policy},
    store::{Counts, MAX_COUNT},
    store_guard::Flow,
    time::{Anchor, WindowId},
};

use super::{MAX_IMPORT_ROWS, MAX_STORE_CALLS};
use crate::{
    callers::{Origin, Period, Profile, ProfileHistory, Score, Version, name_key, store_histories},
    fleet::{
        Fleet,
        peers::{
            error::RegionError,
            messages::{CallerWindow, ReadQuery, Write, WriteQuery},
        },
        usage::queries::round::find_limit,
    },
    service::AdjustmentError,
};

/// A caller's window according to one region.
#[derive(Debug, Default, Encode, Decode)]
pub(crate) struct Reading {
    /// Used and refunded units, by region number.
    counts: BTreeMap<u32, (u64, u64)>,
    /// The units of each credit, by its number.
    pub(super) credits: BTreeMap<u32, u64>,
    pub(super) profile: Option<Profile>,
    pub(super) has_debt: bool,
    pub(super) has_ended: bool,
}

impl Reading {
    /// Merges the counts of several regions' readings, as replication eventually will.
    pub(super) fn merge<'a>(readings: impl Iterator<Item = &'a Self>) -> Self {
        let mut merged = Self::default();
        for (&region, &(used, refunded)) in readings.flat_map(|reading| &reading.counts) {
            let known = merged.counts.entry(region).or_default();
            *known = (known.0.max(used), known.1.max(refunded));
        }
        merged
    }

    pub(super) fn counts_of(&self, region: &str) -> Counts {
        let number = RegionName::new(region).ok().map(|name| RegionNumber::of(&name).0);
        let (used, refunded) =
            number.and_then(|number| self.counts.get(&number)).copied().unwrap_or_default();
        Counts { used, refunded: refunded.min(used) }
    }

    /// The net usage of all regions.
    pub(super) fn total(&self) -> u64 {
        let net = self.counts.values().map(|(used, refunded)| used.saturating_sub(*refunded));
        net.fold(0, u64::saturating_add)
    }

    fn add(&mut self, usage: &WindowUsage) {
        self.credits.extend(&usage.credits);
        for (region, counts) in &usage.regions {
            let (used, refunded) = self.counts.entry(region.0).or_default();
            *used = used.saturating_add(counts.used);
            *refunded = refunded.saturating_add(counts.refunded);
        }
    }
}

impl Fleet {
    pub(crate) async fn read_import(&self, query: &ReadQuery) -> Result<Vec<Reading>, RegionError> {
        let policies = self.limiter().policies();
        let (policy, limit) = find_limit(&policies, query.limit)?;
        let store = LimitStore { fleet: self, policy, limit };
        let records = &query.records[..query.records.len().min(MAX_IMPORT_ROWS)];

        let profiles = store.profiles(records).await?;
        let reads: Vec<_> = records.iter().map(|record| store.read(*record)).collect();
        let mut readings: Vec<_> =
            stream::iter(reads).buffered(MAX_STORE_CALLS).try_collect().await?;

        for (reading, profile) in readings.iter_mut().zip(profiles) {
            reading.profile = profile;
        }
        Ok(readings)
    }

    pub(crate) async fn write_import(&self, query: &WriteQuery) -> Result<(), RegionError> {
        let policies = self.limiter().policies();
        let (policy, limit) = find_limit(&policies, query.limit)?;
        let store = LimitStore { fleet: self, policy, limit };
        let writes = &query.writes[..query.writes.len().min(MAX_IMPORT_ROWS)];

        store.write_labels(writes).await?;
        let charges: Vec<_> = writes.iter().map(|write| store.charge(write)).collect();
        stream::iter(charges).buffer_unordered(MAX_STORE_CALLS).try_collect().await
    }
}

/// The local store's records of one limit.
struct LimitStore<'a> {
    fleet: &'a Fleet,
    policy: &'a Policy,
    limit: &'a Limit,
}

impl LimitStore<'_> {
    fn matched(&self, record: CallerWindow, cost: u64) -> MatchedLimit {
        self.matched_under(self.policy.only(self.limit, record.quota), record, cost)
    }

    fn matched_under(&self, policy: Policy, record: CallerWindow, cost: u64) -> MatchedLimit {
        let policy = Arc::new(policy);
        MatchedLimit { policy, caller: self.limit.key(record.caller(), record.anchor).caller, cost }
    }

    /// Grants a write's credits, unless its window has ended.
    async fn grant(&self, Write { record, credits, .. }: &Write) -> Result<(), RegionError> {
        let limiter = self.fleet.limiter();
        let window = self.limit.window.at_anchor(record.anchor);
        // A caller that is blocked or unlimited now keeps the credits that it had before.
        let quota = record.quota.filter(|quota| *quota > 0).or(Some(self.limit.quota));

        for &(number, amount) in credits {
            if window.id_at(limiter.cluster_time()).0 != record.window_id {
                break;
            }
            let matched = self.matched(CallerWindow { quota, ..*record }, 1);
            let _permit = self.fleet.import_calls.acquire().await;
            match limiter.grant(matched, Credit { limit: self.limit.id, amount, number }).await {
                Ok(_) | Err(CreditError::IdempotencyMismatch) => {}
                Err(error) => return Err(AdjustmentError::from(error).into()),
            }
        }
        Ok(())
    }

    /// Runs one command. Returns `None` if the window has ended.
    async fn call(
        &self,
        purpose: Purpose,
        matched: &MatchedLimit,
        window_id: u64,
        version: u64,
    ) -> Result<Option<WindowUsage>, RegionError> {
        let _permit = self.fleet.import_calls.acquire().await;
        match self.fleet.limiter().run_import(purpose, matched, WindowId(window_id), version).await
        {
            Ok(usage) => Ok(Some(usage)),
            Err(ImportFailure::WindowEnded) => Ok(None),
            Err(ImportFailure::Unconfirmed) => Err(RegionError::Unconfirmed),
            Err(ImportFailure::Conflict { version }) => {
                Err(RegionError::ImportConflict { version })
            }
        }
    }

    /// Sums the caller's record and its second counter, as an export does.
    async fn read(&self, record: CallerWindow) -> Result<Reading, RegionError> {
        let mut reading = Reading::default();
        let own = self.policy.only(self.limit, record.quota.or(Some(self.limit.quota)));
        for policy in [own, self.policy.derive(vec![self.limit.second_counter()])] {
            let matched = self.matched_under(policy, record, 0);
            let Some(usage) = self.call(Purpose::Usage, &matched, record.window_id, 0).await?
            else {
                return Ok(Reading { has_ended: true, ..Reading::default() });
            };
            reading.add(&usage);
            reading.has_debt |= usage.has_debt && record.quota.is_some();
        }
        Ok(reading)
    }

    /// Raises the region's charges to the write's total. After a second conflict, the client repeats the round.
    async fn charge(&self, write: &Write) -> Result<(), RegionError> {
        // Credits come first, or a `strict` limit would take the usage that they cover for a debt.
        self.grant(write).await?;
        match self.try_charge(write, 0).await {
            Err(RegionError::ImportConflict { version }) => self.try_charge(write, version).await,
            result => result,
        }
    }

    async fn try_charge(&self, write: &Write, version: u64) -> Result<(), RegionError> {
        let record = write.record;
        let before = self.read(record).await?;
        if before.has_ended {
            return Ok(());
        }

        let charged = before.counts_of(self.fleet.own_region()).used;
        let cost = write.charged.saturating_sub(charged).min(MAX_COUNT);
        self.call(Purpose::Report, &self.matched(record, cost), record.window_id, version).await?;

        let score = Score::from_usage(before.total().saturating_add(cost), record.quota);
        let scores = &self.fleet.limiter().callers().scores;
        if !self.policy.labels.is_empty() {
            scores.note(self.limit.id, record.caller(), WindowId(record.window_id), score);
        }
        Ok(())
    }

    async fn profiles(
        &self,
        records: &[CallerWindow],
    ) -> Result<Vec<Option<Profile>>, RegionError> {
        let keys: Vec<_> =
            records.iter().map(|record| name_key(&self.policy.id, record.caller())).collect();
        let catalog = self.fleet.limiter().store().catalog();
        let read = |(key, note): (&_, Option<Vec<u8>>)| {
            Ok(ProfileHistory::from_store(catalog, *key, &note.unwrap_or_default())?.latest())
        };
        keys.iter().zip(catalog.annotations(&keys).await?).map(read).collect()
    }

    async fn write_labels(&self, writes: &[Write]) -> Result<(), RegionError> {
        // All limits of a policy share a profile, so it must outlive the usage of each.
        let now = self.fleet.limiter().cluster_time();
        let expiries = self.policy.limits.iter().map(|limit| {
            // This anchor gives every billing period its latest end.
            let latest = limit.window.at_anchor(Anchor::new(12, 31));
            latest.kept_until(latest.end(limit.window.id_at(now)))
        });
        let expires = expiries.max().unwrap_or(now);

        let records: Vec<_> = writes.iter().map(|write| write.record).collect();
        let profiles = self.profiles(&records).await?;
        let mut updates = Vec::new();
        for (Write { record, labels, .. }, stored) in writes.iter().zip(profiles) {
            let Some(labels) = labels.clone() else { continue };
            let mut profile =
                Profile { version: Version::Import(now.0), labels, ..stored.unwrap_or_default() };
            profile.set_terms(self.limit, record.quota, record.anchor);

            let window_id = WindowId(record.window_id);
            let period = Period { limit: self.limit.id, anchor: record.anchor, window_id };
            let quota = record.quota.unwrap_or(self.limit.quota);
            let history = ProfileHistory::new(profile, [(period, quota)], expires);
            updates.push((name_key(&self.policy.id, record.caller()), history.encode().into()));
        }

        let limiter = self.fleet.limiter();
        let stored = store_histories(
            limiter.store().catalog(),
            &limiter.callers().names,
            &updates,
            Origin::Import,
            Flow::Catalog,
            now,
        );
        limiter.callers().names.replicate(stored.await?);
        Ok(())
    }
}
