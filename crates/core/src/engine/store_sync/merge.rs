//! Batches remote changes and lost entries into the store.
//!
//! A frame is acknowledged once the store has all its changes. A command that times out is retried in halves. After
//! any other failure, its changes are dropped and the sender retransmits them.
//!
//! A change that a full store rejects, or whose shard alone is down, is acknowledged anyway to avoid head-of-line
//! blocking. This node requests anti-entropy for it later.
//!
//! **Read repair.** Each change carries the weight of the sender's record over the relevant windows. If the local
//! record weighs more, it is sent back in full, since the sender cannot detect entries lost to eviction or a stale
//! snapshot. If the difference may be usage that this region has [held back](QuietRule), the record goes to all
//! regions.

use alloc::{
    boxed::Box,
    collections::{BTreeMap, VecDeque},
    vec::Vec,
};
use core::mem;

use super::{StoreSync, merge_window::MergeWindow};
use crate::{
    algorithm::Level,
    engine::{DueCommand, StoreResult},
    guard::{Guard, GuardFamily},
    ids::{Incarnation, Key, LimitId, RegionNumber},
    node_tables::{
        CallTime, Change, ChangeKind, Extent, Observation, QuietRule, ReplySource, entries_of,
        local_entries,
    },
    policy::{Counting, LimitSpec, PolicySet},
    replication::ReceivedChanges,
    sharding::key_hash,
    store::{
        Entries, Entry, Merge, OpKind, Operation, OperationReply, StoreCommand, StoreReply,
        StoreShard,
    },
    store_guard::StoreFailure,
    time::{ClusterTime, Micros, MonoTime, WindowId},
};

/// The maximum number of commands in flight. Commands are small on a sharded store.
const MAX_CALLS: usize = 32;
/// The maximum number of queued changes. Further frames are not acknowledged.
const MAX_WAITING: usize = 131_072;
/// The maximum number of entries in the frames that wait: 64 MiB.
const MAX_WAITING_ENTRIES: usize = 1 << 20;
/// The pause after a call that failed.
const RETRY_AFTER: Micros = Micros::from_millis(100);
/// How long a store server may be down before its changes are left to anti-entropy.
const GIVE_UP_AFTER: Micros = Micros::from_secs(1);
/// How long to wait for a reachable server whose breaker is open. Giving up ends the backpressure on senders and starts
/// a fast anti-entropy pass over the whole store, so doing it early would keep an overloaded server overloaded.
const GIVE_UP_ON_SLOW_AFTER: Micros = Micros::from_secs(15);
/// Unacknowledged changes are resent within this time, so an older result says nothing about a server.
const RESULT_TTL: Micros = Micros::from_secs(3);
/// The maximum age of the usage in a fresh change.
const FRESH_SPAN: Micros = Micros::from_secs(2);
/// A region that lacks a change this old has missed it. Newer changes may still be in flight.
const SETTLED_AFTER: Micros = Micros::from_secs(1);
/// The number of weight samples kept for read repair.
const WEIGHTS: usize = 4_096;

/// Why a change is merged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MergeReason {
    /// The change came from another region, in the frame identified by `receipt`.
    Received { receipt: u64, from: RegionNumber, is_backlog: bool },
    /// The store has lost it.
    Lost,
    /// This node reset or banned the caller, and must tell all regions.
    ForAll,
}

/// The merges of a command.
#[derive(Debug)]
pub(crate) struct PendingMerge {
    store_shard: StoreShard,
    merges: Vec<(Change, MergeReason)>,
    /// The command's share of the congestion window while in flight.
    load: usize,
}

impl PendingMerge {
    const fn new(store_shard: StoreShard, merges: Vec<(Change, MergeReason)>) -> Self {
        Self { store_shard, merges, load: 0 }
    }

    /// Whether a full store's rejection means that `strict` records do not fit. Ad hoc limits run out of space
    /// earlier, so a batch with one proves nothing until it has been split.
    pub(crate) fn blocks_strict_recovery(&self) -> bool {
        let shapes = || self.merges.iter().map(|(change, _)| &change.spec);
        shapes().any(LimitSpec::is_strict) && !shapes().any(|spec| spec.limit.is_ad_hoc())
    }
}

