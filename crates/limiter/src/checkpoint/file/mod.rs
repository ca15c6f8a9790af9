//! The format of the checkpoint file: a header, and a body of [entries](Entry) in bincode to which saves are appended.
//!
//! The header has the length and checksum of the body, and is overwritten once an appended save is on disk. Bytes beyond
//! that length are therefore a torn append, and any other difference is damage.

use std::{collections::BTreeMap, hash::Hasher as _, sync::Arc};

use bincode::{Decode, Encode};
use siphasher::sip::SipHasher24;
use tidegate_core::{
    engine::{PendingWrite, WriteId},
    finality::SavedReporter,
    ids::Key,
    time::ClusterTime,
};

use self::version_1::CheckpointV1;
use crate::{callers::HistoryUpdate, codec, hints::Hint};

mod version_1;

const MAGIC: &[u8] = b"tidegate pending usage\n";
const VERSION: u8 = 2;
/// The first line, the version, whether saves may be appended, and the body's length and checksum.
const HEADER_BYTES: u64 = MAGIC.len() as u64 + 1 + 1 + 8 + 8;

/// The pending writes that a node saves for its next start.
#[derive(Debug)]
pub(crate) struct Checkpoint {
    pub(crate) saved_at: ClusterTime,
    /// Its own pending writes, and those that it holds for other regions.
    pub(crate) hints: Vec<Hint>,
    /// The encoded labels of their callers. Those of the same caller must be merged.
    pub(crate) profiles: Vec<(Key, Arc<[u8]>)>,
    pub(crate) reporter: SavedReporter,
}

/// The reason that a checkpoint cannot be read.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CheckpointError {
    #[error("it is damaged")]
    Damaged,
    #[error("it has format version {0}, which needs a newer release of Tidegate")]
    Version(u8),
}

/// A part of a save.
#[derive(Encode, Decode)]
pub(super) enum Entry {
    Hint(Box<Hint>),
    Profile(HistoryUpdate),
    /// Replaces the earlier writes with this ID.
    Writes(WriteId, Vec<PendingWrite>),
    /// Ends a save. The writes belong to `region`.
    End {
        saved_at: ClusterTime,
        region: String,
        reporter: Box<SavedReporter>,
    },
}

/// The length and checksum of a file's entries.
#[derive(Debug, Default)]
pub(super) struct Body {
    length: u64,
    hasher: SipHasher24,
}

impl Body {
    pub(super) fn add(&mut self, bytes: &[u8]) {
        self.length += bytes.len() as u64;
        self.hasher.write(bytes);
    }

    /// Its end in the file.
    pub(super) const fn end(&self) -> u64 {
        HEADER_BYTES + self.length
    }

    pub(super) fn header(&self, may_grow: bool) -> Vec<u8> {
        let may_grow = [u8::from(may_grow)];
        let length = self.length.to_le_bytes();
        let mut hasher = self.hasher;
        hasher.write(&may_grow);
        [MAGIC, &[VERSION], &may_grow, &length, &hasher.finish().to_le_bytes()].concat()
    }
}

impl Checkpoint {
    pub(crate) fn has_usage(&self) -> bool {
        self.hints.iter().any(Hint::has_writes)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, CheckpointError> {
        let parts = bytes.strip_prefix(MAGIC).and_then(<[u8]>::split_first);
        let (&version, rest) = parts.ok_or(CheckpointError::Damaged)?;
        let checkpoint = match version {
            0 => None,
            1 => intact_body_v1(rest).and_then(codec::decode).and_then(CheckpointV1::upgrade),
            VERSION => intact_body(bytes).and_then(Self::replay),
            _ => return Err(CheckpointError::Version(version)),
        };
        checkpoint.ok_or(CheckpointError::Damaged)
    }

    /// The state after the last save in `body`.
    fn replay(mut body: &[u8]) -> Option<Self> {
        let mut hints = Vec::new();
        let mut profiles = Vec::new();
        let mut writes = BTreeMap::new();
        loop {
            match codec::decode_next::<Entry>(&mut body)? {
                Entry::Hint(hint) => hints.push(*hint),
                Entry::Profile(profile) => profiles.push(profile),
                Entry::Writes(id, latest) => {
                    writes.insert(id, latest);
                }
                Entry::End { saved_at, region, reporter } if body.is_empty() => {
                    hints.extend(Hint::pack(&region, saved_at, writes.into_values().flatten()));
                    return Some(Self { saved_at, hints, profiles, reporter: *reporter });
                }
                Entry::End { .. } => {}
            }
        }
    }
}

/// The complete saves in a file, if they match its header.
fn intact_body(file: &[u8]) -> Option<&[u8]> {
    let (header, rest) = file.split_at_checked(HEADER_BYTES as usize)?;
    let (may_grow, fields) = header[MAGIC.len() + 1..].split_first()?;
    let may_grow = *may_grow == 1;
    let length = usize::try_from(u64::from_le_bytes(*fields.first_chunk::<8>()?)).ok()?;
    let (entries, torn) = rest.split_at_checked(length)?;

    let mut body = Body::default();
    body.add(entries);
    let is_intact = body.header(may_grow) == header && (may_grow || torn.is_empty());
    is_intact.then_some(entries)
}

/// In version 1, the version is followed by the body and its checksum.
fn intact_body_v1(rest: &[u8]) -> Option<&[u8]> {
    let (body, checksum) = rest.split_last_chunk::<8>()?;
    (SipHasher24::new().hash(body).to_le_bytes() == *checksum).then_some(body)
}

#[cfg(test)]
mod tests {
    use tidegate_core::finality::{Process, Reporter};

    use super::*;

    fn end_of_save(saved_at: u64) -> Vec<u8> {
        let saved_at = ClusterTime(saved_at);
        let reporter = Reporter::new(Process { node: "eu/eu-0".into(), boot: 1 }, saved_at, true);
        let reporter = Box::new(reporter.checkpoint());
        codec::encode(&Entry::End { saved_at, region: "eu".into(), reporter })
    }

    /// A file with saves at the times 1 and 2.
    fn file(may_grow: bool) -> Vec<u8> {
        let saves = [end_of_save(1), end_of_save(2)];
        let mut body = Body::default();
        for save in &saves {
            body.add(save);
        }
        [body.header(may_grow), saves.concat()].concat()
    }

    fn saved_at(bytes: &[u8]) -> Result<u64, CheckpointError> {
        Checkpoint::decode(bytes).map(|checkpoint| checkpoint.saved_at.0)
    }

    #[test]
    fn rejects_every_changed_or_missing_byte() {
        for bytes in [file(false), file(true)] {
            assert_eq!(saved_at(&bytes), Ok(2));

            for index in 0..bytes.len() {
                let mut changed = bytes.clone();
                changed[index] ^= 1;
                let is_version = index == MAGIC.len();
                let expected =
                    if is_version { CheckpointError::Version(3) } else { CheckpointError::Damaged };
                assert_eq!(saved_at(&changed), Err(expected));
                assert_eq!(saved_at(&bytes[..index]), Err(CheckpointError::Damaged));
            }
        }
    }

    #[test]
    fn ignores_a_torn_append_only_if_the_file_may_grow() {
        let next = end_of_save(3);
        for length in 1..=next.len() {
            let torn = |may_grow| [file(may_grow), next[..length].to_vec()].concat();
            assert_eq!(saved_at(&torn(true)), Ok(2));
            assert_eq!(saved_at(&torn(false)), Err(CheckpointError::Damaged));
        }
    }
}
