//! A whole cluster of `tidegate dev`.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use serde::Deserialize;
use serde_json::json;
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, BufReader, Lines},
    process::ChildStdout,
    time,
};

use crate::{
    child::{self, Process},
    ensure, eventually,
    node::{Attributes, NodeClient},
    ports::Ports,
};

/// How long a cluster may take to start or to stop.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The policy file in a cluster's home.
const POLICIES: &str = "policies.toml";

/// The settings of a cluster to start.
#[derive(Debug, Clone)]
pub struct ClusterBuilder {
    regions: Vec<String>,
    policies: String,
    arguments: Vec<String>,
    nodes: usize,
}

impl ClusterBuilder {
    /// Regions with one node each, and the text of their policies.
    pub fn new(regions: &[&str], policies: &str) -> Self {
        let regions = regions.iter().map(ToString::to_string).collect();
        Self { regions, policies: policies.into(), arguments: Vec::new(), nodes: 1 }
    }

    /// Each region with a Redis and this number of nodes.
    #[must_use]
    pub fn redis(mut self, nodes: usize) -> Self {
        self.nodes = nodes;
        let nodes = nodes.to_string();
        self.with(&["--store", "redis", "--nodes-per-region", &nodes])
    }

    /// With further arguments of `tidegate dev`.
    #[must_use]
    pub fn with(mut self, arguments: &[&str]) -> Self {
        self.arguments.extend(arguments.iter().map(ToString::to_string));
        self
    }

    /// Starts the cluster, and waits until every node is ready and connected with every other region.
    pub async fn start(self) -> DevCluster {
        let mut cluster = self.spawn();
        for _ in 0..self.regions.len() * self.nodes {
            cluster.next_ready().await;
        }
        cluster.wait_connected().await;
        cluster
    }

    /// Starts the cluster without waiting.
    ///
    /// # Panics
    ///
    /// If it cannot be started.
    pub fn spawn(&self) -> DevCluster {
        self.spawn_at(Ports::claim())
    }

    /// Starts the cluster on these ports without waiting.
    ///
    /// # Panics
    ///
    /// If it cannot be started.
    pub fn spawn_at(&self, ports: Ports) -> DevCluster {
        let home = tempfile::tempdir().expect("a directory can be made");
        let policies = home.path().join(POLICIES);
        fs::write(&policies, &self.policies).expect("a file can be written");
        let scratch = home.path().join("scratch");
        fs::create_dir(&scratch).expect("a directory can be made");
        let mut arguments: Vec<OsString> =
            ["dev", "--regions", &self.regions.join(","), "--base-port", &ports.base().to_string()]
                .map(OsString::from)
                .into();
        arguments.extend(["--policies".into(), policies.into()]);
        arguments.extend(self.arguments.iter().map(OsString::from));
        let log = home.path().join("dev.log");
        let mut process = Process::start("tidegate dev", &arguments, &log, &scratch);
        let lines = BufReader::new(process.stdout()).lines();
        DevCluster { process, lines, nodes: BTreeMap::new(), ports, scratch, home }
    }
}

/// The ready line that `dev` prints for a node: every field of the contract, and no other.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReadyLine {
    /// The node's region.
    pub region: String,
    /// The node's name.
    pub node: String,
    /// The address for checks.
    pub http: String,
    /// The address for gRPC.
    pub grpc: String,
    /// The address for operators.
    pub admin: String,
    /// The address for peers.
    pub cluster: String,
    /// The id of its process.
    pub pid: i32,
    /// Its store: `memory`, or the URL of a Redis.
    pub store: String,
    /// The path of its configuration.
    pub config: PathBuf,
    /// How often `dev` has restarted it.
    pub restarts: u64,
}

/// A running cluster of `tidegate dev`.
#[derive(Debug)]
pub struct DevCluster {
    process: Process,
    lines: Lines<BufReader<ChildStdout>>,
    nodes: BTreeMap<String, (ReadyLine, NodeClient)>,
    ports: Ports,
    /// The directory of `dev`'s files.
    scratch: PathBuf,
    /// Removed at the end.
    home: TempDir,
}

