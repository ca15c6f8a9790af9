//! Launches multi-region clusters of `tidegate serve` processes and their stores, for tests and benchmarks.

use std::{collections::BTreeMap, fmt::Write as _, fs, path::PathBuf, time::Duration};

use serde_json::json;
use tidegate_model::latency::typical_round_trip;
use tokio::time::sleep;

use crate::{
    SOON,
    child::Process,
    ensure, eventually,
    node::{Attributes, NodeClient},
    redis_server::RedisServer,
    site::{LONG_TIMEOUT, Site, TestNode, TestNodeSpec, redis_store},
};

/// The settings of a cluster to start.
#[derive(Debug, Clone)]
pub struct ClusterBuilder {
    regions: Vec<RegionSpec>,
    policies: String,
    /// Extra `[store]` settings for the Redis servers that the cluster starts.
    redis_settings: String,
    has_delays: bool,
}

#[derive(Debug, Clone)]
struct RegionSpec {
    name: String,
    nodes: usize,
    store: StoreSpec,
}

#[derive(Debug, Clone)]
enum StoreSpec {
    /// A Redis server that the cluster starts.
    OwnRedis,
    /// The body of the `[store]` section.
    Settings(String),
}

impl ClusterBuilder {
    /// Creates a builder with one memory-store node per region.
    ///
    /// Nodes in region `eu` are named `eu-0`, `eu-1` and so on.
    pub fn new(regions: &[&str], policies: &str) -> Self {
        let store = StoreSpec::Settings("kind = \"memory\"".into());
        let region =
            |name: &&str| RegionSpec { name: (*name).into(), nodes: 1, store: store.clone() };
        Self {
            regions: regions.iter().map(region).collect(),
            policies: policies.into(),
            redis_settings: LONG_TIMEOUT.into(),
            has_delays: false,
        }
    }

    /// Gives each region a Redis server and this number of nodes.
    #[must_use]
    pub fn redis(mut self, nodes: usize) -> Self {
        for region in &mut self.regions {
            (region.nodes, region.store) = (nodes, StoreSpec::OwnRedis);
        }
        self
    }

    /// Sets the lines of `[store]` for the servers of [`redis`](Self::redis). The default is [`LONG_TIMEOUT`].
    #[must_use]
    pub fn redis_settings(mut self, settings: &str) -> Self {
        self.redis_settings = settings.into();
        self
    }

    /// Sets one region's node count and `[store]` section. The test must run that store itself.
    ///
    /// # Panics
    ///
    /// If there is no such region.
    #[must_use]
    pub fn store(mut self, region: &str, nodes: usize, settings: &str) -> Self {
        let region = self.regions.iter_mut().find(|one| one.name == region).expect("a region");
        (region.nodes, region.store) = (nodes, StoreSpec::Settings(settings.into()));
        self
    }

    /// Adds intercontinental latency between regions.
    #[must_use]
    pub const fn far_apart(mut self) -> Self {
        self.has_delays = true;
        self
    }

    /// Starts the cluster, and waits until every node is ready and connected with every other region.
    pub async fn start(self) -> Cluster {
        let mut cluster = self.prepare().await;
        cluster.start_all().await;
        cluster
    }

    /// Starts the Redis servers but not the nodes.
    ///
    /// # Panics
    ///
    /// If a server fails to start.
    pub async fn prepare(self) -> Cluster {
        let site = Site::new(&self.policies);
        let mut redis = BTreeMap::new();
        let mut specs = Vec::new();
        for RegionSpec { name, nodes, store } in &self.regions {
            let store = match store {
                StoreSpec::Settings(settings) => settings.clone(),
                StoreSpec::OwnRedis => {
                    let server = RedisServer::start().await.expect("redis-server starts");
                    let store = redis_store(&server.url(), &self.redis_settings);
                    redis.insert(name.clone(), server);
                    store
                }
            };
            specs.extend(
                (0..*nodes).map(|n| (site.spec(name, &format!("{name}-{n}")), store.clone())),
            );
        }
        let all: Vec<_> = specs.iter().map(|(spec, _)| spec).collect();
        let mut members = BTreeMap::new();
        for (spec, store) in &specs {
            let seeds: Vec<_> = all.iter().copied().filter(|other| *other != spec).collect();
            let config = site.config_with(spec, &seeds, store);
            let wan = site.write(&format!("{}-wan.toml", spec.node), &self.wan_file(spec, &all));
            let member = Member { spec: spec.clone(), config, wan, running: None };
            members.insert(spec.node.clone(), member);
        }
        let weights: Vec<_> = self.regions.iter().map(|one| format!("{} = 1", one.name)).collect();
        let regions = format!("regions = {{ {} }}", weights.join(", "));
        Cluster { members, redis, regions, site }
    }

