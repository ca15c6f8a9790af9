//! How much of a `strict` quota may this region spend? [`Escrow`] computes its share, [`ledger`] derives every region's
//! balance from a record, and [`transfer`] moves unspent units to where they are needed.
//!
//! - **State:** pending transfers, claims, debts and proposed weights.
//! - **Invariant:** a region admits and gives away only units that it holds, which its store enforces.
//! - **May call:** `state`.

use alloc::{collections::BTreeMap, sync::Arc};
use core::sync::atomic::Ordering;

use self::ledger::Ledger;
use super::{NodeState, Peers, state::peers::PeerSnapshot};
use crate::{
    check::{AllocationUsage, LimitVerdict, PendingCheck, plan::PlannedLimit},
    ids::LimitId,
    invariants::Invariant,
    lock::{Lock, LockFamily},
    node_tables::{RecordWindow, entries_of},
    policy::PolicySet,
    store::{Access, AllocationRequest, Entries, OperationReply},
    time::{ClusterTime, Micros, MonoTime},
};

mod ledger;
pub(crate) mod transfer;
pub(crate) mod weight_changes;

/// The `Retry-After` of a denial whose cause may end at any moment, such as a recovery.
pub(crate) const RETRY_SOON: Micros = Micros::from_secs(1);

/// Computes and reports the local region's allocations of `strict` limits. It has no per-caller state.
pub struct Escrow<L: LockFamily> {
    node: Arc<NodeState<L>>,
    peers: Arc<Peers<L>>,
}

impl<L: LockFamily> Escrow<L> {
    pub(crate) const fn new(node: Arc<NodeState<L>>, peers: Arc<Peers<L>>) -> Self {
        Self { node, peers }
    }

    /// The local region's share of a planned limit in its window, for a store operation.
    pub(crate) fn request(&self, plan: &PlannedLimit) -> AllocationRequest {
        self.share_of(plan.limit().quota, plan.window().start(plan.window_id))
    }

    fn share_of(&self, quota: u64, window_start: ClusterTime) -> AllocationRequest {
        self.node.regions.get().allocation(quota, self.node.local_region, window_start)
    }

    fn ledger<'a>(
        &self,
        record: RecordWindow,
        entries: &'a Entries,
        peers: &'a PeerSnapshot,
    ) -> Ledger<'a> {
        Ledger::new(record, entries, peers, self.node.regions.get(), self.node.local_region)
    }

    /// The ledger of a planned limit, or `None` unless it is spent from an allocation.
    fn ledger_of_plan<'a>(
        &self,
        plan: &PlannedLimit,
        entries: &'a Entries,
        peers: &'a PeerSnapshot,
    ) -> Option<Ledger<'a>> {
        plan.strict.allocation?;
        Some(self.ledger(self.node.record_of(plan)?, entries, peers))
    }

    /// Verifies that the store admitted a charge only while open, and within the allocation (INV-13, INV-15).
    pub(crate) fn is_within_allocation(&self, plan: &PlannedLimit, reply: &OperationReply) -> bool {
        let Some((request, state)) = plan.strict.allocation.zip(reply.allocation) else {
            return true;
        };
        if !reply.passes {
            return true;
        }

        let max_usage = request.max_usage(&reply.entries, plan.window_id);
        let is_covered = reply.local_usage(plan.window_id) <= max_usage;
        self.node.check_invariant(Invariant::Forfeited, state.access == Access::Open)
            && self.node.check_invariant(Invariant::Covered, is_covered)
    }

    /// Adds the region's allocations to the verdicts of a usage query.
    pub(crate) fn add_allocations(
        &self,
        now: MonoTime,
        pending: &PendingCheck,
        replies: &[OperationReply],
        limits: &mut [LimitVerdict],
    ) {
        let peers = self.peers.snapshot(now);
        for ((plan, reply), verdict) in pending.planned.iter().zip(replies).zip(limits) {
            let entries = entries_of(plan.window_id, reply);
            let ledger = self.ledger_of_plan(plan, &entries, &peers);
            verdict.allocation = ledger.map(|ledger| ledger.summary(is_open(reply)));
        }
    }

    /// The region's allocations in the current windows by limit, summed over the callers that this node has cached.
    pub fn in_use(
        &self,
        policies: &PolicySet,
        now: MonoTime,
    ) -> BTreeMap<LimitId, AllocationUsage> {
        let peers = self.peers.snapshot(now);
        let can_spend = !self.is_suspended(now);

        let mut totals: BTreeMap<LimitId, AllocationUsage> = BTreeMap::new();
        for shard in &self.node.shards {
            shard.with(|shard| {
                for (key, cached) in shard.cache.iter() {
                    let spec = cached.spec;
                    if !spec.is_strict() || policies.limit(key.limit).is_none() {
                        continue;
                    }
                    let window_id = spec.window.id_at(peers.cluster);
                    if cached.entries.of(window_id).next().is_none() {
                        continue;
                    }

                    let record = RecordWindow { key: *key, spec, window_id };
                    let ledger = self.ledger(record, &cached.entries, &peers);
                    totals.entry(key.limit).or_default().add(ledger.summary(can_spend));
                }
            });
        }
        totals
    }

    /// Whether `strict` limits deny everything because the store's clock differs from the other regions' by more than
    /// [`EngineSettings::max_clock_skew`](crate::engine::EngineSettings::max_clock_skew), a peer has contradictory weights,
    /// or the weights omit this region.
    pub(crate) fn is_suspended(&self, now: MonoTime) -> bool {
        self.peers.is_misconfigured.load(Ordering::Relaxed)
            // A single region has no other clocks to agree with.
            || !(self.node.regions.count() == 1 || self.node.clock.with(|clock| clock.is_trusted(now)))
    }
}

/// Whether the store allowed spending and transfers when it replied.
fn is_open(reply: &OperationReply) -> bool {
    reply.allocation.is_some_and(|state| state.access == Access::Open)
}
