//! Admin API tests.

use std::time::Duration;

use axum::{body::Body, http::Request};
use parking_lot::Mutex;
use rand::{SeedableRng as _, rngs::StdRng};
use serde_json::json;
use tidegate_cluster::faults::Baseline;
use tidegate_core::ids::RegionName;
use tidegate_listener::test_client::{Reply, get, post, send};

use super::*;

#[derive(Default)]
struct FakeAdmin {
    unready: bool,
    faults: Option<FaultInjector>,
    token: Option<BearerToken>,
    metrics: Metrics,
    resets: Arc<Mutex<Vec<String>>>,
}

const POLICIES: &str = r#"
[[policy]]
name = "login"
match = { route = "/login" }
key = ["ip"]
limit = [{ name = "hourly", quota = 5, window = "1h" }]

[[policy]]
name = "api"
key = ["api_key"]
labels = ["tenant"]
limit = [{ name = "hourly", quota = 10, window = "1h" }, { name = "daily", quota = 99, window = "day" }]
tier.premium.quota.hourly = 50
override = [{ match = { tenant = "acme" }, quota = { daily = "unlimited" } }]
"#;

/// Faults with one other region, `us`, whose baseline is a delay of 40 ms.
fn injector() -> FaultInjector {
    let region = |name| RegionName::new(name).unwrap();
    let baseline = Baseline { delay: Duration::from_millis(40), jitter: Duration::ZERO };
    let random = Box::new(StdRng::seed_from_u64(0));
    FaultInjector::new(region("eu"), [(region("us"), baseline)].into(), random)
}

impl Admin for FakeAdmin {
    fn customers(&self) -> Customers {
        Customers::default()
    }

    fn fleet(&self) -> Option<Fleet> {
        None
    }

    fn webhooks(&self) -> Option<&Webhooks> {
        None
    }

    fn policy_control(&self) -> Option<&dyn PolicyControl> {
        None
    }

    fn reset<'a>(
        &'a self,
        limits: &'a [(ResolvedCaller<'a>, &'a Limit)],
    ) -> BoxFuture<'a, Result<Vec<String>, AdjustmentError>> {
        let names =
            limits.iter().map(|(caller, limit)| format!("{}/{}", caller.policy.name, limit.name));
        self.resets.lock().extend(names);
        Box::pin(async { Ok(Vec::new()) })
    }

    fn ready(&self) -> Readiness {
        Readiness {
            problems: Vec::new(),
            ready: !self.unready,
            store: "ok".into(),
            sync: "done".into(),
            peers: [
                ("us".to_owned(), ConnectionState::Connected),
                ("ap".to_owned(), ConnectionState::Missing),
            ]
            .into(),
            reasons: Vec::new(),
        }
    }

    fn cluster(&self) -> ClusterView {
        let node = NodeView {
            node: "us-0".into(),
            address: "127.0.0.1:7956".into(),
            state: ConnectionState::HalfOpen,
            policy_hash: None,
        };
        let region = RemoteRegionView {
            region: "us".into(),
            state: ConnectionState::HalfOpen,
            staleness_ms: Some(140),
            rtt_ms: Some(80),
            clock_offset_ms: Some(-3),
            nodes: vec![node],
        };
        ClusterView {
            region: "eu".into(),
            node: "eu-0".into(),
            boot: 1_700_000_000_000,
            version: "0.1.0".into(),
            policy_hash: "00112233aabbccdd".into(),
            agree: true,
            nodes: Vec::new(),
            regions: vec![region],
        }
    }

    fn problems(&self) -> Vec<NodeProblem> {
        vec![NodeProblem::new(ProblemKind::SilentRegion, "no counts")]
    }

    fn policies(&self) -> Arc<PolicySet> {
        Arc::new(PolicySet::parse(POLICIES).unwrap())
    }

    fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    fn token(&self) -> Option<&BearerToken> {
        self.token.as_ref()
    }

    fn read_token(&self) -> Option<&BearerToken> {
        None
    }

    fn service_token(&self) -> Option<&BearerToken> {
        None
    }

    fn hash_key(&self) -> Secret {
        Secret([0; 16])
    }

    fn faults(&self) -> Option<&FaultInjector> {
        self.faults.as_ref()
    }

    fn render_metrics(&self) -> String {
        "tidegate_cached_records 9\n".into()
    }
}

