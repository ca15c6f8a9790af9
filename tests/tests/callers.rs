//! Caller queries on real clusters: top callers, search by name, exports and threshold events.

use std::{
    collections::{BTreeMap, BTreeSet},
    process::Output,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use axum::{Router, extract::State, http::HeaderMap};
use hyper::{Method, StatusCode};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tidegate_tests::{
    SOON, binary,
    cluster::{Cluster, ClusterBuilder},
    ensure, eventually,
    http::HttpClient,
    node::NodeClient,
    redis_server::RedisServer,
    site::{Site, store_with_long_timeout},
};
use tokio::{net::TcpListener, task};

use crate::webhooks::{SECRET, signed};

const REGIONS: [&str; 3] = ["ap", "eu", "us"];
const POLICIES: &str = r#"
[[policy]]
name = "plan"
match = { route = "/api" }
key = ["api_key"]
labels = ["customer", "tier"]
limit = [{ name = "quota", quota = 100, window = "400d", notify = ["80%", "100%"] }]
tier.pro.quota.quota = 1_000
tier.partner.quota.quota = "unlimited"

[[policy]]
name = "nameless"
match = { route = "/other" }
key = ["api_key"]
limit = [{ name = "quota", quota = 100, window = "400d" }]
"#;

/// Sends a check for `customer` and returns whether it was admitted.
async fn charge(node: &NodeClient, customer: &str, tier: &str, cost: u64) -> bool {
    let key = format!("secret-of-{customer}");
    let attributes =
        [("route", "/api"), ("api_key", &*key), ("customer", customer), ("tier", tier)];
    node.check(&attributes, cost).await.allowed
}

async fn get(node: &NodeClient, path: &str) -> Value {
    node.request_admin(Method::GET, path, "").await.expect("an answer").json()
}

/// Waits until the top list starts with the given `(customer, value)` pairs.
async fn wait_for_top(node: &NodeClient, by: &str, first: &[(&str, f64)]) -> Value {
    eventually(SOON, &format!("the list by {by} begins with {first:?}"), async || {
        let top = get(node, &format!("/v1/top?by={by}&count=5")).await;
        let is_match = |(index, (name, value)): (usize, &(&str, f64))| {
            let caller = &top["callers"][index];
            caller["labels"]["customer"] == *name && caller[by].as_f64() == Some(*value)
        };
        ensure(first.iter().enumerate().all(is_match), || top.to_string()).map(|()| top)
    })
    .await
}

pub(crate) async fn command(node: &NodeClient, words: &str) -> Output {
    let line = format!("{words} --url http://{}", node.admin);
    task::spawn_blocking(move || binary::run(line.split(' '))).await.expect("it runs")
}

/// Returns each customer's per-region usage from `tidegate export`.
async fn exported(node: &NodeClient, options: &str) -> Result<BTreeMap<String, Value>, String> {
    let output = command(node, &format!("export{options}")).await;
    ensure(output.status.success(), || String::from_utf8_lossy(&output.stderr).into())?;
    let row = |line: &str| {
        let row: Value = serde_json::from_str(line).expect("JSON");
        let parts = row["regions"].as_object().expect("regions").values();
        assert_eq!(row["used"], parts.filter_map(Value::as_u64).sum::<u64>());
        let name = row["labels"]["customer"].as_str().or(row["id"].as_str());
        (name.expect("an id").to_owned(), row["regions"].clone())
    };
    Ok(String::from_utf8_lossy(&output.stdout).lines().map(row).collect())
}

/// All values in a Redis, as text.
pub(crate) async fn content(redis: &RedisServer) -> String {
    let mut bytes = Vec::new();
    for key in redis.command::<Vec<Vec<u8>>>(&["KEYS", "*"]).await.expect("keys") {
        let fields = redis.command::<Vec<Vec<u8>>>(&[&b"HGETALL"[..], &key]).await;
        bytes.extend(fields.unwrap_or_default().concat());
    }
    String::from_utf8_lossy(&bytes).into()
}

#[tokio::test]
async fn any_node_lists_finds_and_exports_the_callers_of_all_regions() {
    let cluster = ClusterBuilder::new(&REGIONS, POLICIES).redis(2).start().await;
    let nodes: Vec<_> = cluster.nodes().collect();
    let (ap, eu, us) = (cluster.node("ap-0"), cluster.node("eu-1"), cluster.node("us-0"));
    let mut sums = BTreeMap::new();
    for number in 0..200 {
        let name = format!("c{number}");
        let node = nodes[number % 6];
        let cost = 1 + number as u64 % 9;
        assert!(charge(node, &name, "free", cost).await);
        sums.insert(name, json!({ &node.region: cost }));
    }
    for (node, name, tier, cost) in [
        (us, "near", "free", 50),
        (eu, "near", "free", 45),
        (us, "large", "pro", 600),
        (us, "friend", "partner", 5_000),
        (ap, "Only in AP", "free", 100),
    ] {
        assert!(charge(node, name, tier, cost).await);
        sums.entry(name.into()).or_insert(json!({}))[&node.region] = cost.into();
    }
    for node in cluster.nodes_in("ap").repeat(3) {
        assert!(!charge(node, "Only in AP", "free", 1).await);
    }
    assert!(
        us.check(&[("route", "/other"), ("api_key", "k"), ("customer", "unnamed")], 1)
            .await
            .allowed
    );

    let top =
        wait_for_top(eu, "used", &[("friend", 5_000.0), ("large", 600.0), ("Only in AP", 100.0)])
            .await;
    assert_eq!(
        (&top["callers"][0]["quota"], &top["callers"][1]["quota"]),
        (&Value::Null, &json!(1_000))
    );
    wait_for_top(eu, "share", &[("Only in AP", 1.0), ("near", 0.95), ("large", 0.6)]).await;
    let top = wait_for_top(eu, "denied", &[("Only in AP", 6.0)]).await;
    assert_eq!(top["callers"][0]["regions"], json!({ "ap": { "used": 100, "denied": 6 } }));
    assert_eq!((&top["estimate"], &top["missing_regions"]), (&json!(false), &json!([])));
    let table = String::from_utf8(command(us, "top --by denied").await.stdout).expect("text");
    assert!(
        table.contains("100 %       6  customer=Only in AP, tier=free  ap 100 (6 denied)"),
        "{table}"
    );

    // Searching by full or partial name finds the caller and its effective quota.
    for name in ["large", "LARG"] {
        let found = eu.request_admin(
            Method::POST,
            "/v1/callers/search",
            json!({ "name": name }).to_string(),
        );
        let found = found.await.expect("an answer").json();
        assert_eq!(
            found["callers"][0]["labels"],
            json!({ "customer": "large", "tier": "pro" }),
            "{found}"
        );
        let caller =
            get(eu, &format!("/v1/callers/plan/{}", found["callers"][0]["id"].as_str().unwrap()))
                .await;
        assert_eq!(caller["limits"][0]["quota"], 1_000, "{caller}");
    }
    eventually(SOON, "the traffic of all nodes adds up", async || {
        let traffic = get(eu, "/v1/traffic").await;
        let of_ap = traffic["regions"][0]["nodes"].as_array().into_iter().flatten();
        ensure(
            of_ap.filter_map(|node| node["requests"]["denied"].as_u64()).sum::<u64>() == 6,
            || traffic.to_string(),
        )
    })
    .await;

    // Stores contain no API keys, and no names from policies without `labels`.
    assert_eq!(exported(eu, "").await, Ok(sums.clone()));
    for region in REGIONS {
        let content = content(cluster.redis(region)).await;
        assert!(!content.contains("secret-of") && !content.contains("unnamed"), "{region}");
    }
    let rejection =
        eu.request_admin(Method::GET, "/v1/top?policy=nameless", "").await.expect("an answer");
    assert!(
        rejection.status == 404 && rejection.text().contains("has no `labels`"),
        "{}",
        rejection.text()
    );
    for path in ["top", "export", "callers/plan/1", "policies/in-force"] {
        for stranger in [("x-forwarded-for", "203.0.113.9"), ("host", "rebound.example")] {
            let url = format!("http://{}/v1/{path}", eu.admin);
            let response = HttpClient::default().request(Method::GET, &url, &[stranger], "").await;
            assert_eq!(response.expect("an answer").status, 403, "{path}, {stranger:?}");
        }
    }

    // During a partition, responses list the missing regions.
    for node in &nodes {
        node.replicated(SOON).await;
    }
    cluster.cut_off("ap").await;
    assert!(charge(ap, "near", "free", 3).await);
    sums.get_mut("near").expect("it is there")["ap"] = 3.into();
    let top = wait_for_top(eu, "used", &[("friend", 5_000.0)]).await;
    assert_eq!((&top["estimate"], &top["missing_regions"]), (&json!(true), &json!(["ap"])));
    eventually(SOON, "eu notices the cut", async || {
        ensure(eu.state_of("ap").await? != "connected", String::new)
    })
    .await;
    let file = cluster.site().home().join("use.csv");
    let reason =
        exported(eu, &format!(" --out {}", file.display())).await.expect_err("ap is missing");
    assert!(
        reason.contains("region ap is missing")
            && reason.contains("--allow-missing")
            && !file.exists(),
        "{reason}"
    );
    exported(eu, &format!(" --allow-missing --out {}", file.display())).await.expect("it goes on");
    let csv = std::fs::read_to_string(&file).expect("it is written");
    assert!(csv.starts_with(
        "customer,tier,used,used_ap,used_eu,used_us,window_start,window_end,id,missing_regions,window_id,policy,limit,quota,credit,credits,final,reserved,fingerprint,incomplete,overage\n"
    ));
    assert!(
        csv.lines().any(|line| line.starts_with("near,free,95,0,45,50,") && line.contains(",ap,")),
        "{csv}"
    );
    assert_eq!(csv.lines().count(), 1 + sums.len());

    // A wiped store gets its counters back from other regions and its labels from its own nodes.
    cluster.redis("us").wipe().await;
    cluster.heal().await;
    eventually(SOON, "the export has all sums", async || {
        let export = exported(eu, "").await?;
        ensure(export == sums, || format!("{export:?}"))
    })
    .await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_name_finds_its_usage_whether_or_not_it_is_the_key() {
    let policies = r#"
        [[policy]]
        name = "by-name"
        key = ["customer", "ip"]
        labels = ["customer", "tier"]
        limit = [{ name = "quota", quota = 100, window = "400d" }]
        tier.pro = {}

        [[policy]]
        name = "by-api-key"
        key = ["api_key"]
        labels = ["customer"]
        limit = [{ name = "quota", quota = 100, window = "400d" }]
    "#;
    let cluster = ClusterBuilder::new(&["eu", "us"], policies).redis(1).start().await;
    for (name, cost) in [("Ünal", 3), ("ünal", 5), ("Ünal GmbH", 7)] {
        assert!(charge(cluster.node("us-0"), name, "pro", cost).await);
    }

    eventually(SOON, "the other region reports both policies", async || {
        let body = json!({ "name": "Ünal" }).to_string();
        let usage = cluster.node("eu-0").request_admin(Method::POST, "/v1/callers/usage", body);
        let usage = usage.await.expect("a response").json();
        let found: BTreeSet<_> = (usage["callers"].as_array().into_iter().flatten())
            .map(|caller| (caller["policy"].as_str(), caller["limits"][0]["used"].as_u64()))
            .collect();
        let expected = ["by-api-key", "by-name"].map(|policy| (Some(policy), Some(3)));
        ensure(found == expected.into(), || usage.to_string())
    })
    .await;
    cluster.stop().await;
}

#[tokio::test]
async fn memory_store_exports_previous_window_and_persists_labels() {
    let policies = format!(
        "{POLICIES}\n[[policy]]\nname = \"brief\"\nkey = [\"api_key\"]\nlabels = [\"customer\"]\n\
         limit = [{{ name = \"rate\", quota = 900, window = \"3s\" }}]"
    );
    let site = Site::new(&policies);
    let spec = site.spec("eu", "eu-0");
    let config = site.config_alone(&spec, "kind = \"memory\"\nsnapshot = \"counts\"");
    let first = site.serve_ready(&spec, &config).await;
    assert!(charge(&first.node, "acme", "pro", 7).await);
    first.stop().await;
    let second = site.serve_ready(&spec, &config).await;
    let only = |name: &str, used: u64| BTreeMap::from([(name.to_owned(), json!({ "eu": used }))]);
    assert_eq!(exported(&second.node, " --policy plan").await, Ok(only("acme", 7)));

    let mut checks = 0;
    eventually(SOON, "the previous window has the customer", async || {
        // A busy machine may miss a window, so the customer returns now and then.
        if checks % 200 == 0 {
            charge(&second.node, &format!("c{checks}"), "free", 5).await;
        }
        checks += 1;
        let export = exported(&second.node, " --policy brief --window previous").await?;
        ensure(export.iter().any(|(name, used)| name.starts_with('c') && used["eu"] == 5), || {
            format!("{export:?}")
        })
    })
    .await;
    let reason = exported(&second.node, "").await.expect_err("there are two policies");
    assert!(reason.contains("choose one of brief, plan"), "{reason}");
}

/// A webhook receiver that verifies event signatures.
#[derive(Default)]
pub(crate) struct EventReceiver {
    /// The IDs and bodies of accepted events.
    taken: Mutex<Vec<(String, Value)>>,
    is_down: AtomicBool,
}

async fn receive(
    State(receiver): State<Arc<EventReceiver>>,
    headers: HeaderMap,
    body: String,
) -> StatusCode {
    let header = |name| headers[name].to_str().expect("ASCII");
    let id = header("webhook-id");
    let time = header("webhook-timestamp").parse().expect("seconds");
    assert!(
        signed("standard", SECRET, id, &body, time)
            .iter()
            .all(|(name, value)| header(name) == value)
    );
    if receiver.is_down.load(Relaxed) {
        return StatusCode::SERVICE_UNAVAILABLE;
    }
    receiver.taken.lock().push((id.into(), serde_json::from_str(&body).expect("JSON")));
    StatusCode::NO_CONTENT
}

impl EventReceiver {
    /// Starts a receiver and returns it with a matching `[notify]` section.
    pub(crate) async fn start(site: &Site) -> (Arc<Self>, String) {
        let receiver = Arc::<Self>::default();
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("it is bound");
        let router = Router::new().fallback(receive).with_state(Arc::clone(&receiver));
        tokio::spawn(axum::serve(listener, router).into_future());
        site.write("notify-secret", &format!("whsec_{SECRET}\n"));
        (
            receiver,
            format!(
                "[notify]\nurl = \"http://{address}/hooks\"\nsecret_file = \"notify-secret\"\n"
            ),
        )
    }

    /// Waits for `times` deliveries of a customer's event and returns the last body. Asserts that they share one ID.
    pub(crate) async fn wait_for(&self, customer: &str, threshold: &str, times: usize) -> Value {
        eventually(SOON, &format!("{customer} has reached {threshold}"), async || {
            let mut events = self.taken.lock().clone();
            events.retain(|(_, event)| {
                event["data"]["labels"]["customer"] == customer
                    && event["data"]["threshold"] == threshold
            });
            assert!(
                events.iter().map(|(id, _)| id).collect::<BTreeSet<_>>().len() <= 1,
                "{events:?}"
            );
            ensure(events.len() >= times, || format!("{events:?}"))?;
            Ok(events.swap_remove(times - 1).1)
        })
        .await
    }
}

async fn cluster_with_events() -> (Cluster, Arc<EventReceiver>) {
    let mut cluster = ClusterBuilder::new(&["eu", "us"], POLICIES).redis(2).prepare().await;
    let (receiver, settings) = EventReceiver::start(cluster.site()).await;
    cluster.configure(|_, config| format!("{config}{settings}"));
    cluster.start_all().await;
    (cluster, receiver)
}

#[tokio::test]
async fn events_share_an_id_and_survive_receiver_and_node_failures() {
    let (mut cluster, receiver) = cluster_with_events().await;
    let (eu, us) = (cluster.node("eu-0").clone(), cluster.node("us-0").clone());
    assert!(charge(&eu, "acme", "pro", 799).await && charge(&eu, "acme", "pro", 1).await);
    let event = receiver.wait_for("acme", "80%", 1).await;
    let data = &event["data"];
    assert_eq!(
        (&event["type"], &data["policy"], &data["limit"]),
        (&json!("limit.threshold"), &json!("plan"), &json!("quota"))
    );
    assert_eq!(
        (&data["used"], &data["quota"], &data["labels"]["tier"]),
        (&json!(800), &json!(1_000), &json!("pro"))
    );
    assert!(data["window_end"].as_str() > event["timestamp"].as_str(), "{event}");

    // Only the combined usage crosses the threshold, and it does so during a partition. The next check raises the
    // event.
    cluster.cut_off("us").await;
    assert!(charge(&eu, "split", "free", 45).await && charge(&us, "split", "free", 45).await);
    cluster.heal().await;
    let split = [("route", "/api"), ("api_key", "secret-of-split")];
    cluster.wait_for_usage(&split, &[("eu", 45), ("us", 45)]).await;
    for node in cluster.nodes() {
        assert!(charge(node, "split", "free", 1).await);
    }
    receiver.wait_for("split", "80%", 2).await;

    receiver.is_down.store(true, Relaxed);
    assert!(charge(&eu, "late", "free", 100).await);
    eventually(SOON, "a node reports the receiver", async || {
        let mut reasons = String::new();
        for node in cluster.nodes_in("eu") {
            reasons += &node.readyz().await?.1["reasons"].to_string();
        }
        ensure(
            reasons.contains("events are queued for `notify.url`: the receiver returned 503"),
            || reasons,
        )
    })
    .await;
    cluster.kill("eu-0").await;
    receiver.is_down.store(false, Relaxed);
    receiver.wait_for("late", "80%", 1).await;
    receiver.wait_for("late", "100%", 1).await;
    // Each region sends an event once, however many of its nodes see the caller.
    let taken = receiver.taken.lock().clone();
    assert_eq!(
        taken.iter().filter(|(_, event)| event["data"]["labels"]["customer"] == "split").count(),
        2
    );
    cluster.stop().await;
}

#[tokio::test]
async fn events_follow_settled_usage_and_fire_again_after_a_reset_or_a_credit() {
    let (cluster, receiver) = cluster_with_events().await;
    let eu = cluster.node("eu-0");
    let us = cluster.node("us-0");
    let key = [("route", "/api"), ("api_key", "secret-of-acme")];
    let attributes =
        json!({ "route": "/api", "api_key": "secret-of-acme", "customer": "acme", "tier": "free" });
    let post = async |node: &NodeClient, path: &str, body: Value| {
        let response = node.request(Method::POST, path, &[], body.to_string()).await;
        assert_eq!(response.status, 200, "{}", response.text());
        response.json()
    };
    let admin = async |path: &str, body: Value| {
        let response = eu.request_admin(Method::POST, path, body.to_string()).await.unwrap();
        assert_eq!(response.status, 200, "{}", response.text());
    };
    let wait_for_exhaustion = async |deliveries: usize, distinct_ids: usize| {
        eventually(SOON, "the 100% events arrive", async || {
            let mut events = receiver.taken.lock().clone();
            events.retain(|(_, event)| event["data"]["threshold"] == "100%");
            let ids: BTreeSet<_> = events.iter().map(|(id, _)| id).collect();
            ensure(events.len() >= deliveries && ids.len() == distinct_ids, || {
                format!("{events:?}")
            })
        })
        .await;
    };

    // The quota looks exhausted, but 10 units are only reserved in each region.
    let reserve = json!({ "attributes": attributes, "cost": 10, "ttl_ms": 600_000 });
    let in_eu = post(eu, "/v1/reserve", reserve.clone()).await;
    let in_us = post(us, "/v1/reserve", reserve).await;
    cluster.wait_for_usage(&key, &[("eu", 10), ("us", 10)]).await;
    assert!(charge(eu, "acme", "free", 80).await);
    assert_eq!(receiver.wait_for("acme", "80%", 1).await["data"]["used"], 80);
    cluster.wait_for_usage(&key, &[("eu", 90), ("us", 10)]).await;
    wait_for_exhaustion(0, 0).await;

    // The last call is a settlement in `us` that changes no count. Both regions notice it.
    for (node, reserved) in [(eu, in_eu), (us, in_us)] {
        let settlement = json!({ "reservation": reserved["reservation"], "actual": 10 });
        post(node, "/v1/settle", settlement).await;
    }
    wait_for_exhaustion(2, 1).await;

    // After a reset, both regions use the same new ID.
    admin("/v1/reset", json!({ "attributes": attributes, "limit": "quota" })).await;
    cluster.wait_for_usage(&key, &[]).await;
    assert!(charge(eu, "acme", "free", 100).await);
    eventually(SOON, "us has the new usage", async || {
        let used = us.used(&key).await?;
        ensure(used == 100, || used.to_string())
    })
    .await;
    assert!(!charge(us, "acme", "free", 1).await);
    wait_for_exhaustion(4, 2).await;

    admin("/v1/credit", json!({ "attributes": attributes, "amount": 50 })).await;
    assert!(charge(eu, "acme", "free", 50).await);
    wait_for_exhaustion(5, 3).await;
    cluster.stop().await;
}

#[tokio::test]
async fn an_event_fires_while_a_region_with_usage_stays_unreachable() {
    let (cluster, receiver) = cluster_with_events().await;
    assert!(charge(cluster.node("us-0"), "acme", "free", 70).await);
    let key = [("route", "/api"), ("api_key", "secret-of-acme")];
    cluster.wait_for_usage(&key, &[("us", 70)]).await;

    cluster.cut_off("us").await;
    assert!(charge(cluster.node("eu-0"), "acme", "free", 10).await);
    eventually(3 * SOON, "the node stops waiting for the region", async || {
        ensure(cluster.logs().contains("may count its open reservations"), String::new)
    })
    .await;
    assert_eq!(receiver.wait_for("acme", "80%", 1).await["data"]["used"], 80);
    cluster.heal().await;
    cluster.stop().await;
}

#[tokio::test]
async fn delivers_report_events_and_event_floods() {
    let site = Site::new(POLICIES);
    let redis = RedisServer::start_restricted().await.expect("redis-server");
    let ((receiver, settings), spec) = (EventReceiver::start(&site).await, site.spec("eu", "eu-0"));
    site.write("token", "a-token-of-the-gateways");
    let config = site.config_alone(&spec, &store_with_long_timeout(&redis.url())) + &settings;
    let served = site
        .serve_ready(&spec, &config.replace("[listen]\n", "[listen]\ntoken_file = \"token\"\n"))
        .await;
    let body = json!({ "attributes": { "route": "/api", "api_key": "k", "customer": "reporter", "tier": "free" }, "cost": 150 });
    let url = format!("http://{}/v1/report", served.node.http);
    let token = [("authorization", "Bearer a-token-of-the-gateways")];
    HttpClient::default()
        .request(Method::POST, &url, &token, body.to_string())
        .await
        .expect("an answer");
    assert_eq!(receiver.wait_for("reporter", "100%", 1).await["data"]["used"], 150);

    for number in 0..500 {
        assert!(charge(&served.node, &format!("c{number}"), "free", 100).await);
    }
    served.node.metric_reaches(r#"tidegate_events_total{result="delivered"}"#, 1_002.0).await;
    assert_eq!(
        receiver.taken.lock().iter().map(|(id, _)| id).collect::<BTreeSet<_>>().len(),
        1_002
    );
}
