//! No poison reaches all regions: random valid input ends no node, and a node starts with whatever it finds.
//!
//! Each test runs two connected regions, `eu` on Redis and `us` on memory. Debug builds panic on an overflow and on a
//! broken invariant. `POISON_SEED` chooses other input, and `POISON_RUNS` repeats each test with the following seeds.
#![expect(clippy::print_stdout, reason = "a failed test shows its seed and its input")]

use std::{collections::BTreeMap, env, fs, ops::Range};

use serde_json::{Value, json};
use tidegate_core::policy::{Algorithm, PolicySet};
use tidegate_envoy::rate_limit::{
    Descriptor, Entry, RateLimitRequest, RateLimitResponse, SHOULD_RATE_LIMIT,
};
use tidegate_tests::{
    SOON, child,
    cluster::{Cluster, ClusterBuilder},
    ensure, eventually,
    node::NodeClient,
    policy_servers::PostgresServer,
};
use tokio::time::timeout;

use self::{
    dice::Dice,
    garbage::MARKER,
    sources::{DOMAINS, PROBE_QUANTITY},
};
use crate::grpc::Channel;

mod dice;
mod garbage;
mod peer;
mod requests;
mod sources;

const NODES: [&str; 2] = ["eu-0", "us-0"];
const TOKEN: &str = "the-token-of-gateways";
/// In this form, a file has a cache.
const SOURCE: &str = "{ source = 'file:policies.toml' }";
/// The receiver of events does not exist, so they stay in the store.
const SETTINGS: &str = "
[notify]
url = 'http://127.0.0.1:1/'
secret_file = 'notify-secret'
[envoy]
descriptors = 'descriptors.yaml'
domain.eventual = { scope = 'global' }
domain.strict = { scope = 'global', consistency = 'strict' }
";

fn seeds() -> Range<u64> {
    let read = |name| env::var(name).map_or(1, |text| text.parse().expect("a number"));
    read("POISON_SEED")..read("POISON_SEED") + read("POISON_RUNS")
}

/// How much input of each kind the nodes have accepted.
type Tally = BTreeMap<String, u64>;

/// A cluster, and the input that it has got.
struct World {
    dice: Dice,
    cluster: Cluster,
    grpc_ports: [u16; 2],
    /// The newest policies, the domain of the newest descriptors, and their number.
    set: PolicySet,
    domain: &'static str,
    version: u64,
    accepted: Tally,
}

impl World {
    /// Writes the files of the nodes, and does not start them.
    async fn prepare(seed: u64) -> Self {
        println!("POISON_SEED={seed}");
        let memory = "kind = 'memory'\nsnapshot = 'snapshot'";
        let mut cluster =
            ClusterBuilder::new(&["eu", "us"], "").redis(1).store("us", 1, memory).prepare().await;
        let grpc_ports = NODES.map(|_| cluster.site().port());
        cluster.site().write("token", TOKEN);
        cluster.site().write("notify-secret", &format!("whsec_{}", "abcd".repeat(8)));
        cluster.configure(|spec, config| {
            let port = grpc_ports[usize::from(spec.region == "us")];
            let listen = format!("[listen]\ntoken_file = 'token'\ngrpc = '127.0.0.1:{port}'\n");
            config.replace("[listen]\n", &listen).replace("\"policies.toml\"", SOURCE) + SETTINGS
        });
        let (dice, set, accepted) = (Dice::new(seed), PolicySet::new(Vec::new()), BTreeMap::new());
        let mut world = Self { dice, cluster, grpc_ports, set, domain: "", version: 0, accepted };
        world.write_sources();
        world
    }

    async fn start(seed: u64) -> Self {
        let mut world = Self::prepare(seed).await;
        world.cluster.start_all().await;
        world
    }

    fn write_sources(&mut self) {
        self.version += 1;
        self.domain = self.dice.pick(&DOMAINS);
        let policies = sources::policies(&mut self.dice, self.version);
        println!("--- version {}:\n{policies}", self.version);
        self.set = PolicySet::parse(&policies).expect("they are valid");
        self.cluster.write_policies(&policies);
        let descriptors = sources::descriptors(&mut self.dice, self.domain, self.version);
        let next = self.cluster.site().write("descriptors.next", &descriptors);
        fs::rename(&next, next.with_extension("yaml")).expect("a file can be renamed");
    }

