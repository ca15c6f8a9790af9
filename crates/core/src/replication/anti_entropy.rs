//! Anti-entropy: two nodes compare digests of their counts, and send each other what delta replication has missed.
//!
//! Callers are divided into 1,024 ranges, and each into 64 finer ones. A node sends a peer digests (sums) of 16 ranges.
//! The peer answers with finer digests of the ranges that differ. The node then sends its slots in the finer ranges
//! that differ, and requests the peer's. Without a difference only digests are sent. Nothing is acknowledged: the next
//! pass brings what was lost. A slow pass over all ranges is always running, and a quick one follows each new
//! connection.

use alloc::{collections::VecDeque, vec, vec::Vec};

use super::{Replication, ShardAccess, peer::ReplicationPeer, send};
use crate::{
    counts::{DigestScope, TallyEntry},
    ids::{NodeId, RegionIndex, Session, SessionIndex},
    memory,
    partition::shard_at,
    time::{ClusterTime, Micros, MonoTime},
    wire::{Digests, Section, SlotRequest},
};

/// Bits that name a range, and a finer one.
const COARSE_BITS: u8 = 10;
const FINE_BITS: u8 = 16;
const COARSE: u32 = 1 << COARSE_BITS;
const FINE_PER_COARSE: u32 = 1 << (FINE_BITS - COARSE_BITS);
/// Steps of a pass. Each one takes every 64th range, so that it stays within one shard of 64.
const STEPS: u32 = 64;
/// Most ranges of a step that are answered with finer digests. Others that differ wait for the next pass.
const ANSWERED_MAX: usize = 4;
/// Most quick passes that follow one with unanswered differences. Lasting ones, for which a node has no room, are left
/// to the slow pass.
const AGAIN_MAX: u32 = 4;
/// Time between steps of the slow pass, over all peers in turn.
const SLOWLY: Micros = Micros::from_secs(1);
/// Time after a new connection until the first changes have settled.
const AFTER_MEETING: Micros = Micros::from_secs(4);
/// Steps of a quick pass with one peer at a time.
const QUICK_STEPS: usize = 4;
/// Most peers with a quick pass at a time, and the counters of a shard that they may scan together.
const QUICK_PEERS_MAX: usize = 8;
const QUICK_CELLS: usize = 65_536;
/// The period of the rate limit on a peer's digests, finer digests and requests. Those beyond it are ignored.
const LOOK_WITHIN: Micros = Micros::from_millis(50);
/// That limit for each kind: what a quick pass needs. Each step is answered by several finer digests, and each of these
/// by a request.
const LOOKS: [usize; 3] = [QUICK_STEPS, QUICK_STEPS * ANSWERED_MAX, QUICK_STEPS * ANSWERED_MAX];
/// Frames of answers that wait to be sent to one peer; further answers are left out.
const OUTBOX_MAX: usize = 16;
/// Most slots in one answer.
const ENTRIES_MAX: usize = 1_024;
/// Counters scanned per lock of a shard.
const CELLS_AT_ONCE: u32 = 4_096;

/// Metrics of anti-entropy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AntiEntropyStats {
    /// Ranges whose digests were compared with a peer's.
    pub compared: u64,
    /// Finer ranges that differed.
    pub differing: u64,
    /// Slots that grew through a peer's answers.
    pub repaired: u64,
}

/// Progress of anti-entropy with one peer.
#[derive(Debug, Default)]
pub(super) struct AntiEntropyState {
    /// The next step of the pass.
    step: u32,
    /// Steps of the quick pass that are left.
    hurried: u32,
    /// Quick passes that may follow it if differences remain, and whether one has to.
    again: u32,
    more: bool,
    /// When a quick pass may begin.
    settled_at: MonoTime,
    /// The peer's messages by kind: when the current period began, and how many were handled in it.
    looks: [(Option<MonoTime>, usize); 3],
    /// Frames that wait to be sent.
    pub(super) outbox: VecDeque<Vec<Section>>,
}

impl AntiEntropyState {
    /// Whether a quick pass is under way, or an answer waits.
    pub(super) fn has_work(&self) -> bool {
        self.hurried > 0 || !self.outbox.is_empty()
    }

