//! Remembers the refusals that `/readyz` reports: another process with this node's name, and another secret.

use std::{net::SocketAddr, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::refusal::{ConnectError, Refusal};

/// How long a refusal counts. While its cause lasts, it is repeated within this time.
const BELIEVED: Duration = Duration::from_secs(5);

/// The last refusal of each reported kind.
#[derive(Default)]
pub(super) struct RecentRefusals {
    /// A peer refused this node, since it is connected with another process of its name.
    pub(super) duplicate_name: LastRefusal,
    /// One of two nodes refused the other for its secret.
    pub(super) other_secret: LastRefusal,
}

/// The peer of the last refusal of one kind, and its time.
#[derive(Default)]
pub(super) struct LastRefusal(Mutex<Option<(SocketAddr, Instant)>>);

impl RecentRefusals {
    /// Records how an attempt to connect with a peer failed.
    pub(super) fn note(&self, peer: SocketAddr, failure: &ConnectError, now: Instant) {
        let last = match failure {
            ConnectError::Rejected { reason: Refusal::DuplicateName, .. } => &self.duplicate_name,
            ConnectError::Rejected { reason: Refusal::OtherSecret, .. }
            | ConnectError::Refused { reason: Refusal::OtherSecret, .. } => &self.other_secret,
            _ => return,
        };
        *last.0.lock() = Some((peer, now));
    }
}

impl LastRefusal {
    /// The peer, if the refusal is recent.
    pub(super) fn peer(&self, now: Instant) -> Option<SocketAddr> {
        let (peer, at) = (*self.0.lock())?;
        (now.saturating_duration_since(at) < BELIEVED).then_some(peer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duplicate_name_counts_only_if_a_peer_reports_it_and_only_for_a_while() {
        let (refusals, now) = (RecentRefusals::default(), Instant::now());
        let peer = SocketAddr::from(([127, 0, 0, 1], 1));
        let rejected = |reason| ConnectError::Rejected { reason, detail: String::new() };
        refusals.note(peer, &rejected(Refusal::Quarantined), now);
        // This node refused a process with its own name, so the name is its own.
        refusals.note(peer, &ConnectError::refused(Refusal::DuplicateName, ""), now);
        assert_eq!(refusals.duplicate_name.peer(now), None);
        refusals.note(peer, &rejected(Refusal::DuplicateName), now);
        assert_eq!(refusals.duplicate_name.peer(now), Some(peer));
        assert_eq!(refusals.duplicate_name.peer(now + BELIEVED), None);
    }
}
