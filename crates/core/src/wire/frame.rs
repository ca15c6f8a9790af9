//! A frame: a header for acknowledgements and round trips, and sections with the data.

use alloc::{boxed::Box, string::String, vec::Vec};

use bincode::{Decode, Encode};

use super::{
    calendar::CalendarWindow,
    codec::{self, FRAME_BYTES_MAX, Malformed},
    meters::LevelReport,
};
use crate::{
    amount::COUNT_MAX,
    ids::ConfigEpoch,
    memory,
    rights::{ConfigFingerprints, StoreConfig},
    time::{ClusterTime, Micros, MonoTime, Window},
};

/// The version of this format.
const VERSION: u8 = 2;

/// Sections per frame, so that a frame of empty sections is refused.
const SECTIONS_MAX: usize = 4_096;

const KIND_SLOTS: u8 = 1;
const KIND_INITIAL_SYNC_END: u8 = 2;
const KIND_CLOCK: u8 = 3;
const KIND_THIRD_PARTY_SLOTS: u8 = 4;
const KIND_DIGESTS: u8 = 5;
const KIND_SLOT_REQUEST: u8 = 6;
// 7, 8, 9, 11 and 14 are free: a receiver skips them.
const KIND_RIGHTS: u8 = 10;
const KIND_REGION: u8 = 12;
const KIND_CALENDAR: u8 = 13;
const KIND_TRANSFER_REQUESTS: u8 = 15;
const KIND_LEVELS: u8 = 16;

/// The unit of stamps.
const STAMP_UNIT: Micros = Micros::new(100);

/// A monotonic instant of the sender, in units of 100 µs, modulo 2^32 (five days). Only its sender
/// reads it.
pub(crate) const fn stamp_of(now: MonoTime) -> u32 {
    (now.0 / STAMP_UNIT.0) as u32
}

/// Returns a stamp to its sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Echo {
    /// The stamp of the newest frame from there.
    pub(crate) stamp: u32,
    /// How long ago that came, in units of 100 µs.
    pub(crate) held: u32,
}

impl Echo {
    pub(crate) fn of(stamp: u32, held: Micros) -> Self {
        Self { stamp, held: u32::try_from(held.0 / STAMP_UNIT.0).unwrap_or(u32::MAX) }
    }

    /// How long the stamp was held before it went back.
    pub(crate) const fn held(self) -> Micros {
        STAMP_UNIT.times(self.held as u64)
    }

    /// The round trip that this echo measured, if it is one of ours and believable (under a minute).
    pub(crate) fn round_trip(self, now: MonoTime) -> Option<Micros> {
        let trip = stamp_of(now).wrapping_sub(self.stamp).wrapping_sub(self.held);
        (trip < 600_000).then(|| STAMP_UNIT.times(u64::from(trip)))
    }
}

/// The head of every frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub(crate) struct FrameHeader {
    /// Counts the sender's frames to this peer that need an acknowledgement, from 1; 0 needs none.
    pub(crate) number: u64,
    /// How many numbers up to and including `number` are still open; older ones are acknowledged, or were given up and
    /// sent again.
    pub(crate) open: u64,
    /// All of the receiver's frames up to this number have arrived.
    pub(crate) acknowledged: u64,
    /// The newest of those that could not be merged completely and must be sent again; 0: none.
    pub(crate) unmerged: u64,
    /// When it was sent; see [`stamp_of`].
    pub(crate) sent: u32,
    /// The receiver's own stamp, for its round trip.
    pub(crate) echo: Option<Echo>,
}

impl FrameHeader {
    /// Whether `open` numbers can be open: a numbered frame is open itself, and numbers begin at 1.
    pub(crate) const fn is_sound(&self) -> bool {
        self.open <= self.number && (self.number == 0 || self.open > 0)
    }
}

/// A session other than the sender's, whose slots it sends: an earlier run in its own region, or, to a starting node,
/// an earlier run in the receiver's.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) struct WireSession {
    pub(crate) region: String,
    pub(crate) node: String,
    pub(crate) boot: u64,
}

