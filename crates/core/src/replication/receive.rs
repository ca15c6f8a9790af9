//! Receives a peer's frame: validates it as a whole, then merges its content.

use alloc::vec::Vec;

use super::{
    Replication, ShardAccess, levels,
    peer::ReplicationPeer,
    rights::{TransferReport, TransferRequest},
};
use crate::{
    clock::ClockSnapshot,
    counts::{CountSource, LimitShape, Tick},
    ids::{LimitId, RegionIndex, Session, SessionIndex},
    partition::shard_of,
    policy::Scope,
    time::{MonoTime, Window, WindowId},
    wire::{
        CalendarWindow, ClockReading, Digests, FrameError, InitialSyncEnd, LevelReport,
        RegionAnnouncement, Section, SlotBatch, SlotRequest, window_of,
    },
};

/// Validated slots of a frame, not merged yet.
pub(super) struct ReceivedSlots {
    session: SessionIndex,
    region: RegionIndex,
    /// Whether this node is to forward them.
    pass_on: bool,
    /// Whether they are third-party counts, as anti-entropy sends them.
    is_third_party: bool,
    slots: SlotBatch,
    window: Window,
}

#[derive(Default)]
pub(super) struct MergeSummary {
    /// Slots that grew.
    pub(super) changes: u64,
    /// Counts recovered by anti-entropy that normal replication had missed.
    pub(super) repaired: u64,
    /// Slots of windows that had closed already.
    pub(super) closed: u64,
    /// Slots without room here.
    pub(super) refused: u64,
    /// Whether any slot is of a key whose demand its sender watches.
    pub(super) watched: bool,
    /// Whether a window was too far ahead, or too old for a clock that may still be set back.
    pub(super) ahead: bool,
}

impl MergeSummary {
    /// Why not all of it was merged.
    pub(super) const fn whole(&self) -> Result<(), FrameError> {
        match self {
            Self { ahead: true, .. } => Err(FrameError::WindowAhead),
            Self { refused: 1.., .. } => Err(FrameError::Full),
            _ => Ok(()),
        }
    }
}

/// The content of a frame besides its slots.
#[derive(Default)]
pub(super) struct FrameExtras {
    pub(super) readings: Vec<ClockReading>,
    pub(super) walk_end: Option<InitialSyncEnd>,
    pub(super) digests: Vec<Digests>,
    pub(super) asks: Vec<SlotRequest>,
    pub(super) transferred: Vec<TransferReport>,
    pub(super) requests: Vec<TransferRequest>,
    pub(super) levels: Vec<(Window, LevelReport)>,
    pub(super) region: Option<RegionAnnouncement>,
}

impl Replication {
    /// Validates all sections of a frame (INV-6). A frame may report sessions of its sender's region. Until the
    /// sender's initial sync is complete, it may also report earlier sessions of this region. Third-party counts may be
    /// of any session that cannot report here itself.
    pub(super) fn validate(
        &mut self,
        from: &Session,
        sections: Vec<Section>,
    ) -> Result<(Vec<ReceivedSlots>, FrameExtras), FrameError> {
        let (mut received, mut remarks) = (Vec::<ReceivedSlots>::new(), FrameExtras::default());
        for section in sections {
            let (calendar, section) = match section {
                Section::Calendar(calendar, wrapped) => (Some(calendar), *wrapped),
                section => (None, section),
            };
            let calendar = calendar.as_ref();
            match section {
                Section::InitialSyncEnd(end) => remarks.walk_end = Some(end),
                Section::Clock(reading) => remarks.readings.push(reading),
                Section::Region(reading) => remarks.region = Some(reading),
                Section::Slots(slots) => {
                    received.extend(self.validate_slots(from, (calendar, slots), false)?);
                }
                Section::ThirdPartySlots(slots) => {
                    received.extend(self.validate_slots(from, (calendar, slots), true)?);
                }
                Section::Digests(digests) => remarks.digests.push(digests),
                Section::SlotRequest(ask) => remarks.asks.push(ask),
                Section::Rights(rights) => {
                    let received = self.validate_rights(from, (calendar, rights))?;
                    remarks.transferred.extend(received);
                }
                Section::TransferRequests(requests) => {
                    remarks.requests.extend(self.validate_requests(from, (calendar, requests))?);
                }
                Section::Levels(report) => {
                    remarks.levels.push((levels::validate(&report)?, report));
                }
                Section::Calendar(..) => return Err(FrameError::Malformed), // it wraps no other
            }
        }
        Ok((received, remarks))
    }

