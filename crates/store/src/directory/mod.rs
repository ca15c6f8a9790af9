//! The directory of a region: what its store keeps beside the counts, so that operators can list callers.
//!
//! It has **notes** (bytes under a key, such as a caller's name), **rankings** (the callers with the highest scores),
//! a queue of **events**, and the addresses of its **nodes**. No check waits for any of them. [`Directory`](crate::Directory) has the calls.

use std::sync::Arc;

use tidegate_core::{
    ids::{Caller, Key, LimitId},
    store::StoreShard,
    time::{Micros, StoreTime},
};

pub(crate) use memory::MemoryDirectory;

mod memory;

/// The most callers of a ranking.
pub const MAX_RANKED: usize = 512;
/// The most events that wait in a region.
pub const MAX_EVENTS: usize = 100_000;
/// The notes that show which events were raised.
pub(crate) const MARKS: LimitId = LimitId(1);

/// One of the equal parts into which all stores divide their callers. Regions read the same slice to add it up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallerSlice(pub(crate) usize);

impl CallerSlice {
    /// How many there are. With ten million callers, a slice has 156,000.
    pub const COUNT: usize = 64;

    /// The slice with this index, modulo [`COUNT`](Self::COUNT).
    pub const fn new(index: usize) -> Self {
        Self(index % Self::COUNT)
    }

    /// The slice that has a caller.
    pub const fn of(caller: Caller) -> Self {
        Self(StoreShard::of(caller, Self::COUNT).index())
    }

    /// Its index, below [`COUNT`](Self::COUNT).
    pub const fn index(self) -> usize {
        self.0
    }
}

/// Bytes to store under a key. They replace earlier ones, and last as long as those would have at least.
#[derive(Debug, Clone)]
pub struct Annotation {
    /// Its `limit` is a number that no real limit has.
    pub key: Key,
    /// How long it is stored at least.
    pub ttl: Micros,
    /// 1 byte to 64 KiB.
    pub bytes: Arc<[u8]>,
    /// The bytes that must be stored for the write to succeed. Empty if the key must have no note.
    pub replaces: Vec<u8>,
}

/// How scores enter a ranking.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scoring {
    /// Each replaces the caller's score.
    Replace,
    /// Each is added to the caller's score.
    Add,
}

/// An event for the queue.
#[derive(Debug, Clone)]
pub struct NewEvent {
    /// Events with the same ID are queued once.
    pub id: Caller,
    /// How long the ID is remembered.
    pub remember: Micros,
    /// At most 4,096 bytes, which no event with another ID has.
    pub bytes: Vec<u8>,
}

/// An event that a node has leased. It returns to the queue unless it is [finished](crate::Directory::finish_event) in time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeasedEvent {
    pub(crate) until: StoreTime,
    /// The bytes that were queued.
    pub bytes: Vec<u8>,
}
