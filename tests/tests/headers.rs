//! The headers and bodies that customers see.

use hyper::Method;
use serde_json::{Value, json};
use tidegate_tests::site::Site;

const POLICIES: &str = r#"
[[policy]]
name = "plan"
key = ["api_key"]
limit = [
  { name = "quota", quota = 100, window = "400d" },
  { name = "slots", quota = 2, window = "1h", algorithm = "concurrency" },
]

[[policy]]
name = "search"
match = { route = "/search" }
key = ["api_key"]
limit = [{ name = "quota", quota = 50, window = "400d" }]

[[policy]]
name = "login"
match = { route = "/login" }
key = ["api_key"]
limit = [{ name = "guesses", quota = 1, window = "400d", headers = false }]

[[policy]]
name = "unannounced"
shadow = true
key = ["api_key"]
limit = [{ name = "trial", quota = 1, window = "400d" }]
"#;

#[tokio::test]
async fn headers_show_each_enforced_and_visible_limit_once() {
    let site = Site::new(POLICIES);
    let spec = site.spec("eu", "eu-0");
    let served = site.serve_ready(&spec, &site.config(&spec, &[])).await;
    let check = async |key, route| {
        let response = served.node.check_raw(&[("api_key", key), ("route", route)], 1).await;
        let items = response.header("ratelimit").unwrap().split(", ");
        let names: Vec<_> = items.map(|item| item.split('"').nth(1).unwrap()).collect();
        json!([
            names.join(" "),
            response.header("x-ratelimit-limit"),
            response.header("retry-after").is_some()
        ])
    };

    assert_eq!(check("a", "/search").await, json!(["plan/quota slots search/quota", "50", false]));
    assert_eq!(check("a", "/").await, json!(["quota slots", "100", false]));
    assert_eq!(check("a", "/").await, json!(["quota slots", "2", true]));
    assert_eq!(check("b", "/login").await, json!(["quota slots", "100", false]));
    assert_eq!(check("b", "/login").await, json!(["quota slots", null, true]));
    served.stop().await;
}

#[tokio::test]
async fn a_gateways_denial_has_a_problem_with_its_request_id() {
    let site = Site::new(POLICIES);
    let spec = site.spec("eu", "eu-0");
    let served = site.serve_ready(&spec, &site.config(&spec, &[])).await;
    let authorize = async |method, id| {
        served
            .node
            .request(method, "/v1/authorize/login", &[("x-api-key", "k"), ("x-request-id", id)], "")
            .await
    };
    assert_eq!(authorize(Method::GET, "r-1").await.status, 200);

    let denial = authorize(Method::GET, "r-2").await;
    assert_eq!(denial.header("content-type"), Some("application/problem+json"));
    assert_eq!(denial.header("x-request-id"), Some("r-2"));
    let problem = denial.json();
    assert_eq!(
        json!([problem["violated-policies"], problem["request_id"]]),
        json!([["guesses"], "r-2"])
    );
    assert!(!denial.text().contains("unannounced"));

    let head = authorize(Method::HEAD, "<script>").await;
    let problem: Value = serde_json::from_str(head.header("tidegate-problem").unwrap()).unwrap();
    assert_eq!(json!([problem["status"], problem["request_id"]]), json!([429, null]));
    served.stop().await;
}