    /// Bytes held beside itself.
    pub(super) fn memory_bytes(&self) -> usize {
        let waiting = self.outbox.iter().map(|frame| {
            memory::of_vec(frame) + frame.iter().map(Section::memory_bytes).sum::<usize>()
        });
        memory::of_queue(&self.outbox) + waiting.sum::<usize>()
    }

    /// Starts a quick pass soon after a new connection.
    pub(super) fn restart(&mut self, now: MonoTime) {
        self.start_quick_pass();
        self.settled_at = now + AFTER_MEETING;
        self.outbox.clear();
    }

    /// Starts a quick pass: the two may have received different counts of a node that has departed.
    pub(super) fn start_quick_pass(&mut self) {
        (self.hurried, self.again, self.more) = (STEPS, AGAIN_MAX, false);
    }

    /// Records that differences remain: another quick pass follows a quick one, a few times.
    fn unfinished(&mut self) {
        self.more = true;
        self.go_on();
    }

    fn handle_step(&mut self) {
        self.step = (self.step + 1) % STEPS;
        self.hurried = self.hurried.saturating_sub(1);
        self.go_on();
    }

    fn go_on(&mut self) {
        if self.hurried == 0 && self.more && self.again > 0 {
            (self.hurried, self.again, self.more) = (STEPS, self.again - 1, false);
        }
    }

    fn may_look(&mut self, now: MonoTime, kind: usize) -> bool {
        let (since, looks) = &mut self.looks[kind];
        if since.is_none_or(|at| now.since(at) >= LOOK_WITHIN) {
            (*since, *looks) = (Some(now), 0);
        }
        *looks += 1;
        *looks <= LOOKS[kind] && self.outbox.len() < OUTBOX_MAX
    }
}

/// Which peer is compared next.
#[derive(Debug, Default)]
pub(super) struct AntiEntropyTurns {
    slowly_at: MonoTime,
    last: Option<NodeId>,
}

fn coarse_of(place: u32) -> u32 {
    place & (COARSE - 1)
}

fn fine_of(place: u32) -> u32 {
    place & ((1 << FINE_BITS) - 1)
}

/// The finer ranges of a range.
fn finer(range: u32) -> impl Iterator<Item = u32> {
    (0..FINE_PER_COARSE).map(move |n| range | n << COARSE_BITS)
}

impl Replication {
    /// Sends digests to peers that are due. Call it ten times a second during a quick pass.
    pub(crate) fn run_anti_entropy<S: ShardAccess>(
        &mut self,
        now: MonoTime,
        cluster: ClusterTime,
        shards: &S,
    ) {
        let due = |peer: &&ReplicationPeer| {
            let comparison = &peer.comparison;
            // A peer with many unacknowledged frames receives those first.
            let caught_up = comparison.settled_at <= now && peer.outgoing.has_window();
            peer.connected && comparison.hurried > 0 && caught_up
        };
        let slowly = self.turns.slowly_at <= now;
        if slowly {
            self.turns.slowly_at =
                if self.is_quiet(now) { now.next_tick(SLOWLY) } else { now + SLOWLY };
        }
        // Small tables are scanned for several peers at a time.
        let cells = shards.with(0, |shard| shard.len()).max(1);
        let peers_max = (QUICK_CELLS / cells).clamp(1, QUICK_PEERS_MAX);
        let mut first = None;
        for n in 0..peers_max {
            let any = |peer: &&ReplicationPeer| peer.connected && peer.comparison.settled_at <= now;
            let (next, steps) = match self.next_after(due) {
                Some(id) => (Some(id), QUICK_STEPS),
                None if n == 0 && slowly => (self.next_after(any), 1),
                None => (None, 0),
            };
            let Some(id) = next.filter(|id| first.as_ref() != Some(id)) else { return };
            first.get_or_insert_with(|| id.clone());
            self.turns.last = Some(id.clone());
            for _ in 0..steps {
                self.send_digests(now, cluster, &id, shards);
            }
        }
    }

    fn send_digests<S: ShardAccess>(
        &mut self,
        now: MonoTime,
        cluster: ClusterTime,
        id: &NodeId,
        shards: &S,
    ) {
        let Some(peer) = self.peers.get_mut(id) else { return };
        let (step, regional) = (peer.comparison.step, peer.region == RegionIndex::OWN);
        peer.comparison.handle_step();
        let ranges: Vec<u32> = (step..COARSE).step_by(STEPS as usize).collect();
        let live = self.live();
        let compared = self.compared(now, cluster, regional, &live);
        let sums = sums(&compared, &ranges, coarse_of, shards);
        let digests = Digests { bits: COARSE_BITS, first: step, step: STEPS, sums };
        self.post(id, vec![Section::Digests(digests)]);
    }

