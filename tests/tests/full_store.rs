//! A flood of invented keys fills its own share of Redis, and harms no other policy.

use std::{collections::BTreeMap, fs};

use hyper::Method;
use serde_json::{Value, json};
use tidegate_tests::{
    SOON,
    cluster::{Cluster, ClusterBuilder},
    ensure, eventually,
    node::NodeClient,
    redis_server::RedisServer,
};

use crate::callers::command;

const POLICIES: &str = r#"
[[policy]]
name = "anonymous"
match = { visitor = "*" }
key = ["visitor"]
limit = [{ name = "day", quota = 1_000_000, window = "400d" }, { name = "uploads", quota = 3, window = "400d", unit = "files" }]

[[policy]]
name = "prepaid"
match = { account = "*" }
key = ["account"]
limit = [{ name = "credit", quota = 10, window = "400d", consistency = "strict" }]

[[policy]]
name = "metered"
match = { customer = "*" }
key = ["customer"]
labels = ["customer"]
limit = [{ name = "quota", quota = 10, window = "400d" }]
tier.unlimited.quota.quota = "unlimited"

[[policy]]
name = "gateway"
match = { user = "*", route = { not = "/login" } }
key = ["user"]
labels = ["user"]
on_store_failure = "open"
limit = [{ name = "quota", quota = 10, window = "400d" }]

[[policy]]
name = "trial"
match = { trial = "*" }
key = ["trial"]
shadow = true
limit = [{ name = "credit", quota = 10, window = "400d", consistency = "strict" }]

[[policy]]
name = "plan"
match = { subscriber = "*" }
key = ["subscriber"]
labels = ["subscriber"]
limit = [{ name = "quota", quota = 1_000_000, window = "400d", billed = true }]
"#;
const TOKEN: &str = "the-token-of-a-service-that-reports";
const LOGIN_RECIPE: &str = include_str!("../../docs/recipes/logins.md");

/// Starts regions with the policies above and those of the login recipe.
async fn start(regions: &[&str]) -> Cluster {
    let logins = LOGIN_RECIPE.split("```toml\n").nth(1).and_then(|rest| rest.split("```").next());
    let policies = format!("{POLICIES}{}", logins.expect("the recipe has policies"));
    let mut cluster = ClusterBuilder::new(regions, &policies).redis(1).prepare().await;
    fs::write(cluster.policies().with_file_name("token"), TOKEN).expect("written");
    cluster.configure(|_, config| config.replace("[listen]", "[listen]\ntoken_file = 'token'"));
    cluster.start_all().await;
    cluster.wait_until_recovered().await;
    cluster
}

async fn info(redis: &RedisServer, name: &str) -> u64 {
    let info: String = redis.command(&["INFO"]).await.expect("Redis responds");
    let value = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.and_then(|value| value.parse().ok()).expect("a number")
}

async fn configure(redis: &RedisServer, name: &str, value: &str) {
    redis.command::<()>(&["CONFIG", "SET", name, value]).await.expect("Redis responds");
}

/// Sets `maxmemory` to what is in use plus `bytes`.
async fn leave_free(redis: &RedisServer, bytes: u64) {
    let max = info(redis, "used_memory").await + bytes;
    configure(redis, "maxmemory", &max.to_string()).await;
}

/// Sends invented visitors until Redis accepts hardly any more.
async fn flood(node: &NodeClient) {
    const BATCH: usize = 250;
    for first in (0..100_000).step_by(BATCH) {
        let check = |n: usize| json!({ "attributes": { "visitor": format!("invented-{n}") } });
        let response = node.batch(&(first..first + BATCH).map(check).collect()).await.json();
        let results = response["results"].as_array().expect("results");
        let refused = results.iter().filter(|result| result["reason"] == "store_unavailable");
        if refused.count() > BATCH * 9 / 10 {
            return;
        }
    }
    panic!("the flood was never refused");
}

async fn post(node: &NodeClient, headers: &[(&str, &str)], body: Value) -> Value {
    node.request(Method::POST, "/v1/check", headers, body.to_string()).await.json()
}

/// Runs a command, and returns whether it succeeded and all that it printed.
async fn run(node: &NodeClient, words: &str) -> (bool, String) {
    let output = command(node, words).await;
    (
        output.status.success(),
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into(),
    )
}

async fn wait_for_status(node: &NodeClient, text: &str) {
    eventually(SOON, text, async || {
        let (_, status) = run(node, "status").await;
        ensure(status.contains(text), || status.clone())
    })
    .await;
}