    /// Gives the running nodes new policies and descriptors.
    async fn reload(&mut self) {
        self.write_sources();
        for name in NODES {
            child::hang_up(self.cluster.process(name).pid());
        }
        self.assert_decides().await;
    }

    async fn call_grpc(
        &self,
        node: usize,
        request: RateLimitRequest,
    ) -> Result<RateLimitResponse, String> {
        let channel = Channel::to(self.grpc_ports[node]).await;
        let answer =
            timeout(SOON, channel.call(SHOULD_RATE_LIMIT, tonic::Request::new(request))).await;
        answer.expect("the node does not hang").map_err(|status| status.to_string())
    }

    /// Waits until the stores of both nodes decide checks, by the newest policies and descriptors.
    async fn assert_decides(&self) {
        let mut callers = (0..).map(|n| format!("{}-{n}", self.version));
        for (index, name) in NODES.into_iter().enumerate() {
            eventually(SOON, &format!("{name} decides by version {}", self.version), async || {
                self.assert_no_panic();
                // The record of an earlier caller may be damaged.
                let caller = callers.next().expect("there is no last one");
                let node = self.cluster.node(name);
                let check = node.try_check(&[("probe", &caller)]).await?;
                ensure(check.allowed && !check.degraded, || format!("{check:?}"))?;
                let of_policy = node.usage(&[("probe", &caller)]).await?["quantity"].as_u64();
                let entries = vec![Entry { key: "probe".into(), value: caller.into() }];
                let descriptors = vec![Descriptor { entries, ..Descriptor::default() }];
                let request =
                    RateLimitRequest { domain: self.domain.into(), descriptors, hits_addend: 1 };
                let limit = self.call_grpc(index, request).await?.statuses.remove(0).current_limit;
                let found = [of_policy, limit.map(|limit| limit.requests_per_unit.into())];
                ensure(found == [Some(PROBE_QUANTITY + self.version); 2], || format!("{found:?}"))
            })
            .await;
        }
    }

    /// Waits until each region has a new count of the other one.
    async fn assert_replicates(&self) {
        let caller = format!("both-{}", self.version);
        for node in self.cluster.nodes() {
            node.admits(&[("probe", &caller)], SOON).await;
        }
        self.cluster.wait_for_usage(&[("probe", &caller)], &[("eu", 1), ("us", 1)]).await;
    }

    fn assert_no_panic(&self) {
        let logs = self.cluster.logs();
        let is_fault =
            |line: &&str| line.contains("panicked") || line.contains("invariant was broken");
        assert_eq!(logs.lines().find(is_fault), None);
    }

    async fn read_status(&mut self, node: &NodeClient) {
        for path in ["/metrics", "/readyz", "/v1/status", "/v1/cluster", "/v1/policies/in-force"] {
            self.send_admin(node, path, &Value::Null).await;
        }
    }

    /// Sends requests, reads the status, and checks that both nodes still work.
    async fn round(&mut self, requests: usize) {
        self.exercise(requests).await;
        for name in NODES {
            self.read_status(&self.cluster.node(name).clone()).await;
        }
        self.assert_decides().await;
    }

    fn count(&mut self, kind: &str, times: u64) {
        *self.accepted.entry(kind.into()).or_default() += times;
    }

    /// Checks the logs, kills the nodes, and adds what they have accepted to `all`.
    fn finish(self, all: &mut Tally) {
        self.assert_no_panic();
        for (kind, times) in self.accepted {
            *all.entry(kind).or_default() += times;
        }
    }
}

/// Fails if the nodes have accepted less than `least` of one of these kinds of input.
fn assert_accepted(all: &Tally, least: u64, kinds: &[&str]) {
    println!("accepted: {all:?}");
    for kind in kinds {
        assert!(all.get(*kind).is_some_and(|times| *times >= least), "too few of {kind}");
    }
}

