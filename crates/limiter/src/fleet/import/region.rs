//! One region's part of an import: reading callers from its store, and charging them there.

use std::sync::Arc;

use bincode::{Decode, Encode};
use futures_util::{StreamExt as _, TryStreamExt as _, future::join, stream};
use tidegate_core::{
    billing::{Readings, Terms},
    check::{MatchedLimit, Purpose},
    engine::{Credit, CreditError, ImportFailure, WindowUsage},
    ids::{Caller, RegionName, RegionNumber},
    policy::{Limit, Policy},
    store::MAX_COUNT,
    store_guard::Flow,
    time::{Anchor, WindowId},
};
use tokio::sync::Semaphore;

use super::{MAX_IMPORT_ROWS, MAX_STORE_CALLS, REGION_TIMEOUT};
use crate::{
    callers::{Origin, Period, Profile, ProfileHistory, Score, Version, name_key, store_histories},
    fleet::usage::queries::round::find_limit,
    peers::{Peers, Query, RegionError},
    service::{AdjustmentError, Limiter},
};

/// A caller's window according to one region.
#[derive(Debug, Default, Encode, Decode)]
pub(crate) struct Reading {
    /// The sum of the caller's record and its second counter.
    pub(super) usage: WindowUsage,
    pub(super) profile: Option<Profile>,
    pub(super) has_ended: bool,
}

/// The number under which records count a region. No usage has the number of an invalid name.
pub(super) fn region_number(name: &str) -> RegionNumber {
    RegionName::new(name).map_or(RegionNumber::NONE, |name| RegionNumber::of(&name))
}

/// One window of one caller.
#[derive(Debug, Clone, Copy, Encode, Decode)]
pub(crate) struct CallerWindow {
    pub(crate) caller: [u8; 16],
    pub(crate) window_id: u64,
    pub(crate) anchor: Option<Anchor>,
    /// `None` if the caller is unlimited.
    pub(crate) quota: Option<u64>,
}

impl CallerWindow {
    pub(crate) fn caller(&self) -> Caller {
        Caller::from_bytes(self.caller)
    }
}

#[derive(Debug, Clone, Encode, Decode)]
pub(crate) struct Write {
    pub(crate) record: CallerWindow,
    /// The region's imported usage afterwards, before refunds. Unlike an increment, a total can be delivered twice.
    pub(crate) imported: u64,
    /// The number and the units of each credit to grant.
    pub(crate) credits: Vec<(u32, u64)>,
    pub(crate) labels: Option<Vec<(String, String)>>,
    /// The usage beyond which imported units are overage, if any are.
    pub(crate) included: Option<u64>,
}

/// A region's usage of the callers in one batch.
#[derive(Debug, Clone, Encode, Decode)]
pub(crate) struct ImportReadQuery {
    pub(crate) limit: u64,
    pub(crate) records: Vec<CallerWindow>,
}

impl Query for ImportReadQuery {
    const NAME: &str = "import_read";
    type Response = Vec<Reading>;
}

/// Has a node write back its cached usage of the callers in one batch.
#[derive(Encode, Decode)]
pub(crate) struct ImportCacheQuery(pub(crate) ImportReadQuery);

impl Query for ImportCacheQuery {
    const NAME: &str = "import_cache";
    type Response = ();
}

/// A region's share of one batch.
#[derive(Debug, Clone, Default, Encode, Decode)]
pub(crate) struct ImportWriteQuery {
    pub(crate) limit: u64,
    pub(crate) writes: Vec<Write>,
}

impl Query for ImportWriteQuery {
    const NAME: &str = "import_write";
    /// A failed node's charges may still be in flight. Another node would miss them and charge again.
    const IS_REPEATABLE: bool = false;
    type Response = ();
}

/// Reads and writes this region's store for imports.
pub(crate) struct ImportTarget {
    pub(crate) limiter: Limiter,
    pub(crate) peers: Peers,
    /// The store calls of all imports.
    pub(crate) calls: Semaphore,
}

