//! Updates that wait for the store, and the progress of recent ones.

use alloc::{
    boxed::Box,
    collections::{BTreeMap, BTreeSet, VecDeque},
    vec::Vec,
};

use super::{PendingUpdate, UpdateError, UpdatePart, UpdateStep};
use crate::{
    check::plan::PlannedLimit,
    engine::{DueCommand, Engine, PendingUsage},
    guard::{Guard, GuardFamily},
    memory,
    store::{Idempotency, Progress, RequestId},
    time::{Micros, MonoTime, StoreTime},
};

/// The maximum number of requests with queued updates per node, and of requests whose progress it caches.
pub const MAX_UPDATES: usize = 65_536;
/// An update is dropped after it has waited this long.
pub(super) const MAX_WAIT: Micros = Micros::from_secs(86_400);
/// The time between two attempts of an update.
const RETRY_INTERVAL: Micros = Micros::from_millis(20);
/// How long all updates pause after a failed call.
const PAUSE: Micros = Micros::from_millis(20);
/// The maximum number of calls in flight.
const MAX_CALLS: usize = 16;

/// Metrics of reports and settlements.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct UpdateStats {
    /// Updates currently waiting for the store.
    pub queued: usize,
    /// Queued updates that were never written, because they timed out after a day or the store rejected them.
    pub dropped: u64,
}

/// An update's cached progress, in case the store loses it.
#[derive(Debug, Clone, Copy)]
struct RecentUpdate {
    fingerprint: u64,
    progress: Progress,
    ends: StoreTime,
    until: MonoTime,
}

/// A node's waiting and recent updates, by request.
#[derive(Debug, Default)]
pub(crate) struct UpdateQueue {
    waiting: BTreeMap<RequestId, (MonoTime, Box<PendingUpdate>)>,
    due: BTreeSet<(MonoTime, RequestId)>,
    /// The usage of updates that have left `waiting` for a store call, by [`Progress::writer`].
    in_flight: BTreeMap<u64, Vec<PendingUsage>>,
    calls: usize,
    not_before: MonoTime,
    dropped: u64,
    recent: BTreeMap<RequestId, RecentUpdate>,
    /// The keys of `recent`, the oldest first.
    oldest: VecDeque<RequestId>,
}

impl UpdateQueue {
    pub(crate) fn stats(&self) -> UpdateStats {
        UpdateStats { queued: self.waiting.len() + self.calls, dropped: self.dropped }
    }

    /// The counts that queued updates have yet to change.
    pub(crate) fn pending(&self) -> impl Iterator<Item = PendingUsage> {
        let waiting = self.waiting.values().flat_map(|(_, pending)| pending.pending());
        waiting.chain(self.in_flight.values().flatten().copied())
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let typical_update = size_of::<(PendingUpdate, UpdatePart, [PlannedLimit; 4])>();
        memory::of_tree(&self.waiting)
            + self.waiting.len() * typical_update
            + memory::of_set(&self.due)
            + memory::of_tree(&self.recent)
            + self.oldest.capacity() * size_of::<RequestId>()
    }

    /// Fills in the cached progress of earlier updates for the same request.
    pub(super) fn recall(&self, now: MonoTime, pending: &mut PendingUpdate) {
        let is_same = |recent: &&RecentUpdate| {
            recent.fingerprint == pending.idempotency.fingerprint && now < recent.until
        };
        let Some(recent) = self.recent.get(&pending.idempotency.id).filter(is_same) else { return };
        pending.ends = pending.ends.max(recent.ends);
        if order(recent.progress) > order(pending.known) {
            pending.known = recent.progress;
        }
    }

    /// Caches the progress that an update has written.
    pub(super) fn remember(&mut self, now: MonoTime, pending: &PendingUpdate) {
        self.in_flight.remove(&pending.goal.writer);
        if !pending.is_repeatable {
            return;
        }
        let Idempotency { id, fingerprint, ttl, .. } = pending.idempotency;
        let progress = pending.known;
        let ends = pending.ends;
        let new = RecentUpdate { fingerprint, progress, ends, until: now + ttl };
        match self.recent.get_mut(&id) {
            // Another update of the same reservation was faster.
            Some(old) if now < old.until && order(old.progress) > order(new.progress) => {}
            Some(old) => *old = new,
            None => {
                if self.oldest.len() >= MAX_UPDATES
                    && let Some(oldest) = self.oldest.pop_front()
                {
                    self.recent.remove(&oldest);
                }
                self.recent.insert(id, new);
                self.oldest.push_back(id);
            }
        }
    }

