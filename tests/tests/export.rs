//! Exports either return correct data or fail, tested on real nodes with Redis.

use hyper::Method;
use serde_json::{Value, json};
use tidegate_core::policy::PolicySet;
use tidegate_limiter::{
    Limiter, LimiterConfig,
    fleet::{ExportOptions, LimitChoice, QueryError},
};
use tidegate_tests::{
    SOON,
    cluster::ClusterBuilder,
    ensure, eventually,
    node::NodeClient,
    redis_server::RedisServer,
    site::{Site, store_with_long_timeout},
    skewed_redis::SkewedRedis,
};

use crate::callers::command;

const POLICIES: &str = r#"
[[policy]]
name = "plan"
key = ["customer"]
labels = ["customer"]
limit = [{ name = "quota", quota = 1_000, window = "400d" }]
"#;
const CALLER: [(&str, &str); 1] = [("customer", "acme")];

/// The rows of a successful export, and the command's messages.
async fn export(node: &NodeClient, options: &str) -> (Option<Vec<Value>>, String) {
    let output = command(node, &format!("export{options}")).await;
    let rows = serde_json::Deserializer::from_slice(&output.stdout).into_iter().flatten();
    let messages = String::from_utf8_lossy(&output.stderr).into();
    (output.status.success().then(|| rows.collect()), messages)
}

/// The total of the first export that succeeds.
async fn exported_total(node: &NodeClient, options: &str) -> u64 {
    let rows = eventually(SOON, "an export succeeds", async || {
        let (rows, messages) = export(node, options).await;
        rows.ok_or(messages)
    });
    rows.await.iter().filter_map(|row| row["used"].as_u64()).sum()
}

#[tokio::test]
async fn unwritten_usage_blocks_exports_and_imports_of_its_window() {
    let cluster = ClusterBuilder::new(&["eu", "us"], POLICIES).redis(2).start().await;
    cluster.wait_for_siblings("eu").await;
    let holder = cluster.node("eu-1");
    let remote = cluster.node("us-0");
    let set_max_memory = async |bytes: &str| {
        cluster.redis("eu").command::<()>(&["CONFIG", "SET", "maxmemory", bytes]).await.unwrap();
    };
    assert!(holder.check(&CALLER, 10).await.allowed);
    // Unwritten labels would block every window.
    eventually(SOON, "the labels are stored", async || {
        let (rows, messages) = export(remote, "").await;
        ensure(rows.iter().flatten().any(|row| row["labels"].is_object()), || messages.clone())
    })
    .await;
    set_max_memory("1").await;
    assert!(holder.check(&CALLER, 50).await.allowed);

    let import = json!({ "rows": [{ "attributes": { "customer": "acme" }, "used": 60 }] });
    let (blocked, forced, previous, import) = tokio::join!(
        export(remote, ""),
        export(remote, " --allow-missing"),
        export(holder, " --window previous"),
        remote.request_admin(Method::POST, "/v1/import", import.to_string()),
    );
    assert!(blocked.0.is_none() && blocked.1.contains("--allow-missing"), "{blocked:?}");
    assert!(blocked.1.contains("eu/eu-1 is not ready"), "{blocked:?}");
    assert!(forced.0.is_some() && forced.1.contains("eu/eu-1"), "{forced:?}");
    assert!(previous.0.is_some(), "{previous:?}");
    assert_eq!(import.unwrap().status, 503);

    set_max_memory("0").await;
    assert_eq!(exported_total(remote, "").await, 60);
    cluster.stop().await;
}

#[tokio::test]
async fn waits_for_a_wiped_store_to_heal_and_names_crashed_nodes() {
    let mut cluster = ClusterBuilder::new(&["eu"], POLICIES).redis(2).start().await;
    cluster.wait_for_siblings("eu").await;
    for round in 1..=3 {
        assert!(cluster.node("eu-1").check(&CALLER, 10).await.allowed);
        cluster.redis("eu").wipe().await;
        assert_eq!(exported_total(cluster.node("eu-0"), " --allow-evictions").await, 10 * round);
    }

    cluster.kill("eu-1").await;
    eventually(SOON, "the export names the crashed node", async || {
        let (rows, messages) = export(cluster.node("eu-0"), " --allow-evictions").await;
        ensure(rows.is_some() && messages.contains("node eu/eu-1"), || messages.clone())
    })
    .await;
    cluster.stop().await;
}

async fn post(node: &NodeClient, path: &str, body: Value) -> Value {
    let response = node.request(Method::POST, path, &[], body.to_string()).await;
    assert_eq!(response.status, 200, "{}", response.text());
    response.json()
}

async fn wait_for_row(node: &NodeClient, window: &str, used: u64, is_final: bool) {
    eventually(SOON, &format!("the {window} window has {used} units"), async || {
        let (rows, messages) = export(node, &format!(" --window {window}")).await;
        let row = rows.and_then(|mut rows| rows.pop()).ok_or(messages)?;
        ensure(row["used"] == used && row["final"] == is_final, || row.to_string())
    })
    .await;
}