    /// Renders the `--wan` file. Regions without added latency are listed too, so that faults can target them by name.
    fn wan_file(&self, own: &TestNodeSpec, all: &[&TestNodeSpec]) -> String {
        let mut text = String::new();
        for RegionSpec { name, .. } in self.regions.iter().filter(|one| one.name != own.region) {
            let nodes = all.iter().filter(|node| node.region == *name);
            let addresses: Vec<_> =
                nodes.map(|node| format!("127.0.0.1:{}", node.cluster)).collect();
            _ = writeln!(text, "[[link]]\nregion = {name:?}\naddresses = {addresses:?}");
            if self.has_delays {
                let millis = typical_round_trip(&own.region, name).as_millis();
                _ = writeln!(text, "round_trip = \"{millis}ms\"");
            }
        }
        text
    }
}

/// A cluster node, which may be stopped.
#[derive(Debug)]
struct Member {
    spec: TestNodeSpec,
    config: String,
    wan: PathBuf,
    running: Option<TestNode>,
}

/// A cluster's nodes and Redis servers, all killed on drop.
///
/// Methods panic if a name is unknown, a required node is not running, or a wait exceeds [`SOON`].
#[derive(Debug)]
pub struct Cluster {
    members: BTreeMap<String, Member>,
    redis: BTreeMap<String, RedisServer>,
    /// The region settings in `[cluster]`.
    regions: String,
    site: Site,
}

impl Cluster {
    /// The client of a running node.
    pub fn node(&self, name: &str) -> &NodeClient {
        &self.running(name).node
    }

    /// The process of a running node.
    pub fn process(&self, name: &str) -> &Process {
        &self.running(name).process
    }

