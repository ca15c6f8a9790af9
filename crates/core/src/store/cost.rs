//! Estimates how long Redis takes to run a command, in units of one plain charge.
//!
//! The ratios come from counting Redis's instructions. They only need to be roughly right, since the
//! [scheduler](crate::store_guard) corrects for the actual latency.

use super::{Entry, Idempotency, Inherited, LimitKind, OpKind, Operation, StoreCommand};
use crate::{algorithm::Rule, time::Micros};

/// The cost at which a batch of checks or a background command is full. It blocks Redis for about a millisecond.
pub const MAX_CALL_COST: u32 = 64;
/// The cost of an operation that the script's fast paths do not cover.
const GENERAL_COST: u32 = 4;
/// The cost of looking up and storing an idempotency record.
const IDEMPOTENCY_COST: u32 = 1;
/// The most entries of a plain merge. The fast path searches and copies the record for each.
const MAX_PLAIN_ENTRIES: usize = 16;

impl StoreCommand {
    /// The estimated work for the store, in plain charges; at least 1.
    pub fn cost(&self) -> u32 {
        // Write-backs and merges take the fast path one by one, but charges only all together.
        let has_fast_path = self.is_plain_check()
            || self.is_write_back()
            || self.operations.iter().all(|operation| operation.op_kind == OpKind::Merge);
        let floor = if has_fast_path { 1 } else { GENERAL_COST };
        let costs = self.operations.iter().map(|operation| operation.cost().max(floor));
        costs.sum::<u32>().max(1) + self.idempotency.map_or(0, |_| IDEMPOTENCY_COST)
    }

    /// Whether it has only [plain](Operation::is_plain) charges. If it has an idempotency key, the store must save its
    /// own response exactly when it admits the command.
    pub fn is_plain_check(&self) -> bool {
        let mut shares =
            self.operations.iter().filter_map(|operation| operation.limit_kind.allocation());
        if shares.any(|share| share.inherited != Inherited::NONE) {
            return false;
        }

        let is_plain_charge = |operation: &Operation| {
            matches!(operation.op_kind, OpKind::Charge { .. }) && operation.is_plain()
        };
        let has_cost =
            |operation: &Operation| matches!(operation.op_kind, OpKind::Charge { cost: 1.., .. });
        let saves_admissions = |idempotency: Idempotency| {
            idempotency.ttl > Micros::ZERO
                && !idempotency.denials
                && self.response.is_none()
                && self.progress.is_none()
                && self.operations.iter().any(has_cost)
        };
        self.operations.iter().all(is_plain_charge) && self.idempotency.is_none_or(saves_admissions)
    }

    /// Whether it only adds usage: nothing can deny it, and the store need not save its counts for a retry.
    pub fn is_write_back(&self) -> bool {
        let always_passes = |operation: &Operation| {
            matches!(operation.op_kind, OpKind::Report { .. })
                && operation.limit_kind != LimitKind::Concurrency
        };
        (self.idempotency.is_none() || self.response.is_some())
            && self.operations.iter().all(always_passes)
    }
}

impl Operation {
    /// The estimated work for the store, in plain charges.
    pub(crate) fn cost(&self) -> u32 {
        let entries = self.merge.as_ref().map_or(0, |merge| merge.entries.len() as u32);
        if self.is_plain() { 1 + entries / 3 } else { GENERAL_COST + entries / 2 }
    }

    /// Whether it changes nothing but usage and a bucket's level, as the script's fast paths require.
    pub fn is_plain(&self) -> bool {
        let has_only_usage = |entry: &Entry| {
            let Entry { region, epoch, counts, .. } = *entry;
            let usage = Entry::new(region, epoch, self.window_id, counts);
            *entry == usage && counts.used > 0 && counts.refunded == 0
        };
        match (self.op_kind, &self.merge) {
            _ if matches!(self.limit_kind, LimitKind::Meter(Rule::SlidingLog(_))) => false,
            (OpKind::Charge { hold: None, .. } | OpKind::Report { .. }, _) => {
                self.denied == 0 && self.limit_kind != LimitKind::Concurrency
            }
            (OpKind::Merge, Some(merge)) => {
                merge.entries.len() <= MAX_PLAIN_ENTRIES && merge.entries.iter().all(has_only_usage)
            }
            _ => false,
        }
    }
}
