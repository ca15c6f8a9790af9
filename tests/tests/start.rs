//! How nodes start, in any order, and how they stop.

use std::net::{TcpListener, UdpSocket};

use hyper::Method;
use tidegate_tests::{
    SOON, cluster, ensure, eventually,
    redis_cluster::RedisCluster,
    redis_server::RedisServer,
    site::{Site, TestNode, TestNodeSpec, store_with_long_timeout},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

const POLICIES: &str = r#"
[[policy]]
name = "all"
key = ["api_key"]
[[policy.limit]]
name = "quota"
quota = 60
window = "400d"
scope = "global"
"#;
const CALLER: [(&str, &str); 1] = [("api_key", "k")];

/// Starts three regions seeded by `eu` in the given order, waiting for each to become ready.
async fn started_in_order(order: [usize; 3]) {
    let site = Site::new(POLICIES);
    let specs = ["eu", "us", "ap"].map(|region| site.spec(region, &format!("{region}-0")));
    let seed = &specs[0];
    let mut served: Vec<TestNode> = Vec::new();
    for spec in order.map(|index| &specs[index]) {
        // Hostnames work as well as IP addresses.
        let advertise = format!("advertise = \"localhost:{}\"\nseeds", spec.cluster);
        let config = site.config(spec, &[seed]).replace("seeds", &advertise);
        served.push(site.serve_ready(spec, &config).await);
    }
    let nodes: Vec<_> = served.iter().map(|served| &served.node).collect();
    cluster::wait_connected(nodes.clone()).await;
    for node in &nodes {
        assert_eq!(node.spend(&CALLER, 3).await, 3, "{}", node.name);
    }
    cluster::wait_for_usage(nodes, &CALLER, &[("eu", 3), ("us", 3), ("ap", 3)]).await;
    for served in served {
        served.stop().await;
    }
}

#[tokio::test]
async fn regions_find_each_other_from_one_seed_in_any_order() {
    tokio::join!(
        started_in_order([0, 1, 2]),
        started_in_order([1, 0, 2]),
        started_in_order([2, 1, 0]),
    );
}

/// Returns the first decision a node makes once it accepts connections, whether or not it is ready.
async fn first_decision(served: &TestNode) -> tidegate_client::Decision {
    eventually(SOON, "a connection is accepted", async || {
        // Once the node accepts a connection it must respond, or the check below panics.
        TcpStream::connect(&served.node.http).await.map_err(|error| error.to_string())?;
        Ok(served.node.check(&CALLER, 1).await)
    })
    .await
}

/// Returns the policies with the given `on_store_failure`.
fn without_store(response: &str) -> String {
    POLICIES.replace("key =", &format!("on_store_failure = \"{response}\"\nkey ="))
}

#[tokio::test]
async fn a_node_accepts_no_connection_before_it_can_decide() {
    let redis = RedisServer::start().await.unwrap();
    let store = store_with_long_timeout(&redis.url());
    let site = Site::new(&without_store("closed"));
    let (eu, us) = (site.spec("eu", "eu-0"), site.spec("us", "us-0"));
    // Test standalone, and with an unreachable seed.
    for config in [site.config_alone(&eu, &store), site.config_with(&eu, &[&us], &store)] {
        let served = site.serve(&eu, &config);
        let check = first_decision(&served).await;
        assert!(check.allowed && !check.degraded, "{check:?}");
        served.stop().await;
        // A cluster rejects the store of a standalone node.
        redis.wipe().await;
    }
}

#[tokio::test]
async fn a_node_that_starts_waits_for_all_servers_of_a_redis_cluster() {
    let redis = RedisCluster::start(3, 0).await;
    let site = Site::new(&without_store("closed"));
    let eu = site.spec("eu", "eu-0");
    let served =
        site.serve(&eu, &site.config_with(&eu, &[], &store_with_long_timeout(&redis.url())));
    served.node.accepts(SOON).await;
    // Each server has some of these callers.
    for caller in 0..20 {
        let check = served.node.check(&[("api_key", &caller.to_string())], 1).await;
        assert!(check.allowed && !check.degraded, "{caller}: {check:?}");
    }
    served.stop().await;
}

#[tokio::test]
async fn serves_degraded_if_store_is_down_at_startup() {
    let site = Site::new(&without_store("open"));
    let spec = site.spec("eu", "eu-0");
    let store = format!("kind = \"redis\"\nurl = \"redis://127.0.0.1:{}/0\"", site.port());
    // A clustered node has a configured secret, while a standalone one keeps it in Redis.
    for config in [site.config_alone(&spec, &store), site.config_with(&spec, &[], &store)] {
        let served = site.serve(&spec, &config);
        let check = first_decision(&served).await;
        assert!(check.allowed && check.degraded, "{check:?}");
        let (status, body) = served.node.readyz().await.unwrap();
        assert_eq!((status, &body["store"]), (503, &"unreachable".into()), "{body}");
        served.stop().await;
    }
}

#[tokio::test]
async fn load_balancers_avoid_a_node_whose_login_is_rejected() {
    let mut redis = RedisServer::start().await.unwrap();
    let site = Site::new(POLICIES);
    let spec = site.spec("eu", "eu-0");
    let url = format!("redis://limiter:word@127.0.0.1:{}", redis.port());
    let config = site.config_with(&spec, &[], &store_with_long_timeout(&url));
    let served = site.serve(&spec, &config.replace("[listen]", "[listen]\nhealth = true"));
    let node = &served.node;
    let for_balancers = async || node.request(Method::GET, "/readyz", &[], "").await.status;
    let until_unready_by = async |reason: &str| {
        eventually(SOON, reason, async || {
            let (status, body) = node.readyz().await?;
            ensure(status == 503 && body.to_string().contains(reason), || body.to_string())
        })
        .await;
    };
    assert!(first_decision(&served).await.degraded);
    until_unready_by("does not accept the user or the password").await;
    assert_eq!(for_balancers().await, 503);

    let add_user = ["ACL", "SETUSER", "limiter", "on", ">word", "~*", "+@all"];
    redis.command::<()>(&add_user).await.unwrap();
    node.ready(SOON).await;
    assert_eq!(for_balancers().await, 200);

    redis.kill().unwrap();
    until_unready_by("unreachable").await;
    assert_eq!(for_balancers().await, 200);
    served.stop().await;
}

#[tokio::test]
async fn shutdown_completes_in_flight_requests() {
    let site = Site::new(POLICIES);
    let spec = site.spec("eu", "eu-0");
    let mut served = site.serve_ready(&spec, &site.config_alone(&spec, "")).await;

    let body = r#"{"attributes":{"api_key":"k"}}"#;
    let mut stream = TcpStream::connect(&served.node.http).await.unwrap();
    let head =
        format!("POST /v1/check HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n", body.len());
    stream.write_all(format!("{head}{}", &body[..10]).as_bytes()).await.unwrap();
    // A response here proves that the node has accepted the first connection and is waiting for its body.
    served.node.check(&CALLER, 1).await;

    served.process.terminate();
    eventually(SOON, "the node reports that it is stopping", async || {
        let (status, body) = served.node.readyz().await?;
        let reasons = body["reasons"].to_string();
        ensure(status == 503 && reasons.contains("stopping"), || format!("{status} {body}"))
    })
    .await;
    eventually(SOON, "new connections are refused", async || {
        let connected = TcpStream::connect(&served.node.http).await;
        ensure(connected.is_err(), || "it was accepted".into())
    })
    .await;

    stream.write_all(&body.as_bytes()[10..]).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    assert!(response.contains(r#""used":2"#), "{response}");
    let status = served.ended().await;
    assert_eq!(status.code(), Some(0), "{}", served.process.log());
}

/// Asserts that a port conflict exits with code 2 and names the setting and address.
async fn rejected_for(site: &Site, spec: &TestNodeSpec, field: &str, port: u16) {
    let (code, log) = site.rejected(spec, &site.config(spec, &[])).await;
    assert_eq!(code, Some(2), "{log}");
    assert!(log.contains(&format!("127.0.0.1:{port} (`{field}`)")), "{log}");
    assert!(log.contains("is another process using it?"), "{log}");
}

#[tokio::test]
async fn address_in_use_exits_2_and_names_setting() {
    let site = Site::new(POLICIES);
    let spec = site.spec("eu", "eu-0");
    let http = TcpListener::bind(("127.0.0.1", spec.http)).unwrap();
    rejected_for(&site, &spec, "listen.http", spec.http).await;
    drop(http);
    let admin = TcpListener::bind(("127.0.0.1", spec.admin)).unwrap();
    rejected_for(&site, &spec, "listen.admin", spec.admin).await;
    drop(admin);
    let cluster = UdpSocket::bind(("127.0.0.1", spec.cluster)).unwrap();
    rejected_for(&site, &spec, "cluster.listen", spec.cluster).await;
    drop(cluster);
    // Nothing else was wrong.
    site.serve_ready(&spec, &site.config(&spec, &[])).await.stop().await;
}

#[tokio::test]
async fn one_refusal_names_everything_that_billing_on_redis_needs() {
    let site = Site::new(&POLICIES.replace("key =", "labels = [\"api_key\"]\nkey ="));
    let spec = site.spec("local", "local-0");
    let redis = RedisServer::start().await.unwrap();
    let config = |listen: &str, store: &str, cluster: &str| {
        let (http, admin, url) = (spec.http, spec.admin, redis.url());
        format!(
            "policies = 'policies.toml'\n[listen]\nhttp = '0.0.0.0:{http}'\nadmin = '127.0.0.1:{admin}'\ndrain = '0s'\n\
             {listen}\n[store]\nurl = '{url}'\n{store}\n{cluster}"
        )
    };

    let (code, log) = site.rejected(&spec, &config("", "", "")).await;
    let refusals: Vec<_> = log.lines().filter(|line| line.starts_with("- ")).collect();
    assert_eq!((code, refusals.len()), (Some(2), 3), "{log}");
    for (refusal, line) in
        refusals.iter().zip(["secret_file = ", "check_token_file = ", "appendonly yes"])
    {
        assert!(refusal.contains(line), "{refusal}");
    }

    site.write("check-token", &"t".repeat(32));
    let fixed =
        config("check_token_file = 'check-token'", "allow_volatile = true", &spec.cluster_of_one());
    site.serve_ready(&spec, &fixed).await.stop().await;
}