    /// All running nodes, in the order of their names.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeClient> {
        self.members.values().filter_map(|member| Some(&member.running.as_ref()?.node))
    }

    /// A region's running nodes, sorted by name.
    pub fn nodes_in(&self, region: &str) -> Vec<&NodeClient> {
        self.nodes().filter(|node| node.region == region).collect()
    }

    /// A region's Redis server.
    pub fn redis(&self, region: &str) -> &RedisServer {
        self.redis.get(region).unwrap_or_else(|| panic!("{region} has no Redis of its own"))
    }

    /// Mutable access to a region's Redis server, for killing or restarting it.
    pub fn redis_mut(&mut self, region: &str) -> &mut RedisServer {
        self.redis.get_mut(region).unwrap_or_else(|| panic!("{region} has no Redis of its own"))
    }

    /// The cluster's files and ports.
    pub const fn site(&self) -> &Site {
        &self.site
    }

    /// The policy file of all nodes.
    pub fn policies(&self) -> PathBuf {
        self.site.home().join("policies.toml")
    }

    /// Replaces the policy file of all nodes atomically.
    pub fn write_policies(&self, text: &str) {
        let next = self.site.write("policies.next", text);
        fs::rename(next, self.policies()).expect("a file can be renamed");
    }

    /// Returns the logs of all nodes, including earlier runs.
    pub fn logs(&self) -> String {
        let read = |member: &Member| fs::read_to_string(self.site.log_of(&member.spec)).ok();
        self.members.values().filter_map(read).collect()
    }

    /// Waits until a node has logged `text`. A node reports a problem up to half a second before it logs it.
    pub async fn wait_for_log(&self, text: &str) {
        eventually(SOON, &format!("a node logs {text:?}"), async || {
            let logs = self.logs();
            ensure(logs.contains(text), || logs)
        })
        .await;
    }

    /// Edits each node's configuration. Takes effect at its next start.
    pub fn configure(&mut self, mut change: impl FnMut(&TestNodeSpec, &str) -> String) {
        for member in self.members.values_mut() {
            member.config = change(&member.spec, &member.config);
        }
    }

    /// Sets the region settings in `[cluster]` for nodes started later. By default every region has weight 1.
    pub fn set_regions(&mut self, settings: &str) {
        self.regions = settings.into();
    }

    /// Starts a node without waiting.
    pub fn spawn(&mut self, name: &str) {
        let member = self.members.get_mut(name).unwrap_or_else(|| panic!("there is no {name}"));
        assert!(member.running.is_none(), "{name} runs already");
        let config =
            member.config.replace("[cluster]\n", &format!("[cluster]\n{}\n", self.regions));
        member.running = Some(self.site.serve_in_wan(&member.spec, &config, &member.wan));
    }

    /// Starts any stopped nodes in `regions` and waits until all running nodes are ready.
    pub async fn start_regions(&mut self, regions: &[&str]) {
        self.start_where(|spec| regions.contains(&&*spec.region)).await;
    }

    /// Starts all stopped nodes and waits until they are ready and connected to every other region.
    pub async fn start_all(&mut self) {
        self.start_where(|_| true).await;
        self.wait_connected().await;
    }

    async fn start_where(&mut self, is_wanted: impl Fn(&TestNodeSpec) -> bool) {
        let down =
            self.members.values().filter(|one| one.running.is_none() && is_wanted(&one.spec));
        for name in down.map(|member| member.spec.node.clone()).collect::<Vec<_>>() {
            self.spawn(&name);
        }
        self.wait_ready().await;
    }

    /// Kills a region's Redis, and waits until its running nodes have noticed.
    ///
    /// A check sent on the dead connection would count as uncertain, and never be written.
    ///
    /// # Panics
    ///
    /// If Redis is not running, or a node does not notice.
    pub async fn kill_redis(&mut self, region: &str) {
        self.redis_mut(region).kill().expect("Redis is running");
        for node in self.nodes_in(region) {
            eventually(SOON, "the node loses its connection", async || {
                let log = self.process(&node.name).log();
                let latest = log.rsplit("redis is reachable").next().unwrap_or_default();
                ensure(latest.contains("redis cannot be used"), || log.clone())
            })
            .await;
        }
    }

    /// Kills a node by SIGKILL.
    pub async fn kill(&mut self, name: &str) {
        self.take(name).process.kill().await;
    }

    /// Sends SIGKILL to every running node in a region.
    pub async fn kill_region(&mut self, region: &str) {
        let names: Vec<_> = self.nodes_in(region).iter().map(|node| node.name.clone()).collect();
        for name in names {
            self.kill(&name).await;
        }
    }

    /// Stops a node by SIGTERM, and checks its exit code.
    pub async fn stop_node(&mut self, name: &str) {
        self.take(name).stop().await;
    }

    /// Kills a node by SIGKILL, starts it again, and waits until it is ready.
    pub async fn kill_and_restart(&mut self, name: &str) {
        self.kill(name).await;
        self.spawn(name);
        self.node(name).ready(SOON).await;
    }

    /// Stops a node by SIGTERM, starts it again, and waits until it is ready.
    pub async fn restart(&mut self, name: &str) {
        self.stop_node(name).await;
        self.spawn(name);
        self.node(name).ready(SOON).await;
    }

    /// Gives a stopped node a new name and certificate. It keeps its addresses.
    pub fn rename(&mut self, old: &str, new: &str) {
        let mut member = self.members.remove(old).unwrap_or_else(|| panic!("there is no {old}"));
        assert!(member.running.is_none(), "{old} is still running");

        member.spec.certificate = self.site.spec(&member.spec.region, new).certificate;
        member.spec.node = new.into();
        member.config = member.config.replace(old, new);
        self.members.insert(new.into(), member);
    }

    /// Stops all nodes by SIGTERM, and checks that each exits with 0 and that none has panicked.
    pub async fn stop(mut self) {
        self.stop_all().await;
    }

    /// Like [`stop`](Self::stop), but leaves the stores running so that nodes can be restarted.
    pub async fn stop_all(&mut self) {
        let mut nodes: Vec<_> =
            self.members.values_mut().filter_map(|member| member.running.take()).collect();
        nodes.iter().for_each(|node| node.process.terminate());
        for node in &mut nodes {
            let status = node.ended().await;
            assert_eq!(status.code(), Some(0), "{}: {status}", node.node.name);
        }
        let logs = self.logs();
        assert_eq!(logs.lines().find(|line| line.contains("panicked")), None);
    }

    /// Sends checks round-robin until at least `min` are admitted and every node denies.
    ///
    /// Returns the number admitted. Under `strict`, a node may deny checks while a transfer to it is in flight.
    pub async fn spend_all(&self, attributes: &Attributes<'_>, min: u64) -> u64 {
        /// Consecutive fully denied rounds required, so that any over-admission has time to show.
        const DENIED_ROUNDS: u32 = 10;
        let mut admitted = 0;
        let mut denied_rounds = 0;
        eventually(SOON, &format!("{min} of {attributes:?} are admitted"), async || {
            let before = admitted;
            for node in self.nodes() {
                // The last units go to the region that denied most recently, so retry there as a client would.
                for _ in 0..2 {
                    while node.check(attributes, 1).await.allowed {
                        admitted += 1;
                    }
                    sleep(Duration::from_millis(5)).await;
                }
            }
            denied_rounds = if admitted == before { denied_rounds + 1 } else { 0 };
            ensure(admitted >= min && denied_rounds >= DENIED_ROUNDS, || format!("{admitted} were"))
        })
        .await;
        admitted
    }

    /// Partitions a region from all others, in both directions.
    pub async fn cut_off(&self, region: &str) {
        for node in self.nodes() {
            let to = if node.region == region { "*" } else { region };
            node.put_fault(&json!({ "to": to, "partition": true })).await;
        }
    }

    /// Clears all network faults.
    pub async fn heal(&self) {
        for node in self.nodes() {
            node.clear_faults().await;
        }
    }

    /// Waits until all running nodes are ready.
    pub async fn wait_ready(&self) {
        for node in self.nodes() {
            node.ready(SOON).await;
        }
    }

    /// Waits until every node can reach all of its store's servers. Readiness alone does not guarantee this.
    pub async fn wait_for_stores(&self) {
        for node in self.nodes() {
            eventually(SOON, &format!("{} reaches its whole store", node.name), async || {
                let (_, body) = node.readyz().await?;
                ensure(body["store"] == "ok", || body.to_string())
            })
            .await;
        }
    }

    /// Waits until no node has a change left to send, or a fast anti-entropy pass to run.
    pub async fn wait_until_replicated(&self) {
        for node in self.nodes() {
            node.replicated(SOON).await;
        }
    }

    /// Waits until no running node reports a recovering store. A new cluster begins with a recovery too.
    pub async fn wait_until_recovered(&self) {
        for node in self.nodes() {
            eventually(SOON, &format!("the store of {} recovers", node.name), async || {
                let shards = node.metric("tidegate_store_recovering").await?;
                ensure(shards == 0.0, || format!("{shards} shards are recovering"))
            })
            .await;
        }
    }

    /// Waits until every running node is connected with the regions of all others.
    pub async fn wait_connected(&self) {
        wait_connected(self.nodes()).await;
    }

    /// Waits until every running node reports the given per-region usage.
    pub async fn wait_for_usage(&self, attributes: &Attributes<'_>, by_region: &[(&str, u64)]) {
        wait_for_usage(self.nodes(), attributes, by_region).await;
    }

    /// Waits until each running node in `region` has received a fresh frame from every sibling.
    pub async fn wait_for_siblings(&self, region: &str) {
        let nodes = self.nodes_in(region);
        let pairs = nodes.iter().flat_map(|to| nodes.iter().map(move |from| (*to, &from.name)));
        for (to, from) in pairs.filter(|(to, from)| to.name != **from) {
            let series = format!(
                r#"tidegate_peer_frames_total{{region="{region}",node="{from}",direction="received"}}"#
            );
            // A node that has just started may not be connected with all others yet.
            let mut before = to.metric(&series).await.unwrap_or(0.0);
            eventually(SOON, &format!("{} receives frames of {from}", to.name), async || {
                let now = to.metric(&series).await?;
                if now < before {
                    // The sibling restarted, which reset its frame counter.
                    before = 0.0;
                }
                // The next frame may have been sent before this call, so it takes two.
                ensure(now >= before + 2.0, || format!("{now} frames after {before}"))
            })
            .await;
        }
    }

    /// Waits until each running node of a region has noticed that its store has begun a new epoch.
    pub async fn wait_for_new_epoch(&self, region: &str) {
        for node in self.nodes_in(region) {
            node.metric_reaches("tidegate_store_epochs_total", 1.0).await;
        }
    }

    fn running(&self, name: &str) -> &TestNode {
        let running = self.members.get(name).and_then(|member| member.running.as_ref());
        running.unwrap_or_else(|| panic!("{name} does not run"))
    }

    fn take(&mut self, name: &str) -> TestNode {
        let running = self.members.get_mut(name).and_then(|member| member.running.take());
        running.unwrap_or_else(|| panic!("{name} does not run"))
    }
}

