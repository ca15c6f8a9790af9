//! Temporarily rejects nodes that the engine has caught reporting impossible values.

use std::{collections::HashMap, time::Duration};

use parking_lot::Mutex;
use tidegate_core::ids::NodeId;
use tokio::time::Instant;

use super::rejection::{ConnectError, Rejection};

/// The quarantined nodes, and until when. Expired entries are removed when the next one is added; the engine bounds
/// their number.
#[derive(Default)]
pub(super) struct QuarantineList(Mutex<HashMap<NodeId, Instant>>);

impl QuarantineList {
    pub(super) fn add(&self, node: &NodeId, time: Duration) {
        let (mut until, now) = (self.0.lock(), Instant::now());
        until.retain(|_, end| *end > now);
        until.insert(node.clone(), now + time);
    }

    /// Returns an error if the node is quarantined.
    pub(super) fn check(&self, node: &NodeId) -> Result<(), ConnectError> {
        let left = self.0.lock().get(node).map(|end| end.saturating_duration_since(Instant::now()));
        match left {
            Some(left) if !left.is_zero() => {
                let detail = format!(
                    "{node} reported impossible values; it is quarantined for another {left:.0?}"
                );
                Err(ConnectError::rejected(Rejection::Quarantined, detail))
            }
            _ => Ok(()),
        }
    }
}
