//! Notices that Redis has lost data, and adds this node's [losses](crate::callers::Losses) to its region's list.

use std::{mem, time::Duration};

use bincode::{Decode, Encode};
use tidegate_core::{
    ids::StoreEpoch,
    store::StoreShard,
    time::{ClusterTime, Micros, StoreTime},
};
use tidegate_store::{LOSS_LIST, LastWrite, catalog::Annotation};
use tidegate_system::clock;
use tracing::{debug, field, warn};

use super::gaps::Gap;
use crate::{
    background::lost_usage,
    callers::{
        Losses, UtcTime,
        losses::{RETENTION, Span},
    },
    fleet::{Fleet, peers::error::RegionError},
};

const TICK: Duration = Duration::from_millis(500);
/// How far a replica or an append-only file may be behind while the node keeps running.
const TOLERATED_LAG: Micros = Micros::from_secs(2);
/// Attempts at one change to the list, which all nodes of a region share.
const MAX_ATTEMPTS: usize = 8;

/// The writes that a shard has confirmed to this node. They are compared with the shard's next epoch.
#[derive(Debug, Clone, Copy, Default, Encode, Decode)]
struct Confirmed {
    /// Zero until the shard has responded.
    epoch: u64,
    /// The store's time of the latest write.
    latest: u64,
    /// A write that must survive. A failover may lose the later ones, which the node restores from its cache.
    settled: u64,
    /// The write that becomes `settled` next.
    settling: u64,
    /// Whether another region had, or was receiving, all global usage.
    is_replicated: bool,
}

impl Confirmed {
    fn new(LastWrite { epoch, at }: LastWrite) -> Self {
        Self { epoch: epoch.0, latest: at.0, settled: at.0, settling: at.0, is_replicated: false }
    }

    fn advance(&mut self, latest: StoreTime) {
        self.latest = self.latest.max(latest.0);
        if StoreTime(self.settling) + TOLERATED_LAG <= latest {
            self.settled = mem::replace(&mut self.settling, latest.0);
        }
    }
}

/// A node's evidence of losses. Its checkpoint carries this across a restart.
#[derive(Debug, Default, Encode, Decode)]
pub(crate) struct LossEvidence {
    shards: Vec<Confirmed>,
    losses: Losses,
}

#[derive(Debug, Default)]
pub(crate) struct LossState {
    shards: Vec<Confirmed>,
    /// The losses that this node last added to the list, and the shards' epochs at that time.
    recorded: (Losses, Vec<StoreEpoch>),
}

/// Everything that a region knows to be missing from its store.
#[derive(Debug, Encode, Decode)]
pub(crate) struct RegionLosses {
    pub(crate) losses: Losses,
    pub(crate) gaps: Vec<Gap>,
    /// The store's present identity.
    pub(crate) store: Option<String>,
}

impl Fleet {
    /// Never returns.
    pub(crate) async fn track_losses(&self) {
        let mut ticks = clock::ticks(TICK);
        loop {
            ticks.tick().await;
            // Other tasks report a store that fails.
            if let Err(error) = self.record_losses().await {
                debug!("could not update the list of losses: {error}");
            }
        }
    }

    /// Makes sure that the region's list has this node's losses.
    pub(crate) async fn record_losses(&self) -> Result<(), RegionError> {
        let epochs = self.compare_epochs().await?;
        let limiter = self.limiter();
        let own = limiter.callers().losses.lock().clone();
        // A store in a new epoch may have lost the list too.
        let next = (own, epochs);
        if next.0 == Losses::default() || self.losses.lock().recorded == next {
            return Ok(());
        }

        let mut stored = self.stored_losses().await?;
        for _ in 0..MAX_ATTEMPTS {
            let mut list = Losses::decode(&stored).ok_or(RegionError::UnreadableLosses)?;
            list.merge(&next.0, limiter.cluster_time());
            let bytes = list.encode().into();
            let change = Annotation {
                key: LOSS_LIST,
                ttl: RETENTION,
                bytes,
                replaces: stored,
                is_optional: false,
            };
            match limiter.store().catalog().write_annotations(&[change]).await?.pop().flatten() {
                Some(changed) => stored = changed,
                None => {
                    self.losses.lock().recorded = next;
                    return Ok(());
                }
            }
        }
        Err(RegionError::Restoring)
    }