async fn bills(node: &NodeClient) -> BTreeMap<String, u64> {
    let output = command(node, "export --policy metered").await;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let rows = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>().flatten();
    rows.map(|row| {
        (
            row["labels"]["customer"].as_str().expect("a row has it").into(),
            row["used"].as_u64().expect("a row has it"),
        )
    })
    .collect()
}

/// How many of these checks are admitted. Redis must decide them all.
async fn admitted(node: &NodeClient, attributes: &[(&str, &str)], checks: usize) -> usize {
    let mut count = 0;
    for _ in 0..checks {
        let decision = node.check(attributes, 1).await;
        assert!(!decision.degraded, "{attributes:?}: {decision:?}");
        count += usize::from(decision.allowed);
    }
    count
}

#[tokio::test]
async fn a_flood_leaves_other_policies_their_memory_in_every_region() {
    let cluster = start(&["eu", "us"]).await;
    let eu = cluster.node("eu-0");
    assert_eq!(admitted(eu, &[("customer", "old")], 4).await, 4);
    assert_eq!(admitted(eu, &[("visitor", "regular")], 1).await, 1);
    // The smaller region has to refuse merges.
    leave_free(cluster.redis("eu"), 5_500_000).await;
    leave_free(cluster.redis("us"), 5_000_000).await;
    flood(eu).await;
    cluster.wait_until_replicated().await;

    for node in cluster.nodes() {
        let name = &*node.name;
        assert_eq!(admitted(node, &[("account", name)], 3).await, 3);
        assert_eq!(admitted(node, &[("customer", name)], 12).await, 10);
        let login = [("route", "/login"), ("ip", "203.0.113.9"), ("user", name)];
        assert_eq!(admitted(node, &login, 7).await, 5);
        assert_eq!(admitted(node, &[("visitor", "regular")], 1).await, 1);
    }
    assert_eq!(admitted(eu, &[("customer", "old")], 7).await, 6);

    // The node limits a refused visitor itself, while Redis still decides the check's other policy.
    let mut refused = 0;
    for visitor in 0..5 {
        let customer = format!("mixed-{visitor}");
        let attributes = json!({ "visitor": visitor.to_string(), "customer": customer });
        for is_allowed in [true, true, true, false] {
            let body = json!({ "attributes": attributes, "costs": { "files": 1 } });
            let decision = post(eu, &[], body).await;
            assert_eq!(decision["allowed"], is_allowed, "{decision}");
            refused += usize::from(decision["degraded"] == true);
        }
    }
    assert!(refused > 0);
    assert_eq!(eu.metric("tidegate_pending_write_backs").await, Ok(0.0));

    // A report charges its other policy too.
    let bearer = format!("Bearer {TOKEN}");
    let mut refused = 0;
    for visitor in 0..5 {
        let attributes =
            json!({ "visitor": format!("late-{visitor}"), "customer": format!("mixed-{visitor}") });
        let body = json!({ "attributes": attributes, "cost": 2 });
        let response = eu
            .request(Method::POST, "/v1/report", &[("authorization", &bearer)], body.to_string())
            .await;
        assert_eq!(response.status, 200);
        refused += usize::from(response.json()["degraded"] == true);
    }
    assert!(refused > 0);
    wait_for_status(eu, "has dropped usage").await;

    let mixed = (0..5).map(|visitor| (format!("mixed-{visitor}"), 5));
    let spent = ["old", "eu-0", "us-0"].map(|customer| (customer.to_owned(), 10));
    assert_eq!(bills(eu).await, mixed.chain(spent).collect());

    assert!(run(eu, "override set customer=leaked --block").await.0);
    eventually(SOON, "the block reaches the other region", async || {
        let decision = cluster.node("us-0").check(&[("customer", "leaked")], 0).await;
        ensure(!decision.allowed, || format!("{decision:?}"))
    })
    .await;

    wait_for_status(eu, "policy \"anonymous\" takes the most space").await;
    for (policy, hint) in [("metered", "erase bills"), ("anonymus", "check the name")] {
        let (is_freed, message) = run(eu, &format!("store free {policy}")).await;
        assert!(!is_freed && message.contains(hint) && message.contains("--force"), "{message}");
    }
    assert!(!run(eu, "store free anonymus --force").await.0);
    assert!(run(eu, "store free anonymous").await.0);
    eventually(SOON, "no problem is left", async || {
        let (is_healthy, status) = run(eu, "status").await;
        ensure(is_healthy, || status)
    })
    .await;
    cluster.wait_for_log("free_memory").await;
    assert_eq!(admitted(eu, &[("visitor", "newcomer")], 1).await, 1);
    assert_eq!(bills(eu).await["old"], 10);
    cluster.stop().await;
}

