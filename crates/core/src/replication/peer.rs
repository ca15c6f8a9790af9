//! The state of one peer's session: progress of replication in both directions, and round-trip times.

use alloc::{
    collections::{BTreeSet, VecDeque},
    vec::Vec,
};

use super::{anti_entropy::AntiEntropyState, gap::Gap, outgoing::SendState};
use crate::{
    counts::CountSource,
    ids::{RegionIndex, RegionNumber, Session, SessionIndex},
    memory,
    time::{Micros, MonoTime},
    wire::{Echo, RegionAnnouncement, Section},
};

/// Most frame numbers that are remembered out of order. Beyond that, a frame is merged but sent again.
const OUT_OF_ORDER_MAX: usize = 256;
/// A running peer is never silent for this long: it sends an empty frame every second.
const SILENCE: Micros = Micros::from_millis(1_500);
/// How long a peer takes to send again what was lost during its silence.
const CATCH_UP: Micros = Micros::from_secs(1);
/// A peer without a sign of receipt for this long does not receive this node's frames.
const UNANSWERED_MAX: Micros = Micros::from_secs(2);
/// A frame that arrives this long after another was also sent after it.
const OVERTAKEN_MAX: Micros = Micros::from_secs(60);

/// Progress of the frames from a peer.
#[derive(Debug, Default)]
pub(super) struct ReceiveState {
    /// All frames up to this number have arrived.
    contiguous: u64,
    beyond: BTreeSet<u64>,
    /// The newest frame that was merged only in part.
    unmerged: u64,
    /// The number of the frame that ended the peer's initial sync.
    walk_end: Option<u64>,
    /// Whether an acknowledgement is owed.
    pub(super) owes: bool,
    /// Stamp and arrival of the newest frame.
    newest: Option<(u32, MonoTime)>,
}

impl ReceiveState {
    pub(super) const fn contiguous(&self) -> u64 {
        self.contiguous
    }

    /// The newest frame that was merged only in part; 0: none.
    pub(super) const fn unmerged(&self) -> u64 {
        self.unmerged
    }

    /// Records the arrival of a frame, whatever is in it.
    pub(super) fn handle_arrival(&mut self, now: MonoTime, stamp: u32) {
        // Frames may overtake each other, though not by long; a stamp is newer if it is less than half
        // the circle ahead.
        let newer = self.newest.is_none_or(|(last, at)| {
            stamp.wrapping_sub(last) < u32::MAX / 2 || now.since(at) > OVERTAKEN_MAX
        });
        if newer {
            self.newest = Some((stamp, now));
        }
    }

    /// Records that the frame `number`, the last of `open` open ones, was merged. `walk_end`: it ended the initial
    /// sync, and all unmerged frames up to that number were sent again.
    pub(super) fn handle_merged(&mut self, number: u64, open: u64, walk_end: Option<u64>) {
        self.handle_come(number, open);
        // A frame that the sender gave up may still arrive. Its end of the initial sync is then sent again. So is an
        // end after which something could not be merged.
        let retold = walk_end.is_some_and(|retold| retold >= self.unmerged);
        if retold && number > self.contiguous {
            self.walk_end = Some(self.walk_end.map_or(number, |end| end.min(number)));
        }
        self.advance(number);
    }

    /// Records that the frame `number` was merged only in part. The next acknowledgement reports this, and the sender
    /// sends it again.
    pub(super) fn handle_unmerged(&mut self, number: u64, open: u64) {
        self.handle_come(number, open);
        if number > self.contiguous {
            self.unmerged = self.unmerged.max(number);
            if !self.initial_sync_is_complete() {
                self.walk_end = None;
            }
        }
        self.advance(number);
    }

    fn handle_come(&mut self, number: u64, open: u64) {
        self.owes = true;
        self.close(number.saturating_sub(open));
    }

    /// Closes the numbers up to this one: they were acknowledged, or given up and sent again under later numbers. An
    /// end of the initial sync among the latter will arrive again too.
    fn close(&mut self, through: u64) {
        if self.walk_end.is_some_and(|end| end > self.contiguous && end <= through) {
            self.walk_end = None;
        }
        self.contiguous = self.contiguous.max(through);
    }