/// How a command of merges ended.
#[derive(Debug, Clone, Copy)]
enum MergeOutcome {
    /// The store has every change.
    Merged,
    /// At least one record is damaged, or does not fit.
    Rejected { is_full: bool },
    /// One of several shards is down, or its circuit breaker is open (`is_slow`).
    ShardDown { is_slow: bool },
    /// The store did not reply in time.
    TimedOut,
    /// Any other failure, which may affect the whole store.
    Failed,
}

impl MergeOutcome {
    fn of(result: &StoreResult, replies: &[OperationReply], is_sharded: bool) -> Self {
        match result {
            Ok(_) if !replies.is_empty() => Self::Merged,
            Err(StoreFailure::Record) => Self::Rejected { is_full: false },
            Err(StoreFailure::Full) => Self::Rejected { is_full: true },
            Err(StoreFailure::Open) if is_sharded => Self::ShardDown { is_slow: true },
            Err(StoreFailure::Unreachable | StoreFailure::Rejected | StoreFailure::Unserved)
                if is_sharded =>
            {
                Self::ShardDown { is_slow: false }
            }
            Err(StoreFailure::Timeout) => Self::TimedOut,
            _ => Self::Failed,
        }
    }
}

/// The messages that other regions are owed after a command.
struct Resolution {
    /// The sender and number of each frame to acknowledge.
    acknowledged: Vec<(Incarnation, u64)>,
    /// Whether anti-entropy must deliver some of the changes again.
    needs_anti_entropy: bool,
}

/// A frame whose changes are not all merged yet.
#[derive(Debug)]
struct OpenFrame {
    from: Incarnation,
    /// `None` if the frame must not be acknowledged.
    number: Option<u64>,
    left: usize,
    entries: usize,
}

/// A key's weight in the local store at a point in time.
#[derive(Debug, Clone, Copy)]
struct WeightSample {
    key: Key,
    window_id: WindowId,
    weight: u64,
    at: MonoTime,
}

/// The changes that wait for the store.
#[derive(Debug, Default)]
pub(crate) struct MergeQueue {
    /// Grouped by store shard, since a command addresses only one.
    waiting: BTreeMap<StoreShard, VecDeque<(Change, MergeReason)>>,
    /// Halves of batches that timed out, or that the store rejected because of a bad record.
    halves: Vec<PendingMerge>,
    /// This node's own merges for a server that is down, and when each is tried again.
    deferred: VecDeque<(MonoTime, PendingMerge)>,
    /// For each failing shard, the first and the last failure since it last merged.
    outages: BTreeMap<StoreShard, (MonoTime, MonoTime)>,
    /// When a command last succeeded.
    merged_at: MonoTime,
    /// The shard of the last command, for round-robin.
    turn: StoreShard,
    len: usize,
    in_flight: usize,
    in_flight_load: usize,
    calls: usize,
    window: MergeWindow,
    not_before: MonoTime,
    frames: BTreeMap<u64, OpenFrame>,
    /// The sum of the entries in `frames`.
    frame_entries: usize,
    receipts: u64,
    weights: Box<[Option<WeightSample>]>,
    stats: MergeStats,
}

/// Merge metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MergeStats {
    /// Changes that are queued or in flight.
    pub waiting: usize,
    /// Changes that the store has merged.
    pub merged: u64,
    /// Changes abandoned because the store was full, their server was down, or their key held foreign data.
    pub rejected: u64,
    /// Records that read repair has sent to another region.
    pub repairs: u64,
}

impl MergeQueue {
    pub(crate) fn stats(&self) -> MergeStats {
        MergeStats { waiting: self.len + self.in_flight, ..self.stats }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.len * (size_of::<(Change, MergeReason)>() + size_of::<Entry>())
            + size_of_val(&*self.weights)
    }

    /// Queues a local change, unless the queue is full.
    pub(super) fn push(&mut self, store_shard: StoreShard, change: Change, reason: MergeReason) {
        if self.len < 2 * MAX_WAITING {
            self.len += 1;
            // A caller is waiting on this, so it skips any anti-entropy backlog.
            self.waiting.entry(store_shard).or_default().push_front((change, reason));
        }
    }

