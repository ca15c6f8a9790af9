//! Global buckets and sliding windows on real clusters, with each kind of store.

use tidegate_tests::{
    SOON,
    cluster::ClusterBuilder,
    ensure, eventually,
    load::{CheckLoad, LoadResults},
    node::NodeClient,
    redis_cluster::RedisCluster,
    redis_server::RedisServer,
    replay::GlobalPolicy,
    site::{Site, store_with_long_timeout},
};

const REGIONS: [&str; 3] = ["eu", "us", "ap"];
const CALLER: (&str, &str) = ("api_key", "k");

/// One policy per algorithm, each allowing 60 units per window.
fn policies(seconds: u64) -> Vec<GlobalPolicy> {
    ["token-bucket", "leaky-bucket", "sliding-window"]
        .map(|algorithm| GlobalPolicy::new(algorithm, "eventual", 60, seconds))
        .into()
}

fn file(policies: &[GlobalPolicy]) -> String {
    policies.iter().map(|policy| &*policy.text).collect()
}

/// Offers twice each limit, mostly to the first node, until every limit has renewed twice.
///
/// Accuracy depends on machine speed, so it is measured in the simulator instead.
async fn limits_renew(nodes: &[&NodeClient], policies: &[GlobalPolicy]) {
    for node in nodes {
        node.admits(&[("route", &policies[1].route)], SOON).await;
    }
    let flows: Vec<_> = policies.iter().map(|policy| policy.flow(CALLER.1, 2.0)).collect();
    let load = CheckLoad::open_with_shares(nodes.iter().copied().zip([0.8, 0.1, 0.1]), &flows, 1);
    let is_reached = |results: &LoadResults| {
        policies.iter().all(|policy| results.admitted_of(&policy.route, CALLER.1) >= 3 * 60)
    };
    load.wait_until("every limit is renewed twice", is_reached).await;
    let results = load.stop().await;
    assert_eq!(results.errors, 0, "{:?}", results.first_error);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn global_limits_renew_in_memory_and_on_redis() {
    let policies = policies(2);
    let builder = || ClusterBuilder::new(&REGIONS, &file(&policies));
    for builder in [builder(), builder().redis(1)] {
        let cluster = builder.start().await;
        limits_renew(&cluster.nodes().collect::<Vec<_>>(), &policies).await;
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn global_limits_renew_on_redis_clusters() {
    let policies = policies(2);
    let (eu, us) = (RedisCluster::start(3, 0).await, RedisCluster::start(3, 0).await);
    let cluster = crate::strict_resharding::regions_on(&eu, &us, &file(&policies)).start().await;
    let nodes = ["us-0", "eu-0", "eu-1"].map(|name| cluster.node(name));
    limits_renew(&nodes, &policies).await;
    cluster.stop().await;
}

#[tokio::test]
async fn large_cost_is_admitted_once_and_survives_store_loss() {
    let policies = policies(100 * 86_400);
    let cluster = ClusterBuilder::new(&REGIONS, &file(&policies)).redis(1).start().await;
    cluster.wait_until_replicated().await;
    let passes = async |node: &str, route: &str, cost| {
        eventually(SOON, &format!("{cost} pass at {node}{route}"), async || {
            let check = cluster.node(node).check(&[CALLER, ("route", route)], cost).await;
            ensure(check.allowed, || format!("{check:?}"))
        })
        .await;
    };
    let all_deny = async |route: &str, remaining| {
        for node in cluster.nodes() {
            let caller = [CALLER, ("route", route)];
            eventually(SOON, &format!("{} counts the use of {route}", node.name), async || {
                let usage = node.usage(&caller).await?;
                ensure(usage["remaining"] == remaining, || usage.to_string())
            })
            .await;
            assert!(!node.check(&caller, remaining + 5).await.allowed, "{route}");
        }
    };
    for GlobalPolicy { route, .. } in &policies {
        passes("eu-0", route, 50).await;
        all_deny(route, 10_u64).await;
    }
    for region in REGIONS {
        cluster.redis(region).wipe().await;
    }
    for GlobalPolicy { route, .. } in &policies {
        // Repair takes the higher of two levels, so a bucket would forgive usage that arrives before the repair.
        all_deny(route, 10).await;
        passes("us-0", route, 8).await;
        all_deny(route, 2).await;
    }
    cluster.stop().await;
}

#[tokio::test]
async fn a_node_without_a_cluster_admits_exactly_the_limit() {
    let policies = policies(100 * 86_400);
    let site = Site::new(&file(&policies));
    let spec = site.spec("eu", "eu-0");
    let served = site.serve_ready(&spec, &site.config_alone(&spec, "")).await;
    for GlobalPolicy { route, .. } in &policies {
        assert_eq!(served.node.spend(&[CALLER, ("route", route)], 70).await, 60, "{route}");
    }
    served.stop().await;
}

/// A sliding window without `scope` and `consistency`, on nodes without `cluster.regions`, on a Redis that may evict.
#[tokio::test]
async fn default_sliding_window_is_global_and_survives_store_outage() {
    let site = Site::new(
        "[[policy]]\nname = 'p'\nkey = ['api_key']\n\
         limit = [{ name = 'l', quota = 60, window = '400d', algorithm = 'sliding-window' }]",
    );
    let evicting = RedisServer::start_with(&["--maxmemory-policy", "volatile-lru"]).await;
    let mut redis = evicting.expect("redis-server");
    let (eu, us) = (site.spec("eu", "eu-0"), site.spec("us", "us-0"));
    let config = site.config_with(&eu, &[&us], &store_with_long_timeout(&redis.url()));
    let us = site.serve(&us, &site.config(&us, &[&eu]));
    let eu = site.serve_ready(&eu, &config).await;
    us.node.ready(SOON).await;

    assert_eq!(eu.node.spend(&[CALLER], 70).await, 60);
    eventually(SOON, "the other region counts them", async || {
        let usage = us.node.usage(&[CALLER]).await?;
        ensure(usage["remaining"] == 0 && usage["consistency"] == "eventual", || usage.to_string())
    })
    .await;

    redis.kill().expect("killed");
    let check = eu.node.check(&[("api_key", "another")], 1).await;
    assert!(check.allowed && check.degraded, "{check:?}");
}
