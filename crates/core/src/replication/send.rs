//! Builds the frames for a peer from changes that it has not received yet.

use alloc::{collections::VecDeque, vec::Vec};

use super::{
    HEARTBEAT, ShardAccess, clocks, levels, peer::ReplicationPeer, rights, sessions::SessionTable,
};
use crate::{
    clock::ClockSnapshot,
    counts::{InitialSyncFilter, LimitShape, TallyEntry},
    ids::{RegionIndex, SessionIndex},
    policy::Scope,
    time::MonoTime,
    wire::{
        FRAME_BYTES_MAX, Frame, FrameHeader, InitialSyncEnd, RegionAnnouncement, Section,
        SlotBatch, SlotEntry, WRAPPING_BYTES_MAX, WireSession, micros_of, stamp_of,
    },
};

/// Slots that one batch of frames to one peer carries at most.
const BATCH_ENTRIES_MAX: usize = 1_024;
/// The most bytes of a slots section without its entries, and of one entry (all varints at their longest).
const SECTION_BYTES_MAX: usize = 200 + WRAPPING_BYTES_MAX;
const ENTRY_BYTES_MAX: usize = 52;
/// Room for version, header and the small sections.
const HEAD_BYTES_MAX: usize = 128;

/// Builds the frames for a peer.
pub(super) struct FrameBuilder<'a, S> {
    pub(super) sessions: &'a SessionTable,
    /// Sessions that send their own counts: connected peers.
    pub(super) live: &'a [SessionIndex],
    pub(super) shards: &'a S,
    /// The report about the own region, sent with clock readings if it shares limits under rights.
    pub(super) region: Option<RegionAnnouncement>,
    /// Whether frames are sent in every period, even without changes.
    pub(super) lively: bool,
}

impl<S: ShardAccess> FrameBuilder<'_, S> {
    /// Fills the peer's `ready` queue with what is due. Returns whether there is more to send at once.
    pub(super) fn batch(
        &self,
        peer: &mut ReplicationPeer,
        now: MonoTime,
        clock: ClockSnapshot,
    ) -> bool {
        let mut entries = Vec::new();
        let before = peer.outgoing.position.clone();
        if peer.outgoing.has_window() {
            self.collect(peer, &mut entries);
        }
        let told_all = entries.len() < BATCH_ENTRIES_MAX;
        let position = &mut peer.outgoing.position;
        let ends_walk =
            !position.walk_ended && position.cursors.iter().all(|cursor| cursor.walk.is_none());
        position.walk_ended |= ends_walk;
        peer.sent.changes += entries.len() as u64;

        // Levels go first: a new mirror must exist when its counts arrive.
        let mut packer = pack(self.sessions, &mut entries, Some(peer.region), |slots, packer| {
            levels::pack(now, self.sessions.own_region(), slots, self.shards, packer);
        });
        rights::pack(&entries, self.shards, &mut packer);
        let mut batches = packer.into_frames();
        if ends_walk {
            let end = Section::InitialSyncEnd(InitialSyncEnd { retold: peer.outgoing.retold() });
            match batches.back_mut() {
                Some(sections) => sections.push(end),
                None => batches.push_back(Vec::from([end])),
            }
        }
        let numbered = batches.len();
        // A quiet node sends at whole seconds, when it is awake anyway.
        let is_quiet = peer.is_quiet(now);
        let is_due = |last: MonoTime| {
            now >= if is_quiet { last.next_tick(HEARTBEAT) } else { last + HEARTBEAT }
        };
        let needs_heartbeat = peer.last_sent.is_none_or(is_due);
        // A clock reading is useful only with an echo, which gives its age.
        let heard = peer.incoming.newest_at().is_some();
        let first_clock = heard && peer.last_clock.is_none();
        let has_to = peer.incoming.owes
            || needs_heartbeat
            || first_clock
            || self.lively
            || !peer.requests.is_empty();
        if batches.is_empty() && peer.comparison.outbox.is_empty() && has_to {
            batches.push_back(Vec::new());
        }
        let first = peer.comparison.outbox.front_mut().or(batches.front_mut());
        if let Some(sections) = first
            && heard
            && peer.last_clock.is_none_or(is_due)
        {
            sections.push(Section::Clock(clocks::clock_report(clock)));
            sections.extend(self.region.map(Section::Region));
            peer.last_clock = Some(now);
        }
        if let Some(sections) = peer.comparison.outbox.front_mut().or(batches.front_mut()) {
            sections.append(&mut peer.requests);
        }
        // A cursor that only moved past changes for other peers needs no frame. But without a frame under way, no
        // acknowledgement would follow. So those changes count as acknowledged.
        if numbered == 0 && peer.outgoing.position != before {
            peer.outgoing.skip_sent();
        }
        // Answers of anti-entropy are older and go first, so that no slot seems to fall.
        while let Some(sections) = peer.comparison.outbox.pop_front() {
            self.frame(peer, now, (0, 0), sections);
        }
        for (i, sections) in batches.into_iter().enumerate() {
            let last = i + 1 == numbered;
            let behind = last.then(|| peer.outgoing.position.clone());
            let number = if i < numbered { peer.outgoing.number(now, behind) } else { (0, 0) };
            self.frame(peer, now, number, sections);
        }
        !told_all && peer.outgoing.has_window()
    }

    /// Encodes a frame, with its acknowledgement, and queues it.
    fn frame(
        &self,
        peer: &mut ReplicationPeer,
        now: MonoTime,
        (number, open): (u64, u64),
        sections: Vec<Section>,
    ) {
        let header = FrameHeader {
            number,
            open,
            acknowledged: peer.incoming.contiguous(),
            unmerged: peer.incoming.unmerged(),
            sent: stamp_of(now),
            echo: peer.incoming.echo(now),
        };
        peer.ready.push_back(Frame { header, sections }.encode());
        peer.incoming.owes = false;
    }

    fn collect(&self, peer: &mut ReplicationPeer, entries: &mut Vec<TallyEntry>) {
        let filter = InitialSyncFilter { region: peer.region, peer: peer.index, live: self.live };
        let same_region = peer.region == RegionIndex::OWN;
        let wanted = |shape: &LimitShape| same_region || shape.scope == Scope::Global;
        for (index, cursor) in peer.outgoing.position.cursors.iter_mut().enumerate() {
            let budget = BATCH_ENTRIES_MAX.saturating_sub(entries.len());
            if budget == 0 {
                return;
            }
            *cursor = self
                .shards
                .with(index, |shard| shard.collect(*cursor, filter, wanted, budget, entries));
        }
    }
}