    /// Drops the changes of other regions, since the store cannot be reached.
    pub(crate) fn drop_received(&mut self) {
        if !self.frames.is_empty() {
            self.frames.clear();
            self.frame_entries = 0;
            self.waiting.retain(|_, queue| {
                queue.retain(|(_, reason)| !is_received(*reason));
                !queue.is_empty()
            });
            self.len = self.waiting.values().map(VecDeque::len).sum::<usize>()
                + self.halves.iter().map(|half| half.merges.len()).sum::<usize>()
                + self.deferred.iter().map(|(_, pending)| pending.merges.len()).sum::<usize>();
        }
    }

    /// When the next command is due, or `None` if there is no work or a response must arrive first.
    pub(crate) fn next_call(&self) -> Option<MonoTime> {
        let is_only_deferred = self.waiting.is_empty() && self.halves.is_empty();
        let due = if is_only_deferred {
            self.deferred.front()?.0.max(self.not_before)
        } else {
            self.not_before
        };
        (self.calls < MAX_CALLS && self.in_flight_load < self.window.size()).then_some(due)
    }

    fn take(&mut self, now: MonoTime) -> Option<PendingMerge> {
        self.next_call().filter(|due| *due <= now)?;
        let is_due = self.deferred.front().is_some_and(|(due, _)| *due <= now);
        let deferred =
            is_due.then(|| self.deferred.pop_front()).flatten().map(|(_, pending)| pending);
        let mut pending = deferred.or_else(|| self.halves.pop()).or_else(|| self.next_batch())?;

        pending.load =
            pending.merges.iter().map(|(change, _)| self.window.load_of(&change.entries)).sum();
        self.len -= pending.merges.len();
        self.in_flight += pending.merges.len();
        self.in_flight_load += pending.load;
        self.calls += 1;
        Some(pending)
    }

    /// Takes a command's worth of merges from the next shard that has any.
    fn next_batch(&mut self) -> Option<PendingMerge> {
        let later = self.waiting.range(StoreShard(self.turn.0 + 1)..).next();
        self.turn = *later.or_else(|| self.waiting.iter().next())?.0;
        let queue = self.waiting.get_mut(&self.turn)?;

        let mut budget = self.window.command_size();
        let mut merges = Vec::with_capacity(budget.min(queue.len()));
        while budget > 0
            && let Some((change, reason)) = queue.pop_front()
        {
            budget = budget.saturating_sub(self.window.load_of(&change.entries));
            merges.push((change, reason));
        }

        if queue.is_empty() {
            self.waiting.remove(&self.turn);
        }
        Some(PendingMerge::new(self.turn, merges))
    }

    /// Frees the capacity that a command took while it was in flight.
    fn release(&mut self, pending: &PendingMerge) {
        self.calls -= 1;
        self.in_flight -= pending.merges.len();
        self.in_flight_load -= pending.load;
    }

    /// Completes, retries or abandons the merges of a command that has ended.
    fn resolve(
        &mut self,
        now: MonoTime,
        mut pending: PendingMerge,
        outcome: MergeOutcome,
    ) -> Resolution {
        match outcome {
            MergeOutcome::Merged => {
                self.merged_at = now;
                self.outages.remove(&pending.store_shard);
                self.stats.merged += pending.merges.len() as u64;
                self.complete(pending, false)
            }
            // One record must not keep the others out, so bisect the batch until it is alone.
            MergeOutcome::Rejected { is_full } if pending.merges.len() > 1 => {
                self.bisect(pending);
                Resolution { acknowledged: Vec::new(), needs_anti_entropy: is_full }
            }
            // A retry would fail too. A full store may have capacity later, but anti-entropy cannot fix a damaged key.
            MergeOutcome::Rejected { is_full } => self.abandon(pending, is_full),
            // The queue does not pause, because the other shards still work.
            MergeOutcome::ShardDown { is_slow } => {
                self.defer_local(now, &mut pending);
                let is_lasting = self.record_outage(pending.store_shard, is_slow, now);
                if is_lasting && !pending.merges.is_empty() {
                    // Unacknowledged frames would hold up the changes for healthy shards.
                    self.abandon(pending, true)
                } else {
                    self.retry(pending)
                }
            }
            // A frame takes many commands. If each timeout cost its acknowledgement, a slow store would merge the same
            // frame over and over.
            MergeOutcome::TimedOut if pending.merges.len() > 1 => {
                self.not_before = now + RETRY_AFTER;
                self.bisect(pending);
                Resolution { acknowledged: Vec::new(), needs_anti_entropy: false }
            }
            MergeOutcome::TimedOut | MergeOutcome::Failed => {
                self.not_before = now + RETRY_AFTER;
                self.retry(pending)
            }
        }
    }