    /// Checks whether the shards that have begun a new epoch still have this node's last write. Returns all epochs.
    async fn compare_epochs(&self) -> Result<Vec<StoreEpoch>, RegionError> {
        let latest = self.limiter().store().last_writes();
        self.losses.lock().shards.resize(latest.len(), Confirmed::default());

        // A shard without an epoch has not responded yet.
        for (index, write) in latest.iter().enumerate().filter(|(_, write)| write.epoch.0 > 0) {
            let mut known = self.losses.lock().shards[index];
            if known.epoch != write.epoch.0 {
                self.check_for_loss(StoreShard(index as u16), known).await?;
                known = Confirmed::new(*write);
            }
            known.advance(write.at);
            // A region that connects during an outage gets nothing from the store.
            if self.control.store_state() == "ok" {
                known.is_replicated = self.is_replicated(known.is_replicated);
            }
            self.losses.lock().shards[index] = known;
        }
        Ok(latest.into_iter().map(|write| write.epoch).collect())
    }

    async fn check_for_loss(&self, shard: StoreShard, known: Confirmed) -> Result<(), RegionError> {
        let limiter = self.limiter();
        let write = LastWrite { epoch: StoreEpoch(known.epoch), at: StoreTime(known.settled) };
        // A first start has nothing to lose.
        if known.epoch > 0
            && let Some((from, until)) = limiter.store().lost_period(shard, write).await?
        {
            let since = (from.0 > 0).then(|| field::display(UtcTime(from.0)));
            warn!(
                shard = shard.0,
                since,
                "Redis has lost writes: unless another region has the usage, exports fail, and you should import the last one"
            );
            let lost = Span { from: ClusterTime(from.0), until: ClusterTime(until.0) };
            let loss = Losses::of_store(lost, ClusterTime(known.latest), known.is_replicated);
            lost_usage::remember_store_loss(limiter, &loss);
        }
        Ok(())
    }

    /// Whether another region has this one's global usage. One that has left still has it, until there is more.
    fn is_replicated(&self, was_replicated: bool) -> bool {
        let limiter = self.limiter();
        let regions = limiter.engine().other_regions(limiter.clock().now());
        !limiter.status().needs_anti_entropy
            && regions.iter().any(|it| it.has_route || was_replicated && it.unacknowledged == 0)
    }

    /// Whether this node knows of a loss that the region's list may lack.
    pub(crate) fn has_unrecorded_losses(&self) -> bool {
        let own = self.limiter().callers().losses.lock().clone();
        own != Losses::default() && own != self.losses.lock().recorded.0
    }

    pub(crate) async fn local_losses(&self) -> Result<RegionLosses, RegionError> {
        let stored = self.stored_losses().await?;
        Ok(RegionLosses {
            losses: Losses::decode(&stored).ok_or(RegionError::UnreadableLosses)?,
            gaps: self.local_gaps().await?,
            store: self.store_identity(),
        })
    }

    async fn stored_losses(&self) -> Result<Vec<u8>, RegionError> {
        let catalog = self.limiter().store().catalog();
        let bytes = catalog.annotations(&[LOSS_LIST]).await?.pop().flatten().unwrap_or_default();
        let is_readable = |bytes: &[u8]| Losses::decode(bytes).is_some();
        if !is_readable(&bytes) {
            catalog.report_annotation(&LOSS_LIST, is_readable);
        }
        Ok(bytes)
    }

    pub(crate) fn loss_evidence(&self) -> LossEvidence {
        let losses = self.limiter().callers().losses.lock().clone();
        let mut shards = self.losses.lock().shards.clone();
        for (known, write) in shards.iter_mut().zip(self.limiter().store().last_writes()) {
            if known.epoch == write.epoch.0 {
                known.advance(write.at);
            }
            // The next process has no cache to restore anything from.
            known.settled = known.latest;
            known.settling = known.latest;
        }
        LossEvidence { shards, losses }
    }

    pub(crate) fn resume_losses(&self, LossEvidence { shards, losses }: LossEvidence) {
        self.losses.lock().shards = shards;
        lost_usage::remember(self.limiter(), &losses);
    }
}
