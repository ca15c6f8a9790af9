//! Manages a `tidegate dev` cluster: three regions with separate stores and intercontinental latency.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::Duration,
};

use hyper::{Method, StatusCode};
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Lines},
    net::TcpStream,
    process::{Child, ChildStdout, Command},
    time::{sleep, timeout},
};

use super::{
    Arguments, Store,
    http::Http,
    policies::{Policy, WARM_UP, route},
    say,
};

pub(crate) const REGIONS: [&str; 3] = ["eu", "us", "ap"];
/// Tried in order until a free port range is found.
const BASE_PORTS: [u16; 5] = [18000, 19000, 20000, 21000, 22000];
const START_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const LOG_FILE: &str = "cluster.log";
const POLICY_FILE: &str = "policies.toml";

/// The line that `dev` prints for a node that is ready.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Node {
    region: String,
    pub(crate) node: String,
    http: String,
    admin: String,
    pid: i32,
    pub(crate) store: String,
    restarts: u64,
}

impl Node {
    /// The base URL for checks.
    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.http)
    }
}

/// A node's response to a check under one limit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Decision {
    pub(crate) allowed: bool,
    pub(crate) window_id: u64,
    /// The age of the other regions' counts. `None` if a region had not sent any yet.
    pub(crate) staleness: Option<Duration>,
}

/// A running cluster.
pub(crate) struct Cluster {
    dev: Child,
    lines: Lines<BufReader<ChildStdout>>,
    /// Holds the log and the policy file.
    directory: TempDir,
    nodes: BTreeMap<String, Node>,
    http: Http,
}

/// Why the cluster failed to start.
enum StartError {
    PortInUse,
    Failed(String),
}

impl Cluster {
    /// Starts the cluster, and waits until every region is connected with every other and admits requests.
    pub(crate) async fn start(arguments: &Arguments) -> Result<Self, String> {
        for base in BASE_PORTS {
            match Self::start_at(arguments, base).await {
                Ok(cluster) => match cluster.wait_until_serving(WARM_UP.name).await {
                    Ok(()) => return Ok(cluster),
                    Err(error) => {
                        cluster.stop(true).await?;
                        return Err(error);
                    }
                },
                Err(StartError::PortInUse) => {
                    say::line(&format!("Port range {base}+ is in use; trying another."));
                }
                Err(StartError::Failed(error)) => return Err(error),
            }
        }
        Err(format!("no free port range; tried base ports {BASE_PORTS:?}"))
    }

