//! `tidegate dev` starts a local cluster, restarts its processes on request, and leaves nothing behind.

use std::{collections::BTreeMap, ffi::OsString, fs, net::TcpListener, path::PathBuf};

use hyper::Method;
use serde::Deserialize;
use serde_json::{Value, json};
use tempfile::TempDir;
use tidegate_tests::{
    SOON,
    child::{self, Process},
    cluster::wait_connected,
    ensure, eventually,
    node::NodeClient,
    ports::Ports,
    redis_server,
};
use tokio::{
    io::{AsyncBufReadExt, BufReader, Lines},
    process::ChildStdout,
    time::timeout,
};

const POLICIES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../config/quickstart.toml");
const TWO_NODES_ON_REDIS: &str = "--store redis --nodes-per-region 2";

/// A node's ready line, with exactly the fields in the contract.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
struct ReadyLine {
    region: String,
    node: String,
    http: String,
    grpc: String,
    admin: String,
    cluster: String,
    pid: i32,
    store: String,
    config: PathBuf,
    restarts: u64,
}

/// A process of `tidegate dev` with the regions `eu` and `us`.
struct Dev {
    process: Process,
    lines: Lines<BufReader<ChildStdout>>,
    /// The latest ready line of each node.
    nodes: BTreeMap<String, ReadyLine>,
    ports: Ports,
    /// The process's temporary directory.
    scratch: TempDir,
}

impl Dev {
    fn spawn(ports: Ports, options: &str) -> Self {
        let line = format!("dev --regions eu,us --base-port {} {options} --policies", ports.base());
        let arguments: Vec<_> =
            line.split_whitespace().chain([POLICIES]).map(OsString::from).collect();
        let [scratch, logs] = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
        let mut process =
            Process::start("dev", &arguments, &logs.path().join("log"), scratch.path());
        let lines = BufReader::new(process.stdout()).lines();
        Self { process, lines, nodes: BTreeMap::new(), ports, scratch }
    }

    /// Starts it, and waits for this number of ready lines.
    async fn start(options: &str, nodes: usize) -> Self {
        let mut dev = Self::spawn(Ports::claim(), options);
        for _ in 0..nodes {
            dev.next_ready().await;
        }
        assert_eq!(dev.nodes.len(), nodes);
        dev
    }

    async fn next_line(&mut self) -> Option<String> {
        timeout(SOON, self.lines.next_line()).await.expect("it prints or ends").expect("it is text")
    }

    async fn next_ready(&mut self) -> ReadyLine {
        let line = self.next_line().await.expect("a node becomes ready");
        let ready: ReadyLine =
            serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error}: {line}"));
        self.nodes.insert(ready.node.clone(), ready.clone());
        ready
    }

    /// Asserts that the process exits with `code` and leaves no children, ports or files behind. `taken` lists ports
    /// held by the test.
    async fn assert_ends(&mut self, code: i32, taken: &[u16]) {
        assert_eq!(self.next_line().await, None);
        assert_eq!(self.process.wait_for_exit(SOON).await.code(), Some(code));
        self.assert_no_children(taken).await;
        assert_eq!(fs::read_dir(self.scratch.path()).expect("a folder").count(), 0);
    }

    async fn assert_no_children(&self, taken: &[u16]) {
        eventually(SOON, "no child is left running", async || {
            let alive: Vec<_> = self.nodes.values().filter(|node| child::runs(node.pid)).collect();
            let ports = self.ports.in_use();
            ensure(alive.is_empty() && ports == taken, || format!("{alive:?}, ports {ports:?}"))
        })
        .await;
    }
}

#[tokio::test]
async fn shares_limit_across_regions_and_restarts_dead_processes() {
    let mut dev = Dev::start(&format!("{TWO_NODES_ON_REDIS} --wan typical --restart"), 4).await;
    let mut connection = redis_server::connect(&dev.nodes["eu-0"].store).await.unwrap();
    let info: redis::InfoDict = redis::cmd("INFO").query_async(&mut connection).await.unwrap();
    child::kill(info.get("process_id").unwrap());
    let before = dev.nodes["us-1"].clone();
    child::kill(before.pid);
    let after = dev.next_ready().await;
    assert_ne!(after.pid, before.pid);
    assert_eq!(after, ReadyLine { pid: after.pid, restarts: 1, ..before });

    let client =
        |it: &ReadyLine| NodeClient::new(&it.region, &it.node, &it.http, &it.admin, &it.cluster);
    let nodes: Vec<_> = dev.nodes.values().map(client).collect();
    wait_connected(&nodes).await;
    // The one-minute window may roll over, so each attempt sends its own check.
    eventually(SOON, "us counts a check of eu", async || {
        let check = nodes[0].check(&[("api_key", "k")], 1).await;
        ensure(!check.degraded, || "the Redis of eu is not back".into())?;
        let usage = nodes[3].usage(&[("api_key", "k")]).await?;
        ensure(usage["regions"]["eu"]["used"].as_u64() > Some(0), || usage.to_string())
    })
    .await;
    dev.process.terminate();
    dev.assert_ends(0, &[]).await;
}

