//! A single interface for all background store calls: healing, recovery, queued updates and sums, reservations,
//! transfers, merges and anti-entropy.
//!
//! [`Engine::poll_store`] returns the next call that is due. The driver sends it to the store and passes the result to
//! [`Engine::handle_store`]. Each task plans its own calls and handles their results.

use alloc::boxed::Box;
use core::sync::atomic::Ordering;

use super::{
    Engine, PendingUpdate, StoreResult,
    escrow::transfer::PendingTransfer,
    heal::PendingHeal,
    recovery::resync::{PendingResync, strict_limits},
    reservations::slots::PendingSlotRestore,
    store_sync::{merge::PendingMerge, refresh::PendingRefresh},
    sums::SumBatch,
};
use crate::{
    guard::{Guard, GuardFamily},
    ids::{Key, StoreEpoch},
    node_tables::Observation,
    policy::PolicySet,
    store::{PageRequest, RecordPage, ShardCall, ShardReply, StoreCommand, StoreReply, StoreShard},
    store_guard::{Flow, StoreFailure},
    time::{IDLE_TICK, MonoTime, StoreTime},
};

/// A background call to the store.
#[derive(Debug)]
pub struct StoreCall {
    /// The request to send.
    pub request: StoreRequest,
    /// Pass it to [`Engine::handle_store`] with the result, exactly once.
    pub pending: PendingCall,
}

/// The request that a background call sends to the store.
#[derive(Debug)]
pub enum StoreRequest {
    /// A command, under the same guard as the commands of checks.
    Command(StoreCommand),
    /// A call that reads or changes the state of one shard.
    Shard(StoreShard, ShardCall),
    /// A read of one page of records.
    Page(PageRequest),
}

/// The store's response to a [`StoreRequest`]. Its variant matches the request's.
#[derive(Debug)]
pub enum StoreResponse {
    /// The reply to a command.
    Command(StoreReply),
    /// The reply to a shard call.
    Shard(ShardReply),
    /// A page of records.
    Page(RecordPage),
}

/// The purpose of a background call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreTask {
    /// Writes records back into a store that has lost them.
    Heal,
    /// Tracks and finishes the recovery of a shard, and stores the region weights in it.
    Recovery,
    /// Restores held concurrency slots in a store that has lost them.
    Slots,
    /// Merges changes from other regions, or entries that the store has lost.
    Merge,
    /// Rereads records that the store may have changed without replying.
    Refresh,
    /// Writes usage that was admitted while the store was unavailable.
    Sums,
    /// Reads records to send to other regions.
    AntiEntropy,
    /// Writes a queued usage report or settlement.
    Update,
    /// Gives units to other regions.
    Transfer,
    /// Refunds checks that were charged after their clients had been denied.
    Reversal,
}

/// A background call in flight. Pass it to [`Engine::handle_store`] exactly once.
#[derive(Debug)]
#[must_use = "the task stalls until this is passed to `Engine::handle_store`"]
pub struct PendingCall {
    sent: SentCall,
    state: TaskState,
}

/// The state a task needs to handle the result of its call.
#[derive(Debug)]
enum TaskState {
    Heal(PendingHeal),
    Recovery,
    Resync(PendingResync),
    Slots(PendingSlotRestore),
    Merge(PendingMerge),
    Refresh(PendingRefresh),
    Sums(SumBatch),
    Reversal,
    /// The scan's pass number.
    AntiEntropy(u64),
    Update(Box<PendingUpdate>),
    Transfer(PendingTransfer),
}

/// The send time and shard of a call, needed to interpret the epoch and clock reading in its response.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SentCall {
    pub(crate) sent_at: MonoTime,
    store_shard: StoreShard,
}

impl StoreCall {
    const fn page(now: MonoTime, request: PageRequest, state: TaskState) -> Self {
        let sent = SentCall { sent_at: now, store_shard: StoreShard::ALL };
        Self { request: StoreRequest::Page(request), pending: PendingCall { sent, state } }
    }

    /// The scheduler queue that this call waits in.
    pub const fn flow(&self) -> Flow {
        match self.pending.state {
            TaskState::Recovery
            | TaskState::Resync(_)
            | TaskState::Heal(_)
            | TaskState::Slots(_)
            | TaskState::Transfer(_) => Flow::Recovery,
            TaskState::Merge(_)
            | TaskState::Refresh(_)
            | TaskState::Reversal
            | TaskState::Update(_) => Flow::Replication,
            TaskState::Sums(_) | TaskState::AntiEntropy(_) => Flow::Backlog,
        }
    }

