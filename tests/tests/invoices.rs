//! Overage, days and free statuses on real nodes, against a ledger of every admitted unit.
//!
//! Set `INVOICE_CUSTOMERS` to try more sequences of plans.

use std::{collections::BTreeMap, convert::Infallible, env, net::Ipv4Addr};

use hyper::{Method, Request, Response};
use rand::{RngExt as _, SeedableRng as _, rngs::Xoshiro256PlusPlus};
use serde_json::{Value, json};
use tidegate_client::{Client, GlobalKeyExtractor, RateLimitLayer};
use tidegate_tests::{
    SOON,
    cluster::{Cluster, ClusterBuilder},
    ensure, eventually,
    gateway::{Gateway, GatewaySetup, files_of},
    node::NodeClient,
};
use tower::{Layer as _, ServiceExt as _, service_fn};

use crate::callers::command;

const POLICIES: &str = r#"
[[policy]]
name = "plan"
match = { customer = "**" }
key = ["customer"]
labels = ["customer", "tier"]
on_store_failure = "open"
tier.free = {}
tier.small = { quota.monthly = 50, overage = ["monthly"] }
tier.large = { quota.monthly = 200, overage = ["monthly"] }
tier.flat.quota.monthly = "unlimited"

[[policy.limit]]
name = "monthly"
quota = 20
window = "31d"
days = true
free_statuses = ["5xx", "429"]
"#;
const TIERS: [(&str, Option<u64>); 4] =
    [("free", None), ("small", Some(50)), ("large", Some(200)), ("flat", None)];

#[derive(Default)]
struct Ledger {
    used: u64,
    overage: u64,
    by_tier: BTreeMap<String, u64>,
}

impl Ledger {
    fn add(&mut self, (tier, included): (&str, Option<u64>), cost: u64) {
        self.used += cost;
        self.overage += included.map_or(0, |quota| self.used.saturating_sub(quota).min(cost));
        *self.by_tier.entry(tier.into()).or_default() += cost;
    }
}

async fn export(node: &NodeClient, options: &str) -> Vec<Value> {
    eventually(SOON, "the export succeeds", async || {
        let words = format!("export --policy plan --limit monthly {options}");
        let output = command(node, words.trim_end()).await;
        ensure(output.status.success(), || format!("{output:?}"))?;
        Ok(serde_json::Deserializer::from_slice(&output.stdout).into_iter().flatten().collect())
    })
    .await
}

fn sum(rows: &[Value], customer: &str, field: &str) -> u64 {
    let own = rows.iter().filter(|row| row["labels"]["customer"] == customer);
    own.map(|row| row[field].as_u64().unwrap()).sum()
}

async fn check(node: &NodeClient, customer: &str, tier: &str, cost: u64) -> Value {
    node.check_raw(&[("customer", customer), ("tier", tier)], cost).await.json()
}

async fn redeem(node: &NodeClient, check: &Value, status: u16) -> u16 {
    let body = json!({ "receipt": check["receipt"], "status": status });
    node.request(Method::POST, "/v1/refund", &[], body.to_string()).await.status
}

async fn start(regions: &[&str], nodes: usize, policies: &str) -> Cluster {
    let cluster = ClusterBuilder::new(regions, policies).redis(nodes).start().await;
    for region in regions.iter().filter(|_| nodes > 1) {
        cluster.wait_for_siblings(region).await;
    }
    cluster
}

