//! Delta replication of counts between nodes: the peers, what each has received, and the frames.
//!
//! There is no queue of changes. Each peer's session has a cursor into the shards' change logs. A frame is built when
//! the peer is due, from what changed after its cursor. A new session first receives all counts that this node may
//! report (the *initial sync*), then changes.

use alloc::{boxed::Box, collections::BTreeMap, sync::Arc, vec::Vec};

use core::mem;

use rand::Rng;

use crate::{
    amount::COUNT_MAX,
    clock::{ClockSnapshot, UNSETTLED_MAX},
    counts::Shard,
    forecast::Participant,
    ids::{NodeId, RegionIndex, RegionName, RegionNumber, Session, SessionNumber, StoreEpoch},
    memory,
    rights::{RegionConfigs, Regions, StoreConfig},
    time::{ClusterTime, IDLE_TICK, Micros, MonoTime},
    wire::{Frame, FrameError, RegionAnnouncement},
};

use anti_entropy::AntiEntropyTurns;
use clocks::RegionClocks;
use departed::DepartedSessions;
use levels::LevelOrigin;
use outgoing::{PeerCursor, SendState};
use peer::ReplicationPeer;
use quarantine::NodeQuarantine;
use send::FrameBuilder;
use sessions::{SessionTable, TooManySessions};

pub use anti_entropy::AntiEntropyStats;
pub use peer::TrafficTotals;

pub(crate) use rights::TransferRequest;

pub(crate) use clocks::ClockUpdate;

mod anti_entropy;
mod clocks;
mod convert;
mod departed;
mod gap;
mod levels;
mod outgoing;
mod peer;
mod quarantine;
mod receive;
mod rights;
mod send;
mod sessions;

/// The shortest time between two urgent frames to a peer.
const URGENT_INTERVAL: Micros = Micros::from_millis(10);
/// How often an idle node sends an empty frame, as a heartbeat.
const HEARTBEAT: Micros = Micros::from_secs(1);
/// A node counts as departed after this long without a connection: its counts are forwarded, or compared.
const DEPARTED_AFTER: Micros = Micros::from_secs(3);
/// How long counts may be missing after there was no room for them. Anti-entropy brings them within about a minute, or
/// they are refused again.
const REFUSED_FOR: Micros = Micros::from_secs(120);
/// How long after a peer's last frame its part of the counts is waited for.
const MISSED_MAX: Micros = Micros::from_secs(3_600);
/// Peers, dead ones included, whose cursors are kept.
pub(crate) const PEERS_MAX: usize = if cfg!(test) { 64 } else { 4_096 };

/// The pace of frames to a peer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GossipInterval {
    /// Time between two frames to one peer.
    pub(crate) period: Micros,
    /// Whether frames without changes are sent too.
    pub(crate) heartbeats: bool,
}

/// Access to the shards of the counts, one at a time.
pub(crate) trait ShardAccess {
    fn count(&self) -> usize;
    fn with<R>(&self, index: usize, f: impl FnOnce(&mut Shard) -> R) -> R;
}

/// How fresh another region's counts are on this node, for the request path.
#[derive(Debug, Clone)]
pub(crate) struct RegionFreshness {
    pub(crate) region: RegionIndex,
    pub(crate) name: RegionName,
    /// The instant as of which its counts are known; `None` if it never sent any.
    pub(crate) as_of: Option<MonoTime>,
    /// Whether one of its nodes is connected.
    connected: bool,
    /// When there was last no room for counts from its nodes.
    refused_at: Option<MonoTime>,
}

impl RegionFreshness {
    /// Whether there was room for all counts that it sent lately.
    pub(crate) fn is_whole(&self, now: MonoTime) -> bool {
        self.refused_at.is_none_or(|at| now.since(at) >= REFUSED_FOR)
    }

    /// The age of its counts.
    pub(crate) fn staleness(&self, now: MonoTime) -> Option<Micros> {
        self.as_of.map(|as_of| now.since(as_of))
    }

    /// Adds one more node of the region. The stalest connected node counts; if none is connected, the freshest one.
    fn add(&mut self, as_of: Option<MonoTime>, connected: bool, refused_at: Option<MonoTime>) {
        self.refused_at = self.refused_at.max(refused_at);
        self.as_of = match (self.connected, connected) {
            (true, true) => self.as_of.min(as_of),
            (true, false) => self.as_of,
            (false, true) => as_of,
            (false, false) => self.as_of.max(as_of),
        };
        self.connected |= connected;
    }
}

