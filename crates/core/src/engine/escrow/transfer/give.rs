//! The giving side, and all background store calls for transfers.
//!
//! A request takes two store calls: one reads the record, since this node's cache may be missing or stale, and one
//! writes the transfer. The region's entries are replicated afterwards even if it gave nothing, which corrects the
//! requester's view.

use alloc::{collections::BTreeMap, vec::Vec};

use super::{
    Transfers,
    balances::{Balance, units_to_transfer},
    estimate::Reach,
};
use crate::{
    clock::HybridClock,
    engine::{
        DueCommand, StoreResult,
        escrow::{is_open, ledger::Ledger},
        state::store_pacer::{Lane, MAX_QUEUE_TIME},
    },
    ids::RegionNumber,
    limit_queue::LimitQueue,
    lock::{Lock, LockFamily},
    node_tables::{CallTime, Extent, Observation, RecordWindow, ReplySource, entries_of},
    policy::{LimitSpec, PolicySet},
    replication::TransferRequest,
    store::{
        LimitKind, MAX_CALL_COST, OpKind, Operation, OperationReply, StoreCommand, StoreReply,
        StoreShard,
    },
    time::MonoTime,
};

/// Beyond this, the limit with the most tasks loses one. Requesters and rechecks both retry.
const MAX_PENDING_PER_SHARD: usize = 8_192;

/// One store operation on a record.
#[derive(Debug)]
pub(super) struct Task {
    record: RecordWindow,
    action: Action,
}

#[derive(Debug)]
enum Action {
    /// Read the record to decide on a request.
    Evaluate(TransferRequest),
    /// Raise the units given to a region to `total`.
    Give { to: RegionNumber, total: u64 },
    /// Read the record for a [recheck](super::rechecks).
    Recheck,
}

/// Tasks by store shard, since a command addresses only one.
pub(super) type PendingTasks = BTreeMap<StoreShard, LimitQueue<Task>>;

/// The tasks of a command in flight, in the order of its operations.
#[derive(Debug)]
pub(crate) struct PendingTransfer {
    /// Each task is paired with the largest quota that the local policies grant any caller, before credits.
    tasks: Vec<(Task, u64)>,
}

impl<L: LockFamily> Transfers<L> {
    /// The next command, if one is due. Pass its result to [`handle`](Self::handle).
    pub(crate) fn poll(&self, policies: &PolicySet, now: MonoTime) -> DueCommand<PendingTransfer> {
        self.enqueue_rechecks(now);
        if self.peers.pacing.take_transfers_wanted() {
            self.enqueue_requests(now);
        }

        let ready = self.node.ready_shards(Lane::Transfer, now);
        while let Some(store_shard) = self.pending.with(|pending| ready.first_in(pending)) {
            if let Some(command) = self.build_command(policies, now, store_shard) {
                return Some(command);
            }
        }
        None
    }

    pub(crate) fn is_due(&self, now: MonoTime) -> bool {
        let ready = self.node.ready_shards(Lane::Transfer, now);
        self.peers.pacing.are_transfers_wanted()
            || self.pending.with(|pending| ready.first_in(pending).is_some())
    }

    /// Drops all queued work, because the store is unreachable.
    pub(crate) fn drop_requests(&self) {
        if self.peers.pacing.take_transfers_wanted() {
            self.peers.replication.with(|replication| drop(replication.take_requests()));
        }
        self.pending.with(BTreeMap::clear);
    }

    fn enqueue_rechecks(&self, now: MonoTime) {
        if self.next_call().is_some_and(|due| due <= now) {
            let cluster = self.node.cluster_time(now);
            for record in self.rechecks.with(|rechecks| rechecks.start_round(now, cluster)) {
                self.enqueue(record, Action::Recheck);
            }
        }
    }

    fn enqueue_requests(&self, now: MonoTime) {
        for request in self.peers.replication.with(|replication| replication.take_requests()) {
            // A sibling's request only tells this node which units its check is waiting for.
            if request.from == self.node.local_region {
                self.record_claim(now, &request);
            } else {
                let TransferRequest { key, spec, window_id, .. } = request;
                self.enqueue(RecordWindow { key, spec, window_id }, Action::Evaluate(request));
            }
        }
    }

    fn enqueue(&self, record: RecordWindow, action: Action) {
        self.pending.with(|pending| {
            let tasks = pending.entry(self.node.store_shard_of(record.key.caller)).or_default();
            let limit = record.key.limit;
            if matches!(action, Action::Give { .. }) {
                // Its amount is based on a read that is getting stale. It replaces that task, so it needs no bound.
                tasks.push_front(limit, Task { record, action });
            } else if tasks.len() < MAX_PENDING_PER_SHARD || tasks.evict_for(limit).is_some() {
                tasks.push_back(limit, Task { record, action });
            }
        });
    }

    fn next_task(&self, store_shard: StoreShard) -> Option<Task> {
        self.pending.with(|pending| {
            let tasks = pending.get_mut(&store_shard)?;
            let task = tasks.pop();
            if tasks.is_empty() {
                pending.remove(&store_shard);
            }
            task
        })
    }

    fn build_command(
        &self,
        policies: &PolicySet,
        now: MonoTime,
        store_shard: StoreShard,
    ) -> DueCommand<PendingTransfer> {
        // Without the regions' weights and a trusted clock, this region's share is unknown. Requesters ask again.
        if !self.node.regions.is_loaded() || self.escrow.is_suspended(now) {
            self.pending.with(BTreeMap::clear);
            return None;
        }

        let mut operations = Vec::new();
        let mut tasks = Vec::new();
        let mut cost = 0;
        while cost < MAX_CALL_COST
            && let Some(task) = self.next_task(store_shard)
        {
            if let Some(max_quota) = self.max_quota(policies, now, task.record) {
                let operation = self.operation(now, &task);
                cost += operation.cost();
                operations.push(operation);
                tasks.push((task, max_quota));
            } else if matches!(task.action, Action::Recheck) {
                self.rechecks.with(|rechecks| rechecks.finish(now, task.record));
            }
        }
        (!tasks.is_empty()).then(|| (StoreCommand::new(operations), PendingTransfer { tasks }))
    }

