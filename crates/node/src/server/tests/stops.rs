//! Tests of shutdown, transport failure and duplicate nodes.

use std::{future::pending, sync::Arc, time::Duration};

use tidegate_limiter::{CheckRequest, RateLimiter as _};
use tidegate_store::snapshot::{self, LoadedSnapshot};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    sync::oneshot,
    time,
};

use crate::{
    api::admin::{Admin as _, ConnectionState},
    server::{
        ServerError,
        tests::{config, node, start},
    },
};

const TIMEOUT: Duration = Duration::from_secs(20);
const CALLER: [(&str, &str); 1] = [("api_key", "k")];

async fn until(what: &str, holds: impl Fn() -> bool) {
    let wait = async {
        while !holds() {
            time::sleep(Duration::from_millis(5)).await;
        }
    };
    time::timeout(TIMEOUT, wait).await.unwrap_or_else(|_| panic!("{what} in time"));
}

const REGIONS: &str = "regions = { eu = 1, us = 1 }\n";

#[tokio::test]
async fn transport_failure_stops_node_with_error() {
    let home = tempfile::tempdir().unwrap();
    let server = node(home.path()).await;
    let control = Arc::clone(&server.status.control);
    let running = tokio::spawn(server.run(pending(), pending::<bool>));
    let transport = control.network().transport().expect("a cluster");
    transport.close().await;
    let ended = time::timeout(TIMEOUT, running).await.expect("it ends in time").unwrap();
    let Err(error @ ServerError::Limiter(_)) = ended else { panic!("{ended:?}") };
    assert!(error.to_string().contains("cannot receive from peers"), "{error}");
}

#[tokio::test]
async fn transport_failure_during_shutdown_is_reported() {
    let home = tempfile::tempdir().unwrap();
    let server = node(home.path()).await;
    let control = Arc::clone(&server.status.control);
    let transport = control.network().transport().expect("a cluster");
    transport.close().await;
    transport.ended().await;
    let ended = time::timeout(TIMEOUT, server.run(async {}, pending::<bool>)).await;
    let ended = ended.expect("it ends in time");
    assert!(ended.as_ref().is_err_and(ServerError::is_broken), "{ended:?}");
}

#[tokio::test]
async fn transport_failure_drains_requests_and_writes_snapshot() {
    let home = tempfile::tempdir().unwrap();
    let store = "[store]\nkind = \"memory\"\nsnapshot = \"counts\"\nsnapshot_interval = \"1h\"\n";
    let config = config(home.path(), "eu", None, store);
    let server = start(config.clone()).await;
    let status = Arc::clone(&server.status);
    let http = server.http_address().unwrap();
    let running = tokio::spawn(server.run(pending(), pending::<bool>));
    let written = || status.render_metrics().contains("snapshots_total{result=\"written\"} 1\n");
    until("the first snapshot, which is empty", written).await;
    until("readiness", || status.ready().ready).await;

    // Start a check, but hold back its body.
    let body = br#"{"attributes":{"api_key":"k"}}"#;
    let mut response = Vec::new();
    let mut caller = TcpStream::connect(http).await.unwrap();
    let head = format!(
        "POST /v1/check HTTP/1.1\r\nhost: eu\r\ncontent-type: application/json\r\n\
         expect: 100-continue\r\ncontent-length: {}\r\n\r\n",
        body.len()
    );
    caller.write_all(head.as_bytes()).await.unwrap();
    let mut go_on = *b"HTTP/1.1 100 Continue\r\n\r\n";
    caller.read_exact(&mut go_on).await.unwrap();
    assert!(go_on.starts_with(b"HTTP/1.1 100 "), "{}", go_on.escape_ascii());

    let transport = status.control.network().transport().expect("a cluster");
    transport.close().await;
    until("the node drains", || status.gate.is_draining()).await;
    caller.write_all(body).await.unwrap();
    caller.read_to_end(&mut response).await.unwrap();
    assert!(response.starts_with(b"HTTP/1.1 200 "), "{}", response.escape_ascii());

    let ended = time::timeout(TIMEOUT, running).await.expect("it ends in time").unwrap();
    let Err(error @ ServerError::Limiter(_)) = ended else { panic!("{ended:?}") };
    assert!(error.to_string().contains("cannot receive from peers"), "{error}");
    let path = home.path().join("counts");
    let claim = config.limiter.store_claim();
    let found = snapshot::load(&path, &claim, 1000, status.control.limiter().clock()).unwrap();
    let LoadedSnapshot::Store { store, .. } = found else { panic!("no snapshot") };
    assert_eq!(store.records(), 1, "what was answered last is in the last snapshot");
}

