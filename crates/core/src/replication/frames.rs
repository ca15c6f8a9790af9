//! Frames to and from peers: when each is due, what it carries, and what its receiver does with that.

use alloc::vec::Vec;
use core::mem;

use super::{Replication, peer::ReplicationPeer, regions::MAX_WEIGHTS_AHEAD, routes::round_of};
use crate::{
    clock::{ClockSnapshot, UNSETTLED_MAX},
    counts::Change,
    ids::{NodeId, Session},
    store::Entry,
    time::{Micros, MonoTime},
    wire::{
        ChangeWriter, Frame, FrameError, FrameHeader, RegionAnnouncement, Section, read_changes,
        stamp_of,
    },
};

/// How often an idle node sends a frame, as a heartbeat.
const HEARTBEAT: Micros = Micros::from_secs(1);
/// The most acknowledgements that wait for a peer's next frame.
const ACKNOWLEDGEMENTS_MAX: usize = 1_024;

/// The changes of a frame from another region. [Acknowledge](Replication::acknowledge) it when the store has them.
#[derive(Debug)]
pub(crate) struct ReceivedChanges {
    pub(crate) from: Session,
    /// The frame's number; `None` if it is to be sent again.
    pub(crate) number: Option<u64>,
    /// Whether they may have waited through a cut.
    pub(crate) is_backlog: bool,
    pub(crate) changes: Vec<Change>,
}

impl Replication {
    /// Validates a frame as a whole, and then takes its content. Its changes for this region are put in `received`,
    /// also with [`FrameError::WindowAhead`].
    pub(super) fn receive_frame(
        &mut self,
        now: MonoTime,
        clock: ClockSnapshot,
        from: &Session,
        bytes: &[u8],
        received: &mut Option<ReceivedChanges>,
    ) -> Result<(), FrameError> {
        let Frame { header, sections } = Frame::decode(bytes)?;
        let known = self.peers.get(&from.id).filter(|peer| peer.session == *from && peer.connected);
        let region = known.ok_or(FrameError::UnknownSender)?.region;
        let (mut changes, mut requests) = (None, Vec::new());
        for section in &sections {
            match section {
                Section::Changes(_) if changes.is_some() => return Err(FrameError::Malformed),
                Section::Changes(bytes) => {
                    changes = Some(read_changes(bytes, region, self.own_number)?);
                }
                Section::TransferRequest(request) => {
                    requests.extend(self.validate_request(region, request)?);
                }
                _ => {}
            }
        }
        // Siblings share a store. So changes are for this region, or come from it (INV-6).
        let is_of_sibling = region == self.own_number;
        if changes.as_ref().is_some_and(|(to, _)| (*to == self.own_number) == is_of_sibling) {
            return Err(FrameError::Misdirected);
        }
        self.receive_requests(requests);
        let peer = self.peers.get_mut(&from.id).ok_or(FrameError::UnknownSender)?;
        let trip = peer.handle_frame(now, &header, bytes.len());
        peer.received.changes += changes.as_ref().map_or(0, |(_, changes)| changes.len() as u64);
        let is_backlog = peer.catches_up(now);
        // A node whose clock is unsettled 3 s after the connection began treats it as settled.
        let is_settled = clock.settled || now.since(peer.met_at) > UNSETTLED_MAX;
        for (of, destination) in &mut self.destinations {
            if *of == region || destination.route.as_ref() == Some(&from.id) {
                destination.outbox.handle_peer();
            }
        }
        for section in sections {
            match section {
                Section::Acknowledged(numbers) => self.handle_acknowledged(now, &from.id, &numbers),
                Section::Region(announcement) => {
                    self.handle_announcement(&from.id, &header, announcement, clock);
                }
                Section::Regions(theirs) => self.receive_regions(region, &theirs, clock.cluster),
                Section::Node(report) => self.handle_report(now, &from.id, report),
                Section::Clock(reading) => {
                    if let Some(peer) = self.peers.get_mut(&from.id) {
                        peer.distance.handle_clock(reading.cluster.0, clock.cluster.0);
                    }
                    let other = (region != self.own_number).then_some(region);
                    self.clocks.handle_reading(now, other, &reading, trip);
                }
                Section::Changes(_) | Section::TransferRequest(_) => {}
            }
        }
        let Some((to, mut changes)) = changes else { return Ok(()) };
        if to != self.own_number {
            if self.queue_for(&[to], changes) {
                self.acknowledge(from, header.number);
            }
            return Ok(());
        }
        let all = changes.len();
        changes.retain(|change| {
            // The sender's clock may be ahead. But an entry of this region would move its record into that window, and
            // the nodes' clocks with it.
            let current = change.shape.window.id_at(clock.cluster);
            let has_own = change.entries.all().iter().any(Entry::is_own);
            change.window_id <= if has_own { current } else { current.next() }
        });
        let is_ahead = changes.len() < all;
        changes.retain(|change| change.is_of_use(clock.cluster));
        // The clock of a new node may be wrong without a sign of it. What it cannot place yet must come again.
        let number = (is_settled || changes.len() == all).then_some(header.number);
        *received = Some(ReceivedChanges { from: from.clone(), number, is_backlog, changes });
        if is_ahead { Err(FrameError::WindowAhead) } else { Ok(()) }
    }

