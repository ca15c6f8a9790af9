//! An HTTP client for a single node.

use std::{io, time::Duration};

use hyper::Method;
use serde_json::{Value, json};
use tidegate_client::{Client, Decision};
use tokio::{
    net::TcpStream,
    time::{Instant, sleep},
};

use crate::{
    SOON, ensure, eventually,
    http::{HttpClient, HttpResponse},
};

/// A handle to a running node's HTTP API.
#[derive(Debug, Clone)]
pub struct NodeClient {
    /// The node's region.
    pub region: String,
    /// The node's name.
    pub name: String,
    /// The check API's `host:port`.
    pub http: String,
    /// The admin API's `host:port`.
    pub admin: String,
    /// The UDP `host:port` for peer traffic.
    pub cluster: String,
    client: HttpClient,
}

/// Builds a client that sends every check immediately, even to a failing node.
///
/// # Panics
///
/// If `address` is not `host:port`.
pub fn direct_client(address: &str, timeout: Duration) -> Client {
    let client = Client::builder().node(format!("http://{address}")).timeout(timeout);
    client
        .connect_timeout(timeout)
        .without_circuit_breaker()
        .max_connections(65_536)
        .build()
        .expect("a URL")
}

/// Waits until `address` accepts connections. A starting node refuses them until it can serve checks.
pub async fn accepts(address: &str, within: Duration) {
    eventually(within, &format!("{address} accepts connections"), async || {
        TcpStream::connect(address).await.map_err(|error| error.to_string())
    })
    .await;
}

/// Posts an idempotent request to `nodes` round-robin, starting at index `first`, until it gets a store-backed
/// decision.
///
/// # Panics
///
/// On timeout.
pub async fn post_until_decided(
    nodes: &[NodeClient],
    first: usize,
    path: &str,
    key: &str,
    body: &Value,
) -> HttpResponse {
    let deadline = Instant::now() + SOON;
    for node in nodes.iter().cycle().skip(first % nodes.len()) {
        let url = format!("http://{}{path}", node.http);
        let headers = [("Idempotency-Key", key)];
        match node.client.request(Method::POST, &url, &headers, body.to_string()).await {
            Ok(response) if response.status != 503 && response.json()["degraded"] != true => {
                return response;
            }
            // The node is down, has died during the request, or has not reached its store.
            failed => assert!(Instant::now() < deadline, "{path} with {key}: {failed:?}"),
        }
        sleep(Duration::from_millis(10)).await;
    }
    unreachable!("the cycle has no end")
}

/// Request attributes.
pub type Attributes<'a> = [(&'a str, &'a str)];

impl NodeClient {
    /// A node at these addresses.
    pub fn new(region: &str, name: &str, http: &str, admin: &str, cluster: &str) -> Self {
        let region = region.into();
        let name = name.into();
        let http = http.into();
        let admin = admin.into();
        let cluster = cluster.into();
        Self { region, name, http, admin, cluster, client: HttpClient::default() }
    }

    /// Sends a request to the check API.
    ///
    /// # Panics
    ///
    /// If there is no response.
    pub async fn request(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<bytes::Bytes>,
    ) -> HttpResponse {
        let url = format!("http://{}{path}", self.http);
        let response = self.client.request(method, &url, headers, body).await;
        response.unwrap_or_else(|error| panic!("{} {path}: {error}", self.name))
    }

    /// Sends a request to the admin API.
    ///
    /// # Errors
    ///
    /// If there is no response.
    pub async fn request_admin(
        &self,
        method: Method,
        path: &str,
        body: impl Into<bytes::Bytes>,
    ) -> io::Result<HttpResponse> {
        self.client.request(method, &format!("http://{}{path}", self.admin), &[], body).await
    }

    /// Calls `POST /v1/check` and returns the raw response.
    pub async fn check_raw(&self, attributes: &Attributes<'_>, cost: u64) -> HttpResponse {
        let body = json!({ "attributes": object(attributes), "cost": cost });
        self.request(Method::POST, "/v1/check", &[], body.to_string()).await
    }

