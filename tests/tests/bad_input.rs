//! Invalid input: errors give the location and the fix, with the right exit code or status.

use hyper::Method;
use serde_json::{Value, json};
use tidegate_tests::{binary, site::Site};

const POLICIES: &str = r#"
[[policy]]
name = "all"
key = ["api_key"]
[[policy.limit]]
name = "quota"
quota = 5
window = "400d"
"#;

/// Has errors on lines 4, 5, 8, 9 and 10.
const FIVE_ERRORS: &str = r#"
[[policy]]
name = "public-api"
key = [""]
on_store_failure = "shrug"
[[policy.limit]]
name = "hourly"
quota = 0
window = "1 fortnight"
scope = "galaxy"
"#;
const LINES: [u32; 5] = [4, 5, 8, 9, 10];

#[tokio::test]
async fn reports_all_policy_errors_at_once() {
    let site = Site::new(FIVE_ERRORS);
    let file = site.home().join("policies.toml");
    let reported = |text: &str| {
        LINES.map(|line| text.matches(&format!("{}:{line}: ", file.display())).count())
    };
    let output = binary::run(["policy", "check", &file.display().to_string()]);
    let text = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(2), "{text}");
    assert_eq!((reported(&text), text.lines().count()), ([1; 5], 5), "{text}");
    assert!(
        text.contains(r#":9: policy "public-api", limit "hourly", field "window": "#),
        "{text}"
    );

    let spec = site.spec("eu", "eu-0");
    let (code, log) = site.rejected(&spec, &site.config_alone(&spec, "")).await;
    assert_eq!(code, Some(2), "{log}");
    assert_eq!(reported(&log), [1; 5], "{log}");

    let sound = site.write("sound.toml", POLICIES);
    let output = binary::run(["policy", "check", &sound.display().to_string()]);
    assert_eq!((output.status.code(), output.stdout.len()), (Some(0), 0));
}

#[tokio::test]
async fn rejects_unsupported_limits_with_specific_errors() {
    let site = Site::new(POLICIES);
    let limit = "scope = \"global\"\n";
    for (more, named) in [
        (&format!("{limit}algorithm = \"concurrency\"\n"), "concurrency"),
        (&format!("{limit}algorithm = \"sliding-log\"\n"), "sliding-log"),
    ] {
        let file = site.write("later.toml", &format!("{POLICIES}{more}"));
        let output = binary::run(["policy", "check", &file.display().to_string()]);
        let text = String::from_utf8_lossy(&output.stdout);
        assert_eq!(output.status.code(), Some(2), "{more}: {text}");
        assert!(text.contains(named) && text.contains("cannot be global"), "{more}: {text}");
    }
    let zone = "month\"\ntime_zone = \"Europe/Zürich";
    let calendar = site.write("zone.toml", &POLICIES.replace("400d", zone));
    let output = binary::run(["policy", "check", &calendar.display().to_string()]);
    assert_eq!(output.status.code(), Some(2));
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("did you mean \"Europe/Zurich\"?"), "{text}");
}

#[tokio::test]
async fn invalid_config_exits_2_and_names_fields() {
    let site = Site::new(POLICIES);
    let spec = site.spec("eu", "eu-0");
    let good = site.config(&spec, &[]);
    let admin = format!("admin = \"127.0.0.1:{}\"", spec.admin);
    let same = format!("admin = \"127.0.0.1:{}\"", spec.http);
    for (from, to, named) in [
        (&*admin, &*same, &["listen.admin", "listen.http"][..]),
        ("[store]", "grpc = \"nowhere\"\n[store]", &["listen.grpc", "an IP address and a port"]),
        (
            "kind = \"memory\"",
            "kind = \"memory\"\ntimeout = \"30ms\"",
            &["store.timeout", "memory"],
        ),
        ("kind = \"memory\"", "kind = \"redis\"", &["store.url", "is missing"]),
        ("region = \"eu\"\n", "", &["region", "a cluster needs it"]),
        ("secret_file = \"secret\"\n", "", &["cluster.secret_file"]),
        ("secret_file = \"secret\"", "secret_file = \"no-such\"", &["cluster.secret_file"]),
        ("[listen]", "colour = \"blue\"\n[listen]", &["colour"]),
        ("ca = \"ca/ca.pem\"", "ca = \"secret\"", &["cluster.ca"]),
        ("policies.toml", "no-such.toml", &["no-such.toml"]),
    ] {
        assert!(good.contains(from), "{from}");
        let (code, log) = site.rejected(&spec, &good.replacen(from, to, 1)).await;
        assert_eq!(code, Some(2), "{to}: {log}");
        assert!(named.iter().all(|name| log.contains(name)), "{to}: {log}");
    }
    // Multiple errors are reported together.
    let two =
        good.replace("kind = \"memory\"", "kind = \"paper\"").replace("region = \"eu\"\n", "");
    let (code, log) = site.rejected(&spec, &two).await;
    assert_eq!(code, Some(2), "{log}");
    assert!(log.contains("store.kind") && log.contains("region"), "{log}");
}

