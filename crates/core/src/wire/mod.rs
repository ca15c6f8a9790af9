//! The wire format: the frames that nodes exchange. Only this module handles their bytes.
//!
//! ```text
//! frame    = version (1 byte) · header · section*
//! section  = kind (1 byte) · length (varint) · payload
//! ```
//!
//! Readers skip unknown section kinds, so that later versions can add new ones. All lengths are bounded, and decoding
//! arbitrary bytes never panics.

pub(crate) use changes::{ChangeWriter, MAX_CHANGES, WireLimit, read_changes};
pub use codec::MAX_FRAME_BYTES;
pub use frame::FrameError;
pub(crate) use frame::{
    Echo, Frame, FrameHeader, LinkReport, NodeReport, RegionAnnouncement, RestoreReport, Section,
    StoreReport, WireRequest, stamp_of,
};
pub use hello::{Hello, HelloError};

mod changes;
mod codec;
mod frame;
mod hello;
#[cfg(test)]
mod tests;
