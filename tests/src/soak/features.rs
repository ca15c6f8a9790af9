//! Clients that use every interface on every kind of limit, so that the faults of a soak meet all of them.
//!
//! They keep no sums. Each answer must have a status that the documentation names for that request.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, LazyLock},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{Method, Request};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use prost::Message as _;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom as _};
use ring::hmac;
use serde::Serialize;
use serde_json::{Value, json};
use tidegate_envoy::rate_limit::{Descriptor, Entry, RateLimitRequest, SHOULD_RATE_LIMIT};
use tokio::time;

use super::routes::SLOWDOWN;
use crate::{
    http::{HttpClient, HttpResponse},
    load::{Arrivals, Driver},
    node::NodeClient,
    replay::GlobalPolicy,
};

/// The pause between two requests to one node.
const PAUSE: Duration = Duration::from_millis(40).saturating_mul(SLOWDOWN);
/// How long a call over gRPC may take.
const GRPC_TIMEOUT: Duration = Duration::from_secs(10);

/// The shared secret that signs the tokens of clients.
pub(super) const TOKEN_SECRET: &str = "a-secret-of-more-than-thirty-two-bytes";

/// A token of the user `u` that expires in the year 2100.
static TOKEN: LazyLock<String> = LazyLock::new(|| {
    let parts = [r#"{"alg":"HS256"}"#, r#"{"sub":"u","exp":4102444800}"#];
    let signed = parts.map(|part| URL_SAFE_NO_PAD.encode(part)).join(".");
    let key = hmac::Key::new(hmac::HMAC_SHA256, TOKEN_SECRET.as_bytes());
    format!("Bearer {signed}.{}", URL_SAFE_NO_PAD.encode(hmac::sign(&key, signed.as_bytes())))
});

/// The kinds of limits that [`GlobalPolicy`] does not make. They share one route.
const OTHER_POLICIES: &str = r#"
[[policy]]
name = "mixed"
match = { route = "/mixed" }
key = ["api_key"]
limit = [
    { name = "log", quantity = 8, window = "2s", algorithm = "sliding-log" },
    { name = "places", quantity = 8, window = "2s", algorithm = "concurrency" },
    { name = "shaper", quantity = 8, window = "2s", algorithm = "leaky-bucket", shaper = true },
    { name = "month", quantity = 1_000_000, window = "month", time_zone = "Europe/Zurich", scope = "global" },
]
tier.gold.quantity.log = 16

[[policy]]
name = "trial"
match = { route = "/mixed" }
key = []
shadow = true
limit = [{ name = "trial", quantity = 1, window = "2s", scope = "global" }]
"#;

/// Every algorithm that can be global, in every consistency.
static GLOBAL_POLICIES: LazyLock<Vec<GlobalPolicy>> = LazyLock::new(|| {
    let algorithms = ["fixed-window", "sliding-window", "token-bucket", "leaky-bucket"];
    let in_every_consistency = |algorithm| {
        ["plain", "eventual", "bounded", "strict"]
            .map(|consistency| GlobalPolicy::new(algorithm, consistency, 20, 2))
    };
    algorithms.into_iter().flat_map(in_every_consistency).collect()
});

/// The most records that a node caches for these clients: 21 limits of one caller.
pub(super) const RECORDS_MAX: u64 = 21;

/// Their part of the policy file.
pub(super) fn policies() -> String {
    GLOBAL_POLICIES.iter().map(|policy| &*policy.text).chain([OTHER_POLICIES]).collect()
}

/// A way to use a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Feature {
    Authorize,
    Batch,
    Grpc,
    Idempotency,
    Reservation,
    Usage,
    Console,
}

impl Feature {
    pub(super) const ALL: [Self; 7] = [
        Self::Authorize,
        Self::Batch,
        Self::Grpc,
        Self::Idempotency,
        Self::Reservation,
        Self::Usage,
        Self::Console,
    ];
}

