//! Peers that are admitted: frames, one connection per pair, restarts, closing, full queues.

use super::{rotation::until, *};
use crate::transport::{
    MAX_FRAME_BYTES, SendError,
    connection::{self, MAX_QUEUE_MESSAGES},
};

#[tokio::test]
async fn two_nodes_send_each_other_frames() {
    let ca = CertificateAuthority::generate().unwrap();
    let (mut eu, mut us) = connected_pair(&ca, None).await;

    let large = Bytes::from(vec![7; MAX_FRAME_BYTES]);
    eu.transport.send(&us.incarnation(), large.clone()).unwrap();
    assert_eq!(us.next().await, TransportEvent::Frame { from: eu.incarnation(), bytes: large });
    us.transport.send(&eu.incarnation(), Bytes::new()).unwrap();
    assert_eq!(
        eu.next().await,
        TransportEvent::Frame { from: us.incarnation(), bytes: Bytes::new() }
    );

    let too_long = Bytes::from(vec![7; MAX_FRAME_BYTES + 1]);
    let length = too_long.len();
    let rejected = eu.transport.send(&us.incarnation(), too_long);
    assert_eq!(rejected, Err(SendError::TooLong { length }));
    let other_run = Incarnation { boot: Boot(2), ..us.incarnation() };
    let rejected = eu.transport.send(&other_run, Bytes::new());
    assert_eq!(rejected, Err(SendError::NotConnected), "frames are for one run of a node");
    let stats = eu.transport.stats();
    assert_eq!((stats.frames_sent, stats.frames_received), (1, 1));
    assert_eq!(eu.transport.connections()[0].address, us.address());
}

#[tokio::test]
async fn ignores_advertised_address_of_remote_region_peer() {
    let ca = CertificateAuthority::generate().unwrap();
    let mut eu = TransportNode::start(config(&ca, "eu", 1));
    // As behind a NAT: dialled at one address, advertised at another.
    let elsewhere = free_socket().local_addr().unwrap();
    let mut us =
        TransportNode::start(TransportSettings { advertise: elsewhere, ..config(&ca, "us", 1) });
    eu.keep(&[&us]);
    assert_eq!(eu.next().await, TransportEvent::Connected(us.incarnation()));
    assert_eq!(us.next().await, TransportEvent::Connected(eu.incarnation()));
    assert_eq!(eu.transport.peer_at(us.address()), Some(us.incarnation()));
    assert_eq!(eu.transport.peer_at(elsewhere), None, "a sibling may have that address");
    assert_eq!(eu.transport.peer_at(eu.address()), None);
    assert_eq!(eu.transport.connections().len(), 1);
}

#[tokio::test]
async fn routes_gossip_via_another_node_in_the_region() {
    let ca = CertificateAuthority::generate().unwrap();
    let (eu, us) = connected_pair(&ca, None).await;
    let mut messages = us.transport.membership_messages();
    let [in_us, in_ap] = ["us", "ap"].map(|region| NodeId::new(region, "other").unwrap());

    assert_eq!(eu.transport.send_membership(&in_ap, "ap".into()), Err(SendError::NotConnected));
    eu.transport.send_membership(&in_us, "us".into()).unwrap();
    let message = tokio::time::timeout(TIMEOUT, messages.recv()).await.unwrap().unwrap();
    assert_eq!((message.from, message.bytes), (eu.incarnation(), "us".into()));
}

#[tokio::test]
async fn simultaneous_dials_converge_without_loss() {
    let ca = CertificateAuthority::generate().unwrap();
    for _ in 0..20 {
        let (mut eu, mut us) = connected_pair(&ca, None).await;
        // No frame is lost, and no disconnect is reported.
        for round in 0..20 {
            let there = format!("to us {round}");
            let back = format!("to eu {round}");
            eu.send(&us, &there).await;
            us.send(&eu, &back).await;
            assert_eq!(us.next_frame().await, there);
            assert_eq!(eu.next_frame().await, back);
        }
        assert_eq!(eu.transport.connections().len(), 1);
        tokio::join!(eu.transport.close(), us.transport.close());
    }
}

#[tokio::test]
async fn detects_clean_shutdown_immediately() {
    let ca = CertificateAuthority::generate().unwrap();
    let (mut eu, us) = connected_pair(&ca, None).await;
    let start = tokio::time::Instant::now();
    us.transport.close().await;
    assert_eq!(eu.next().await, TransportEvent::Disconnected(us.incarnation()));
    assert!(start.elapsed() < Duration::from_secs(2), "not found out by silence");
}

#[test]
fn restarted_node_is_a_new_incarnation() {
    let rejected = kill_and_restart(1, 2, RestartAddress::Same);
    assert_eq!(rejected, 0, "its former run cannot have its address any more");
}

#[test]
fn accepts_restart_with_a_lower_boot_number() {
    assert_eq!(kill_and_restart(7, 2, RestartAddress::Same), 0);
}

#[test]
fn accepts_moved_node_once_old_incarnation_is_silent() {
    kill_and_restart(1, 2, RestartAddress::Other);
    kill_and_restart(7, 2, RestartAddress::Other);
}

/// The address of a restarted node.
#[derive(Clone, Copy)]
enum RestartAddress {
    Same,
    Other,
}