/// Sends invented values of an attribute until Redis accepts none. Returns how many it has admitted.
async fn flood_protected(node: &NodeClient, attribute: &str, prefix: &str) -> usize {
    const BATCH: usize = 250;
    let mut admitted = 0;
    for first in (0..200_000).step_by(BATCH) {
        let check = |n: usize| json!({ "attributes": { attribute: format!("{prefix}-{n:0200}") } });
        let response = node.batch(&(first..first + BATCH).map(check).collect()).await.json();
        let results = response["results"].as_array().expect("results");
        match results.iter().filter(|result| result["allowed"] == true).count() {
            0 => return admitted,
            count => admitted += count,
        }
    }
    panic!("the flood was never refused");
}

/// Asserts that a new caller gets the denial that gateways and clients turn into a 503.
async fn assert_refused(node: &NodeClient, body: Value) {
    let response = node.request(Method::POST, "/v1/check", &[], body.to_string()).await;
    let decision = response.json();
    assert_eq!(response.status, 429, "{body}: {decision}");
    assert_eq!(decision["reason"], "store_unavailable", "{body}: {decision}");
}

#[tokio::test]
async fn a_billed_flood_leaves_the_last_tenth_to_stored_callers_in_every_region() {
    let mut cluster = start(&["eu", "us"]).await;
    let eu = cluster.node("eu-0");
    assert_eq!(admitted(eu, &[("customer", "old")], 1).await, 1);
    assert_eq!(admitted(eu, &[("account", "old")], 1).await, 1);
    for region in ["eu", "us"] {
        let redis = cluster.redis(region);
        redis.command::<()>(&["APPEND", "other", &"x".repeat(3_000_000)]).await.unwrap();
        configure(redis, "maxmemory", "12mb").await;
    }
    let invented = flood_protected(eu, "customer", "invented").await;
    cluster.wait_until_replicated().await;
    wait_for_status(eu, "less than a tenth of the store is free").await;

    // The other region may have a little space left.
    let invented = invented + flood_protected(cluster.node("us-0"), "customer", "other").await;
    let denial_history: Vec<String> =
        cluster.redis("eu").command(&["KEYS", "*top:*:1:*"]).await.unwrap();
    assert_eq!(denial_history, [""; 0], "refused callers take no space");
    for node in cluster.nodes() {
        assert_eq!(admitted(node, &[("customer", "old")], 2).await, 2);
        assert_eq!(admitted(node, &[("account", "old")], 2).await, 2);
    }

    // Keep the store in its last tenth while its clients' buffers shrink.
    leave_free(cluster.redis("eu"), 700_000).await;
    eventually(SOON, "the node has read the limit", async || {
        let decision = eu.check(&[("account", "new")], 0).await;
        ensure(!decision.allowed, || format!("{decision:?}"))
    })
    .await;
    for attributes in [
        json!({ "customer": "new" }),
        json!({ "account": "new" }),
        json!({ "customer": "new", "tier": "unlimited" }),
        json!({ "customer": "old", "subscriber": "new", "visitor": "new" }),
    ] {
        assert_refused(eu, json!({ "attributes": attributes })).await;
        assert_refused(eu, json!({ "attributes": attributes, "cost": 0 })).await;
    }
    let body = json!({ "attributes": { "customer": "new" } });
    let key = [("idempotency-key", "a-key-of-a-new-customer")];
    assert_eq!(post(eu, &key, body.clone()).await["allowed"], false);
    let reserve = json!({ "attributes": { "customer": "new" }, "cost": 1, "ttl_ms": 60_000 });
    let response = eu.request(Method::POST, "/v1/reserve", &[], reserve.to_string()).await;
    assert_eq!(response.json()["reason"], "store_unavailable");
    let check_id = [("x-user-id", "new"), ("tidegate-check-id", "0123456789abcdef")];
    for path in ["/v1/authorize", "/v1/reauthorize"] {
        let response = eu.request(Method::GET, path, &check_id, String::new()).await;
        assert_eq!(response.status, 429, "{path}");
        assert_eq!(response.header("tidegate-reason"), Some("store_unavailable"), "{path}");
    }

    // A shadow policy denies nothing, and the check's other policies are still charged.
    assert!(eu.check(&[("trial", "new"), ("customer", "old")], 1).await.allowed);

    // Usage that has been served is billed.
    let bearer = format!("Bearer {TOKEN}");
    let headers = [("authorization", &*bearer), ("idempotency-key", "a-key-of-served-usage")];
    for (path, customer) in [("/v1/report", "reported"), ("/v1/deliver?count=1", "delivered")] {
        let body = json!({ "attributes": { "customer": customer }, "cost": 2 });
        let response = eu
            .request(
                Method::POST,
                path,
                &headers[..1 + usize::from(customer == "delivered")],
                body.to_string(),
            )
            .await;
        assert_eq!(response.status, 200, "{}", response.text());
    }

    for region in ["eu", "us"] {
        let errors: String = cluster.redis(region).command(&["INFO", "errorstats"]).await.unwrap();
        assert!(!errors.contains("OOM"), "{region}: {errors}");
    }
    configure(cluster.redis("us"), "maxmemory", "0").await;
    cluster.wait_until_replicated().await;

    // Without Redis, the node admits only the callers that it knows. The restart lifts `maxmemory`.
    cluster.redis_mut("eu").shut_down().await;
    let eu = cluster.node("eu-0");
    for _ in 0..20 {
        assert_refused(eu, body.clone()).await;
    }
    assert!(eu.check(&[("customer", "old")], 1).await.allowed);
    cluster.redis_mut("eu").restart().await.expect("Redis starts");

    let eu = cluster.node("eu-0");
    eventually(SOON, "the refused key can be used", async || {
        let decision = post(eu, &key, body.clone()).await;
        ensure(decision["allowed"] == true, || decision.to_string())
    })
    .await;
    let expected = [("old", 7), ("reported", 2), ("delivered", 2), ("new", 1)];
    eventually(SOON, "exactly what was served is billed", async || {
        ensure(run(eu, "export --policy metered").await.0, || "the export fails".into())?;
        let bills = bills(eu).await;
        let named = expected.map(|(name, _)| (name, bills.get(name).copied().unwrap_or(0)));
        let found = (named, bills.len() - expected.len().min(bills.len()));
        ensure(found == (expected, invented), || format!("{found:?}, not {invented}"))
    })
    .await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_billed_flood_stops_before_a_redis_that_evicts_is_out_of_memory() {
    let cluster = start(&["eu"]).await;
    let (node, redis) = (cluster.node("eu-0"), cluster.redis("eu"));
    assert_eq!(admitted(node, &[("account", "old")], 1).await, 1);
    configure(redis, "maxmemory-policy", "volatile-lru").await;
    configure(redis, "maxmemory", "16mb").await;

    flood_protected(node, "customer", "invented").await;
    wait_for_status(node, "less than a tenth of the store is free").await;
    assert_eq!(admitted(node, &[("account", "old")], 2).await, 2);
    assert_eq!(info(redis, "evicted_keys").await, 0);
    cluster.stop().await;
}

/// The TTLs of the stored idempotency keys, in seconds.
async fn key_ttls(redis: &RedisServer) -> Vec<u64> {
    const SCRIPT: &str = "local ttls = {}
        for _, key in ipairs(redis.call('KEYS', '*')) do
            local ttl = redis.call('TTL', key)
            if ttl >= 0 and redis.call('TYPE', key).ok == 'string' then ttls[#ttls + 1] = ttl end
        end
        return ttls";
    redis.command(&["EVAL", SCRIPT, "0"]).await.expect("Redis responds")
}

#[tokio::test]
async fn a_busy_customers_idempotency_keys_expire_early_and_no_others() {
    let cluster = start(&["eu"]).await;
    let (node, redis) = (cluster.node("eu-0"), cluster.redis("eu"));
    let send = async |key: &str, customer: &str| {
        let body = json!({ "attributes": { "subscriber": customer } });
        let decision = post(node, &[("idempotency-key", key)], body).await;
        assert!(decision["allowed"] == true, "{decision}");
        decision["remaining"].clone()
    };
    let kept_for_an_hour =
        async || key_ttls(redis).await.iter().filter(|ttl| **ttl > 3_400).count();
    send("first", "busy").await;
    // Redis's own buffers can take so small a server into its last tenth.
    assert_eq!(admitted(node, &[("subscriber", "quiet")], 1).await, 1);
    // Space for 2,600 keys.
    leave_free(redis, 700_000).await;
    eventually(SOON, "the node knows the limit", async || {
        let max = node.metric("tidegate_store_max_bytes").await?;
        ensure(max < 1e7, || max.to_string())
    })
    .await;

    for key in 0..1_800 {
        send(&key.to_string(), "busy").await;
    }
    let kept = kept_for_an_hour().await;
    assert!((500..1_600).contains(&kept), "{kept}");
    assert!(node.metric("tidegate_ignored_idempotency_keys_total").await.unwrap() > 0.0);

    // A shortened key still makes a retry safe.
    assert_eq!(send("order", "busy").await, send("order", "busy").await);
    assert_eq!(kept_for_an_hour().await, kept);
    assert_eq!(send("order", "quiet").await, send("order", "quiet").await);
    assert_eq!(kept_for_an_hour().await, kept + 1);

    // A key that is written back is not shortened.
    configure(redis, "min-replicas-to-write", "1").await;
    eventually(SOON, "the node stops using Redis", async || {
        // Without a key of its own, its write-back would have a long-lived one only if a checkpoint came first.
        let body = json!({ "attributes": { "subscriber": "quiet" } });
        let decision = post(node, &[("idempotency-key", "probe")], body).await;
        ensure(decision["degraded"] == true, || decision.to_string())
    })
    .await;
    send("during the outage", "busy").await;
    configure(redis, "min-replicas-to-write", "0").await;
    eventually(SOON, "the key is written back", async || {
        let now = kept_for_an_hour().await;
        ensure(now == kept + 3, || format!("{now} after {kept}"))
    })
    .await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_full_cache_of_another_application_has_space_for_callers() {
    let cluster = start(&["eu"]).await;
    let (node, redis) = (cluster.node("eu-0"), cluster.redis("eu"));
    let host = info(redis, "total_system_memory").await;
    assert_eq!(node.metric("tidegate_store_max_bytes").await, Ok(host as f64));

    configure(redis, "maxmemory-policy", "volatile-lru").await;
    configure(redis, "maxmemory", "32000000").await;
    let page = "x".repeat(50_000);
    for key in 0..800 {
        redis.command::<()>(&["SET", &format!("page:{key}"), &page, "EX", "600"]).await.unwrap();
    }
    wait_for_status(node, "has evicted keys").await;

    for first in (0..8_000).step_by(250) {
        let check = |n: usize| json!({ "attributes": { "visitor": n.to_string() } });
        let response = node.batch(&(first..first + 250).map(check).collect()).await.json();
        let results = response["results"].as_array().expect("results");
        assert!(results.iter().all(|result| result["degraded"] == false), "{response}");
    }
    let (is_healthy, status) = run(node, "status").await;
    assert!(is_healthy, "{status}");
    cluster.stop().await;
}

#[tokio::test]
async fn a_flood_of_an_evicting_redis_spares_other_policies() {
    let cluster = start(&["eu"]).await;
    let (node, redis) = (cluster.node("eu-0"), cluster.redis("eu"));
    let login = |user| [("route", "/login"), ("ip", "203.0.113.9"), ("user", user)];
    assert_eq!(admitted(node, &[("customer", "old")], 4).await, 4);
    assert_eq!(admitted(node, &login("ada"), 2).await, 2);
    configure(redis, "maxmemory-policy", "volatile-lru").await;
    configure(redis, "maxmemory", "12000000").await;
    flood(node).await;

    assert_eq!(admitted(node, &login("ada"), 7).await, 3);
    assert_eq!(admitted(node, &login("bob"), 7).await, 5);
    assert_eq!(admitted(node, &[("customer", "old")], 7).await, 6);
    assert_eq!(bills(node).await["old"], 10);

    // Callers are refused, so this is a problem even on a Redis that evicts.
    eventually(SOON * 2, "the status names the flooded policy", async || {
        let (is_healthy, status) = run(node, "status").await;
        ensure(!is_healthy && status.contains("\"anonymous\" takes the most space"), || {
            status.clone()
        })
    })
    .await;
    cluster.stop().await;
}

#[tokio::test]
async fn freeing_a_policy_that_has_filled_redis_drops_its_queued_usage() {
    let cluster = start(&["eu"]).await;
    let (node, redis) = (cluster.node("eu-0"), cluster.redis("eu"));
    // Checks stop at the last tenth, but the usage of an outage is written back until Redis is full.
    configure(redis, "min-replicas-to-write", "1").await;
    for first in (0..10_000).step_by(250) {
        let check = |n: usize| json!({ "attributes": { "customer": format!("invented-{n}") } });
        node.batch(&(first..first + 250).map(check).collect()).await;
    }
    leave_free(redis, 1_000_000).await;
    configure(redis, "min-replicas-to-write", "0").await;
    eventually(SOON, "Redis is full", async || {
        let errors: String =
            redis.command(&["INFO", "errorstats"]).await.map_err(|error| error.to_string())?;
        ensure(errors.contains("OOM"), || errors.clone())
    })
    .await;
    assert!(node.metric("tidegate_pending_write_backs").await.unwrap() > 2_000.0);

    assert!(run(node, "store free metered --force").await.0);
    eventually(SOON, "the queue is empty", async || {
        let pending = node.metric("tidegate_pending_write_backs").await?;
        ensure(pending == 0.0, || pending.to_string())
    })
    .await;
    // Only the calls that were in flight may have been written.
    let output = command(node, "export --policy metered").await;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(String::from_utf8_lossy(&output.stdout).lines().count() < 500);
    cluster.stop().await;
}

/// Fills Redis with another application's keys until it has evicted many.
async fn force_evictions(redis: &RedisServer, policy: &str) {
    configure(redis, "maxmemory-policy", policy).await;
    leave_free(redis, 500_000).await;
    let (value, before) = ("x".repeat(10_000), info(redis, "evicted_keys").await);
    for key in 0..500 {
        redis
            .command::<()>(&["SET", &format!("{policy}:{key}"), &value, "EX", "600"])
            .await
            .expect("Redis responds");
    }
    assert!(info(redis, "evicted_keys").await > before);
    configure(redis, "maxmemory", "0").await;
}

#[tokio::test]
async fn evictions_spare_bills_or_fail_the_export() {
    let mut cluster = start(&["eu"]).await;
    for name in ["a", "b", "c"] {
        assert_eq!(
            admitted(cluster.node("eu-0"), &[("customer", name), ("account", name)], 10).await,
            10
        );
    }
    let expected = bills(cluster.node("eu-0")).await;

    // No cache can hide a loss.
    cluster.stop_all().await;
    force_evictions(cluster.redis("eu"), "volatile-lru").await;
    cluster.start_all().await;
    cluster.wait_until_recovered().await;
    assert_eq!(bills(cluster.node("eu-0")).await, expected);
    assert_eq!(admitted(cluster.node("eu-0"), &[("account", "a")], 1).await, 0);
    wait_for_status(cluster.node("eu-0"), "has evicted keys").await;
    eventually(SOON, "a Redis with enough memory is healthy again", async || {
        let (is_healthy, status) = run(cluster.node("eu-0"), "status").await;
        ensure(is_healthy, || status.clone())
    })
    .await;

    // No node sees the policy under which these happen.
    cluster.stop_all().await;
    configure(cluster.redis("eu"), "maxmemory-policy", "noeviction").await;
    cluster.start_all().await;
    bills(cluster.node("eu-0")).await;
    cluster.stop_all().await;
    force_evictions(cluster.redis("eu"), "allkeys-random").await;
    configure(cluster.redis("eu"), "maxmemory-policy", "noeviction").await;
    cluster.start_all().await;
    let assert_export_fails = async |node: &NodeClient| {
        eventually(SOON, "the export names the evictions", async || {
            let (is_exported, message) = run(node, "export --policy metered").await;
            assert!(!is_exported, "{message}");
            ensure(message.contains("--allow-evictions"), || message.clone())
        })
        .await;
        let (is_exported, message) = run(node, "export --policy metered --allow-evictions").await;
        assert!(is_exported, "{message}");
    };
    assert_export_fails(cluster.node("eu-0")).await;

    // Neither the node nor the server remembers, and the policy is safe again.
    cluster.stop_all().await;
    cluster.redis("eu").command::<()>(&["SAVE"]).await.unwrap();
    cluster.redis_mut("eu").kill_and_restart().await;
    cluster.start_all().await;
    assert_eq!(info(cluster.redis("eu"), "evicted_keys").await, 0);
    assert_export_fails(cluster.node("eu-0")).await;
    cluster.stop().await;
}
