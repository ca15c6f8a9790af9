//! Edits digests in encoded chitchat messages and rejects decompression bombs.
//!
//! Node state arrives in optionally compressed blocks. chitchat bounds the decompressed size of each block but not the
//! total, which can be a thousand times the message size. We measure the total first by decompressing each block into a
//! scratch buffer.

use std::collections::BTreeMap;

use chitchat::{ChitchatId, ChitchatMessage, Deserializable, Serializable as _};

/// Maximum decompressed size of a message. A full cluster with maximum-length names uses under 75% of this.
pub(super) const MAX_UNPACKED: usize = 3 * 1024 * 1024;
/// chitchat's limit on the decompressed size of a block.
const MAX_BLOCK: usize = u16::MAX as usize;
/// Size of a digest entry excluding its ID: a heartbeat and two versions.
const DIGEST_BYTES: usize = 24;

/// Message tags. The first two kinds start with a digest, and the last two end with blocks.
const SYN: u8 = 0;
const SYN_ACK: u8 = 1;
const ACK: u8 = 2;

/// The kinds of blocks.
const END_OF_BLOCKS: u8 = 0;
const PACKED: u8 = 1;
const PLAIN: u8 = 2;

/// Why a message is rejected.
#[derive(Debug, thiserror::Error)]
pub(super) enum GossipMessageError {
    #[error("it unpacks to more than {MAX_UNPACKED} bytes")]
    Large,
    #[error("{0:#}")]
    Unreadable(#[from] anyhow::Error),
}

/// Decodes a message, and returns it with the decompressed size of its blocks.
pub(super) fn read(bytes: &[u8]) -> Result<(ChitchatMessage, usize), GossipMessageError> {
    let unpacked = unpacked(bytes)?;
    Ok((ChitchatMessage::deserialize(&mut &*bytes)?, unpacked))
}

/// Returns the decompressed size of a message's blocks, or an error if it exceeds the limit. Messages without blocks
/// are not validated.
pub(super) fn unpacked(mut bytes: &[u8]) -> Result<usize, GossipMessageError> {
    let rest = &mut bytes;
    // A magic number and a version.
    <[u8; 3]>::deserialize(rest)?;
    match u8::deserialize(rest)? {
        SYN_ACK => {
            for _ in 0..u16::deserialize(rest)? {
                ChitchatId::deserialize(rest)?;
                <[u8; DIGEST_BYTES]>::deserialize(rest)?;
            }
        }
        ACK => {}
        _ => return Ok(0),
    }
    of_blocks(rest)
}

/// The sender's view of one incarnation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct DigestEntry {
    pub(super) heartbeat: u64,
    pub(super) last_gc_version: u64,
    /// The latest version that the sender has.
    pub(super) max_version: u64,
}

/// Copies a message, and lets `edit` change its digest, if it has one.
pub(super) fn edit_digest(
    message: &[u8],
    edit: impl FnOnce(&mut BTreeMap<ChitchatId, DigestEntry>),
) -> anyhow::Result<Vec<u8>> {
    let rest = &mut &*message;
    let header @ [.., SYN | SYN_ACK] = <[u8; 4]>::deserialize(rest)? else {
        return Ok(message.to_vec());
    };
    let mut digest = BTreeMap::new();
    for _ in 0..u16::deserialize(rest)? {
        let id = ChitchatId::deserialize(rest)?;
        let entry = DigestEntry {
            heartbeat: u64::deserialize(rest)?,
            last_gc_version: u64::deserialize(rest)?,
            max_version: u64::deserialize(rest)?,
        };
        digest.insert(id, entry);
    }
    edit(&mut digest);

    let mut copy = header.to_vec();
    u16::try_from(digest.len())?.serialize(&mut copy);
    for (id, DigestEntry { heartbeat, last_gc_version, max_version }) in digest {
        id.serialize(&mut copy);
        [heartbeat, last_gc_version, max_version]
            .iter()
            .for_each(|number| number.serialize(&mut copy));
    }
    copy.extend_from_slice(rest);
    Ok(copy)
}

fn of_blocks(rest: &mut &[u8]) -> Result<usize, GossipMessageError> {
    let mut unpacker = zstd::bulk::Decompressor::new().map_err(anyhow::Error::from)?;
    let mut buffer = vec![0; MAX_BLOCK];
    let mut sum = 0;
    loop {
        let kind = u8::deserialize(rest)?;
        if kind == END_OF_BLOCKS {
            return Ok(sum);
        }
        let length = u16::deserialize(rest)?.into();
        let Some((block, after)) = rest.split_at_checked(length) else {
            return Err(anyhow::anyhow!("a block is cut off").into());
        };
        *rest = after;
        sum += match kind {
            PACKED => unpacker
                .decompress_to_buffer(block, &mut buffer[..])
                .map_err(|error| anyhow::anyhow!("a block cannot be unpacked: {error}"))?,
            PLAIN => length,
            _ => return Err(anyhow::anyhow!("{kind} is not a known kind of block").into()),
        };
        if sum > MAX_UNPACKED {
            return Err(GossipMessageError::Large);
        }
    }
}

