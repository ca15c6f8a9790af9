//! The engine's background calls to its store, one way for all of its tasks: healing, the roster of sessions that may
//! spend rights, queued updates and sums, reservations, resets, transfers of rights, merges, and the sweep.
//!
//! [`Engine::poll_store`] returns the next call that is due. The caller sends it to the store, and passes the result to
//! [`Engine::handle_store`]. Each task is a part of the engine that plans its own calls and handles their results.

use alloc::boxed::Box;

use super::{
    Engine, StoreResult, UpdateTicket,
    heal::HealTicket,
    records::{merge::MergeTicket, refresh::RefreshTicket},
    reservations::places::PlacesTicket,
    reset::ResetTicket,
    rights::{roster::RosterTicket, transfer::TransferTicket},
    sums::SumBatch,
};
use crate::{
    counts::Observation,
    guard::{Guard, GuardFamily},
    ids::{Key, StoreEpoch},
    policy::PolicySet,
    store::{CallerBucket, RecordPage, RosterCall, RosterReply, StoreCommand, StoreReply},
    store_guard::StoreFailure,
    time::{MonoTime, StoreTime},
};

/// A background call to the store.
#[derive(Debug)]
pub struct StoreCall {
    /// What to send.
    pub request: StoreRequest,
    /// Pass it to [`Engine::handle_store`] with the result, exactly once.
    pub ticket: TaskTicket,
}

/// What a background call sends to the store.
#[derive(Debug)]
pub enum StoreRequest {
    /// A command, under the same guard as the commands of checks.
    Command(StoreCommand),
    /// A call about the roster of one bucket of callers.
    Roster(CallerBucket, RosterCall),
    /// A read of the page of records at this cursor.
    Page(u64),
}

/// The store's answer to a [`StoreRequest`], of the same kind.
#[derive(Debug)]
pub enum StoreAnswer {
    /// To a command.
    Command(StoreReply),
    /// To a call about the roster.
    Roster(RosterReply),
    /// To a read of a page.
    Page(RecordPage),
}

/// The purpose of a background call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreTask {
    /// Writes records back into a store that has lost them.
    Heal,
    /// Keeps this session on the roster of those that may spend rights.
    Roster,
    /// Restores held places of concurrency limits in a store that has lost them.
    Places,
    /// Merges changes of other regions, or what the store has lost of a record.
    Merge,
    /// Reads records again that the store has changed without a reply.
    Refresh,
    /// Writes what was admitted without the store.
    Sums,
    /// Reads records for other regions.
    Sweep,
    /// Writes a report or a settlement that has waited for the store.
    Update,
    /// Gives rights to other regions.
    Transfer,
    /// Refunds what a caller has used, since an operator has reset it.
    Reset,
}

/// The ticket of a background call: pass it to [`Engine::handle_store`], exactly once.
#[derive(Debug)]
#[must_use = "a task waits for its call until the ticket is returned"]
pub struct TaskTicket {
    sent: SentCall,
    state: TaskState,
}

/// What a task has to remember of its call.
#[derive(Debug)]
enum TaskState {
    Heal(HealTicket),
    Roster(RosterTicket),
    Places(PlacesTicket),
    Merge(MergeTicket),
    Refresh(RefreshTicket),
    Sums(SumBatch),
    /// The number of the pass.
    Sweep(u64),
    Update(Box<UpdateTicket>),
    Transfer(TransferTicket),
    Reset(ResetTicket),
}

/// When a call was planned, and whose records it is about. The epoch and the clock reading in its answer are noted by
/// these.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SentCall {
    pub(crate) sent_at: MonoTime,
    bucket: CallerBucket,
}

impl StoreCall {
    /// What it is for.
    pub const fn task(&self) -> StoreTask {
        match self.ticket.state {
            TaskState::Heal(_) => StoreTask::Heal,
            TaskState::Roster(_) => StoreTask::Roster,
            TaskState::Places(_) => StoreTask::Places,
            TaskState::Merge(_) => StoreTask::Merge,
            TaskState::Refresh(_) => StoreTask::Refresh,
            TaskState::Sums(_) => StoreTask::Sums,
            TaskState::Sweep(_) => StoreTask::Sweep,
            TaskState::Update(_) => StoreTask::Update,
            TaskState::Transfer(_) => StoreTask::Transfer,
            TaskState::Reset(_) => StoreTask::Reset,
        }
    }
}