    /// Returns the task that issued this call.
    pub const fn task(&self) -> StoreTask {
        match self.pending.state {
            TaskState::Heal(_) => StoreTask::Heal,
            TaskState::Recovery => StoreTask::Recovery,
            TaskState::Slots(_) => StoreTask::Slots,
            TaskState::Merge(_) => StoreTask::Merge,
            TaskState::Refresh(_) => StoreTask::Refresh,
            TaskState::Sums(_) => StoreTask::Sums,
            TaskState::Reversal => StoreTask::Reversal,
            TaskState::AntiEntropy(_) | TaskState::Resync(_) => StoreTask::AntiEntropy,
            TaskState::Update(_) => StoreTask::Update,
            TaskState::Transfer(_) => StoreTask::Transfer,
        }
    }
}

impl StoreResponse {
    const fn epoch(&self) -> StoreEpoch {
        match self {
            Self::Command(reply) => reply.epoch(),
            Self::Shard(reply) => reply.epoch,
            // Each record in a page carries its own epoch.
            Self::Page(_) => StoreEpoch(0),
        }
    }

    const fn clock(&self) -> Option<StoreTime> {
        match self {
            Self::Command(reply) => Some(reply.now()),
            Self::Shard(reply) => Some(reply.now),
            Self::Page(_) => None,
        }
    }

    /// Extracts a command reply, treating any other response as a failure.
    fn into_reply(self) -> StoreResult {
        match self {
            Self::Command(reply) => Ok(reply),
            Self::Shard(_) | Self::Page(_) => Err(StoreFailure::Broken),
        }
    }
}

impl<G: GuardFamily> Engine<G> {
    /// Returns the next background store call, if one is due. Send it and pass the result to
    /// [`handle_store`](Self::handle_store).
    ///
    /// Call this until it returns `None`, without waiting for responses. It does a bounded amount of work and is safe
    /// to call early.
    pub fn poll_store(&self, policies: &PolicySet, now: MonoTime) -> Option<StoreCall> {
        if self.is_leaving.load(Ordering::Relaxed) {
            // Nobody would handle the result.
            return None;
        }
        if let Some((command, pending)) = self.healing.poll(now) {
            return Some(self.command_call(now, command, TaskState::Heal(pending)));
        }
        if let Some((store_shard, call)) = self.recovery.poll(now) {
            let sent = SentCall { sent_at: now, store_shard };
            let pending = PendingCall { sent, state: TaskState::Recovery };
            return Some(StoreCall { request: StoreRequest::Shard(store_shard, call), pending });
        }
        if let Some((command, pending)) = self.poll_updates(now) {
            return Some(self.command_call(now, command, TaskState::Update(pending)));
        }
        if let Some((command, batch)) = self.sums.poll(now) {
            return Some(self.command_call(now, command, TaskState::Sums(batch)));
        }
        if let Some(command) = self.reversals.poll(now) {
            return Some(self.command_call(now, command, TaskState::Reversal));
        }
        if let Some((command, pending)) = self.reservations.poll(policies, now) {
            return Some(self.command_call(now, command, TaskState::Slots(pending)));
        }
        if let Some((command, pending)) = self.records.poll_refresh(now) {
            return Some(self.command_call(now, command, TaskState::Refresh(pending)));
        }
        // These come last, since their number depends on other regions.
        if let Some((command, pending)) = self.transfers.poll(policies, now) {
            return Some(self.command_call(now, command, TaskState::Transfer(pending)));
        }
        if let Some((command, pending)) = self.records.poll_merges(policies, now) {
            return Some(self.command_call(now, command, TaskState::Merge(pending)));
        }
        if let Some((request, pending)) = self.recovery.poll_resync(policies, now) {
            return Some(StoreCall::page(now, request, TaskState::Resync(pending)));
        }
        let (pass, cursor) = self.peers.replication.with(|replication| {
            // Both passes would send the same records, and checks are denied until the resync ends.
            let is_paused = replication.is_resync_awaited() && !strict_limits(policies).is_empty();
            replication.poll_anti_entropy(now, is_paused)
        })?;
        Some(StoreCall::page(
            now,
            PageRequest { cursor, limit: None },
            TaskState::AntiEntropy(pass),
        ))
    }