#[tokio::test]
async fn random_plans_are_invoiced_as_the_ledger_says() {
    let cluster = start(&["eu", "us"], 2, POLICIES).await;
    let customers = env::var("INVOICE_CUSTOMERS").map_or(24, |count| count.parse().unwrap());
    let mut ledgers: Vec<_> = (0..customers).map(|_| Ledger::default()).collect();
    let mut random = Xoshiro256PlusPlus::seed_from_u64(1);

    for _ in 0..6 {
        for (number, ledger) in ledgers.iter_mut().enumerate() {
            // Every other customer stays in one region, where its terms are always known.
            let nodes = &["eu-0", "eu-1", "us-0", "us-1"][..2 + number % 2 * 2];
            let tier = TIERS[random.random_range(0..4)];
            for _ in 0..random.random_range(0..4) {
                let (node, cost) =
                    (nodes[random.random_range(0..nodes.len())], random.random_range(1..40));
                let response = check(cluster.node(node), &format!("c{number}"), tier.0, cost).await;
                if response["allowed"] == true && random.random_ratio(1, 5) {
                    assert_eq!(redeem(cluster.node(node), &response, 502).await, 200);
                } else if response["allowed"] == true {
                    ledger.add(tier, cost);
                }
            }
        }

        cluster.wait_until_replicated().await;
        let node = cluster.node("us-1");
        let (rows, days, tiers) = (
            export(node, "").await,
            export(node, "--by day").await,
            export(node, "--by tier").await,
        );
        for (number, ledger) in ledgers.iter().enumerate() {
            let name = format!("c{number}");
            let totals = |rows| (sum(rows, &name, "used"), sum(rows, &name, "overage"));
            let (used, overage) = totals(&rows);
            assert_eq!([totals(&days), totals(&tiers)], [(used, overage); 2], "{name}");
            assert!(used == ledger.used && overage <= ledger.overage, "{name}: {used}, {overage}");
            assert!(
                number % 2 == 1 || overage == ledger.overage,
                "{name}: {overage} of {}",
                ledger.overage
            );

            let own =
                tiers.iter().filter(|row| row["labels"]["customer"] == name && row["used"] != 0);
            let by_tier: Value = own
                .map(|row| (row["labels"]["tier"].as_str().unwrap(), row["used"].clone()))
                .collect();
            assert_eq!(by_tier, json!(ledger.by_tier), "{name}");
        }
    }
    assert!(ledgers.iter().any(|ledger| ledger.overage > 0 && ledger.by_tier.len() > 2));
    cluster.stop().await;
}

#[tokio::test]
async fn an_outage_adds_overage_only_under_terms_that_allow_it() {
    let mut cluster = start(&["eu", "us"], 1, POLICIES).await;
    for (customer, tier) in [("capped", "free"), ("steady", "small"), ("upgraded", "small")] {
        check(cluster.node("eu-0"), customer, tier, 15).await;
    }
    check(cluster.node("eu-0"), "upgraded", "small", 45).await;
    export(cluster.node("us-0"), "").await;
    cluster.wait_until_replicated().await;

    cluster.kill_redis("eu").await;
    let node = cluster.node("eu-0");
    for (customer, tier) in [("capped", "free"), ("steady", "small"), ("upgraded", "flat")] {
        for _ in 0..4 {
            assert_eq!(check(node, customer, tier, 15).await["degraded"], true);
        }
    }
    let failed = check(node, "steady", "small", 7).await;
    assert_eq!(redeem(node, &failed, 500).await, 200);
    cluster.redis_mut("eu").restart().await.unwrap();

    eventually(SOON, "the export has the outage", async || {
        let rows = export(cluster.node("us-0"), "--by day --allow-evictions").await;
        let found = ["capped", "steady", "upgraded"]
            .map(|it| (sum(&rows, it, "used"), sum(&rows, it, "overage")));
        ensure(found == [(75, 0), (75, 25), (120, 10)], || format!("{rows:#?}"))
    })
    .await;
    cluster.stop().await;
}

#[tokio::test]
async fn an_import_keeps_the_overage_and_is_its_own_part() {
    let (old, new) = (start(&["eu"], 1, POLICIES).await, start(&["eu"], 1, POLICIES).await);
    for (customer, tier, cost) in
        [("a", "small", 80), ("a", "flat", 500), ("b", "flat", 500), ("b", "small", 3)]
    {
        check(old.node("eu-0"), customer, tier, cost).await;
    }
    let node = new.node("eu-0");
    let [file, split] = ["usage.csv", "days.csv"].map(|name| old.site().write(name, ""));
    export(old.node("eu-0"), &format!("--out {}", file.display())).await;
    export(old.node("eu-0"), &format!("--by day --out {}", split.display())).await;

    let refused = format!("{:?}", command(node, &format!("import {}", split.display())).await);
    assert!(refused.contains("without --by"), "{refused}");
    let imported = command(node, &format!("import {}", file.display())).await;
    assert!(imported.status.success(), "{imported:?}");
    check(node, "b", "small", 4).await;

    let rows = export(node, "--by day").await;
    assert_eq!([sum(&rows, "a", "overage"), sum(&rows, "b", "overage")], [30, 7], "{rows:#?}");
    let usage = node
        .request(Method::GET, "/v1/usage?customer=b&tier=flat&include=days", &[], "")
        .await
        .json();
    let limit = &usage["policies"][0]["limits"][0];
    assert_eq!(
        (&limit["unlimited"], &limit["used"], &limit["allowed"]),
        (&json!(true), &json!(507), &json!(true))
    );
    assert_eq!(
        limit["days"][0],
        json!({ "day": null, "source": "import", "used": 503, "overage": 3 })
    );
    assert!(limit["days"][1]["day"].is_string() && limit["days"][1]["used"] == 4, "{limit}");
    let printed = String::from_utf8(command(node, "usage b").await.stdout).unwrap();
    assert!(printed.contains("imported: 503, with an overage of 3"), "{printed}");

    let denied = node.usage(&[("customer", "b"), ("tier", "free")]).await.unwrap();
    assert!(denied["allowed"] == false && denied["retry_after_ms"].is_u64(), "{denied}");
    old.stop().await;
    new.stop().await;
}

