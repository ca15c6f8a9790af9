//! The section about global buckets and sliding windows, which is sent beside the sender's slots.

use alloc::vec::Vec;

use bincode::{Decode, Encode};

/// The sender's levels under one limit.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) struct LevelReport {
    pub(crate) limit: u32,
    /// Length of the limit's term in µs.
    pub(crate) window: u64,
    pub(crate) label: u64,
    /// Callers, and their levels.
    pub(crate) entries: Vec<([u8; 16], LevelEntry)>,
}

/// One caller's level.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub(crate) enum LevelEntry {
    /// The sender's copy of the whole bucket.
    Mirror { quantity: u64, burst: u64, used: u64 },
    /// The record of the sender's region, where rights renew. `elapsed` is its mark, in µs since the term began.
    Region { used: u64, balance: i64, elapsed: u64, rest: u64 },
}