impl StoreAnswer {
    const fn epoch(&self) -> StoreEpoch {
        match self {
            Self::Command(reply) => reply.epoch(),
            Self::Roster(reply) => reply.epoch(),
            // Its records have their own epochs.
            Self::Page(_) => StoreEpoch(0),
        }
    }

    const fn clock(&self) -> Option<StoreTime> {
        match self {
            Self::Command(reply) => Some(reply.now()),
            Self::Roster(_) | Self::Page(_) => None,
        }
    }

    /// The reply to a command. Any other answer is as good as none.
    fn into_reply(self) -> StoreResult {
        match self {
            Self::Command(reply) => Ok(reply),
            Self::Roster(_) | Self::Page(_) => Err(StoreFailure::Broken),
        }
    }
}

impl<G: GuardFamily> Engine<G> {
    /// The next background call to the store, if one is due: send it, then pass the result to
    /// [`handle_store`](Self::handle_store). Call until `None`, without waiting for answers in between. Bounded, and
    /// harmless when early.
    pub fn poll_store(&self, policies: &PolicySet, now: MonoTime) -> Option<StoreCall> {
        let leaves = self.membership.is_leaving();
        if !leaves && let Some((command, ticket)) = self.healing.poll(policies, now) {
            return Some(self.command_call(now, command, TaskState::Heal(ticket)));
        }
        if let Some((bucket, call, ticket)) = self.membership.poll(policies, now) {
            let sent = SentCall { sent_at: now, bucket };
            let ticket = TaskTicket { sent, state: TaskState::Roster(ticket) };
            return Some(StoreCall { request: StoreRequest::Roster(bucket, call), ticket });
        }
        if leaves {
            // Nobody would handle the results of other calls.
            return None;
        }
        if let Some((command, ticket)) = self.poll_updates(now) {
            return Some(self.command_call(now, command, TaskState::Update(ticket)));
        }
        if let Some((command, batch)) = self.sums.poll(now) {
            return Some(self.command_call(now, command, TaskState::Sums(batch)));
        }
        if let Some((command, ticket)) = self.reservations.poll(policies, now) {
            return Some(self.command_call(now, command, TaskState::Places(ticket)));
        }
        if let Some((command, ticket)) = self.records.poll_refresh(now) {
            return Some(self.command_call(now, command, TaskState::Refresh(ticket)));
        }
        if let Some((command, ticket)) = self.resets.poll(policies, now) {
            return Some(self.command_call(now, command, TaskState::Reset(ticket)));
        }
        // These come last, since their number depends on other regions.
        if let Some((command, ticket)) = self.transfers.poll(policies, now) {
            return Some(self.command_call(now, command, TaskState::Transfer(ticket)));
        }
        if let Some((command, ticket)) = self.records.poll_merges(policies, now) {
            return Some(self.command_call(now, command, TaskState::Merge(ticket)));
        }
        let (pass, cursor) =
            self.peers.replication.with(|replication| replication.poll_sweep(now))?;
        let sent = SentCall { sent_at: now, bucket: CallerBucket::ALL };
        let ticket = TaskTicket { sent, state: TaskState::Sweep(pass) };
        Some(StoreCall { request: StoreRequest::Page(cursor), ticket })
    }

    /// Handles the result of a background call.
    pub fn handle_store(
        &self,
        policies: &PolicySet,
        now: MonoTime,
        ticket: TaskTicket,
        result: Result<StoreAnswer, StoreFailure>,
    ) {
        let TaskTicket { sent, state } = ticket;
        if let Ok(answer) = &result {
            self.note_reply(now, sent, answer.epoch(), answer.clock());
        }
        let time = || self.node.call_time(sent.sent_at, now);
        let reply = |result: Result<StoreAnswer, _>| result.and_then(StoreAnswer::into_reply);
        match state {
            TaskState::Heal(ticket) => self.healing.handle(now, &ticket, &reply(result)),
            TaskState::Roster(ticket) => {
                let reply =
                    if let Ok(StoreAnswer::Roster(reply)) = result { Some(reply) } else { None };
                self.membership.handle(policies, now, &ticket, reply);
            }
            TaskState::Places(ticket) => {
                self.reservations.handle_places(now, ticket, &reply(result));
            }
            TaskState::Merge(ticket) => self.records.handle_merged(time(), ticket, &reply(result)),
            TaskState::Refresh(ticket) => {
                self.records.handle_refreshed(time(), ticket, &reply(result));
            }
            TaskState::Sums(batch) => self.sums.handle(time(), batch, &reply(result)),
            TaskState::Sweep(pass) => {
                let page = if let Ok(StoreAnswer::Page(page)) = result { Some(page) } else { None };
                self.records.handle_page(policies, now, pass, page);
            }
            TaskState::Update(ticket) => self.handle_queued(now, ticket, &reply(result)),
            TaskState::Transfer(ticket) => {
                let observe = |seen: &Observation<'_>| self.records.observe_if_current(seen);
                self.transfers.handle(time(), &ticket, &reply(result), observe);
            }
            TaskState::Reset(ticket) => self.resets.handle(time(), &ticket, &reply(result)),
        }
    }