/// The status of one peer, for operators and metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerStatus {
    /// The newest session of the peer.
    pub session: Session,
    /// Whether it is connected.
    pub connected: bool,
    /// Whether its initial sync is complete, and its clock offset is known.
    pub answered: bool,
    /// Age of its newest frame plus one-way delay.
    pub staleness: Option<Micros>,
    /// Smoothed round trip.
    pub round_trip: Option<Micros>,
    /// Its clock minus ours, in µs.
    pub clock_offset: Option<i64>,
    /// Sent to it.
    pub sent: TrafficTotals,
    /// Received from it.
    pub received: TrafficTotals,
}

/// A peer was quarantined: close its connection, and accept its node again afterwards.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuarantineNotice {
    /// The peer's session.
    pub session: Session,
    /// Its last offence.
    pub reason: FrameError,
    /// For how long.
    pub time: Micros,
}

/// Metrics of replication.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ReplicationStats {
    /// Frames that were dropped, or merged only in part, by reason.
    pub dropped: BTreeMap<FrameError, u64>,
    /// Received slots of windows that had closed already.
    pub closed: u64,
    /// Received slots without room here. A slot that is sent again counts again.
    pub refused: u64,
    /// How often unacknowledged changes were sent again.
    pub resends: u64,
    /// Metrics of anti-entropy.
    pub repair: AntiEntropyStats,
}

/// A node's report about its region, and the epochs of others that its store has.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct OwnRegion {
    /// The node's number in the store's roster.
    pub(crate) member: u64,
    /// The newest configuration that the store has adopted; `None` before it was read.
    pub(crate) adopted: Option<StoreConfig>,
    /// The newest epoch of the store; 0 before the first.
    pub(crate) epoch: u64,
    /// The store may lack use of windows that begin earlier, and no running session knows it: these stay closed.
    pub(crate) closed_before: ClusterTime,
    /// The first store epoch of each region; of the own one also if it is only about to begin.
    pub(crate) founded: BTreeMap<RegionNumber, StoreEpoch>,
}

/// Replication with all peers of one node.
pub(crate) struct Replication {
    /// The regions that share limits under rights. Reports of other regions about them are ignored.
    regions: Regions,
    /// The configuration of regions that each region's store has adopted.
    adoptions: RegionConfigs,
    sessions: SessionTable,
    peers: BTreeMap<NodeId, ReplicationPeer>,
    /// The largest frame number that was sent to a removed peer.
    forgotten_number: u64,
    gossip: Micros,
    random: Box<dyn Rng + Send>,
    stats: ReplicationStats,
    departed: DepartedSessions,
    turns: AntiEntropyTurns,
    clocks: RegionClocks,
    quarantine: NodeQuarantine,
    /// The report about the own region.
    own_region: OwnRegion,
    /// The newest reported store epoch of each region, the own one included.
    epochs: BTreeMap<RegionNumber, u64>,
    /// Other regions' requests for rights.
    requests: Vec<TransferRequest>,
    /// Whether peers have sent counts of keys whose demand they watch.
    demand_news: bool,
    /// Quarantine notices for the driver, at most one for each peer that was connected.
    sentenced: Vec<QuarantineNotice>,
}

impl Replication {
    pub(crate) fn new(
        own: Session,
        gossip: Micros,
        regions: Regions,
        random: Box<dyn Rng + Send>,
    ) -> Self {
        Self {
            regions,
            adoptions: RegionConfigs::default(),
            sessions: SessionTable::new(own),
            peers: BTreeMap::new(),
            forgotten_number: 0,
            gossip,
            random,
            stats: ReplicationStats::default(),
            departed: DepartedSessions::default(),
            turns: AntiEntropyTurns::default(),
            clocks: RegionClocks::default(),
            quarantine: NodeQuarantine::default(),
            own_region: OwnRegion::default(),
            epochs: BTreeMap::new(),
            requests: Vec::new(),
            demand_news: false,
            sentenced: Vec::new(),
        }
    }

    // -- getters