fn front(node: FakeAdmin) -> HttpService {
    let loopback = std::net::Ipv4Addr::LOCALHOST.into();
    service(Arc::new(node), loopback).for_peer(loopback)
}

async fn put(front: &HttpService, body: &str) -> Reply {
    let request = Request::put("/v1/faults").body(Body::from(body.to_owned())).unwrap();
    send(front.clone(), request).await
}

#[tokio::test]
async fn a_reset_lists_its_limits_and_a_dry_run_resets_none() {
    let resets: Arc<Mutex<Vec<String>>> = Arc::default();
    let node = front(FakeAdmin { resets: Arc::clone(&resets), ..FakeAdmin::default() });
    for dry_run in [true, false] {
        assert!(resets.lock().is_empty());
        let body =
            json!({ "attributes": { "api_key": "k" }, "limit": "daily", "dry_run": dry_run });
        let limit = json!({ "policy": "api", "limit": "daily", "key": { "api_key": "k" } });
        let reply = post(&node, "/v1/reset", body.to_string()).await;
        assert_eq!(reply.json(), json!({ "policies": ["api"], "limits": [limit] }));
    }
    assert_eq!(*resets.lock(), ["api/daily"]);
}

#[tokio::test]
async fn health_is_independent_of_readiness() {
    let unready = front(FakeAdmin { unready: true, ..FakeAdmin::default() });
    assert_eq!(get(&unready, "/healthz").await.status, 200);
    assert_eq!(get(&unready, "/readyz").await.status, 503);
    let reply = get(&front(FakeAdmin::default()), "/readyz").await;
    assert_eq!(reply.status, 200);
    let expected = concat!(
        r#"{"ready":true,"store":"ok","sync":"done","#,
        r#""peers":{"ap":"missing","us":"connected"},"reasons":[],"problems":[]}"#
    );
    assert_eq!(reply.body, expected);
}

#[tokio::test]
async fn returns_cluster_view() {
    let expected = concat!(
        r#"{"region":"eu","node":"eu-0","boot":1700000000000,"version":"0.1.0","#,
        r#""policy_hash":"00112233aabbccdd","agree":true,"nodes":[],"regions":[{"region":"us","#,
        r#""state":"half_open","staleness_ms":140,"rtt_ms":80,"clock_offset_ms":-3,"#,
        r#""nodes":[{"node":"us-0","address":"127.0.0.1:7956","state":"half_open","#,
        r#""policy_hash":null}]}]}"#
    );
    assert_eq!(get(&front(FakeAdmin::default()), "/v1/cluster").await.body, expected);
}

#[tokio::test]
async fn metrics_are_text() {
    let reply = get(&front(FakeAdmin::default()), "/metrics").await;
    let kind = "text/plain; version=0.0.4; charset=utf-8";
    assert_eq!(reply.header("content-type"), Some(kind));
    assert_eq!(reply.body, "tidegate_cached_records 9\n");
}

