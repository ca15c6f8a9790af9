//! The types shared by Tidegate's policies and its engine: identifiers, amounts, time, and the arithmetic of each
//! rate limiting algorithm.
#![no_std]

extern crate alloc;
#[cfg(test)]
extern crate std;

pub mod algorithm;
pub mod amount;
pub mod ids;
pub mod latency;
pub mod time;

/// The number of shards in a multi-server store.
///
/// Only checks in the same shard can share a call, so more shards make each check more expensive. The trade-off is that
/// a region can use at most 16 primaries. A caller's store shard and engine shard come from the same bits, so healing
/// scans few engine shards.
pub const STORE_SHARDS: usize = 16;