#[tokio::test]
async fn a_row_is_final_once_its_window_and_its_reservations_have_ended() {
    let redis = SkewedRedis::start().await.unwrap();
    let into_next_hour = 3_660 - redis.true_time().await % 3_600;
    redis.set_ahead(into_next_hour).await;
    let cluster = ClusterBuilder::new(&["eu"], &POLICIES.replace("400d", "1h"))
        .store("eu", 1, &store_with_long_timeout(&redis.url()))
        .start()
        .await;
    let node = cluster.node("eu-0");
    let reserve = async |cost: u64, ttl_ms: u64| {
        let body = json!({ "attributes": { "customer": "acme" }, "cost": cost, "ttl_ms": ttl_ms });
        post(node, "/v1/reserve", body).await["reservation"].clone()
    };
    assert!(node.check(&CALLER, 5).await.allowed);
    wait_for_row(node, "current", 5, false).await;
    let reservation = reserve(100, 86_400_000).await;

    redis.set_ahead(into_next_hour + 3_600).await;
    wait_for_row(node, "previous", 105, false).await;
    // These expire sooner, which pushes the old reservation off the record's first page.
    for _ in 0..70 {
        reserve(1, 600_000).await;
    }
    wait_for_row(node, "previous", 105, false).await;

    post(node, "/v1/settle", json!({ "reservation": reservation, "actual": 30 })).await;
    wait_for_row(node, "previous", 35, true).await;
    cluster.stop().await;
}

#[tokio::test]
async fn includes_the_labels_of_a_check_just_before_it() {
    let cluster = ClusterBuilder::new(&["eu"], POLICIES).start().await;
    let node = cluster.node("eu-0");
    for customer in ["first", "second", "third", "fourth"] {
        assert!(node.check(&[("customer", customer)], 1).await.allowed);
        let response = node.request_admin(Method::GET, "/v1/export", "").await.unwrap();
        assert!(response.text().contains(customer), "{}", response.text());
    }
    cluster.stop().await;
}

#[tokio::test]
async fn a_moved_billing_date_leaves_the_final_row_alone() {
    const DAY: i64 = 86_400;
    const AVERAGE_MONTH: i64 = 2_629_746;
    let redis = SkewedRedis::start().await.unwrap();
    // Around the 10th of a month.
    let start = AVERAGE_MONTH - redis.true_time().await % AVERAGE_MONTH + 9 * DAY;
    redis.set_ahead(start).await;
    let policies = POLICIES.replace(r#""400d""#, r#""month", anchor = "date""#);
    let cluster = ClusterBuilder::new(&["eu"], &policies)
        .store("eu", 1, &store_with_long_timeout(&redis.url()))
        .start()
        .await;
    let node = cluster.node("eu-0");
    assert!(node.check(&[CALLER[0], ("date", "2026-01-02")], 5).await.allowed);
    wait_for_row(node, "current", 5, false).await;
    redis.set_ahead(start + 30 * DAY).await;
    wait_for_row(node, "previous", 5, true).await;

    let moved = [CALLER[0], ("date", "2026-01-20")];
    assert!(node.check(&moved, 1_000).await.allowed);
    wait_for_row(node, "current", 1_000, false).await;
    assert!(command(node, "credit --amount 7 customer=acme").await.status.success());
    assert!(node.check(&moved, 7).await.allowed);
    assert_eq!(node.used(&moved).await, Ok(1_007));
    assert!(node.used(&CALLER).await.is_err(), "a usage query needs the date");

    let reset =
        json!({ "attributes": { "customer": "acme", "date": "2026-01-20" }, "limit": "quota" });
    node.request_admin(Method::POST, "/v1/reset", reset.to_string()).await.unwrap();
    assert_eq!(node.used(&moved).await, Ok(0));
    wait_for_row(node, "previous", 5, true).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_credit_before_the_first_request_has_labels_and_a_quota() {
    let cluster = ClusterBuilder::new(&["eu"], POLICIES).start().await;
    let node = cluster.node("eu-0");
    assert!(command(node, "credit --amount 7 customer=acme").await.status.success());

    let (rows, messages) = export(node, "").await;
    let row = &rows.expect(&messages)[0];
    assert_eq!(
        json!([row["labels"]["customer"], row["quota"], row["credit"]]),
        json!(["acme", 1_000, 7])
    );
    cluster.stop().await;
}

#[tokio::test]
async fn a_huge_cost_does_not_stop_metering() {
    let policies = format!("{POLICIES}tier.internal.quota = {{ quota = 'unlimited' }}");
    let cluster = ClusterBuilder::new(&["eu"], &policies).redis(1).start().await;
    let node = cluster.node("eu-0");
    let caller = [CALLER[0], ("tier", "internal")];
    assert!(node.check_raw(&caller, (1 << 53) - 1).await.text().contains("too large to meter"));
    assert!(node.check(&caller, 5).await.allowed);
    assert_eq!(exported_total(node, "").await, 5);
    cluster.stop().await;
}

#[tokio::test]
async fn fails_if_the_store_loses_data_halfway() {
    let redis = RedisServer::start().await.unwrap();
    let site = Site::new(POLICIES);
    let store = store_with_long_timeout(&redis.url());
    let cluster = site.spec("eu", "eu-0").cluster_of_one();
    let config = format!(
        "region = 'eu'\nlisten.deadline = '10s'\n[store]\nallow_volatile = true\n{store}{cluster}"
    );
    let config = LimiterConfig::parse(&config, site.home()).unwrap();
    let builder = Limiter::builder().config(config).policies(PolicySet::parse(POLICIES).unwrap());
    let (_limiter, tasks) = builder.start().await.unwrap();
    let mut export = eventually(SOON, "an export starts", async || {
        let export =
            tasks.fleet().exports.start(LimitChoice::default(), ExportOptions::default()).await;
        export.map_err(|error| error.to_string())
    })
    .await;

    redis.wipe().await;
    let result = export.next_rows().await;
    assert!(matches!(result, Err(QueryError::StoreChanged(_))), "{result:?}");
}
