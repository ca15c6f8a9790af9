//! Peers that take more than their share, or are quarantined.

use futures_util::FutureExt as _;
use quinn::{Connection, SendStream};

use super::{rejections::RawQuicClient, rotation::until, *};
use crate::transport::{
    MAX_EVENTS, MAX_FRAME_BYTES, MAX_STREAMS,
    received::{MAX_MESSAGE_BYTES, MAX_RECEIVED_BYTES},
};

/// Opens the maximum number of streams and leaves them unfinished.
async fn begin_all_streams(connection: &Connection) -> Vec<SendStream> {
    let mut streams = Vec::new();
    for _ in 0..MAX_STREAMS {
        let mut stream = connection.open_uni().await.unwrap();
        stream.write_all(b"\x01").await.unwrap();
        streams.push(stream);
    }
    streams
}

#[tokio::test]
async fn unfinished_streams_are_bounded_and_close_the_connection() {
    let ca = CertificateAuthority::generate().unwrap();
    let (mut eu, us) = connected_pair(&ca, None).await;
    let raw = RawQuicClient::with_certificate(&ca, "ap");
    let (connection, _hello) = raw.introduced(&eu, "ap").await;
    assert!(matches!(eu.next().await, TransportEvent::Connected(_)));

    let _streams = begin_all_streams(&connection).await;
    assert!(connection.open_uni().now_or_never().is_none(), "no more than that");
    us.send(&eu, "undisturbed").await;
    assert_eq!(eu.next_frame().await, "undisturbed");
    let end = tokio::time::timeout(TIMEOUT, connection.closed()).await.expect("closed in time");
    assert!(end.to_string().contains("too many unfinished messages"), "{end}");
    assert!(matches!(eu.next().await, TransportEvent::Disconnected(peer) if peer.id == id("ap")));
    us.send(&eu, "still here").await;
    assert_eq!(eu.next_frame().await, "still here");
}

#[tokio::test]
async fn unread_messages_apply_backpressure_without_loss() {
    const SENT: u64 = 5_000;
    let ca = CertificateAuthority::generate().unwrap();
    let mut eu = TransportNode::start(config(&ca, "eu", 1));
    let raw = RawQuicClient::with_certificate(&ca, "ap");
    let (connection, _hello) = raw.introduced(&eu, "ap").await;
    let sending = tokio::spawn(async move {
        for _ in 0..SENT {
            let mut stream = connection.open_uni().await.unwrap();
            stream.write_all(&[1; 100]).await.unwrap();
            stream.finish().unwrap();
        }
        connection
    });
    let held = || eu.transport.stats().frames_received;
    until(|| held() >= MAX_EVENTS as u64).await;
    // Once nothing has moved for a while, no more is accepted.
    let mut before = 0;
    while held() != before {
        before = held();
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    let bound = MAX_EVENTS as u64 + u64::from(MAX_STREAMS);
    assert!(held() <= bound, "{} of {bound} are held", held());
    assert!(!sending.is_finished());
    assert_eq!(eu.transport.stats().received_bytes, 100 * held(), "each with its first byte");
    assert!(matches!(eu.next().await, TransportEvent::Connected(_)));
    for _ in 0..SENT {
        eu.next_frame().await;
    }
    drop(sending.await.unwrap());
    assert_eq!(eu.transport.stats().received_bytes, 0);
}

#[tokio::test]
async fn greedy_peers_do_not_starve_others() {
    let ca = CertificateAuthority::generate().unwrap();
    let (mut eu, us) = connected_pair(&ca, None).await;
    // Each peer can reserve at most `MAX_STREAMS` maximum-size messages.
    let peers = MAX_RECEIVED_BYTES / MAX_MESSAGE_BYTES / MAX_STREAMS as usize + 1;
    let mut kept = Vec::new();
    for n in 0..peers {
        let region = format!("ap-{n}");
        let raw = RawQuicClient::with_certificate(&ca, &region);
        let (connection, hello) = raw.introduced(&eu, &region).await;
        assert!(matches!(eu.next().await, TransportEvent::Connected(_)));
        let streams = begin_all_streams(&connection).await;
        kept.push((raw, connection, hello, streams));
    }
    // Each stream that gets a permit contributes one byte.
    let read = (MAX_RECEIVED_BYTES / MAX_MESSAGE_BYTES) as u64;
    until(|| eu.transport.stats().received_bytes >= read).await;
    // These must arrive before any greedy peer times out and emits an event.
    for n in 0..10 {
        let text = format!("still heard {n}");
        us.send(&eu, &text).await;
        assert_eq!(eu.next_frame().await, text);
    }
}

#[tokio::test]
async fn reports_oversized_messages_as_unreadable() {
    let ca = CertificateAuthority::generate().unwrap();
    let mut eu = TransportNode::start(config(&ca, "eu", 1));
    let (connection, _hello) =
        RawQuicClient::with_certificate(&ca, "us").introduced(&eu, "us").await;
    let TransportEvent::Connected(us) = eu.next().await else { panic!("not connected") };
    for (bytes, readable) in [
        (vec![1; 1 + MAX_FRAME_BYTES], true),
        (vec![1; 2 + MAX_FRAME_BYTES], false),
        (vec![], false),
        (vec![9], false),
    ] {
        let mut stream = connection.open_uni().await.unwrap();
        // The stream may be stopped before all bytes are sent.
        let _ = stream.write_all(&bytes).await;
        let _ = stream.finish();
        match eu.next().await {
            TransportEvent::Frame { .. } => assert!(readable, "{} bytes", bytes.len()),
            other => assert_eq!((other, readable), (TransportEvent::Unreadable(us.clone()), false)),
        }
    }
}

#[tokio::test]
async fn close_after_delays_then_reconnects() {
    let ca = CertificateAuthority::generate().unwrap();
    let (mut eu, us) = connected_pair(&ca, None).await;
    let asked = tokio::time::Instant::now();
    eu.transport.close_after(&us.incarnation(), Duration::from_millis(300), "no room");
    assert_eq!(eu.next().await, TransportEvent::Disconnected(us.incarnation()));
    assert!(asked.elapsed() >= Duration::from_millis(300));
    assert_eq!(eu.next().await, TransportEvent::Connected(us.incarnation()));
}

#[tokio::test]
async fn rejects_a_node_until_quarantine_expires() {
    let ca = CertificateAuthority::generate().unwrap();
    let (mut eu, mut us) = connected_pair(&ca, None).await;
    eu.transport.quarantine(&id("us"), Duration::from_secs(5));
    assert_eq!(eu.next().await, TransportEvent::Disconnected(us.incarnation()));
    assert_eq!(us.next().await, TransportEvent::Disconnected(eu.incarnation()));
    // Once when the connection was closed, and then at each attempt, whichever node dials.
    until(|| eu.rejected("quarantined") >= 2).await;
    assert!(eu.events.try_recv().is_err());
    assert_eq!(eu.next().await, TransportEvent::Connected(us.incarnation()));
    assert_eq!(us.next().await, TransportEvent::Connected(eu.incarnation()));
}
