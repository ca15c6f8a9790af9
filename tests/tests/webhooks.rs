//! `tidegate webhook` with real signature schemes, a real receiver and a real Redis.
//!
//! `DELIVERIES` sets the size of the storm tests. Run with `--no-capture` to print delivery statistics.

use std::{
    collections::HashMap,
    env,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use axum::{
    Router,
    extract::{DefaultBodyLimit, State},
    http::HeaderMap,
};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use futures_util::future::join_all;
use hyper::{Method, StatusCode};
use parking_lot::Mutex;
use ring::hmac;
use serde_json::Value;
use tidegate_system::clock::unix_time;
use tidegate_tests::{
    SOON, ensure, eventually,
    http::HttpClient,
    redis_server::RedisServer,
    site::{Site, TestNode, TestNodeSpec, redis_store},
};
use tokio::{
    net::TcpListener,
    time::{Instant, sleep},
};

/// Each sender is named after its signature scheme.
const SENDERS: [&str; 3] = ["standard", "github", "stripe"];
const WAITING: &str = "tidegate:webhook:github:waiting";
/// Valid Base64, as Standard Webhooks requires.
pub(crate) const SECRET: &str = "c2VjcmV0c2VjcmV0";

/// Returns the signature headers that `sender` would attach to `body` at `time`.
pub(crate) fn signed(
    sender: &str,
    secret: &str,
    id: &str,
    body: &str,
    time: u64,
) -> Vec<(&'static str, String)> {
    let mac = |key: &[u8], text: String| {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes())
    };
    let hex = |text| {
        mac(secret.as_bytes(), text)
            .as_ref()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<String>()
    };
    match sender {
        "github" => vec![
            ("x-hub-signature-256", format!("sha256={}", hex(body.into()))),
            ("x-github-delivery", id.into()),
        ],
        "stripe" => {
            vec![("stripe-signature", format!("t={time},v1={}", hex(format!("{time}.{body}"))))]
        }
        _ => {
            let signature =
                mac(&BASE64.decode(secret).expect("base64"), format!("{id}.{time}.{body}"));
            let signature = format!("v1,{}", BASE64.encode(signature));
            vec![
                ("webhook-signature", signature),
                ("webhook-id", id.into()),
                ("webhook-timestamp", time.to_string()),
            ]
        }
    }
}

/// The application behind Tidegate. It verifies signatures itself.
#[derive(Default)]
struct Receiver {
    /// The accepted delivery IDs, in order.
    taken: Mutex<Vec<String>>,
    /// An ID suffix, and the status to return for it instead of 200.
    rejects: Mutex<Option<(&'static str, StatusCode)>>,
    attempts: AtomicUsize,
    /// Responses are withheld until this many attempts have started.
    responds_from: AtomicUsize,
}

async fn receive(
    State(receiver): State<Arc<Receiver>>,
    headers: HeaderMap,
    body: String,
) -> StatusCode {
    receiver.attempts.fetch_add(1, Relaxed);
    while receiver.attempts.load(Relaxed) < receiver.responds_from.load(Relaxed) {
        sleep(Duration::from_millis(10)).await;
    }
    let id = headers["tidegate-delivery"].to_str().expect("ASCII");
    let sender = id.split('-').next().unwrap_or_default();
    let now = unix_time().as_secs();
    let is_signed_at = |time| {
        let has = |(name, value): &(&str, String)| {
            headers[*name].to_str().is_ok_and(|found| found.contains(value))
        };
        signed(sender, SECRET, id, &body, time).iter().all(has)
    };
    // The test's senders use a 200 s old timestamp, so a recent one proves that the node re-signed.
    assert!((now - 60..=now).rev().any(is_signed_at), "{headers:?}");
    assert!(!headers.contains_key("cookie"));
    if let Some((_, status)) = receiver.rejects.lock().filter(|(end, _)| id.ends_with(end)) {
        return status;
    }
    receiver.taken.lock().push(id.into());
    sleep(Duration::from_millis(if id.ends_with("99") { 200 } else { 1 })).await;
    StatusCode::OK
}

/// A running webhook node.
struct WebhookNode {
    running: TestNode,
    spec: TestNodeSpec,
    config: String,
}

struct Fixture {
    site: Site,
    store: String,
    receiver: Arc<Receiver>,
    receiver_port: u16,
    client: HttpClient,
}

impl Fixture {
    /// Returns Redis separately so that the test can kill it.
    async fn new(policies: &str) -> (Self, RedisServer) {
        let redis = RedisServer::start_with(&["--appendonly", "yes", "--appendfsync", "always"]);
        Self::on(redis.await.expect("it starts"), policies).await
    }

