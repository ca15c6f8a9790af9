//! Client tests against in-process mock nodes. `tests/tests/clients.rs` uses real nodes.

use std::{future::pending, net::SocketAddr, sync::Arc, time::Duration};

use serde_json::{Value, json};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpSocket,
};

use crate::{
    Client, ClientBuilder,
    sync::{Mutex, lock},
};

mod calls;
mod double;
mod failures;
mod layer;
#[cfg(feature = "metrics")]
mod metrics;
mod nodes;
mod outages;
mod release;
mod sharing;

/// The timeout for tests that expect it to expire.
const SHORT: Duration = Duration::from_millis(200);

/// Returns a builder with timeouts long enough for a busy machine.
fn patient<'a>(url: &str) -> ClientBuilder<'a> {
    let timeout = Duration::from_secs(20);
    Client::builder().node(url).timeout(timeout).connect_timeout(timeout)
}

async fn until(holds: impl AsyncFn() -> bool) {
    for _ in 0..1_000 {
        if holds().await {
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("it did not happen");
}

fn available(client: &Client) -> Vec<bool> {
    client.health().iter().map(|node| node.is_available).collect()
}

/// One section of the cases that all clients run.
fn cases(section: &str) -> Vec<Value> {
    let mut all: Value =
        serde_json::from_str(include_str!("../../../../clients/cases.json")).unwrap();
    serde_json::from_value(all[section].take()).unwrap()
}

/// Returns the mock node's behavior in the named case.
fn behaviour(name: &str) -> Value {
    cases("middleware").into_iter().find(|case| case["name"] == name).unwrap()["node"].take()
}

/// A server that does what the `node` of a case describes.
struct MockNode {
    address: SocketAddr,
    url: String,
    behaviour: Mutex<Value>,
    received: Mutex<Vec<Value>>,
    /// The head of each request other than a probe.
    heads: Mutex<Vec<String>>,
}

impl MockNode {
    fn start(case: &str) -> Arc<Self> {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = socket.local_addr().unwrap();
        let behaviour = behaviour(case);
        // A dead node keeps its port, so that no other test gets it.
        let listener = if behaviour["failure"] == "dead" {
            Err(socket)
        } else {
            Ok(socket.listen(64).unwrap())
        };
        let url = format!("http://{address}");
        let node = Arc::new(Self {
            address,
            url,
            behaviour: behaviour.into(),
            received: Mutex::default(),
            heads: Mutex::default(),
        });
        let serving = Arc::clone(&node);
        tokio::spawn(async move {
            while let Ok(listener) = &listener {
                tokio::spawn(Arc::clone(&serving).serve(listener.accept().await.unwrap().0));
            }
            pending::<()>().await;
        });
        node
    }

    fn received(&self) -> Vec<Value> {
        lock(&self.received).clone()
    }

    /// The values of this header, in the requests that had it.
    fn headers(&self, name: &str) -> Vec<String> {
        let value = |line: &str| Some(line.strip_prefix(name)?.strip_prefix(": ")?.to_owned());
        lock(&self.heads).iter().filter_map(|head| head.lines().find_map(value)).collect()
    }

    async fn serve(self: Arc<Self>, mut stream: impl AsyncRead + AsyncWrite + Unpin) -> Option<()> {
        let mut request = Vec::new();
        while stream.read_buf(&mut request).await.ok()? > 0 {
            let mut behaviour = lock(&self.behaviour).clone();
            let Some((head, body)) = str::from_utf8(&request).ok()?.split_once("\r\n\r\n") else {
                continue;
            };
            if head.starts_with("GET /healthz ") {
                if behaviour["failure"] != "hangs" {
                    let status = behaviour["health_status"].as_u64().unwrap_or(404);
                    behaviour = json!({ "status": status, "headers": {}, "body": "" });
                }
            } else {
                let calls: Result<Vec<Value>, _> =
                    body.split('\n').map(serde_json::from_str).collect();
                let Ok(calls) = calls else { continue };
                if head.starts_with("POST /v1/check/lines ") {
                    let line = format!("{}\t{}\n", behaviour["status"], behaviour["body"]);
                    behaviour["body"] = line.repeat(calls.len()).into();
                    behaviour["status"] = 200.into();
                }
                lock(&self.received).extend(calls);
                lock(&self.heads).push(head.to_owned());
            }
            request.clear();

            let response = match behaviour["failure"].as_str() {
                None => response_of(&behaviour),
                Some("hangs") => continue,
                Some("stalls") => "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{".into(),
                Some(_) => break,
            };
            if let Some(millis) = behaviour["after_ms"].as_u64() {
                tokio::time::sleep(Duration::from_millis(millis)).await;
            }
            stream.write_all(response.as_bytes()).await.ok()?;
        }
        None
    }
}

fn response_of(response: &Value) -> String {
    let body =
        response["body"].as_str().map_or_else(|| response["body"].to_string(), str::to_owned);
    let mut head =
        format!("HTTP/1.1 {} \r\ncontent-length: {}\r\n", response["status"], body.len());
    for (name, value) in response["headers"].as_object().unwrap() {
        head += &format!("{name}: {}\r\n", value.as_str().unwrap());
    }
    format!("{head}\r\n{body}")
}
