//! Unauthorized peers are rejected and counted without disrupting the cluster.

use std::path::PathBuf;

use rand::{Rng, RngExt, SeedableRng, rngs::StdRng};
use serde_json::Value;
use tidegate_tests::{
    SOON, cluster, ensure, eventually,
    node::NodeClient,
    raw_client::{RawClient, closed, hello, introduce},
    site::{Site, TestNode},
};
use tokio::net::UdpSocket;

/// The first byte of a message, which is its kind.
const FRAME: u8 = 1;
const MEMBERSHIP: u8 = 2;
const NEITHER: u8 = 0;

/// A frame with changes for a region that does not exist, written by hand as specified in `docs/how-it-works/wire.md`.
fn misdirected_frame() -> Vec<u8> {
    let version = 5;
    let number = 1;
    let sent = 0;
    let no_echo = 0;
    let changes = 1;
    let region = 7;
    let time = 0;
    let caller = [0; 17];
    let header = [version, number, sent, no_echo];
    [&header[..], &[changes, 2 + caller.len() as u8, region, time], &caller].concat()
}
const POLICIES: &str = r#"
[[policy]]
name = "all"
key = ["api_key"]
[[policy.limit]]
name = "quota"
quota = 1000
window = "400d"
scope = "global"
"#;

/// Two regions, `eu` and `us`, that are connected.
struct Pair {
    eu: TestNode,
    us: TestNode,
    /// The UDP port of `eu`.
    port: u16,
    ca: PathBuf,
    /// Dropped last, so that the files still exist when node logs are printed.
    site: Site,
}

impl Pair {
    async fn start() -> Self {
        let site = Site::new(POLICIES);
        let (eu, us) = (site.spec("eu", "eu-0"), site.spec("us", "us-0"));
        let port = eu.cluster;
        let ca = site.home().join("ca/ca.pem");
        let us_config = site.config(&us, &[&eu]);
        let eu = site.serve(&eu, &site.config(&eu, &[&us]));
        let us = site.serve(&us, &us_config);
        cluster::wait_connected([&eu.node, &us.node]).await;
        Self { site, eu, us, port, ca }
    }

    fn nodes(&self) -> [&NodeClient; 2] {
        [&self.eu.node, &self.us.node]
    }