    async fn on(redis: RedisServer, policies: &str) -> (Self, RedisServer) {
        let site = Site::new(policies);
        site.write("secrets", SECRET);
        let receiver = Arc::<Receiver>::default();
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let receiver_port = listener.local_addr().expect("it is bound").port();
        tokio::spawn(
            axum::serve(
                listener,
                Router::new()
                    .fallback(receive)
                    .layer(DefaultBodyLimit::disable())
                    .with_state(receiver.clone()),
            )
            .into_future(),
        );
        let store = redis_store(&redis.url(), "timeout = '2s'\nbreaker.p95 = 'off'");
        (Self { site, store, receiver, receiver_port, client: HttpClient::default() }, redis)
    }

    /// Starts a node whose senders are ordered.
    async fn start(&self, name: &str, settings: &str) -> WebhookNode {
        self.start_with_order(name, settings, true).await
    }

    /// Starts a node with extra `[webhook]` settings. The listener uses the spec's cluster port.
    async fn start_with_order(&self, name: &str, settings: &str, ordered: bool) -> WebhookNode {
        let spec = self.site.spec("eu", name);
        let mut config = self
            .site
            .config_alone(&spec, &self.store)
            .replace("deadline = \"10s\"", "deadline = \"3s\"");
        config += &format!(
            "[webhook]\nlisten = '127.0.0.1:{}'\nbackoff = '20ms'\nmax_backoff = '200ms'\n{settings}\n",
            spec.cluster
        );
        for sender in SENDERS {
            let url = format!("http://127.0.0.1:{}/", self.receiver_port);
            config += &format!(
                "sender.{sender} = {{ signature = '{sender}', secrets_file = 'secrets', deliver_to = '{url}', ordered = {ordered} }}\n"
            );
        }
        let running = self.site.serve_webhooks(&spec, &config);
        running.node.ready(SOON).await;
        WebhookNode { running, spec, config }
    }

    /// Posts delivery `number` and returns the status, or 0 if there is no response.
    async fn post(&self, port: u16, sender: &str, number: usize, secret: &str) -> u16 {
        let id = format!("{sender}-{number}");
        let body = format!(r#"{{"id":"{id}","text":"{}"}}"#, "é".repeat(number % 500));
        self.post_body(port, sender, &id, body, secret).await
    }

    /// Posts a delivery with the given ID and body and returns the status, or 0 if there is no response.
    async fn post_body(
        &self,
        port: u16,
        sender: &str,
        id: &str,
        body: String,
        secret: &str,
    ) -> u16 {
        let headers = signed(sender, secret, id, &body, unix_time().as_secs() - 200);
        let mut headers: Vec<_> =
            headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
        headers.push(("cookie", "of the gateway"));
        let url = format!("http://127.0.0.1:{port}/webhooks/{sender}");
        self.client
            .request(Method::POST, &url, &headers, body)
            .await
            .map_or(0, |response| response.status)
    }

    /// Waits until the receiver has accepted exactly these GitHub deliveries.
    async fn wait_for_deliveries(&self, numbers: &[usize]) {
        let expected: Vec<_> = numbers.iter().map(|number| format!("github-{number}")).collect();
        eventually(SOON, "the receiver has them", async || {
            let taken = self.receiver.taken.lock().clone();
            ensure(taken == expected, || format!("{taken:?}"))
        })
        .await;
    }
}

impl WebhookNode {
    /// Waits until the GitHub queue has the given waiting and failed counts, and returns its status.
    async fn wait_for_queue(&self, waiting: u64, failed: u64) -> Value {
        eventually(SOON, "the queue", async || {
            let response = self.running.node.request_admin(Method::GET, "/v1/webhooks", "").await;
            let queue = response.map_err(|error| error.to_string())?.json()[0]["queue"].clone();
            ensure(queue["waiting"] == waiting && queue["failed"] == failed, || queue.to_string())
                .map(|()| queue)
        })
        .await
    }