    pub(crate) fn region(&self, index: RegionIndex) -> &RegionName {
        self.sessions.region(index)
    }

    /// How many sessions are known.
    pub(crate) fn sessions(&self) -> usize {
        self.sessions.len()
    }

    pub(crate) fn stats(&self) -> &ReplicationStats {
        &self.stats
    }

    /// Bytes held for sessions, and for peers. What is counted by reason, by region or by limit is bounded by how
    /// many of these there are, and left out.
    pub(crate) fn memory_bytes(&self) -> (usize, usize) {
        let peers = self.peers.values().map(ReplicationPeer::memory_bytes);
        let peers = memory::of_tree(&self.peers)
            + peers.sum::<usize>()
            + self.clocks.memory_bytes()
            + self.quarantine.memory_bytes()
            + memory::of_vec(&self.sentenced);
        (self.sessions.memory_bytes() + self.departed.memory_bytes(), peers)
    }

    pub(crate) fn peers(&self, now: MonoTime) -> Vec<PeerStatus> {
        let status = |peer: &ReplicationPeer| PeerStatus {
            session: peer.session.clone(),
            connected: peer.connected,
            answered: peer.incoming.initial_sync_is_complete()
                && peer.distance.clock_offset().is_some(),
            staleness: peer.staleness(now),
            round_trip: peer.distance.round_trip(),
            clock_offset: peer.distance.clock_offset(),
            sent: peer.sent,
            received: peer.received,
        };
        self.peers.values().map(status).collect()
    }

    /// Whether a peer was ever connected.
    pub(crate) fn has_peers(&self) -> bool {
        !self.peers.is_empty()
    }

    /// Whether there are peers, and none was sent changes lately.
    pub(crate) fn is_quiet(&self, now: MonoTime) -> bool {
        self.has_peers() && self.peers.values().all(|peer| peer.is_quiet(now))
    }

    /// Whether replication is quiet, and has only heartbeats and the slow pass of anti-entropy to do.
    pub(crate) fn is_idle(&self, now: MonoTime) -> bool {
        // A long gossip period delays heartbeats enough by itself.
        self.gossip < IDLE_TICK
            && self.is_quiet(now)
            && self.departed.is_empty()
            && !self.peers.values().any(|peer| peer.has_work(now))
    }

    /// All other regions that a peer was ever connected from, by name.
    pub(crate) fn views(&self) -> Vec<RegionFreshness> {
        let mut views: Vec<RegionFreshness> = Vec::new();
        for peer in self.peers.values().filter(|peer| peer.region != RegionIndex::OWN) {
            let as_of = peer.as_of();
            match views.iter_mut().find(|view| view.region == peer.region) {
                Some(view) => view.add(as_of, peer.connected, peer.refused_at),
                None => views.push(RegionFreshness {
                    region: peer.region,
                    name: self.sessions.region(peer.region).clone(),
                    as_of,
                    connected: peer.connected,
                    refused_at: peer.refused_at,
                }),
            }
        }
        views
    }

    /// The index of a region that is known from peers.
    pub(crate) fn index_of(&self, region: RegionNumber) -> Option<RegionIndex> {
        self.sessions.region_of_number(region)
    }

    /// How many other regions may admit requests although no peer was ever connected from them, or it was forgotten.
    /// A region that left may do so until all have agreed on the configuration without it.
    pub(crate) fn unmet_regions(&self) -> usize {
        let met = |region: RegionNumber| {
            let mut peers = self.peers.values();
            peers.any(|peer| peer.region_number == region)
        };
        let own = self.sessions.own_region();
        let is_agreed = self.adoptions.agreed(&self.regions, self.regions.epoch()).is_some();
        let has_left = |region: RegionNumber| is_agreed && !self.regions.has_now(region);
        let others = self.regions.iter().filter(|region| *region != own);
        others.filter(|region| !met(*region) && !has_left(*region)).count()
    }

    /// The age of the oldest counts that may not have been exchanged with some peer. `None` if all are in touch.
    pub(crate) fn longest_gap(&self, now: MonoTime) -> Option<Micros> {
        self.peers.values().filter_map(|peer| peer.gap.length(now)).max()
    }

