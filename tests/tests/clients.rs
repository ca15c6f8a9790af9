//! The Rust client against real nodes: leases, clients that die holding a lease, and reservations in the tower layer.

use std::{convert::Infallible, time::Duration};

use hyper::{Request, Response};
use tidegate_client::{
    ActualCost, Charge, Client, GlobalKeyExtractor, LeaseSettings, Outcome, RateLimitLayer,
    ReserveOptions,
};
use tidegate_tests::{
    SOON,
    cluster::{Cluster, ClusterBuilder},
    ensure, eventually,
};
use tokio::{
    runtime, task,
    time::{Instant, sleep},
};
use tower::{Layer as _, ServiceExt as _, service_fn};

#[path = "clients/cases.rs"]
mod cases;
#[path = "clients/link.rs"]
mod link;

const POLICIES: &str = r#"
[[policy]]
name = "strict"
match = { route = "/strict" }
key = []
limit = [{ name = "quota", quota = 100000, window = "month", scope = "global", consistency = "strict" }]

[[policy]]
name = "eventual"
match = { route = "/eventual" }
key = []
limit = [{ name = "quota", quota = 100000, window = "month", scope = "global" }]

[[policy]]
name = "bucket"
match = { route = "/bucket" }
key = []
limit = [{ name = "quota", quota = 100000, window = "24h", scope = "region", algorithm = "token-bucket" }]
"#;

/// Two regions that admit requests under the `strict` limit. One unit of it is used.
async fn cluster() -> Cluster {
    let cluster = ClusterBuilder::new(&["eu", "us"], POLICIES).start().await;
    eventually(SOON, "the strict limit is open", async || {
        let check = cluster.node("eu-0").try_check(&[("route", "/strict")]).await?;
        ensure(check.allowed, || format!("{check:?}"))
    })
    .await;
    cluster
}

fn client(cluster: &Cluster, leases: LeaseSettings) -> Client {
    let url = format!("http://{}", cluster.nodes_in("eu")[0].http);
    Client::builder().node(url).timeout(SOON).lease(leases).build().expect("good settings")
}

/// Sends requests until leases have admitted `leased` of them, or 2,000 are sent. Returns how many a node has admitted.
async fn spend(client: &Client, route: &str, mut leased: u64) -> u64 {
    let mut by_node = 0;
    while leased > 0 && by_node < 2_000 {
        let admission = client.check(&[("route", route)]).await;
        match admission.outcome() {
            Outcome::Leased => leased -= 1,
            Outcome::Admitted => by_node += 1,
            _ => panic!("{admission:?}"),
        }
    }
    by_node
}

async fn until_used(cluster: &Cluster, route: &str, expected: u64) {
    for node in cluster.nodes() {
        eventually(SOON, "use is counted", async || {
            let used = node.used(&[("route", route)]).await?;
            ensure(used == expected, || format!("{route} in {}: {used}, not {expected}", node.name))
        })
        .await;
    }
}

#[tokio::test]
async fn leases_admit_most_requests_and_all_regions_count_them_exactly() {
    let cluster = cluster().await;
    let client = client(&cluster, LeaseSettings::default());
    let by_node = spend(&client, "/strict", 5_000).await;
    assert!(by_node < 1_000, "{by_node}");
    until_used(&cluster, "/strict", 1 + by_node + 5_000).await;

    let used = spend(&client, "/eventual", 1).await + 2;
    let leased = client.check(&[("route", "/eventual")]).await;
    let headers = leased.headers();
    let remaining: u64 = headers["x-ratelimit-remaining"].to_str().unwrap().parse().unwrap();
    // The lease response doesn't reflect checks that overtook it.
    assert!((100_000 - used..100_000 - 30).contains(&remaining), "{remaining} after {used}");
    assert!(
        headers["ratelimit"].to_str().unwrap().starts_with(&format!("\"quota\";r={remaining};t="))
    );
    client.close().await;
    let usage = client.usage(&[("route", "/eventual")]).await.unwrap();
    assert_eq!(usage.policies[0].limits[0].used, used, "closing settles at once");
}