    async fn command(&self, command: &str) -> Value {
        let path = format!("/v1/webhooks/github/{command}");
        self.running.node.request_admin(Method::POST, &path, "").await.expect("it runs").json()["deliveries"].clone()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_storm_loses_nothing_while_a_node_and_redis_are_killed() {
    storm(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ordered_storm_keeps_its_order_while_a_node_and_redis_are_killed() {
    storm(true).await;
}

async fn storm(ordered: bool) {
    let all: usize = env::var("DELIVERIES").map_or(450, |text| text.parse().expect("a number"));
    let limit =
        "{ name = 'l', quota = 200, window = '1s', algorithm = 'token-bucket', burst = 20 }";
    let (fixture, mut redis) = Fixture::new(&format!(
        "[[policy]]\nname = 'p'\nmatch.webhook = '*'\nkey = ['webhook']\nlimit = [{limit}]"
    ))
    .await;
    let start = async |name| fixture.start_with_order(name, "timeout = '3s'", ordered).await;
    let mut one = start("one").await;
    let other = start("other").await;
    let ports = [one.spec.cluster, other.spec.cluster];
    let began = Instant::now();
    let posted = AtomicUsize::new(0);
    let unanswered = AtomicUsize::new(0);

    // Like a real sender, retry each delivery until it is accepted.
    let senders = SENDERS.map(async |sender| {
        for number in 0..all / SENDERS.len() {
            let mut turn = number;
            while !matches!(fixture.post(ports[turn % 2], sender, number, SECRET).await, 200 | 202)
            {
                unanswered.fetch_add(1, Relaxed);
                turn += 1;
                sleep(Duration::from_millis(10)).await;
            }
            posted.fetch_add(1, Relaxed);
            if number % 5 == 0 {
                assert!(matches!(
                    fixture.post(ports[1], sender, number / 2, SECRET).await,
                    200 | 503
                ));
                assert_eq!(fixture.post(ports[1], sender, all + number, "Zm9yZ2Vk").await, 403);
            }
        }
    });
    let faults = async {
        let has_posted = async |count| {
            eventually(3 * SOON, "the senders go on", async || {
                ensure(posted.load(Relaxed) >= count, String::new)
            })
            .await;
        };
        has_posted(all / 4).await;
        one.running.process.kill().await;
        has_posted(all / 2).await;
        one.running = fixture.site.serve_webhooks(&one.spec, &one.config);
        redis.kill().expect("killed");
        redis.restart().await.expect("restarted");
    };
    tokio::join!(join_all(senders), faults);

    let expected = all / SENDERS.len() * SENDERS.len();
    let times = eventually(2 * SOON, "all are delivered", async || {
        let mut times = HashMap::<_, usize>::new();
        fixture
            .receiver
            .taken
            .lock()
            .iter()
            .for_each(|id| *times.entry(id.clone()).or_default() += 1);
        ensure(times.len() >= expected, || times.len().to_string()).map(|()| times)
    })
    .await;
    let twice = times.values().filter(|times| **times > 1).count();
    eprintln!(
        "{} delivered in {:?}, {twice} twice; {unanswered:?} posts were repeated",
        times.len(),
        began.elapsed()
    );
    // Each fault may duplicate in-flight deliveries: one per sender if ordered, otherwise 16 per node.
    assert!(twice <= 2 * SENDERS.len() * if ordered { 1 } else { 32 }, "{twice}");
    for sender in SENDERS.into_iter().filter(|_| ordered) {
        let taken = fixture.receiver.taken.lock().clone();
        let mut numbers: Vec<usize> =
            taken.iter().filter_map(|id| id.strip_prefix(sender)?[1..].parse().ok()).collect();
        numbers.dedup();
        assert!(numbers.iter().copied().eq(0..all / SENDERS.len()), "{sender}: {numbers:?}");
    }
    assert_eq!(other.wait_for_queue(0, 0).await["bytes"], 0);
}

#[tokio::test]
async fn a_restricted_server_queues_and_retries_deliveries() {
    let redis = RedisServer::start_restricted().await.expect("it starts");
    let (fixture, _redis) = Fixture::on(redis, "policy = []").await;
    let node = fixture.start("one", "").await;
    *fixture.receiver.rejects.lock() = Some(("-0", StatusCode::SERVICE_UNAVAILABLE));
    let post = async |number| fixture.post(node.spec.cluster, "github", number, SECRET).await;
    assert_eq!([post(0).await, post(1).await, post(0).await], [202, 202, 200]);
    eventually(SOON, "the first delivery is tried again", async || {
        ensure(fixture.receiver.attempts.load(Relaxed) >= 2, String::new)
    })
    .await;
    *fixture.receiver.rejects.lock() = None;
    fixture.wait_for_deliveries(&[0, 1]).await;
    node.wait_for_queue(0, 0).await;
}

#[tokio::test]
async fn deliveries_are_limited_only_by_webhook_policies() {
    let policies = |quota| {
        format!(
            "[[policy]]\nname = 'hooks'\nmatch.webhook = 'github'\nkey = ['webhook']\nlimit = [{{ name = 'l', quota = {quota}, window = '400d' }}]\n\
             [[policy]]\nname = 'users'\nkey = []\nlimit = [{{ name = 'l', quota = 1, window = '400d' }}]"
        )
    };
    let (fixture, redis) = Fixture::new(&policies(2)).await;
    let node = fixture.start("one", "max_queue_length = 3").await;
    let post = async |number| fixture.post(node.spec.cluster, "github", number, SECRET).await;
    assert_eq!([post(0).await, post(1).await, post(0).await], [202, 202, 200]);
    fixture.wait_for_deliveries(&[0, 1]).await;
    eventually(SOON, "they have left the queue", async || {
        let waiting: u64 =
            redis.command(&["XLEN", WAITING]).await.map_err(|error| error.to_string())?;
        ensure(waiting == 0, || waiting.to_string())
    })
    .await;
    assert_eq!(
        [post(2).await, post(3).await, post(4).await, post(5).await, post(4).await],
        [202, 202, 202, 503, 200]
    );
    node.wait_for_queue(3, 0).await;
    assert_eq!(
        node.running.node.metric(r#"tidegate_webhook_waiting{sender="github"}"#).await,
        Ok(3.0)
    );
    assert_eq!(node.running.node.spend(&[("user", "ann")], 2).await, 1);

    fixture.site.write("policies.toml", &policies(100));
    fixture.wait_for_deliveries(&[0, 1, 2, 3, 4]).await;
    assert_eq!(post(5).await, 202);

    // A new secret works alongside the old one, without a restart.
    fixture.site.write("secrets", &format!("{SECRET}\nbmV3IG9uZQ==\n"));
    eventually(SOON, "the new secret works", async || {
        let status = fixture.post(node.spec.cluster, "standard", 0, "bmV3IG9uZQ==").await;
        ensure(status == 202, || status.to_string())
    })
    .await;
    assert_eq!(fixture.post(node.spec.cluster, "standard", 1, SECRET).await, 202);
    assert_eq!(fixture.post(node.spec.cluster, "nobody", 1, SECRET).await, 404);
    node.running.stop().await;
}

#[tokio::test]
async fn keeps_rejected_delivery_and_retries_unavailable_receiver() {
    let (fixture, _redis) = Fixture::new("policy = []").await;
    let node = fixture.start("one", "max_attempts = 3").await;
    let post = async |number| {
        assert_eq!(fixture.post(node.spec.cluster, "github", number, SECRET).await, 202);
    };
    *fixture.receiver.rejects.lock() = Some(("", StatusCode::SERVICE_UNAVAILABLE));
    for number in 0..3 {
        post(number).await;
    }
    eventually(SOON, "it keeps trying", async || {
        ensure(fixture.receiver.attempts.load(Relaxed) > 5, String::new)
    })
    .await;
    node.wait_for_queue(3, 0).await;

    *fixture.receiver.rejects.lock() = Some(("-1", StatusCode::BAD_REQUEST));
    fixture.wait_for_deliveries(&[0, 2]).await;
    let failure = &node.wait_for_queue(0, 1).await["failures"][0];
    assert!(
        failure["id"] == "github-1" && failure["reason"].as_str().unwrap().contains("400"),
        "{failure}"
    );
    assert!(
        node.running.node.readyz().await.unwrap().1["reasons"].to_string().contains("github/retry")
    );
    *fixture.receiver.rejects.lock() = Some(("-3", StatusCode::UNPROCESSABLE_ENTITY));
    assert_eq!(node.command("retry").await, 1);
    post(3).await;
    fixture.wait_for_deliveries(&[0, 2, 1]).await;
    eventually(SOON, "it has failed", async || {
        ensure(node.command("discard").await == 1, String::new)
    })
    .await;
    assert_eq!(node.wait_for_queue(0, 0).await["bytes"], 0);
}

#[tokio::test]
async fn concurrent_deliveries_arrive_once() {
    let (fixture, _redis) = Fixture::new("policy = []").await;
    let node = fixture.start_with_order("one", "timeout = '10m'", false).await;
    fixture.receiver.responds_from.store(10, Relaxed);
    for number in 0..40 {
        assert_eq!(fixture.post(node.spec.cluster, "github", number, SECRET).await, 202);
    }
    eventually(SOON, "all are delivered", async || {
        let taken = fixture.receiver.taken.lock().len();
        ensure(taken >= 40, || taken.to_string())
    })
    .await;
    node.wait_for_queue(0, 0).await;
    assert_eq!(fixture.receiver.attempts.load(Relaxed), 40);
}

#[tokio::test]
async fn outage_fails_nothing_and_bad_delivery_blocks_nothing() {
    for ordered in [false, true] {
        let (fixture, _redis) = Fixture::new("policy = []").await;
        let node = fixture.start_with_order("one", "max_attempts = 2", ordered).await;
        let posted = AtomicUsize::new(0);
        let post_next = async || {
            let number = posted.fetch_add(1, Relaxed);
            assert_eq!(fixture.post(node.spec.cluster, "github", number, SECRET).await, 202);
        };
        for status in [StatusCode::INTERNAL_SERVER_ERROR, StatusCode::GATEWAY_TIMEOUT] {
            *fixture.receiver.rejects.lock() = Some(("", status));
            let before = fixture.receiver.attempts.load(Relaxed);
            post_next().await;
            post_next().await;
            eventually(SOON, "it keeps trying", async || {
                ensure(fixture.receiver.attempts.load(Relaxed) > before + 12, String::new)
            })
            .await;
        }
        assert_eq!(node.command("discard").await, 0);

        // The receiver is back, and only the first delivery crashes it.
        *fixture.receiver.rejects.lock() = Some(("-0", StatusCode::BAD_GATEWAY));
        // When unordered, the bad delivery blocks nothing and so stays in the queue.
        eventually(SOON, "the bad one has failed", async || {
            post_next().await;
            ensure(node.command("discard").await == u64::from(ordered), String::new)
        })
        .await;
        eventually(SOON, "all others are delivered", async || {
            let taken = fixture.receiver.taken.lock().len();
            ensure(taken + 1 == posted.load(Relaxed), || format!("{taken}, ordered: {ordered}"))
        })
        .await;
    }
}

#[tokio::test]
async fn deduplicates_on_id_and_body() {
    let (fixture, _redis) = Fixture::new("policy = []").await;
    let node = fixture.start("one", "").await;
    for (id, body, status) in [
        ("github-1", "a", 202),
        ("github-1", "b", 202),
        ("github-1", "a", 200),
        ("github-1", "b", 200),
        ("github-2", "a", 202),
    ] {
        let response =
            fixture.post_body(node.spec.cluster, "github", id, body.into(), SECRET).await;
        assert_eq!(response, status, "{id} {body}");
    }
    fixture.wait_for_deliveries(&[1, 1, 2]).await;
}

#[tokio::test]
async fn a_queue_is_bounded_in_number_age_and_size() {
    let (fixture, _redis) = Fixture::new("policy = []").await;
    let node = fixture
        .start(
            "one",
            "max_queue_length = 2\nwhen_full = 'drop-oldest'\nmax_age = '2s'\nmax_body_bytes = 1024",
        )
        .await;
    *fixture.receiver.rejects.lock() = Some(("", StatusCode::TOO_MANY_REQUESTS));
    for (number, status) in [(0, 202), (1, 202), (2, 202), (499, 413)] {
        assert_eq!(fixture.post(node.spec.cluster, "github", number, SECRET).await, status);
    }
    assert!(node.wait_for_queue(0, 2).await["failures"].to_string().contains("max_age"));
    let dropped = r#"tidegate_webhook_removed_total{sender="github",result="dropped"}"#;
    assert_eq!(node.running.node.metric(dropped).await, Ok(1.0));
    *fixture.receiver.rejects.lock() = None;
    // On a slow machine, they may expire again.
    eventually(SOON, "both are delivered", async || {
        node.command("retry").await;
        ensure(fixture.receiver.taken.lock().len() == 2, String::new)
    })
    .await;
    assert!(!fixture.receiver.taken.lock().contains(&"github-0".into()));
    assert_eq!(fixture.post(node.spec.cluster, "github", 0, SECRET).await, 202);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwards_the_largest_delivery_from_github() {
    const LARGEST: usize = 25 << 20;
    let (fixture, _redis) = Fixture::new("policy = []").await;
    let node = fixture.start("one", &format!("max_body_bytes = {LARGEST}")).await;

    let body = "x".repeat(LARGEST);
    assert_eq!(fixture.post_body(node.spec.cluster, "github", "github-1", body, SECRET).await, 202);

    // The receiver verifies the signature, so the body is whole.
    fixture.wait_for_deliveries(&[1]).await;
    assert_eq!(node.wait_for_queue(0, 0).await["bytes"], 0);
    assert_eq!(fixture.receiver.attempts.load(Relaxed), 1);
}

#[tokio::test]
async fn the_age_of_a_queue_follows_its_first_delivery() {
    let (fixture, _redis) = Fixture::new("policy = []").await;
    let node = fixture.start("one", "").await;
    let post = async |number| fixture.post(node.spec.cluster, "github", number, SECRET).await;
    let reject =
        |end| *fixture.receiver.rejects.lock() = Some((end, StatusCode::SERVICE_UNAVAILABLE));
    let age = async || node.wait_for_queue(1, 0).await["oldest_ms"].as_u64().expect("a number");

    reject("");
    assert_eq!(post(1).await, 202);
    eventually(SOON, "it ages", async || ensure(age().await > 1_000, String::new)).await;

    let since = Instant::now();
    assert_eq!(post(2).await, 202);
    node.wait_for_queue(2, 0).await;
    reject("2");
    assert!(u128::from(age().await) <= since.elapsed().as_millis() + 1);
}

#[tokio::test]
async fn a_queue_drains_after_redis_was_full_and_its_first_entry_was_deleted() {
    let (fixture, redis) = Fixture::new("policy = []").await;
    let node = fixture.start("one", "").await;
    let post = async |number| fixture.post(node.spec.cluster, "github", number, SECRET).await;
    *fixture.receiver.rejects.lock() = Some(("", StatusCode::SERVICE_UNAVAILABLE));
    assert_eq!([post(0).await, post(1).await, post(2).await], [202; 3]);
    redis.command::<()>(&["CONFIG", "SET", "maxmemory", "1"]).await.unwrap();
    assert_eq!(post(3).await, 503);
    let attempts = fixture.receiver.attempts.load(Relaxed);
    eventually(SOON, "it keeps trying", async || {
        ensure(fixture.receiver.attempts.load(Relaxed) > attempts + 2, String::new)
    })
    .await;
    redis.command::<()>(&["XTRIM", WAITING, "MAXLEN", "2"]).await.unwrap();
    let attempts = fixture.receiver.attempts.load(Relaxed);
    eventually(SOON, "it goes on", async || {
        ensure(fixture.receiver.attempts.load(Relaxed) > attempts + 2, String::new)
    })
    .await;
    *fixture.receiver.rejects.lock() = None;
    fixture.wait_for_deliveries(&[1, 2]).await;
}

#[tokio::test]
async fn an_unreadable_delivery_is_kept_whole_and_blocks_nothing() {
    let (fixture, redis) = Fixture::new("policy = []").await;
    redis.command::<()>(&["XADD", WAITING, "*", "version", "2"]).await.unwrap();
    let node = fixture.start("one", "").await;
    assert_eq!(fixture.post(node.spec.cluster, "github", 1, SECRET).await, 202);
    fixture.wait_for_deliveries(&[1]).await;

    let queue = node.wait_for_queue(0, 1).await;
    assert!(queue["failures"].to_string().contains("cannot read"), "{queue}");
    let failed = ["XRANGE", "tidegate:webhook:github:failed", "-", "+"];
    let entries: Vec<(String, Vec<String>)> = redis.command(&failed).await.unwrap();
    assert_eq!(entries[0].1, ["version", "2"]);
}

#[tokio::test]
async fn an_unreadable_record_of_attempts_is_reported() {
    const PROGRESS: &str = "tidegate:webhook:github:progress";
    let (fixture, redis) = Fixture::new("policy = []").await;
    let position: String = redis.command(&["XADD", WAITING, "*", "id", "1"]).await.unwrap();
    redis.command::<()>(&["HSET", PROGRESS, &position, "other"]).await.unwrap();
    let node = fixture.start("one", "").await;

    eventually(SOON, "the key is named", async || {
        let reasons = node.running.node.readyz().await?.1["reasons"].to_string();
        ensure(reasons.contains(PROGRESS), || reasons)
    })
    .await;
    assert_eq!(redis.command::<String>(&["HGET", PROGRESS, &position]).await.unwrap(), "other");
}