impl ImportTarget {
    /// Writes back what this node has cached of a batch's callers.
    pub(crate) async fn store_import_cache(
        &self,
        query: &ImportReadQuery,
    ) -> Result<(), RegionError> {
        let policies = self.limiter.policies();
        let (policy, limit) = find_limit(&policies, query.limit)?;
        let store = LimitStore { target: self, policy, limit };
        let records = &query.records[..query.records.len().min(MAX_IMPORT_ROWS)];

        let writes: Vec<_> = records.iter().map(|record| store.write_cached(*record)).collect();
        stream::iter(writes).buffer_unordered(MAX_STORE_CALLS).try_collect().await
    }

    /// Has every node of this region write back what it has cached of a batch's callers.
    async fn store_region_caches(&self, query: &ImportReadQuery) -> Result<(), RegionError> {
        let request = ImportCacheQuery(query.clone());
        let asked = self.peers.ask_siblings(&request, REGION_TIMEOUT);
        let (own, siblings) = join(self.store_import_cache(query), asked).await;
        if siblings.is_complete() { own } else { Err(RegionError::Unconfirmed) }
    }

    pub(crate) async fn read_import(
        &self,
        query: &ImportReadQuery,
    ) -> Result<Vec<Reading>, RegionError> {
        Box::pin(self.store_region_caches(query)).await?;

        let policies = self.limiter.policies();
        let (policy, limit) = find_limit(&policies, query.limit)?;
        let store = LimitStore { target: self, policy, limit };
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

    pub(crate) async fn write_import(&self, query: &ImportWriteQuery) -> Result<(), RegionError> {
        let policies = self.limiter.policies();
        let (policy, limit) = find_limit(&policies, query.limit)?;
        let store = LimitStore { target: self, policy, limit };
        let writes = &query.writes[..query.writes.len().min(MAX_IMPORT_ROWS)];

        store.write_labels(writes).await?;
        let charges: Vec<_> = writes.iter().map(|write| store.charge(write)).collect();
        stream::iter(charges).buffer_unordered(MAX_STORE_CALLS).try_collect().await
    }
}

/// The local store's records of one limit.
struct LimitStore<'a> {
    target: &'a ImportTarget,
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
        let limiter = &self.target.limiter;
        let window = self.limit.window.at_anchor(record.anchor);
        // A caller that is blocked or unlimited now keeps the credits that it had before.
        let quota = record.quota.filter(|quota| *quota > 0).or(Some(self.limit.quota));

        for &(number, amount) in credits {
            if window.id_at(limiter.cluster_time()).0 != record.window_id {
                break;
            }
            let matched = self.matched(CallerWindow { quota, ..*record }, 1);
            let _permit = self.target.calls.acquire().await;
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
    ) -> Result<Option<WindowUsage>, RegionError> {
        let _permit = self.target.calls.acquire().await;
        match self.target.limiter.run_import(purpose, matched, WindowId(window_id)).await {
            Ok(usage) => Ok(Some(usage)),
            Err(ImportFailure::WindowEnded) => Ok(None),
            Err(ImportFailure::Unconfirmed) => Err(RegionError::Unconfirmed),
        }
    }

    /// The caller's record and its second counter.
    fn both(&self, record: CallerWindow) -> [MatchedLimit; 2] {
        let own = self.policy.only(self.limit, record.quota.or(Some(self.limit.quota)));
        let second = self.policy.derive(vec![self.limit.second_counter()]);
        [own, second].map(|policy| self.matched_under(policy, record, 0))
    }

    async fn write_cached(&self, record: CallerWindow) -> Result<(), RegionError> {
        let _permit = self.target.calls.acquire().await;
        for matched in self.both(record) {
            if !self.target.limiter.store_cached_usage(&matched, WindowId(record.window_id)).await {
                return Err(RegionError::Unconfirmed);
            }
        }
        Ok(())
    }