    /// Nodes whose demand counts in forecasts: all peers that sent a frame within the last hour.
    pub(crate) fn participants(&self, now: MonoTime) -> Arc<[Participant]> {
        let recent = |peer: &&ReplicationPeer| {
            peer.incoming.newest_at().is_some_and(|at| now.since(at) < MISSED_MAX)
        };
        let participant = |peer: &ReplicationPeer| {
            let (session, region, delay) = (peer.index, peer.region, peer.distance.delay());
            let fingerprint = self.sessions.fingerprints()[usize::from(session.0)];
            let (as_of, echoed) = (peer.as_of()?, peer.echoed);
            let unanswered = peer.outgoing.unanswered_since();
            let closed_before = peer.reading.map_or(0, |reading| reading.closed_before);
            Some(Participant {
                session,
                region,
                as_of,
                delay,
                echoed,
                unanswered,
                closed_before: ClusterTime(closed_before),
                fingerprint,
            })
        };
        self.peers.values().filter(recent).filter_map(participant).collect()
    }

    /// The other regions that a peer was ever connected from, by number.
    pub(crate) fn numbers(&self) -> Arc<[(RegionNumber, RegionIndex)]> {
        let others = self.peers.values().filter(|peer| peer.region != RegionIndex::OWN);
        let mut regions: Vec<_> = others.map(|peer| (peer.region_number, peer.region)).collect();
        regions.sort_unstable_by_key(|(_, index)| *index);
        regions.dedup();
        regions.into()
    }

    /// The configuration that each region has adopted, as far as is known.
    pub(crate) const fn region_configs(&self) -> &RegionConfigs {
        &self.adoptions
    }

    /// Sets the report about the own region. All peers receive a change at once. Returns whether there was one.
    pub(crate) fn set_own_region(&mut self, now: MonoTime, own: OwnRegion) -> bool {
        if self.own_region == own {
            return false;
        }
        if let Some(adopted) = &own.adopted {
            self.adoptions.note(self.sessions.own_region(), adopted);
        }
        self.own_region = own;
        self.peers.values_mut().for_each(|peer| peer.last_clock = None);
        self.send_soon(now);
        true
    }

    /// The newest epoch of the own store that any other node knows; 0: none.
    pub(crate) fn own_epoch(&self) -> StoreEpoch {
        StoreEpoch(self.epochs.get(&self.sessions.own_region()).copied().unwrap_or(0))
    }

    /// The last reports of connected nodes about their regions.
    pub(crate) fn readings(&self) -> impl Iterator<Item = (&Session, &RegionAnnouncement)> {
        let connected = self.peers.values().filter(|peer| peer.connected);
        connected.filter_map(|peer| Some((&peer.session, peer.reading.as_ref()?)))
    }

    /// Connected nodes of this region, as its store's roster names them.
    pub(crate) fn siblings(&self) -> impl Iterator<Item = SessionNumber> {
        let own = &self.sessions.own().id.region;
        let has_asked = |reading: &RegionAnnouncement| reading.member > 0;
        let siblings = self
            .readings()
            .filter(move |(session, reading)| session.id.region == *own && has_asked(reading));
        siblings.map(|(_, reading)| SessionNumber(reading.member))
    }

    /// Connected nodes with a different configuration of regions under the same number, or of a region that is named as
    /// gone.
    pub(crate) fn misconfigured_peers(&self) -> impl Iterator<Item = &Session> {
        let ours = self.regions.fingerprints();
        let shares = self.regions.share_limits();
        let differs = move |peer: &&ReplicationPeer| {
            let contradicts =
                peer.reading.is_some_and(|of| ours.contradicts(&of.configured.into()));
            peer.connected && shares && (contradicts || self.regions.is_gone(peer.region_number))
        };
        self.peers.values().filter(differs).map(|peer| &peer.session)
    }

    /// Whether every other configured region has a connected node that has completed its initial sync.
    pub(crate) fn all_regions_synced(&self) -> bool {
        let own = self.sessions.own_region();
        let mut others = self.regions.iter().filter(|region| *region != own);
        others.all(|region| self.is_region_synced(region))
    }

    /// Whether a region has a connected node that has completed its initial sync.
    pub(crate) fn is_region_synced(&self, region: RegionNumber) -> bool {
        self.peers.values().any(|peer| {
            peer.connected
                && peer.incoming.initial_sync_is_complete()
                && peer.region_number == region
        })
    }