    fn advance(&mut self, number: u64) {
        if self.beyond.is_empty() && number == self.contiguous.saturating_add(1) {
            self.contiguous = number;
            return;
        }
        if self.beyond.len() < OUT_OF_ORDER_MAX && number > self.contiguous {
            self.beyond.insert(number);
        }
        let next = |number: u64| number.saturating_add(1);
        while self.beyond.remove(&next(self.contiguous)) {
            self.contiguous = next(self.contiguous);
        }
        self.beyond = self.beyond.split_off(&next(self.contiguous));
    }

    /// Whether the peer's initial sync is complete.
    pub(super) fn initial_sync_is_complete(&self) -> bool {
        self.walk_end.is_some_and(|end| self.contiguous >= end)
    }

    /// When the newest frame arrived.
    pub(super) fn newest_at(&self) -> Option<MonoTime> {
        self.newest.map(|(_, at)| at)
    }

    /// What the peer needs to measure its round trip.
    pub(super) fn echo(&self, now: MonoTime) -> Option<Echo> {
        self.newest.map(|(stamp, at)| Echo::of(stamp, now.since(at)))
    }
}

/// Round-trip time and clock offset of a peer.
#[derive(Debug, Default)]
pub(super) struct PeerTiming {
    /// Smoothed round trip.
    round_trip: Option<Micros>,
    /// The newest clock differences, with the round trip that each was measured under.
    offsets: VecDeque<(Micros, i64)>,
}

/// After this long without changes for its peers, a node wakes once for all of them.
const QUIET_AFTER: Micros = Micros::from_secs(10);
/// Clock differences that are remembered; the one with the shortest round trip is believed.
const OFFSETS_KEPT: usize = 8;

impl PeerTiming {
    /// The smoothed round trip, once an echo has come.
    pub(super) const fn round_trip(&self) -> Option<Micros> {
        self.round_trip
    }

    /// One-way delay: half a round trip. Zero until one is known.
    pub(super) fn delay(&self) -> Micros {
        self.round_trip.unwrap_or_default().divided_by(2)
    }

    /// Peer's clock minus ours in µs, from the measurement with the shortest round trip among the last.
    pub(super) fn clock_offset(&self) -> Option<i64> {
        self.offsets.iter().min_by_key(|(trip, _)| *trip).map(|(_, offset)| *offset)
    }

    pub(super) fn handle_echo(&mut self, trip: Micros) {
        self.round_trip =
            Some(self.round_trip.map_or(trip, |old| Micros((old.0 * 7 + trip.0) / 8)));
    }

    /// Handles a reading of the peer's clock that has just arrived. `own` is this node's clock now.
    pub(super) fn handle_clock(&mut self, peer: u64, own: u64) {
        let Some(trip) = self.round_trip else { return };
        let at_arrival = i128::from(peer) + i128::from(trip.0 / 2);
        let offset = at_arrival - i128::from(own);
        let offset = offset.clamp(i128::from(i64::MIN), i128::from(i64::MAX)) as i64;
        if self.offsets.len() == OFFSETS_KEPT {
            self.offsets.pop_front();
        }
        self.offsets.push_back((trip, offset));
    }
}

/// Frames, bytes and changes in one direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TrafficTotals {
    /// Frames.
    pub frames: u64,
    /// Their bytes, without the transport's own.
    pub bytes: u64,
    /// Slots in them: counts of one session for one key and window.
    pub changes: u64,
}

