//! Estimates how long Redis takes to run a command, in units of one plain charge.
//!
//! The ratios come from counting Redis's instructions. They only need to be roughly right, since the
//! [scheduler](crate::store_guard) corrects for the actual latency.

use super::{LimitKind, OpKind, Operation, StoreCommand};
use crate::algorithm::Rule;

/// The cost at which a batch of checks or a background command is full. It blocks Redis for about a millisecond.
pub const MAX_CALL_COST: u32 = 64;
/// The cost of an operation that the script's fast paths do not cover.
const GENERAL_COST: u32 = 4;

impl StoreCommand {
    /// The estimated work for the store, in plain charges; at least 1.
    pub fn cost(&self) -> u32 {
        let floor = if self.idempotency.is_some() { GENERAL_COST } else { 1 };
        self.operations.iter().map(|operation| operation.cost().max(floor)).sum::<u32>().max(1)
    }
}

impl Operation {
    /// The estimated work for the store, in plain charges.
    pub(crate) fn cost(&self) -> u32 {
        let has_list = matches!(
            self.limit_kind,
            LimitKind::Concurrency | LimitKind::Meter(Rule::SlidingLog(_))
        );
        let entries = self.merge.as_ref().map_or(&[][..], |merge| &merge.entries);
        match (self.op_kind, entries) {
            (OpKind::Charge { hold: None, .. }, _) if !has_list => 1,
            (OpKind::Merge, [entry]) if !has_list && !entry.is_local() && !entry.is_transfer() => 1,
            _ => GENERAL_COST + entries.len() as u32 / 2,
        }
    }
}
