//! The outbox for one region: a bounded map from key and window to the newest change, plus the frames in flight.
//!
//! Updates are coalesced, so a record that changes a thousand times between two frames is sent once. Unacknowledged
//! frames are requeued. Changes that do not fit are dropped and left to anti-entropy.

use alloc::{collections::VecDeque, sync::Arc, vec::Vec};

use hashbrown::{HashMap, HashSet, hash_map};

use crate::{
    ids::{Key, NodeId},
    memory,
    node_tables::{Change, ChangeKind},
    store::Entry,
    time::{ClusterTime, Micros, MonoTime, WindowId},
    wire::{ChangeWriter, MAX_CHANGES},
};

/// Maximum number of frames in flight.
const MAX_FRAMES: usize = 256;
/// The congestion window before any acknowledgement or timeout, in changes.
const INITIAL_WINDOW: usize = 8 * MAX_CHANGES;
/// A receiver that takes this much longer than a round trip to acknowledge has a backlog.
const BACKLOG: Micros = Micros::from_millis(250);
/// Maximum retransmission backoff, unless acknowledgements have been slower than this.
const MAX_RESEND_AFTER: Micros = Micros::from_secs(1);
/// Bounds on the number of timed-out frames tracked, and on the delay learned from their late acknowledgements.
const MAX_OVERDUE: usize = 16;
const MAX_ACK_DELAY: Micros = Micros::from_secs(4);

#[derive(Debug)]
struct SentFrame {
    number: u64,
    to: NodeId,
    sent: MonoTime,
    changes: Vec<Arc<Change>>,
    /// The changes among them that a resync is waiting for.
    tracked: HashSet<(Key, WindowId)>,
}

/// The changes for one region.
#[derive(Debug)]
pub(super) struct Outbox {
    /// Queued changes, shared with the other regions' outboxes.
    waiting: HashMap<(Key, WindowId), Arc<Change>>,
    /// The keys of `waiting`, oldest first. A caller's limits are adjacent.
    order: VecDeque<(Key, WindowId)>,
    /// The keys of `waiting` that a resync is waiting for.
    tracked: HashSet<(Key, WindowId)>,
    /// The sum of the [loads](crate::store::Entries::load) in `waiting`, which `max_changes` bounds.
    load: usize,
    max_changes: usize,
    frames: VecDeque<SentFrame>,
    /// Changes in `frames`.
    in_flight: usize,
    /// The congestion window, in changes. It grows with timely acknowledgements and shrinks otherwise (AIMD).
    window: usize,
    /// Recent acknowledgement latency.
    ack_delay: Micros,
    /// Number and sending time of the first frame of each recent timeout.
    overdue: VecDeque<(u64, MonoTime)>,
    /// Timeouts since the last acknowledgement.
    timeouts: u32,
    /// Since when an acknowledgement has been outstanding.
    unanswered: Option<MonoTime>,
    /// Whether changes were dropped since anti-entropy was last requested.
    pub(super) has_dropped: bool,
}

impl Outbox {
    pub(super) fn new(max_changes: usize) -> Self {
        Self {
            waiting: HashMap::new(),
            order: VecDeque::new(),
            tracked: HashSet::new(),
            load: 0,
            max_changes,
            frames: VecDeque::new(),
            in_flight: 0,
            window: INITIAL_WINDOW,
            ack_delay: Micros::ZERO,
            overdue: VecDeque::new(),
            timeouts: 0,
            unanswered: None,
            has_dropped: false,
        }
    }

    /// Returns the number of queued or unacknowledged changes.
    pub(super) fn len(&self) -> usize {
        self.waiting.len() + self.in_flight
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let usual = size_of::<Change>() + size_of::<Entry>();
        self.waiting.allocation_size() + memory::of_queue(&self.order) + self.len() * usual
    }

    pub(super) const fn unanswered(&self) -> Option<MonoTime> {
        self.unanswered
    }

    /// Whether the last frames were not acknowledged in time.
    pub(super) const fn is_failing(&self) -> bool {
        self.timeouts > 0
    }

    /// Whether any change comes from anti-entropy or read repair. Its counts may not be in the node's cache.
    pub(super) fn has_copies(&self) -> bool {
        let sent = self.frames.iter().flat_map(|frame| &frame.changes);
        sent.chain(self.waiting.values()).any(|change| change.kind == ChangeKind::Copy)
    }

    /// Whether the queue is short enough to accept anti-entropy traffic.
    pub(super) fn has_spare_capacity(&self) -> bool {
        self.load <= self.max_changes / 16
    }

