//! The writer of all background merges: remote changes, lost entries and restored records.

use alloc::vec::Vec;
use core::mem;

use super::{
    StoreSync,
    merge_queue::{MergeReason, PendingMerge, Resolution},
};
use crate::{
    algorithm::Level,
    engine::{
        DueCommand, StoreResult,
        state::store_pacer::{Lane, MergeClass, Pace},
    },
    ids::{LimitId, StoreEpoch},
    invariants::Invariant,
    lock::{Lock, LockFamily},
    node_tables::{CallTime, Change, ChangeKind, Extent, Observation, ReplySource},
    policy::{Counting, LimitSpec, PolicySet},
    replication::ReceivedChanges,
    store::{Entries, Entry, Merge, OpKind, Operation, OperationReply, StoreReply},
    store_guard::StoreFailure,
    time::{Micros, MonoTime, WindowId},
};

/// The maximum age of the usage in a fresh change.
const FRESH_SPAN: Micros = Micros::from_secs(2);

/// Joins the pieces that the sender has split large changes into. Each would make the store read the whole record.
fn reassemble(changes: &mut Vec<Change>) {
    let identity = |change: &Change| (change.caller, change.spec, change.window_id, change.kind);
    changes.dedup_by(|piece, whole| {
        let is_continuation = identity(piece) == identity(whole);
        if is_continuation {
            whole.absorb(piece);
        }
        is_continuation
    });
}

impl<L: LockFamily> StoreSync<L> {
    /// Queues the changes received in a frame.
    pub(crate) fn queue_merges(&self, mut received: ReceivedChanges) {
        if let (Some(number), true) = (received.number, received.changes.is_empty()) {
            self.peers
                .replication
                .with(|replication| replication.acknowledge(&received.from, number));
            return;
        }

        reassemble(&mut received.changes);
        self.merges.with(|queue| queue.push_frame(received, self.node.epochs.len()));
        self.peers.pacing.want_store();
    }

    /// Queues a local change to be merged into the store and then sent to all regions.
    pub(crate) fn queue_for_all(&self, change: Change) {
        let store_shard = self.node.store_shard_of(change.caller);
        self.merges.with(|queue| queue.push(store_shard, change, MergeReason::ForAll));
        self.peers.pacing.want_store();
    }

    /// Builds the operation that merges a change. `is_recent` is set if its new usage was just admitted. `wait` is how
    /// long it will take to reach the store.
    pub(crate) fn merge_operation(
        &self,
        change: &Change,
        is_recent: bool,
        wait: Micros,
        now: MonoTime,
    ) -> Operation {
        let cluster = self.node.cluster_time(now);
        // The sender's level has drained since it admitted that usage, but must still cover it.
        let empty_at = if is_recent {
            change.empty_at.max(cluster - FRESH_SPAN) + FRESH_SPAN
        } else {
            // The higher level wins, so an outdated one would take back tokens that were refilled during the wait.
            change.empty_at - wait
        };
        let level =
            change.spec.bucket().map(|bucket| Level::lasting(&bucket, empty_at.since(cluster)));
        let merge = Merge { entries: change.entries.all().to_vec(), level, is_recent };
        self.node.operation_on(change.record(), OpKind::Merge, now).merging(merge)
    }

    pub(crate) fn is_merge_due(&self, now: MonoTime) -> bool {
        let is_ready = |class, shard| self.node.is_ready(Lane::Merge(class), shard, now);
        self.merges.with(|queue| queue.next_backlog(is_ready).is_some())
    }

    /// The next command of merges in a wanted class, if one is due.
    pub(crate) fn poll_merges(
        &self,
        policies: &PolicySet,
        now: MonoTime,
        is_wanted: fn(MergeClass) -> bool,
    ) -> DueCommand<PendingMerge> {
        let is_ready =
            |class, shard| is_wanted(class) && self.node.is_ready(Lane::Merge(class), shard, now);
        let (class, shard) = self.merges.with(|queue| queue.next_backlog(is_ready))?;
        let wait = self.node.pacer.with(|pacer| pacer.expected_wait(class.flow(), shard, now));

        let operation = |(change, reason): &mut (Change, MergeReason)| {
            let found = policies.limit(change.spec.limit);
            let known = found.map(|(_, limit)| self.node.spec_for(limit, change.caller));
            let is_alike = |local: LimitSpec| {
                let is_counted_alike =
                    mem::discriminant(&local.counting) == mem::discriminant(&change.spec.counting);
                local.window == change.spec.window
                    && local.scope == change.spec.scope
                    && is_counted_alike
            };
            if known.is_some_and(|local| !local.is_some_and(is_alike)) {
                // A limit's ID implies its spec. Windows of a different length would evict the correct ones.
                let spec = LimitSpec { quota: 0, counting: Counting::FixedWindow, ..change.spec };
                *change = Change::copy(change.caller, spec, WindowId(0), &Entries::new());
            }
            // A ban has a level but no usage.
            let is_recent = change.kind == ChangeKind::Fresh
                && change.spec.limit != LimitId::AD_HOC_BAN
                && found.is_none_or(|(policy, _)| !policy.is_ban())
                && !matches!(reason, MergeReason::Received { is_backlog: true, .. });
            // An overestimate must not shorten a ban at its origin, where no other copy could correct it.
            let wait = if *reason == MergeReason::ForAll { Micros::ZERO } else { wait };
            self.merge_operation(change, is_recent, wait, now)
        };

        self.merges.with(|queue| queue.take((class, shard), operation))
    }