    /// The next peer in turn among those that `due` accepts.
    fn next_after(&self, due: impl Fn(&&ReplicationPeer) -> bool) -> Option<NodeId> {
        let mut due = self.peers.values().filter(due).map(|peer| &peer.session.id);
        let first = due.next()?;
        let Some(last) = &self.turns.last else { return Some(first.clone()) };
        let next = core::iter::once(first).chain(due).find(|id| *id > last);
        Some(next.unwrap_or(first).clone())
    }

    fn compared<'a>(
        &'a self,
        now: MonoTime,
        cluster: ClusterTime,
        regional: bool,
        live: &'a [SessionIndex],
    ) -> DigestScope<'a> {
        DigestScope { cluster, now, regional, sessions: self.sessions.fingerprints(), live }
    }

    /// Sessions whose slots may still change.
    pub(crate) fn live(&self) -> Vec<SessionIndex> {
        let connected = self.peers.values().filter(|peer| peer.connected).map(|peer| peer.index);
        core::iter::once(SessionIndex::OWN).chain(connected).collect()
    }

    fn post(&mut self, to: &NodeId, frame: Vec<Section>) {
        if let Some(peer) = self.peers.get_mut(to)
            && peer.comparison.outbox.len() < OUTBOX_MAX
        {
            peer.comparison.outbox.push_back(frame);
        }
    }

    /// Answers a peer's digests and requests.
    pub(super) fn handle_digests<S: ShardAccess>(
        &mut self,
        now: MonoTime,
        cluster: ClusterTime,
        from: &Session,
        (digests, asks): (Vec<Digests>, Vec<SlotRequest>),
        shards: &S,
    ) {
        for theirs in digests {
            let kind = usize::from(theirs.bits == FINE_BITS);
            let Some(peer) = self.peers.get_mut(&from.id) else { return };
            let (regional, index) = (peer.region == RegionIndex::OWN, peer.index);
            if !theirs.is_sound() || !peer.comparison.may_look(now, kind) {
                continue;
            }
            let range_of = if theirs.bits == COARSE_BITS { coarse_of } else { fine_of };
            let ranges = theirs.ranges();
            let live = self.live();
            let compared = self.compared(now, cluster, regional, &live);
            let ours = sums(&compared, &ranges, range_of, shards);
            let pairs = ours.iter().zip(&theirs.sums);
            let differing: Vec<u32> =
                ranges.iter().zip(pairs).filter(|(_, (a, b))| a != b).map(|(r, _)| *r).collect();
            self.stats.repair.compared += ranges.len() as u64;
            if differing.len() > ANSWERED_MAX
                && theirs.bits == COARSE_BITS
                && let Some(peer) = self.peers.get_mut(&from.id)
            {
                peer.comparison.unfinished();
            }
            if theirs.bits == COARSE_BITS {
                self.send_finer_digests(now, cluster, from, &differing, regional, shards);
            } else if !differing.is_empty() {
                self.stats.repair.differing += differing.len() as u64;
                self.send_slots(now, cluster, &from.id, (index, regional), &differing, shards);
                self.post(&from.id, vec![Section::SlotRequest(SlotRequest { ranges: differing })]);
            }
        }
        for ask in asks {
            let Some(peer) = self.peers.get_mut(&from.id) else { return };
            let (regional, index) = (peer.region == RegionIndex::OWN, peer.index);
            let sound = ask.ranges.len() <= FINE_PER_COARSE as usize
                && ask.ranges.iter().all(|range| *range < 1 << FINE_BITS);
            if sound && peer.comparison.may_look(now, 2) {
                self.send_slots(now, cluster, &from.id, (index, regional), &ask.ranges, shards);
            }
        }
    }

    /// Sends this node's finer digests of ranges that differ.
    fn send_finer_digests<S: ShardAccess>(
        &mut self,
        now: MonoTime,
        cluster: ClusterTime,
        to: &Session,
        differing: &[u32],
        regional: bool,
        shards: &S,
    ) {
        // Each pass begins with another range.
        let turn = self.stats.repair.compared as usize / STEPS as usize % differing.len().max(1);
        for range in differing.iter().cycle().skip(turn).take(differing.len().min(ANSWERED_MAX)) {
            let ranges: Vec<u32> = finer(*range).collect();
            let live = self.live();
            let compared = self.compared(now, cluster, regional, &live);
            let sums = sums(&compared, &ranges, fine_of, shards);
            let digests = Digests { bits: FINE_BITS, first: *range, step: COARSE, sums };
            self.post(&to.id, vec![Section::Digests(digests)]);
        }
    }

    /// Sends a peer this node's slots in finer ranges, as many as an answer holds.
    fn send_slots<S: ShardAccess>(
        &mut self,
        now: MonoTime,
        cluster: ClusterTime,
        to: &NodeId,
        (index, regional): (SessionIndex, bool),
        ranges: &[u32],
        shards: &S,
    ) {
        let live = self.live();
        let compared = self.compared(now, cluster, regional, &live);
        let mut wanted = ranges.to_vec();
        wanted.sort_unstable();
        let mut needed: Vec<usize> =
            wanted.iter().map(|range| shard_at(*range, shards.count())).collect();
        needed.sort_unstable();
        needed.dedup();
        let mut entries: Vec<TallyEntry> = Vec::new();
        let is_wanted = |place| wanted.binary_search(&fine_of(place)).is_ok();
        for shard in needed {
            // Each answer begins elsewhere, so that slots beyond one answer are sent in another pass.
            let places = shards.with(shard, |shard| shard.places()).max(1);
            let begin = (self.stats.repair.compared % u64::from(places)) as u32;
            for (from, end) in [(begin, places), (0, begin)] {
                let mut next = Some(from);
                while let Some(at) = next.filter(|at| *at < end && entries.len() < ENTRIES_MAX) {
                    let at = (at, CELLS_AT_ONCE.min(end - at));
                    next = shards.with(shard, |shard| {
                        let full = ENTRIES_MAX;
                        shard.entries_in(&compared, is_wanted, index, at, full, &mut entries)
                    });
                }
            }
        }
        for frame in send::pack(&self.sessions, &mut entries, None, |_, _| ()).into_frames() {
            self.post(to, frame);
        }
    }
}

