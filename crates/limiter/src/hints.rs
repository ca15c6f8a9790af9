//! Hints: pending writes outside the engine, on their way from a checkpoint or a stopped node to their region's store.

use std::{collections::BTreeMap, mem, sync::Arc};

use bincode::{Decode, Encode};
use parking_lot::{Mutex, MutexGuard};
use tidegate_core::{
    engine::{PendingUsage, PendingWrite},
    finality::HandoffPart,
    time::ClusterTime,
};

use crate::codec;

/// The hint size. Each hint must fit in one request.
const MAX_HINT_BYTES: usize = 48_000;

/// Pending writes for the store of one region. Checkpoints store this encoding.
#[derive(Debug, Clone, Encode, Decode)]
pub(crate) struct Hint {
    pub(crate) id: u128,
    pub(crate) region: String,
    pub(crate) created: ClusterTime,
    /// An encoded `Vec<PendingWrite>`.
    pub(crate) writes: Arc<[u8]>,
    /// Set if a stopping process has sent it.
    pub(crate) handoff: Option<HandoffPart>,
}

impl Hint {
    pub(crate) fn new(region: &str, created: ClusterTime, writes: &[PendingWrite]) -> Self {
        Self {
            id: rand::random(),
            region: region.to_owned(),
            created,
            writes: codec::encode(&writes).into(),
            handoff: None,
        }
    }

    /// Divides a region's pending writes into hints.
    pub(crate) fn pack(
        region: &str,
        created: ClusterTime,
        pending: impl IntoIterator<Item = PendingWrite>,
    ) -> Vec<Self> {
        let mut hints = Vec::new();
        let mut writes = Vec::new();
        let mut bytes = 0;
        for write in pending {
            let size = codec::encode(&write).len();
            if bytes + size > MAX_HINT_BYTES {
                hints.push(Self::new(region, created, &mem::take(&mut writes)));
                bytes = 0;
            }
            writes.push(write);
            bytes += size;
        }
        if !writes.is_empty() {
            hints.push(Self::new(region, created, &writes));
        }
        hints
    }

    pub(crate) fn is_for(&self, region: &str) -> bool {
        self.region == region
    }

    pub(crate) fn has_writes(&self) -> bool {
        *self.writes != *codec::encode(&Vec::<PendingWrite>::new())
    }

    pub(crate) fn pending_writes(&self) -> Vec<PendingWrite> {
        codec::decode(&self.writes).unwrap_or_default()
    }

    pub(crate) fn usage(&self) -> Vec<PendingUsage> {
        self.pending_writes().iter().flat_map(PendingWrite::usage).collect()
    }

    pub(crate) fn size(&self) -> usize {
        size_of::<Self>()
            + self.region.len()
            + self.writes.len()
            + codec::encode(&self.handoff).len()
    }
}

/// The hints that this node is responsible for.
#[derive(Debug, Default)]
pub(crate) struct HeldHints(Mutex<HintState>);

#[derive(Debug, Default)]
pub(crate) struct HintState {
    pub(crate) by_id: BTreeMap<u128, Hint>,
    /// Whether the node has begun to empty its queues. Whatever adds to them holds the lock and checks this.
    pub(crate) is_stopping: bool,
    /// Whether the stopping node has taken usage out of its engine. The store still lacks it once a peer has it.
    pub(crate) has_left_usage: bool,
}

impl HintState {
    /// Whether the store of `region`, which is this node's, lacks usage that is not in the engine.
    pub(crate) fn has_usage_for(&self, region: &str) -> bool {
        self.has_left_usage
            || self.by_id.values().any(|hint| hint.is_for(region) && hint.has_writes())
    }
}

impl HeldHints {
    pub(crate) fn lock(&self) -> MutexGuard<'_, HintState> {
        self.0.lock()
    }

    pub(crate) fn hold(&self, hints: Vec<Hint>) {
        self.lock().by_id.extend(hints.into_iter().map(|hint| (hint.id, hint)));
    }

    pub(crate) fn all(&self) -> Vec<Hint> {
        self.lock().by_id.values().cloned().collect()
    }

    pub(crate) fn by_region(&self) -> BTreeMap<String, Vec<Hint>> {
        let mut regions: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for hint in self.all() {
            regions.entry(hint.region.clone()).or_default().push(hint);
        }
        regions
    }
}