    /// Nodes of this region that are connected, this one included.
    pub(crate) fn live_nodes(&self) -> usize {
        let ours = |peer: &&ReplicationPeer| peer.connected && peer.region == RegionIndex::OWN;
        1 + self.peers.values().filter(ours).count()
    }

    pub(crate) fn next_deadline(&self, now: MonoTime) -> Option<MonoTime> {
        let due = |peer: &ReplicationPeer| {
            let resend = peer.outgoing.resend_at(peer.acknowledgement_timeout(self.gossip));
            let ready = if peer.ready.is_empty() { peer.next_at } else { now };
            resend.map_or(ready, |at| at.min(ready))
        };
        self.peers.values().filter(|peer| peer.connected).map(due).min()
    }

    /// Quarantined nodes, and how much longer.
    pub(crate) fn quarantined(&self, now: MonoTime) -> Vec<(NodeId, Micros)> {
        self.quarantine.all(now)
    }

    /// How long a counter is kept after its window and the next one.
    pub(crate) fn grace(&self) -> Micros {
        Micros::from_secs(2).max(self.gossip.times(10))
    }

    // -- inputs

    /// Handles a new connection to `session`. It replaces an earlier session of the node, even one with a larger boot
    /// number: a clock that was set back may have numbered it.
    pub(crate) fn handle_connected<S: ShardAccess>(
        &mut self,
        now: MonoTime,
        session: &Session,
        shards: &S,
    ) -> Result<(), FrameError> {
        if session == self.sessions.own() {
            return Err(FrameError::UnknownSender);
        }
        if self.quarantine.left(now, &session.id).is_some() {
            return Err(FrameError::Quarantined);
        }
        let (index, region) = self.sessions.intern(session).map_err(FrameError::from)?;
        let known = self.peers.get(&session.id).map(|peer| peer.session.boot);
        if known.is_none() && self.peers.len() == PEERS_MAX && !self.forget_one_peer() {
            return Err(FrameError::Full);
        }
        if known != Some(session.boot) {
            let start = Self::sync_start(shards);
            // A peer that we have forgotten may remember us: its acknowledgements of old frames must not
            // be taken for ones of new frames.
            let outgoing = SendState::new(start, self.forgotten_number);
            let mut peer = ReplicationPeer::new(session.clone(), index, region, outgoing);
            peer.gap = self.peers.get(&session.id).map(|earlier| earlier.gap).unwrap_or_default();
            let earlier = self.peers.insert(session.id.clone(), peer);
            if let Some(earlier) = earlier.filter(|peer| peer.region == RegionIndex::OWN) {
                self.departed.add(earlier.index, shards.count());
            }
        }
        if let Some(peer) = self.peers.get_mut(&session.id) {
            peer.connected = true;
            peer.silent_since = None;
            peer.outgoing.resume();
            peer.comparison.restart(now);
            (peer.met_at, peer.busy_at) = (now, now);
            peer.ready.clear();
            peer.last_sent = None;
            peer.next_at = now;
        }
        Ok(())
    }

    fn sync_start<S: ShardAccess>(shards: &S) -> PeerCursor {
        let cursors = (0..shards.count()).map(|i| shards.with(i, Shard::new_cursor)).collect();
        PeerCursor { cursors, walk_ended: false }
    }

    /// Removes the disconnected peer that has been silent longest. If it returns, it gets a new initial sync.
    fn forget_one_peer(&mut self) -> bool {
        let gone = self.peers.values().filter(|peer| !peer.connected);
        let oldest =
            gone.min_by_key(|peer| peer.incoming.newest_at()).map(|p| p.session.id.clone());
        oldest.is_some_and(|id| self.remove_peer(&id))
    }

    /// Forgets a peer that has left the cluster. One that is connected stays, and so does one whose counts are
    /// still to be passed on.
    pub(crate) fn forget_peer(&mut self, node: &NodeId) {
        let is_gone = |peer: &ReplicationPeer| !peer.connected && peer.silent_since.is_none();
        if self.peers.get(node).is_some_and(is_gone) {
            self.remove_peer(node);
        }
    }

