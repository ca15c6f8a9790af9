//! Memory usage of tables, in bytes.
//!
//! It covers the entries and the spare capacity, but not the allocator's overhead.

use alloc::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    vec::Vec,
};

use crate::ids::Incarnation;

/// Memory usage of a node's tables, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MemoryUsage {
    /// Cached records, hot keys, and usage waiting to be written to the store.
    pub counts: usize,
    /// Peers, outboxes, and changes waiting to be merged into the store.
    pub peers: usize,
    /// Open reservations, and locally cached responses to idempotent requests.
    pub reserved: usize,
}

pub(crate) fn of_vec<T>(vec: &Vec<T>) -> usize {
    vec.capacity() * size_of::<T>()
}

pub(crate) fn of_queue<T>(queue: &VecDeque<T>) -> usize {
    queue.capacity() * size_of::<T>()
}

/// Capacity of a B-tree node. Nodes are two thirds full on average.
const NODE: usize = 11;

const fn of_nodes(len: usize, entry: usize) -> usize {
    match len {
        0 => 0,
        1..NODE => NODE * entry,
        _ => len * entry * 3 / 2,
    }
}

pub(crate) fn of_tree<K, V>(tree: &BTreeMap<K, V>) -> usize {
    of_nodes(tree.len(), size_of::<(K, V)>())
}

pub(crate) fn of_set<T>(set: &BTreeSet<T>) -> usize {
    of_nodes(set.len(), size_of::<T>())
}

/// Returns the size of an incarnation's names, which its clones share.
pub(crate) fn of_names(incarnation: &Incarnation) -> usize {
    of_shared(incarnation.id.region.as_str()) + of_shared(incarnation.id.node.as_str())
}

/// Returns the size of an `Arc<str>` allocation, including the reference counts.
pub(crate) const fn of_shared(text: &str) -> usize {
    2 * size_of::<usize>() + text.len()
}