#[tokio::test]
async fn malformed_and_oversized_requests_charge_nothing() {
    let site = Site::new(POLICIES);
    let spec = site.spec("eu", "eu-0");
    let served = site.serve_ready(&spec, &site.config_alone(&spec, "")).await;
    let node = &served.node;
    let many: Value = (0..33).map(|n| (format!("a{n}"), json!("v"))).collect();
    let attributes = |attributes: Value| json!({ "attributes": attributes }).to_string();
    let batch = |checks: Value| json!({ "checks": checks }).to_string();
    let k = || json!({ "attributes": { "api_key": "k" } });
    let bad_third = [k(), k(), k(), json!({ "attributes": { "api_key": "k" }, "cost": -1 })];
    for (path, body, status, field) in [
        ("/v1/check", String::new(), 400, "body"),
        ("/v1/check", "{".into(), 400, "body"),
        ("/v1/check", "[]".into(), 400, "body"),
        ("/v1/check", "\u{0}\u{1}\u{2}".into(), 400, "body"),
        ("/v1/check", "[".repeat(16_000), 400, "body"),
        ("/v1/check", "{}".into(), 400, "attributes"),
        ("/v1/check", attributes(json!({ "api_key": 7 })), 400, "attributes.api_key"),
        ("/v1/check", attributes(json!({ "n".repeat(65): "v" })), 400, "attributes"),
        ("/v1/check", attributes(many), 400, "attributes"),
        ("/v1/check", r#"{"attributes":{"api_key":"k"},"cost":-1}"#.into(), 400, "cost"),
        (
            "/v1/check",
            r#"{"attributes":{"api_key":"k"},"cost":9007199254740992}"#.into(),
            400,
            "cost",
        ),
        ("/v1/check", r#"{"attributes":{"api_key":"k"},"cost":-1}"#.into(), 400, "cost"),
        ("/v1/check", r#"{"attributes":{"api_key":"k"},"colour":1}"#.into(), 400, "colour"),
        ("/v1/check", " ".repeat(16 * 1024 + 1), 413, ""),
        ("/v1/check/batch", batch(json!([])), 400, "checks"),
        ("/v1/check/batch", batch(vec![k(); 1_001].into()), 400, "checks"),
        ("/v1/check/batch", batch(bad_third.to_vec().into()), 400, "checks[3].cost"),
        ("/v1/check/batch", " ".repeat(1024 * 1024 + 1), 413, ""),
        ("/v1/reserve", k().to_string(), 400, "ttl_ms"),
        ("/v1/settle", r#"{"reservation":"x","actual":1}"#.into(), 404, ""),
        ("/v1/refund", k().to_string(), 400, "window_id"),
        ("/v1/nothing", String::new(), 404, ""),
    ] {
        let start: String = body.chars().take(80).collect();
        let response = node.request(Method::POST, path, &[], body).await;
        let problem = response.json();
        assert_eq!(response.status, status, "{path} {start}: {problem}");
        assert_eq!(response.header("content-type"), Some("application/problem+json"));
        assert_eq!(problem["status"], status, "{problem}");
        assert!(problem["title"].is_string() && problem["detail"].is_string(), "{problem}");
        if !field.is_empty() {
            let first = problem["errors"][0]["field"].as_str().unwrap_or_default();
            assert!(first.starts_with(field), "{path} {start}: {field} in {problem}");
        }
    }
    let response = node.request(Method::DELETE, "/v1/check", &[], "").await;
    assert_eq!(response.status, 405, "{}", response.text());
    for query in ["api_key=k&api_key=l", "api_key=k&cost=x", "api_key=%ff"] {
        let response = node.request(Method::GET, &format!("/check?{query}"), &[], "").await;
        assert_eq!(response.status, 400, "{query}: {}", response.text());
    }
    let key = [("idempotency-key", "")];
    let response = node.request(Method::POST, "/v1/check", &key, k().to_string()).await;
    assert_eq!(response.status, 400, "{}", response.text());

    assert_eq!(node.used(&[("api_key", "k")]).await.unwrap(), 0);
    assert!(!served.process.log().contains("panicked"));
    served.stop().await;
}

#[tokio::test]
async fn check_exit_code_reflects_result() {
    let site = Site::new(POLICIES);
    let spec = site.spec("eu", "eu-0");
    let served = site.serve_ready(&spec, &site.config_alone(&spec, "")).await;
    let url = format!("http://{}", served.node.http);
    let check = |url: &str, rest: &[&str]| binary::run([&["check", "--url", url], rest].concat());

    let allowed = check(&url, &["--cost", "5", "api_key=k"]);
    assert_eq!(allowed.status.code(), Some(0));
    let text = String::from_utf8(allowed.stdout).unwrap();
    assert_eq!(text.lines().count(), 1);
    let response: Value = serde_json::from_str(&text).unwrap();
    assert_eq!((&response["allowed"], &response["remaining"]), (&json!(true), &json!(0)));

    let rejected = check(&url, &["api_key=k"]);
    assert_eq!(rejected.status.code(), Some(1));
    let response: Value = serde_json::from_slice(&rejected.stdout).unwrap();
    assert_eq!((&response["allowed"], &response["reason"]), (&json!(false), &json!("limit")));

    for wrong in [&["novalue"][..], &["--cost", "many", "api_key=k"], &["--frobnicate"]] {
        let output = check(&url, wrong);
        assert_eq!(output.status.code(), Some(2), "{wrong:?}");
        assert!(output.stdout.is_empty() && !output.stderr.is_empty());
    }
    // An overlong attribute name is rejected by the node rather than the CLI.
    let long = format!("{}=v", "n".repeat(65));
    assert_eq!(check(&url, &[&long]).status.code(), Some(2));

    served.stop().await;
    let gone = check(&url, &["api_key=k"]);
    assert_eq!(gone.status.code(), Some(3));
    assert!(gone.stdout.is_empty() && !gone.stderr.is_empty());
}