#[tokio::test]
async fn starts_nothing_if_port_is_in_use() {
    let ports = Ports::claim();
    // The second region's Redis.
    let port = ports.base() + 14;
    let _other = TcpListener::bind(("127.0.0.1", port)).unwrap();
    let mut dev = Dev::spawn(ports, "--store redis");
    dev.assert_ends(2, &[port]).await;
    assert!(dev.process.log().contains(&format!("port {port} (Redis) is in use")));
}

#[tokio::test]
async fn children_exit_when_dev_is_killed() {
    let mut dev = Dev::start(TWO_NODES_ON_REDIS, 4).await;
    dev.process.kill().await;
    dev.assert_no_children(&[]).await;
}

#[tokio::test]
async fn reports_dead_node_and_stops_the_rest() {
    let mut dev = Dev::start("", 2).await;
    child::kill(dev.nodes["us-0"].pid);
    dev.assert_ends(1, &[]).await;
    assert!(dev.process.log().contains("us-0 died"));
}

#[tokio::test]
async fn default_banner_shows_working_request() {
    let ports = Ports::claim();
    let scratch = tempfile::tempdir().expect("a folder");
    let log = scratch.path().join("log");
    let arguments = ["dev", "--base-port", &ports.base().to_string()].map(OsString::from);
    let _process = Process::start("dev", &arguments, &log, scratch.path());
    let greeting = eventually(SOON, "it greets", async || {
        let text = fs::read_to_string(&log).map_err(|error| error.to_string())?;
        ensure(text.contains("Ctrl-C"), || text.clone()).map(|()| text)
    })
    .await;
    let address = |offset| format!("127.0.0.1:{}", ports.base() + offset);
    assert!(greeting.contains(&format!("console is at http://{}/", address(2))), "{greeting}");
    assert!(greeting.contains(&format!("ap  http://{}", address(20))), "{greeting}");
    let request = format!(r#"{}/v1/check -d '{{"attributes":{{"api_key":"ada"}}}}'"#, address(0));
    assert!(greeting.contains(&request), "{greeting}");

    let node = NodeClient::new("eu", "eu-0", &address(0), &address(2), &address(3));
    assert_eq!(node.check(&[("api_key", "ada")], 1).await.quota, Some(5));

    let settings = format!("TIDEGATE_URL=http://{} TIDEGATE_TOKEN=tidegate-dev-token", address(10));
    assert!(greeting.contains(&settings), "{greeting}");
    let us = NodeClient::new("us", "us-0", &address(10), &address(12), &address(13));
    assert_adapter_calls_are_global(&node, &us).await;
}

/// Checks, refunds and resets a request limit in `eu`, and reads each result in `us`.
async fn assert_adapter_calls_are_global(eu: &NodeClient, us: &NodeClient) {
    let post = async |node: &NodeClient, path: &str, key: &str, mut body: Value| {
        body["attributes"] = json!({ "adapter": "test", "key": key });
        body["limits"] = json!([
            { "name": "other", "quota": 10, "window": "400d" },
            { "name": "rate", "quota": 10, "window": "400d", "scope": "global" },
        ]);
        assert_eq!(node.request(Method::POST, path, &[], body.to_string()).await.status, 401);

        let token = [("authorization", "Bearer tidegate-dev-token")];
        let response = node.request(Method::POST, path, &token, body.to_string()).await;
        assert_eq!(response.status, 200, "{path}: {}", response.text());
        response.json()
    };
    let wait_for_usage = async |key: &str, expected: [u64; 2]| {
        eventually(SOON, "us has the usage of eu", async || {
            let usage = post(us, "/v1/usage", key, json!({})).await;
            let used = [0, 1].map(|index| usage["policies"][index]["limits"][0]["used"].as_u64());
            ensure(used == expected.map(Some), || usage.to_string())
        })
        .await;
    };

    // The cost exceeds the example policy's quota, which must not apply.
    let check = post(eu, "/v1/check", "ada", json!({ "cost": 8 })).await;
    wait_for_usage("ada", [8, 8]).await;
    wait_for_usage("bob", [0, 0]).await;

    post(eu, "/v1/refund", "ada", json!({ "window_id": check["limits"][0]["window_id"] })).await;
    wait_for_usage("ada", [7, 7]).await;

    post(eu, "/v1/reset", "ada", json!({ "limit": "rate" })).await;
    wait_for_usage("ada", [7, 0]).await;
}
