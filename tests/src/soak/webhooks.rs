//! A node for webhooks on the Redis of one region, so that the faults of that Redis meet its queue.
//!
//! That Redis keeps nothing on disk, so a kill or a wipe loses the queue. The remaining deliveries must arrive in order.

use std::{cmp::Ordering, collections::BTreeSet, sync::Arc, time::Duration};

use axum::{Router, extract::State};
use hyper::Method;
use parking_lot::Mutex;
use ring::hmac;
use serde::Serialize;
use tokio::{net::TcpListener, task::JoinSet};

use super::{RECOVERY, REDIS_SETTINGS, routes::SLOWDOWN};
use crate::{
    ensure, eventually,
    http::HttpClient,
    load::{Arrivals, Driver},
    site::{Site, TestNode, redis_store},
};

const SECRET: &str = "the secret of the sender";
/// The pause between two deliveries.
const PAUSE: Duration = Duration::from_millis(50).saturating_mul(SLOWDOWN);
const POLICIES: &str = r#"
[[policy]]
name = "webhooks"
match = { webhook = "*" }
key = []
limit = [{ name = "receiver", algorithm = "token-bucket", quantity = 100, window = "1s", scope = "region" }]
"#;

/// The results of the deliveries.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct DeliveryLedger {
    /// Deliveries that got 202.
    queued: u64,
    /// Deliveries that got 503, since Redis did not answer. They may be in the queue or not.
    unavailable: u64,
    /// Deliveries with another status, or without an answer. There must be none.
    pub(super) wrong: u64,
    /// Deliveries that the receiver got, each counted once.
    arrived: u64,
    /// Deliveries that the receiver got again.
    repeated: u64,
    /// Deliveries that arrived after a later one.
    pub(super) late: u64,
    /// Deliveries that got 202 and never arrived.
    lost: u64,
    /// How often some were lost. Only a kill or a wipe of Redis may cause that.
    pub(super) losses: u64,
    /// The numbers of deliveries that got 202, and may still arrive.
    #[serde(skip)]
    waiting: BTreeSet<u64>,
    /// The number of the latest delivery that was sent.
    #[serde(skip)]
    last_sent: u64,
    /// The number of the latest delivery that has arrived.
    #[serde(skip)]
    last_arrived: u64,
}

type SharedLedger = Arc<Mutex<DeliveryLedger>>;

/// A sender, a node and a receiver.
pub(super) struct WebhookLoad {
    pub(super) running: TestNode,
    ledger: SharedLedger,
    _sender: Driver,
    _receiver: JoinSet<()>,
    _site: Site,
}

impl WebhookLoad {
    /// Starts the sender, the node and the receiver. The node uses the Redis with this URL.
    pub(super) async fn start(redis_url: &str) -> Self {
        let (ledger, mut tasks) = (SharedLedger::default(), JoinSet::new());
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let receiver = listener.local_addr().expect("it is bound");
        let router = Router::new().fallback(receive).with_state(Arc::clone(&ledger));
        tasks.spawn(async { axum::serve(listener, router).await.expect("it never ends") });

        let site = Site::new(POLICIES);
        site.write("secrets", SECRET);
        let (spec, port) = (site.spec("eu", "webhooks"), site.port());
        let store = format!("{}\nnamespace = 'webhooks'", redis_store(redis_url, REDIS_SETTINGS));
        let config = format!(
            "{}[webhook]\nlisten = '127.0.0.1:{port}'\n[webhook.sender.soak]\nsignature = 'github'\n\
             ordered = true\nsecrets_file = 'secrets'\ndeliver_to = 'http://{receiver}/'\n",
            site.config_alone(&spec, &store)
        );
        let running = site.serve_webhooks(&spec, &config);
        running.node.ready(RECOVERY).await;
        let (url, client) =
            (format!("http://127.0.0.1:{port}/webhooks/soak"), HttpClient::default());
        let (mut sender, of_sender) = (Driver::default(), Arc::clone(&ledger));
        sender.add(Arrivals::Every(PAUSE), move |tick| {
            send(client.clone(), url.clone(), tick.number as u64 + 1, Arc::clone(&of_sender))
        });
        Self { running, ledger, _sender: sender, _receiver: tasks, _site: site }
    }

    /// Waits until a delivery arrives that is sent from now on. Returns the ledger.
    pub(super) async fn catch_up(&self) -> DeliveryLedger {
        let sent = self.ledger.lock().last_sent;
        eventually(RECOVERY, "deliveries arrive again", async || {
            let ledger = self.ledger.lock().clone();
            ensure(ledger.last_arrived > sent, || format!("{ledger:?}")).map(|()| ledger)
        })
        .await
    }
}

/// Sends one delivery, as GitHub signs it. Its body is its number.
async fn send(client: HttpClient, url: String, number: u64, ledger: SharedLedger) {
    let key = hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes());
    let body = number.to_string();
    let digest = hmac::sign(&key, body.as_bytes());
    let digits: String = digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    let signature = format!("sha256={digits}");
    let headers = [("x-github-delivery", &*body), ("x-hub-signature-256", &signature)];
    let answer = client.request(Method::POST, &url, &headers, body.clone()).await;
    let mut ledger = ledger.lock();
    ledger.last_sent = number;
    match answer.map(|answer| answer.status) {
        Ok(202) => {
            ledger.queued += 1;
            // The delivery may be faster than this answer.
            if number > ledger.last_arrived {
                ledger.waiting.insert(number);
            }
        }
        Ok(503) => ledger.unavailable += 1,
        _ => ledger.wrong += 1,
    }
}

async fn receive(State(ledger): State<SharedLedger>, body: String) {
    let number: u64 = body.parse().expect("the body is as it was sent");
    let mut ledger = ledger.lock();
    match number.cmp(&ledger.last_arrived) {
        Ordering::Greater => {
            (ledger.arrived, ledger.last_arrived) = (ledger.arrived + 1, number);
            let skipped = ledger.waiting.range(..number).count() as u64;
            ledger.lost += skipped;
            ledger.losses += u64::from(skipped > 0);
            ledger.waiting.retain(|waiting| *waiting > number);
        }
        Ordering::Equal => ledger.repeated += 1,
        Ordering::Less => ledger.late += 1,
    }
}
