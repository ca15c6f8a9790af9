//! Each region sits behind a UDP load balancer, and nodes are directly reachable only within their region.

use std::{
    collections::{BTreeMap, HashMap},
    fs,
    net::SocketAddr,
    sync::Arc,
};

use hyper::Method;
use parking_lot::Mutex;
use serde_json::json;
use tidegate_tests::{
    SOON, binary,
    cluster::{Cluster, ClusterBuilder},
    ensure, eventually,
    node::Attributes,
    redis_server::RedisServer,
    site::{LONG_TIMEOUT, Site, TestNode},
};
use tokio::{net::UdpSocket, task::JoinSet};

const REGIONS: [&str; 3] = ["ap", "eu", "us"];
const QUOTA: u64 = 90;
/// Two global quotas with a window that outlasts any test.
const POLICIES: &str = r#"
[[policy]]
name = "eventual"
match = { route = "/eventual" }
key = ["api_key"]
[[policy.limit]]
name = "quota"
quota = 90
window = "400d"
scope = "global"
consistency = "eventual"

[[policy]]
name = "strict"
match = { route = "/strict" }
key = ["api_key"]
[[policy.limit]]
name = "quota"
quota = 90
window = "400d"
scope = "global"
consistency = "strict"
"#;

/// A UDP proxy. Each client address is a flow, and new flows go to the nodes in turn.
struct Balancer {
    address: SocketAddr,
    flows: Arc<Mutex<Flows>>,
    _task: JoinSet<()>,
}

#[derive(Default)]
struct Flows {
    nodes: Vec<SocketAddr>,
    /// Each client's upstream socket and the task that relays replies.
    by_client: HashMap<SocketAddr, (Arc<UdpSocket>, JoinSet<()>)>,
    turn: usize,
}

impl Balancer {
    /// Starts a balancer in front of `nodes`. It drops datagrams from clients for which `admits` returns false.
    async fn start(
        nodes: &[SocketAddr],
        admits: impl Fn(&SocketAddr) -> bool + Send + 'static,
    ) -> Self {
        let front = Arc::new(UdpSocket::bind("127.0.0.1:0").await.expect("a port"));
        let address = front.local_addr().expect("it is bound");
        let flows = Arc::new(Mutex::new(Flows { nodes: nodes.to_vec(), ..Flows::default() }));
        let shared = Arc::clone(&flows);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut buffer = vec![0; 1 << 16];
            while let Ok((length, client)) = front.recv_from(&mut buffer).await {
                if admits(&client) {
                    let back = shared.lock().socket_of(client, &front);
                    // Sending fails if the node is down.
                    let _ = back.send(&buffer[..length]).await;
                }
            }
        });
        Self { address, flows, _task: task }
    }

    /// Sets the nodes that pass the health check, and ends the flows to all others.
    fn set_healthy(&self, nodes: &[SocketAddr]) {
        let mut flows = self.flows.lock();
        flows.nodes = nodes.to_vec();
        flows.by_client.retain(|_, (back, _)| back.peer_addr().is_ok_and(|to| nodes.contains(&to)));
    }
}

impl Flows {
    fn socket_of(&mut self, client: SocketAddr, front: &Arc<UdpSocket>) -> Arc<UdpSocket> {
        let (back, _) = self.by_client.entry(client).or_insert_with(|| {
            let back = std::net::UdpSocket::bind("127.0.0.1:0").expect("a port");
            back.connect(self.nodes[self.turn % self.nodes.len()]).expect("an address");
            back.set_nonblocking(true).expect("a socket");
            self.turn += 1;
            let back = Arc::new(UdpSocket::from_std(back).expect("a runtime"));
            let from = Arc::clone(&back);
            let to = Arc::clone(front);
            let mut task = JoinSet::new();
            task.spawn(async move {
                let mut buffer = vec![0; 1 << 16];
                loop {
                    if let Ok(length) = from.recv(&mut buffer).await {
                        let _ = to.send_to(&buffer[..length], client).await;
                    }
                }
            });
            (back, task)
        });
        Arc::clone(back)
    }
}

