//! The AI gateway example across three regions: requests, tokens and concurrent calls limited together.

use hyper::Method;
use serde_json::{Value, json};
use tidegate_tests::{
    SOON, cluster::ClusterBuilder, ensure, eventually, http::HttpResponse, node::NodeClient,
};

const POLICIES: &str = include_str!("../../config/ai-gateway.example.toml");
const TOKEN: &str = "the-token-of-gateways";
/// The indices of the example's limits.
const REQUESTS: usize = 0;
const TOKENS: usize = 1;
const PARALLEL: usize = 2;

async fn post(node: &NodeClient, path: &str, body: &Value) -> HttpResponse {
    let headers = [("authorization", &*format!("Bearer {TOKEN}"))];
    node.request(Method::POST, path, &headers, body.to_string()).await
}

/// Posts a request, asserts its status and returns the body.
async fn post_expecting(node: &NodeClient, path: &str, body: &Value, status: u16) -> Value {
    let response = post(node, path, body).await;
    assert_eq!(response.status, status, "{path} {body}: {}", response.text());
    response.json()
}

/// Repeats a check that charges nothing, until it has this status and shows these tokens as used.
async fn wait_for_tokens(node: &NodeClient, status: u16, used: u64) -> Value {
    let check = json!({ "attributes": caller(), "cost": 0 });
    eventually(SOON, &format!("{status} with {used} tokens at {}", node.name), async || {
        let response = post(node, "/v1/check", &check).await;
        let is_there =
            response.status == status && response.json()["limits"][TOKENS]["used"] == used;
        ensure(is_there, || response.text()).map(|()| response.json())
    })
    .await
}

#[tokio::test]
async fn the_ai_gateway_limits_requests_tokens_and_parallel_calls_together() {
    let mut cluster = ClusterBuilder::new(&["eu", "us", "ap"], POLICIES).redis(2).prepare().await;
    cluster.site().write("token", TOKEN);
    cluster.configure(|_, config| config.replace("[listen]\n", "[listen]\ntoken_file = 'token'\n"));
    cluster.start_all().await;
    for node in cluster.nodes() {
        wait_for_tokens(node, 200, 0).await;
    }
    let [eu, sibling, us, ap] = ["eu-0", "eu-1", "us-0", "ap-0"].map(|name| cluster.node(name));

    // Each call takes 800 tokens, one request and one slot. The fifth finds no slot, so it holds no tokens.
    let call = json!({ "attributes": caller(), "costs": { "tokens": 800 }, "ttl_ms": 60_000 });
    let mut calls = Vec::new();
    for _ in 0..4 {
        calls.push(post_expecting(eu, "/v1/reserve", &call, 200).await);
    }
    assert_eq!((&calls[0]["reserved"], &calls[0]["costs"]), (&json!(1), &call["costs"]));
    let denial = post_expecting(eu, "/v1/reserve", &call, 429).await;
    assert!(denial["limit"] == "parallel" && denial["limits"][TOKENS]["used"] == 3_200, "{denial}");

    let mistaken = json!({ "reservation": calls[0]["reservation"], "actual": 312 });
    assert_eq!(
        post_expecting(eu, "/v1/settle", &mistaken, 400).await["errors"][0]["field"],
        "costs"
    );

    // A stream settles at both nodes. Each learns from Redis what the other has charged.
    for (node, tokens, is_final, charged) in [
        (sibling, 500, false, 500),
        (eu, 900, false, 900),
        (sibling, 1_234, true, 1_234),
        (eu, 7, true, 1_234),
    ] {
        let token = &calls[0]["reservation"];
        let body =
            json!({ "reservation": token, "costs": { "tokens": tokens }, "final": is_final });
        let settled = post_expecting(node, "/v1/settle", &body, 200).await;
        assert!(settled["costs"]["tokens"] == charged && settled["charged"] == 1, "{settled}");
    }
    post_expecting(eu, "/v1/refund", &json!({ "reservation": calls[1]["reservation"] }), 200).await;
    let short = json!({ "reservation": calls[2]["reservation"], "costs": { "tokens": 100 } });
    let limits = &post_expecting(eu, "/v1/settle", &short, 200).await["limits"];
    assert!(limits[TOKENS]["used"] == 2_134 && limits[PARALLEL]["used"] == 1, "{limits}");
    // Only the cancelled request was refunded. The minute may have ended meanwhile.
    let is_same_minute = limits[REQUESTS]["window_id"] == calls[0]["limits"][REQUESTS]["window_id"];
    assert!(limits[REQUESTS]["used"] == 3 || !is_same_minute, "{limits}");
    wait_for_tokens(us, 200, 2_134).await;

    // A caller without a token limit may still send a token cost, but unknown units are always rejected.
    let check = |key: &str, tier: &str, costs: Value| json!({ "attributes": { "customer": key, "api_key": key, "tier": tier, "billing_start": "2026-03-17" }, "costs": costs });
    let mut checks = vec![
        check("own", "internal", json!({ "tokens": 5_000_000 })),
        check("large", "free", json!({ "tokens": 5_000_000 })),
        check("small", "free", json!({ "tokens": 30 })),
    ];
    let batch = post_expecting(us, "/v1/check/batch", &json!({ "checks": checks }), 200).await;
    let results = &batch["results"];
    assert!(
        results[0]["allowed"] == true && results[1]["reason"] == "cost_exceeds_limit",
        "{batch}"
    );
    assert_eq!(results[2]["limits"][TOKENS]["used"], 30, "{batch}");
    checks.push(check("small", "free", json!({ "token": 30 })));
    let problem = post_expecting(us, "/v1/check", &checks[3], 400).await;
    assert_eq!(problem["errors"][0]["field"], "costs", "{problem}");
    let problem = post_expecting(us, "/v1/check/batch", &json!({ "checks": checks }), 400).await;
    assert_eq!(problem["errors"][0]["field"], "checks[3].costs", "{problem}");

    // A report spends the day's tokens for all regions.
    let report = json!({ "attributes": caller(), "cost": 0, "costs": { "tokens": 1_000_000 } });
    post_expecting(ap, "/v1/report", &report, 200).await;
    assert_eq!(wait_for_tokens(us, 429, 1_002_134).await["limit"], "tokens");
    cluster.stop().await;
}

fn caller() -> Value {
    json!({ "customer": "acme", "api_key": "k", "billing_start": "2026-03-17" })
}