/// What became of the uses of one feature.
#[derive(Debug, Default, Serialize)]
pub(super) struct FeatureAnswers {
    /// Uses whose answers all had an expected status.
    pub(super) answered: u64,
    /// Uses whose node was down, or was killed meanwhile.
    unanswered: u64,
    /// Uses with another status, or without an answer in time. There must be none.
    pub(super) wrong: u64,
    first_wrong: Option<String>,
}

/// The answers of all clients.
pub(super) type FeatureLedger = BTreeMap<Feature, FeatureAnswers>;

/// One client for each node.
#[derive(Debug)]
pub(super) struct FeatureLoad {
    ledger: Arc<parking_lot::Mutex<FeatureLedger>>,
    driver: Driver,
}

impl FeatureLoad {
    /// Starts sending to these nodes, each given with its address for gRPC.
    pub(super) fn start(nodes: impl IntoIterator<Item = (NodeClient, String)>, seed: u64) -> Self {
        let mut load = Self { ledger: Arc::default(), driver: Driver::default() };
        for ((node, grpc_address), index) in nodes.into_iter().zip(0..) {
            let grpc = Client::builder(TokioExecutor::new()).http2_only(true).build_http();
            let (http, ledger) = (HttpClient::default(), Arc::clone(&load.ledger));
            let mut random = StdRng::seed_from_u64(seed ^ index << 16);
            load.driver.add(Arrivals::Every(PAUSE), move |tick| {
                let client = FeatureClient {
                    node: node.clone(),
                    http: http.clone(),
                    grpc: grpc.clone(),
                    grpc_address: grpc_address.clone(),
                    random: StdRng::from_rng(&mut random),
                };
                client.run(Feature::ALL[tick.number % Feature::ALL.len()], Arc::clone(&ledger))
            });
        }
        load
    }

    /// Stops the clients, and returns their answers.
    ///
    /// # Panics
    ///
    /// If a client panicked.
    pub(super) async fn stop(self) -> FeatureLedger {
        self.driver.stop().await;
        std::mem::take(&mut self.ledger.lock())
    }
}

/// Why the use of a feature failed.
enum UseError {
    /// The node was down, or was killed meanwhile.
    NoAnswer,
    /// The node's answer was wrong, or too late.
    Wrong(String),
}

impl From<io::Error> for UseError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::TimedOut => Self::Wrong(error.to_string()),
            _ => Self::NoAnswer,
        }
    }
}

struct FeatureClient {
    node: NodeClient,
    http: HttpClient,
    grpc: Client<HttpConnector, Full<Bytes>>,
    grpc_address: String,
    random: StdRng,
}

impl FeatureClient {
    /// Uses a feature once, and records the result.
    async fn run(mut self, feature: Feature, ledger: Arc<parking_lot::Mutex<FeatureLedger>>) {
        let result = self.use_once(feature).await;
        let mut ledger = ledger.lock();
        let answers = ledger.entry(feature).or_default();
        match result {
            Ok(()) => answers.answered += 1,
            Err(UseError::NoAnswer) => answers.unanswered += 1,
            Err(UseError::Wrong(why)) => {
                answers.wrong += 1;
                answers.first_wrong.get_or_insert(format!("{}: {why}", self.node.name));
            }
        }
    }

