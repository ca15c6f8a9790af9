//! How do counts get from the local store to other regions, and back? [`observe`] is the way out, and [`merge`] the way
//! in. The other modules deliver changes that those two have missed.
//!
//! - **State:** the changes to merge, and the records to read again.
//! - **Invariant:** a frame is acknowledged only once its changes are merged, unusable, or left to anti-entropy.
//! - **May call:** `escrow` and `state`.

use alloc::sync::Arc;
use core::sync::atomic::AtomicU64;

use self::{merge_queue::MergeQueue, read_repair::WeightSamples, unseen_changes::RefreshQueue};
use super::{NodeState, Peers, Transfers};
use crate::guard::{Guard, GuardFamily};

mod anti_entropy;
mod merge;
pub(crate) mod merge_queue;
mod observe;
mod read_repair;
pub(crate) mod unseen_changes;

/// Processes store replies and changes from other regions.
pub(crate) struct StoreSync<G: GuardFamily> {
    node: Arc<NodeState<G>>,
    peers: Arc<Peers<G>>,
    transfers: Arc<Transfers<G>>,
    pub(crate) merges: G::GuardOf<MergeQueue>,
    pub(crate) samples: G::GuardOf<WeightSamples>,
    pub(crate) refreshes: G::GuardOf<RefreshQueue>,
    /// The number of replies that showed a record with the maximum number of entries.
    pub(crate) full_records: AtomicU64,
}

impl<G: GuardFamily> StoreSync<G> {
    pub(crate) fn new(
        node: Arc<NodeState<G>>,
        peers: Arc<Peers<G>>,
        transfers: Arc<Transfers<G>>,
    ) -> Self {
        Self {
            merges: Guard::new(MergeQueue::default()),
            samples: Guard::new(WeightSamples::default()),
            refreshes: Guard::new(RefreshQueue::default()),
            full_records: AtomicU64::new(0),
            node,
            peers,
            transfers,
        }
    }
}
