//! The node's list of problems, as `/readyz`, `tidegate status`, the gauge and the log show it.

use hyper::Method;
use tidegate_tests::{
    SOON, binary, ensure, eventually,
    site::{Site, TestNode},
};

const POLICIES: &str = r#"
[[policy]]
name = "plan"
match = { customer = "**" }
key = ["customer"]
limit = [{ name = "daily", quota = 100, window = "1d" }]

[[policy]]
name = "search"
match = { route = "/search" }
key = ["user"]
limit = [{ name = "daily", quota = 100, window = "1d" }]
"#;

/// Waits until every view has a problem of `kind` that mentions `text`, and returns the exit code of `tidegate status`.
async fn reports(served: &TestNode, kind: &str, text: &str) -> Option<i32> {
    let node = &served.node;
    eventually(2 * SOON, kind, async || {
        let (status, ready) = node.readyz().await?;
        let mut problems = ready["problems"].as_array().into_iter().flatten();
        let is_listed = problems.any(|it| it["kind"] == kind && it.to_string().contains(text));
        ensure(status == 200 && is_listed, || ready.to_string())
    })
    .await;
    let (metrics, series) = (node.metrics().await, format!("tidegate_problem{{kind=\"{kind}\","));
    let is_set = |line: &str| line.starts_with(&series) && line.ends_with(" 1");
    assert!(metrics.expect("it responds").lines().any(is_set), "{kind}");
    wait_for_line(served, "problem started", kind).await;

    eventually(SOON, "the status names the kind", async || {
        let output = binary::run(["status", "--url", &format!("http://{}", node.admin)]);
        let printed = String::from_utf8_lossy(&output.stdout);
        ensure(printed.contains(&format!("[{kind}]")) && printed.contains(text), || {
            printed.to_string()
        })?;
        Ok(output.status.code())
    })
    .await
}

async fn wait_for_line(served: &TestNode, message: &str, kind: &str) {
    eventually(SOON, message, async || {
        let log = served.process.log();
        ensure(log.lines().any(|line| line.contains(message) && line.contains(kind)), || {
            log.clone()
        })
    })
    .await;
}

#[tokio::test]
async fn checks_that_match_nothing_or_lack_their_key_are_warnings() {
    let site = Site::new(POLICIES);
    let spec = site.spec("eu", "eu-0");
    let served = site.serve_ready(&spec, &site.config(&spec, &[])).await;

    // A few checks match, as those of another client would.
    assert!(served.node.check(&[("route", "/search")], 1).await.allowed);
    assert_eq!(served.node.spend(&[("route", "/orders"), ("api_key", "k")], 30).await, 30);
    assert_eq!(reports(&served, "unmatched_checks", "`customer`").await, Some(0));
    assert_eq!(reports(&served, "missing_key", "share one quota").await, Some(0));

    assert!(served.node.check(&[("customer", "acme")], 1).await.allowed);
    wait_for_line(&served, "problem ended", "unmatched_checks").await;
    served.stop().await;
}

#[tokio::test]
async fn a_rejected_file_is_quoted_only_in_the_log() {
    const KEY: &str = "example-key-0123456789abcdef";
    let site = Site::new(POLICIES);
    let spec = site.spec("eu", "eu-0");
    let served = site.serve_ready(&spec, &site.config(&spec, &[])).await;

    site.write("policies.toml", &format!("{POLICIES}[[policy.override]]\nmatch = \"{KEY}\"\n"));
    assert_eq!(reports(&served, "rejected_file", "policies.toml:1").await, Some(1));
    served.process.wait_for_log(KEY).await;
    for path in ["/readyz", "/metrics", "/v1/status", "/v1/policies", "/v1/cluster/status"] {
        let response = served.node.request_admin(Method::GET, path, "").await.unwrap();
        assert!(response.status == 200 && !response.text().contains(KEY), "{path}");
    }

    site.write("policies.toml", POLICIES);
    wait_for_line(&served, "problem ended", "rejected_file").await;
    served.stop().await;
}

#[tokio::test]
async fn regions_that_never_meet_are_a_warning_until_they_do() {
    let site = Site::new(POLICIES);
    let (eu, us) = (site.spec("eu", "eu-0"), site.spec("us", "us-0"));
    let first =
        site.serve_ready(&eu, &(site.config(&eu, &[&eu, &us]) + "regions = { eu = 1 }")).await;

    assert_eq!(reports(&first, "silent_seed", &format!(":{}", us.cluster)).await, Some(0));
    let (_, ready) = first.node.readyz().await.unwrap();
    assert_eq!(ready["problems"].as_array().unwrap().len(), 1, "{ready}");

    let second = site.serve_ready(&us, &site.config(&us, &[])).await;
    assert!(
        crate::callers::command(&first.node, "cluster regions --add us").await.status.success()
    );
    wait_for_line(&first, "problem ended", "silent_seed").await;
    first.stop().await;
    second.stop().await;
}
