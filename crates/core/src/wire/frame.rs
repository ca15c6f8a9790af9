//! A frame: a header for acknowledgements and round trips, and sections with the data.

use alloc::{string::String, vec::Vec};

use bincode::{Decode, Encode};

use super::{
    changes::WireLimit,
    codec::{self, MAX_FRAME_BYTES},
};
use crate::{
    clock::ClockSnapshot,
    ids::ConfigEpoch,
    region_weights::{ConfigSummary, Regions},
    time::{ClusterTime, Micros, MonoTime},
};

/// The version of this format.
const VERSION: u8 = 5;

/// Sections per frame, so that a frame of empty sections is refused.
const MAX_SECTIONS: usize = 4_096;

const KIND_CHANGES: u8 = 1;
const KIND_ACKNOWLEDGED: u8 = 2;
const KIND_CLOCK: u8 = 3;
const KIND_NODE: u8 = 4;
const KIND_REGION: u8 = 5;
const KIND_TRANSFER_REQUEST: u8 = 6;
const KIND_REGIONS: u8 = 7;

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
    /// Names a frame with changes, for its acknowledgement; 0 without changes.
    pub(crate) number: u64,
    /// When it was sent; see [`stamp_of`].
    pub(crate) sent: u32,
    /// The receiver's own stamp, for its round trip.
    pub(crate) echo: Option<Echo>,
}

/// Requests units for one caller from the receiver's region.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) struct WireRequest {
    pub(crate) caller: [u8; 16],
    pub(crate) limit: WireLimit,
    /// The total that the sender's region requests in the window, units given before included.
    pub(crate) total: u64,
    /// The cost of a recent large request.
    pub(crate) unit: u64,
    /// Whether a request was denied because the allocation was exhausted.
    pub(crate) denied: bool,
}

/// A node's report about itself.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) struct NodeReport {
    /// The newest epoch of its store, of any bucket; 0 before the first.
    pub(crate) epoch: u64,
    /// Whether it stops, and the other regions have all its changes.
    pub(crate) has_left: bool,
    /// Whether it holds back the changes of quiet callers.
    pub(crate) is_busy: bool,
    /// How often it has requested a sweep of the other regions, since its store had refused their changes.
    pub(crate) anti_entropy_requests: u32,
    /// For siblings: the cursor at which the slow sweep goes on.
    pub(crate) slow_cursor: u64,
    /// For siblings: how it stands with each other region.
    pub(crate) links: Vec<LinkReport>,
}

/// How a node stands with another region.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) struct LinkReport {
    pub(crate) region: u32,
    pub(crate) name: String,
    /// The one-way delay of its own link there, in µs; `None` without one.
    pub(crate) delay: Option<u64>,
    /// How often it has dropped changes for that region.
    pub(crate) losses: u32,
    /// Whether the region waits for a fast sweep, or for the rest of one.
    pub(crate) needs_anti_entropy: bool,
}

/// A node's report on weights and recovery. Only nodes with configured regions send it.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) struct RegionAnnouncement {
    /// The sender's configuration of regions.
    pub(crate) configured: ConfigSummary,
    pub(crate) store: StoreReport,
    /// Asks the receiver for its region's `strict` records. IDs grow within the sender's session.
    pub(crate) resync_requested: Option<u64>,
    /// The receiver's newest request whose records have all been acknowledged.
    pub(crate) resync_confirmed: Option<u64>,
}

/// A node's view of its store.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
pub(crate) struct StoreReport {
    /// Whether the node reaches its store and has read every shard in its current epoch, so it knows any stored weights.
    pub(crate) is_ready: bool,
    /// Whether the store denies `strict` checks until a resync ends, so that ordinary anti-entropy should yield.
    pub(crate) awaits_resync: bool,
    /// The newest configuration of regions that every shard has.
    pub(crate) config: Option<ConfigEpoch>,
    /// Until `config` is agreed: no window that starts then or later was used under older weights.
    pub(crate) unused_from: Option<ClusterTime>,
    /// For siblings: the recovering shards that the node has written its cache back into.
    pub(crate) written_back: Vec<WriteBack>,
}

/// A node's completed write-back into one epoch of a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub(crate) struct WriteBack {
    pub(crate) shard: u16,
    pub(crate) epoch: u64,
    /// Whether its cache still had every `strict` write of its own that the shard may have lost.
    pub(crate) is_cache_complete: bool,
}

