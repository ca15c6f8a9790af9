//! The names of keys in Redis. No other module builds them.
//!
//! All keys of a shard begin with `namespace:{tag}`, so a Redis Cluster or a proxy keeps them on one server.

use std::ops::Range;

use tidegate_core::{
    ids::{Key, LimitId},
    store::{RequestId, STORE_SHARDS, StoreShard},
};

use crate::catalog::CallerSlice;

/// The callers of a [group](LimitId::group) of limits are divided into 2^12 parts. With ten million callers, a part has
/// about 2,400.
const PART_BITS: u32 = 12;
/// How many hashes a group has.
pub(super) const PARTS: u64 = 1 << PART_BITS;

/// Identifies the Redis hash that holds one group's values for a subset of callers. The lowest bits match those callers'
/// shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PartNumber(pub(super) u64);

impl PartNumber {
    /// How many bits a number has.
    pub(super) const BITS: u32 = u32::BITS + PART_BITS;

    /// The hash that has a key's record.
    pub(super) fn of(key: &Key) -> Self {
        let part = StoreShard::of(key.caller, 1 << PART_BITS);
        Self(Self::range(Some(key.limit)).start | u64::from(part.0))
    }

    /// The hashes that have a limit's callers in a slice. They are all in one shard.
    pub(super) fn of_slice(limit: LimitId, slice: CallerSlice) -> Vec<Self> {
        Self::range(Some(limit)).skip(slice.index()).step_by(CallerSlice::COUNT).map(Self).collect()
    }

    /// The numbers of the hashes that have a limit's records, or of all hashes.
    pub(super) fn range(limit: Option<LimitId>) -> Range<u64> {
        let Some(limit) = limit else { return 0..1 << Self::BITS };
        let first = u64::from(limit.group()) << PART_BITS;
        first..first + (1 << PART_BITS)
    }

    pub(super) const fn group(self) -> u32 {
        (self.0 >> PART_BITS) as u32
    }
}

/// The hash tag of each shard.
///
/// Their slots are about evenly spaced, which balances a cluster whose primaries own equal slot ranges. They also
/// balance the example proxies in `config/`.
const HASH_TAGS: [&str; STORE_SHARDS] = [
    "0", "30-part", "4-part", "20-part", "24-part", "22-part", "23-part", "17-part", "13-part",
    "10-part", "14-part", "45-part", "44-part", "42-part", "46-part", "2-part",
];

/// The hash tag of a shard's keys.
///
/// # Panics
///
/// If the shard's index is not below [`STORE_SHARDS`].
pub const fn hash_tag(shard: StoreShard) -> &'static str {
    HASH_TAGS[shard.index()]
}

/// The last `count` hex digits of a number.
pub(super) fn hex_digits(number: u64, count: u32) -> impl Iterator<Item = u8> {
    (0..count).rev().map(move |index| b"0123456789abcdef"[(number >> (4 * index)) as usize & 15])
}

/// Builds the names of one shard's keys.
#[derive(Debug)]
pub(super) struct KeyNames {
    prefix: String,
    /// The marker, which has the shard's epoch. It is the first key of every call, by which proxies route.
    pub(super) marker: String,
    /// The list of the shard's hashes.
    pub(super) parts: String,
    /// The list of its hashes without a TTL, by their expiry.
    pub(super) expiries: String,
    /// The key that shows the time where scripts may not call `TIME`; see `clock.lua`.
    pub(super) clock: String,
    /// The stem of the names of the lists of check IDs.
    pub(super) checks: String,
}

impl KeyNames {
    pub(super) fn new(namespace: &str, shard: StoreShard) -> Self {
        let prefix = format!("{namespace}:{{{}}}", hash_tag(shard));
        let [marker, parts, expiries, clock, checks] =
            ["epoch", "parts", "expiries", "clock", "checks:"].map(|end| prefix.clone() + end);
        Self { prefix, marker, parts, expiries, clock, checks }
    }

    /// The times of the last evictions.
    pub(super) fn evictions(&self) -> Vec<u8> {
        (self.prefix.clone() + "evictions").into_bytes()
    }

    /// A ranking of callers.
    pub(super) fn ranking(&self, name: &str) -> Vec<u8> {
        format!("{}top:{name}:", self.prefix).into_bytes()
    }

    /// The queue of events.
    pub(super) fn events(&self) -> Vec<u8> {
        (self.prefix.clone() + "events").into_bytes()
    }

    /// The addresses of the region's nodes.
    pub(super) fn nodes(&self) -> Vec<u8> {
        (self.prefix.clone() + "nodes").into_bytes()
    }

    /// The hash of run-time overrides.
    pub(super) fn overrides(&self) -> Vec<u8> {
        (self.prefix.clone() + "overrides").into_bytes()
    }

    /// A key that never exists, for trying permissions.
    pub(super) fn absent(&self) -> String {
        self.prefix.clone() + "absent"
    }

    /// A hash of values. Its name ends with its number in 11 hex digits.
    pub(super) fn part(&self, number: PartNumber) -> Vec<u8> {
        self.prefix.bytes().chain(hex_digits(number.0, 11)).collect()
    }

    /// The idempotency record of a request. A retry finds it even if its billing date has changed.
    pub(super) fn request(&self, key: &Key, RequestId([low, high]): &RequestId) -> String {
        format!("{}{:?}once{high:016x}{low:016x}", self.prefix, key.caller.without_anchor())
    }
}

#[cfg(test)]
mod tests {
    use tidegate_core::ids::Caller;

    use super::*;
    use crate::redis::cluster::{SLOTS, slot_of};

    #[test]
    fn shard_keys_share_a_hash_tag() {
        let key = Key { caller: Caller([0x1_8002 << 32, 2]), limit: LimitId::new(3, 4) };
        let names = KeyNames::new("a", StoreShard::ALL);
        let part = PartNumber::of(&key);
        assert_eq!((&*names.marker, &*names.parts), ("a:{0}epoch", "a:{0}parts"));
        assert_eq!((&*names.part(part), part.group()), (&b"a:{0}00000003002"[..], 3));
        assert!(names.request(&key, &RequestId([5, 6])).starts_with("a:{0}"));
    }

    #[test]
    fn shards_balance_across_equal_slot_ranges() {
        for servers in 2..=STORE_SHARDS {
            let mut shards = vec![0_usize; servers];
            for shard in 0..STORE_SHARDS {
                let marker = KeyNames::new("a", StoreShard(shard as u16)).marker;
                shards[usize::from(slot_of(&marker)) * servers / SLOTS] += 1;
            }
            let max = STORE_SHARDS.div_ceil(servers);
            assert!(shards.iter().all(|count| *count <= max), "{shards:?}");
        }
    }
}
