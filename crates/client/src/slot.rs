//! The slots of `concurrency` limits that an allowed check occupies.

use std::{fmt, sync::Arc};

use tokio::task::JoinHandle;

use crate::{
    nodes::{Node, Nodes},
    sync::{Mutex, lock},
};

/// The slots of one check.
pub(crate) struct Slot {
    nodes: Arc<Nodes>,
    node: Arc<Node>,
    /// `None` after the release.
    token: Mutex<Option<String>>,
}

/// Releases a slot when it is dropped.
#[derive(Debug, Default)]
pub(crate) struct SlotGuard(pub(crate) Option<Arc<Slot>>);

impl Slot {
    pub(crate) fn new(nodes: &Arc<Nodes>, node: &Arc<Node>, token: String) -> Arc<Self> {
        let token = Mutex::new(Some(token));
        Arc::new(Self { nodes: Arc::clone(nodes), node: Arc::clone(node), token })
    }

    /// Starts the release in the background, unless it has been started before.
    pub(crate) fn release(&self) -> Option<JoinHandle<()>> {
        let token = lock(&self.token).take()?;
        self.nodes.release(&self.node, &token)
    }
}

impl fmt::Debug for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Slot").field("node", &self.node.name).finish_non_exhaustive()
    }
}

impl SlotGuard {
    /// Leaves the release to the owner of the decision.
    pub(crate) fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for SlotGuard {
    fn drop(&mut self) {
        if let Some(slot) = &self.0 {
            slot.release();
        }
    }
}