impl Digests {
    fn is_sound(&self) -> bool {
        let (count, step, end) = match self.bits {
            COARSE_BITS => (COARSE / STEPS, STEPS, STEPS),
            FINE_BITS => (FINE_PER_COARSE, COARSE, COARSE),
            _ => return false,
        };
        self.sums.len() == count as usize && self.step == step && self.first < end
    }

    fn ranges(&self) -> Vec<u32> {
        (0..self.sums.len() as u32).map(|n| self.first + n * self.step).collect()
    }
}

/// This node's digests of ranges. `range_of` maps a caller's position to its range.
fn sums<S: ShardAccess>(
    compared: &DigestScope<'_>,
    ranges: &[u32],
    range_of: impl Fn(u32) -> u32,
    shards: &S,
) -> Vec<u64> {
    let mut sums = vec![0; ranges.len()];
    let mut needed: Vec<usize> =
        ranges.iter().map(|range| shard_at(*range, shards.count())).collect();
    needed.sort_unstable();
    needed.dedup();
    let at = |place: u32| ranges.binary_search(&range_of(place)).ok();
    for shard in needed {
        let mut next = Some(0);
        while let Some(from) = next {
            next = shards
                .with(shard, |shard| shard.digest(compared, at, from, CELLS_AT_ONCE, &mut sums));
        }
    }
    sums
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quick_pass_that_found_more_than_was_answered_is_followed_by_a_few_others() {
        let passes = |finds_more: bool| {
            let mut comparison = AntiEntropyState::default();
            comparison.start_quick_pass();
            let mut steps = 0;
            while comparison.hurried > 0 {
                if finds_more {
                    comparison.unfinished();
                }
                comparison.handle_step();
                steps += 1;
            }
            steps / STEPS
        };
        assert_eq!((passes(false), passes(true)), (1, 1 + AGAIN_MAX));
        let mut comparison = AntiEntropyState::default();
        comparison.unfinished();
        assert_eq!(comparison.hurried, 0, "after the slow pass none follows");
    }
}