/// One caller's tally.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub(crate) struct SlotEntry {
    pub(crate) caller: [u8; 16],
    pub(crate) used: u64,
    pub(crate) refunded: u64,
    /// `offered` less `used`, which is less often a large number.
    pub(crate) refused: u64,
    /// The session's demand: four times the mean cost of a request, weighted by cost. Plus 2 if the limit is under
    /// rights, and plus 1 if a request was refused in the window. 0 if the session does not track the key.
    pub(crate) note: u64,
}

/// Slots of one session under one limit and window.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) struct SlotBatch {
    /// Whose; `None`: the sender's own.
    pub(crate) of: Option<WireSession>,
    pub(crate) limit: u32,
    /// Length of the limit's window in µs, so that a receiver without its policy can keep the counts; 0 if the
    /// section is wrapped in a calendar.
    pub(crate) window: u64,
    /// Whether the limit is global.
    pub(crate) global: bool,
    pub(crate) label: u64,
    pub(crate) entries: Vec<SlotEntry>,
}

/// What the sender's region has transferred of one caller's rights in the window.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) struct RightsEntry {
    pub(crate) caller: [u8; 16],
    /// Numbers of regions, and the units given to each so far; by number.
    pub(crate) given: Vec<(u32, u64)>,
    /// Units that the region has received from all others.
    pub(crate) received: u64,
}

/// Requests rights of one caller from the receiver's region.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) struct TransferRequestEntry {
    pub(crate) caller: [u8; 16],
    /// The limit's quantity for this caller, which a tier or an override may have changed.
    pub(crate) quantity: u64,
    /// The total that the sender's region requests in the window, units given before included.
    pub(crate) total: u64,
    /// The cost of a recent large request.
    pub(crate) unit: u64,
    /// Whether a request was refused for want of rights.
    pub(crate) refused: bool,
}

/// Requests for rights under one limit and window.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) struct TransferRequests {
    pub(crate) limit: u32,
    /// Length of the limit's window in µs; 0 if the section is wrapped in a calendar.
    pub(crate) window: u64,
    pub(crate) label: u64,
    pub(crate) entries: Vec<TransferRequestEntry>,
}

/// Reports the rights of the sender's region under one limit and window.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) struct RightsReport {
    pub(crate) limit: u32,
    /// Length of the limit's window in µs; 0 if the section is wrapped in a calendar.
    pub(crate) window: u64,
    pub(crate) label: u64,
    pub(crate) entries: Vec<RightsEntry>,
}

/// The sender's clocks when the frame was built, in µs since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub(crate) struct ClockReading {
    /// Cluster time.
    pub(crate) cluster: u64,
    /// Whether its windows are in use; before, the sender may still set it back.
    pub(crate) settled: bool,
    /// The clock of the sender's store; `None` if it was not read lately.
    pub(crate) store: Option<StoreClock>,
}

/// The configuration and store epochs of the sender's region, and what it knows of the receiver's. Sent by regions that
/// share limits under rights.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub(crate) struct RegionAnnouncement {
    /// The sender's configuration of regions.
    pub(crate) configured: ConfigSummary,
    /// The sender's number in its store's roster.
    pub(crate) member: u64,
    /// Number of the configuration that its store has adopted, for windows that begin at which time, and from when on
    /// it is agreed; times in µs since 1970. `None`: the store was not read yet.
    pub(crate) adopted: Option<(u64, u64, Option<u64>)>,
    /// The newest epoch of its store that it knows, and the newest of the receiver's; 0 before the first.
    pub(crate) epoch: u64,
    pub(crate) your_epoch: u64,
    /// Windows of its region that begin earlier stay closed until they end, in µs since 1970; 0: none.
    pub(crate) closed_before: u64,
    /// The first epoch of its store in which it spent rights, or will begin to; 0: none.
    pub(crate) founded: u64,
    /// The first epoch of the receiver's region that the sender's store knows; 0: none.
    pub(crate) yours: u64,
}

/// A configuration of regions, for comparing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub(crate) struct ConfigSummary {
    /// Its number.
    pub(crate) epoch: u64,
    /// Of its regions and weights, of those before, and of all else: equal on nodes with the same configuration.
    pub(crate) fingerprints: [u64; 3],
}

