//! Resets and credits across three Redis-backed regions, including the login lockout example.

use hyper::Method;
use serde_json::{Value, json};
use tidegate_tests::{
    SOON, cluster::ClusterBuilder, ensure, eventually, http::HttpResponse, node::NodeClient,
};

use crate::callers::command;

const LOGIN: &str = include_str!("../../config/login.example.toml");
const TOKEN: &str = "the-token-of-gateways";
const QUOTAS: &str = r#"
[[policy]]
name = "plan"
key = ["customer"]
labels = ["customer"]
limit = [
    { name = "loose", quota = 30, window = "year" },
    { name = "exact", quota = 30, window = "year", consistency = "strict", wait = "2s" },
    { name = "rate", quota = 1000, window = "1s", algorithm = "token-bucket", scope = "region" },
]
"#;

const fn login<'a>(ip: &'a str, user: &'a str) -> [(&'a str, &'a str); 3] {
    [("route", "/login"), ("ip", ip), ("user", user)]
}

async fn reset(node: &NodeClient, token: &str, ip: &str, user: &str, limit: &str) -> HttpResponse {
    let body = json!({ "attributes": { "route": "/login", "ip": ip, "user": user }, "limit": limit, "policy": if limit == "guesses" { "account" } else { "address" } });
    let headers = [("authorization", &*format!("Bearer {token}"))];
    node.request(Method::POST, "/v1/reset", &headers, body.to_string()).await
}

/// Waits until the usage of the caller's first limit satisfies the predicate.
async fn wait_for(node: &NodeClient, caller: &[(&str, &str)], is_match: impl Fn(&Value) -> bool) {
    eventually(SOON, &format!("the usage at {}", node.name), async || {
        let usage = node.usages(caller).await?.swap_remove(0);
        ensure(is_match(&usage), || usage.to_string())
    })
    .await;
}

#[tokio::test]
async fn login_example_bans_address_and_resets_on_success() {
    let mut cluster = ClusterBuilder::new(&["eu", "us", "ap"], LOGIN).redis(2).prepare().await;
    cluster.site().write("token", TOKEN);
    cluster.configure(|_, config| config.replace("[listen]\n", "[listen]\ntoken_file = 'token'\n"));
    cluster.start_all().await;
    let [eu, sibling, ap] = ["eu-0", "eu-1", "ap-1"].map(|name| cluster.node(name));

    let ada = login("198.51.100.1", "ada");
    assert_eq!(eu.spend(&ada, 6).await, 5);
    assert_eq!(reset(eu, "wrong", "198.51.100.1", "ada", "guesses").await.status, 401);
    assert_eq!(reset(sibling, TOKEN, "198.51.100.1", "ada", "guesses").await.status, 200);
    eu.admits(&ada, SOON).await;

    let guesser = "203.0.113.9";
    for user in 0..20 {
        assert!(eu.check(&login(guesser, &user.to_string()), 1).await.allowed);
    }
    let guesser_again = login(guesser, "another");
    let denial = eu.check_raw(&guesser_again, 1).await;
    assert_eq!(
        [denial.header("tidegate-reason"), denial.header("retry-after")],
        [Some("banned"), Some("3600")]
    );
    for node in cluster.nodes() {
        wait_for(node, &guesser_again, |usage| usage["banned_for_ms"].as_u64() > Some(3_500_000))
            .await;
        assert_eq!(node.check(&guesser_again, 1).await.reason.as_deref(), Some("banned"));
    }
    eventually(SOON, "the ban is listed", async || {
        let top =
            ap.request_admin(Method::GET, "/v1/top?by=banned", "").await.expect("an answer").json();
        let is_listed = top["callers"]
            .as_array()
            .is_some_and(|all| all.len() == 1 && all[0]["labels"]["ip"] == guesser);
        ensure(is_listed, || top.to_string())
    })
    .await;

    // Neither lookup has the `route` that the policy matches on.
    for caller in [guesser.to_owned(), format!("ip={guesser}")] {
        let output = command(eu, &format!("usage {caller}")).await;
        assert!(String::from_utf8_lossy(&output.stdout).contains("banned for"), "{output:?}");
    }

    // A ban is in the store, so it outlives a region's nodes.
    cluster.kill_region("ap").await;
    cluster.start_regions(&["ap"]).await;
    cluster.wait_connected().await;
    let [eu, ap] = ["eu-0", "ap-1"].map(|name| cluster.node(name));
    wait_for(ap, &guesser_again, |usage| usage["banned_for_ms"].is_u64()).await;

    cluster.redis("us").wipe().await;
    cluster.wait_for_new_epoch("us").await;
    wait_for(cluster.node("us-0"), &guesser_again, |usage| {
        usage["banned_for_ms"].is_u64() && usage["used"] == 20
    })
    .await;
    assert_eq!(reset(ap, TOKEN, guesser, "another", "failures").await.status, 200);
    for node in cluster.nodes() {
        wait_for(node, &guesser_again, |usage| {
            usage["banned_for_ms"].is_null() && usage["used"] == 0
        })
        .await;
    }
    assert!(eu.check(&guesser_again, 1).await.allowed);
    cluster.stop().await;
}

