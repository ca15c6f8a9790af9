//! A canary rolls back a change that makes valid requests invalid, whichever API they use.

use std::fs;

use hyper::Method;
use serde_json::{Value, json};
use tidegate_tests::{
    SOON,
    cluster::{Cluster, ClusterBuilder},
    ensure, eventually,
    node::NodeClient,
};

const TOKEN: &str = "the-token-of-a-service-that-reports";
const OLD: &str = "[[policy]]\nname = 'api'\nkey = ['api_key']\nrequest_limits = true\n\
    [[policy.limit]]\nname = 'calls'\nquota = 1_000\nwindow = '400d'\n";
/// The only policy that knows the unit. It applies to none of the requests.
const TOKENS: &str = "[[policy]]\nname = 'chat'\nmatch.route = '/chat'\nkey = ['api_key']\n\
    limit = [{ name = 'l', quota = 1_000, window = '400d', unit = 'tokens' }]\n";
const MONTHLY: &str = "[[policy.limit]]\nname = 'monthly'\nquota = 1_000\nwindow = 'month'\nanchor = 'billing_date'\n";

/// Starts a node with `OLD` and `TOKENS`, and then a canary of `new` for all callers.
async fn roll_out(new: &str) -> Cluster {
    roll_out_to("100%", new).await
}

async fn roll_out_to(share: &str, new: &str) -> Cluster {
    let mut cluster = ClusterBuilder::new(&["eu"], &format!("{OLD}{TOKENS}")).prepare().await;
    fs::write(cluster.policies().with_file_name("token"), TOKEN).expect("written");
    let settings = &format!("{{ source = 'file:policies.toml', canary.share = '{share}' }}");
    cluster.configure(|_, config| {
        let config = config.replace("[listen]", "[listen]\ntoken_file = 'token'");
        config.replace("\"policies.toml\"", settings)
    });
    cluster.start_all().await;
    cluster.write_policies(new);
    wait_for(cluster.node("eu-0"), "running", 0).await;
    cluster
}

/// Waits for the canary's state and its number of rejections, and returns it.
async fn wait_for(node: &NodeClient, state: &str, rejected: u64) -> Value {
    let canary = async || {
        let response = node.request_admin(Method::GET, "/v1/policies", "").await;
        response.expect("it runs").json()["canary"].clone()
    };
    eventually(SOON, state, async || {
        let canary = canary().await;
        let is_reached = canary["state"] == state && canary["counts"]["rejected"] == rejected;
        ensure(is_reached, || canary.to_string())
    })
    .await;
    canary().await
}

async fn post(node: &NodeClient, path: &str, body: &Value) -> (u16, Value) {
    let headers = [("authorization", &*format!("Bearer {TOKEN}"))];
    let response = node.request(Method::POST, path, &headers, body.to_string()).await;
    (response.status, response.json())
}

/// Sends ten requests through all APIs, each from another caller, and expects this status.
async fn send_ten(node: &NodeClient, costs: &Value, status: u16) {
    let paths = ["/v1/check", "/v1/reserve", "/v1/report", "/v1/check/batch", "/v1/check"];
    for (caller, path) in paths.iter().cycle().take(10).enumerate() {
        let mut body = json!({ "attributes": { "api_key": caller.to_string() }, "costs": costs });
        if caller == 4 {
            body["limits"] = json!([{ "name": "calls", "quota": 5 }]);
        }
        if path.ends_with("reserve") {
            body["ttl_ms"] = json!(60_000);
        }
        if path.ends_with("batch") {
            body = json!({ "checks": [body] });
        }
        let (found, response) = post(node, path, &body).await;
        assert_eq!(found, status, "{path}: {response}");
    }
}

#[tokio::test]
async fn a_missing_billing_date_or_key_rolls_back_but_malformed_requests_do_not() {
    let billed = "[[policy]]\nname = 'bill'\nkey = ['customer']\nlabels = ['customer']\n\
        limit = [{ name = 'l', quota = 1_000, window = 'month', billed = true }]\n";
    for addition in [MONTHLY, billed] {
        let cluster = roll_out(&format!("{OLD}{addition}{TOKENS}")).await;
        let node = cluster.node("eu-0");
        send_ten(node, &json!({ "unknown": 1 }), 400).await;
        send_ten(node, &json!({}), 400).await;

        let canary = wait_for(node, "rolled_back", 10).await;
        let counts = json!({
            "requests": 10, "denied_new": 10, "rejected": 10, "denied_old": 0, "callers": 10, "callers_harmed": 10,
        });
        assert_eq!(canary["counts"], counts);
        assert!(canary["summary"].to_string().contains("include 10 requests"), "{canary}");
        assert!(canary["changes"].to_string().contains("will be rejected"), "{canary}");
        send_ten(node, &json!({}), 200).await;
    }
}

#[tokio::test]
async fn a_missing_key_rolls_back_in_the_first_step() {
    let billed = "[[policy]]\nname = 'bill'\nkey = ['customer']\nlabels = ['customer']\n\
        limit = [{ name = 'l', quota = 1_000, window = 'month' }]\n";
    let cluster = roll_out_to("10%", &format!("{OLD}{billed}{TOKENS}")).await;
    let node = cluster.node("eu-0");
    for caller in 0..400 {
        node.check_raw(&[("api_key", &caller.to_string())], 1).await;
    }
    eventually(SOON, "a rollback", async || {
        let status = node.request_admin(Method::GET, "/v1/policies", "").await.unwrap().json();
        let canary = &status["canary"];
        ensure(canary["state"] == "rolled_back" && canary["share"] == 0.1, || canary.to_string())
    })
    .await;
}

#[tokio::test]
async fn a_dropped_unit_rolls_back_before_any_request_fails() {
    let cluster = roll_out(OLD).await;
    let node = cluster.node("eu-0");
    send_ten(node, &json!({}), 200).await;
    send_ten(node, &json!({ "tokens": 1 }), 200).await;
    wait_for(node, "rolled_back", 10).await;
}

#[tokio::test]
async fn a_settlement_in_a_dropped_unit_counts() {
    let cluster = roll_out(OLD).await;
    let node = cluster.node("eu-0");
    for costs in [json!({}), json!({ "tokens": 1 })] {
        let (_, held) = post(
            node,
            "/v1/reserve",
            &json!({ "attributes": { "api_key": "k" }, "ttl_ms": 60_000 }),
        )
        .await;
        let body = json!({ "reservation": held["reservation"], "actual": 1, "costs": costs });
        assert_eq!(post(node, "/v1/settle", &body).await.0, 200);
    }
    wait_for(node, "running", 1).await;
}

#[tokio::test]
async fn a_report_on_a_new_concurrency_limit_counts() {
    let slots = "[[policy.limit]]\nname = 'slots'\nquota = 9\nwindow = '1m'\nalgorithm = 'concurrency'\nscope = 'region'\n";
    let cluster = roll_out(&format!("{OLD}{slots}{TOKENS}")).await;
    let node = cluster.node("eu-0");
    let body = json!({ "attributes": { "api_key": "k" } });
    assert_eq!(post(node, "/v1/check", &body).await.0, 200);
    assert_eq!(post(node, "/v1/report", &body).await.0, 400);
    wait_for(node, "running", 1).await;
}