#[tokio::test]
async fn faults_are_set_read_and_cleared() {
    let front = front(FakeAdmin { faults: Some(injector()), ..FakeAdmin::default() });
    let table = |partition, delay_ms: f64, loss: f64| {
        json!({"faults": [
            {"to": "us", "partition": partition, "delay_ms": delay_ms, "jitter_ms": 0.0, "loss": loss}
        ]})
    };
    assert_eq!(get(&front, "/v1/faults").await.json(), table(false, 40.0, 0.0));
    let reply = put(&front, r#"{"to":"us","partition":true,"delay_ms":82.5,"loss":0.01}"#).await;
    assert_eq!(reply.status, 200);
    assert_eq!(reply.json(), table(true, 82.5, 0.01));
    let reply = put(&front, r#"{"to":"*","loss":1}"#).await;
    assert_eq!(reply.json(), table(false, 40.0, 1.0), "what is absent returns to the baseline");
    let request = Request::delete("/v1/faults").body(Body::empty()).unwrap();
    assert_eq!(send(front.clone(), request).await.json(), table(false, 40.0, 0.0));
    assert_eq!(get(&front, "/v1/faults").await.json(), table(false, 40.0, 0.0));
}

#[tokio::test]
async fn rejects_invalid_faults() {
    let front = front(FakeAdmin { faults: Some(injector()), ..FakeAdmin::default() });
    assert_eq!(put(&front, r#"{"to":"mars","partition":true}"#).await.problem(), (404, vec![]));
    for body in
        ["", "{}", r#"{"partition":true}"#, r#"{"to":"us","x":1}"#, r#"{"to":"us","partition":1}"#]
    {
        assert_eq!(put(&front, body).await.problem(), (400, vec!["body".into()]), "{body}");
    }
    let reply = put(&front, r#"{"to":"us","delay_ms":60001,"jitter_ms":-1,"loss":1.1}"#).await;
    let fields = ["delay_ms", "jitter_ms", "loss"].map(String::from).to_vec();
    assert_eq!(reply.problem(), (400, fields));
    assert_eq!(get(&front, "/v1/faults").await.json()["faults"][0]["partition"], false);
}

#[tokio::test]
async fn rejects_cross_site_fault_changes() {
    let front = front(FakeAdmin { faults: Some(injector()), ..FakeAdmin::default() });
    for (header, value) in [("host", "evil.example"), ("origin", "http://evil.example")] {
        let body = Body::from(r#"{"to":"us","partition":true}"#);
        for (method, body) in [("PUT", body), ("DELETE", Body::empty())] {
            let request = Request::builder().method(method).uri("/v1/faults").header(header, value);
            let reply = send(front.clone(), request.body(body).unwrap()).await;
            assert_eq!(reply.problem(), (403, vec![]), "{method} {header}");
        }
    }
    assert_eq!(get(&front, "/v1/faults").await.json()["faults"][0]["partition"], false);
}

#[tokio::test]
async fn mutations_require_token_or_local_client() {
    let faults = || Some(injector());
    let of_other_machine =
        |node| service(Arc::new(node), UNIX_PEER).for_peer("192.0.2.1".parse().unwrap());
    let requests = |token: Option<&str>| {
        let request = |method: &str, uri: &str, body: &'static str| {
            let mut request = Request::builder().method(method).uri(uri);
            if let Some(token) = token {
                request = request.header("authorization", token);
            }
            request.body(Body::from(body)).unwrap()
        };
        [
            request("POST", "/v1/reset", r#"{"attributes":{"api_key":"k"}}"#),
            request("POST", "/v1/caller", r#"{"attributes":{"api_key":"k"}}"#),
            request("PUT", "/v1/faults", r#"{"to":"us","partition":true}"#),
            request("DELETE", "/v1/faults", ""),
        ]
    };

    let front = of_other_machine(FakeAdmin { faults: faults(), ..FakeAdmin::default() });
    for request in requests(None) {
        assert_eq!(send(front.clone(), request).await.problem(), (403, vec![]));
    }
    assert_eq!(get(&front, "/v1/faults").await.json()["faults"][0]["partition"], false);

    let token = || BearerToken::from_bytes(b"correct-horse-battery").ok();
    let node = || FakeAdmin { faults: faults(), token: token(), ..FakeAdmin::default() };
    for front in [of_other_machine(node()), self::front(node())] {
        for wrong in [None, Some("Bearer correct-horse"), Some("Basic correct-horse-battery")] {
            for request in requests(wrong) {
                let reply = send(front.clone(), request).await;
                assert_eq!(reply.problem(), (401, vec![]), "{wrong:?}");
                assert_eq!(reply.header("www-authenticate"), Some("Bearer"));
            }
        }
        for request in requests(Some("bearer correct-horse-battery")) {
            let reply = send(front.clone(), request).await;
            assert_eq!(reply.status, 200, "{}", reply.body);
        }
        assert_eq!(get(&front, "/readyz").await.status, 200, "reading needs no token");
    }
}

#[tokio::test]
async fn faults_return_404_unless_enabled() {
    let front = front(FakeAdmin::default());
    assert_eq!(get(&front, "/v1/faults").await.problem(), (404, vec![]));
    assert_eq!(put(&front, r#"{"to":"us","partition":true}"#).await.problem(), (404, vec![]));
    let request = Request::delete("/v1/faults").body(Body::empty()).unwrap();
    assert_eq!(send(front, request).await.problem(), (404, vec![]));
}

#[tokio::test]
async fn unknown_paths_and_methods_return_problems() {
    let front = front(FakeAdmin::default());
    assert_eq!(get(&front, "/v1/check").await.problem(), (404, vec![]));
    assert_eq!(post(&front, "/metrics", "").await.problem(), (405, vec![]));
}

#[tokio::test]
async fn console_has_strict_csp() {
    let front = front(FakeAdmin::default());
    for (path, media_type) in [("/", "text/html"), ("/console/main.js", "text/javascript")] {
        let reply = get(&front, path).await;
        assert!(reply.header("content-type").unwrap().starts_with(media_type), "{path}");
        let policy = reply.header("content-security-policy").unwrap();
        assert!(policy.starts_with("default-src 'none';") && !policy.contains("unsafe"));
    }
    assert_eq!(get(&front, "/console/mod.rs").await.problem(), (404, vec![]));
    assert_eq!(get(&front, "/v1/caller").await.problem(), (405, vec![]));
}

#[tokio::test]
async fn status_lists_attribute_names_without_values() {
    let reply = get(&front(FakeAdmin::default()), "/v1/status").await;
    let status = reply.json();
    assert_eq!(status["attributes"], json!(["ip", "api_key", "route", "tenant", "tier"]));
    assert_eq!(
        status["problems"],
        json!([{
            "severity": "critical", "kind": "silent_region", "text": "no counts", "remedy": "check the node's log",
        }])
    );
    assert_eq!(status["listed"][1]["limit"], "daily");
    assert!(!reply.body.contains("acme"));
}

#[tokio::test]
async fn a_caller_is_explained_with_tier_and_override() {
    let body = r#"{"attributes":{"api_key":"k","tier":"premium","tenant":"acme"}}"#;
    let response = post(&front(FakeAdmin::default()), "/v1/caller", body).await.json();
    let limits = json!([
        {"name": "hourly", "capacity": 50, "calendar": null},
        {"name": "daily", "capacity": null, "calendar": "day"},
    ]);
    assert_eq!(response["explanation"][0]["limits"], limits);
    let failed = json!([{"attribute": "route", "negated": false, "patterns": ["/login"]}]);
    assert_eq!(response["explanation"][1]["failed"], failed);

    let without_store = front(FakeAdmin { unready: true, ..FakeAdmin::default() });
    assert_eq!(post(&without_store, "/v1/caller", body).await.json(), response);
}

#[tokio::test]
async fn rejects_invalid_lookups() {
    let front = front(FakeAdmin::default());
    let many: serde_json::Map<_, _> = (0..33).map(|n| (n.to_string(), json!("v"))).collect();
    for (body, field) in [
        (json!({}), "body"),
        (json!({"attributes": {}, "cost": 1}), "body"),
        (json!({"attributes": {"": "v"}}), "attributes"),
        (json!({"attributes": many}), "attributes"),
    ] {
        let reply = post(&front, "/v1/caller", body.to_string()).await;
        assert_eq!(reply.problem(), (400, vec![field.into()]), "{body}");
    }
}