    /// Whether a frame may be sent now.
    pub(super) fn is_ready(&self) -> bool {
        !self.order.is_empty() && self.in_flight < self.window && self.frames.len() < MAX_FRAMES
    }

    /// Queues a change, or returns false if it was dropped. `is_older` means that it predates any queued change for the
    /// same key.
    pub(super) fn push(&mut self, change: Arc<Change>, is_older: bool) -> bool {
        let record = (change.key(), change.window_id);
        let is_full = self.load >= change.spec.limit.share_of(self.max_changes);
        match self.waiting.entry(record) {
            hash_map::Entry::Occupied(mut known) => {
                self.load -= known.get().entries.load();
                let older = if is_older { change } else { known.insert(change) };
                Arc::make_mut(known.get_mut()).absorb(&older);
                self.load += known.get().entries.load();
            }
            hash_map::Entry::Vacant(_) if is_full => {
                self.has_dropped = true;
                return false;
            }
            hash_map::Entry::Vacant(free) => {
                self.load += change.entries.load();
                free.insert(change);
                self.order.push_back(record);
            }
        }
        true
    }

    /// Queues an anti-entropy change, ignoring the bound. Otherwise an overflowing page would trigger passes forever.
    pub(super) fn push_repair(&mut self, change: Arc<Change>) {
        let max_changes = core::mem::replace(&mut self.max_changes, usize::MAX);
        self.push(change, true);
        self.max_changes = max_changes;
    }

    /// Queues a resync change. It is never dropped, and is [tracked](Self::has_tracked) until acknowledged.
    pub(super) fn push_tracked(&mut self, change: Arc<Change>) {
        self.tracked.insert((change.key(), change.window_id));
        self.push_repair(change);
    }

    /// Whether any resync change is unacknowledged. Tracked separately because a busy outbox is never empty.
    pub(super) fn has_tracked(&self) -> bool {
        !self.tracked.is_empty() || self.frames.iter().any(|frame| !frame.tracked.is_empty())
    }

    /// Fills a frame with the oldest changes that are still relevant, and returns their number.
    pub(super) fn fill(
        &mut self,
        writer: &mut ChangeWriter,
        number: u64,
        to: &NodeId,
        now: MonoTime,
        cluster: ClusterTime,
    ) -> usize {
        let mut changes = Vec::new();
        let mut tracked = HashSet::new();
        while writer.has_capacity()
            && let Some(record) = self.order.pop_front()
        {
            let tracked_record = self.tracked.take(&record);
            let Some(mut change) = self.waiting.remove(&record) else { continue };
            self.load -= change.entries.load();
            if change.is_relevant(cluster) {
                if change.entries.all().len() > ChangeWriter::MAX_ENTRIES {
                    let rest = Arc::make_mut(&mut change).split_off(ChangeWriter::MAX_ENTRIES);
                    self.load += rest.entries.load();
                    self.waiting.insert(record, Arc::new(rest));
                    self.order.push_front(record);
                    self.tracked.extend(tracked_record);
                }
                writer.push(&change);
                changes.push(change);
                tracked.extend(tracked_record);
            }
        }
        if self.order.is_empty() && self.order.capacity() > 16 * MAX_CHANGES {
            // Release the memory that built up during a partition.
            (self.order, self.waiting) = Default::default();
        }
        let count = changes.len();
        if count > 0 {
            self.in_flight += count;
            self.unanswered.get_or_insert(now);
            self.frames.push_back(SentFrame {
                number,
                to: to.clone(),
                sent: now,
                changes,
                tracked,
            });
        }
        count
    }

    /// Handles an acknowledgement, ignoring frames that belong to other outboxes.
    pub(super) fn handle_acknowledged(
        &mut self,
        now: MonoTime,
        number: u64,
        from: &NodeId,
        round: Micros,
    ) {
        if let Some((_, sent)) = self.overdue.iter().find(|(overdue, _)| *overdue == number) {
            // Learn from late acknowledgements, or every frame to a slow receiver would time out and be resent forever.
            self.ack_delay = self.ack_delay.max(now.since(*sent).min(MAX_ACK_DELAY));
        }
        let index =
            self.frames.iter().position(|frame| frame.number == number && frame.to == *from);
        let Some(frame) = index.and_then(|index| self.frames.remove(index)) else { return };
        let took = now.since(frame.sent);
        let count = frame.changes.len();
        self.in_flight -= count;
        self.ack_delay = took.max(Micros(self.ack_delay.0 * 7 / 8));
        let is_late = took > round + BACKLOG;
        let window = if is_late { self.window.saturating_sub(count) } else { self.window + count };
        self.window = window.clamp(MAX_CHANGES, 2 * self.max_changes.max(MAX_CHANGES));
        self.timeouts = 0;
        self.unanswered = self.frames.back().map(|newest| newest.sent);
    }

