//! Waits until a node reports that it is ready, and announces it.

use std::{net::SocketAddrV4, path::PathBuf, sync::Arc, time::Duration};

use hyper::{Request, StatusCode};
use hyper_util::client::legacy::connect::HttpConnector;
use serde::Serialize;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, timeout},
};

use crate::cli::{output, request::fetch};

const POLL: Duration = Duration::from_millis(25);
/// The timeout of one request; after it the node is queried again.
const TIMEOUT: Duration = Duration::from_secs(1);
/// How often a message reports that a node is still not ready.
const REMIND: Duration = Duration::from_secs(10);

/// How long the greeting waits for `strict` limits. With a Redis that may evict, they never open.
const OPEN_MAX: Duration = Duration::from_secs(5);

/// Waits a while until no node refuses under `strict` and `bounded` limits. These open after all regions have met.
pub(super) async fn wait_until_limits_open(admins: impl Iterator<Item = SocketAddrV4>) {
    let is_open = async |admin: SocketAddrV4| {
        let request = Request::get(format!("http://{admin}/v1/status")).body("".into()).ok()?;
        let (_, body) = fetch(HttpConnector::new(), request).await.ok()?;
        let status: serde_json::Value = serde_json::from_slice(&body).ok()?;
        Some(status["problems"].as_array()?.iter().all(|one| one["kind"] != "limits_closed"))
    };
    let all_open = async {
        for admin in admins {
            while is_open(admin).await != Some(true) {
                sleep(POLL).await;
            }
        }
    };
    // The node's log and the console give the reason.
    let _timed_out = timeout(OPEN_MAX, all_open).await;
}

/// The line on standard output for a node that has become ready.
#[derive(Debug, Clone, Serialize)]
pub(super) struct ReadyMessage {
    pub(super) region: String,
    pub(super) node: String,
    pub(super) http: SocketAddrV4,
    #[cfg_attr(not(feature = "envoy"), serde(skip), expect(dead_code))]
    pub(super) grpc: SocketAddrV4,
    pub(super) admin: SocketAddrV4,
    pub(super) cluster: SocketAddrV4,
    pub(super) pid: u32,
    pub(super) store: String,
    pub(super) config: PathBuf,
    pub(super) restarts: u64,
    /// Gets a permit when the line is printed.
    #[serde(skip)]
    pub(super) announced: Arc<Semaphore>,
}

impl ReadyMessage {
    /// Prints the line when the node's `/readyz` has answered 200.
    pub(super) async fn print_when_ready(self) {
        let mut reminded = Instant::now();
        loop {
            let request = Request::get(format!("http://{}/readyz", self.admin));
            let request = request.body("".into()).expect("an address makes a valid URL");
            let state = match timeout(TIMEOUT, fetch(HttpConnector::new(), request)).await {
                Ok(Ok((StatusCode::OK, _))) => {
                    output::json(&self);
                    return self.announced.add_permits(1);
                }
                Ok(Ok((status, body))) => format!("{status}: {}", String::from_utf8_lossy(&body)),
                Ok(Err(reason)) => reason,
                Err(_) => "no answer within a second".into(),
            };
            if reminded.elapsed() >= REMIND {
                reminded = Instant::now();
                tracing::warn!(node = self.node, state = %state.trim_end(), "still not ready");
            }
            sleep(POLL).await;
        }
    }
}
