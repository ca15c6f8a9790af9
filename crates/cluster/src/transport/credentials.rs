//! The certificate and key of this node, and its trusted authorities. All can be replaced while connections stand.
//!
//! A handshake uses the credentials in force when it begins. A connection that stands is checked again when they are
//! replaced, when its peer's certificate expires, and once a minute. The check applies the rules of a new handshake. So
//! removing an authority from `cluster.ca` ends the connections that only it vouched for.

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
    admission::MAX_MEETINGS,
    connection::PeerConnection,
    rejection::{ConnectError, Rejection},
    tls::{self, Trust},
    transport_config,
};

/// The longest time between two checks of a connection: the wall clock may have been set.
const REVALIDATE_INTERVAL: Duration = Duration::from_secs(60);

/// Keyed anew in every process, so that a hash reveals nothing to others.
static FINGERPRINTS: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// Both halves of an endpoint, and the rules by which it checks peers.
pub(super) struct Credentials {
    pub(super) server: ServerConfig,
    pub(super) client: ClientConfig,
    pub(super) trust: Trust,
    /// A hash of the texts, which detects unchanged ones without a second copy of the key.
    pub(super) fingerprint: u64,
}

impl Credentials {
    /// Checks the three texts (PEM) against each other and against `identity`, and builds both halves.
    pub(super) fn new(
        identity: &NodeId,
        ca_pem: &[u8],
        cert_pem: &[u8],
        key_pem: &[u8],
    ) -> Result<Self, TransportError> {
        let tls = tls::build(identity, ca_pem, cert_pem, key_pem)?;
        let transport = Arc::new(transport_config());
        let mut server = ServerConfig::with_crypto(Arc::new(tls.server));
        // Beyond the handshakes under way, a few more may wait.
        server.transport_config(transport.clone()).migration(false).max_incoming(2 * MAX_MEETINGS);
        let mut client = ClientConfig::new(Arc::new(tls.client));
        client.transport_config(transport);
        let fingerprint = FINGERPRINTS.hash_one((ca_pem, cert_pem, key_pem));
        Ok(Self { server, client, trust: tls.trust, fingerprint })
    }
}

/// The certificates that the peer presented in its handshake, its own first.
pub(super) fn shown(connection: &Connection) -> Vec<CertificateDer<'static>> {
    let identity = connection.peer_identity();
    let chain = identity.and_then(|identity| identity.downcast().ok());
    chain.map(|chain| *chain).unwrap_or_default()
}

/// Closes a connection as soon as its peer's certificates would not be accepted any more.
pub(super) async fn watch(inner: Arc<TransportInner>, link: Arc<PeerConnection>) {
    let chain = shown(&link.connection);
    let mut credentials = inner.credentials.subscribe();
    loop {
        let verdict = credentials.borrow_and_update().trust.judge(&chain, clock::unix_time());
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
            () = tokio::time::sleep(next_look(&chain)) => {}
        }
    }
}

/// The time until the first of the certificates expires, or a minute.
fn next_look(chain: &[CertificateDer<'_>]) -> Duration {
    let now = clock::unix_time();
    let ends = chain.iter().filter_map(|certificate| certs::validity(certificate).ok());
    let ahead = ends.map(|validity| validity.not_after).filter(|end| *end >= now);
    // The last second still counts, hence one more.
    let end = ahead.min().map(|end| end.saturating_sub(now) + Duration::from_secs(1));
    end.map_or(REVALIDATE_INTERVAL, |end| end.min(REVALIDATE_INTERVAL))
}