/// Three regions of two nodes behind balancers. Each node has exactly one link to each other region at first.
struct BalancedCluster {
    cluster: Cluster,
    /// By region: its balancer, and the sockets of its nodes.
    regions: BTreeMap<String, (Balancer, Vec<SocketAddr>)>,
    /// Each node's advertised address, which only accepts traffic from its own region.
    _firewalls: BTreeMap<String, Balancer>,
}

impl BalancedCluster {
    /// The load balancers for regions in `closed` drop all traffic, so those regions can only dial out.
    async fn start(closed: &[&str]) -> Self {
        let mut cluster = ClusterBuilder::new(&REGIONS, POLICIES).redis(2).prepare().await;
        let mut sockets: BTreeMap<String, Vec<SocketAddr>> = BTreeMap::new();
        cluster.configure(|spec, config| {
            let socket = ([127, 0, 0, 1], spec.cluster).into();
            sockets.entry(spec.region.clone()).or_default().push(socket);
            config.into()
        });
        let mut regions = BTreeMap::new();
        let mut firewalls = BTreeMap::new();
        for (region, nodes) in sockets {
            for (number, node) in nodes.iter().enumerate() {
                let local = nodes.clone();
                let firewall = Balancer::start(&[*node], move |from| local.contains(from)).await;
                firewalls.insert(format!("{region}-{number}"), firewall);
            }
            let is_open = !closed.contains(&region.as_str());
            regions.insert(region, (Balancer::start(&nodes, move |_| is_open).await, nodes));
        }
        cluster.configure(|spec, config| {
            let siblings = firewalls.iter().filter(|(node, _)| node.starts_with(&spec.region));
            let others = regions.iter().filter(|(region, _)| **region != spec.region);
            let seeds = siblings.map(|(_, one)| one).chain(others.map(|(_, (one, _))| one));
            let seeds: Vec<_> = seeds.map(|seed| seed.address.to_string()).collect();
            let advertise = firewalls[&spec.node].address;
            let old = config.lines().find(|line| line.starts_with("seeds")).expect("seeds");
            config.replace(old, &format!("seeds = {seeds:?}\nadvertise = \"{advertise}\""))
        });
        // Start in two waves so that only nodes with the same index connect. Otherwise every pair might link by chance.
        for number in 0..2 {
            for (region, (balancer, nodes)) in &regions {
                balancer.flows.lock().nodes = vec![nodes[number]];
                cluster.spawn(&format!("{region}-{number}"));
            }
            cluster.wait_ready().await;
            cluster.wait_connected().await;
        }
        regions.values().for_each(|(balancer, nodes)| balancer.set_healthy(nodes));
        Self { cluster, regions, _firewalls: firewalls }
    }
}

/// Waits until every node admits checks on `route`, spends 1, 2 or 3 units per node depending on its region, and
/// asserts the totals on all nodes.
async fn assert_exact_sums(cluster: &Cluster, route: &str, key: &str) {
    let caller = [("api_key", key), ("route", route)];
    let mut by_region = Vec::new();
    for (region, each) in REGIONS.into_iter().zip(1..) {
        let nodes = cluster.nodes_in(region);
        for node in &nodes {
            node.admits(&[("api_key", &format!("first-{key}")), ("route", route)], SOON).await;
            assert_eq!(node.spend(&caller, each).await, each, "{} {route}", node.name);
        }
        by_region.push((region, each * nodes.len() as u64));
    }
    cluster.wait_for_usage(&caller, &by_region).await;
}

/// Spends a whole `strict` quota in one node, which needs the shares of both other regions.
async fn assert_takes_whole_quota(cluster: &Cluster, node: &str, caller: &Attributes<'_>) {
    let node = cluster.node(node);
    let mut admitted = 0;
    eventually(SOON, &format!("{} admits the whole quota", node.name), async || {
        admitted += node.spend(caller, 10).await;
        ensure(admitted >= QUOTA, || admitted.to_string())
    })
    .await;
    assert_eq!(admitted + cluster.spend_all(caller, 0).await, QUOTA);
    cluster.wait_for_usage(caller, &[(&node.region, QUOTA)]).await;
}

