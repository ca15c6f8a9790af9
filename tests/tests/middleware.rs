//! The Rust middleware and its concurrency slots, on real nodes.

use std::time::Duration;

use axum::{Router, extract::Request, http::StatusCode};
use hyper::Method;
use hyper_util::rt::TokioIo;
use serde_json::json;
use tidegate_client::{Client, GlobalKeyExtractor, RateLimitLayer};
use tidegate_tests::{SOON, cluster::ClusterBuilder, ensure, eventually, http::HttpClient};
use tokio::{
    io::{self, AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    time::sleep,
};

#[path = "clients/guide.rs"]
mod guide;

const WINDOW: Duration = Duration::from_secs(3);

fn one_slot(window: &str) -> String {
    format!(
        "[[policy]]\nname = 'p'\nkey = []\nlimit = [{{ name = 'open', algorithm = 'concurrency', quota = 1, window = '{window}' }}]"
    )
}

/// Returns at once, and leaves the upgraded connection to a task that echoes it.
async fn echo(request: Request) -> StatusCode {
    if !request.headers().contains_key("upgrade") {
        return StatusCode::OK;
    }
    tokio::spawn(async move {
        let upgraded = hyper::upgrade::on(request).await.expect("an upgrade");
        let (mut reader, mut writer) = io::split(TokioIo::new(upgraded));
        io::copy(&mut reader, &mut writer).await
    });
    StatusCode::SWITCHING_PROTOCOLS
}

#[tokio::test]
async fn an_upgraded_connection_renews_its_slot_until_it_closes() {
    let cluster = ClusterBuilder::new(&["eu"], &one_slot("3s")).redis(1).start().await;
    let client =
        Client::builder().node(format!("http://{}", cluster.node("eu-0").http)).timeout(SOON);
    let layer = RateLimitLayer::new(client.build().unwrap()).key(GlobalKeyExtractor);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(axum::serve(listener, Router::new().fallback(echo).layer(layer)).into_future());

    let mut socket = TcpStream::connect(address).await.unwrap();
    socket
        .write_all(b"GET / HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: echo\r\n\r\n")
        .await
        .unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(socket.read_u8().await.unwrap());
    }
    assert!(head.starts_with(b"HTTP/1.1 101"));
    socket.write_u32(7).await.unwrap();
    assert_eq!(socket.read_u32().await.unwrap(), 7);

    // Only a renewal lets the slot outlast its window.
    sleep(WINDOW + WINDOW / 2).await;
    let (http, url) = (HttpClient::default(), format!("http://{address}/"));
    let grpc = http
        .request(Method::POST, &url, &[("content-type", "application/grpc")], "")
        .await
        .unwrap();
    assert_eq!(grpc.header("grpc-status"), Some("8"));
    assert!(grpc.header("grpc-retry-pushback-ms").unwrap().parse::<u32>().unwrap() <= 1_000);

    drop(socket);
    eventually(SOON, "the slot is released", async || {
        let response = http.request(Method::GET, &url, &[], "").await.unwrap();
        ensure(response.status == 200, || response.text())
    })
    .await;
}

#[tokio::test]
async fn a_slot_that_is_not_renewed_expires_long_before_its_window() {
    let cluster = ClusterBuilder::new(&["eu"], &one_slot("12h")).redis(1).start().await;
    let node = cluster.node("eu-0");
    let body = json!({ "attributes": {}, "slot_ttl_ms": 1_000 }).to_string();
    assert_eq!(node.request(Method::POST, "/v1/check", &[], body).await.status, 200);

    node.admits(&[], SOON).await;
    sleep(Duration::from_millis(1_500)).await;
    assert!(!node.check(&[], 1).await.allowed, "a plain check keeps its slot for the window");
}