    /// Handles the result of a background call.
    pub fn handle_store(
        &self,
        policies: &PolicySet,
        now: MonoTime,
        pending: PendingCall,
        result: Result<StoreResponse, StoreFailure>,
    ) {
        let PendingCall { sent, state } = pending;
        if let Ok(response) = &result {
            self.track_reply(now, sent, response.epoch(), response.clock());
        }
        let time = || self.node.call_time(sent.sent_at, now);
        let reply = |result: Result<StoreResponse, _>| result.and_then(StoreResponse::into_reply);
        match state {
            TaskState::Heal(pending) => self.healing.handle(now, &pending, &reply(result)),
            TaskState::Recovery => {
                let reply =
                    if let Ok(StoreResponse::Shard(reply)) = result { Some(reply) } else { None };
                self.recovery.handle(now, sent.store_shard, reply);
            }
            TaskState::Resync(pending) => {
                let page =
                    if let Ok(StoreResponse::Page(page)) = result { Some(page) } else { None };
                self.recovery.handle_resync(policies, now, &pending, page);
            }
            TaskState::Slots(pending) => {
                self.reservations.handle_slot_restore(now, pending, &reply(result));
            }
            TaskState::Merge(pending) => {
                if matches!(result, Err(StoreFailure::Full)) && pending.blocks_strict_recovery() {
                    self.recovery.handle_store_full(now, sent.store_shard);
                }
                self.records.handle_merged(time(), pending, &reply(result));
            }
            TaskState::Refresh(pending) => {
                self.records.handle_refreshed(time(), pending, &reply(result));
            }
            TaskState::Sums(batch) => self.sums.handle(time(), batch, &reply(result)),
            TaskState::Reversal => self.reversals.handle(time(), &reply(result)),
            TaskState::AntiEntropy(pass) => {
                let page =
                    if let Ok(StoreResponse::Page(page)) = result { Some(page) } else { None };
                self.records.handle_page(policies, now, pass, page);
            }
            TaskState::Update(pending) => self.handle_queued(now, pending, &reply(result)),
            TaskState::Transfer(pending) => {
                let observe = |seen: &Observation<'_>| self.records.observe_if_current(seen);
                self.transfers.handle(time(), &pending, &reply(result), observe);
            }
        }
    }

    /// Returns when to call [`poll_store`](Self::poll_store) next. The deadline may move earlier after a response, or
    /// when [`wants_store`](Self::wants_store) is true.
    pub fn next_store(&self, now: MonoTime) -> MonoTime {
        if self.is_leaving.load(Ordering::Relaxed) {
            return now + IDLE_TICK;
        }
        if self.peers.pacing.are_transfers_wanted() {
            return now;
        }
        let next_update = self.updates.with(|updates| updates.next_call());
        let others = [
            self.healing.next_call(now),
            next_update,
            self.reversals.next_call(),
            self.reservations.next_call(),
            self.transfers.next_call(),
            self.sums.queue.with(|writer| writer.next_call()),
            self.records.refreshes.with(|queue| queue.next_call()),
            self.records.merges.with(|queue| queue.next_call()),
            self.peers.replication.with(|replication| replication.next_page()),
        ];
        others.into_iter().flatten().fold(self.recovery.next_call(), MonoTime::min).max(now)
    }

    /// Whether to call [`poll_store`](Self::poll_store) immediately, because a frame delivered changes or transfer
    /// requests, or a reply revealed data loss. Read this after every frame and check. Reading clears the flag.
    pub fn wants_store(&self) -> bool {
        self.peers.pacing.take_store_wanted()
    }

    /// Begins a graceful shutdown, which ends background calls to the store. Keep sending frames until
    /// [`has_handed_over`](Self::has_handed_over).
    pub fn leave(&self) {
        let is_global = |key: Key| {
            self.node.with_shard(key, |shard| {
                shard.cache.get(&key).is_some_and(|record| record.spec.is_global())
            })
        };
        // Leave outstanding refreshes to anti-entropy.
        if self.records.refreshes.with(|queue| queue.has_counts())
            || self.reservations.refunding_keys().into_iter().any(is_global)
        {
            self.peers.replication.with(|replication| replication.handle_lost_changes());
        }
        self.is_leaving.store(true, Ordering::Relaxed);
    }

    /// Records the epoch that the store reported for a shard, and starts healing if it has advanced.
    pub fn handle_epoch(&self, now: MonoTime, store_shard: StoreShard, epoch: StoreEpoch) {
        self.healing.handle_epoch(now, store_shard, epoch);
    }

    fn command_call(&self, now: MonoTime, command: StoreCommand, state: TaskState) -> StoreCall {
        let pending = PendingCall { sent: self.sent_call(now, &command), state };
        StoreCall { request: StoreRequest::Command(command), pending }
    }

    /// Captures the metadata needed to track a command's reply.
    pub(crate) fn sent_call(&self, now: MonoTime, command: &StoreCommand) -> SentCall {
        let first = command.operations.first();
        let store_shard =
            first.map_or(StoreShard::ALL, |first| self.node.store_shard_of(first.key.caller));
        SentCall { sent_at: now, store_shard }
    }

    /// Records the store's epoch and, if the response has one, its clock reading.
    pub(crate) fn track_reply(
        &self,
        now: MonoTime,
        sent: SentCall,
        epoch: StoreEpoch,
        reading: Option<StoreTime>,
    ) {
        self.healing.handle_epoch(now, sent.store_shard, epoch);
        if let Some(reading) = reading {
            self.node.clock.with(|clock| clock.handle_store(sent.sent_at, now, reading));
        }
    }

    /// Drops unapplied changes and transfer requests from other regions. They resend their changes and repeat any
    /// requests they still need.
    ///
    /// Call this whenever the store is unreachable, so that recovering regions resync from another node.
    pub fn drop_received(&self) {
        self.records.merges.with(|queue| queue.drop_received());
        self.transfers.drop_requests();
        self.recovery.handle_store_down();
    }
}
