//! The limiter embedded in a service, alongside standalone nodes.

use std::process::Command;

use hyper::Method;
use tidegate_limiter::{CheckRequest, Limiter, LimiterConfig, PolicySet, RateLimiter as _, Reason};
use tidegate_tests::{
    SOON, ensure, eventually,
    http::HttpClient,
    redis_server::RedisServer,
    site::{Site, store_with_long_timeout},
};
use tokio::net::TcpListener;

#[path = "../../crates/limiter/examples/axum_service.rs"]
#[expect(dead_code, reason = "the test serves its router on a port that the system gives")]
mod example;

const POLICIES: &str = "[[policy]]\nname = 'api'\nkey = ['api_key']\n\
    limit = [{ name = 'quota', quota = 10, window = '400d', consistency = 'strict', wait = '5s' }]";
const REGIONS: &str = "regions = { eu = 1, us = 1 }\n";

/// A node's configuration without the settings that only a node has.
fn for_limiter(node: &str) -> String {
    let of_node = |line: &&str| {
        ["policies", "http", "admin", "drain"].iter().any(|key| line.starts_with(key))
    };
    node.lines().filter(|line| !of_node(line)).flat_map(|line| [line, "\n"]).collect()
}

#[tokio::test]
async fn a_service_shares_a_strict_limit_with_a_sibling_and_another_region() {
    let site = Site::new(POLICIES);
    let redis = RedisServer::start().await.unwrap();
    let store = store_with_long_timeout(&redis.url());
    let [own, sibling, far] = [("eu", "shop-0"), ("eu", "eu-0"), ("us", "us-0")]
        .map(|(region, node)| site.spec(region, node));
    let us = site.serve(&far, &(site.config(&far, &[&sibling]) + REGIONS));
    let eu = site.serve(&sibling, &(site.config_with(&sibling, &[&far], &store) + REGIONS));
    let config = for_limiter(&site.config_with(&own, &[&sibling], &store)) + REGIONS;
    let config = LimiterConfig::load(site.write("limiter.toml", &config)).unwrap();
    let policies = config.read_policies(site.home().join("policies.toml")).unwrap();
    let (limiter, tasks) =
        Limiter::builder().config(config).policies(policies).start().await.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, example::router(&limiter)).into_future());
    for node in [&eu.node, &us.node] {
        node.ready(SOON).await;
        node.admits(&[("api_key", &node.name)], SOON).await;
    }
    eventually(SOON, "the service has joined, with the same policies", async || {
        let problems = tasks.control().problems();
        let cluster = tasks.control().cluster();
        ensure(problems.is_empty() && cluster.nodes.len() == 1, || {
            format!("{problems:?} {cluster:?}")
        })
    })
    .await;

    // The service needs more than its region's half.
    let http = HttpClient::default();
    let caller = [("api_key", "acme")];
    let get = async || http.request(Method::GET, &url, &[("x-api-key", "acme")], "").await.unwrap();
    assert_eq!(eu.node.spend(&caller, 2).await, 2);
    for _ in 0..8 {
        eventually(SOON, "a request passes", async || {
            let response = get().await;
            ensure(response.status == 200, || format!("{response:?}"))
        })
        .await;
    }
    let denial = get().await;
    assert!(denial.status == 429 && denial.header("retry-after").is_some(), "{denial:?}");
    let huge = limiter.check(CheckRequest::new(&caller, u64::MAX)).await.unwrap();
    assert_eq!(huge.reason, Some(Reason::CostExceedsLimit));
    assert!(
        tasks
            .control()
            .render_metrics()
            .contains("tidegate_peer_connected{region=\"eu\",node=\"eu-0\"} 1")
    );

    tasks.stop().await.unwrap();
    eventually(SOON, "the other region has all counts", async || {
        let used = us.node.used(&caller).await?;
        ensure(used == 10, || format!("{used} are used"))
    })
    .await;
    assert!(!us.node.check(&caller, 1).await.allowed);
}

#[test]
fn rejects_strict_limit_without_region_list() {
    let site = Site::new(POLICIES);
    let config = for_limiter(&site.config(&site.spec("eu", "shop-0"), &[]));
    let config = LimiterConfig::parse(&config, site.home()).unwrap();
    let error = config.read_policies(site.home().join("policies.toml")).unwrap_err().to_string();
    assert!(
        error.contains("policies.toml: policy \"api\"") && error.contains("cluster.regions"),
        "{error}"
    );
}

#[tokio::test]
async fn a_member_of_a_cluster_forgets_a_bill_only_if_asked_to() {
    let billed = "[[policy]]\nname = 'plan'\nkey = ['customer']\nlabels = ['customer']\n\
        limit = [{ name = 'monthly', quota = 10, window = 'month' }]";
    let site = Site::new(billed);
    let (billed, unbilled) = (PolicySet::parse(billed).unwrap(), PolicySet::default());
    let start = async |setting: &str, policies: &PolicySet| {
        let cluster = site.spec("eu", "shop-0").cluster_of_one();
        let config = format!("region = 'eu'\n{setting}\n{cluster}");
        let config = LimiterConfig::parse(&config, site.home()).unwrap();
        Limiter::builder().config(config).policies(policies.clone()).start().await
    };

    let error = start("", &billed).await.err().unwrap().to_string();
    assert!(error.contains("\"monthly\" is billed") && error.contains("`state_dir`"), "{error}");
    for (setting, in_force) in
        [("", &unbilled), ("state_dir = false", &billed), ("state_dir = 'state'", &billed)]
    {
        let (_, tasks) = start(setting, in_force).await.unwrap();
        assert_eq!(tasks.control().change_policies(|_| billed.clone()), in_force.hash);
        tasks.stop().await.unwrap();
    }
}

#[test]
fn limiter_crate_has_no_server_dependencies() {
    let tree = Command::new(env!("CARGO"))
        .args([
            "tree",
            "--locked",
            "--offline",
            "-p",
            "tidegate-limiter",
            "--edges",
            "normal",
            "--prefix",
            "none",
        ])
        .output()
        .unwrap();
    let crates = String::from_utf8(tree.stdout).unwrap();
    assert!(crates.contains("\nquinn "), "{}", String::from_utf8_lossy(&tree.stderr));
    for unwanted in
        ["jemalloc", "mimalloc", "postgres", "clap", "axum", "hyper", "tonic", "opentelemetry"]
    {
        assert!(!crates.contains(unwanted), "{unwanted}");
    }
}
