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

/// Buckets of a store that lies on several servers.
///
/// Only checks in the same bucket can share a call, so more buckets make each check more expensive. The price of having
/// few is that a region can use at most 16 primaries. A caller's bucket and engine shard come from the same bits, so
/// healing reads few shards.
pub const STORE_SHARDS: usize = 16;