/// A section of a frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Section {
    /// The bytes of a [`ChangeWriter`](super::ChangeWriter).
    Changes(Vec<u8>),
    /// Numbers of the receiver's frames whose changes have arrived in the sender's store.
    Acknowledged(Vec<u64>),
    Clock(ClockSnapshot),
    Node(NodeReport),
    Region(RegionAnnouncement),
    TransferRequest(WireRequest),
    /// The configuration that a store has, for a peer that reports another one.
    Regions(Regions),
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
    /// Larger than [`MAX_FRAME_BYTES`].
    #[error("the frame is larger than 64 KiB")]
    TooLarge,
    /// Empty, cut short, or not as long as its length fields.
    #[error("the frame's bytes are malformed")]
    Malformed,
    /// Another version of the format: upgrade the older node.
    #[error("this node does not support the frame's version: upgrade the older of the two nodes")]
    Version,
    /// The sender is not connected, or this is not the session that is.
    #[error("the frame comes from a process that is not connected")]
    UnknownSender,
    /// Changes for a third region from a node of another one, or changes for this region from a sibling.
    #[error("the frame has changes that its sender may not send here")]
    Misdirected,
    /// Numbers that no store can have, such as more refunded than used.
    #[error("the frame reports counts that contradict each other")]
    Unsound,
    /// A window further ahead than the next one. The rest of the frame was taken.
    #[error(
        "the frame reports a window further ahead than the next one: compare the nodes' clocks"
    )]
    WindowAhead,
    /// There is no room for another peer or region.
    #[error("no room for the peer: a node has at most 4,096 peers in 32 other regions")]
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
        Self::Misdirected,
        Self::Unsound,
        Self::WindowAhead,
        Self::Full,
        Self::Quarantined,
    ];

    /// Whether no working node of this version sends such a frame, however late, full or far it is.
    pub(crate) const fn is_impossible(self) -> bool {
        matches!(self, Self::TooLarge | Self::Malformed | Self::Misdirected | Self::Unsound)
    }

    /// A short name, for metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::TooLarge => "too_large",
            Self::Malformed => "malformed",
            Self::Version => "version",
            Self::UnknownSender => "unknown_sender",
            Self::Misdirected => "misdirected",
            Self::Unsound => "unsound",
            Self::WindowAhead => "window_ahead",
            Self::Full => "full",
            Self::Quarantined => "quarantined",
        }
    }
}

impl Section {
    /// Appends the payload, and returns its kind.
    fn encode(&self, to: &mut Vec<u8>) -> u8 {
        let (kind, ()) = match self {
            Self::Changes(bytes) => (KIND_CHANGES, to.extend_from_slice(bytes)),
            Self::Acknowledged(numbers) => (KIND_ACKNOWLEDGED, codec::encode(numbers, to)),
            Self::Clock(reading) => (KIND_CLOCK, codec::encode(reading, to)),
            Self::Node(report) => (KIND_NODE, codec::encode(report, to)),
            Self::Region(reading) => (KIND_REGION, codec::encode(reading, to)),
            Self::TransferRequest(request) => (KIND_TRANSFER_REQUEST, codec::encode(request, to)),
            Self::Regions(regions) => (KIND_REGIONS, codec::encode(&regions.to_text(), to)),
        };
        kind
    }

    /// Decodes a section; `None` if it is of a later version.
    fn decode(kind: u8, payload: &[u8]) -> Result<Option<Self>, FrameError> {
        Ok(Some(match kind {
            KIND_CHANGES => Self::Changes(payload.into()),
            KIND_ACKNOWLEDGED => Self::Acknowledged(codec::decode_all(payload)?),
            KIND_CLOCK => Self::Clock(codec::decode_all(payload)?),
            KIND_NODE => Self::Node(codec::decode_all(payload)?),
            KIND_REGION => Self::Region(codec::decode_all(payload)?),
            KIND_TRANSFER_REQUEST => Self::TransferRequest(codec::decode_all(payload)?),
            KIND_REGIONS => {
                let text: String = codec::decode_all(payload)?;
                Self::Regions(Regions::from_text(&text).ok_or(FrameError::Malformed)?)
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
        debug_assert!(bytes.len() <= MAX_FRAME_BYTES, "frames are cut by number of entries");
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, FrameError> {
        if bytes.len() > MAX_FRAME_BYTES {
            return Err(FrameError::TooLarge);
        }
        let (version, rest) = bytes.split_first().ok_or(FrameError::Malformed)?;
        if *version != VERSION {
            return Err(FrameError::Version);
        }
        let (header, mut rest) = codec::decode::<FrameHeader>(rest)?;
        let mut sections = Vec::new();
        while let Some((kind, behind_kind)) = rest.split_first() {
            if sections.len() == MAX_SECTIONS {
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