/// The state of one peer.
#[derive(Debug)]
pub(super) struct ReplicationPeer {
    pub(super) session: Session,
    pub(super) index: SessionIndex,
    pub(super) region: RegionIndex,
    pub(super) region_number: RegionNumber,
    pub(super) connected: bool,
    /// Since when it is disconnected, until its slots are forwarded.
    pub(super) silent_since: Option<MonoTime>,
    pub(super) outgoing: SendState,
    pub(super) incoming: ReceiveState,
    pub(super) distance: PeerTiming,
    pub(super) comparison: AntiEntropyState,
    /// When the newest frame was sent that it is known to have received.
    pub(super) echoed: Option<MonoTime>,
    /// When there was last no room for some of its counts.
    pub(super) refused_at: Option<MonoTime>,
    /// When it last connected.
    pub(super) met_at: MonoTime,
    /// When its first frame came after a silence.
    pub(super) resumed_at: Option<MonoTime>,
    /// The time whose counts may not have been exchanged with its node.
    pub(super) gap: Gap,
    /// When the next frame is due.
    pub(super) next_at: MonoTime,
    /// When it was last sent changes, or frames in every period.
    pub(super) busy_at: MonoTime,
    /// Whether its next frame was made due ahead of the period.
    pub(super) is_urgent: bool,
    /// When the last frame was sent; `None` before the first of a connection.
    pub(super) last_sent: Option<MonoTime>,
    /// When the last reading of this node's clock was sent.
    pub(super) last_clock: Option<MonoTime>,
    /// Its last report about its region, if that shares limits under rights.
    pub(super) reading: Option<RegionAnnouncement>,
    /// Requests for rights that the next frame carries.
    pub(super) requests: Vec<Section>,
    /// Encoded frames that wait for the driver to take them; at most one batch.
    pub(super) ready: VecDeque<Vec<u8>>,
    pub(super) sent: TrafficTotals,
    pub(super) received: TrafficTotals,
}

impl ReplicationPeer {
    pub(super) fn new(
        session: Session,
        index: SessionIndex,
        region: RegionIndex,
        outgoing: SendState,
    ) -> Self {
        Self {
            region_number: RegionNumber::of(&session.id.region),
            session,
            index,
            region,
            connected: false,
            silent_since: None,
            outgoing,
            incoming: ReceiveState::default(),
            distance: PeerTiming::default(),
            comparison: AntiEntropyState::default(),
            echoed: None,
            refused_at: None,
            met_at: MonoTime::default(),
            resumed_at: None,
            gap: Gap::default(),
            next_at: MonoTime::default(),
            busy_at: MonoTime::default(),
            is_urgent: false,
            last_sent: None,
            last_clock: None,
            reading: None,
            requests: Vec::new(),
            ready: VecDeque::new(),
            sent: TrafficTotals::default(),
            received: TrafficTotals::default(),
        }
    }

    /// Bytes held beside itself, without the names, which the table of sessions has.
    pub(super) fn memory_bytes(&self) -> usize {
        let ready = self.ready.iter().map(memory::of_vec);
        self.outgoing.memory_bytes()
            + memory::of_set(&self.incoming.beyond)
            + memory::of_queue(&self.distance.offsets)
            + self.comparison.memory_bytes()
            + memory::of_queue(&self.ready)
            + memory::of_vec(&self.requests)
            + ready.sum::<usize>()
    }

    /// As of when its changes are known.
    pub(super) fn as_of(&self) -> Option<MonoTime> {
        self.incoming.newest_at().map(|at| at - self.distance.delay())
    }

    /// Age of its counts: time since the newest frame, plus the one-way delay. `None` before the first.
    pub(super) fn staleness(&self, now: MonoTime) -> Option<Micros> {
        self.as_of().map(|as_of| now.since(as_of))
    }

    /// Whether the peer has been silent for longer than a running one ever is.
    pub(super) fn is_silent(&self, now: MonoTime) -> bool {
        self.incoming.newest_at().is_some_and(|at| now.since(at) > SILENCE)
    }

    /// Whether a frame that arrives now has recent counts, or may have a backlog.
    pub(super) fn count_source(&self, now: MonoTime, gossip: Micros) -> CountSource {
        let catches_up =
            self.is_silent(now) || self.resumed_at.is_some_and(|at| now.since(at) < CATCH_UP);
        if catches_up || !self.incoming.initial_sync_is_complete() {
            CountSource::Backlog
        } else {
            CountSource::Recent(self.distance.delay() + gossip.divided_by(2))
        }
    }

    /// Whether frames arrive soon in both directions.
    pub(super) fn is_in_touch(&self, now: MonoTime) -> bool {
        self.connected && !self.is_silent(now) && self.outgoing.waits(now) < UNANSWERED_MAX
    }