    fn handle_acknowledged(&mut self, now: MonoTime, from: &NodeId, numbers: &[u64]) {
        for destination in self.destinations.values_mut() {
            let round = round_of(destination, &self.peers, self.gossip);
            destination.has_merged |= destination.name == from.region;
            for number in numbers {
                destination.outbox.handle_acknowledged(now, *number, from, round);
            }
        }
    }

    fn handle_announcement(
        &mut self,
        from: &NodeId,
        header: &FrameHeader,
        mut announcement: RegionAnnouncement,
        clock: ClockSnapshot,
    ) {
        let Some(peer) = self.peers.get_mut(from).filter(|peer| peer.is_newest(header)) else {
            return;
        };
        // Stores would keep a bogus time even after the peer that reported it is gone.
        announcement.store.unused_from.take_if(|from| *from > clock.cluster + MAX_WEIGHTS_AHEAD);

        self.has_announcement_changed |= peer.announcement.as_ref() != Some(&announcement);
        peer.announcement = Some(announcement);
    }

    /// Acknowledges a peer's frame with the next one to it: the store has merged its changes (INV-8).
    pub(crate) fn acknowledge(&mut self, to: &Session, number: u64) {
        let peer = self.peers.get_mut(&to.id).filter(|peer| peer.session == *to);
        if let Some(peer) = peer.filter(|peer| peer.acknowledgements.len() < ACKNOWLEDGEMENTS_MAX) {
            peer.acknowledgements.push(number);
        }
    }

    /// Whether a frame to a peer that takes changes is due, so that new ones are to be queued first.
    pub(crate) fn is_route_due(&self, now: MonoTime) -> bool {
        let mut routes =
            self.destinations.values().filter_map(|to| self.peers.get(to.route.as_ref()?));
        routes.any(|peer| peer.next_at <= now)
    }