/// Reads a message, and compares the result with that of chitchat.
#[cfg(any(test, feature = "fuzzing"))]
pub fn fuzz(bytes: &[u8]) {
    if let Ok(copy) = edit_digest(bytes, |_| {}) {
        assert!(copy.len() <= bytes.len());
    }
    match unpacked(bytes) {
        Ok(unpacked) => {
            assert!(unpacked <= MAX_UNPACKED);
            let _ = read(bytes);
        }
        Err(GossipMessageError::Unreadable(reason)) => {
            let read = ChitchatMessage::deserialize(&mut &*bytes);
            assert!(read.is_err(), "chitchat reads what was refused: {reason}");
        }
        Err(GossipMessageError::Large) => {}
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// An `Ack` of these blocks.
    pub(in super::super) fn ack(blocks: &[(u8, Vec<u8>)]) -> Vec<u8> {
        let mut message = vec![0x53, 0xB0, 0, ACK];
        for (kind, block) in blocks {
            message.push(*kind);
            u16::try_from(block.len()).unwrap().serialize(&mut message);
            message.extend(block);
        }
        message.push(END_OF_BLOCKS);
        message
    }

    /// A compressed block of this many zeros.
    pub(in super::super) fn zeros(many: usize) -> (u8, Vec<u8>) {
        (PACKED, zstd::bulk::compress(&vec![0; many], 0).unwrap())
    }

    /// Encodes the state of an incarnation that has one key.
    fn reported() -> Vec<u8> {
        let mut reported = vec![0];
        ChitchatId::new("eu/eu-0", 1 << 10, ([127, 0, 0, 1], 7946).into()).serialize(&mut reported);
        [0_u64, 0].iter().for_each(|version| version.serialize(&mut reported));
        reported.push(1);
        ["region", "eu"].iter().for_each(|text| text.serialize(&mut reported));
        1_u64.serialize(&mut reported);
        reported.push(0);
        reported
    }

    fn is_large(message: &[u8]) -> bool {
        matches!(read(message), Err(GossipMessageError::Large))
    }

    #[test]
    fn decodes_compressed_and_uncompressed_blocks() {
        let reported = reported();
        let packed = zstd::bulk::compress(&reported, 0).unwrap();
        let (begin, end) = reported.split_at(20);
        let cut = [(PLAIN, begin.to_vec()), (PLAIN, end.to_vec())];
        for blocks in
            [vec![], vec![(PLAIN, reported.clone())], vec![(PACKED, packed)], cut.to_vec()]
        {
            let message = ack(&blocks);
            assert_eq!(
                unpacked(&message).unwrap(),
                if blocks.is_empty() { 0 } else { reported.len() }
            );
            assert!(matches!(read(&message), Ok((ChitchatMessage::Ack { .. }, _))));
        }
        // The same data, preceded by a digest with one incarnation.
        let mut message = vec![0x53, 0xB0, 0, SYN_ACK, 1, 0];
        ChitchatId::new("us/us-0", 1, "[::1]:7946".parse().unwrap()).serialize(&mut message);
        message.extend([0; DIGEST_BYTES]);
        message.extend(&ack(&[(PLAIN, reported.clone())])[4..]);
        assert_eq!(unpacked(&message).unwrap(), reported.len());
        assert!(matches!(read(&message), Ok((ChitchatMessage::SynAck { .. }, _))));
        let message = ChitchatMessage::BadCluster.serialize_to_vec();
        assert!(matches!(read(&message), Ok((ChitchatMessage::BadCluster, 0))));
    }

    #[test]
    fn rejects_decompression_bombs() {
        let full = MAX_UNPACKED / MAX_BLOCK;
        let mut blocks = vec![zeros(MAX_BLOCK); full];
        blocks.push(zeros(MAX_UNPACKED - full * MAX_BLOCK));
        let message = ack(&blocks);
        assert!(message.len() < 2_000, "{}", message.len());
        assert_eq!(unpacked(&message).unwrap(), MAX_UNPACKED);
        blocks.push((PLAIN, vec![0]));
        assert!(is_large(&ack(&blocks)));
        // Concatenated zstd frames within one block must all be counted.
        let piece = zeros(MAX_BLOCK / 4).1;
        assert!(is_large(&ack(&vec![(PACKED, piece.repeat(4)); full + 2])));
        // The size limit is hit before the truncation is detected.
        let message = ack(&vec![zeros(MAX_BLOCK); full + 1]);
        assert!(is_large(&message[..message.len() - 1]));
    }

    #[test]
    fn rejects_the_same_malformed_input_as_chitchat() {
        let reported = reported();
        let packed = zstd::bulk::compress(&reported, 0).unwrap();
        let message = ack(&[(PLAIN, reported), (PACKED, packed), zeros(MAX_BLOCK)]);
        for length in 0..message.len() {
            assert!(
                matches!(unpacked(&message[..length]), Err(GossipMessageError::Unreadable(_))),
                "{length}"
            );
            fuzz(&message[..length]);
        }
        for at in 0..message.len() {
            for bit in 0..8 {
                let mut other = message.clone();
                other[at] ^= 1 << bit;
                fuzz(&other);
            }
        }
        // A block that decompresses to more than chitchat's limit.
        assert!(matches!(
            read(&ack(&[zeros(MAX_BLOCK + 1)])),
            Err(GossipMessageError::Unreadable(_))
        ));
    }
}
