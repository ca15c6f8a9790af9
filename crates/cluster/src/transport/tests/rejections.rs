//! Tests for rejected peers and malformed input.

use std::net::Ipv4Addr;

use quinn::{
    ClientConfig, Connection, ConnectionError, Endpoint, RecvStream, SendStream,
    crypto::rustls::QuicClientConfig,
};
use rand::{Rng, RngExt};
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, pem::PemObject},
};
use tidegate_core::Hello;
use tidegate_system::certs::SERVER_NAME;

use super::*;
use crate::transport::{credentials::Credentials, hello, rejection::Rejection, tls};

/// A QUIC client without our transport around it, which can misbehave.
pub(super) struct RawQuicClient {
    endpoint: Endpoint,
}

impl RawQuicClient {
    fn new(crypto: QuicClientConfig) -> Self {
        let mut endpoint =
            Endpoint::client(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 0)).unwrap();
        endpoint.set_default_client_config(ClientConfig::new(Arc::new(crypto)));
        Self { endpoint }
    }

    /// Uses a node certificate.
    pub(super) fn with_certificate(ca: &CertificateAuthority, region: &str) -> Self {
        let config = config(ca, region, 1);
        let built = tls::build(&id(region), &config.ca_pem, &config.cert_pem, &config.key_pem);
        Self::new(built.unwrap().client)
    }

    fn without_certificate(ca: &CertificateAuthority) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(ca.cert_pem().as_bytes()).unwrap()).unwrap();
        let provider = tidegate_system::certs::crypto_provider();
        let mut crypto = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        crypto.alpn_protocols = vec![b"tidegate/1".to_vec()];
        Self::new(crypto.try_into().unwrap())
    }

    async fn connect(&self, to: &TransportNode) -> Connection {
        self.endpoint.connect(to.address(), SERVER_NAME).unwrap().await.unwrap()
    }

    /// Connects and is admitted.
    pub(super) async fn introduced(
        &self,
        to: &TransportNode,
        region: &str,
    ) -> (Connection, (SendStream, RecvStream)) {
        let connection = self.connect(to).await;
        let (mut send, mut recv) = connection.open_bi().await.unwrap();
        hello::write_hello(&mut send, &hello_of(region, 1)).await.unwrap();
        hello::read_hello(&mut recv).await.unwrap();
        hello::write(&mut send, &[hello::CONFIRM]).await.unwrap();
        hello::read_step(&mut recv, hello::ACCEPTED).await.unwrap();
        (connection, (send, recv))
    }

    /// Connects and sends `hello`; returns how the connection ended.
    async fn introduce(&self, to: &TransportNode, hello: &[u8]) -> ConnectionError {
        let connection = self.connect(to).await;
        let (mut send, _recv) = connection.open_bi().await.unwrap();
        let _ = send.write_all(hello).await;
        closed(&connection).await
    }
}

async fn closed(connection: &Connection) -> ConnectionError {
    tokio::time::timeout(TIMEOUT, connection.closed()).await.expect("closed in time")
}

fn hello_of(region: &str, boot: u64) -> Hello {
    let incarnation = Incarnation { id: id(region), boot: Boot(boot) };
    Hello::new(incarnation, "127.0.0.1:1".parse().unwrap(), &SECRET, &SECRET)
}

fn assert_rejected(end: &ConnectionError, reason: Rejection) {
    let ConnectionError::ApplicationClosed(close) = end else { panic!("{end:?}") };
    assert_eq!(close.error_code.into_inner(), u64::from(reason.code()), "{end}");
}

#[tokio::test]
async fn rejects_client_without_certificate() {
    let ca = CertificateAuthority::generate().unwrap();
    let mut eu = TransportNode::start(config(&ca, "eu", 1));
    // It sees a good handshake at first, and is closed afterwards.
    let end = RawQuicClient::without_certificate(&ca).introduce(&eu, &[]).await;
    assert!(matches!(end, ConnectionError::ConnectionClosed(_)), "{end:?}");
    assert_eq!(eu.rejected("no_certificate"), 1);
    assert!(eu.events.try_recv().is_err());
}