    /// Handles the reply to one merge. Returns false if it is [outdated](Self::observe).
    fn observe_merge(
        &self,
        time: CallTime,
        change: &Change,
        reason: MergeReason,
        reply: &OperationReply,
    ) -> bool {
        let source = match (reason, change.kind) {
            (MergeReason::ForAll, _) => ReplySource::Change(Extent::All),
            (_, ChangeKind::Fresh) => ReplySource::Merge,
            (_, ChangeKind::Copy) => ReplySource::Repair,
        };
        let record = change.record();
        let is_current = self.observe(&Observation { record, reply, source, time }, None);

        // A copy may carry an outdated quota and so feign a debt. It matters only if it restores an earlier epoch.
        let is_restored = |entry: &Entry| entry.is_local() && entry.epoch != reply.epoch;
        let may_reveal_debt =
            change.kind == ChangeKind::Fresh || change.entries.all().iter().any(is_restored);
        if is_current && record.spec.is_strict() && may_reveal_debt {
            self.transfers.detect_debt(time.now, record, reply);
        }
        is_current
    }

    /// Handles the result of a merge command.
    pub(crate) fn handle_merged(
        &self,
        time: CallTime,
        pending: PendingMerge,
        result: &StoreResult,
    ) -> Pace {
        let now = time.now;
        let epoch = result.as_ref().ok().map(StoreReply::epoch);
        let mut result = match result {
            Ok(StoreReply::Done { operations, .. }) if operations.len() == pending.merges.len() => {
                Ok(&operations[..])
            }
            Ok(_) => Err(StoreFailure::Unreadable),
            Err(failure) => Err(*failure),
        };
        if pending.class.is_restore() {
            result = self.verify_restore(&pending, epoch, result);
        } else if let Ok(replies) = result {
            if pending.class.is_strict() && epoch < self.node.epoch_of(pending.store_shard) {
                // A replaced primary has these records. Acknowledging them could end a resync with a gap (INV-8).
                result = Err(StoreFailure::Rejected);
            } else {
                self.observe_merges(time, &pending.merges, replies);
            }
        }

        let is_cached = |key| self.node.with_shard(key, |shard| shard.cache.get(&key).is_some());
        let Resolution { acknowledged, needs_anti_entropy, pace } = self.merges.with(|queue| {
            queue.in_flight -= pending.merges.len();
            match result {
                Ok(replies) => queue.handle_merged(now, pending, replies),
                Err(StoreFailure::Record) => queue.handle_bad_record(pending),
                Err(StoreFailure::Full) => queue.handle_full(pending, is_cached),
                Err(failure) => queue.handle_failure(now, pending, failure),
            }
        });

        self.peers.replication.with(|replication| {
            acknowledged.iter().for_each(|(from, number)| replication.acknowledge(from, *number));
            if needs_anti_entropy {
                replication.handle_rejected_merge(now);
            }
        });
        self.peers.track_change(now);
        pace
    }

    /// Turns a restore's result into a failure unless the newest epoch now has all its records (INV-11).
    fn verify_restore<'a>(
        &self,
        pending: &PendingMerge,
        epoch: Option<StoreEpoch>,
        result: Result<&'a [OperationReply], StoreFailure>,
    ) -> Result<&'a [OperationReply], StoreFailure> {
        let is_applied = |replies: &[OperationReply]| {
            self.node.check_invariant(Invariant::Healed, replies.iter().all(|reply| reply.passes))
        };
        let is_strict = pending.class.is_strict();
        match result {
            Ok(_) if epoch != self.node.epoch_of(pending.store_shard) => {
                Err(StoreFailure::Rejected)
            }
            Ok(replies) if !is_applied(replies) => Err(StoreFailure::Rejected),
            // Checks may be able to use such a record later, so recovery must not finish without a `strict` one.
            Err(StoreFailure::Full) if is_strict => Err(StoreFailure::Rejected),
            Err(StoreFailure::Unreadable) if !is_strict => Err(StoreFailure::Record),
            other => other,
        }
    }

    /// Caches the merged records, and repairs the senders that are behind.
    fn observe_merges(
        &self,
        time: CallTime,
        merges: &[(Change, MergeReason)],
        replies: &[OperationReply],
    ) {
        let mut is_current = true;
        for ((change, reason), reply) in merges.iter().zip(replies) {
            is_current &= self.observe_merge(time, change, *reason, reply);
        }
        // A replaced server may show `strict` entries that its successor never had. They must not spread.
        if is_current {
            self.read_repair(time, merges, replies);
        }
    }
}