    fn validate_slots(
        &mut self,
        from: &Session,
        (calendar, slots): (Option<&CalendarWindow>, SlotBatch),
        is_third_party: bool,
    ) -> Result<Option<ReceivedSlots>, FrameError> {
        let Some(window) = window_of(calendar, slots.window)? else { return Ok(None) };
        if !slots.entries.iter().all(|entry| entry.tally().is_sound()) {
            return Err(FrameError::Unsound); // INV-3
        }
        if !slots.global && from.id.region != self.sessions.own().id.region {
            return Err(FrameError::ForeignSlots); // what a regional limit counts never leaves its region
        }
        let session = match &slots.of {
            None => from.clone(),
            Some(speaker) => speaker.session().ok_or(FrameError::Malformed)?,
        };
        if session == *self.sessions.own() {
            return Ok(None); // an echo of ourselves teaches nothing
        }
        let live = self.peers.get(&session.id).is_some_and(|p| p.connected && p.session == session);
        let of_sender = session.id.region == from.id.region;
        if !of_sender {
            if is_third_party {
                // A connected session sends its own counts, and no later than nodes of other regions do.
                if live && from.id.region != self.sessions.own().id.region {
                    return Ok(None);
                }
            } else {
                if session.id.region != self.sessions.own().id.region {
                    return Err(FrameError::ForeignSlots);
                }
                // After a lost acknowledgement, the sender repeats its initial sync. Its counts of a connected sibling
                // are not needed. But if refused, they would be sent again for ever, with all changes in the same
                // frames.
                let walking = |peer: &ReplicationPeer| !peer.incoming.initial_sync_is_complete();
                if live && !self.peers.get(&from.id).is_some_and(walking) {
                    return Ok(None);
                }
            }
        }
        let (session, region) =
            self.sessions.intern_reported(&session).map_err(FrameError::from)?;
        let pass_on = region == RegionIndex::OWN && !live;
        Ok(Some(ReceivedSlots { session, region, pass_on, is_third_party, slots, window }))
    }

    /// The time, by the own clock, in which the demand arose that `from` has just reported of a session. `None` if
    /// there are no regular reports of the session.
    fn demand_interval(
        &self,
        now: MonoTime,
        from: &Session,
        received: &ReceivedSlots,
    ) -> Option<(MonoTime, MonoTime)> {
        let sender = self.peers.get(&from.id)?;
        let of =
            self.peers.values().find(|peer| peer.index == received.session && peer.connected)?;
        if received.is_third_party {
            return None;
        }
        let until = now - sender.distance.delay();
        let since = of.as_of().unwrap_or(until).min(until);
        // A node with requests for a watched key sends a frame every period or two. After a longer silence it had none,
        // and sends at once when it has one.
        let was_idle = until.since(since) > self.gossip.times(5).divided_by(2);
        let since = if was_idle { until - self.gossip.divided_by(2) } else { since };
        Some((since, until))
    }

    pub(super) fn merge<S: ShardAccess>(
        &self,
        now: MonoTime,
        clock: ClockSnapshot,
        (from, source): (&Session, CountSource),
        received: Vec<ReceivedSlots>,
        shards: &S,
    ) -> MergeSummary {
        let (mut merged, tick, cluster) = (MergeSummary::default(), Tick::of(now), clock.cluster);
        let grace = self.grace();
        for section in received {
            let news = self.demand_interval(now, from, &section);
            let ReceivedSlots { session, region, pass_on, is_third_party, slots, window } = section;
            let source =
                if slots.of.is_none() && !is_third_party { source } else { CountSource::Backlog };
            let label = WindowId(slots.label);
            let current = window.id_at(cluster);
            let past = label < current.previous();
            // The clock of a new node may be ahead without a sign of it. By that clock, the first windows that it
            // receives would be over, and they are sent only once. If it would no longer keep them, they are to be sent
            // again.
            let gone = window.kept_until(window.end(label)) + grace <= cluster;
            if label > current.next() || (past && gone && !clock.settled) {
                merged.ahead = true;
                continue;
            }
            let closed = past && clock.settled;
            merged.closed += if closed { slots.entries.len() as u64 } else { 0 };
            let scope = if slots.global { Scope::Global } else { Scope::Region };
            let shape = LimitShape { limit: LimitId(slots.limit), window, scope };
            // Slots do not show when in their window a refunded charge was made.
            let charge_age = cluster.since(window.end(label));
            for entry in &slots.entries {
                let entry = entry.read(shape, label, session);
                merged.watched |= entry.note.weight > 0;
                let shard = shard_of(entry.caller, shards.count());
                let grew = shards.with(shard, |shard| {
                    if !closed {
                        let grown = shard.merge(&entry, region, pass_on, tick)?;
                        if let Some(between) = news {
                            shard.record_demand(&entry, grown.offered, between);
                        }
                        shard.update_mirror(now, (entry.key(), label), source, charge_age);
                        return Ok(grown.changed);
                    }
                    // A closed window decides nothing any more, but may show that a limit was exceeded.
                    shard.merge_closed(&entry, region, pass_on, tick).map(|_| false)
                });
                merged.refused += u64::from(grew.is_err());
                merged.changes += u64::from(grew == Ok(true));
                merged.repaired += u64::from(grew == Ok(true) && is_third_party);
            }
        }
        merged
    }
}
