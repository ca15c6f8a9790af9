//! Mutual TLS: which peers are accepted, and how this node authenticates.

use std::{sync::Arc, time::Duration};

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::{
    RootCertStore,
    client::Resumption,
    pki_types::{CertificateDer, PrivateKeyDer, UnixTime, pem::PemObject},
    server::{NoServerSessionStorage, WebPkiClientVerifier, danger::ClientCertVerifier},
};
use tidegate_core::ids::NodeId;
use tidegate_system::{
    certs::{self, Subject, Validity, certificates},
    clock,
};

/// The application protocol that both sides must speak.
const ALPN: &[u8] = b"tidegate/1";

/// Why the transport cannot start.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    /// The CA certificate is invalid.
    #[error("`cluster.ca` holds no usable CA certificate: {0}")]
    Ca(String),
    /// Our certificate is not usable.
    #[error("`cluster.cert` holds no usable certificate: {0}")]
    Cert(String),
    /// Our private key is not usable.
    #[error("`cluster.key` holds no usable private key: {0}")]
    Key(String),
    /// The certificate does not match the key.
    #[error(
        "`cluster.key` is not the key of the certificate in `cluster.cert`: use `node.pem` and `node.key` from the same `tidegate certs` command"
    )]
    KeyMismatch,
    /// Our certificate is not signed by the CA or is outside its validity period.
    #[error(
        "the certificate in `cluster.cert` is not valid under the CA in `cluster.ca` ({0}): make one with \
         `tidegate certs region --ca D`"
    )]
    NotSigned(rustls::Error),
    /// Our certificate is for another node or region.
    #[error("the certificate in `cluster.cert` was issued for {certificate}, but the configuration says `region = \"{}\"`, `node = \"{}\"`", configured.region, configured.node)]
    WrongNode {
        /// The certificate's subject.
        certificate: Subject,
        /// The node in the configuration.
        configured: NodeId,
    },
    /// The socket is not usable.
    #[error("the UDP socket of `cluster.listen` is not usable: {0}")]
    Socket(#[from] std::io::Error),
    /// The TLS library cannot do what we need.
    #[error("TLS is not usable: {0}")]
    Tls(String),
}

/// An endpoint's server and client TLS configuration, and a verifier for revalidating peers.
pub(super) struct EndpointTls {
    pub(super) server: QuicServerConfig,
    pub(super) client: QuicClientConfig,
    pub(super) trust: Trust,
}

/// The trusted CAs and this node's certificate validity.
pub(super) struct Trust {
    verifier: Arc<dyn ClientCertVerifier>,
    /// When this node's own certificate is valid.
    pub(super) own: Validity,
}

impl Trust {
    /// Verifies a certificate chain (leaf first) at Unix time `now`.
    pub(super) fn verify(
        &self,
        chain: &[CertificateDer<'_>],
        now: Duration,
    ) -> Result<(), rustls::Error> {
        let (certificate, intermediates) =
            chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        let now = UnixTime::since_unix_epoch(now);
        self.verifier.verify_client_cert(certificate, intermediates, now).map(drop)
    }
}

/// Validates the PEM files against each other and `configured`, and builds the TLS configuration.
pub(super) fn build(
    configured: &NodeId,
    ca_pem: &[u8],
    cert_pem: &[u8],
    key_pem: &[u8],
) -> Result<EndpointTls, TransportError> {
    let mut roots = RootCertStore::empty();
    for ca in certificates(ca_pem).map_err(|e| TransportError::Ca(e.to_string()))? {
        roots.add(ca).map_err(|e| TransportError::Ca(e.to_string()))?;
    }
    let roots = Arc::new(roots);
    let chain = certificates(cert_pem).map_err(|e| TransportError::Cert(e.to_string()))?;
    let key =
        PrivateKeyDer::from_pem_slice(key_pem).map_err(|e| TransportError::Key(e.to_string()))?;

    let certificate =
        certs::identity(&chain[0]).map_err(|e| TransportError::Cert(e.to_string()))?;
    if !certificate.covers(configured) {
        return Err(TransportError::WrongNode { certificate, configured: configured.clone() });
    }

    let provider = certs::crypto_provider();
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
        .build()
        .map_err(|e| TransportError::Ca(e.to_string()))?;
    let own = certs::validity(&chain[0]).map_err(|e| TransportError::Cert(e.to_string()))?;
    let trust = Trust { verifier: verifier.clone(), own };
    trust.verify(&chain, clock::unix_time()).map_err(TransportError::NotSigned)?;

    let mut server = rustls::ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(tls)?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain.clone(), key.clone_key())
        .map_err(pair)?;
    let mut client = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(tls)?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)
        .map_err(pair)?;

    // Every connection uses a full handshake: peers connect rarely and stay connected, so resumption would gain
    // nothing.
    server.send_tls13_tickets = 0;
    server.session_storage = Arc::new(NoServerSessionStorage {});
    client.resumption = Resumption::disabled();
    server.alpn_protocols = vec![ALPN.to_vec()];
    client.alpn_protocols = vec![ALPN.to_vec()];
    Ok(EndpointTls {
        server: server.try_into().map_err(tls)?,
        client: client.try_into().map_err(tls)?,
        trust,
    })
}

fn tls(error: impl std::fmt::Display) -> TransportError {
    TransportError::Tls(error.to_string())
}

fn pair(error: rustls::Error) -> TransportError {
    match error {
        rustls::Error::InconsistentKeys(_) => TransportError::KeyMismatch,
        other => TransportError::Key(other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use tidegate_system::certs::CertificateAuthority;

    use super::*;

    fn message(id: &NodeId, ca: &str, cert: &str, key: &str) -> String {
        match build(id, ca.as_bytes(), cert.as_bytes(), key.as_bytes()) {
            Ok(_) => "good".into(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn errors_name_the_invalid_file() {
        let ours = CertificateAuthority::generate().unwrap();
        let theirs = CertificateAuthority::generate().unwrap();
        let id = NodeId::new("eu", "eu-0").unwrap();
        let other = NodeId::new("us", "us-0").unwrap();
        let (a, b) = (ours.sign(&id).unwrap(), ours.sign(&id).unwrap());
        let foreign = theirs.sign(&id).unwrap();
        let ca = ours.cert_pem();

        assert_eq!(message(&id, ca, &a.cert_pem, &a.key_pem), "good");
        for (text, expected) in [
            (message(&id, "", &a.cert_pem, &a.key_pem), "`cluster.ca` holds no usable"),
            (message(&id, ca, "x", &a.key_pem), "`cluster.cert` holds no usable"),
            (message(&id, ca, &a.cert_pem, "x"), "`cluster.key` holds no usable"),
            (message(&id, ca, &a.cert_pem, &b.key_pem), "is not the key of the certificate"),
            (message(&id, ca, &foreign.cert_pem, &foreign.key_pem), "is not valid under"),
            (message(&other, ca, &a.cert_pem, &a.key_pem), "was issued for eu/eu-0"),
        ] {
            assert!(text.contains(expected), "{text:?} should say {expected:?}");
        }
    }
}
