//! The sending side of delta replication to one peer.
//!
//! The state is a cursor, not a queue. Each frame stores the cursor's position behind it. An acknowledgement confirms
//! everything up to there, and a loss moves the cursor back. A slot that changed twice in between is sent once.

use alloc::{collections::VecDeque, vec::Vec};

use crate::{
    counts::Cursor,
    memory,
    time::{Micros, MonoTime},
};

/// Most unacknowledged frames to one peer (backpressure).
pub(super) const IN_FLIGHT_MAX: usize = 64;
/// Resends in a row that come as promptly as the first.
const PROMPT_RESENDS: u32 = 3;
/// The longest wait before unacknowledged changes are sent again.
const RESEND_AFTER_MAX: Micros = Micros::from_secs(4);

/// A peer's position in the change logs of all shards.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PeerCursor {
    /// One cursor per shard.
    pub(super) cursors: Vec<Cursor>,
    /// Whether the end of the initial sync was sent.
    pub(super) walk_ended: bool,
}

impl PeerCursor {
    /// Bytes held beside itself.
    pub(super) fn memory_bytes(&self) -> usize {
        memory::of_vec(&self.cursors)
    }
}

#[derive(Debug)]
struct InFlight {
    number: u64,
    sent: MonoTime,
    /// The cursor's position behind this frame; `None` in all but the last frame of a batch.
    behind: Option<PeerCursor>,
}

/// Progress of the frames to a peer.
#[derive(Debug)]
pub(super) struct SendState {
    /// Sent, perhaps not acknowledged.
    pub(super) position: PeerCursor,
    acknowledged: PeerCursor,
    in_flight: VecDeque<InFlight>,
    last_number: u64,
    /// The oldest frame without a sign of receipt, and when it was sent. Sending its changes again under later numbers
    /// does not reset it.
    unanswered: Option<(u64, MonoTime)>,
    /// Consecutive resends without progress.
    resends: u32,
    /// The newest frame that the peer reported as merged only in part.
    unmerged: u64,
    /// Since when changes wait that the peer could not merge. They are sent again from the acknowledged position.
    owed_since: Option<MonoTime>,
    /// How often in a row the peer could not merge resent changes.
    refusals: u32,
    /// All frames up to this number were merged completely, or sent again after it.
    retold: u64,
}

impl SendState {
    /// Nothing sent yet; the first frame has the number after `last_number`.
    pub(super) fn new(start: PeerCursor, last_number: u64) -> Self {
        Self {
            acknowledged: start.clone(),
            position: start,
            in_flight: VecDeque::new(),
            last_number,
            unanswered: None,
            resends: 0,
            unmerged: 0,
            owed_since: None,
            refusals: 0,
            retold: 0,
        }
    }

    /// Bytes held beside itself.
    pub(super) fn memory_bytes(&self) -> usize {
        let behind = self.in_flight.iter().filter_map(|frame| frame.behind.as_ref());
        let positions = behind.chain([&self.position, &self.acknowledged]);
        memory::of_queue(&self.in_flight) + positions.map(PeerCursor::memory_bytes).sum::<usize>()
    }

    /// The position in each shard's log up to which this peer needs no change any more.
    pub(super) fn acknowledged(&self) -> &[Cursor] {
        &self.acknowledged.cursors
    }

    /// The number of the newest frame.
    pub(super) const fn last_number(&self) -> u64 {
        self.last_number
    }

    pub(super) fn has_window(&self) -> bool {
        self.in_flight.len() < IN_FLIGHT_MAX
    }

    /// Numbers the next frame. Returns its number and how many are open, itself included.
    pub(super) fn number(&mut self, now: MonoTime, behind: Option<PeerCursor>) -> (u64, u64) {
        self.last_number += 1;
        self.unanswered.get_or_insert((self.last_number, now));
        self.in_flight.push_back(InFlight { number: self.last_number, sent: now, behind });
        (self.last_number, self.in_flight.len() as u64)
    }

    /// Records that the cursor only moved past changes for other peers.
    pub(super) fn skip_sent(&mut self) {
        match self.in_flight.back_mut() {
            Some(frame) if frame.behind.is_some() => frame.behind = Some(self.position.clone()),
            None if self.owed_since.is_none() => self.acknowledged = self.position.clone(),
            _ => {}
        }
    }