#[tokio::test]
async fn policies_and_descriptors_end_no_node() {
    let mut all = Tally::new();
    for seed in seeds() {
        let mut world = World::start(seed).await;
        for _ in 0..7 {
            world.reload().await;
            world.round(70).await;
        }
        world.export().await;
        world.assert_replicates().await;
        // The nodes find the records of other policies with the same names.
        world.cluster.kill("eu-0").await;
        world.cluster.stop_node("us-0").await;
        world.write_sources();
        world.cluster.start_all().await;
        world.round(70).await;
        world.assert_replicates().await;
        // Valid input never makes the script fail.
        let logs = world.cluster.logs();
        assert_eq!(logs.lines().find(|line| line.contains("user_script")), None);
        world.finish(&mut all);
    }
    assert_accepted(&all, 2, &Algorithm::NAMES);
    assert_accepted(&all, 5, &["region", "eventual", "strict", "grpc"]);
    assert_accepted(&all, 2, &["/v1/check", "/v1/check/batch", "/v1/reserve", "/v1/settle"]);
    assert_accepted(&all, 2, &["/v1/refund", "/v1/report", "/v1/reset", "/v1/credit", "/v1/top"]);
}

#[tokio::test]
async fn rows_end_no_node() {
    let mut all = Tally::new();
    for seed in seeds() {
        let mut world = World::prepare(seed).await;
        let postgres = PostgresServer::start(world.cluster.site().port()).await;
        let source = format!("{{ {} }}", postgres.settings());
        world.cluster.configure(|_, config| config.replace(SOURCE, &source));
        world.cluster.start_all().await;
        for _ in 0..2 {
            // The new policies meet the rows that were made for the old ones.
            world.reload().await;
            let sql = sources::rows(&mut world.dice, &world.set, world.version);
            println!("{sql}");
            postgres.execute(&sql).await;
            for node in world.cluster.nodes() {
                eventually(SOON, "the rows are in force", async || {
                    let quantity = node.usage(&[("probe", "row")]).await?["quantity"].take();
                    ensure(quantity == json!(PROBE_QUANTITY - world.version), || {
                        quantity.to_string()
                    })
                })
                .await;
            }
            world.round(40).await;
            let ignored = world.cluster.node("eu-0").metric("tidegate_policy_rows_ignored").await;
            world.count("rows", sql.matches("), (").count() as u64 - ignored.unwrap() as u64);
        }
        // One node starts from the table, and the other one from its cache.
        world.cluster.kill_and_restart("eu-0").await;
        drop(postgres);
        world.cluster.kill_and_restart("us-0").await;
        world.round(40).await;
        world.assert_replicates().await;
        world.finish(&mut all);
    }
    assert_accepted(&all, 12, &["rows"]);
}

#[tokio::test]
async fn messages_of_peers_end_no_node() {
    let mut all = Tally::new();
    for seed in seeds() {
        let mut world = World::start(seed).await;
        let visits =
            [("eu-0", "us"), ("us-0", "eu"), ("eu-0", "eu"), ("us-0", "ap"), ("eu-0", "us")];
        for (index, (node, region)) in visits.into_iter().enumerate() {
            world.reload().await;
            world.exercise(20).await;
            world.visit(node, region, index >= 2).await;
            world.round(30).await;
        }
        // The stores keep what the peers have sent.
        world.cluster.stop_all().await;
        world.cluster.start_all().await;
        world.round(40).await;
        world.finish(&mut all);
    }
    assert_accepted(&all, 30, &["queries"]);
    assert_accepted(&all, 1, &["merged probes"]);
}

#[tokio::test]
async fn a_node_starts_with_garbage_in_its_store_and_its_files() {
    let mut all = Tally::new();
    for seed in seeds() {
        let mut world = World::start(seed).await;
        for _ in 0..2 {
            world.reload().await;
            world.round(50).await;
            world.damage_keys().await;
            world.round(50).await;
        }
        // Without their source, the nodes start from their caches.
        world.cluster.kill("eu-0").await;
        world.cluster.stop_node("us-0").await;
        world.cluster.write_policies("[[policy\0");
        world.damage_file("snapshot");
        world.cluster.start_all().await;
        world.round(40).await;

        // Without its marker, a node decides by `on_store_failure`.
        world.cluster.kill("eu-0").await;
        world.write_sources();
        world.damage_file("eu-0.policies.json");
        world.damage_key(MARKER).await;
        world.cluster.spawn("eu-0");
        world.cluster.node("eu-0").accepts(SOON).await;
        assert!(world.cluster.node("eu-0").check(&[("probe", "marker")], 1).await.allowed);
        world.remove_key(MARKER).await;
        world.assert_decides().await;
        world.round(40).await;
        world.finish(&mut all);
    }
    assert_accepted(&all, 5, &["wrong types", "damaged fields"]);
}