    /// The next frame that is due, and the session that it is for. Call until `None`. `period` is the time between two
    /// frames to one peer.
    pub(crate) fn poll_frame(
        &mut self,
        now: MonoTime,
        clock: ClockSnapshot,
        period: Micros,
    ) -> Option<(Session, Vec<u8>)> {
        if mem::take(&mut self.is_report_due) {
            self.peers.values_mut().for_each(|peer| peer.last_clock = None);
            self.send_soon(now);
        }
        loop {
            let due = self.peers.values().find(|peer| peer.connected && peer.next_at <= now)?;
            let session = due.session.clone();
            let mut sections = self.reports(due, now, clock);
            let has_reports = !sections.is_empty();
            let (changes, has_more) = self.add_changes(&session.id, now, clock, &mut sections);
            let (number, phase) = (self.last_number, self.random.next_u64() % self.gossip.0.max(1));
            let peer = self.peers.get_mut(&session.id)?;
            let was_quiet = peer.is_quiet(now);
            let is_busy = changes > 0 || !peer.acknowledgements.is_empty();
            if !peer.acknowledgements.is_empty() {
                sections.push(Section::Acknowledged(mem::take(&mut peer.acknowledgements)));
            }
            sections.append(&mut peer.requests);
            let is_due = !sections.is_empty()
                || peer.last_sent.is_none_or(|last| is_beat_due(peer, last, now));
            peer.is_urgent = false;
            if !has_more {
                // Each peer has a phase of its own, so that a node's frames do not leave in bursts.
                peer.next_at = if was_quiet && !is_busy {
                    now.next_tick(period)
                } else if was_quiet || peer.last_sent.is_none() {
                    now + Micros(phase + 1)
                } else {
                    peer.next_at + period.times(now.since(peer.next_at).0 / period.0.max(1) + 1)
                };
            }
            if !is_due {
                continue;
            }
            peer.busy_at = if is_busy { now } else { peer.busy_at };
            peer.last_clock = if has_reports { Some(now) } else { peer.last_clock };
            peer.last_sent = Some(now);
            let number = if changes > 0 { number } else { 0 };
            let header = FrameHeader { number, sent: stamp_of(now), echo: peer.echo(now) };
            let bytes = Frame { header, sections }.encode();
            peer.sent.add(bytes.len(), changes);
            return Some((session, bytes));
        }
    }

    /// The reports that a peer gets once a second, and when they have changed.
    fn reports(&self, peer: &ReplicationPeer, now: MonoTime, clock: ClockSnapshot) -> Vec<Section> {
        // A clock reading is useful only with an echo, which gives its age.
        if peer.newest_at().is_none()
            || peer.last_clock.is_some_and(|last| !is_beat_due(peer, last, now))
        {
            return Vec::new();
        }
        let report = self.node_report(now, peer.region == self.own_number);
        let mut sections = Vec::from([Section::Clock(clock), Section::Node(report)]);
        if self.regions.share_limits() {
            // In this order: a node that starts must have the configuration before it acts on the report.
            sections.extend(self.regions_for(peer));
            sections.push(Section::Region(self.announcement_for(peer, now)));
        }
        sections
    }

    /// Adds a section with changes that go by a node. Returns how many it has, and whether more may follow at once.
    fn add_changes(
        &mut self,
        to: &NodeId,
        now: MonoTime,
        clock: ClockSnapshot,
        sections: &mut Vec<Section>,
    ) -> (usize, bool) {
        let all = self.destinations.iter_mut();
        let mut ready = all.filter(|(_, of)| of.route.as_ref() == Some(to) && of.outbox.is_ready());
        let Some((region, destination)) = ready.next() else { return (0, false) };
        if sections.iter().any(|section| matches!(section, Section::Regions(_))) {
            // A long history of weights leaves too little space, so the changes follow in a frame of their own.
            return (0, true);
        }
        let mut writer = ChangeWriter::new(self.own_number, *region, clock.cluster);
        self.last_number += 1;
        let changes =
            destination.outbox.fill(&mut writer, self.last_number, to, now, clock.cluster);
        if changes > 0 {
            sections.push(Section::Changes(writer.into_bytes()));
        }
        (changes, destination.outbox.is_ready() || ready.next().is_some())
    }
}

/// Whether something that was last sent to a peer at `last` is due again. A quiet node sends at whole seconds, when it
/// is awake anyway.
fn is_beat_due(peer: &ReplicationPeer, last: MonoTime, now: MonoTime) -> bool {
    now >= if peer.is_quiet(now) { last.next_tick(HEARTBEAT) } else { last + HEARTBEAT }
}
