//! Usage that this node has dropped, kept until it is logged.

use alloc::{collections::BTreeMap, vec::Vec};
use core::mem;

use super::{Engine, PendingUsage};
use crate::{
    guard::{Guard, GuardFamily},
    ids::LimitId,
};

/// The number of [`Loss`]es beyond which further limits are grouped together.
const MAX_GROUPS: usize = 64;
/// The length of [`Loss::records`].
const MAX_RECORDS: usize = 100;
/// The number of limits whose lost units are counted separately.
const MAX_COUNTED_LIMITS: usize = 4_096;

/// The reason why usage never reached the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum LossCause {
    /// The node had no capacity to buffer it.
    #[error("too much usage was already waiting for the store")]
    Overflow,
    /// The record is unusable, the reservation had expired, or the idempotency key belongs to another request.
    #[error("the store rejected the write")]
    Rejected,
    /// A report or settlement was still failing after a day.
    #[error("the store did not accept it within a day")]
    TimedOut,
}

/// Usage that was dropped for one cause. Limits are kept apart, so that a busy rate limit cannot hide a billing quota.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loss {
    /// The cause.
    pub cause: LossCause,
    /// The total, including units that are not in `records`.
    pub units: u64,
    /// The first 100 records.
    pub records: Vec<PendingUsage>,
}

#[derive(Debug, Default)]
pub(crate) struct Losses {
    /// Units lost since the node started.
    pub(super) total: u64,
    pub(super) by_limit: BTreeMap<Option<LimitId>, u64>,
    unlogged: BTreeMap<(LossCause, Option<LimitId>), Loss>,
}

impl Losses {
    fn count(&mut self, usage: &PendingUsage) {
        self.total = self.total.saturating_add(usage.units);

        let limit = Some(usage.key.limit).filter(|limit| {
            self.by_limit.len() < MAX_COUNTED_LIMITS || self.by_limit.contains_key(&Some(*limit))
        });
        let units = self.by_limit.entry(limit).or_default();
        *units = units.saturating_add(usage.units);
    }

    pub(crate) fn record(&mut self, cause: LossCause, usage: PendingUsage) {
        if usage.units == 0 {
            return;
        }
        self.count(&usage);

        let limit = Some(usage.key.limit).filter(|limit| {
            self.unlogged.len() < MAX_GROUPS || self.unlogged.contains_key(&(cause, Some(*limit)))
        });
        let empty = Loss { cause, units: 0, records: Vec::new() };
        let loss = self.unlogged.entry((cause, limit)).or_insert(empty);
        loss.units = loss.units.saturating_add(usage.units);
        if loss.records.len() < MAX_RECORDS {
            loss.records.push(usage);
        }
    }
}

impl<G: GuardFamily> Engine<G> {
    /// Returns the losses since the last call. They are already included in
    /// [`lost_units`](super::EngineStatus::lost_units).
    pub fn take_losses(&self) -> Vec<Loss> {
        self.node.losses.with(|losses| mem::take(&mut losses.unlogged)).into_values().collect()
    }

    /// Adds usage that was dropped outside the engine to [`lost_units`](super::EngineStatus::lost_units).
    pub fn count_lost(&self, lost: &[PendingUsage]) {
        self.node.losses.with(|losses| lost.iter().for_each(|usage| losses.count(usage)));
    }
}