    /// Whether the peer was sent no changes lately.
    pub(super) fn is_quiet(&self, now: MonoTime) -> bool {
        now.since(self.busy_at) >= QUIET_AFTER
    }

    /// Whether the peer is out of touch, or something waits to be sent or acknowledged.
    pub(super) fn has_work(&self, now: MonoTime) -> bool {
        self.is_urgent
            || self.incoming.owes
            || !self.requests.is_empty()
            || !self.ready.is_empty()
            || !self.outgoing.is_acknowledged()
            || self.comparison.has_work()
            || !self.is_in_touch(now)
    }

    /// How long to wait for an acknowledgement: a round trip, and a period on either side.
    pub(super) fn acknowledgement_timeout(&self, gossip: Micros) -> Micros {
        let round_trip = self.distance.round_trip().unwrap_or(Micros::from_millis(500));
        round_trip + gossip.times(2) + Micros::from_millis(50)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_not_merged_whole_is_told_to_the_sender() {
        let mut incoming = ReceiveState::default();
        incoming.handle_merged(1, 1, None);
        incoming.handle_merged(3, 3, Some(0));
        assert_eq!(incoming.contiguous(), 1);
        assert!(!incoming.initial_sync_is_complete());
        incoming.handle_unmerged(2, 2);
        assert_eq!((incoming.contiguous(), incoming.unmerged()), (3, 2), "2 came, not whole");
        assert!(!incoming.initial_sync_is_complete(), "what was in 2 is still to come");
        // The sender sent the first end before it received the report of the partial merge, and the second one after.
        incoming.handle_merged(4, 1, Some(0));
        assert!(!incoming.initial_sync_is_complete());
        incoming.handle_merged(5, 1, Some(3));
        assert!(incoming.initial_sync_is_complete());
    }

    #[test]
    fn a_walk_is_complete_only_with_all_that_came_before_its_end() {
        let mut incoming = ReceiveState::default();
        incoming.handle_merged(2, 2, Some(0));
        assert!(!incoming.initial_sync_is_complete());
        incoming.handle_merged(1, 1, None);
        assert!(incoming.initial_sync_is_complete());
    }

    #[test]
    fn an_end_of_the_walk_that_was_given_up_does_not_complete_it() {
        let mut incoming = ReceiveState::default();
        incoming.handle_merged(3, 3, Some(0)); // 1 and 2 are lost
        incoming.handle_merged(4, 1, None); // all told again, beginning with 4
        assert!(!incoming.initial_sync_is_complete());
        incoming.handle_merged(5, 2, Some(0));
        assert!(incoming.initial_sync_is_complete());
    }

    #[test]
    fn an_end_of_the_walk_that_comes_after_it_was_given_up_does_not_complete_it() {
        let mut incoming = ReceiveState::default();
        incoming.handle_merged(4, 1, None); // 1 to 3 were given up and are told again, from 4 on
        incoming.handle_merged(3, 3, Some(0)); // 3 was not lost, but overtaken
        assert!(!incoming.initial_sync_is_complete(), "what 1 and 2 told is still on its way");
        incoming.handle_merged(5, 2, Some(0));
        assert!(incoming.initial_sync_is_complete());
    }

    #[test]
    fn a_peer_that_returns_after_days_is_heard_again() {
        let mut incoming = ReceiveState::default();
        let days = |n: u64| MonoTime(n * 86_400_000_000);
        incoming.handle_arrival(days(0), 7);
        // Stamps count to 2^32 in five days; after three, this one looks like an older one.
        incoming.handle_arrival(days(3), 7 + 3 * 864_000_000);
        assert_eq!(incoming.newest_at(), Some(days(3)));
    }

    #[test]
    fn the_clock_offset_of_the_shortest_round_trip_is_believed() {
        let mut distance = PeerTiming::default();
        distance.handle_clock(1_000, 0);
        assert_eq!(distance.clock_offset(), None, "no round trip yet");
        distance.handle_echo(Micros::new(100));
        distance.handle_clock(1_000_000, 900_050);
        for _ in 0..4 {
            distance.handle_echo(Micros::from_millis(50));
            distance.handle_clock(2_000_000, 1_000_000);
        }
        assert_eq!(distance.clock_offset(), Some(100_000));
    }
}
