//! Distinguishes peers that shut down cleanly from peers that disappeared.

use std::collections::VecDeque;

use quinn::ConnectionError;
use tidegate_core::ids::Incarnation;

use super::{Transport, rejection::CODE_GOODBYE};

/// The close reason for a clean shutdown. The code alone is ambiguous: QUIC also sends it for dropped connections.
pub(super) const GOODBYE: &[u8] = b"goodbye";
const MAX_DEPARTURES: usize = 1024;

/// How the most recent connection to a peer ended.
#[derive(Debug, Clone)]
pub struct Departure {
    /// The peer, which may have reconnected since.
    pub incarnation: Incarnation,
    /// Whether the peer announced that it was shutting down.
    pub is_clean: bool,
}

/// The latest departure of each peer, oldest first.
#[derive(Default)]
pub(super) struct Departures(VecDeque<Departure>);

impl Departures {
    pub(super) fn record(&mut self, incarnation: &Incarnation, reason: &ConnectionError) {
        let is_clean = matches!(
            reason,
            ConnectionError::ApplicationClosed(close)
                if close.error_code == CODE_GOODBYE.into() && close.reason == GOODBYE
        );

        self.0.retain(|earlier| earlier.incarnation.id != incarnation.id);
        if self.0.len() == MAX_DEPARTURES {
            self.0.pop_front();
        }
        self.0.push_back(Departure { incarnation: incarnation.clone(), is_clean });
    }
}

impl Transport {
    /// The last 1,024 peers that disconnected.
    pub fn departures(&self) -> Vec<Departure> {
        self.inner.departures.lock().0.iter().cloned().collect()
    }
}