/// Waits until every one of these nodes is connected with the regions of all others.
pub async fn wait_connected<'a>(nodes: impl IntoIterator<Item = &'a NodeClient>) {
    let nodes: Vec<_> = nodes.into_iter().collect();
    eventually(SOON, "all regions are connected", async || {
        for node in &nodes {
            for other in nodes.iter().filter(|other| other.region != node.region) {
                let state = node.state_of(&other.region).await?;
                let actual = || format!("{} has {} {state}", node.name, other.region);
                ensure(state == "connected", actual)?;
            }
        }
        Ok(())
    })
    .await;
    for node in nodes {
        node.accepts(SOON).await;
    }
}

/// Waits until all of `nodes` report the given per-region usage.
pub async fn wait_for_usage<'a>(
    nodes: impl IntoIterator<Item = &'a NodeClient>,
    attributes: &Attributes<'_>,
    by_region: &[(&str, u64)],
) {
    let nodes: Vec<_> = nodes.into_iter().collect();
    let sum: u64 = by_region.iter().map(|(_, used)| used).sum();
    eventually(SOON, &format!("every node reports {sum}: {by_region:?}"), async || {
        for node in &nodes {
            let usage = node.usage(attributes).await?;
            let parts =
                by_region.iter().all(|(region, used)| usage["regions"][region]["used"] == *used);
            ensure(usage["used"] == sum && parts, || format!("{} reports {usage}", node.name))?;
        }
        Ok(())
    })
    .await;
}
