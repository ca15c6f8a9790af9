//! The region configuration as seen by the request path. Replication owns it and publishes each change here.

use alloc::sync::Arc;
use core::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use crate::{
    lock::{Lock, LockFamily},
    region_weights::Regions,
};

/// The latest known region configuration. Its lock comes last in the lock order.
pub(crate) struct CurrentRegions<L: LockFamily> {
    regions: L::LockOf<Arc<Regions>>,
    /// The number of regions, kept outside the lock because every check reads it.
    count: AtomicUsize,
    share_limits: bool,
    is_loaded: AtomicBool,
}

impl<L: LockFamily> CurrentRegions<L> {
    pub(crate) fn new(regions: Regions) -> Self {
        Self {
            count: AtomicUsize::new(regions.iter().count()),
            share_limits: regions.share_limits(),
            is_loaded: AtomicBool::new(!regions.share_limits()),
            regions: Lock::new(Arc::new(regions)),
        }
    }

    pub(crate) fn get(&self) -> Arc<Regions> {
        self.regions.with(|regions| Arc::clone(regions))
    }

    pub(crate) fn set(&self, new: &Arc<Regions>) {
        self.regions.with(|regions| regions.clone_from(new));
        self.count.store(new.iter().count(), Ordering::Relaxed);
    }

    /// Whether the weights may be used for spending. Until the store has been read, they only come from the node's
    /// file. Read this before [`get`](Self::get).
    pub(crate) fn is_loaded(&self) -> bool {
        self.is_loaded.load(Ordering::Acquire)
    }

    pub(crate) fn set_loaded(&self, is_loaded: bool) {
        self.is_loaded.store(is_loaded, Ordering::Release);
    }

    /// The number of participating regions, at least 1.
    pub(crate) fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// Whether the node's settings name regions that share `strict` limits. That never changes while it runs.
    pub(crate) const fn share_limits(&self) -> bool {
        self.share_limits
    }
}