    /// The largest quota of a record's limit, or `None` unless the record is a current window of a `strict` limit.
    fn max_quota(&self, policies: &PolicySet, now: MonoTime, record: RecordWindow) -> Option<u64> {
        let (_, largest) = policies.largest_limit(record.key.limit)?;
        let spec = self.node.spec_for(largest, record.key.caller)?;
        let is_valid = spec.is_strict()
            && record.spec == LimitSpec { quota: record.spec.quota, ..spec }
            && record.window_id == spec.window.id_at(self.node.cluster_time(now));
        is_valid.then_some(spec.quota)
    }

    fn operation(&self, now: MonoTime, task: &Task) -> Operation {
        let RecordWindow { spec, window_id, .. } = task.record;
        let (op_kind, quota) = match task.action {
            Action::Give { to, total } => (OpKind::Transfer { to, total }, spec.quota),
            // An empty transfer reads the record after releasing its expired holds, and keeps the stored quota.
            Action::Evaluate(_) | Action::Recheck => {
                (OpKind::Transfer { to: self.node.local_region, total: 0 }, 0)
            }
        };
        let share = self.escrow.share_of(spec.quota, spec.window.start(window_id));
        let operation = self.node.operation_on(task.record, op_kind, now);

        // A transfer that timed out must not take effect after its last recheck.
        let (_, store_time) = self.node.store_clock(now);
        let sent_by = store_time.map(|time| time + MAX_QUEUE_TIME);
        let not_after = operation.not_after.min(self.node.command_deadline(sent_by));
        Operation { limit_kind: LimitKind::Strict(share), quota, not_after, ..operation }
    }

    /// Handles the result of a command. `observe` caches and replicates a reply, and returns false if the reply is from
    /// an outdated epoch.
    pub(crate) fn handle(
        &self,
        time: CallTime,
        pending: &PendingTransfer,
        result: &StoreResult,
        observe: impl Fn(&Observation<'_>) -> bool,
    ) {
        let replies = match result {
            Ok(StoreReply::Done { operations, .. }) => {
                // A window is in use now, so the clock must not step back any more.
                self.node.clock.with(HybridClock::settle);
                operations.as_slice()
            }
            // The store may have given units without any node knowing, so each task is rechecked below.
            Err(failure) if !failure.was_not_applied() => &[],
            // Nothing was written, and requesters ask again.
            _ => return,
        };

        for (index, (task, max_quota)) in pending.tasks.iter().enumerate() {
            let is_handled = replies
                .get(index)
                .is_some_and(|reply| self.handle_reply(time, task, *max_quota, reply, &observe));
            if !is_handled && !matches!(task.action, Action::Recheck) {
                self.track_lost_reply(time.now, task.record);
            }
        }
    }

    /// Continues a task. Returns false if the reply is from an outdated epoch.
    fn handle_reply(
        &self,
        time: CallTime,
        task: &Task,
        max_quota: u64,
        reply: &OperationReply,
        observe: &impl Fn(&Observation<'_>) -> bool,
    ) -> bool {
        // Only the requester knows the caller's tier or override, so trust its quota up to the largest possible one.
        let mut record = task.record;
        let credit = reply.entries.credit(record.window_id);
        record.spec.quota = record.spec.quota.min(max_quota.saturating_add(credit));

        let source = ReplySource::Change(Extent::Region);
        if !observe(&Observation { record, reply, source, time }) {
            return false;
        }

        let peers = self.peers.snapshot(time.now);
        let entries = entries_of(record.window_id, reply);
        let ledger = self.escrow.ledger(record, &entries, &peers);
        match &task.action {
            // A recovering store has incomplete records. Requesters and rechecks both retry.
            _ if !is_open(reply) => {}
            Action::Evaluate(request) => match self.total_to_give(&ledger, request) {
                Some(total) => self.enqueue(record, Action::Give { to: request.from, total }),
                // The entries that were just read show the requester that there is nothing to get.
                None => self.peers.send_soon_to(time.now, &[request.from]),
            },
            Action::Give { to, .. } => self.peers.send_soon_to(time.now, &[*to]),
            Action::Recheck => self.handle_recheck(time.sent_at, &ledger),
        }
        true
    }

    /// The new total of the transfers to the requester, or `None` if there is nothing more to give.
    fn total_to_give(&self, ledger: &Ledger<'_>, request: &TransferRequest) -> Option<u64> {
        let TransferRequest { from, key, total, unit, denied, .. } = *request;
        let (local, others) = self.node.with_shard(key, |shard| {
            let forecast = shard.hot_keys.get(&key);
            let others = ledger.remote_balances(forecast, Reach::Likely, denied && unit > 1);
            (ledger.local_balance(forecast), others)
        });

        // Units that cannot arrive before the window ends would be lost to both regions.
        let time_left = ledger.time_left();
        let delay = others.iter().find(|other| other.region == from)?.delay;
        if delay >= time_left {
            return None;
        }

        let claimed = self.claimed_against(ledger.peers.now, request);
        let unclaimed =
            Balance { unspent: (local.unspent - claimed as f64).max(0.0), delay, ..local };
        let given = ledger.given(RegionNumber::LOCAL, from);
        let wanted = total.saturating_sub(given);
        let amount = units_to_transfer(unclaimed, &others, time_left, wanted, unit, denied);
        (amount > 0).then_some(given + amount)
    }
}