/// Kills and restarts `us`, and returns how many times `eu` rejected the new incarnation.
fn kill_and_restart(first_boot: u64, second_boot: u64, address: RestartAddress) -> u64 {
    let ca = CertificateAuthority::generate().unwrap();
    let mut first = config(&ca, "us", first_boot);
    let mut second = config(&ca, "us", second_boot);
    if let RestartAddress::Same = address {
        second.advertise = first.advertise;
        second.socket = first.socket.try_clone().unwrap();
    }

    // Shutting down its runtime kills the first incarnation without closing its connections.
    let killed = tokio::runtime::Runtime::new().unwrap();
    let mut us = killed.block_on(async {
        first.faults = None;
        TransportNode::start(first)
    });
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut eu = TransportNode::start(config(&ca, "eu", 1));
        eu.keep(&[&us]);
        let old = us.incarnation();
        assert_eq!(eu.next().await, TransportEvent::Connected(old.clone()));
        assert_eq!(us.next().await, TransportEvent::Connected(eu.incarnation()));

        drop(us);
        killed.shutdown_background();
        let mut us = TransportNode::start(second);
        us.keep(&[&eu]);
        assert_eq!(eu.next().await, TransportEvent::Disconnected(old));
        assert_eq!(eu.next().await, TransportEvent::Connected(us.incarnation()));
        assert_eq!(us.next().await, TransportEvent::Connected(eu.incarnation()));
        eu.send(&us, "again").await;
        assert_eq!(us.next_frame().await, "again");
        eu.rejected("duplicate_name")
    })
}

#[tokio::test]
async fn connected_incarnation_wins_over_a_duplicate() {
    let ca = CertificateAuthority::generate().unwrap();
    for (first, second) in [(5, 6), (6, 5)] {
        let mut eu = TransportNode::start(config(&ca, "eu", 1));
        let mut us = TransportNode::start(config(&ca, "us", first));
        us.keep(&[&eu]);
        assert_eq!(eu.next().await, TransportEvent::Connected(us.incarnation()));
        assert_eq!(us.next().await, TransportEvent::Connected(eu.incarnation()));

        // The duplicate keeps retrying and being rejected, without affecting the original.
        let copy = TransportNode::start(config(&ca, "us", second));
        copy.keep(&[&eu]);
        until(|| eu.rejected("duplicate_name") >= 3).await;
        until(|| copy.transport.rejected_as_duplicate() == Some(eu.address())).await;
        assert_eq!(us.transport.rejected_as_duplicate(), None);
        us.send(&eu, "undisturbed").await;
        assert_eq!(eu.next_frame().await, "undisturbed");
        assert!(us.events.try_recv().is_err(), "no break");

        // When the first process is gone, the copy is accepted.
        us.transport.close().await;
        assert_eq!(eu.next().await, TransportEvent::Disconnected(us.incarnation()));
        assert_eq!(eu.next().await, TransportEvent::Connected(copy.incarnation()));
    }
}

#[tokio::test]
async fn a_full_queue_drops_the_newest_and_counts() {
    let ca = CertificateAuthority::generate().unwrap();
    let (eu, mut us) = connected_pair(&ca, None).await;

    // Nothing else runs on this thread between these calls.
    let send = |n: usize| eu.transport.send(&us.incarnation(), n.to_string().into());
    let results: Vec<_> = (0..MAX_QUEUE_MESSAGES + 3).map(send).collect();
    assert!(results[..MAX_QUEUE_MESSAGES].iter().all(Result::is_ok));
    assert_eq!(results[MAX_QUEUE_MESSAGES..], [Err(SendError::QueueFull); 3]);
    assert_eq!(eu.transport.stats().dropped_queue_full, 3);

    let mut received: Vec<usize> = Vec::new();
    for _ in 0..MAX_QUEUE_MESSAGES {
        let bytes = us.next_frame().await;
        received.push(String::from_utf8(bytes.to_vec()).unwrap().parse().unwrap());
    }
    received.sort_unstable();
    assert!(received.into_iter().eq(0..MAX_QUEUE_MESSAGES), "the older ones arrive");

    // Bytes are bounded too: 8 MiB are fewer than 1024 of the longest messages.
    let long = Bytes::from(vec![0; MAX_FRAME_BYTES]);
    let taken = (0..MAX_QUEUE_MESSAGES)
        .take_while(|_| eu.transport.send(&us.incarnation(), long.clone()).is_ok())
        .count();
    assert_eq!(taken, 8 * 1024 * 1024 / MAX_FRAME_BYTES);
}

#[tokio::test]
async fn reconnects_after_connection_task_panics() {
    let ca = CertificateAuthority::generate().unwrap();
    let (mut eu, mut us) = connected_pair(&ca, None).await;
    let inner = eu.transport.inner.clone();
    let broken = inner.registry.of_node(&id("us")).unwrap();
    connection::supervise(&inner, &broken, async { panic!("for the test") }).await;
    let end = broken.connection.close_reason().expect("closed").to_string();
    assert!(end.contains("closed"), "{end}");
    assert_eq!(eu.next().await, TransportEvent::Disconnected(us.incarnation()));
    assert_eq!(us.next().await, TransportEvent::Disconnected(eu.incarnation()));
    assert_eq!(us.next().await, TransportEvent::Connected(eu.incarnation()));
    us.send(&eu, "here").await;
    loop {
        // Here the other task still ran, and may have reported the end once more.
        match eu.next().await {
            TransportEvent::Frame { bytes, .. } => break assert_eq!(bytes, "here"),
            TransportEvent::Unreadable(_) => panic!("nothing was unreadable"),
            TransportEvent::Connected(_) | TransportEvent::Disconnected(_) => {}
        }
    }
}