    /// Ends merges for good, and acknowledges the frames that were waiting only for them.
    fn complete(&mut self, pending: PendingMerge, needs_anti_entropy: bool) -> Resolution {
        let frames = pending.merges.into_iter().filter_map(|(_, reason)| self.finish(reason, true));
        Resolution { acknowledged: frames.collect(), needs_anti_entropy }
    }

    /// Acknowledges merges that the store has not applied.
    fn abandon(&mut self, pending: PendingMerge, needs_anti_entropy: bool) -> Resolution {
        self.stats.rejected += pending.merges.len() as u64;
        self.complete(pending, needs_anti_entropy)
    }

    /// Requeues local merges. Received ones are dropped without an acknowledgement, so their sender repeats them.
    fn retry(&mut self, pending: PendingMerge) -> Resolution {
        for (change, reason) in pending.merges {
            if is_received(reason) {
                self.finish(reason, false);
            } else {
                self.push(pending.store_shard, change, reason);
            }
        }
        Resolution { acknowledged: Vec::new(), needs_anti_entropy: false }
    }

    /// Requeues a command as two halves.
    fn bisect(&mut self, pending: PendingMerge) {
        let PendingMerge { store_shard, mut merges, .. } = pending;
        self.len += merges.len();
        let second = PendingMerge::new(store_shard, merges.split_off(merges.len() / 2));
        self.halves.extend([second, PendingMerge::new(store_shard, merges)]);
    }

    /// Moves local merges out of a command for a later attempt, since no sender would repeat them.
    fn defer_local(&mut self, now: MonoTime, pending: &mut PendingMerge) {
        let local: Vec<_> =
            pending.merges.extract_if(.., |(_, reason)| !is_received(*reason)).collect();
        if !local.is_empty() {
            self.len += local.len();
            self.deferred
                .push_back((now + RETRY_AFTER, PendingMerge::new(pending.store_shard, local)));
        }
    }

    /// Records that a shard's server is down or slow. Returns whether that has lasted while other servers have merged.
    fn record_outage(&mut self, shard: StoreShard, is_slow: bool, now: MonoTime) -> bool {
        let known = self.outages.get(&shard).filter(|(_, last)| now.since(*last) < RESULT_TTL);
        let since = known.map_or(now, |(since, _)| *since);
        self.outages.insert(shard, (since, now));

        let timeout = if is_slow { GIVE_UP_ON_SLOW_AFTER } else { GIVE_UP_AFTER };
        now.since(since) >= timeout
            && self.merged_at > since
            && now.since(self.merged_at) < RESULT_TTL
    }

    /// Marks a merge as finished. Returns the frame to acknowledge if this was its last change.
    fn finish(&mut self, reason: MergeReason, is_merged: bool) -> Option<(Incarnation, u64)> {
        let MergeReason::Received { receipt, .. } = reason else { return None };
        let frame = self.frames.get_mut(&receipt)?;
        frame.left -= 1;
        frame.number = frame.number.filter(|_| is_merged);
        let frame = (frame.left == 0).then(|| self.frames.remove(&receipt))??;
        self.frame_entries -= frame.entries;
        Some((frame.from, frame.number?))
    }

