//! Tests for certificate rotation, revocation and expiry on live connections.

use super::*;
use crate::transport::TransportError;

/// A node's PEM files.
struct Files {
    ca: String,
    cert: String,
    key: String,
}

fn files(region: &str, signer: &CertificateAuthority, trusted: &[&CertificateAuthority]) -> Files {
    let made = signer.sign(&id(region)).unwrap();
    let ca = trusted.iter().map(|issuer| issuer.cert_pem()).collect();
    Files { ca, cert: made.cert_pem, key: made.key_pem }
}

fn replace(node: &TransportNode, files: &Files) -> Result<bool, TransportError> {
    let Files { ca, cert, key } = files;
    node.transport.replace_credentials(ca.as_bytes(), cert.as_bytes(), key.as_bytes())
}

pub(super) async fn until(what: impl Fn() -> bool) {
    let holds = async {
        while !what() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, holds).await.expect("it comes about in time");
}

async fn pair(ca: &CertificateAuthority) -> (TransportNode, TransportNode) {
    let mut eu = TransportNode::start(config(ca, "eu", 1));
    let mut us = TransportNode::start(config(ca, "us", 1));
    connect(&mut eu, &mut us).await;
    (eu, us)
}

#[tokio::test]
async fn rotates_ca_without_restart() {
    let (old, new) =
        (CertificateAuthority::generate().unwrap(), CertificateAuthority::generate().unwrap());
    let (mut eu, mut us) = pair(&old).await;
    let given = files("eu", &old, &[&old]);
    assert!(replace(&eu, &given).unwrap(), "another certificate of the same authority");
    assert!(!replace(&eu, &given).unwrap(), "the same once more");
    // Trust both CAs, then switch to the new signer. No connection is dropped.
    for signer in [&old, &new] {
        replace(&eu, &files("eu", signer, &[&old, &new])).unwrap();
        replace(&us, &files("us", signer, &[&old, &new])).unwrap();
        eu.send(&us, "undisturbed").await;
        assert_eq!(us.next_frame().await, "undisturbed");
    }
    // Removing the old CA forces the connections that relied on it to reconnect.
    replace(&eu, &files("eu", &new, &[&new])).unwrap();
    assert_eq!(eu.next().await, TransportEvent::Disconnected(us.incarnation()));
    assert_eq!(eu.next().await, TransportEvent::Connected(us.incarnation()));
    assert_eq!(us.next().await, TransportEvent::Disconnected(eu.incarnation()));
    assert_eq!(us.next().await, TransportEvent::Connected(eu.incarnation()));
    replace(&us, &files("us", &new, &[&new])).unwrap();
    us.send(&eu, "here").await;
    assert_eq!(eu.next_frame().await, "here");
}

#[tokio::test]
async fn disconnects_peer_when_its_ca_is_removed() {
    let (old, new) =
        (CertificateAuthority::generate().unwrap(), CertificateAuthority::generate().unwrap());
    let (mut eu, us) = pair(&old).await;
    replace(&eu, &files("eu", &new, &[&new])).unwrap();
    assert_eq!(eu.next().await, TransportEvent::Disconnected(us.incarnation()));
    // `eu` counts the close first, and then each retry; `us` does not trust `eu` either.
    until(|| eu.rejected("foreign_certificate") >= 2 && us.rejected("foreign_certificate") >= 1)
        .await;
    assert!(eu.events.try_recv().is_err());
    assert_eq!(eu.transport.connections(), []);
}

#[tokio::test]
async fn an_expired_certificate_ends_its_connection() {
    let ca = CertificateAuthority::generate().unwrap();
    let mut short = config(&ca, "us", 1);
    let made = ca.sign_for(&id("us"), time::Duration::seconds(3)).unwrap();
    (short.cert_pem, short.key_pem) = (made.cert_pem.into(), made.key_pem.into());
    let mut eu = TransportNode::start(config(&ca, "eu", 1));
    let mut us = TransportNode::start(short);
    connect(&mut eu, &mut us).await;
    eu.keep(&[]);
    assert_eq!(eu.next().await, TransportEvent::Disconnected(us.incarnation()));
    until(|| eu.rejected("foreign_certificate") >= 2).await;
    assert!(eu.events.try_recv().is_err());

    // It is admitted again with a new one.
    replace(&us, &files("us", &ca, &[&ca])).unwrap();
    assert_eq!(eu.next().await, TransportEvent::Connected(us.incarnation()));
}

#[tokio::test]
async fn invalid_files_keep_current_credentials() {
    let ours = CertificateAuthority::generate().unwrap();
    let foreign = CertificateAuthority::generate().unwrap();
    let (eu, mut us) = pair(&ours).await;
    let before = eu.transport.validity();
    let good = || files("eu", &ours, &[&ours]);
    for (wrong, expected) in [
        (Files { key: files("eu", &ours, &[]).key, ..good() }, "is not the key"),
        (Files { ca: String::new(), ..good() }, "`cluster.ca`"),
        (files("us", &ours, &[&ours]), "was issued for us/us-0"),
        (files("eu", &foreign, &[&ours]), "is not valid under"),
    ] {
        let error = replace(&eu, &wrong).unwrap_err().to_string();
        assert!(error.contains(expected), "{error:?} should say {expected:?}");
    }
    assert_eq!(eu.transport.validity(), before);
    eu.send(&us, "undisturbed").await;
    assert_eq!(us.next_frame().await, "undisturbed");
}
