//! Tracks the rejections that `/readyz` reports.

use std::{net::SocketAddr, time::Duration};

use parking_lot::Mutex;
use tidegate_core::ids::{NodeId, RegionName};
use tokio::time::Instant;

use super::rejection::{ConnectError, Rejection};

/// How long a rejection is reported. A persistent problem recurs within this time.
const REJECTION_TTL: Duration = Duration::from_secs(5);

/// The latest rejection of each reported kind.
#[derive(Default)]
pub(super) struct RecentRejections {
    /// A peer rejected this node because another process is using its name.
    pub(super) duplicate_name: LastRejection,
    /// Either side rejected the other because of a secret mismatch.
    pub(super) other_secret: LastRejection,
    /// A node that this one has dialled does not share its CA. Anyone can connect to us, so those attempts do not count.
    pub(super) other_authority: LastRejection,
    /// A node that this one has dialled, and would admit, does not admit this region.
    pub(super) refused_region: LastRejection,
    /// This node does not admit a peer's region.
    pub(super) unlisted_region: LastRejection<RegionName>,
    /// A peer uses a second store of its region.
    pub(super) second_store: LastRejection<NodeId>,
    /// This node does.
    pub(super) own_second_store: LastRejection<NodeId>,
}

/// The subject and time of the latest rejection of one kind.
pub(super) struct LastRejection<T = SocketAddr>(Mutex<Option<(T, Instant)>>);

impl<T> Default for LastRejection<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl RecentRejections {
    /// Records how an attempt to connect with a peer failed.
    pub(super) fn record(&self, peer: SocketAddr, failure: &ConnectError, now: Instant) {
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

    /// Records how dialling a seed or a known node failed.
    pub(super) fn record_dial(&self, peer: SocketAddr, failure: &ConnectError, now: Instant) {
        let last = match failure {
            ConnectError::Rejected { reason: Rejection::ForeignCertificate, .. }
            | ConnectError::RejectedByPeer { reason: Rejection::ForeignCertificate, .. } => {
                &self.other_authority
            }
            ConnectError::RejectedByPeer { reason: Rejection::UnlistedRegion, .. } => {
                &self.refused_region
            }
            _ => return,
        };
        *last.0.lock() = Some((peer, now));
    }
}

impl<T: Clone> LastRejection<T> {
    pub(super) fn set(&self, subject: T) {
        *self.0.lock() = Some((subject, Instant::now()));
    }

    /// Returns the subject if the rejection is recent.
    pub(super) fn peer(&self, now: Instant) -> Option<T> {
        let (peer, at) = self.0.lock().clone()?;
        (now.saturating_duration_since(at) < REJECTION_TTL).then_some(peer)
    }

    /// Returns the subject, however long ago the rejection was.
    pub(super) fn latest(&self) -> Option<T> {
        self.0.lock().clone().map(|(peer, _)| peer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_name_needs_a_recent_peer_rejection() {
        let rejections = RecentRejections::default();
        let now = Instant::now();
        let peer = SocketAddr::from(([127, 0, 0, 1], 1));
        let rejected = |reason| ConnectError::RejectedByPeer { reason, detail: String::new() };
        rejections.record(peer, &rejected(Rejection::Quarantined), now);
        // Rejecting a duplicate ourselves doesn't make us the duplicate.
        rejections.record(peer, &ConnectError::rejected(Rejection::DuplicateName, ""), now);
        assert_eq!(rejections.duplicate_name.peer(now), None);
        rejections.record(peer, &rejected(Rejection::DuplicateName), now);
        assert_eq!(rejections.duplicate_name.peer(now), Some(peer));
        assert_eq!(rejections.duplicate_name.peer(now + REJECTION_TTL), None);
    }
}