/// Puts sections into frames that stay below the limit.
#[derive(Default)]
pub(super) struct FramePacker {
    frames: VecDeque<Vec<Section>>,
    room: usize,
}

impl FramePacker {
    /// Adds a section that has `needs` bytes at most.
    pub(super) fn push(&mut self, section: Section, needs: usize) {
        if self.frames.is_empty() || needs > self.room {
            self.frames.push_back(Vec::new());
            self.room = FRAME_BYTES_MAX - HEAD_BYTES_MAX;
        }
        self.room = self.room.saturating_sub(needs);
        if let Some(sections) = self.frames.back_mut() {
            sections.push(section);
        }
    }

    /// The frames.
    pub(super) fn into_frames(self) -> VecDeque<Vec<Section>> {
        self.frames
    }
}

/// Sorts entries and groups them into sections. Counts of other regions than the sender's and the receiver's are marked
/// as third-party counts. Without the receiver's region, all are. `precede` may add a section before each.
pub(super) fn pack(
    sessions: &SessionTable,
    entries: &mut [TallyEntry],
    listener: Option<RegionIndex>,
    precede: impl Fn(&[TallyEntry], &mut FramePacker),
) -> FramePacker {
    entries.sort_unstable_by_key(|e| (e.session, e.shape.limit, e.label, e.caller));
    let mut packer = FramePacker::default();
    for group in entries
        .chunk_by(|a, b| (a.session, a.shape.limit, a.label) == (b.session, b.shape.limit, b.label))
    {
        precede(group, &mut packer);
        let slots = section(sessions, group);
        let of = sessions.region_of(group[0].session);
        let ordinary = listener.is_some_and(|listener| of == RegionIndex::OWN || of == listener);
        let section =
            if ordinary { Section::Slots(slots) } else { Section::ThirdPartySlots(slots) };
        let section = Section::of_window(group[0].shape.window, section);
        packer.push(section, SECTION_BYTES_MAX + group.len() * ENTRY_BYTES_MAX);
    }
    packer
}

fn section(sessions: &SessionTable, group: &[TallyEntry]) -> SlotBatch {
    let first = &group[0];
    let others = first.session != SessionIndex::OWN;
    SlotBatch {
        of: others.then(|| WireSession::of(sessions.session(first.session))),
        limit: first.shape.limit.0,
        window: micros_of(first.shape.window),
        global: first.shape.scope == Scope::Global,
        label: first.label.0,
        entries: group.iter().map(SlotEntry::of).collect(),
    }
}