impl From<ConfigFingerprints> for ConfigSummary {
    fn from(of: ConfigFingerprints) -> Self {
        Self { epoch: of.epoch.0, fingerprints: [of.now, of.before, of.rest] }
    }
}

impl From<ConfigSummary> for ConfigFingerprints {
    fn from(ConfigSummary { epoch, fingerprints: [now, before, rest] }: ConfigSummary) -> Self {
        Self { epoch: ConfigEpoch(epoch), now, before, rest }
    }
}

/// The furthest ahead that a region reports how windows are split: a fence of an hour at most, by a clock that is an
/// hour ahead at most.
const SPLIT_AHEAD_MAX: Micros = Micros::from_secs(2 * 3_600);

impl RegionAnnouncement {
    /// The configuration that the store has adopted, if it is possible at cluster time `cluster`. Stores would keep a
    /// false one even after the peer that reported it has gone.
    pub(crate) fn adopted(&self, cluster: ClusterTime) -> Option<StoreConfig> {
        let (epoch, from, agreed) = self.adopted?;
        let latest = from.max(agreed.unwrap_or(0));
        let can_be = epoch <= COUNT_MAX && latest <= (cluster + SPLIT_AHEAD_MAX).0;
        let (from, agreed) = (ClusterTime(from), agreed.map(ClusterTime));
        can_be.then_some(StoreConfig { epoch: ConfigEpoch(epoch), from, agreed })
    }
}

/// An estimate of a store's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub(crate) struct StoreClock {
    /// µs since 1970.
    pub(crate) shows: u64,
    /// How wrong that may be, in µs.
    pub(crate) error: u64,
}

/// Digests for anti-entropy: sums over the counts of some ranges of callers; see `replication::anti_entropy`.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Digests {
    /// Bits of a caller's position that name a range: 10 or 16.
    pub(crate) bits: u8,
    /// The first range.
    pub(crate) first: u32,
    /// From one range to the next.
    pub(crate) step: u32,
    pub(crate) sums: Vec<u64>,
}

/// Requests all slots in some ranges of 16 bits.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) struct SlotRequest {
    pub(crate) ranges: Vec<u32>,
}
/// Ends an initial sync: the receiver was sent all that the sender knew when the two connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub(crate) struct InitialSyncEnd {
    /// Frames that the receiver could not merge completely were sent again up to this number.
    pub(crate) retold: u64,
}

/// A section of a frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Section {
    Slots(SlotBatch),
    InitialSyncEnd(InitialSyncEnd),
    Clock(ClockReading),
    /// Slots of any session, sent because anti-entropy found a difference.
    ThirdPartySlots(SlotBatch),
    Digests(Digests),
    SlotRequest(SlotRequest),
    Rights(RightsReport),
    Region(RegionAnnouncement),
    TransferRequests(TransferRequests),
    Levels(LevelReport),
    /// Slots, third-party slots, rights or transfer requests of a limit with calendar windows.
    Calendar(CalendarWindow, Box<Self>),
}

impl Section {
    /// A section of slots, third-party slots, rights or transfer requests, wrapped if its window has no length.
    pub(crate) fn of_window(window: Window, section: Self) -> Self {
        match CalendarWindow::of(window) {
            Some(calendar) => Self::Calendar(calendar, Box::new(section)),
            None => section,
        }
    }

    /// Heap bytes that it owns.
    pub(crate) fn memory_bytes(&self) -> usize {
        let of_speaker =
            |speaker: &WireSession| speaker.region.capacity() + speaker.node.capacity();
        match self {
            Self::Slots(slots) | Self::ThirdPartySlots(slots) => {
                memory::of_vec(&slots.entries) + slots.of.as_ref().map_or(0, of_speaker)
            }
            Self::Digests(digests) => memory::of_vec(&digests.sums),
            Self::SlotRequest(ask) => memory::of_vec(&ask.ranges),
            Self::Rights(rights) => {
                let rows = rights.entries.iter().map(|entry| memory::of_vec(&entry.given));
                memory::of_vec(&rights.entries) + rows.sum::<usize>()
            }
            Self::TransferRequests(requests) => memory::of_vec(&requests.entries),
            Self::Levels(levels) => memory::of_vec(&levels.entries),
            Self::Calendar(calendar, section) => {
                calendar.memory_bytes() + size_of::<Self>() + section.memory_bytes()
            }
            Self::InitialSyncEnd(_) | Self::Clock(_) | Self::Region(_) => 0,
        }
    }
}