    fn remove_peer(&mut self, node: &NodeId) -> bool {
        let Some(removed) = self.peers.remove(node) else { return false };
        self.forgotten_number = self.forgotten_number.max(removed.outgoing.last_number());
        true
    }

    pub(crate) fn handle_disconnected(&mut self, now: MonoTime, session: &Session) {
        if let Some(peer) = self.peers.get_mut(&session.id).filter(|p| p.session == *session) {
            peer.connected = false;
            peer.silent_since = Some(now);
            peer.outgoing.resume();
            peer.ready.clear();
        }
    }

    pub(crate) fn handle_frame<S: ShardAccess>(
        &mut self,
        now: MonoTime,
        clock: ClockSnapshot,
        from: &Session,
        bytes: &[u8],
        shards: &S,
    ) -> Result<(), FrameError> {
        let result = match self.quarantine.left(now, &from.id) {
            Some(_) => Err(FrameError::Quarantined),
            None => self.receive_frame(now, clock, from, bytes, shards),
        };
        if let Err(error) = result {
            *self.stats.dropped.entry(error).or_default() += 1;
            self.handle_offence(now, from, error);
        }
        result
    }

    /// Counts an impossible value against a peer's node. Too many of them quarantine it.
    pub(crate) fn handle_offence(&mut self, now: MonoTime, from: &Session, error: FrameError) {
        // Frames that were under way when it was quarantined do not count.
        if !error.is_impossible() || self.quarantine.left(now, &from.id).is_some() {
            return;
        }
        if let Some(time) = self.quarantine.handle_offence(now, &from.id) {
            self.handle_disconnected(now, from);
            self.sentenced.push(QuarantineNotice { session: from.clone(), reason: error, time });
        }
    }

    fn receive_frame<S: ShardAccess>(
        &mut self,
        now: MonoTime,
        clock: ClockSnapshot,
        from: &Session,
        bytes: &[u8],
        shards: &S,
    ) -> Result<(), FrameError> {
        let frame = Frame::decode(bytes)?;
        let known = self.peers.get(&from.id).filter(|peer| peer.session == *from && peer.connected);
        let known = known.ok_or(FrameError::UnknownSender)?;
        let (region, source) = (known.region_number, known.count_source(now, self.gossip));
        // A node whose clock is unsettled 3 s after the connection began treats it as settled.
        let settled = clock.settled || now.since(known.met_at) > UNSETTLED_MAX;
        let header = frame.header;
        if !header.is_sound() {
            return Err(FrameError::Unsound);
        }
        let (received, remarks) = self.validate(from, frame.sections)?;

        let cluster = clock.cluster;
        for report in &remarks.levels {
            self.receive_levels(LevelOrigin { now, cluster, region, source }, report, shards);
        }
        let merged =
            self.merge(now, ClockSnapshot { settled, ..clock }, (from, source), received, shards);
        let lacks_room = self.receive_rights(now, clock, remarks.transferred, shards);
        self.receive_requests(remarks.requests);
        self.demand_news |= merged.watched;
        let ahead = merged.ahead || lacks_room;
        let Some(peer) = self.peers.get_mut(&from.id) else {
            return Err(FrameError::UnknownSender);
        };
        if peer.is_silent(now) {
            peer.outgoing.resend_soon();
            peer.resumed_at = Some(now);
        }
        peer.received.frames += 1;
        peer.received.bytes += bytes.len() as u64;
        peer.received.changes += merged.changes;
        self.stats.closed += merged.closed;
        self.stats.refused += merged.refused;
        self.stats.repair.repaired += merged.repaired;
        peer.refused_at = if merged.refused > 0 { Some(now) } else { peer.refused_at };
        peer.incoming.handle_arrival(now, header.sent);
        peer.outgoing.handle_acknowledged(now, header.acknowledged, header.unmerged);
        let trip = header.echo.and_then(|echo| echo.round_trip(now));
        if let Some((echo, trip)) = header.echo.zip(trip) {
            peer.distance.handle_echo(trip);
            let sent = now - (trip + echo.held());
            peer.outgoing.handle_echo(sent);
            peer.echoed = peer.echoed.max(Some(sent));
        }
        if let Some(reading) = remarks.region {
            peer.reading = Some(reading);
            if self.regions.has(region) {
                reading.adopted(cluster).iter().for_each(|adopted| {
                    self.adoptions.note(region, adopted);
                });
                let own = self.sessions.own_region();
                for (region, epoch) in [(region, reading.epoch), (own, reading.your_epoch)] {
                    let known = self.epochs.entry(region).or_default();
                    *known = epoch.min(COUNT_MAX).max(*known);
                }
            }
        }
        if let Some(reading) = remarks.readings.last() {
            peer.distance.handle_clock(reading.cluster, cluster.0);
            self.clocks.handle_reading(now, peer.region, reading, trip);
        }
        if header.number > 0 {
            if ahead {
                peer.incoming.handle_unmerged(header.number, header.open);
            } else {
                let end = remarks.walk_end.map(|end| end.retold);
                peer.incoming.handle_merged(header.number, header.open, end);
            }
        }
        self.handle_digests(now, cluster, from, (remarks.digests, remarks.asks), shards);
        merged.whole()
    }

