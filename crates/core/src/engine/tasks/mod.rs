//! The engine's background calls to its store, one way for all of its tasks: healing, the roster of sessions that may
//! spend rights, queued updates and sums, reservations, resets, transfers of rights, merges, and the sweep.
//!
//! [`Engine::poll_store`] returns the next call that is due. The caller sends it to the store, and passes the result to
//! [`Engine::handle_store`]. Each task is a module that plans its own calls and handles their results.

use alloc::boxed::Box;

use super::{Engine, StoreResult, UpdateTicket};
use crate::{
    guard::{Guard, GuardFamily},
    ids::StoreEpoch,
    policy::PolicySet,
    store::{CallerBucket, RecordPage, RosterCall, RosterReply, StoreCommand, StoreReply},
    store_guard::StoreFailure,
    time::{MonoTime, StoreTime},
};

pub use heal::HealStatus;
pub(super) use heal::{BucketEpoch, HealProgress};
pub use merge::MergeStats;
pub(super) use merge::{MergeQueue, MergeReason};
pub(super) use refresh::RefreshQueue;
pub(super) use reservations::{BRIEF, LOOK_AFTER, OpenReservations, SETTLING_KEPT};
pub use reservations::{RESERVATIONS_MAX, ReserveStats};
pub(super) use reset::Resets;
pub use reset::{CallerReset, RESET_KEPT};
pub use roster::RosterStatus;
pub(super) use roster::Rosters;
pub(super) use sums::SumWriter;
pub(super) use transfer::{Debts, Deliveries, PendingTransfers, RightsWait};

mod heal;
mod merge;
mod places;
mod refresh;
mod reservations;
mod reset;
mod roster;
mod sums;
mod sweep;
mod transfer;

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
    Heal(heal::HealTicket),
    Roster(roster::RosterTicket),
    Places(places::PlacesTicket),
    Merge(merge::MergeTicket),
    Refresh(refresh::RefreshTicket),
    Sums(sums::SumBatch),
    /// The number of the pass.
    Sweep(u64),
    Update(Box<UpdateTicket>),
    Transfer(transfer::TransferTicket),
    Reset(reset::ResetTicket),
}

/// When a call was planned, and whose records it is about. The epoch and the clock reading in its answer are noted by
/// these.
#[derive(Debug, Clone, Copy)]
pub(super) struct SentCall {
    pub(super) asked_at: MonoTime,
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

    fn into_roster_reply(self) -> Option<RosterReply> {
        match self {
            Self::Command(_) | Self::Page(_) => None,
            Self::Roster(reply) => Some(reply),
        }
    }
}