    /// Calls `POST /v1/check`.
    ///
    /// # Panics
    ///
    /// On an error response.
    pub async fn check(&self, attributes: &Attributes<'_>, cost: u64) -> Decision {
        let response = self.check_raw(attributes, cost).await;
        let check: Decision = serde_json::from_slice(&response.body).unwrap_or_else(|error| {
            panic!("{}: {error}: {} {}", self.name, response.status, response.text())
        });
        assert_eq!(response.status, if check.allowed { 200 } else { 429 }, "{check:?}");
        check
    }

    /// Calls `POST /v1/check` with a cost of 1.
    ///
    /// # Errors
    ///
    /// If the request fails or the response is not a decision.
    pub async fn try_check(&self, attributes: &Attributes<'_>) -> Result<Decision, String> {
        let body = json!({ "attributes": object(attributes) }).to_string();
        let url = format!("http://{}/v1/check", self.http);
        let response = self.client.request(Method::POST, &url, &[], body).await;
        let response = response.map_err(|error| format!("{}: {error}", self.name))?;
        serde_json::from_slice(&response.body)
            .ok()
            .filter(|check: &Decision| response.status == if check.allowed { 200 } else { 429 })
            .ok_or_else(|| format!("{}: {} {}", self.name, response.status, response.text()))
    }

    /// Sends `times` sequential unit-cost checks and returns how many were admitted.
    pub async fn spend(&self, attributes: &Attributes<'_>, times: u64) -> u64 {
        let mut admitted = 0;
        for _ in 0..times {
            admitted += u64::from(self.check(attributes, 1).await.allowed);
        }
        admitted
    }

    /// Waits until a metric, written as for [`metric`](Self::metric), has at least this value.
    pub async fn metric_reaches(&self, series: &str, min: f64) {
        eventually(SOON, &format!("{series} of {} reaches {min}", self.name), async || {
            let value = self.metric(series).await?;
            ensure(value >= min, || value.to_string())
        })
        .await;
    }

    /// Waits until the node has flushed all changes to its store and to other regions, and no fast anti-entropy pass is
    /// pending in its region.
    pub async fn replicated(&self, within: Duration) {
        const WAITING: [&str; 3] = [
            "tidegate_pending_write_backs",
            "tidegate_outbox_changes",
            "tidegate_anti_entropy_pending",
        ];
        eventually(within, &format!("{} has replicated everything", self.name), async || {
            let metrics = self.metrics().await?;
            let waiting = metrics.lines().filter(|line| {
                WAITING.iter().any(|family| line.starts_with(family)) && !line.ends_with(" 0")
            });
            let waiting: Vec<_> = waiting.collect();
            ensure(waiting.is_empty(), || format!("{waiting:?}"))
        })
        .await;
    }

    /// Waits until its store admits a check. Under `strict`, the store must finish its recovery first.
    pub async fn admits(&self, attributes: &Attributes<'_>, within: Duration) {
        eventually(within, &format!("{} admits", self.name), async || {
            let check = self.try_check(attributes).await?;
            ensure(check.allowed && !check.degraded, || format!("{:?}", check.reason))
        })
        .await;
    }

    /// `POST /v1/check/batch`.
    pub async fn batch(&self, checks: &Value) -> HttpResponse {
        let body = json!({ "checks": checks }).to_string();
        self.request(Method::POST, "/v1/check/batch", &[], body).await
    }

    /// Returns the first policy's limits from `GET /v1/usage`.
    ///
    /// # Errors
    ///
    /// If the status is not 200, for example because the store is unavailable.
    pub async fn usages(&self, attributes: &Attributes<'_>) -> Result<Vec<Value>, String> {
        let all = self.usages_by_policy(attributes).await?;
        all.into_iter().next().ok_or_else(|| format!("{}: no policy", self.name))
    }

    /// Returns each policy's limits from `GET /v1/usage`.
    ///
    /// # Errors
    ///
    /// See [`usages`](Self::usages).
    pub async fn usages_by_policy(
        &self,
        attributes: &Attributes<'_>,
    ) -> Result<Vec<Vec<Value>>, String> {
        let query: Vec<_> =
            attributes.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let path = format!("/v1/usage?{}", query.join("&"));
        let response = self.request(Method::GET, &path, &[], "").await;
        ensure(response.status == 200, || {
            format!("{}: {} {}", self.name, response.status, response.text())
        })?;
        let body = response.json();
        let policies = body["policies"].as_array().into_iter().flatten();
        let limits = policies.map(|policy| policy["limits"].as_array().cloned());
        limits.collect::<Option<_>>().ok_or_else(|| format!("{}: no limits in {body}", self.name))
    }

