//! Keeps a node's replica in sync with its store and the other regions.
//!
//! Replicas compare the digests of their pages, and merge those that differ. This one rule loads a new node, spreads a
//! change, refills a wiped store and repairs a partition. Writes are also pushed, so that the operator learns which
//! regions have them.
//!
//! A stored page that cannot be read is neither merged nor replaced. The replica's copy stays in force meanwhile.

use std::time::Duration;

use bincode::{Decode, Encode};
use futures_util::{TryStreamExt as _, future::join_all, stream};
use rand::seq::SliceRandom as _;
use tidegate_core::{ids::Caller, store_guard::StoreFailure};
use tidegate_store::{
    StoreError,
    catalog::{OVERRIDE_PAGES, UNKNOWN_DIGEST},
};
use tokio::time::{sleep, timeout};

use super::Overrides;
use crate::{
    background::write_failures::WriteFailures,
    codec,
    fleet::nodes::override_set::{Entry, Page},
    peers::Query,
};

const START_INTERVAL: Duration = Duration::from_millis(10);
const STORE_INTERVAL: Duration = Duration::from_millis(500);
const PULL_INTERVAL: Duration = Duration::from_secs(1);
const PULL_TIMEOUT: Duration = Duration::from_secs(5);
const PUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// The pages in one response to a peer.
const MAX_PULLED_PAGES: usize = 16;
const MAX_STORE_CALLS: usize = 4;
/// How often a page's compare-and-swap is tried.
const MAX_ATTEMPTS: usize = 8;

/// A node's pages whose digests differ from these.
#[derive(Encode, Decode)]
pub(crate) struct OverridePagesQuery(pub(crate) Vec<u64>);

impl Query for OverridePagesQuery {
    const NAME: &str = "override_pages";
    type Response = Vec<(usize, Page)>;
}

/// Changes to overrides, by ID.
#[derive(Encode, Decode)]
pub(crate) struct OverrideWritesQuery(pub(crate) Vec<(Caller, Entry)>);

impl Query for OverrideWritesQuery {
    const NAME: &str = "override_writes";
    type Response = ();
}

impl Overrides {
    /// Polls the store. Never returns.
    pub(crate) async fn watch_store(&self) {
        let limiter = &self.limiter;
        while !limiter.has_started() || !limiter.store().is_reachable() {
            sleep(START_INTERVAL).await;
        }

        let failures = WriteFailures::default();
        // Damage does not change a page's digest, so each round also reads one page in full.
        for audited in (0..OVERRIDE_PAGES).cycle() {
            if let Err(error) = self.sync(&[audited]).await {
                limiter.metrics().events.override_sync_failures.inc();
                failures.report(limiter, "sync run-time overrides", &error);
            } else {
                self.control.progress.overrides_loaded.cancel();
            }
            sleep(STORE_INTERVAL).await;
        }
    }

    /// Polls its peers. Never returns.
    pub(crate) async fn pull(&self) {
        // Siblings normally sync through their store, but a node that cannot read all of it has to ask them.
        let own_region = || {
            let is_synced = self.is_loaded() && self.control.unreadable_overrides.lock().is_empty();
            Vec::from_iter((!is_synced).then(|| self.peers.own_region().to_owned()))
        };
        tokio::join!(self.pull_from(own_region), self.pull_from(|| self.peers.other_regions()));
    }

    async fn pull_from(&self, regions: impl Fn() -> Vec<String> + Sync) {
        // The store may have been wiped, so the first pull starts as soon as a peer connects.
        let connected = async {
            while regions().iter().all(|region| self.peers.peers_in(region).is_empty()) {
                sleep(START_INTERVAL).await;
            }
        };
        let _ = timeout(PULL_INTERVAL, connected).await;

        loop {
            let pulls: Vec<_> =
                regions().into_iter().map(|region| self.pull_pages(region)).collect();
            join_all(pulls).await;
            sleep(PULL_INTERVAL).await;
        }
    }

    /// Fetches the pages that differ from one region's, without pauses.
    async fn pull_pages(&self, region: String) {
        for _ in 0..OVERRIDE_PAGES.div_ceil(MAX_PULLED_PAGES) {
            let Some(pages) = self.request_pages(&region).await else { break };
            let is_last = pages.len() < MAX_PULLED_PAGES;
            for (index, theirs) in pages {
                self.replica.lock().update(index, |page| page.merge(theirs));
            }
            self.apply();
            if is_last {
                break;
            }
        }
    }

    /// Asks one random node of a region. Returns `None` if it does not respond.
    async fn request_pages(&self, region: &str) -> Option<Vec<(usize, Page)>> {
        let query = OverridePagesQuery(self.replica.lock().digests.clone());
        if region == self.peers.own_region() {
            let sibling = self.peers.peers_in(region).pop()?;
            return timeout(PULL_TIMEOUT, self.peers.send(&sibling, region, &query))
                .await
                .ok()?
                .ok();
        }

        let mut responses = self.peers.gather(&[region.to_owned()], &query, PULL_TIMEOUT).await;
        responses.responded.pop().map(|(_, pages)| pages)
    }