    /// When to call [`poll_store`](Self::poll_store) again. It may be sooner after an answer, or if
    /// [`wants_store`](Self::wants_store).
    pub fn next_store(&self, now: MonoTime) -> MonoTime {
        if self.membership.is_leaving() {
            return self.membership.next_look(now).max(now);
        }
        if self.peers.pacing.are_transfers_wanted() {
            return now;
        }
        let next_update = self.updates.with(|updates| updates.next_call());
        let others = [
            self.healing.next_call(now),
            next_update,
            self.reservations.next_call(),
            self.resets.next_call(),
            self.transfers.next_call(),
            self.sums.queue.with(|writer| writer.next_call()),
            self.records.refreshes.with(|queue| queue.next_call()),
            self.records.merges.with(|queue| queue.next_call()),
            self.peers.replication.with(|replication| replication.next_page()),
        ];
        others.into_iter().flatten().fold(self.membership.next_look(now), MonoTime::min).max(now)
    }

    /// Whether to call [`poll_store`](Self::poll_store) at once: a frame has brought changes or requests for rights, or a
    /// reply has shown a loss. Read it after each frame and each check. Reading clears it.
    pub fn wants_store(&self) -> bool {
        self.peers.pacing.take_store_wanted()
    }

    /// Takes this session off all rosters: the node stops in order. Go on with [`poll_store`](Self::poll_store) until
    /// [`has_left`](super::Membership::has_left).
    pub fn leave(&self) {
        let is_global = |key: Key| {
            self.node.with_shard(key, |shard| {
                shard.cache.get(&key).is_some_and(|record| record.shape.is_global())
            })
        };
        // Refreshes that are still to come are left to a sweep.
        if self.records.refreshes.with(|queue| queue.has_counts())
            || self.reservations.refunding_keys().into_iter().any(is_global)
        {
            self.peers.replication.with(|replication| replication.handle_lost_changes());
        }
        self.membership.leave();
    }

    /// Records the epoch of a store's reply about one bucket of callers. A newer epoch than all before begins healing.
    pub fn handle_epoch(&self, now: MonoTime, bucket: CallerBucket, epoch: StoreEpoch) {
        self.healing.handle_epoch(now, bucket, epoch);
    }

    fn command_call(&self, now: MonoTime, command: StoreCommand, state: TaskState) -> StoreCall {
        let ticket = TaskTicket { sent: self.sent_call(now, &command), state };
        StoreCall { request: StoreRequest::Command(command), ticket }
    }

    /// What has to be remembered of a command to note its reply.
    pub(crate) fn sent_call(&self, now: MonoTime, command: &StoreCommand) -> SentCall {
        let first = command.operations.first();
        let bucket = first.map_or(CallerBucket::ALL, |first| self.node.bucket_of(first.key.caller));
        SentCall { sent_at: now, bucket }
    }

    /// Notes what every answer brings besides: the store's epoch, and mostly a reading of its clock.
    pub(crate) fn note_reply(
        &self,
        now: MonoTime,
        sent: SentCall,
        epoch: StoreEpoch,
        reading: Option<StoreTime>,
    ) {
        self.healing.handle_epoch(now, sent.bucket, epoch);
        if let Some(reading) = reading {
            self.node.clock.with(|clock| clock.handle_store(sent.sent_at, now, reading));
        }
    }

    /// Drops what other regions have sent and the store has not taken, because it cannot be reached. They send their
    /// changes again, and request rights again if they still need them.
    pub fn drop_received(&self) {
        self.records.merges.with(|queue| queue.drop_received());
        self.transfers.drop_requests();
    }
}