    async fn use_once(&mut self, feature: Feature) -> Result<(), UseError> {
        let route = match GLOBAL_POLICIES.choose(&mut self.random) {
            Some(policy) if self.random.random_ratio(4, 5) => &*policy.route,
            _ => "/mixed",
        };
        let tier = if self.random.random() { "gold" } else { "free" };
        let check = json!({ "attributes": { "api_key": "k", "route": route, "tier": tier } });
        match feature {
            Feature::Authorize => {
                let url = format!("http://{}/v1/authorize{route}", self.node.http);
                self.get(&url, &[200, 429]).await
            }
            Feature::Batch => {
                let batch = json!({ "checks": [check, check, check] });
                self.post("/v1/check/batch", &[], &batch, &[200]).await.map(drop)
            }
            Feature::Grpc => time::timeout(GRPC_TIMEOUT, self.call_over_grpc(route))
                .await
                .map_err(io::Error::from)?,
            Feature::Idempotency => {
                let key = format!("{:032x}", self.random.random::<u128>());
                for _ in 0..2 {
                    self.post("/v1/check", &[("Idempotency-Key", &key)], &check, &[200, 429])
                        .await?;
                }
                Ok(())
            }
            Feature::Reservation => self.reserve_and_settle(check).await,
            Feature::Usage => {
                let url = format!("http://{}/v1/usage?api_key=k&route={route}", self.node.http);
                // A node never guesses use while its store is down.
                self.get(&url, &[200, 503]).await
            }
            Feature::Console => {
                self.get(&format!("http://{}/v1/status", self.node.admin), &[200]).await
            }
        }
    }

    /// Reserves three units, and settles less, as much or more. Sometimes it lets the reservation expire.
    async fn reserve_and_settle(&mut self, mut request: Value) -> Result<(), UseError> {
        request["cost"] = json!(3);
        request["ttl_ms"] = json!(2_000);
        let answer = self.post("/v1/reserve", &[], &request, &[200, 429]).await?.json();
        if answer["reservation"].is_null() || self.random.random_ratio(1, 5) {
            return Ok(());
        }
        let actual = self.random.random_range(0..5);
        let settlement = json!({ "reservation": answer["reservation"], "actual": actual });
        // A reservation may expire while its store is stalled.
        self.post("/v1/settle", &[], &settlement, &[200, 404]).await.map(drop)
    }

    async fn call_over_grpc(&self, route: &str) -> Result<(), UseError> {
        let entries = [("api_key", "k"), ("route", route)]
            .map(|(key, value)| Entry { key: key.into(), value: value.into() });
        let descriptors = vec![Descriptor { entries: entries.into(), ..Default::default() }];
        let message =
            RateLimitRequest { domain: "soak".into(), descriptors, hits_addend: 1 }.encode_to_vec();
        let length = u32::try_from(message.len()).expect("a short message");
        // A message of gRPC begins with a flag for compression, and its length.
        let frame = [&[0][..], &length.to_be_bytes(), &message].concat();
        let request = Request::post(format!("http://{}{SHOULD_RATE_LIMIT}", self.grpc_address))
            .header("content-type", "application/grpc")
            .body(Full::from(frame))
            .expect("a valid request");
        let response = self.grpc.request(request).await.map_err(io::Error::other)?;
        let body = response.into_body().collect().await.map_err(io::Error::other)?;
        match body.trailers().and_then(|trailers| trailers.get("grpc-status")) {
            Some(status) if status == "0" => Ok(()),
            _ => Err(UseError::Wrong(format!("trailers {:?}", body.trailers()))),
        }
    }

    async fn get(&self, url: &str, expected: &[u16]) -> Result<(), UseError> {
        let headers = [("X-API-Key", "k"), ("Authorization", &TOKEN)];
        let answer = self.http.request(Method::GET, url, &headers, "").await?;
        expect_status(answer, expected).map(drop)
    }

    async fn post(
        &self,
        path: &str,
        headers: &[(&str, &str)],
        body: &Value,
        expected: &[u16],
    ) -> Result<HttpResponse, UseError> {
        let url = format!("http://{}{path}", self.node.http);
        let answer = self.http.request(Method::POST, &url, headers, body.to_string()).await?;
        expect_status(answer, expected)
    }
}

fn expect_status(answer: HttpResponse, expected: &[u16]) -> Result<HttpResponse, UseError> {
    if expected.contains(&answer.status) {
        Ok(answer)
    } else {
        Err(UseError::Wrong(format!("{} {}", answer.status, answer.text())))
    }
}