/// A decoded frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Frame {
    pub(crate) header: FrameHeader,
    pub(crate) sections: Vec<Section>,
}

/// Why a frame was rejected. Nothing of it was merged, unless the variant says so.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, thiserror::Error)]
pub enum FrameError {
    /// Larger than [`FRAME_BYTES_MAX`].
    #[error("the frame is larger than 64 KiB")]
    TooLarge,
    /// Empty, cut short, or not as long as its length fields.
    #[error("the frame's bytes are malformed")]
    Malformed,
    /// Another version of the format: upgrade the older node.
    #[error("this node does not support the frame's version: upgrade the older of the two nodes")]
    Version,
    /// The sender is not connected, or this is not the session that is.
    #[error("the frame comes from a session that is not connected")]
    UnknownSender,
    /// Slots of a session, or of a regional limit, that the sender may not report.
    #[error("the frame reports a session or a regional limit that is not of its region")]
    ForeignSlots,
    /// Numbers that no session can have, such as more refunded than used.
    #[error("the frame reports counts that contradict each other")]
    Unsound,
    /// A window further ahead than the next one; or, before this node's clock is reliable, one long over. The rest of
    /// the frame was merged, and the sender is asked to send it again.
    #[error(
        "the frame reports a window further ahead than the next one: compare the nodes' clocks"
    )]
    WindowAhead,
    /// A table is full. What fitted was merged; the rest is left to anti-entropy, which goes on for as long as the
    /// window is kept.
    #[error(
        "no room for the frame's counts: a node holds 4 M keys at most, and receives the rest when windows have ended"
    )]
    Full,
    /// The sender has reported impossible values too often, and its frames are ignored for a while.
    #[error("the sender is quarantined: it reported impossible values several times")]
    Quarantined,
}

impl FrameError {
    /// All of them.
    pub const ALL: [Self; 9] = [
        Self::TooLarge,
        Self::Malformed,
        Self::Version,
        Self::UnknownSender,
        Self::ForeignSlots,
        Self::Unsound,
        Self::WindowAhead,
        Self::Full,
        Self::Quarantined,
    ];

    /// Whether no working node of this version sends such a frame, however late, full or far it is.
    pub(crate) const fn is_impossible(self) -> bool {
        match self {
            Self::TooLarge | Self::Malformed | Self::ForeignSlots | Self::Unsound => true,
            Self::Version
            | Self::UnknownSender
            | Self::WindowAhead
            | Self::Full
            | Self::Quarantined => false,
        }
    }

    /// A short name, for metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::TooLarge => "too_large",
            Self::Malformed => "malformed",
            Self::Version => "version",
            Self::UnknownSender => "unknown_sender",
            Self::ForeignSlots => "speaks_for_another",
            Self::Unsound => "unsound",
            Self::WindowAhead => "label_ahead",
            Self::Full => "full",
            Self::Quarantined => "quarantined",
        }
    }
}

impl From<Malformed> for FrameError {
    fn from(_: Malformed) -> Self {
        Self::Malformed
    }
}