    /// Whether the sender of a change has missed something, if this store now has `weight`.
    /// `is_held` means that the local usage in the change's window may never have been sent.
    fn has_missed(&mut self, change: &Change, weight: u64, is_held: bool, now: MonoTime) -> bool {
        if weight <= change.weight {
            return false;
        }
        if self.weights.is_empty() {
            self.weights = alloc::vec![None; WEIGHTS].into();
        }
        let key = change.key();
        let window_id = change.window_id;
        let slot = &mut self.weights[key_hash(&key) as usize % WEIGHTS];
        // A caller that is busy in several regions always has changes on the way.
        let earlier = slot
            .filter(|sample| sample.key == key && now.since(sample.at) < SETTLED_AFTER.times(3));
        // A caller can be quiet again in each window, so a recent repair of an earlier one must not delay the release.
        let earlier = earlier.filter(|sample| !is_held || sample.window_id >= window_id);
        if earlier.is_some_and(|sample| now.since(sample.at) < SETTLED_AFTER) {
            return false;
        }
        *slot = Some(WeightSample { key, window_id, weight, at: now });
        earlier.is_none_or(|sample| sample.window_id == window_id && change.weight < sample.weight)
    }
}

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

const fn is_received(reason: MergeReason) -> bool {
    matches!(reason, MergeReason::Received { .. })
}

impl<G: GuardFamily> StoreSync<G> {
    /// Queues the changes received in a frame.
    pub(crate) fn queue_merges(&self, received: ReceivedChanges) {
        let ReceivedChanges { from, number, is_backlog, mut changes } = received;
        if let (Some(number), true) = (number, changes.is_empty()) {
            self.peers.replication.with(|replication| replication.acknowledge(&from, number));
            return;
        }

        reassemble(&mut changes);
        let entries: usize = changes.iter().map(|change| change.entries.all().len()).sum();
        let region = RegionNumber::of(&from.id.region);
        self.merges.with(|queue| {
            let is_full = queue.len + changes.len() > MAX_WAITING
                || queue.frame_entries + entries > MAX_WAITING_ENTRIES;
            if changes.is_empty() || is_full {
                return;
            }
            queue.receipts += 1;
            queue.len += changes.len();
            queue.frame_entries += entries;
            let frame = OpenFrame { from, number, left: changes.len(), entries };
            queue.frames.insert(queue.receipts, frame);
            let reason =
                MergeReason::Received { receipt: queue.receipts, from: region, is_backlog };
            for change in changes {
                let store_shard = self.node.store_shard_of(change.caller);
                queue.waiting.entry(store_shard).or_default().push_back((change, reason));
            }
        });
        self.peers.pacing.want_store();
    }

    /// Queues a local change to be merged into the store and then sent to all regions.
    pub(crate) fn queue_for_all(&self, change: Change) {
        let store_shard = self.node.store_shard_of(change.caller);
        self.merges.with(|queue| queue.push(store_shard, change, MergeReason::ForAll));
        self.peers.pacing.want_store();
    }

    /// Builds the operation that merges a change. `is_recent` is set if its new usage was just admitted.
    pub(crate) fn merge_operation(
        &self,
        change: &Change,
        is_recent: bool,
        now: MonoTime,
    ) -> Operation {
        let cluster = self.node.cluster_time(now);
        // The sender's level has drained since it admitted that usage, but must still cover it.
        let empty_at = if is_recent {
            change.empty_at.max(cluster - FRESH_SPAN) + FRESH_SPAN
        } else {
            change.empty_at
        };
        let level =
            change.spec.bucket().map(|bucket| Level::lasting(&bucket, empty_at.since(cluster)));
        let merge = Merge { entries: change.entries.all().to_vec(), level, is_recent };
        self.node.operation_on(change.record(), OpKind::Merge, now).merging(merge)
    }