    /// Notes which peers are out of touch, and resends changes that have waited too long for an acknowledgement.
    pub(crate) fn handle_timeout(&mut self, now: MonoTime) {
        for peer in self.peers.values_mut() {
            match peer.incoming.newest_at() {
                Some(at) if now.since(at) < MISSED_MAX && !peer.is_in_touch(now) => {
                    peer.gap.handle_missed(now, at);
                }
                _ => peer.gap.handle_not_missed(now),
            }
        }
        for peer in self.peers.values_mut().filter(|peer| peer.connected) {
            let patience = peer.acknowledgement_timeout(self.gossip);
            if peer.outgoing.resend_at(patience).is_some_and(|at| at <= now) {
                peer.outgoing.rewind();
                peer.ready.clear();
                self.stats.resends += 1;
            }
        }
    }

    /// Trims the shards' logs up to what every peer has acknowledged, at most `budget` items each.
    pub(crate) fn trim<S: ShardAccess>(&self, shards: &S, budget: usize) {
        for index in 0..shards.count() {
            let told =
                |peer: &ReplicationPeer| peer.outgoing.acknowledged().get(index).map(|c| c.log);
            let through = self.peers.values().filter_map(told).min();
            shards.with(index, |shard| {
                let through = through.unwrap_or(shard.log_head());
                shard.trim(through, budget);
            });
        }
    }

    /// Forwards the counts of departed siblings, a bounded part at a time. After any departure, a quick pass of
    /// anti-entropy begins with all peers.
    pub(crate) fn replicate_departed<S: ShardAccess>(
        &mut self,
        now: MonoTime,
        shards: &S,
        budget: usize,
    ) {
        let mut gone = false;
        for peer in self.peers.values_mut() {
            if peer.silent_since.is_some_and(|since| now.since(since) >= DEPARTED_AFTER) {
                peer.silent_since = None;
                gone = true;
                if peer.region == RegionIndex::OWN {
                    self.departed.add(peer.index, shards.count());
                }
            }
        }
        if gone {
            self.peers.values_mut().for_each(|peer| peer.comparison.start_quick_pass());
        }
        self.departed.replicate(shards, budget);
    }

    /// Removes sessions without counts, examining `budget` entries at a time.
    pub(crate) fn collect_sessions<S: ShardAccess>(&mut self, shards: &S, budget: u32) {
        let Self { sessions, peers, departed, .. } = self;
        sessions.collect(shards, budget, |index| {
            departed.contains(index) || peers.values().any(|peer| peer.index == index)
        });
    }

    // -- outputs

    /// What is new in peers' clock reports since the last call; `None` if nothing.
    pub(crate) fn poll_clocks(&mut self, now: MonoTime) -> Option<ClockUpdate> {
        self.clocks.poll(now)
    }

    /// Whether peers have sent counts of keys whose demand they watch, since the last call.
    pub(crate) const fn take_demand_news(&mut self) -> bool {
        mem::replace(&mut self.demand_news, false)
    }

    /// The next peer whose connection is to be closed. Call until `None`.
    pub(crate) fn poll_quarantine(&mut self) -> Option<QuarantineNotice> {
        self.sentenced.pop()
    }

    /// Makes a frame to every peer due now, or `URGENT_INTERVAL` after the last one.
    pub(crate) fn send_soon(&mut self, now: MonoTime) {
        self.send_soon_where(now, |_| true);
    }