#[tokio::test]
async fn duplicate_node_is_rejected() {
    let home = tempfile::tempdir().unwrap();
    let eu_config = config(home.path(), "eu", None, REGIONS);
    let us_config = || config(home.path(), "us", Some(&eu_config), REGIONS);
    let (us, eu) = (start(us_config()).await, start(eu_config.clone()).await);
    let us_status = Arc::clone(&us.status);
    let eu_status = Arc::clone(&eu.status);
    let eu_running = tokio::spawn(eu.run(pending(), pending::<bool>));
    let us_running = tokio::spawn(us.run(pending(), pending::<bool>));
    let connected =
        || us_status.ready().peers.values().any(|state| *state == ConnectionState::Connected);
    until("a connection", connected).await;

    // Started later, so its boot number is larger.
    let copy = start(us_config()).await;
    let copy_status = Arc::clone(&copy.status);
    let copy_running = tokio::spawn(copy.run(pending(), pending::<bool>));
    let reported = |reasons: Vec<String>| {
        reasons.iter().any(|r| r.contains("another process runs as us/us-0"))
    };
    until("the copy says why it is alone", || reported(copy_status.ready().reasons)).await;
    let rejected = r#"tidegate_peer_rejected_total{reason="duplicate_name"} 0"#;
    assert!(!eu_status.render_metrics().contains(rejected));
    assert!(connected(), "{:?}", us_status.ready());
    assert!(!reported(us_status.ready().reasons));
    for running in [eu_running, us_running, copy_running] {
        running.abort();
    }
}

#[tokio::test]
async fn shutdown_flushes_changes_to_other_regions() {
    let home = tempfile::tempdir().unwrap();
    // A long gossip interval leaves the change unsent until shutdown.
    let us_config = config(home.path(), "us", None, REGIONS);
    let eu = start(config(
        home.path(),
        "eu",
        Some(&us_config),
        &format!("{REGIONS}gossip_interval = \"1s\"\n"),
    ))
    .await;
    let us = start(us_config).await;
    let eu_status = Arc::clone(&eu.status);
    let us_status = Arc::clone(&us.status);
    let (stop, stopped) = oneshot::channel::<()>();
    let eu_running = tokio::spawn(eu.run(async { stopped.await.unwrap() }, pending::<bool>));
    let us_running = tokio::spawn(us.run(pending(), pending::<bool>));
    let is_settled = || {
        let is_swept = !eu_status
            .control
            .limiter()
            .engine()
            .status(eu_status.control.limiter().clock().now())
            .needs_anti_entropy;
        eu_status.gate.is_ready()
            && us_status.gate.is_ready()
            && !eu_status.ready().peers.is_empty()
            && is_swept
    };
    until("a connection", is_settled).await;

    assert!(
        eu_status.control.limiter().check(CheckRequest::new(&CALLER, 7)).await.unwrap().allowed
    );
    stop.send(()).unwrap();
    time::timeout(TIMEOUT, eu_running).await.expect("it ends in time").unwrap().unwrap();
    assert_eq!(us_status.control.limiter().usage(&CALLER, &[]).await.unwrap().limits[0].used, 7);
    us_running.abort();
}

#[tokio::test]
async fn remote_store_outage_does_not_block_shutdown() {
    let home = tempfile::tempdir().unwrap();
    let no_store = "[store]\nkind = \"redis\"\nurl = \"redis://127.0.0.1:1/0\"\n";
    let us_config = config(home.path(), "us", None, &format!("{REGIONS}{no_store}"));
    let eu = start(config(home.path(), "eu", Some(&us_config), REGIONS)).await;
    let status = Arc::clone(&eu.status);
    let (stop, stopped) = oneshot::channel::<()>();
    let us_running = tokio::spawn(start(us_config).await.run(pending(), pending::<bool>));
    let eu_running = tokio::spawn(eu.run(async { stopped.await.unwrap() }, pending::<bool>));
    until("readiness", || status.gate.is_ready()).await;

    assert!(status.control.limiter().check(CheckRequest::new(&CALLER, 1)).await.unwrap().allowed);
    let is_named = |reason: &String| reason.contains("region us does not acknowledge");
    until("a reason", || status.ready().reasons.iter().any(is_named)).await;
    assert!(status.gate.is_ready());
    let metrics = status.render_metrics();
    let outbox = metrics
        .lines()
        .find_map(|line| line.strip_prefix("tidegate_outbox_changes{region=\"us\"} "));
    // The outbox has a queue for each of three kinds of traffic, and a scan that races with the check queues its record too.
    assert!(matches!(outbox, Some("1" | "2" | "3")), "{outbox:?}");
    stop.send(()).unwrap();
    time::timeout(TIMEOUT, eu_running).await.expect("it ends in time").unwrap().unwrap();
    us_running.abort();
}
