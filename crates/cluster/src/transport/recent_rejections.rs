//! Remembers the refusals that `/readyz` reports: another process with this node's name, and another secret.

use std::{net::SocketAddr, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::rejection::{ConnectError, Rejection};

/// How long a refusal counts. While its cause lasts, it is repeated within this time.
const REJECTION_TTL: Duration = Duration::from_secs(5);

/// The last refusal of each reported kind.
#[derive(Default)]
pub(super) struct RecentRejections {
    /// A peer refused this node, since it is connected with another process of its name.
    pub(super) duplicate_name: LastRejection,
    /// One of two nodes refused the other for its secret.
    pub(super) other_secret: LastRejection,
}

/// The peer of the last refusal of one kind, and its time.
#[derive(Default)]
pub(super) struct LastRejection(Mutex<Option<(SocketAddr, Instant)>>);

impl RecentRejections {
    /// Records how an attempt to connect with a peer failed.
    pub(super) fn note(&self, peer: SocketAddr, failure: &ConnectError, now: Instant) {
        let last = match failure {
            ConnectError::RejectedByPeer { reason: Rejection::DuplicateName, .. } => {
                &self.duplicate_name
            }
            ConnectError::RejectedByPeer { reason: Rejection::OtherSecret, .. }
            | ConnectError::Rejected { reason: Rejection::OtherSecret, .. } => &self.other_secret,
            _ => return,
        };
        *last.0.lock() = Some((peer, now));
    }
}

impl LastRejection {
    /// The peer, if the refusal is recent.
    pub(super) fn peer(&self, now: Instant) -> Option<SocketAddr> {
        let (peer, at) = (*self.0.lock())?;
        (now.saturating_duration_since(at) < REJECTION_TTL).then_some(peer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duplicate_name_counts_only_if_a_peer_reports_it_and_only_for_a_while() {
        let rejections = RecentRejections::default();
        let now = Instant::now();
        let peer = SocketAddr::from(([127, 0, 0, 1], 1));
        let rejected = |reason| ConnectError::RejectedByPeer { reason, detail: String::new() };
        rejections.note(peer, &rejected(Rejection::Quarantined), now);
        // This node refused a process with its own name, so the name is its own.
        rejections.note(peer, &ConnectError::rejected(Rejection::DuplicateName, ""), now);
        assert_eq!(rejections.duplicate_name.peer(now), None);
        rejections.note(peer, &rejected(Rejection::DuplicateName), now);
        assert_eq!(rejections.duplicate_name.peer(now), Some(peer));
        assert_eq!(rejections.duplicate_name.peer(now + REJECTION_TTL), None);
    }
}