    /// Returns the oldest frame's retransmission deadline. `round` is a round trip plus a gossip period.
    pub(super) fn resend_at(&self, round: Micros) -> Option<MonoTime> {
        // A few consecutive losses can be chance. More suggest a partition, so back off.
        let backoff =
            round.times(1 << self.timeouts.saturating_sub(2).min(5)).min(MAX_RESEND_AFTER);
        let max_wait = backoff.max(round).max(self.ack_delay.times(2)) + Micros::from_millis(100);
        Some(self.frames.front()?.sent + max_wait)
    }

    /// Requeues timed-out frames, and returns whether there were any.
    pub(super) fn handle_timeout(&mut self, now: MonoTime, round: Micros) -> bool {
        let mut is_lost = false;
        while self.resend_at(round).is_some_and(|at| at <= now)
            && let Some(frame) = self.frames.pop_front()
        {
            // Later frames that were acknowledged show that the link works.
            self.timeouts +=
                u32::from(!is_lost && self.unanswered.is_some_and(|since| since <= frame.sent));
            if !is_lost {
                self.overdue.truncate(MAX_OVERDUE - 1);
                self.overdue.push_front((frame.number, frame.sent));
            }
            self.requeue(frame);
            is_lost = true;
        }
        if is_lost {
            self.window = (self.window / 2).max(MAX_CHANGES);
        }
        is_lost
    }

    /// Requeues the frames in flight to a disconnected node.
    pub(super) fn handle_disconnected(&mut self, node: &NodeId) {
        let (lost, others): (VecDeque<_>, _) =
            self.frames.drain(..).partition(|frame| frame.to == *node);
        self.frames = others;
        lost.into_iter().for_each(|frame| self.requeue(frame));
    }

    /// Clears past failures if the outbox is empty, since no acknowledgement will arrive to do so.
    pub(super) fn handle_peer(&mut self) {
        if self.len() == 0 {
            (self.timeouts, self.unanswered) = (0, None);
        }
    }

    /// Undoes the effect of past timeouts on the window and the retransmission delay. The outbox still counts as
    /// [failing](Self::is_failing) until an acknowledgement arrives.
    pub(super) fn reset_backoff(&mut self) {
        self.timeouts = self.timeouts.min(1);
        self.window = self.window.max(INITIAL_WINDOW);
    }

    fn requeue(&mut self, frame: SentFrame) {
        self.in_flight -= frame.changes.len();
        for change in frame.changes {
            if frame.tracked.contains(&(change.key(), change.window_id)) {
                self.push_tracked(change);
            } else {
                self.push(change, true);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ids::{Caller, LimitId, RegionNumber},
        policy::{Counting, LimitSpec, Scope},
        store::{Counts, EpochTag},
        time::Window,
    };

    #[test]
    fn drains_despite_a_slow_receiver() {
        let window = Window::new(Micros::from_secs(60)).unwrap();
        let counting = Counting::FixedWindow;
        let spec =
            LimitSpec { limit: LimitId(1), window, scope: Scope::Global, quota: 9, counting };
        let entry = Entry::new(
            RegionNumber::LOCAL,
            EpochTag(1),
            WindowId(0),
            Counts { used: 1, refunded: 0 },
        );
        let change =
            Change::copy(Caller([1, 2]), spec, WindowId(0), &[entry].into_iter().collect());
        let mut outbox = Outbox::new(16);
        let to = NodeId::new("us", "us-0").unwrap();
        outbox.push(Arc::new(change), false);
        // Each step lasts one round, and frames are numbered by step.
        let round = Micros::from_millis(100);
        for step in 0..100_u64 {
            let now = MonoTime(0) + round.times(step);
            outbox.handle_timeout(now, round);
            let mut writer = ChangeWriter::new(RegionNumber(1), RegionNumber(2), ClusterTime(0));
            outbox.fill(&mut writer, step, &to, now, ClusterTime(0));
            if let Some(number) = step.checked_sub(30) {
                outbox.handle_acknowledged(now, number, &to, round);
            }
        }
        assert_eq!((outbox.len(), outbox.is_failing()), (0, false));
    }
}
