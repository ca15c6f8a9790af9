//! This node's certificate, key and trusted CAs, all of which can be rotated at runtime.
//!
//! A handshake uses the credentials that were current when it started. Established connections are revalidated on
//! rotation, when the peer's certificate expires, and once a minute. Removing a CA from `cluster.ca` therefore closes
//! the connections that depended on it.

use std::{
    hash::{BuildHasher as _, RandomState},
    sync::{Arc, LazyLock},
    time::Duration,
};

use quinn::{ClientConfig, Connection, ServerConfig};
use rustls::pki_types::CertificateDer;
use tidegate_core::ids::NodeId;
use tidegate_system::{certs, clock};

use super::{
    TransportError, TransportInner,
    admission::MAX_HANDSHAKES,
    connection::PeerConnection,
    rejection::{ConnectError, Rejection},
    tls::{self, Trust},
    transport_config,
};

/// Maximum time between revalidations, in case the wall clock jumps.
const REVALIDATE_INTERVAL: Duration = Duration::from_secs(60);

/// Randomly keyed per process, so fingerprints reveal nothing about the key.
static FINGERPRINTS: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// The endpoint's server and client configuration, and its peer verifier.
pub(super) struct Credentials {
    pub(super) server: ServerConfig,
    pub(super) client: ClientConfig,
    pub(super) trust: Trust,
    /// Hash of the PEM inputs, used to detect changes without keeping a second copy of the key.
    pub(super) fingerprint: u64,
}

impl Credentials {
    /// Validates the PEM inputs against each other and `identity`, and builds the QUIC configuration.
    pub(super) fn new(
        identity: &NodeId,
        ca_pem: &[u8],
        cert_pem: &[u8],
        key_pem: &[u8],
    ) -> Result<Self, TransportError> {
        let tls = tls::build(identity, ca_pem, cert_pem, key_pem)?;
        let transport = Arc::new(transport_config());
        let mut server = ServerConfig::with_crypto(Arc::new(tls.server));
        // Leave room for a backlog beyond the in-flight handshakes.
        server
            .transport_config(transport.clone())
            .migration(false)
            .max_incoming(2 * MAX_HANDSHAKES);
        let mut client = ClientConfig::new(Arc::new(tls.client));
        client.transport_config(transport);
        let fingerprint = FINGERPRINTS.hash_one((ca_pem, cert_pem, key_pem));
        Ok(Self { server, client, trust: tls.trust, fingerprint })
    }
}

/// Returns the peer's certificate chain, leaf first.
pub(super) fn peer_chain(connection: &Connection) -> Vec<CertificateDer<'static>> {
    let identity = connection.peer_identity();
    let chain = identity.and_then(|identity| identity.downcast().ok());
    chain.map(|chain| *chain).unwrap_or_default()
}

/// Closes the connection once the peer's certificate is no longer trusted.
pub(super) async fn watch(inner: Arc<TransportInner>, link: Arc<PeerConnection>) {
    let chain = peer_chain(&link.connection);
    let mut credentials = inner.credentials.subscribe();
    loop {
        let verdict = credentials.borrow_and_update().trust.verify(&chain, clock::unix_time());
        if let Err(reason) = verdict {
            let detail = format!(
                "the certificate of {} is no longer accepted: {reason}",
                link.incarnation.id
            );
            let rejection = Rejection::ForeignCertificate;
            link.close(rejection.code(), &detail);
            inner.record_failure(link.remote, &ConnectError::rejected(rejection, detail));
            return;
        }
        tokio::select! {
            // The sender lives as long as `inner`.
            _ = credentials.changed() => {}
            () = tokio::time::sleep(next_check(&chain)) => {}
        }
    }
}

/// Returns the time until the earliest expiry in the chain, capped at one minute.
fn next_check(chain: &[CertificateDer<'_>]) -> Duration {
    let now = clock::unix_time();
    let ends = chain.iter().filter_map(|certificate| certs::validity(certificate).ok());
    let ahead = ends.map(|validity| validity.not_after).filter(|end| *end >= now);
    // `not_after` is inclusive, so add a second.
    let end = ahead.min().map(|end| end.saturating_sub(now) + Duration::from_secs(1));
    end.map_or(REVALIDATE_INTERVAL, |end| end.min(REVALIDATE_INTERVAL))
}
