//! The admission rule of `strict` limits: a bounded counter, also called escrow (O'Neil, "The Escrow Transactional
//! Method", 1986; Balegas et al., "Extending Eventually Consistent Cloud Databases for Enforcing Numeric Invariants",
//! 2015).
//!
//! ```text
//! held = base + Σ given to this region - Σ given by this region
//! admit if: net usage of this region + cost ≤ min(held, quota)
//! ```
//!
//! Usage and transfers are summed over all epochs, so recovered and new entries add up in any order.
//!
//! The heir of a region that is gone also takes over its account: its base, its transfers and its usage.

use super::{Entries, Entry, MAX_COUNT, Record};
use crate::{
    ids::{RegionNumber, StoreEpoch},
    region_weights::AllocationRequest,
    time::WindowId,
};

impl AllocationRequest {
    /// Units that the local region holds in a window, spent or not.
    pub fn held(&self, entries: &Entries, window_id: WindowId) -> u64 {
        let (inflow, outflow) = self.flows(RegionNumber::LOCAL, entries, window_id);
        inflow.saturating_sub(outflow)
    }

    /// The units that have entered and left the allocation of this share's `owner`, apart from its own usage.
    pub(crate) fn flows(
        &self,
        owner: RegionNumber,
        entries: &Entries,
        window_id: WindowId,
    ) -> (u64, u64) {
        let mut inflow = self.base.saturating_add(entries.given_to(owner, window_id));
        let mut outflow = entries.given_by(owner, window_id);
        for region in self.inherited.regions() {
            inflow = inflow.saturating_add(entries.given_to(region, window_id));
            outflow = outflow
                .saturating_add(entries.given_by(region, window_id))
                .saturating_add(entries.net_of(region, window_id));
        }
        (inflow.min(MAX_COUNT), outflow)
    }

    /// The highest net usage that a charge may bring the local region to.
    pub fn max_usage(&self, entries: &Entries, window_id: WindowId) -> u64 {
        self.held(entries, window_id).min(self.quota)
    }
}

/// Whether a store allows a `strict` charge or transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Access {
    /// The region may spend and transfer its allocation.
    Open,
    /// The store may have lost writes, and is waiting for nodes and other regions to restore them.
    Recovering,
    /// The node computed its share from outdated region weights, and must reload them.
    StaleWeights,
}

/// The state of the shard that handled an operation on a `strict` limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct AllocationState {
    /// The shard's epoch. In a command that spans several servers, each has its own.
    pub epoch: StoreEpoch,
    /// Whether charges and transfers were allowed.
    pub access: Access,
}

impl Record {
    /// The local region's net usage in a window, over all epochs.
    pub fn local_usage(&self, window_id: WindowId) -> u64 {
        let earlier_epochs = self.entries.net_of(RegionNumber::LOCAL, window_id);
        self.counts_in(window_id).net().saturating_add(earlier_epochs).min(MAX_COUNT)
    }

    /// Charges `cost` if the region's allocation covers it. A cost of 0 checks for one unit.
    pub(super) fn spend(
        &mut self,
        request: &AllocationRequest,
        window_id: WindowId,
        cost: u64,
    ) -> bool {
        let needed = self.local_usage(window_id).saturating_add(cost.max(1));
        let is_covered = needed <= request.max_usage(&self.entries, window_id);
        if is_covered {
            self.counts_of(window_id).charge(cost);
        }
        is_covered
    }

    /// Gives unspent units to another region until it has received `total` from this one.
    ///
    /// `total` includes earlier transfers, so a repeated request gives nothing more.
    pub(super) fn transfer(
        &mut self,
        request: &AllocationRequest,
        window_id: WindowId,
        to: RegionNumber,
        total: u64,
    ) {
        let held = request.held(&self.entries, window_id);
        let unspent = held.saturating_sub(self.local_usage(window_id));
        let missing = total.saturating_sub(self.entries.given(RegionNumber::LOCAL, to, window_id));

        let units = missing.min(unspent);
        let mut entry = Entry::transfer(RegionNumber::LOCAL, self.epoch, to, window_id, units);
        entry.given += self.entries.find(&entry).map_or(0, |known| known.given);
        // A recipient of `LOCAL` or `NONE` would corrupt the record.
        if entry.is_sound() {
            self.entries.merge(entry);
        }
    }
}