#[tokio::test]
async fn a_trial_counts_past_the_quota_and_is_never_overage() {
    let trial = POLICIES.replace("name = \"plan\"", "name = \"plan\"\nshadow = true");
    let cluster = start(&["eu"], 1, &trial).await;
    let node = cluster.node("eu-0");
    for (used, is_shadow) in [(15, false), (30, true), (45, true)] {
        let response = check(node, "a", "free", 15).await;
        assert_eq!(
            (&response["limits"][0]["used"], &response["shadow"]),
            (&json!(used), &json!(is_shadow))
        );
    }
    let failed = check(node, "a", "free", 7).await;
    assert_eq!(redeem(node, &failed, 500).await, 200);
    check(node, "a", "small", 100).await;

    cluster.write_policies(POLICIES);
    eventually(SOON, "the trial has ended", async || {
        let response = check(node, "probe", "free", 21).await;
        ensure(response["allowed"] == false, || response.to_string())
    })
    .await;
    check(node, "a", "small", 2).await;
    let rows = export(node, "").await;
    assert_eq!((sum(&rows, "a", "used"), sum(&rows, "a", "overage")), (147, 2));
    cluster.stop().await;
}

#[tokio::test]
async fn a_refund_after_an_upgrade_leaves_no_overage() {
    let anchored = POLICIES.replace("window = \"31d\"", "window = 'month'\nanchor = 'since'");
    let cluster = start(&["eu"], 1, &anchored).await;
    let node = cluster.node("eu-0");
    let send = async |path, body: Value| {
        node.request(Method::POST, path, &[], body.to_string()).await.json()
    };
    let body = |customer, tier, cost| json!({ "attributes": { "customer": customer, "tier": tier, "since": "2026-03-17" }, "cost": cost });

    send("/v1/check", body("a", "small", 52)).await;
    let failed = send("/v1/check", body("a", "small", 30)).await;
    send("/v1/check", body("a", "flat", 100)).await;
    assert_eq!(redeem(node, &failed, 500).await, 200);

    let mut reservation = body("b", "small", 1_000);
    reservation["ttl_ms"] = json!(60_000);
    let reserved = send("/v1/reserve", reservation).await;
    send("/v1/check", body("b", "large", 20)).await;
    send("/v1/settle", json!({ "reservation": reserved["reservation"], "actual": 55 })).await;

    // Neither another request's refund nor a later downgrade changes what comes off.
    send("/v1/check", body("c", "small", 81)).await;
    let failed = send("/v1/check", body("c", "small", 1)).await;
    send("/v1/check", body("c", "large", 10)).await;
    let other = send("/v1/check", body("c", "large", 30)).await;
    assert_eq!([redeem(node, &other, 500).await, redeem(node, &failed, 500).await], [200; 2]);

    send("/v1/check", body("d", "large", 202)).await;
    let failed = send("/v1/check", body("d", "large", 30)).await;
    send("/v1/check", body("d", "flat", 10)).await;
    send("/v1/check", body("d", "small", 40)).await;
    assert_eq!(redeem(node, &failed, 500).await, 200);

    let rows = export(node, "").await;
    let found = ["a", "b", "c", "d"].map(|it| (sum(&rows, it, "used"), sum(&rows, it, "overage")));
    assert_eq!(found, [(152, 2), (75, 5), (91, 31), (252, 42)], "{reserved}");
    cluster.stop().await;
}

