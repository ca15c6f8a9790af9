//! Synthetic node addresses for chitchat.
//!
//! chitchat needs a unique address per node, but nodes in different regions may share a private address. Each node
//! therefore gets an alias derived from its name. No datagram is ever sent to an alias.

use std::{
    collections::HashMap,
    net::{Ipv6Addr, SocketAddr},
    sync::Arc,
};

use parking_lot::Mutex;
use tidegate_core::ids::{CallerHasher, NodeId, Secret};

/// Returns a node's alias. Every node derives the same value.
pub(super) fn alias_of(id: &NodeId) -> SocketAddr {
    let hash = CallerHasher::new(&Secret([0; 16])).part(&id.to_string()).finish();
    SocketAddr::from((Ipv6Addr::from(hash.to_bytes()), 1))
}

/// Maps the aliases that chitchat may send to back to their nodes. Clones share the table.
#[derive(Clone, Default)]
pub(super) struct Aliases(Arc<Mutex<HashMap<SocketAddr, NodeId>>>);

impl Aliases {
    /// Adds a node, and returns its alias.
    pub(super) fn add(&self, id: &NodeId) -> SocketAddr {
        let alias = alias_of(id);
        self.0.lock().insert(alias, id.clone());
        alias
    }

    /// Replaces the table's contents with these nodes.
    pub(super) fn replace<'a>(&self, nodes: impl Iterator<Item = &'a NodeId>) {
        *self.0.lock() = nodes.map(|id| (alias_of(id), id.clone())).collect();
    }

    pub(super) fn node(&self, alias: SocketAddr) -> Option<NodeId> {
        self.0.lock().get(&alias).cloned()
    }
}