    /// Handles an acknowledgement: everything up to `number` has arrived, but `unmerged` and perhaps some frames before
    /// it were merged only in part. This does not delay new changes. After a while, all changes after the last good
    /// acknowledgement are sent again.
    pub(super) fn handle_acknowledged(&mut self, now: MonoTime, number: u64, unmerged: u64) {
        let first = self.in_flight.front().map(|frame| frame.number);
        if unmerged > self.unmerged {
            self.unmerged = unmerged;
            // Frames that were given up in the meantime are being sent again already.
            if first.is_some_and(|first| first <= unmerged) && self.owed_since.is_none() {
                self.owed_since = Some(now);
            }
        }
        while self.in_flight.front().is_some_and(|frame| frame.number <= number) {
            self.resends = 0;
            let behind = self.in_flight.pop_front().and_then(|frame| frame.behind);
            if let Some(behind) = behind.filter(|_| self.owed_since.is_none()) {
                self.acknowledged = behind;
                self.refusals = 0;
            }
        }
        if self.unanswered.is_some_and(|(unanswered, _)| unanswered <= number) {
            self.unanswered = self.in_flight.front().map(|frame| (frame.number, frame.sent));
        }
    }

    /// Records that the peer has received a frame that was sent at `sent`. So missing acknowledgements of older frames
    /// are not due to a broken link.
    pub(super) fn handle_echo(&mut self, sent: MonoTime) {
        if self.unanswered.is_some_and(|(_, since)| since < sent) {
            self.unanswered = None;
        }
    }

    /// When unacknowledged changes are due to be sent again.
    pub(super) fn resend_at(&self, patience: Micros) -> Option<MonoTime> {
        // A few losses in a row are bad luck. More are a network partition, into which little should be sent: resends
        // back off exponentially. So do changes that could not be merged twice.
        let wait = |times: u32| patience.times(1 << times.min(5)).min(RESEND_AFTER_MAX);
        let lost = self.in_flight.front();
        let lost = lost.map(|f| f.sent + wait(self.resends.saturating_sub(PROMPT_RESENDS)));
        let owed = self.owed_since.map(|since| since + wait(self.refusals));
        match (lost, owed) {
            (Some(lost), Some(owed)) => Some(lost.min(owed)),
            (lost, owed) => lost.or(owed),
        }
    }

    /// Gives up the frames under way: the cursor returns to the acknowledged position.
    pub(super) fn rewind(&mut self) {
        self.in_flight.clear();
        self.position = self.acknowledged.clone();
        self.resends += 1;
        self.refusals += u32::from(self.owed_since.take().is_some());
        self.retold = self.last_number;
    }

    /// The number up to which all frames were merged completely, or sent again after it.
    pub(super) const fn retold(&self) -> u64 {
        self.retold
    }

    /// How long the peer has not acknowledged what it was sent, however often it was sent again.
    pub(super) fn waits(&self, now: MonoTime) -> Micros {
        self.unanswered.map_or(Micros::ZERO, |(_, since)| now.since(since))
    }

    /// Since when the peer has not acknowledged what it was sent; `None`: it has acknowledged all.
    pub(super) fn unanswered_since(&self) -> Option<MonoTime> {
        self.unanswered.map(|(_, since)| since)
    }

    /// Whether everything was sent and acknowledged.
    pub(super) fn is_acknowledged(&self) -> bool {
        self.in_flight.is_empty() && self.owed_since.is_none()
    }

    /// Resets the backoff of resends, since the peer sends again after a silence.
    pub(super) fn resend_soon(&mut self) {
        self.resends = 0;
    }