    /// Checks that an update can be queued.
    pub(super) fn check_capacity(&self, pending: &PendingUpdate) -> Result<(), UpdateError> {
        // Clients retry rejected updates. Without an ID, anything already written would count twice.
        let may_be_written = pending.written > 0 || pending.is_unanswered();
        let max = if may_be_written { MAX_UPDATES + MAX_UPDATES / 8 } else { MAX_UPDATES };
        match self.waiting.get(&pending.idempotency.id) {
            Some((_, first))
                if first.idempotency.fingerprint != pending.idempotency.fingerprint =>
            {
                Err(UpdateError::IdempotencyMismatch)
            }
            None if pending.queued.is_none() && self.waiting.len() >= max => Err(UpdateError::Full),
            _ => Ok(()),
        }
    }

    /// Whether this many updates of a stopping node fit. Their clients cannot retry, so they get extra capacity.
    pub(crate) fn can_adopt(&self, updates: usize) -> bool {
        self.waiting.len() + updates <= 2 * MAX_UPDATES
    }

    /// Removes all waiting updates.
    pub(super) fn take_all(&mut self) -> impl Iterator<Item = Box<PendingUpdate>> + use<> {
        self.due.clear();
        core::mem::take(&mut self.waiting).into_values().map(|(_, pending)| pending)
    }

    /// Removes the waiting update of the same request, if there is one.
    pub(super) fn take_earlier(&mut self, later: &PendingUpdate) -> Option<Box<PendingUpdate>> {
        let Idempotency { id, fingerprint, .. } = later.idempotency;
        self.waiting.get(&id).filter(|(_, first)| first.idempotency.fingerprint == fingerprint)?;
        self.take(id)
    }

    /// Removes a waiting update for a store call. It stays pending until it is written, requeued or dropped.
    fn take(&mut self, id: RequestId) -> Option<Box<PendingUpdate>> {
        let (due, pending) = self.waiting.remove(&id)?;
        self.due.remove(&(due, id));
        self.in_flight.insert(pending.goal.writer, pending.pending().collect());
        Some(pending)
    }

    /// Requeues an update for a later retry.
    pub(super) fn put_back(&mut self, now: MonoTime, mut pending: Box<PendingUpdate>) {
        pending.tries = 0;
        self.insert(now + RETRY_INTERVAL, pending);
    }

    /// Puts an update at the front of the queue.
    pub(super) fn put_first(&mut self, pending: Box<PendingUpdate>) {
        self.insert(MonoTime(0), pending);
    }

    /// Coalesces updates of the same request, so a stream takes one queue entry however often it settles.
    fn insert(&mut self, due: MonoTime, mut pending: Box<PendingUpdate>) {
        self.in_flight.remove(&pending.goal.writer);
        let id = pending.idempotency.id;
        let Some((_, first)) = self.waiting.get_mut(&id) else {
            self.due.insert((due, id));
            self.waiting.insert(id, (due, pending));
            return;
        };
        // Keep the update with an unanswered write, since only it can recognize that write.
        if (!pending.is_unanswered(), pending.arrived) < (!first.is_unanswered(), first.arrived) {
            core::mem::swap(first, &mut pending);
        }
        first.absorb(&pending);
        first.queued = Some(first.goal);
    }

    pub(super) fn end_call(&mut self, now: MonoTime, has_response: bool) {
        self.calls = self.calls.saturating_sub(1);
        if !has_response {
            self.not_before = now + PAUSE;
        }
    }

    pub(super) fn record_dropped(&mut self, pending: &PendingUpdate) {
        self.in_flight.remove(&pending.goal.writer);
        self.dropped += 1;
    }

    /// When the next call is due, or `None` if there is no work or a response must arrive first.
    pub(crate) fn next_call(&self) -> Option<MonoTime> {
        let (due, _) = self.due.first().filter(|_| self.calls < MAX_CALLS)?;
        Some(self.not_before.max(*due))
    }
}

/// Orders the progress of one request from earlier to later.
fn order(progress: Progress) -> (bool, u64) {
    (progress.is_final, progress.used.sum())
}

impl<G: GuardFamily> Engine<G> {
    /// The next command of a waiting update, if one is due.
    pub(crate) fn poll_updates(&self, now: MonoTime) -> DueCommand<Box<PendingUpdate>> {
        let pending = self.updates.with(|updates| {
            updates.next_call().filter(|due| *due <= now)?;
            let (_, id) = updates.due.pop_first()?;
            let mut pending = updates.take(id)?;
            updates.calls += 1;
            if !pending.is_unanswered() {
                // A later update may have overtaken it.
                updates.recall(now, &mut pending);
            }
            Some(pending)
        })?;
        match self.continue_update(now, pending, None) {
            UpdateStep::Send(command, pending) => Some((command, pending)),
            UpdateStep::Done(_) => unreachable!("a waiting update has a part that is not written"),
        }
    }
}