#[tokio::test]
async fn a_credit_is_spent_in_another_region_and_counts_once() {
    let mut cluster = ClusterBuilder::new(&["eu", "us", "ap"], QUOTAS).redis(2).start().await;
    let [eu, us] = ["eu-0", "us-1"].map(|name| cluster.node(name));
    let acme = [("customer", "acme")];
    for node in cluster.nodes() {
        node.admits(&[("customer", &node.name)], SOON).await;
    }
    assert_eq!(us.spend(&acme, 31).await, 30);

    let credit = async |limit: &str, amount: &str| {
        let output = command(
            eu,
            &format!(
                "credit --idempotency-key ticket-7 --limit {limit} --amount {amount} customer=acme"
            ),
        )
        .await;
        String::from_utf8([output.stdout, output.stderr].concat()).expect("text")
    };
    for limit in ["loose", "exact", "loose"] {
        let message = credit(limit, "12").await;
        assert!(message.contains("12 more until") && message.contains("of 42 used"), "{message}");
    }
    assert!(credit("loose", "13").await.contains("422"));
    assert!(credit("rate", "1").await.contains("credits require a fixed window"));
    eventually(SOON, "both credits are in us", async || {
        let usages = us.usages(&acme).await?;
        ensure(
            usages[..2].iter().all(|usage| usage["credit"] == 12 && usage["quota"] == 42),
            || format!("{usages:?}"),
        )
    })
    .await;
    assert_eq!(us.spend(&acme, 13).await, 12);

    // A credit doesn't change usage. Lists show it as part of the quota.
    let export = String::from_utf8(command(eu, "export --limit loose").await.stdout).expect("text");
    assert!(
        export.lines().any(|row| row.contains("acme") && row.contains("\"used\":42")),
        "{export}"
    );
    eventually(SOON, "the list has the larger quota", async || {
        let top = eu
            .request_admin(Method::GET, "/v1/top?limit=exact", "")
            .await
            .expect("an answer")
            .json();
        ensure(top["callers"][0]["quota"] == 42, || top.to_string())
    })
    .await;
    cluster.kill_and_restart("us-1").await;
    wait_for(cluster.node("us-1"), &acme, |usage| usage["credit"] == 12 && usage["used"] == 42)
        .await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_reset_reaches_a_partitioned_region_and_spares_its_later_usage() {
    const POLICIES: &str = r#"
[[policy]]
name = "plan"
key = ["customer"]
limit = [
    { name = "loose", quota = 100, window = "year", ban = "1h" },
    { name = "exact", quota = 1000, window = "year", consistency = "strict" },
    { name = "local", quota = 1000, window = "year", scope = "region" },
]
"#;
    let cluster = ClusterBuilder::new(&["eu", "us"], POLICIES).redis(1).start().await;
    cluster.wait_until_recovered().await;
    let [eu, us] = ["eu-0", "us-0"].map(|name| cluster.node(name));
    let post = async |path: &str, body: Value| {
        let response = us.request(Method::POST, path, &[], body.to_string()).await;
        assert_eq!(response.status, 200, "{}", response.text());
        response.json()
    };
    let reserve = async |cost: u64| {
        let body = json!({ "attributes": { "customer": "acme" }, "cost": cost, "ttl_ms": 60_000 });
        post("/v1/reserve", body).await["reservation"].clone()
    };
    let expect_global_usage = async |node: &NodeClient, used: u64| {
        eventually(SOON, "the global usage", async || {
            let usages = node.usages(&[("customer", "acme")]).await?;
            ensure(usages[..2].iter().all(|usage| usage["used"] == used), || format!("{usages:?}"))
        })
        .await;
    };

    let banned = [("customer", "banned")];
    assert!(us.check(&banned, 100).await.allowed);
    assert!(!us.check(&banned, 1).await.allowed);
    let seen = reserve(20).await;
    wait_for(eu, &banned, |usage| usage["banned_for_ms"].is_u64() && usage["used"] == 100).await;
    expect_global_usage(eu, 20).await;

    cluster.cut_off("us").await;
    let reset = async |body: Value| {
        eu.request_admin(Method::POST, "/v1/reset", body.to_string()).await.unwrap().json()
    };
    reset(json!({ "attributes": { "customer": "banned" }, "limit": "loose" })).await;
    let response = reset(json!({ "attributes": { "customer": "acme" } })).await;
    assert_eq!(response["missing_regions"], json!(["us"]));
    let unseen = reserve(30).await;

    cluster.heal().await;
    expect_global_usage(us, 30).await;
    post("/v1/settle", json!({ "reservation": seen, "actual": 0 })).await;
    post("/v1/settle", json!({ "reservation": unseen, "actual": 25 })).await;
    for node in [us, eu] {
        expect_global_usage(node, 25).await;
        wait_for(node, &banned, |usage| usage["banned_for_ms"].is_null() && usage["used"] == 0)
            .await;
    }
    cluster.stop().await;
}
