//! The wire format: the frames that nodes exchange. Only this module handles their bytes.
//!
//! ```text
//! frame    = version (1 byte) · header · section*
//! section  = kind (1 byte) · length (varint) · payload
//! ```
//!
//! A reader skips sections of a kind it does not know, so that a later version can add some. Every
//! length is limited, and reading arbitrary bytes gives an error at worst.

pub(crate) use calendar::{CalendarWindow, WRAPPING_BYTES_MAX, micros_of, window_of};
pub use codec::FRAME_BYTES_MAX;
pub use frame::FrameError;
pub(crate) use frame::{
    ClockReading, Digests, Echo, Frame, FrameHeader, InitialSyncEnd, RegionAnnouncement,
    RightsEntry, RightsReport, Section, SlotBatch, SlotEntry, SlotRequest, StoreClock,
    TransferRequestEntry, TransferRequests, WireSession, stamp_of,
};
pub use hello::{Hello, HelloError};
pub(crate) use meters::{LevelEntry, LevelReport};

mod calendar;
mod codec;
mod frame;
mod hello;
mod meters;
#[cfg(test)]
mod tests;