    async fn start_at(arguments: &Arguments, base: u16) -> Result<Self, StartError> {
        let failed = |error: &dyn std::fmt::Display| StartError::Failed(format!("start: {error}"));
        let directory = TempDir::with_prefix("tidegate-demo-").map_err(|error| failed(&error))?;
        let stderr =
            File::create(directory.path().join(LOG_FILE)).map_err(|error| failed(&error))?;
        let policy_file = write_policies(directory.path(), &[]).map_err(StartError::Failed)?;

        let mut command = Command::new(&arguments.tidegate);
        if !arguments.keep {
            // Make the cluster exit with this process, even if it is killed.
            command.args(["exec-child", "--parent", &std::process::id().to_string(), "--"]);
            command.arg(&arguments.tidegate);
        }
        let store = match arguments.store {
            Store::Redis => "redis",
            Store::Memory => "memory",
        };
        let mut dev = command
            .args(["dev", "--regions", &REGIONS.join(","), "--wan", "typical", "--restart"])
            .args(["--store", store, "--base-port", &base.to_string(), "--policies"])
            .arg(policy_file)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(stderr)
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| failed(&error))?;
        let stdout = dev.stdout.take().expect("stdout is piped");
        let lines = BufReader::new(stdout).lines();
        let mut cluster = Self { dev, lines, directory, nodes: BTreeMap::new(), http: Http::new() };
        while cluster.nodes.len() < REGIONS.len() {
            match cluster.next_ready().await {
                Ok(_) => {}
                Err(_) if cluster.logged().contains("is in use") => {
                    return Err(StartError::PortInUse);
                }
                Err(error) => {
                    let logged = cluster.logged();
                    return Err(StartError::Failed(format!("{error}; cluster log:\n{logged}")));
                }
            }
        }
        Ok(cluster)
    }

    /// The node of a region.
    pub(crate) fn node(&self, region: &str) -> &Node {
        &self.nodes[region]
    }

    /// Waits for the next node to report that it is ready.
    async fn next_ready(&mut self) -> Result<Node, String> {
        let line = timeout(START_TIMEOUT, self.lines.next_line())
            .await
            .map_err(|_| format!("no node became ready within {START_TIMEOUT:?}"))?
            .map_err(|error| error.to_string())?
            .ok_or("`tidegate dev` exited")?;
        let node: Node =
            serde_json::from_str(&line).map_err(|error| format!("`{line}`: {error}"))?;
        self.nodes.insert(node.region.clone(), node.clone());
        Ok(node)
    }

    fn logged(&self) -> String {
        fs::read_to_string(self.directory.path().join(LOG_FILE))
            .unwrap_or_else(|error| error.to_string())
    }

    /// Prints the regions and their addresses.
    pub(crate) fn introduce(&self) {
        say::line(
            "Three regions, each with its own node and store. Simulated round trips between them:",
        );
        say::line("eu-us 80 ms, us-ap 150 ms, eu-ap 180 ms.");
        for region in REGIONS {
            let node = self.node(region);
            say::line(&format!("  {region}  {}  store: {}", node.url(), node.store));
        }
    }

    /// Rewrites the policy file, and waits until every node has reloaded it.
    pub(crate) async fn set_policies(&self, policies: &[Policy]) -> Result<(), String> {
        write_policies(self.directory.path(), policies)?;
        for policy in policies {
            self.wait_until_serving(policy.name).await?;
        }
        Ok(())
    }

    /// Waits until every region is connected to the others, and allows a request under this policy.
    pub(crate) async fn wait_until_serving(&self, policy: &str) -> Result<(), String> {
        let all_serving = async {
            for region in REGIONS {
                while !(self.sees_all_others(region).await && self.allows(region, policy).await) {
                    sleep(Duration::from_millis(50)).await;
                }
            }
        };
        timeout(START_TIMEOUT, all_serving).await.map_err(|_| {
            format!("the regions did not serve the policy `{policy}` within {START_TIMEOUT:?}")
        })
    }

    async fn allows(&self, region: &str, policy: &str) -> bool {
        // Each region probes as a different caller, since the quota may be as low as 1.
        let caller = format!("probe of {region}");
        self.check(region, policy, &caller).await.is_ok_and(|decision| decision.allowed)
    }

    /// Checks one request. Anything but a decision by the store is an error, because the request may or may not
    /// have been charged, and the demo could no longer verify exact totals.
    pub(crate) async fn check(
        &self,
        region: &str,
        policy: &str,
        caller: &str,
    ) -> Result<Decision, String> {
        let url = format!("{}/v1/check", self.nodes[region].url());
        let body = json!({ "attributes": { "api_key": caller, "route": route(policy) } });
        let (status, response) = self.http.request(Method::POST, &url, Some(&body)).await?;

        let unexpected = || format!("POST {url}: {status} {response}");
        let allowed = match status {
            StatusCode::OK => true,
            StatusCode::TOO_MANY_REQUESTS => false,
            _ => return Err(unexpected()),
        };
        if response["degraded"] == true {
            return Err(format!("the store in {region} did not respond in time. {}", unexpected()));
        }

        let limit = &response["limits"][0];
        Ok(Decision {
            allowed,
            window_id: limit["window_id"].as_u64().ok_or_else(unexpected)?,
            staleness: limit["staleness_ms"].as_u64().map(Duration::from_millis),
        })
    }

    async fn sees_all_others(&self, region: &str) -> bool {
        let url = format!("http://{}/v1/cluster", self.nodes[region].admin);
        let Ok(view) = self.http.request_ok(Method::GET, &url, None).await else { return false };
        let connected = |other: &&str| {
            view["regions"].as_array().is_some_and(|regions| {
                regions.iter().any(|r| r["region"] == **other && r["state"] == "connected")
            })
        };
        REGIONS.iter().filter(|other| **other != region).all(connected)
    }

    /// Drops all traffic between a region and the others.
    pub(crate) async fn partition(&self, region: &str) -> Result<(), String> {
        for node in self.nodes.values() {
            let to = if node.region == region { "*" } else { region };
            let url = format!("http://{}/v1/faults", node.admin);
            let fault = json!({ "to": to, "partition": true });
            self.http.request_ok(Method::PUT, &url, Some(&fault)).await?;
        }
        Ok(())
    }

    /// Ends the partition.
    pub(crate) async fn heal(&self) -> Result<(), String> {
        for node in self.nodes.values() {
            let url = format!("http://{}/v1/faults", node.admin);
            let (status, body) = self.http.request(Method::DELETE, &url, None).await?;
            if !status.is_success() {
                return Err(format!("DELETE {url}: {status} {body}"));
            }
        }
        Ok(())
    }

    /// A caller's global usage under a policy, as seen by one region.
    pub(crate) async fn usage(
        &self,
        region: &str,
        policy: &str,
        caller: &str,
    ) -> Result<u64, String> {
        let url = format!(
            "{}/v1/usage?api_key={caller}&route={}",
            self.nodes[region].url(),
            route(policy)
        );
        let usage = self.http.request_ok(Method::GET, &url, None).await?;
        let used: &Value = &usage["policies"][0]["limits"][0]["used"];
        used.as_u64().ok_or_else(|| format!("GET {url}: no `used` in {usage}"))
    }

    /// Wipes a region's store, and returns a description of how it was done.
    pub(crate) async fn wipe_store(&mut self, region: &str) -> Result<String, String> {
        let node = self.nodes[region].clone();
        if let Some(address) = node.store.strip_prefix("redis://") {
            let address = address.trim_end_matches("/0");
            flush_all(address).await.map_err(|error| format!("FLUSHALL at {address}: {error}"))?;
            return Ok(format!("Ran FLUSHALL on {region}'s Redis"));
        }
        let pid = Pid::from_raw(node.pid).ok_or("the node reported an invalid PID")?;
        kill_process(pid, Signal::KILL).map_err(|error| error.to_string())?;
        let again = self.next_ready().await?;
        if again.node != node.node || again.restarts == 0 {
            return Err(format!("{} was killed, but {again:?} restarted", node.node));
        }
        Ok(format!("Killed and restarted {}, wiping its in-memory store", node.node))
    }

    /// Stops the cluster, and prints its log if `is_verbose` is set.
    pub(crate) async fn stop(mut self, is_verbose: bool) -> Result<(), String> {
        if let Some(pid) = self.dev.id().and_then(|pid| Pid::from_raw(pid.cast_signed())) {
            kill_process(pid, Signal::TERM).map_err(|error| error.to_string())?;
        }
        let ended: ExitStatus = timeout(STOP_TIMEOUT, self.dev.wait())
            .await
            .map_err(|_| format!("the cluster did not stop within {STOP_TIMEOUT:?}"))?
            .map_err(|error| error.to_string())?;
        if is_verbose {
            say::line(&format!("\nCluster log:\n{}", self.logged()));
        }
        if ended.success() { Ok(()) } else { Err(format!("the cluster exited with {ended}")) }
    }

    /// Leaves the cluster running, and prints how to reach and stop it.
    pub(crate) fn leave(self) -> Result<(), String> {
        let pid = self.dev.id().ok_or("the cluster exited unexpectedly")?;
        say::line("\nThe cluster is still running:");
        for node in self.nodes.values() {
            let region = &node.region;
            let url = node.url();
            let admin = &node.admin;
            say::line(&format!("  {region}  {url}  (admin http://{admin})"));
        }
        let directory = self.directory.keep();
        say::line(&format!("The log and policy file are in {}.", directory.display()));
        say::line(&format!("Stop it with: kill {pid}"));
        // Dropping the handle would kill the process.
        std::mem::forget(self.dev);
        Ok(())
    }
}

/// Replaces the policy file atomically, so that no node reads half of it. Returns its path.
fn write_policies(directory: &Path, policies: &[Policy]) -> Result<PathBuf, String> {
    let text: String = policies.iter().chain([&WARM_UP]).map(|policy| policy.to_toml()).collect();
    let path = directory.join(POLICY_FILE);
    let staged = path.with_extension("new");

    fs::write(&staged, text)
        .and_then(|()| fs::rename(&staged, &path))
        .map_err(|error| format!("cannot write {}: {error}", path.display()))?;
    Ok(path)
}

async fn flush_all(address: &str) -> std::io::Result<()> {
    let mut redis = TcpStream::connect(address).await?;
    redis.write_all(b"*1\r\n$8\r\nFLUSHALL\r\n").await?;
    let mut response = [0; 5];
    redis.read_exact(&mut response).await?;
    if &response == b"+OK\r\n" {
        return Ok(());
    }
    Err(std::io::Error::other(String::from_utf8_lossy(&response).into_owned()))
}