    /// Waits until `eu` has counted a rejection for `reason`.
    async fn rejected(&self, reason: &str) {
        let series = format!(r#"tidegate_peer_rejected_total{{reason="{reason}"}}"#);
        eventually(SOON, &format!("eu counts {series}"), async || {
            let count = self.eu.node.metric(&series).await?;
            ensure(count >= 1.0, || format!("{count}"))
        })
        .await;
    }

    /// Returns how many inbound messages `eu` has dropped for reasons matching `counts`.
    async fn unread(&self, counts: impl Fn(&str) -> bool) -> Result<f64, String> {
        let metrics = self.eu.node.metrics().await?;
        let dropped = metrics.lines().filter_map(|line| {
            let line = line.strip_prefix(r#"tidegate_frames_dropped_total{reason=""#)?;
            let (reason, value) = line.split_once(r#""} "#)?;
            // These reasons apply to outbound messages.
            let sent = ["queue_full", "disconnected"].contains(&reason);
            if !sent && counts(reason) { value.parse::<f64>().ok() } else { None }
        });
        Ok(dropped.sum())
    }

    /// Asserts that both nodes still work and no invariant is broken.
    async fn assert_works(self) {
        for (i, node) in self.nodes().into_iter().enumerate() {
            assert_eq!(node.spend(&[("api_key", "k")], 2 + i as u64).await, 2 + i as u64);
        }
        cluster::wait_for_usage(self.nodes(), &[("api_key", "k")], &[("eu", 2), ("us", 3)]).await;
        for node in self.nodes() {
            assert_eq!(node.state_of("ap").await, Ok(Value::Null), "{}", node.name);
        }
        let logs = [&self.eu, &self.us].map(|served| served.process.log());
        assert!(logs.iter().all(|log| !log.contains("panicked")), "{logs:?}");
        self.eu.stop().await;
        self.us.stop().await;
    }
}

#[tokio::test]
async fn rejects_peer_without_certificate() {
    let pair = Pair::start().await;
    let client = RawClient::without_certificate(&pair.ca);
    client.wait_for_rejection(pair.port, &hello("ap", "ap-0")).await;
    pair.rejected("no_certificate").await;
    pair.assert_works().await;
}

#[tokio::test]
async fn rejects_peer_from_foreign_ca() {
    let pair = Pair::start().await;
    pair.site.ca("foreign");
    let spec = pair.site.spec_under("foreign", "ap", "ap-0");
    let config = pair.site.config(&spec, &[]).replace("ca/ca.pem", "foreign/ca.pem");
    let seed = format!(r#"seeds = ["127.0.0.1:{}"]"#, pair.port);
    let ap = pair.site.serve_ready(&spec, &config.replace("seeds = []", &seed)).await;
    // `ap` rejects `eu`'s certificate and reports it. `eu` either counts that rejection or rejects `ap`'s certificate
    // itself.
    eventually(SOON, "ap has refused eu's certificate", async || {
        let series = r#"tidegate_peer_rejected_total{reason="foreign_certificate"}"#;
        let count = ap.node.metric(series).await?;
        ensure(count >= 1.0, || format!("{count}"))
    })
    .await;
    // This client trusts our CA but presents a certificate from another.
    let client = RawClient::with_certificate(&pair.ca, &spec.certificate);
    client.wait_for_rejection(pair.port, &hello("ap", "ap-0")).await;
    pair.rejected("foreign_certificate").await;
    assert_eq!(ap.node.state_of("eu").await.unwrap(), "missing");
    ap.stop().await;
    pair.assert_works().await;
}

#[tokio::test]
async fn rejects_peer_claiming_another_region() {
    let pair = Pair::start().await;
    // The certificate is for `us`, but the hello claims `ap`.
    let spec = pair.site.spec("us", "us-1");
    let client = RawClient::with_certificate(&pair.ca, &spec.certificate);
    let reason = client.wait_for_rejection(pair.port, &hello("ap", "ap-0")).await;
    assert!(reason.contains("ap/ap-0") && reason.contains("us/us-1"), "{reason}");
    pair.rejected("identity_mismatch").await;

    // A node with such a configuration does not even start.
    let config = pair.site.config(&spec, &[]).replace(r#"region = "us""#, r#"region = "ap""#)
        + "regions = { ap = 1 }";
    let (code, log) = pair.site.rejected(&spec, &config).await;
    assert_eq!(code, Some(2), "{log}");
    assert!(log.contains("cluster.cert") && log.contains("us/us-1"), "{log}");
    pair.assert_works().await;
}

#[tokio::test]
async fn a_peer_that_reports_impossible_values_is_quarantined() {
    let pair = Pair::start().await;
    let spec = pair.site.spec("us", "us-1");
    let client = RawClient::with_certificate(&pair.ca, &spec.certificate);
    let connection = client.connect(pair.port).await.unwrap();
    let _hello = introduce(&connection, "us", "us-1").await;
    let frame = [vec![FRAME], misdirected_frame()].concat();
    for _ in 0..5 {
        let mut stream = connection.open_uni().await.unwrap();
        stream.write_all(&frame).await.unwrap();
        stream.finish().unwrap();
    }
    let reason = closed(&connection).await;
    assert!(reason.contains("reported impossible values"), "{reason}");
    pair.rejected("quarantined").await;
    let series = r#"tidegate_peer_quarantined{region="us",node="us-1"}"#;
    assert_eq!(pair.eu.node.metric(series).await, Ok(1.0));
    let series = r#"tidegate_frames_dropped_total{reason="misdirected"}"#;
    assert_eq!(pair.eu.node.metric(series).await, Ok(5.0));
    eventually(SOON, "the node is ready, and names the quarantined peer", async || {
        let (status, ready) = pair.eu.node.readyz().await?;
        let reasons = ready["reasons"].to_string();
        ensure(status == 200 && reasons.contains("us/us-1 is quarantined"), || ready.to_string())
    })
    .await;
    let log = pair.eu.process.wait_for_log("quarantined a peer").await;
    assert_eq!(log.matches("quarantined a peer").count(), 1, "{log}");

    // The peer is rejected until its quarantine ends. Its region's counters still replicate.
    let reason = client.wait_for_rejection(pair.port, &hello("us", "us-1")).await;
    assert!(reason.contains("is quarantined for another"), "{reason}");
    pair.assert_works().await;
}

#[tokio::test]
async fn survives_random_and_truncated_datagrams() {
    let pair = Pair::start().await;
    let mut random = StdRng::seed_from_u64(7);
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.connect(("127.0.0.1", pair.port)).await.unwrap();
    for _ in 0..2_000 {
        let mut bytes = vec![0; random.random_range(0..1_500)];
        random.fill_bytes(&mut bytes);
        socket.send(&bytes).await.unwrap();
    }
    let first = RawClient::without_certificate(&pair.ca).first_datagram().await;
    assert!(first.len() >= 1_200, "QUIC's first datagram is padded");
    for length in 0..first.len() {
        socket.send(&first[..length]).await.unwrap();
    }
    for _ in 0..1_000 {
        let mut bytes = first.clone();
        let at = random.random_range(0..bytes.len());
        bytes[at] ^= 1 << random.random_range(0..8);
        socket.send(&bytes).await.unwrap();
    }
    pair.assert_works().await;
}

#[tokio::test]
async fn survives_random_bytes_from_peer() {
    let pair = Pair::start().await;
    let mut random = StdRng::seed_from_u64(8);
    let mut bytes = |length: usize| {
        let mut bytes = vec![0; length];
        random.fill_bytes(&mut bytes);
        bytes
    };
    let spec = pair.site.spec("us", "us-1");
    let client = RawClient::with_certificate(&pair.ca, &spec.certificate);
    // Send random bytes instead of a hello, then truncated hellos.
    for length in [0, 1, 2, 30, 600] {
        client.wait_for_rejection(pair.port, &bytes(length)).await;
    }
    let whole = hello("us", "us-1");
    for length in 0..whole.len() {
        client.wait_for_rejection(pair.port, &whole[..length]).await;
    }
    pair.rejected("version").await;

    // After a valid hello, send garbage as frames, as membership messages and as an unknown kind. Each peer stays below
    // the quarantine threshold so that every message is read.
    const NAMES: usize = 10;
    let frame = misdirected_frame();
    for name in 0..NAMES {
        let node = format!("us-{}", 10 + name);
        let spec = pair.site.spec("us", &node);
        let client = RawClient::with_certificate(&pair.ca, &spec.certificate);
        let connection = client.connect(pair.port).await.unwrap();
        let _hello = introduce(&connection, "us", &node).await;
        let cut_short = &frame[..frame.len() * name / NAMES];
        let messages = [
            [&[FRAME], cut_short].concat(),
            [&[FRAME], &bytes(20 * name)[..]].concat(),
            // chitchat's own messages begin with a byte up to 3.
            [&[MEMBERSHIP, 1 + name as u8 % 2], &bytes(20 * name)[..]].concat(),
            [&[NEITHER], &bytes(20 * name)[..]].concat(),
        ];
        for message in messages {
            let mut stream = connection.open_uni().await.unwrap();
            stream.write_all(&message).await.unwrap();
            stream.finish().unwrap();
        }
        // Messages are lost if the connection is closed too soon.
        let dropped = 4.0 * (1 + name) as f64;
        eventually(SOON, "eu counts what it cannot read", async || {
            let now = pair.unread(|_| true).await?;
            ensure(now >= dropped, || format!("{now} of {dropped}"))
        })
        .await;
        eventually(SOON, "the log of eu has a line for the gossip message", async || {
            let log = pair.eu.process.log();
            let lines = log.matches("malformed gossip message").count();
            ensure(lines > name, || format!("{lines} of {}", 1 + name))
        })
        .await;
        connection.close(0_u8.into(), b"");
    }
    // Unknown kinds and invalid gossip count as unreadable. Truncated frames are always malformed, while random ones
    // may look like another version.
    let names = NAMES as f64;
    assert_eq!(pair.unread(|reason| reason == "unreadable").await, Ok(2.0 * names));
    let frames = pair.unread(|reason| reason != "unreadable").await.unwrap();
    assert_eq!(frames, 2.0 * names);
    assert!(pair.unread(|reason| reason == "malformed").await.unwrap() >= names);
    let metrics = pair.eu.node.metrics().await.unwrap();
    assert!(!metrics.contains("tidegate_peer_quarantined{"), "{metrics}");
    pair.assert_works().await;
}