    /// Like [`rewind`](Self::rewind), but for a new connection, which resets the backoff.
    pub(super) fn resume(&mut self) {
        self.rewind();
        self.resends = 0;
        self.unanswered = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec;

    fn position(log: u64) -> PeerCursor {
        PeerCursor { cursors: vec![Cursor { walk: None, log }], walk_ended: true }
    }

    #[test]
    fn an_acknowledgement_moves_the_told_part_and_a_loss_moves_the_cursor_back() {
        let mut out = SendState::new(position(0), 0);
        for n in 1..=3 {
            out.position = position(n * 10);
            assert_eq!(out.number(MonoTime(n), Some(position(n * 10))), (n, n));
        }
        out.handle_acknowledged(MonoTime(9), 2, 0);
        assert_eq!(out.acknowledged()[0].log, 20);
        out.rewind();
        assert_eq!(out.position, position(20));
        assert_eq!(out.number(MonoTime(9), Some(position(40))), (4, 1), "3 is no longer open");
    }

    #[test]
    fn resends_grow_rarer_and_progress_makes_them_prompt_again() {
        let mut out = SendState::new(position(0), 0);
        let patience = Micros::from_millis(100);
        let mut waits = vec![];
        for _ in 0..10 {
            out.number(MonoTime(0), Some(position(1)));
            waits
                .push(out.resend_at(patience).expect("one is open").since(MonoTime(0)).as_millis());
            out.rewind();
        }
        assert_eq!(waits, [100, 100, 100, 100, 200, 400, 800, 1600, 3200, 3200]);
        let (number, _) = out.number(MonoTime(0), Some(position(1)));
        out.handle_acknowledged(MonoTime(9), number, 0);
        out.number(MonoTime(0), Some(position(2)));
        assert_eq!(out.resend_at(patience), Some(MonoTime(100_000)));
    }

    #[test]
    fn what_could_not_be_merged_is_owed_without_holding_up_what_is_new() {
        let mut out = SendState::new(position(0), 0);
        let patience = Micros::from_millis(100);
        for n in 1..=3 {
            out.position = position(n * 10);
            out.number(MonoTime(0), Some(position(n * 10)));
        }
        out.handle_acknowledged(MonoTime(5), 1, 0);
        out.handle_acknowledged(MonoTime(7), 3, 2);
        assert!(out.has_window() && !out.is_acknowledged());
        assert_eq!(out.acknowledged()[0].log, 10, "2 is owed, and so all that came behind 1");
        assert_eq!(out.resend_at(patience), Some(MonoTime(100_007)));
        out.rewind();
        assert_eq!((out.position.clone(), out.retold()), (position(10), 3));
        out.number(MonoTime(200_000), Some(position(30)));
        // The old acknowledgement arrives once more. Then the same part is refused again, and waits longer.
        out.handle_acknowledged(MonoTime(200_001), 3, 2);
        assert_eq!(out.resend_at(patience), Some(MonoTime(300_000)));
        out.handle_acknowledged(MonoTime(200_002), 4, 4);
        assert_eq!(out.resend_at(patience), Some(MonoTime(400_002)));
        out.rewind();
        out.number(MonoTime(400_002), Some(position(30)));
        out.handle_acknowledged(MonoTime(400_003), 5, 4);
        assert!(out.is_acknowledged());
        assert_eq!(out.acknowledged()[0].log, 30);
    }

    #[test]
    fn who_does_not_answer_waits_on_however_often_it_is_told_again() {
        let mut out = SendState::new(position(0), 0);
        for n in 0..10 {
            out.number(MonoTime(n * 1_000), Some(position(1)));
            out.rewind();
            assert_eq!(out.waits(MonoTime(n * 1_000 + 1)), Micros(n * 1_000 + 1));
        }
        // An acknowledgement of what came before says nothing of what came since.
        out.handle_acknowledged(MonoTime(10_000), 0, 0);
        out.handle_echo(MonoTime(0));
        assert_eq!(out.waits(MonoTime(10_000)), Micros(10_000));
        out.number(MonoTime(10_000), Some(position(1)));
        out.handle_acknowledged(MonoTime(11_000), 11, 0);
        assert_eq!(out.waits(MonoTime(20_000)), Micros::ZERO);
        // With nothing left to send again, any received frame ends the wait.
        out.number(MonoTime(20_000), Some(position(2)));
        out.rewind();
        out.handle_echo(MonoTime(20_001));
        assert_eq!(out.waits(MonoTime(30_000)), Micros::ZERO);
    }
}