/// Uses fresh callers to verify the totals of both limits, and transfers to each of `nodes`.
async fn assert_counts(cluster: &Cluster, key: &str, nodes: &[&str]) {
    assert_exact_sums(cluster, "/eventual", key).await;
    assert_exact_sums(cluster, "/strict", key).await;
    for node in nodes {
        let caller = [("api_key", &*format!("{key}-{node}")), ("route", "/strict")];
        assert_takes_whole_quota(cluster, node, &caller).await;
    }
}

/// Waits until `eu-0` sees `us-0` and `us-1` in the given states.
async fn wait_for_states(cluster: &Cluster, states: [&str; 2]) {
    eventually(SOON, &format!("eu-0 has us as {states:?}"), async || {
        let view = cluster.node("eu-0").cluster().await?;
        let nodes = &view["regions"][1]["nodes"];
        ensure([&nodes[0]["state"], &nodes[1]["state"]] == states, || view.to_string())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: ./scripts/job slow-clusters"]
async fn counts_exactly_with_one_link_per_region_and_node_loss() {
    let BalancedCluster { mut cluster, regions, _firewalls } = BalancedCluster::start(&[]).await;
    wait_for_states(&cluster, ["connected", "indirect"]).await;
    assert_counts(&cluster, "start", &["eu-0", "us-1"]).await;

    // `ap-1` has no link with `eu-0`, whose region holds all units of this caller.
    let caller = [("api_key", "start-eu-0"), ("route", "/strict")];
    let body = json!({ "attributes": { "api_key": "start-eu-0", "route": "/strict" } });
    let reset = cluster.node("ap-1").request_admin(Method::POST, "/v1/reset", body.to_string());
    assert_eq!(reset.await.expect("an answer").status, 200);
    cluster.wait_for_usage(&caller, &[]).await;

    for node in cluster.nodes() {
        assert_eq!(node.readyz().await.expect("an answer").1["reasons"], json!([]));
    }
    let logs = cluster.logs();
    // Six nodes starting on a busy machine can miss the 3 s handshake timeout. Any other rejection is caused by the
    // balancer.
    let is_rejection = |line: &str| line.contains("rejected ") && !line.contains("in time");
    assert!(!logs.lines().any(is_rejection), "{logs}");

    // `eu-0` and `ap-0` lose their only link to `us`. The last counts of `us-0` may be in its store only.
    let last = [("api_key", "last"), ("route", "/eventual")];
    assert_eq!(cluster.node("us-0").spend(&last, 7).await, 7);
    cluster.kill("us-0").await;
    let (balancer, nodes) = &regions["us"];
    balancer.set_healthy(&nodes[1..]);
    wait_for_states(&cluster, ["missing", "connected"]).await;
    cluster.wait_for_usage(&last, &[("us", 7)]).await;
    assert_counts(&cluster, "killed", &["eu-0", "us-1"]).await;

    balancer.set_healthy(nodes);
    cluster.start_all().await;
    assert_counts(&cluster, "restarted", &["us-0"]).await;
    cluster.stop().await;
}

/// The other regions' balancers rewrite its source addresses, like a NAT.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counts_exactly_with_outbound_only_region() {
    let BalancedCluster { mut cluster, regions: _balancers, _firewalls } =
        BalancedCluster::start(&["us"]).await;
    wait_for_states(&cluster, ["connected", "indirect"]).await;
    assert_counts(&cluster, "start", &["eu-0", "us-1"]).await;

    // `eu-0` and `ap-0` cannot get another link to `us`, so their siblings relay their changes.
    cluster.kill("us-0").await;
    wait_for_states(&cluster, ["missing", "indirect"]).await;
    assert_counts(&cluster, "killed", &["eu-1", "us-1"]).await;
    cluster.stop().await;
}

/// Uses the output of `tidegate setup` with other ports and paths, and without the check token. No node is configured
/// with a name or a running sibling.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn setup_creates_three_regions_and_adds_a_fourth() {
    let site = Site::new(POLICIES);
    let out = site.home().join("out");
    let policies = site.home().join("policies.toml");
    let mut regions = BTreeMap::new();
    for region in ["ap", "eu", "sa", "us"] {
        let specs = [0, 1].map(|number| site.spec(region, &format!("{region}-{number}")));
        let sockets = specs.each_ref().map(|spec| SocketAddr::from(([127, 0, 0, 1], spec.cluster)));
        let redis = RedisServer::start().await.expect("redis-server starts");
        regions.insert(region, (specs, Balancer::start(&sockets, |_| true).await, redis));
    }
    let run = |line: String| {
        let output = binary::run(line.split(' '));
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    };
    let setup = |names: &[&str]| {
        let named: Vec<_> = names
            .iter()
            .map(|name| format!("{name}=127.0.0.1:1@{}", regions[name].1.address))
            .collect();
        let out = out.display();
        let policies = policies.display();
        let named = named.join(" ");
        run(format!("setup --out {out} --policies {policies} --redis redis://{{region}} {named}"));
    };
    let start = async |region: &str| {
        let ((specs, _, redis), dir) = (&regions[region], out.join(region));
        assert_eq!(fs::read_to_string(dir.join("redis-url")).unwrap(), format!("redis://{region}"));
        let config = fs::read_to_string(dir.join("node.toml")).unwrap();
        let url = format!("url = '{}'", redis.url());
        let mut config = config.replace(r#"url_file = "redis-url""#, &url);
        for file in fs::read_dir(&dir).unwrap().flatten() {
            config = config.replace(
                &format!("\"{}\"", file.file_name().display()),
                &format!("'{}'", file.path().display()),
            );
        }
        let config = config.replace("check_token_file", "# check_token_file");
        let config =
            config.replace("[store]", &format!("deadline = '10s'\n[store]\n{LONG_TIMEOUT}"));
        let nodes = specs.each_ref().map(|spec| {
            let ports = [(8080, spec.http), (9090, spec.admin), (1, spec.cluster)];
            let with_port = |text: String, (usual, own)| {
                text.replace(&format!("0.0.0.0:{usual}"), &format!("127.0.0.1:{own}"))
            };
            site.serve(spec, &ports.into_iter().fold(config.clone(), with_port))
        });
        eventually(SOON, "the nodes of a region meet", async || {
            let view = nodes[0].node.cluster().await?;
            ensure(view["nodes"][0]["state"] == "connected", || view.to_string())
        })
        .await;
        nodes
    };
    let assert_sums = async |nodes: &[[TestNode; 2]], route: &str, key: &str| {
        let caller = [("api_key", key), ("route", route)];
        for served in nodes.iter().flatten() {
            served.node.admits(&caller, SOON).await;
        }
        for served in nodes.iter().flatten() {
            eventually(SOON, "each node has the sum", async || {
                let used = served.node.used(&caller).await?;
                ensure(used == 2 * nodes.len() as u64, || used.to_string())
            })
            .await;
        }
    };

    setup(&REGIONS);
    // `eu` starts first, so its nodes can only discover each other through Redis.
    let mut nodes = vec![start("eu").await, start("us").await, start("ap").await];
    assert_sums(&nodes, "/eventual", "three").await;
    assert_sums(&nodes, "/strict", "three").await;

    setup(&["sa"]);
    // One seed is enough: the rest are discovered by gossip.
    let file = out.join("sa/node.toml");
    let config = fs::read_to_string(&file).unwrap();
    let seeds = config.lines().find(|line| line.starts_with("seeds")).unwrap();
    fs::write(&file, config.replace(seeds, &format!("seeds = ['{}']", regions["us"].1.address)))
        .unwrap();
    nodes.push(start("sa").await);
    let url = &nodes[0][0].node.admin;
    let token = out.join("admin-token");
    let add =
        format!("cluster regions --add sa --url http://{url} --token-file {}", token.display());
    run(add);
    assert_sums(&nodes, "/eventual", "four").await;
    assert_sums(&nodes, "/strict", "four").await;
}