    /// Returns the first policy's last limit from `GET /v1/usage`.
    ///
    /// # Errors
    ///
    /// See [`usages`](Self::usages).
    pub async fn usage(&self, attributes: &Attributes<'_>) -> Result<Value, String> {
        self.usages(attributes).await?.pop().ok_or_else(|| format!("{}: no limit", self.name))
    }

    /// Returns the usage of the first policy's last limit, summed across regions if it is global.
    ///
    /// # Errors
    ///
    /// See [`usage`](Self::usage).
    pub async fn used(&self, attributes: &Attributes<'_>) -> Result<u64, String> {
        let usage = self.usage(attributes).await?;
        usage["used"].as_u64().ok_or_else(|| format!("{}: {usage}", self.name))
    }

    /// Returns the status and body of `/readyz`.
    ///
    /// # Errors
    ///
    /// If there is no response.
    pub async fn readyz(&self) -> Result<(u16, Value), String> {
        let response = self.request_admin(Method::GET, "/readyz", "").await;
        let response = response.map_err(|error| format!("{}: {error}", self.name))?;
        Ok((response.status, response.json()))
    }

    /// Waits until `/readyz` returns 200.
    pub async fn ready(&self, within: Duration) {
        eventually(within, &format!("{} is ready", self.name), async || {
            let (status, body) = self.readyz().await?;
            ensure(status == 200, || format!("{status} {body}"))
        })
        .await;
    }

    /// Waits until the node accepts checks, whether or not it is ready.
    pub async fn accepts(&self, within: Duration) {
        accepts(&self.http, within).await;
    }

    /// Fetches `/v1/cluster`.
    ///
    /// # Errors
    ///
    /// If there is no response.
    pub async fn cluster(&self) -> Result<Value, String> {
        let response = self.request_admin(Method::GET, "/v1/cluster", "").await;
        response.map(|response| response.json()).map_err(|error| format!("{}: {error}", self.name))
    }

    /// Returns the state of the connection to `region`: `connected`, `half_open`, `missing`, or null if the region is
    /// unknown.
    ///
    /// # Errors
    ///
    /// If there is no response.
    pub async fn state_of(&self, region: &str) -> Result<Value, String> {
        let view = self.cluster().await?;
        let mut regions = view["regions"].as_array().into_iter().flatten();
        Ok(regions
            .find(|one| one["region"] == region)
            .map_or(Value::Null, |one| one["state"].clone()))
    }

    /// Injects a fault into the node's outbound traffic.
    ///
    /// # Panics
    ///
    /// If the request fails.
    pub async fn put_fault(&self, fault: &Value) {
        let response = self.request_admin(Method::PUT, "/v1/faults", fault.to_string()).await;
        let response = response.unwrap_or_else(|error| panic!("{}: {error}", self.name));
        assert_eq!(response.status, 200, "{}: {}", self.name, response.text());
    }

    /// Clears all faults.
    ///
    /// # Panics
    ///
    /// If the request fails.
    pub async fn clear_faults(&self) {
        let response = self.request_admin(Method::DELETE, "/v1/faults", "").await;
        let response = response.unwrap_or_else(|error| panic!("{}: {error}", self.name));
        assert_eq!(response.status, 200, "{}: {}", self.name, response.text());
    }

    /// Fetches `/metrics`.
    ///
    /// # Errors
    ///
    /// If there is no response.
    pub async fn metrics(&self) -> Result<String, String> {
        let response = self.request_admin(Method::GET, "/metrics", "").await;
        response.map(|response| response.text()).map_err(|error| format!("{}: {error}", self.name))
    }

    /// Returns the value of a series given in exposition format: `name{label="value"}`.
    ///
    /// # Errors
    ///
    /// If the series is missing. The error lists all metrics.
    pub async fn metric(&self, series: &str) -> Result<f64, String> {
        let text = self.metrics().await?;
        let value = text.lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok());
        value.ok_or_else(|| format!("{}: no {series} in\n{text}", self.name))
    }
}

fn object(attributes: &Attributes<'_>) -> Value {
    attributes.iter().map(|(name, value)| (name.to_string(), json!(value))).collect()
}
