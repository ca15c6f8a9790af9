//! Graceful shutdown under load: connections drain in time and no request fails.

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{
    Method, Request,
    client::conn::{http1, http2},
    header,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tidegate_tests::{
    SOON, ensure, eventually,
    node::NodeClient,
    site::{Site, TestNode},
};
use tokio::{net::TcpStream, task::JoinSet, time};

const CLIENTS: usize = 50;
const POLICIES: &str = r#"
[[policy]]
name = "all"
key = ["api_key"]
[[policy.limit]]
name = "quota"
quota = 1_000_000
window = "400d"
"#;

/// Starts a node that drains for so long that only a signal can end it.
async fn start(site: &Site) -> TestNode {
    let spec = site.spec("eu", "eu-0");
    let config = site.config_alone(&spec, "");
    let config = config.replace("drain = \"0s\"", "drain = \"10m\"\nhealth = true");
    site.serve_ready(&spec, &config).await
}

async fn connect(address: &str) -> Result<TokioIo<TcpStream>, String> {
    TcpStream::connect(address).await.map(TokioIo::new).map_err(|error| error.to_string())
}

fn check(address: &str) -> Request<Full<Bytes>> {
    let uri = format!("http://{address}/v1/check");
    let request = Request::builder().method(Method::POST).uri(uri).header(header::HOST, address);
    request.body(Full::from(r#"{"attributes":{"api_key":"k"}}"#)).expect("a request")
}

/// Sends checks over one HTTP/1.1 connection until a response has `connection: close`. Returns the number of responses.
async fn use_http1(address: String) -> Result<u64, String> {
    let (mut sender, connection) =
        http1::handshake(connect(&address).await?).await.map_err(|error| error.to_string())?;
    let connection = tokio::spawn(connection);
    for answered in 1.. {
        sender.ready().await.map_err(|error| format!("closed after {answered}: {error}"))?;
        let response = sender.send_request(check(&address)).await;
        let response = response.map_err(|error| format!("request {answered} failed: {error:?}"))?;
        ensure(response.status() == 200, || format!("{response:?}"))?;
        let is_last = response.headers().get(header::CONNECTION).is_some_and(|it| it == "close");
        response.into_body().collect().await.map_err(|error| error.to_string())?;
        if is_last {
            let closed = connection.await.map_err(|error| error.to_string())?;
            return closed.map(|()| answered).map_err(|error| error.to_string());
        }
    }
    unreachable!("the numbers do not end")
}

/// Sends checks over one HTTP/2 connection until a GOAWAY. Returns the number of responses.
async fn use_http2(address: String) -> Result<u64, String> {
    let stream = connect(&address).await?;
    let handshake = http2::handshake(TokioExecutor::new(), stream).await;
    let (mut sender, connection) = handshake.map_err(|error| error.to_string())?;
    let connection = tokio::spawn(connection);
    let mut answered = 0;
    while sender.ready().await.is_ok() {
        match sender.try_send_request(check(&address)).await {
            Ok(response) => {
                ensure(response.status() == 200, || format!("{response:?}"))?;
                response.into_body().collect().await.map_err(|error| error.to_string())?;
                answered += 1;
            }
            Err(mut error) => {
                // After a GOAWAY the request is returned unsent, for another connection.
                let is_unsent = error.take_message().is_some();
                ensure(is_unsent, || format!("request {answered} failed: {:?}", error.error()))?;
                break;
            }
        }
    }
    drop(sender);
    let closed = connection.await.map_err(|error| error.to_string())?;
    closed.map(|()| answered).map_err(|error| error.to_string())
}

/// The status of `/readyz` on `listen.admin` and on `listen.http`.
async fn readiness(node: &NodeClient) -> (u16, u16) {
    let (admin, _) = node.readyz().await.expect("an answer");
    (admin, node.request(Method::GET, "/readyz", &[], "").await.status)
}

#[tokio::test]
async fn drains_connections_without_failing_requests() {
    let site = Site::new(POLICIES);
    let mut served = start(&site).await;
    let node = &served.node;
    let address = &served.node.http;
    assert_eq!(readiness(node).await, (200, 200));
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        match client % 5 {
            0 => clients.spawn(use_http2(address.clone())),
            _ => clients.spawn(use_http1(address.clone())),
        };
    }
    eventually(SOON, "all clients send checks", async || {
        let open = node.metric("tidegate_http_connections{listener=\"http\"}").await?;
        let used = node.used(&[("api_key", "k")]).await?;
        ensure(open >= CLIENTS as f64 && used > 1_000, || format!("{open} open, {used} used"))
    })
    .await;

    served.process.terminate();
    let left = time::timeout(SOON, clients.join_all()).await.expect("all are asked to leave");
    let mut answered = 0;
    for client in left {
        answered += client.expect("no request fails");
    }
    assert_eq!(readiness(node).await, (503, 503));
    // A load balancer may still open new connections. Each must get at least one response.
    assert_eq!(use_http1(address.clone()).await, Ok(1));
    assert!(use_http2(address.clone()).await.is_ok_and(|answered| answered >= 1));
    assert!(node.used(&[("api_key", "k")]).await.is_ok_and(|used| used > answered));

    // A second signal ends the wait.
    served.process.terminate();
    assert_eq!(served.ended().await.code(), Some(0), "{}", served.process.log());
}

#[tokio::test]
async fn an_interrupted_node_does_not_wait_for_its_clients() {
    let site = Site::new(POLICIES);
    let mut served = start(&site).await;
    served.process.interrupt();
    assert_eq!(served.ended().await.code(), Some(0), "{}", served.process.log());
}