    /// The next command of merges, if one is due.
    pub(crate) fn poll_merges(
        &self,
        policies: &PolicySet,
        now: MonoTime,
    ) -> DueCommand<PendingMerge> {
        let mut pending = self.merges.with(|queue| queue.take(now))?;
        let operation = |(change, reason): &mut (Change, MergeReason)| {
            let found = policies.limit(change.spec.limit);
            let known = found.map(|(_, limit)| self.node.spec_of(limit));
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
            self.merge_operation(change, is_recent, now)
        };
        Some((StoreCommand::new(pending.merges.iter_mut().map(operation).collect()), pending))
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
        let is_current = self.observe_if_current(&Observation { record, reply, source, time });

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
    ) {
        let now = time.now;
        let replies = match result {
            Ok(StoreReply::Done { operations, .. }) if operations.len() == pending.merges.len() => {
                &operations[..]
            }
            _ => &[],
        };
        self.observe_merges(time, &pending.merges, replies);

        let outcome = MergeOutcome::of(result, replies, self.node.epochs.len() > 1);
        let Resolution { acknowledged, needs_anti_entropy } = self.merges.with(|queue| {
            queue.release(&pending);
            match result {
                Ok(_) => {
                    let latency = now.since(time.sent_at);
                    let timeout = self.node.settings.max_call_time;
                    queue.window.handle_reply(pending.load, latency, timeout, queue.len > 0);
                    queue.window.observe_records(replies);
                }
                Err(StoreFailure::Timeout) => queue.window.handle_timeout(pending.load),
                // Other failures say nothing about how many merges the store can take.
                Err(_) => {}
            }
            queue.resolve(now, pending, outcome)
        });

        self.peers.replication.with(|replication| {
            acknowledged.iter().for_each(|(from, number)| replication.acknowledge(from, *number));
            if needs_anti_entropy {
                replication.handle_rejected_merge(now);
            }
        });
        self.peers.track_change(now);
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

    /// Sends back any record for which this store is ahead of the sender. This also releases held-back usage.
    fn read_repair(
        &self,
        time: CallTime,
        merges: &[(Change, MergeReason)],
        replies: &[OperationReply],
    ) {
        let CallTime { now, cluster, .. } = time;
        let rule = self.peers.replication.with(|replication| replication.region_quiet_rule(now));

        for ((change, reason), reply) in merges.iter().zip(replies) {
            let MergeReason::Received { from, .. } = *reason else { continue };
            let is_release = may_have_held(rule, change, reply);
            if change.kind == ChangeKind::Copy && !is_release {
                continue;
            }

            let weight = weigh(change, reply, cluster);
            let is_held =
                is_release && (1..=rule.threshold(&change.spec)).contains(&reply.counts.used);
            if !self.merges.with(|queue| queue.has_missed(change, weight, is_held, now)) {
                continue;
            }

            self.merges.with(|queue| queue.stats.repairs += 1);
            self.peers.replication.with(|replication| {
                let regions = if is_release { replication.other_regions() } else { [from].into() };
                replication.queue_for(&regions, repair(change, reply, cluster));
                replication.send_soon_to(now, &[from]);
            });
            self.peers.pacing.want_frames();
        }
    }
}

/// Whether the record in the reply to a change has local usage that may never have been sent.
fn may_have_held(rule: QuietRule, change: &Change, reply: &OperationReply) -> bool {
    let has_local_usage = reply.counts.used > 0
        || reply.previous.used > 0
        || reply.entries.all().iter().any(Entry::is_local);
    has_local_usage && rule.may_have_held(&change.spec)
}

/// The weight of the record in the reply to a change.
fn weigh(change: &Change, reply: &OperationReply, now: ClusterTime) -> u64 {
    let Change { spec, window_id, .. } = change;
    // The sender of a change in an ended window may have dropped the one before.
    let windows = if *window_id < spec.window.id_at(now) {
        *window_id..=*window_id
    } else {
        Change::weighed(spec, *window_id)
    };
    Change::weigh(windows, reply.entries.all().iter().chain(&local_entries(*window_id, reply)))
}

/// Copies the live entries of the record in a merge reply.
fn repair(change: &Change, reply: &OperationReply, now: ClusterTime) -> Vec<Change> {
    let entries = entries_of(change.window_id, reply);
    let empty_at = reply.status.map_or(ClusterTime(0), |status| now + status.reset);
    Change::copies(change.caller, change.spec, &entries, empty_at, now).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_server_keeps_backpressure_longer_than_dead_server() {
        let seconds_until_given_up = |is_slow| {
            let mut queue = MergeQueue::default();
            (0..60).find(|seconds| {
                let now = MonoTime(0) + Micros::from_secs(*seconds);
                queue.merged_at = now;
                queue.record_outage(StoreShard(3), is_slow, now)
            })
        };

        assert_eq!(seconds_until_given_up(false), Some(1));
        assert_eq!(seconds_until_given_up(true), Some(15));
    }
}