    /// Reads [both](Self::both) records. Returns `None` if the window has ended.
    async fn read_both(
        &self,
        record: CallerWindow,
    ) -> Result<Option<[WindowUsage; 2]>, RegionError> {
        let [own, second] = self.both(record);
        let own = self.call(Purpose::Usage, &own, record.window_id).await?;
        let second = self.call(Purpose::Usage, &second, record.window_id).await?;
        Ok(own.zip(second).map(|(own, second)| [own, second]))
    }

    async fn read(&self, record: CallerWindow) -> Result<Reading, RegionError> {
        let Some([mut usage, second]) = self.read_both(record).await? else {
            return Ok(Reading { has_ended: true, ..Reading::default() });
        };
        usage.add_record(&second);
        usage.has_debt &= record.quota.is_some();
        Ok(Reading { usage, ..Reading::default() })
    }

    /// Raises the region's imported usage to the write's total.
    async fn charge(&self, write: &Write) -> Result<(), RegionError> {
        // Credits come first, or a `strict` limit would take the usage that they cover for a debt.
        self.grant(write).await?;

        let record = write.record;
        let Some([own, second]) = self.read_both(record).await? else { return Ok(()) };
        let before = own.net(None).saturating_add(second.net(None));
        let counts_apart = record.quota.is_none() && !self.limit.can_exceed_quota();
        let (raised, other) = if counts_apart { (second, own) } else { (own, second) };

        let region = region_number(self.target.peers.own_region());
        let total = write.imported.saturating_sub(other.imported(region)).min(MAX_COUNT);
        let added = total.saturating_sub(raised.imported(region));
        if added > 0 {
            self.call(Purpose::Report, &self.matched(record, total), record.window_id).await?;
        }
        // This one stores the quota, and collects any `strict` debt.
        self.call(Purpose::Report, &self.matched(record, 0), record.window_id).await?;

        let score = Score::from_usage(before.saturating_add(added), record.quota);
        let scores = &self.target.limiter.callers().scores;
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
        let catalog = self.target.limiter.store().catalog();
        let read = |(key, note): (&_, Option<Vec<u8>>)| {
            Ok(ProfileHistory::from_store(catalog, *key, &note.unwrap_or_default())?.latest())
        };
        keys.iter().zip(catalog.annotations(&keys).await?).map(read).collect()
    }

    async fn write_labels(&self, writes: &[Write]) -> Result<(), RegionError> {
        // All limits of a policy share a profile, so it must outlive the usage of each.
        let now = self.target.limiter.cluster_time();
        let expiries = self.policy.limits.iter().map(|limit| {
            // This anchor gives every billing period its latest end.
            let latest = limit.window.at_anchor(Anchor::new(12, 31));
            latest.kept_until(latest.end(limit.window.id_at(now)))
        });
        let expires = expiries.max().unwrap_or(now);

        let records: Vec<_> = writes.iter().map(|write| write.record).collect();
        let profiles = self.profiles(&records).await?;
        let mut updates = Vec::new();
        for (Write { record, labels, included, .. }, stored) in writes.iter().zip(profiles) {
            let Some(labels) = labels.clone() else { continue };
            let mut profile =
                Profile { version: Version::Import(now.0), labels, ..stored.unwrap_or_default() };
            profile.set_terms(self.limit, record.quota, record.anchor);

            let window_id = WindowId(record.window_id);
            let period = Period { limit: self.limit.id, anchor: record.anchor, window_id };
            let quota = record.quota.unwrap_or(self.limit.quota);
            let terms = Terms { tier: profile.tier().into(), included: *included };
            let mut history = ProfileHistory::new(profile, [(period, quota)], expires);
            if self.policy.takes_readings(self.limit) {
                history.readings.insert(period, Readings::of_import(now.0 / 1_000, terms));
            }
            updates.push((name_key(&self.policy.id, record.caller()), history.encode().into()));
        }

        let limiter = &self.target.limiter;
        let stored = store_histories(
            limiter.store().catalog(),
            &limiter.callers().names,
            &updates,
            Origin::Import,
            Flow::Catalog,
            now,
        );
        limiter.callers().names.to_regions.push(stored.await?);
        Ok(())
    }
}
