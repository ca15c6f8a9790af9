//! Reasons for rejecting a peer, with remedies for operators.

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use parking_lot::Mutex;
use quinn::ConnectionError;
use tidegate_system::sanitize::sanitize;
use tokio::time::Instant;

use super::admission::source;

/// Close code for a node that is shutting down.
pub(super) const CODE_GOODBYE: u32 = 0;
/// Close code for a connection that was replaced by another.
pub(super) const CODE_SUPERSEDED: u32 = 1;
/// Close code for a protocol violation by an admitted peer.
pub(super) const CODE_PROTOCOL: u32 = 2;
/// First close code in the range used for rejections.
const CODE_REJECTIONS: u32 = 16;

/// TLS alerts (RFC 8446) that distinguish the rejection reasons.
const ALERT_CERTIFICATE_REQUIRED: u64 = 116;
const ALERT_NO_APPLICATION_PROTOCOL: u64 = 120;

/// The same line is logged about the same peer at most this often.
const LOG_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of (address, reason) pairs tracked. This also caps the log rate when an attacker has many addresses.
const MAX_LOGGED: usize = 64;

/// The reason that a peer was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Rejection {
    /// The peer presented no certificate.
    NoCertificate,
    /// The peer's certificate is from an untrusted CA or outside its validity period.
    ForeignCertificate,
    /// The peer's certificate does not match the identity it claims.
    IdentityMismatch,
    /// The peer uses a different protocol version.
    Version,
    /// Another process is using the peer's name.
    DuplicateName,
    /// The node connected to itself.
    Own,
    /// The handshake timed out.
    Timeout,
    /// There are too many peers or too many handshakes.
    Limit,
    /// The peer is quarantined for repeatedly reporting impossible values.
    Quarantined,
    /// The peer has a different cluster secret or hash key.
    OtherSecret,
    /// The peer's region is not admitted.
    UnlistedRegion,
    /// One of the two nodes uses a second store of its region.
    SecondStore,
}

impl Rejection {
    /// All reasons.
    pub const ALL: [Self; 12] = [
        Self::NoCertificate,
        Self::ForeignCertificate,
        Self::IdentityMismatch,
        Self::Version,
        Self::DuplicateName,
        Self::Own,
        Self::Timeout,
        Self::Limit,
        Self::Quarantined,
        Self::OtherSecret,
        Self::UnlistedRegion,
        Self::SecondStore,
    ];

    /// Returns the metric label value.
    pub fn name(self) -> &'static str {
        match self {
            Self::NoCertificate => "no_certificate",
            Self::ForeignCertificate => "foreign_certificate",
            Self::IdentityMismatch => "identity_mismatch",
            Self::Version => "version",
            Self::DuplicateName => "duplicate_name",
            Self::Own => "self",
            Self::Timeout => "timeout",
            Self::Limit => "limit",
            Self::Quarantined => "quarantined",
            Self::OtherSecret => "other_secret",
            Self::UnlistedRegion => "unlisted_region",
            Self::SecondStore => "second_store",
        }
    }

    /// Returns advice for the operator.
    fn remedy(self) -> &'static str {
        match self {
            Self::NoCertificate => {
                "every node needs a certificate: `tidegate certs region`, then `cluster.cert` and `cluster.key`"
            }
            Self::ForeignCertificate => {
                "give both nodes the same `cluster.secret_file`, and either no `cluster.ca` or the same CA, and \
                 replace expired certificates with `tidegate certs`"
            }
            Self::IdentityMismatch => {
                "a node's `region` and `node` must match its certificate: make one with `tidegate certs region`"
            }
            Self::Version => "run the same release of tidegate on both nodes",
            Self::DuplicateName => {
                "two processes use one name: give each its own `node`, or stop one (a node that \
                 moved is accepted after its previous process has been silent for a second or two)"
            }
            Self::Own => "a node's own address in its `cluster.seeds` is harmless",
            Self::Timeout => {
                "the network loses or delays too many packets, or the peer is not a tidegate node"
            }
            Self::Limit => "it retries automatically",
            Self::Quarantined => {
                "it is accepted again after its quarantine. Find the cause in the log of the node that rejects it, \
                 check which process uses its certificate, and run the same release on both nodes"
            }
            Self::OtherSecret => {
                "give both nodes the same `cluster.secret_file` and `cluster.hash_key_file`, or check `cluster.seeds` if \
                 they belong to different installations"
            }
            Self::UnlistedRegion => {
                "if both belong to one cluster, list the region in `cluster.regions`, or add it with `tidegate cluster \
                 regions --add`"
            }
            Self::SecondStore => {
                "unless this is a test of a backup, give the region's nodes the same `store.url` and `store.namespace`"
            }
        }
    }

    /// The application code that reports it to the peer.
    pub(super) fn code(self) -> u32 {
        CODE_REJECTIONS + self as u32
    }

    fn from_code(code: u64) -> Option<Self> {
        Self::ALL.into_iter().find(|rejection| u64::from(rejection.code()) == code)
    }
}

/// Why an attempt to connect failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectError {
    /// This node rejected the peer.
    #[error("{detail}")]
    Rejected { reason: Rejection, detail: String },
    /// The peer rejected this node.
    #[error("the peer rejected this node: {detail}")]
    RejectedByPeer { reason: Rejection, detail: String },
    /// There is a good connection to that node already.
    #[error("connected already")]
    Duplicate,
    /// The path to the peer is broken, or it went away.
    #[error("unreachable: {0}")]
    Unreachable(String),
}

impl ConnectError {
    pub(super) fn rejected(reason: Rejection, detail: impl Into<String>) -> Self {
        Self::Rejected { reason, detail: detail.into() }
    }

