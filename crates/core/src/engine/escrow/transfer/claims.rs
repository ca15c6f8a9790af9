//! Breaks the tie between regions that wait for the same units.
//!
//! If three regions each need 60% of a quota, they could pass units around until all three checks time out. So a region
//! with a large waiting check *claims* its cost, and gives claimed units only to regions with a lower number. Contested
//! units then move in one direction, as in wound-wait (Rosenkrantz, Stearns and Lewis, 1978).
//!
//! Any node may receive a competing request, so a node announces its claims to its siblings.

use super::{Transfers, retry_after};
use crate::{
    key_table::KeyTable,
    lock::{Lock, LockFamily},
    replication::TransferRequest,
    time::{Micros, MonoTime},
};

/// One for each check that can wait in a node. A full table evicts, preferring expired claims.
const MAX_CLAIMS: usize = 8_192;
/// How late a waiting check may retry, and so renew its claim, without losing it.
const RENEWAL_GRACE: Micros = Micros::from_millis(50);

#[derive(Debug, Clone, Copy)]
struct Claim {
    units: u64,
    expires: MonoTime,
}

/// The claims of the local region's waiting checks.
#[derive(Debug)]
pub(super) struct Claims(KeyTable<Claim>);

impl Claims {
    pub(super) const fn new() -> Self {
        Self(KeyTable::new(MAX_CLAIMS))
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.0.memory_bytes(|_| 0)
    }
}

impl<L: LockFamily> Transfers<L> {
    /// Records a claim of this node or a sibling. It lasts until the waiting check has retried.
    pub(super) fn record_claim(&self, now: MonoTime, request: &TransferRequest) {
        let furthest = self.peers.links.with(|links| links.iter().map(|link| link.delay).max());
        let expires = now + retry_after(furthest.unwrap_or_default()) + RENEWAL_GRACE;
        let claim = Claim { units: request.unit, expires };

        self.claims.with(|Claims(table)| {
            if table.is_full() {
                table.evict(|other| u8::from(now < other.expires));
            }
            if let Some(slot) = table.entry(&request.key, || claim) {
                *slot = claim;
            }
        });
    }

    /// Units to withhold from another region's request, because a local check has priority.
    pub(super) fn claimed_against(&self, now: MonoTime, request: &TransferRequest) -> u64 {
        if request.from < self.node.local_region {
            return 0;
        }
        let claim = self.claims.with(|Claims(table)| table.get(&request.key).copied());
        claim.filter(|claim| now < claim.expires).map_or(0, |claim| claim.units)
    }
}