impl DevCluster {
    /// Waits for the next ready line.
    ///
    /// # Panics
    ///
    /// If none comes, or it breaks the contract.
    pub async fn next_ready(&mut self) -> ReadyLine {
        let line = time::timeout(TIMEOUT, self.lines.next_line()).await;
        let line = line.expect("a node becomes ready").expect("it can be read");
        let line = line.unwrap_or_else(|| panic!("`tidegate dev` ended: {}", self.process.log()));
        let ready: ReadyLine =
            serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error}: {line}"));
        let node =
            NodeClient::new(&ready.region, &ready.node, &ready.http, &ready.admin, &ready.cluster);
        self.nodes.insert(ready.node.clone(), (ready.clone(), node));
        ready
    }

    /// The node of this name.
    ///
    /// # Panics
    ///
    /// If it has not become ready.
    pub fn node(&self, name: &str) -> &NodeClient {
        &self.nodes.get(name).unwrap_or_else(|| panic!("{name} has not become ready")).1
    }

    /// The latest ready line of the node of this name.
    ///
    /// # Panics
    ///
    /// If it has not become ready.
    pub fn ready_line(&self, name: &str) -> &ReadyLine {
        &self.nodes.get(name).unwrap_or_else(|| panic!("{name} has not become ready")).0
    }

    /// All nodes that have become ready, in the order of their names.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeClient> {
        self.nodes.values().map(|(_, node)| node)
    }

    /// Its ports.
    pub const fn ports(&self) -> &Ports {
        &self.ports
    }

    /// The log of `dev`.
    pub fn log(&self) -> String {
        self.process.log()
    }

    /// Replaces the policy file of all nodes atomically.
    ///
    /// # Panics
    ///
    /// If it cannot be written.
    pub fn write_policies(&self, text: &str) {
        let fresh = self.home.path().join("policies.next");
        fs::write(&fresh, text).expect("a file can be written");
        fs::rename(fresh, self.policies()).expect("a file can be renamed");
    }

    /// The policy file of all nodes.
    pub fn policies(&self) -> PathBuf {
        self.home.path().join(POLICIES)
    }

    /// The logs of all its processes: their paths and contents.
    pub fn logs(&self) -> Vec<(PathBuf, String)> {
        let read = |path: PathBuf| {
            let text = fs::read_to_string(&path).unwrap_or_else(|error| error.to_string());
            (path, text)
        };
        logs(&self.scratch).into_iter().map(read).collect()
    }

    /// Waits until every node is connected with every other region.
    pub async fn wait_connected(&self) {
        wait_connected(self.nodes(), TIMEOUT).await;
    }

    /// Cuts a region off, in both directions.
    pub async fn cut_off(&self, region: &str) {
        for node in self.nodes() {
            let to = if node.region == region { "*" } else { region };
            node.put_fault(&json!({ "to": to, "cut": true })).await;
        }
    }

    /// Removes all faults.
    pub async fn heal(&self) {
        for node in self.nodes() {
            node.clear_faults().await;
        }
    }

    /// Waits until every node reports this use by region.
    pub async fn wait_for_usage(
        &self,
        attributes: &Attributes<'_>,
        by_region: &[(&str, u64)],
        within: Duration,
    ) {
        wait_for_usage(self.nodes(), attributes, by_region, within).await;
    }

    /// Stops the cluster by SIGTERM, and checks that no process, port or file is left.
    ///
    /// # Panics
    ///
    /// If something is left, or the exit code is not 0.
    pub async fn stop(mut self) {
        self.process.terminate();
        let status = self.process.wait_for_exit(TIMEOUT).await;
        assert_eq!(status.code(), Some(0), "{status}");
        self.assert_stopped().await;
        let left = self.left_behind();
        assert!(left.is_empty(), "left behind: {left:?}");
    }

    /// The files that it has left behind.
    ///
    /// # Panics
    ///
    /// If they cannot be listed.
    pub fn left_behind(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(&self.scratch).expect("it is a directory");
        entries.map(|entry| entry.expect("it can be read").path()).collect()
    }

    /// Kills `dev` by SIGKILL.
    pub async fn kill(&mut self) {
        self.process.kill().await;
    }

    /// Waits until `dev` ends by itself, with this exit code.
    ///
    /// # Panics
    ///
    /// If it does not, or prints a ready line.
    pub async fn wait_for_exit(&mut self, code: i32) {
        let line = time::timeout(TIMEOUT, self.lines.next_line()).await;
        let line = line.expect("it ends").expect("it can be read");
        assert_eq!(line, None);
        let status = self.process.wait_for_exit(TIMEOUT).await;
        assert_eq!(status.code(), Some(code), "{status}");
    }

    /// Checks that none of its processes is running and none of its ports is in use.
    pub async fn assert_stopped(&self) {
        eventually(TIMEOUT, "no child is left running", async || {
            let pids: Vec<_> = self.nodes.values().map(|(ready, _)| ready.pid).collect();
            let alive: Vec<_> = pids.into_iter().filter(|pid| child::runs(*pid)).collect();
            let ports = self.ports.in_use();
            let left = || format!("processes {alive:?}, ports {ports:?}");
            ensure(alive.is_empty() && ports.is_empty(), left)
        })
        .await;
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        if thread::panicking() {
            for (log, text) in self.logs() {
                let log = log.strip_prefix(self.home.path()).unwrap_or(&log).display();
                eprintln!("--- {log}:\n{text}");
            }
        }
    }
}

/// The logs below a directory.
fn logs(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .map(|entry| entry.path())
        .flat_map(|path| match path.is_dir() {
            true => logs(&path),
            false if path.ends_with("log") => vec![path],
            false => Vec::new(),
        })
        .collect()
}

/// Waits until every one of these nodes is connected with the regions of all others.
pub async fn wait_connected<'a>(nodes: impl IntoIterator<Item = &'a NodeClient>, within: Duration) {
    let nodes: Vec<_> = nodes.into_iter().collect();
    eventually(within, "all regions are connected", async || {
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
        node.accepts(within).await;
    }
}

/// Waits until every one of these nodes reports this use by region.
pub async fn wait_for_usage<'a>(
    nodes: impl IntoIterator<Item = &'a NodeClient>,
    attributes: &Attributes<'_>,
    by_region: &[(&str, u64)],
    within: Duration,
) {
    let nodes: Vec<_> = nodes.into_iter().collect();
    let sum: u64 = by_region.iter().map(|(_, used)| used).sum();
    eventually(within, &format!("every node reports {sum}: {by_region:?}"), async || {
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