    /// Whether the failure needs operator action, which makes a fast retry pointless.
    pub(super) fn needs_operator(&self) -> bool {
        let (Self::Rejected { reason, .. } | Self::RejectedByPeer { reason, .. }) = self else {
            return false;
        };
        !matches!(reason, Rejection::Timeout | Rejection::Limit)
    }
}

impl From<ConnectionError> for ConnectError {
    fn from(error: ConnectionError) -> Self {
        let message = sanitize(&error.to_string());
        match &error {
            // Detected here: the peer's half of the TLS handshake was not acceptable.
            ConnectionError::TransportError(e) => match alert(u64::from(e.code)) {
                Some(ALERT_CERTIFICATE_REQUIRED) => {
                    Self::rejected(Rejection::NoCertificate, "it presented no certificate")
                }
                Some(ALERT_NO_APPLICATION_PROTOCOL) => {
                    Self::rejected(Rejection::Version, "it speaks another protocol")
                }
                Some(_) => Self::rejected(Rejection::ForeignCertificate, sanitize(&e.reason)),
                None => Self::Unreachable(message),
            },
            // Detected by the peer.
            ConnectionError::ConnectionClosed(e) => match alert(u64::from(e.error_code)) {
                Some(ALERT_CERTIFICATE_REQUIRED) => {
                    Self::RejectedByPeer { reason: Rejection::NoCertificate, detail: message }
                }
                Some(ALERT_NO_APPLICATION_PROTOCOL) => {
                    Self::RejectedByPeer { reason: Rejection::Version, detail: message }
                }
                Some(_) => {
                    Self::RejectedByPeer { reason: Rejection::ForeignCertificate, detail: message }
                }
                None => Self::Unreachable(message),
            },
            ConnectionError::ApplicationClosed(e) => {
                match Rejection::from_code(e.error_code.into_inner()) {
                    Some(reason) => Self::RejectedByPeer {
                        reason,
                        detail: sanitize(&String::from_utf8_lossy(&e.reason)),
                    },
                    None => Self::Unreachable(message),
                }
            }
            ConnectionError::VersionMismatch => {
                Self::rejected(Rejection::Version, "it speaks another version of QUIC")
            }
            _ => Self::Unreachable(error.to_string()),
        }
    }
}

/// The TLS alert in a QUIC transport error code.
fn alert(code: u64) -> Option<u64> {
    (0x100..0x200).contains(&code).then_some(code & 0xff)
}

/// Rate-limits failure logs so that a retrying peer cannot flood them.
#[derive(Default)]
pub(super) struct FailureLog {
    last: Mutex<HashMap<(IpAddr, Rejection), Instant>>,
}

impl FailureLog {
    pub(super) fn log(&self, peer: SocketAddr, failure: &ConnectError) {
        let (ConnectError::Rejected { reason, .. } | ConnectError::RejectedByPeer { reason, .. }) =
            failure
        else {
            return tracing::debug!(%peer, "no connection: {failure}");
        };
        let remedy = reason.remedy();
        match (failure, reason) {
            _ if !self.is_due(peer, *reason) => {}
            (_, Rejection::Own) => tracing::info!(%peer, "this is our own address; {remedy}"),
            (ConnectError::Rejected { .. }, _) => {
                tracing::warn!(%peer, reason = reason.name(), "rejected a peer: {failure}; {remedy}");
            }
            _ => tracing::warn!(%peer, "{failure}; {remedy}"),
        }
    }

    fn is_due(&self, peer: SocketAddr, reason: Rejection) -> bool {
        // An attacker can vary the port, and the address within an IPv6 prefix.
        let peer = source(peer.ip());
        let (mut last, now) = (self.last.lock(), Instant::now());
        if last.len() >= MAX_LOGGED {
            last.retain(|_, at| now.duration_since(*at) < LOG_INTERVAL);
        }
        // Many addresses must not make the memory grow, nor flood the log.
        if last.len() >= MAX_LOGGED {
            return false;
        }
        let due =
            last.get(&(peer, reason)).is_none_or(|at| now.duration_since(*at) >= LOG_INTERVAL);
        if due {
            last.insert((peer, reason), now);
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_and_names_are_distinct() {
        for rejection in Rejection::ALL {
            assert_eq!(Rejection::from_code(u64::from(rejection.code())), Some(rejection));
            assert_eq!(Rejection::ALL.iter().filter(|r| r.name() == rejection.name()).count(), 1);
        }
        for code in [CODE_GOODBYE, CODE_SUPERSEDED, CODE_PROTOCOL] {
            assert_eq!(Rejection::from_code(u64::from(code)), None);
        }
    }

    #[test]
    fn failure_log_is_rate_limited_and_bounded() {
        let log = FailureLog::default();
        let peer = |n: u32| SocketAddr::from((n.to_be_bytes(), 1));
        assert!(log.is_due(peer(1), Rejection::Version));
        assert!(!log.is_due(peer(1), Rejection::Version));
        assert!(log.is_due(peer(1), Rejection::Limit));
        let message = (2..10_000).filter(|n| log.is_due(peer(*n), Rejection::Timeout)).count();
        assert_eq!(message, MAX_LOGGED - 2);
    }

    #[test]
    fn failure_log_ignores_source_port() {
        let log = FailureLog::default();
        let peers = (1..1_000).map(|port| SocketAddr::from(([192, 0, 2, 1], port)));
        let lines = peers.filter(|peer| log.is_due(*peer, Rejection::NoCertificate)).count();
        assert_eq!(lines, 1);
    }
}
