//! Message encoding: bincode 2 with a size limit.
//!
//! bincode is no longer maintained. To replace it, change this file and the version byte.

use alloc::vec::Vec;

use bincode::{
    Decode, Encode,
    config::{Configuration, Limit, LittleEndian, Varint},
    enc::write::Writer,
    error::EncodeError,
};

use super::FrameError;

/// Maximum frame size in bytes.
pub const MAX_FRAME_BYTES: usize = 65_536;

/// Little-endian varints, with decoder allocations capped at the frame size.
const CONFIG: Configuration<LittleEndian, Varint, Limit<MAX_FRAME_BYTES>> =
    bincode::config::standard().with_limit::<MAX_FRAME_BYTES>();

/// Appends `value`.
pub(super) fn encode<T: Encode>(value: &T, to: &mut Vec<u8>) {
    struct Appender<'a>(&'a mut Vec<u8>);
    impl Writer for Appender<'_> {
        fn write(&mut self, bytes: &[u8]) -> Result<(), EncodeError> {
            self.0.extend_from_slice(bytes);
            Ok(())
        }
    }
    // Our own types hold only what bincode can write; writing to a vector cannot fail.
    bincode::encode_into_writer(value, Appender(to), CONFIG).expect("plain data can be encoded");
}

/// Decodes one value, and returns it with the remaining bytes.
pub(super) fn decode<T: Decode<()>>(from: &[u8]) -> Result<(T, &[u8]), FrameError> {
    let (value, used) =
        bincode::decode_from_slice(from, CONFIG).map_err(|_| FrameError::Malformed)?;
    Ok((value, from.get(used..).ok_or(FrameError::Malformed)?))
}

/// Reads one value that fills `from` exactly.
pub(super) fn decode_all<T: Decode<()>>(from: &[u8]) -> Result<T, FrameError> {
    match decode(from)? {
        (value, []) => Ok(value),
        _ => Err(FrameError::Malformed),
    }
}