impl Section {
    /// Appends the payload, and returns its kind.
    fn encode(&self, to: &mut Vec<u8>) -> u8 {
        match self {
            Self::Slots(slots) => {
                codec::encode(slots, to);
                KIND_SLOTS
            }
            Self::InitialSyncEnd(end) => {
                codec::encode(end, to);
                KIND_INITIAL_SYNC_END
            }
            Self::Clock(reading) => {
                codec::encode(reading, to);
                KIND_CLOCK
            }
            Self::ThirdPartySlots(slots) => {
                codec::encode(slots, to);
                KIND_THIRD_PARTY_SLOTS
            }
            Self::Digests(digests) => {
                codec::encode(digests, to);
                KIND_DIGESTS
            }
            Self::SlotRequest(ask) => {
                codec::encode(ask, to);
                KIND_SLOT_REQUEST
            }
            Self::Rights(rights) => {
                codec::encode(rights, to);
                KIND_RIGHTS
            }
            Self::Region(reading) => {
                codec::encode(reading, to);
                KIND_REGION
            }
            Self::TransferRequests(requests) => {
                codec::encode(requests, to);
                KIND_TRANSFER_REQUESTS
            }
            Self::Levels(levels) => {
                codec::encode(levels, to);
                KIND_LEVELS
            }
            Self::Calendar(calendar, section) => {
                codec::encode(calendar, to);
                let at = to.len();
                to.push(0);
                to[at] = section.encode(to);
                KIND_CALENDAR
            }
        }
    }
}

impl Section {
    /// Decodes a section; `None` if it is of a later version.
    fn decode(kind: u8, payload: &[u8]) -> Result<Option<Self>, Malformed> {
        Ok(Some(match kind {
            KIND_SLOTS => Self::Slots(codec::decode_all(payload)?),
            KIND_INITIAL_SYNC_END => Self::InitialSyncEnd(codec::decode_all(payload)?),
            KIND_CLOCK => Self::Clock(codec::decode_all(payload)?),
            KIND_THIRD_PARTY_SLOTS => Self::ThirdPartySlots(codec::decode_all(payload)?),
            KIND_DIGESTS => Self::Digests(codec::decode_all(payload)?),
            KIND_SLOT_REQUEST => Self::SlotRequest(codec::decode_all(payload)?),
            KIND_RIGHTS => Self::Rights(codec::decode_all(payload)?),
            KIND_REGION => Self::Region(codec::decode_all(payload)?),
            KIND_TRANSFER_REQUESTS => Self::TransferRequests(codec::decode_all(payload)?),
            KIND_LEVELS => Self::Levels(codec::decode_all(payload)?),
            KIND_CALENDAR => {
                let (calendar, rest) = codec::decode(payload)?;
                let (kind, payload) = rest.split_first().ok_or(Malformed)?;
                let wraps =
                    [KIND_SLOTS, KIND_THIRD_PARTY_SLOTS, KIND_RIGHTS, KIND_TRANSFER_REQUESTS];
                let section =
                    if wraps.contains(kind) { Self::decode(*kind, payload)? } else { None };
                return Ok(section.map(|section| Self::Calendar(calendar, Box::new(section))));
            }
            _ => return Ok(None),
        }))
    }
}

impl Frame {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(64);
        bytes.push(VERSION);
        codec::encode(&self.header, &mut bytes);
        let mut payload = Vec::new();
        for section in &self.sections {
            payload.clear();
            bytes.push(section.encode(&mut payload));
            codec::encode(&(payload.len() as u64), &mut bytes);
            bytes.extend_from_slice(&payload);
        }
        debug_assert!(bytes.len() <= FRAME_BYTES_MAX, "frames are cut by number of entries");
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, FrameError> {
        if bytes.len() > FRAME_BYTES_MAX {
            return Err(FrameError::TooLarge);
        }
        let (version, rest) = bytes.split_first().ok_or(FrameError::Malformed)?;
        if *version != VERSION {
            return Err(FrameError::Version);
        }
        let (header, mut rest) = codec::decode::<FrameHeader>(rest)?;
        let mut sections = Vec::new();
        while let Some((kind, behind_kind)) = rest.split_first() {
            if sections.len() == SECTIONS_MAX {
                return Err(FrameError::Malformed);
            }
            let (length, behind_length) = codec::decode::<u64>(behind_kind)?;
            let length = usize::try_from(length).map_err(|_| FrameError::Malformed)?;
            let (payload, behind) =
                behind_length.split_at_checked(length).ok_or(FrameError::Malformed)?;
            rest = behind;
            sections.extend(Section::decode(*kind, payload)?);
        }
        Ok(Self { header, sections })
    }
}
