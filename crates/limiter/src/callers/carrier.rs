//! Stores a history's readings as one more of its profiles, which has no labels, and bytes in place of quotas.
//!
//! Release 0.6 rejects a history in any other layout, and would then fail its exports during an upgrade or after a rollback.
//! It ignores such a profile.

use std::collections::BTreeMap;

use tidegate_core::billing::{Period, Readings};

use super::Profile;
use crate::codec;

/// The bytes in each quota's place, and the size of that place when it is encoded.
const CHUNK_BYTES: usize = 16;
const ENCODED_CHUNK_BYTES: usize = 19;

/// Every other profile has a label.
pub(super) const fn is_carrier(profile: &Profile) -> bool {
    profile.labels.is_empty() && !profile.quotas.is_empty()
}

/// To fit into `max_bytes`, the oldest periods lose their days, and at last their readings.
pub(super) fn pack(readings: &BTreeMap<Period, Readings>, max_bytes: usize) -> Option<Profile> {
    if readings.is_empty() {
        return None;
    }
    let mut bytes = codec::encode(readings);
    let fits = |bytes: &[u8]| bytes.len().div_ceil(CHUNK_BYTES) * ENCODED_CHUNK_BYTES <= max_bytes;
    if !fits(&bytes) {
        let mut fewer: Vec<_> = readings.clone().into_iter().collect();
        fewer.sort_by_key(|(period, _)| period.window_id);
        while !fits(&bytes) {
            if !fewer.iter_mut().any(|(_, readings)| readings.forget_days()) {
                fewer.remove(0);
            }
            bytes = codec::encode(&fewer);
        }
    }

    bytes.resize(bytes.len().next_multiple_of(CHUNK_BYTES), 0);
    let (words, _) = bytes.as_chunks();
    let (pairs, _) = words.as_chunks();
    let quota = |[a, b]: &[[u8; 8]; 2]| (u64::from_le_bytes(*a), Some(u64::from_le_bytes(*b)));
    Some(Profile { quotas: pairs.iter().map(quota).collect(), ..Profile::default() })
}

pub(super) fn unpack(carrier: &Profile) -> Option<BTreeMap<Period, Readings>> {
    let words = carrier.quotas.iter().flat_map(|(a, b)| [*a, b.unwrap_or(0)]);
    codec::decode_next(&mut &words.flat_map(u64::to_le_bytes).collect::<Vec<_>>()[..])
}
