//! Every API agrees on the spellings of a route.

use hyper::Method;
use serde_json::json;
use tidegate_tests::{SOON, cluster::ClusterBuilder, ensure, eventually};

use crate::callers::command;

const POLICIES: &str = "
[[policy]]
name = 'login'
match.route = { in = ['/login', '/café/{id}'] }
key = ['route']
limit = [{ name = 'tries', quota = 4, window = '400d', scope = 'region' }]
";

#[tokio::test]
async fn spellings_share_a_count_and_a_block() {
    let cluster = ClusterBuilder::new(&["eu"], POLICIES).redis(1).start().await;
    let node = cluster.node("eu-0");
    let status = async |path: &str| {
        node.request(Method::GET, &format!("/v1/authorize{path}"), &[], String::new()).await.status
    };

    for path in ["/LOGIN", "/login;x", "/;a/Login"] {
        assert_eq!(status(path).await, 200, "{path}");
    }
    assert!(node.check(&[("route", "/Login;y")], 1).await.allowed);
    assert_eq!(status("/login").await, 429);
    assert_eq!(node.used(&[("route", "/lOgin")]).await, Ok(4));
    let reset = json!({ "attributes": { "route": "/LOGIN" }, "policy": "login", "limit": "tries" });
    let response = node.request_admin(Method::POST, "/v1/reset", reset.to_string()).await.unwrap();
    assert_eq!(response.status, 200, "{}", response.text());
    assert_eq!(node.used(&[("route", "/login")]).await, Ok(0));

    assert_eq!(status("/caf%C3%A9/7").await, 200);
    assert_eq!(node.used(&[("route", "/café/7")]).await, Ok(1));

    let run = async |words: &str| command(node, &format!("override {words} --block")).await;
    for selector in ["user=*@junk.example", "user=bot*x", "route=/orders/{id}"] {
        let output = run(&format!("set {selector}")).await;
        assert!(String::from_utf8_lossy(&output.stderr).contains("one exact value"), "{output:?}");
    }
    for (selector, request) in
        [("route=/Admin", ("route", "/ADMIN;x")), (r"user=a\*", ("user", "a*"))]
    {
        for (verb, is_blocked) in [("set", true), ("remove", false)] {
            let output = run(&format!("{verb} {selector}")).await;
            assert!(output.status.success(), "{output:?}");
            eventually(SOON, "the change applies", async || {
                let text = node.check_raw(&[request], 1).await.text();
                ensure(text.contains("\"blocked\"") == is_blocked, || text.to_string())
            })
            .await;
        }
    }
}