impl<G: GuardFamily> Engine<G> {
    /// The next background call to the store, if one is due: send it, then pass the result to
    /// [`handle_store`](Self::handle_store). Call until `None`, without waiting for answers in between. Bounded, and
    /// harmless when early.
    pub fn poll_store(&self, policies: &PolicySet, now: MonoTime) -> Option<StoreCall> {
        let leaves = self.is_leaving();
        if !leaves && let Some((command, ticket)) = self.poll_heal(policies, now) {
            return Some(self.command_call(now, command, TaskState::Heal(ticket)));
        }
        if let Some((bucket, call, ticket)) = self.poll_roster(policies, now) {
            let sent = SentCall { asked_at: now, bucket };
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
        if let Some((command, batch)) = self.poll_sums(now) {
            return Some(self.command_call(now, command, TaskState::Sums(batch)));
        }
        if let Some((command, ticket)) = self.poll_reservations(policies, now) {
            return Some(self.command_call(now, command, TaskState::Places(ticket)));
        }
        if let Some((command, ticket)) = self.poll_refresh(now) {
            return Some(self.command_call(now, command, TaskState::Refresh(ticket)));
        }
        if let Some((command, ticket)) = self.poll_reset(policies, now) {
            return Some(self.command_call(now, command, TaskState::Reset(ticket)));
        }
        // These come last, since their number depends on other regions.
        if let Some((command, ticket)) = self.poll_transfers(policies, now) {
            return Some(self.command_call(now, command, TaskState::Transfer(ticket)));
        }
        if let Some((command, ticket)) = self.poll_merges(policies, now) {
            return Some(self.command_call(now, command, TaskState::Merge(ticket)));
        }
        let (pass, cursor) = self.exchange.with(|exchange| exchange.poll_sweep(now))?;
        let sent = SentCall { asked_at: now, bucket: CallerBucket::ALL };
        Some(StoreCall {
            request: StoreRequest::Page(cursor),
            ticket: TaskTicket { sent, state: TaskState::Sweep(pass) },
        })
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
        let times = (sent.asked_at, now);
        let reply = |result: Result<StoreAnswer, _>| result.and_then(StoreAnswer::into_reply);
        match state {
            TaskState::Heal(ticket) => self.handle_healed(now, &ticket, &reply(result)),
            TaskState::Roster(ticket) => {
                let reply = result.ok().and_then(StoreAnswer::into_roster_reply);
                self.handle_roster(policies, now, &ticket, reply);
            }
            TaskState::Places(ticket) => {
                self.end_reservation_call(now);
                self.handle_places(now, ticket, &reply(result));
            }
            TaskState::Merge(ticket) => self.handle_merged(times, ticket, &reply(result)),
            TaskState::Refresh(ticket) => self.handle_refreshed(times, ticket, &reply(result)),
            TaskState::Sums(batch) => self.handle_sums(times, batch, &reply(result)),
            TaskState::Sweep(pass) => {
                let page = if let Ok(StoreAnswer::Page(page)) = result { Some(page) } else { None };
                self.handle_page(policies, now, pass, page);
            }
            TaskState::Update(ticket) => self.handle_queued(now, ticket, &reply(result)),
            TaskState::Transfer(ticket) => self.handle_transferred(times, &ticket, &reply(result)),
            TaskState::Reset(ticket) => self.handle_reset(times, &ticket, &reply(result)),
        }
    }

    /// When to call [`poll_store`](Self::poll_store) again. It may be sooner after an answer, or if
    /// [`wants_store`](Self::wants_store).
    pub fn next_store(&self, now: MonoTime) -> MonoTime {
        if self.is_leaving() {
            return self.next_roster(now).max(now);
        }
        if self.pace.are_transfers_wanted() {
            return now;
        }
        let next_update = self.updates.with(|updates| updates.next_call());
        let others = [
            self.next_heal(now),
            next_update,
            self.next_reservation_call(),
            self.next_reset(),
            self.deliveries.with(|deliveries| deliveries.next_round()),
            self.sums.with(|writer| writer.next_call()),
            self.refreshes.with(|queue| queue.next_call()),
            self.merges.with(|queue| queue.next_call()),
            self.exchange.with(|exchange| exchange.next_page()),
        ];
        others.into_iter().flatten().fold(self.next_roster(now), MonoTime::min).max(now)
    }

    /// Whether to call [`poll_store`](Self::poll_store) at once: a frame has brought changes or requests for rights, or a
    /// reply has shown a loss. Read it after each frame and each check. Reading clears it.
    pub fn wants_store(&self) -> bool {
        self.pace.take_store_wanted()
    }

    fn command_call(&self, now: MonoTime, command: StoreCommand, state: TaskState) -> StoreCall {
        let ticket = TaskTicket { sent: self.sent_call(now, &command), state };
        StoreCall { request: StoreRequest::Command(command), ticket }
    }

    /// What has to be remembered of a command to note its reply.
    pub(super) fn sent_call(&self, now: MonoTime, command: &StoreCommand) -> SentCall {
        let first = command.operations.first();
        let bucket = first.map_or(CallerBucket::ALL, |first| self.bucket_of(first.key.caller));
        SentCall { asked_at: now, bucket }
    }

    /// Notes what every answer brings besides: the store's epoch, and mostly a reading of its clock.
    pub(super) fn note_reply(
        &self,
        now: MonoTime,
        sent: SentCall,
        epoch: StoreEpoch,
        reading: Option<StoreTime>,
    ) {
        self.handle_epoch(now, sent.bucket, epoch);
        if let Some(reading) = reading {
            self.clock.with(|clock| clock.handle_store(sent.asked_at, now, reading));
        }
    }
}