#[tokio::test]
async fn a_receipt_refunds_its_own_charge_once_in_its_region() {
    let rate = "\n[[policy.limit]]\nname = 'rate'\nquota = 99\nwindow = '400d'\nbilled = false\n";
    let cluster = start(&["eu", "us"], 2, &format!("{POLICIES}{rate}")).await;
    let [eu, sibling, us] = ["eu-0", "eu-1", "us-0"].map(|name| cluster.node(name));
    let body = json!({ "attributes": { "customer": "a", "tier": "flat" }, "cost": 3 }).to_string();
    let send = async |node: &NodeClient, headers: &[(&str, &str)]| {
        node.request(Method::POST, "/v1/check", headers, body.clone()).await.json()
    };
    let paid = send(eu, &[("prefer", "return=minimal")]).await;
    assert!(paid["receipt"].as_str().unwrap().starts_with("5xx.429."), "{paid}");
    assert_eq!([redeem(eu, &paid, 404).await, redeem(us, &paid, 500).await], [404, 404]);

    // The first response of each of these is lost.
    let id = ("tidegate-check-id", "0123456789abcdef");
    let first = send(eu, &[id]).await;
    let retried = send(sibling, &[id, ("tidegate-retry", "0")]).await;
    let keyed = [
        send(eu, &[("idempotency-key", "k")]).await,
        send(sibling, &[("idempotency-key", "k")]).await,
    ];
    for check in keyed.iter().chain([&retried, &retried, &first]) {
        assert_eq!(redeem(sibling, check, 429).await, 200, "{check}");
    }
    for (status, key) in [("&status=503", "free"), ("&status=404", "billed")] {
        let path = format!("/v1/deliver?count=10{status}");
        assert_eq!(
            eu.request(Method::POST, &path, &[("idempotency-key", key)], body.clone()).await.status,
            200
        );
    }

    assert_eq!(sum(&export(eu, "").await, "a", "used"), 3 + 30);
    let limits = eu.usages(&[("customer", "a"), ("tier", "flat")]).await.unwrap();
    assert!(limits.iter().any(|limit| limit["name"] == "rate" && limit["used"] == 9), "{limits:?}");
    cluster.stop().await;
}

#[tokio::test]
async fn in_the_tower_layer_failures_are_free() {
    let policies = POLICIES.replace("customer", "method");
    let cluster = start(&["eu"], 1, &policies).await;
    let node = cluster.node("eu-0");
    let url = format!("http://{}", node.http);
    let client = Client::builder().node(url).timeout(SOON).build().unwrap();
    let app = service_fn(async |request: Request<u16>| {
        Ok::<_, Infallible>(Response::builder().status(*request.body()).body(()).unwrap())
    });
    let service = RateLimitLayer::new(client.clone()).key(GlobalKeyExtractor).layer(app);

    for status in [200, 502, 404, 500, 429, 200] {
        let response = service.clone().oneshot(Request::get("/").body(status).unwrap()).await;
        let response = response.unwrap();
        assert_eq!(response.status(), status);
        assert!(!format!("{:?}", response.headers()).contains("5xx"));
    }
    client.close().await;
    assert_eq!(export(node, "").await[0]["used"], 3);
    cluster.stop().await;
}

async fn failures_are_free(gateway: Gateway, page: &str) {
    let mut files = files_of(page);
    let policies = POLICIES.replace("customer", "api_key");
    files.get_mut("policies.toml").expect("every page has it").push_str(&policies);
    let setup = GatewaySetup::start_from(gateway, files, &[]).await;
    let node = &setup.node().node;

    for (count, status) in (1..).zip([200, 502, 404, 500, 429, 200]) {
        let first = format!("GET /status/{status}");
        let response = setup.request(setup.new_client(), &first, &["X-API-Key: k"], "").await;
        assert_eq!(response.status, status, "{page}: request {count}");
        assert!(!response.text.to_lowercase().contains("receipt"), "{}", response.text);
    }
    eventually(SOON, &format!("{page} has refunded the failures"), async || {
        let rows = export(node, "").await;
        ensure(rows.len() == 1 && rows[0]["used"] == 3, || format!("{rows:?}"))
    })
    .await;
    let asking = ["X-API-Key: k", "Tidegate-Wants-Receipt: 1"];
    let response = setup.request(Ipv4Addr::LOCALHOST, "GET /status/200", &asking, "").await;
    assert!(!response.text.contains("5xx."), "{}", response.text);
}

#[tokio::test]
async fn on_nginx_failures_are_free() {
    failures_are_free(Gateway::Nginx, "nginx").await;
}

#[tokio::test]
async fn on_kong_failures_are_free() {
    failures_are_free(Gateway::Kong, "kong").await;
}

#[tokio::test]
async fn on_haproxy_failures_are_free() {
    failures_are_free(Gateway::HaProxy, "haproxy").await;
}

#[tokio::test]
async fn on_envoy_failures_are_free() {
    failures_are_free(Gateway::Envoy, "envoy").await;
}