#[tokio::test]
async fn rejects_certificate_from_another_ca() {
    let (ours, theirs) =
        (CertificateAuthority::generate().unwrap(), CertificateAuthority::generate().unwrap());
    let mut eu = TransportNode::start(config(&ours, "eu", 1));
    let us = TransportNode::start(config(&theirs, "us", 1));
    us.keep(&[&eu]);
    let rejected = async {
        while us.rejected("foreign_certificate") == 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, rejected).await.unwrap();

    // A client that trusts our CA but has a certificate from another.
    let foreign = config(&theirs, "us", 1);
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ours.cert_pem().as_bytes()).unwrap()).unwrap();
    let provider = tidegate_system::certs::crypto_provider();
    let mut crypto = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(
            vec![CertificateDer::from_pem_slice(&foreign.cert_pem).unwrap()],
            rustls::pki_types::PrivateKeyDer::from_pem_slice(&foreign.key_pem).unwrap(),
        )
        .unwrap();
    crypto.alpn_protocols = vec![b"tidegate/1".to_vec()];
    let raw = RawQuicClient::new(crypto.try_into().unwrap());
    let end = raw.introduce(&eu, &hello::packed(&hello_of("us", 1))).await;
    assert!(matches!(end, ConnectionError::ConnectionClosed(_)), "{end:?}");
    assert_eq!(eu.rejected("foreign_certificate"), 1);
    assert!(eu.events.try_recv().is_err());
}