#[tokio::test]
async fn the_lease_of_a_dead_client_stays_charged_only_under_strict() {
    let cluster = cluster().await;
    let mut by_node = Vec::new();
    for route in ["/strict", "/eventual"] {
        let client = client(&cluster, LeaseSettings::default());
        // Dropping the runtime aborts the client's tasks, simulating a killed process.
        let live = move || {
            let runtime = runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(spend(&client, route, 3))
        };
        by_node.push(task::spawn_blocking(live).await.unwrap());
    }
    // This lease expires last.
    until_used(&cluster, "/eventual", by_node[1]).await;
    until_used(&cluster, "/strict", 1 + by_node[0] + 16).await;
}

#[tokio::test]
async fn renewed_reservation_keeps_estimate_if_settled_or_abandoned() {
    let cluster = cluster().await;
    let client = client(&cluster, LeaseSettings::default());
    let ttl = Duration::from_millis(1_500);
    let work = async move {
        let options = ReserveOptions::default().ttl(ttl);
        let charge = Charge::new(&[("route", "/eventual")]);
        let settled = client.reserve(charge.cost(7), options).await.unwrap();
        let abandoned = client.reserve(charge.cost(80), options).await.unwrap();
        sleep(ttl / 2).await;
        settled.settle().await;
        std::mem::forget(abandoned);
    };
    let run =
        || runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work);
    task::spawn_blocking(run).await.unwrap();

    sleep(ttl * 2).await;
    until_used(&cluster, "/eventual", 87).await;
}

#[tokio::test]
async fn a_bucket_is_leased_only_if_bursts_are_allowed() {
    let cluster = cluster().await;
    for allow_bursts in [false, true] {
        let client = client(&cluster, LeaseSettings::default().allow_bursts(allow_bursts));
        assert_eq!(spend(&client, "/bucket", 1).await < 2_000, allow_bursts);
    }
}

#[tokio::test]
async fn the_layer_settles_with_the_response_and_a_batch_sees_it() {
    let cluster = cluster().await;
    let client = client(&cluster, LeaseSettings::default());
    let layer =
        RateLimitLayer::new(client.clone()).key(GlobalKeyExtractor).cost(|_| 100).reserve(SOON);
    let service = layer.layer(service_fn(async |request: Request<Option<u64>>| {
        let mut response = Response::new(());
        if let Some(actual) = request.into_body() {
            response.extensions_mut().insert(ActualCost(actual));
        }
        Ok::<_, Infallible>(response)
    }));
    for actual in [Some(7), None, Some(500)] {
        service.clone().oneshot(Request::get("/eventual").body(actual).unwrap()).await.unwrap();
    }
    client.close().await;
    let eventual = [("route", "/eventual")];
    let checks =
        client.batch(&[Charge::new(&eventual), Charge::new(&eventual).cost(99_999)]).await.unwrap();
    let found: Vec<_> = checks.iter().map(|check| (check.allowed, check.limits[0].used)).collect();
    assert_eq!(found, [(true, 608), (false, 608)], "7, the reserved 100, 500, and this check");
}

#[tokio::test]
async fn waiting_check_does_not_block_others_in_its_batch() {
    let limit =
        "{ name = 'burst', quota = 90, window = '100d', consistency = 'strict', wait = '5s' }";
    let policies = format!("[[policy]]\nname = 'api'\nkey = ['user']\nlimit = [{limit}]");
    let cluster = ClusterBuilder::new(&["eu", "us", "ap"], &policies).far_apart().start().await;
    for node in cluster.nodes() {
        node.admits(&[("user", &node.name)], SOON).await;
    }
    let url = format!("http://{}", cluster.node("ap-0").http);
    let client = Client::builder().node(url).timeout(SOON).build().expect("good settings");
    let mut attempt = 0;
    // On a busy machine a link can look partitioned, so retry with a new caller.
    eventually(SOON, "the burst passes, after the other check", async || {
        attempt += 1;
        let timed = async |user: String, cost| {
            let outcome = client.check(Charge::new(&[("user", &user)]).cost(cost)).await.outcome();
            (outcome, Instant::now())
        };
        let (burst, other) = tokio::join!(
            timed(format!("burst-{attempt}"), 60),
            timed(format!("other-{attempt}"), 1)
        );
        let is_later = burst.1 > other.1 + Duration::from_millis(50);
        ensure([burst.0, other.0] == [Outcome::Admitted; 2] && is_later, || {
            format!("{burst:?} {other:?}")
        })
    })
    .await;
}