    /// Returns pages that differ from a peer's. They are chosen at random, so that none starves.
    pub(crate) fn differing_pages(&self, digests: &[u64]) -> Vec<(usize, Page)> {
        let replica = self.replica.lock();
        let differs = |index: &usize| digests.get(*index) != replica.digests.get(*index);
        let mut indices: Vec<_> = (0..OVERRIDE_PAGES).filter(differs).collect();
        indices.shuffle(&mut rand::rng());
        indices.truncate(MAX_PULLED_PAGES);
        indices.into_iter().map(|index| (index, replica.pages[index].clone())).collect()
    }

    /// Sends writes to the other regions, and returns those that did not confirm.
    pub(super) async fn push(&self, entries: Vec<(Caller, Entry)>) -> Vec<String> {
        let query = OverrideWritesQuery(entries);
        self.peers.gather(&self.peers.other_regions(), &query, PUSH_TIMEOUT).await.missing_regions()
    }

    /// Applies and stores another region's writes.
    pub(crate) async fn accept(&self, entries: &[(Caller, Entry)]) -> Result<(), StoreError> {
        for (id, entry) in entries {
            self.replica.lock().update(Page::index_of(*id), |page| page.insert(*id, entry.clone()));
        }
        let pages: Vec<_> = entries.iter().map(|(id, _)| Page::index_of(*id)).collect();
        self.sync(&pages).await?;
        self.require_readable(&pages)
    }

    /// Fails if the last read of one of these pages has found it unreadable.
    pub(super) fn require_readable(&self, pages: &[usize]) -> Result<(), StoreError> {
        let unreadable = self.control.unreadable_overrides.lock();
        let reason = pages.iter().find_map(|index| unreadable.get(index));
        reason.map_or(Ok(()), |reason| Err(StoreError::new(StoreFailure::Record, reason.clone())))
    }

    /// Merges the replica with the store in both directions. Applies the replica even if the store fails. The `audited`
    /// pages are read even if their digests match.
    pub(super) async fn sync(&self, audited: &[usize]) -> Result<(), StoreError> {
        let result = Box::pin(self.sync_pages(audited)).await;
        self.apply();
        result
    }

    async fn sync_pages(&self, audited: &[usize]) -> Result<(), StoreError> {
        let stored = match self.limiter.store().catalog().override_digests().await {
            // Each page then reports it.
            Err(error) if error.kind == StoreFailure::Record => {
                vec![UNKNOWN_DIGEST; OVERRIDE_PAGES]
            }
            result => result?,
        };
        let own = self.replica.lock().digests.clone();
        let is_due = |index: &usize| {
            stored.get(*index) != own.get(*index)
                || audited.contains(index)
                || self.control.unreadable_overrides.lock().contains_key(index)
        };
        let due: Vec<Result<usize, StoreError>> =
            (0..OVERRIDE_PAGES).filter(is_due).map(Ok).collect();
        stream::iter(due)
            .try_for_each_concurrent(MAX_STORE_CALLS, |index| self.sync_page(index))
            .await
    }

    /// Syncs a page, and records whether it is readable. If it is not, the other pages go on.
    async fn sync_page(&self, index: usize) -> Result<(), StoreError> {
        match self.merge_page(index).await {
            Err(error) if error.kind == StoreFailure::Record => {
                let key = self.limiter.store().catalog().overrides_key();
                let reason = format!(
                    "cannot read run-time overrides in {key} ({}): they cannot be changed, and a node without a copy \
                     does not enforce them, blocks included",
                    error.detail
                );
                self.control.unreadable_overrides.lock().insert(index, reason);
            }
            result => {
                result?;
                self.control.unreadable_overrides.lock().remove(&index);
            }
        }
        Ok(())
    }

    async fn merge_page(&self, index: usize) -> Result<(), StoreError> {
        let catalog = self.limiter.store().catalog();
        for _ in 0..MAX_ATTEMPTS {
            let (stored_digest, bytes) = catalog.override_page(index).await?;
            let stored = Page::decode(stored_digest, &bytes).ok_or_else(|| {
                StoreError::new(StoreFailure::Record, format!("field \"{index}\""))
            })?;
            // A page that an operator has removed still has its digest.
            let is_removed = bytes.is_empty() && stored_digest != 0;

            let (digest, bytes) = {
                let mut replica = self.replica.lock();
                replica.update(index, |page| page.merge(stored));
                (replica.digests[index], codec::encode(&replica.pages[index]))
            };
            if digest == stored_digest && !is_removed
                || catalog.swap_override_page(index, stored_digest, digest, bytes).await?
            {
                return Ok(());
            }
        }
        Err(StoreFailure::Timeout.into())
    }

    /// Hands the overrides to the limiter, if they have changed.
    pub(super) fn apply(&self) {
        // Held until the end, so that an older set cannot replace a newer one.
        let mut replica = self.replica.lock();
        if let Some(rules) = replica.changed_rules(self.now()) {
            self.control.set_overrides(rules);
        }
    }
}