    /// Makes a frame to every peer in some regions due soon.
    pub(crate) fn send_soon_to(&mut self, now: MonoTime, regions: &[RegionNumber]) {
        self.send_soon_where(now, |peer| regions.contains(&peer.region_number));
    }

    fn send_soon_where(&mut self, now: MonoTime, whom: impl Fn(&ReplicationPeer) -> bool) {
        for peer in self.peers.values_mut().filter(|peer| peer.connected && whom(peer)) {
            let soonest = peer.last_sent.map_or(now, |at| now.max(at + URGENT_INTERVAL));
            peer.next_at = peer.next_at.min(soonest);
            peer.is_urgent = true;
        }
    }

    /// The next frame that is due, and the session it is for. Call until `None`.
    pub(crate) fn poll_frame<S: ShardAccess>(
        &mut self,
        now: MonoTime,
        clock: ClockSnapshot,
        tempo: GossipInterval,
        shards: &S,
    ) -> Option<(Session, Vec<u8>)> {
        let due = |peer: &ReplicationPeer| {
            peer.connected && (!peer.ready.is_empty() || peer.next_at <= now)
        };
        let mut live = Vec::new();
        if self.peers.values().find(|peer| due(peer)).is_some_and(|peer| peer.ready.is_empty()) {
            live = self.peers.values().filter(|p| p.connected).map(|p| p.index).collect();
        }
        for peer in self.peers.values_mut().filter(|peer| due(peer)) {
            if peer.ready.is_empty() {
                let sessions = &self.sessions;
                let lively = tempo.heartbeats;
                let region = self.regions.share_limits().then(|| {
                    let theirs = peer.region_number;
                    let of = (self.sessions.own_region(), theirs);
                    let known = self.epochs.get(&theirs).copied().unwrap_or(0);
                    self.own_region.reading(&self.regions, of, known)
                });
                let cut = FrameBuilder { sessions, live: &live, shards, region, lively };
                let (was_quiet, changes) = (peer.is_quiet(now), peer.sent.changes);
                let more = cut.batch(peer, now, clock);
                peer.is_urgent = false;
                let is_busy = lively || peer.sent.changes > changes;
                if is_busy {
                    peer.busy_at = now;
                }
                if !more {
                    // Each peer has a phase of its own, so that a node's frames do not leave in bursts.
                    let first = peer.last_sent.is_none();
                    let phase = self.random.next_u64() % self.gossip.0.max(1);
                    peer.next_at = if was_quiet && !is_busy {
                        now.next_tick(tempo.period)
                    } else if first || was_quiet {
                        now + Micros(phase)
                    } else {
                        let missed = now.since(peer.next_at).0 / tempo.period.0.max(1);
                        peer.next_at + tempo.period.times(missed + 1)
                    };
                }
                if !peer.ready.is_empty() {
                    peer.last_sent = Some(now);
                }
            }
            if let Some(bytes) = peer.ready.pop_front() {
                peer.sent.frames += 1;
                peer.sent.bytes += bytes.len() as u64;
                return Some((peer.session.clone(), bytes));
            }
        }
        None
    }
}

impl OwnRegion {
    /// The report for a node of the region `theirs`, whose store is known to be in `your_epoch`.
    fn reading(
        &self,
        regions: &Regions,
        (own, theirs): (RegionNumber, RegionNumber),
        your_epoch: u64,
    ) -> RegionAnnouncement {
        let founded = |of| self.founded.get(&of).map_or(0, |epoch: &StoreEpoch| epoch.0);
        let adopted = self.adopted.map(|a| (a.epoch.0, a.from.0, a.agreed.map(|at| at.0)));
        let (configured, member) = (regions.fingerprints().into(), self.member);
        let (founded, yours) = (founded(own), founded(theirs));
        let (epoch, closed_before) = (self.epoch.min(COUNT_MAX), self.closed_before.0);
        RegionAnnouncement {
            configured,
            member,
            adopted,
            epoch,
            your_epoch,
            closed_before,
            founded,
            yours,
        }
    }
}

impl From<TooManySessions> for FrameError {
    fn from(_: TooManySessions) -> Self {
        Self::Full
    }
}