#[tokio::test]
async fn rejects_secret_mismatch_in_both_directions() {
    let ca = CertificateAuthority::generate().unwrap();
    for (region, is_dialled) in [("staging", true), ("staging", false), ("eu", true)] {
        let mut eu = TransportNode::start(config(&ca, "eu", 1));
        let mut settings = config(&ca, region, 2);
        // Either difference is enough.
        *(if is_dialled { &mut settings.secrets[0] } else { &mut settings.hash_key }) =
            Secret([2; 16]);
        let mut outsider = TransportNode::start(settings);
        let (dialler, acceptor) = if is_dialled { (&eu, &outsider) } else { (&outsider, &eu) };
        dialler.keep(&[acceptor]);
        let rejected = async {
            while [dialler, acceptor].iter().any(|node| node.transport.other_secret_at().is_none())
            {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TIMEOUT, rejected).await.unwrap();
        assert_ne!(acceptor.rejected("other_secret"), 0);
        assert_eq!(eu.transport.rejected_as_duplicate(), None);
        assert!(eu.events.try_recv().is_err() && outsider.events.try_recv().is_err());
    }
}

#[tokio::test]
async fn rejects_name_not_in_certificate() {
    let ca = CertificateAuthority::generate().unwrap();
    let mut eu = TransportNode::start(config(&ca, "eu", 1));
    let raw = RawQuicClient::with_certificate(&ca, "ap");
    for claimed in ["us", "eu"] {
        let end = raw.introduce(&eu, &hello::packed(&hello_of(claimed, 1))).await;
        assert_rejected(&end, Rejection::IdentityMismatch);
    }
    assert_eq!(eu.rejected("identity_mismatch"), 2);
    assert!(eu.events.try_recv().is_err());
}

#[tokio::test]
async fn rejects_our_own_name() {
    let ca = CertificateAuthority::generate().unwrap();
    let eu = TransportNode::start(config(&ca, "eu", 1));
    let raw = RawQuicClient::with_certificate(&ca, "eu");
    assert_rejected(&raw.introduce(&eu, &hello::packed(&hello_of("eu", 1))).await, Rejection::Own);
    let other_run = raw.introduce(&eu, &hello::packed(&hello_of("eu", 2))).await;
    assert_rejected(&other_run, Rejection::DuplicateName);
    assert_eq!((eu.rejected("self"), eu.rejected("duplicate_name")), (1, 1));
}

#[tokio::test]
async fn rejects_live_name_from_another_address() {
    let ca = CertificateAuthority::generate().unwrap();
    let mut eu = TransportNode::start(config(&ca, "eu", 1));
    let mut us = TransportNode::start(config(&ca, "us", 5));
    connect(&mut eu, &mut us).await;
    let raw = RawQuicClient::with_certificate(&ca, "us");
    // A duplicate is rejected regardless of its boot number.
    for boot in [4, 6] {
        let end = raw.introduce(&eu, &hello::packed(&hello_of("us", boot))).await;
        assert_rejected(&end, Rejection::DuplicateName);
        // The rejection identifies the running node.
        let live = format!("{} is connected from {}", us.incarnation(), us.address());
        assert!(end.to_string().contains(&live), "{end}");
    }
    assert_eq!(eu.rejected("duplicate_name"), 2);
    us.send(&eu, "undisturbed").await;
    assert_eq!(eu.next_frame().await, "undisturbed");
}

#[tokio::test]
async fn rejects_node_quarantined_mid_handshake() {
    let ca = CertificateAuthority::generate().unwrap();
    let mut eu = TransportNode::start(config(&ca, "eu", 1));
    let raw = RawQuicClient::with_certificate(&ca, "us");
    let connection = raw.connect(&eu).await;
    let (mut send, mut recv) = connection.open_bi().await.unwrap();
    hello::write_hello(&mut send, &hello_of("us", 1)).await.unwrap();
    // Getting a response means that the initial checks passed.
    hello::read_hello(&mut recv).await.unwrap();
    eu.transport.quarantine(&id("us"), TIMEOUT);
    hello::write(&mut send, &[hello::CONFIRM]).await.unwrap();
    assert_rejected(&closed(&connection).await, Rejection::Quarantined);
    assert_eq!(eu.rejected("quarantined"), 1);
    assert_eq!(eu.transport.connections(), []);
    assert!(eu.events.try_recv().is_err());
}

#[tokio::test]
async fn rejects_protocol_version_mismatch() {
    let ca = CertificateAuthority::generate().unwrap();
    let eu = TransportNode::start(config(&ca, "eu", 1));
    let mut bytes = hello::packed(&hello_of("us", 1));
    bytes[2] = 1;
    let end = RawQuicClient::with_certificate(&ca, "us").introduce(&eu, &bytes).await;
    assert_rejected(&end, Rejection::Version);
    assert_eq!(eu.rejected("version"), 1);
}

#[tokio::test]
async fn silent_handshake_times_out() {
    let ca = CertificateAuthority::generate().unwrap();
    let eu = TransportNode::start(config(&ca, "eu", 1));
    let end = RawQuicClient::with_certificate(&ca, "us").introduce(&eu, &[]).await;
    assert_rejected(&end, Rejection::Timeout);
    assert_eq!(eu.rejected("timeout"), 1);
}

#[tokio::test]
async fn slow_peer_gets_one_attempt_at_a_time() {
    let ca = CertificateAuthority::generate().unwrap();
    let us = config(&ca, "us", 1);
    let credentials = Credentials::new(&us.identity, &us.ca_pem, &us.cert_pem, &us.key_pem);
    let slow = Endpoint::server(credentials.unwrap().server, (Ipv4Addr::LOCALHOST, 0).into());
    let slow = slow.unwrap();
    let eu = TransportNode::start(config(&ca, "eu", 1));
    eu.transport.keep_dialled([slow.local_addr().unwrap()]);

    // The peer completes the QUIC handshake but sends no hello, so each attempt takes 3 s.
    let mut connections = vec![slow.accept().await.unwrap().await];
    while let Ok(incoming) = tokio::time::timeout(Duration::from_secs(2), slow.accept()).await {
        connections.push(incoming.unwrap().await);
        assert!(connections.len() < 20, "the attempts still overlap");
    }
    tokio::time::timeout(TIMEOUT, slow.accept()).await.expect("it is dialled again");
}

#[tokio::test]
async fn random_bytes_do_no_harm() {
    let ca = CertificateAuthority::generate().unwrap();
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(3);
    let mut bytes = |max: usize| {
        let mut bytes = vec![0; rng.random_range(0..max)];
        rng.fill_bytes(&mut bytes);
        bytes
    };
    let mut eu = TransportNode::start(config(&ca, "eu", 1));
    let socket = free_socket();
    for _ in 0..500 {
        socket.send_to(&bytes(1400), eu.address()).unwrap();
    }

    let raw = RawQuicClient::with_certificate(&ca, "us");
    for _ in 0..20 {
        // A valid length prefix followed by garbage.
        let mut hello = vec![100, 0];
        hello.extend(bytes(400));
        hello.resize(102, 0);
        let _ = raw.introduce(&eu, &hello).await;
    }
    assert_eq!(eu.rejected("version"), 20);

    // A peer that is admitted and then sends nonsense.
    let (connection, _hello) = raw.introduced(&eu, "us").await;
    let mad = hello_of("us", 1).incarnation;
    assert_eq!(eu.next().await, TransportEvent::Connected(mad.clone()));
    for n in 0..200 {
        let mut stream = connection.open_uni().await.unwrap();
        let mut nonsense = bytes(70_000);
        if let Some(first) = nonsense.first_mut() {
            *first |= 0x80; // an invalid channel
        }
        // Some are truncated, and some are too long.
        if stream.write_all(&nonsense).await.is_ok() && n % 3 == 0 {
            let _ = stream.reset(9_u32.into());
        }
        let mut datagram = bytes(1000);
        datagram.insert(0, 0x80);
        let _ = connection.send_datagram(datagram.into());
    }
    let mut frame = connection.open_uni().await.unwrap();
    frame.write_all(b"\x01good").await.unwrap();
    frame.finish().unwrap();
    assert_eq!(eu.next_frame().await, "good");
    assert!(eu.transport.stats().dropped_malformed > 0);

    // A well-behaved peer is served as ever.
    connection.close(0_u32.into(), b"");
    let mut last = eu.next().await;
    while last == TransportEvent::Unreadable(mad.clone()) {
        last = eu.next().await;
    }
    assert_eq!(last, TransportEvent::Disconnected(mad));
    let mut us = TransportNode::start(config(&ca, "us", 2));
    connect(&mut eu, &mut us).await;
}
