//! Repeated policy reloads under load cause no errors, wrongful denials or counter resets.
//!
//! Debug builds get 400 requests per second, which a busy two-core machine can handle. Release builds get 10,000:
//! `cargo test --release -p tidegate-tests --test cluster reload_under_load`.

use std::{collections::BTreeSet, fs, os::unix::fs::symlink, path::Path, time::Duration};

use serde_json::Value;
use tidegate_tests::{
    binary, child,
    cluster::{Cluster, ClusterBuilder},
    ensure, eventually,
    node::{Attributes, NodeClient},
};
use tokio::{process::Command, task::JoinHandle};

/// Checks per second.
const RATE: u32 = if cfg!(debug_assertions) { 400 } else { 10_000 };
/// The number of policy replacements.
const REPLACEMENTS: usize = 20;
/// How long a replaced file may take to be noticed.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(20);
/// The load generator's connection count, large enough to absorb a one-second stall.
const CONNECTIONS: &str = "512";

const LOAD: [(&str, &str); 2] = [("api_key", "load"), ("route", "/load")];
const BLOCKED: [(&str, &str); 2] = [("api_key", "blocked"), ("route", "/blocked")];
/// The limited caller's initial quota.
const FIRST: u64 = 5;

/// Policies with one effectively unlimited limit and one of `quota`. `further` adds a third.
fn policies(quota: u64, further: bool, window: &str) -> String {
    // Vary the large quota too, so that the limit under load is also replaced.
    let room = 1_000_000_000 + quota;
    let mut text = format!(
        "[[policy]]\nname = \"load\"\nmatch = {{ route = \"/load\" }}\nkey = [\"api_key\"]\n\
         [[policy.limit]]\nname = \"room\"\nquota = {room}\nwindow = \"400d\"\n\
         scope = \"global\"\n\n"
    );
    if further {
        text.push_str(
            "[[policy]]\nname = \"further\"\nmatch = { route = \"/load\" }\nkey = []\n\
             [[policy.limit]]\nname = \"all\"\nquota = 1_000_000_000\nwindow = \"1h\"\n\n",
        );
    }
    text.push_str(&format!(
        "[[policy]]\nname = \"blocked\"\nmatch = {{ route = \"/blocked\" }}\nkey = [\"api_key\"]\n\
         [[policy.limit]]\nname = \"few\"\nquota = {quota}\nwindow = \"{window}\"\n"
    ));
    text
}

/// How the policy file is replaced.
#[derive(Debug, Clone, Copy)]
enum UpdateMethod {
    /// Renamed into place, and noticed by polling.
    Renamed,
    /// Rewritten, and reloaded by SIGHUP.
    Signalled,
    /// As Kubernetes does with a mounted ConfigMap: a link into a directory that is swapped.
    Swapped,
}

/// A cluster's policy files, symlinked as in a ConfigMap volume.
struct MountedPolicies<'a> {
    cluster: &'a Cluster,
    home: &'a Path,
    version: usize,
}

impl MountedPolicies<'_> {
    fn replace(&mut self, text: &str, way: UpdateMethod) {
        self.version += 1;
        match way {
            UpdateMethod::Renamed => self.cluster.write_policies(text),
            UpdateMethod::Signalled => {
                fs::write(self.cluster.policies(), text).expect("writes");
                child::hang_up(self.cluster.process("eu-0").pid());
            }
            UpdateMethod::Swapped => {
                let name = format!("v{}", self.version);
                fs::create_dir(self.home.join(&name)).expect("made");
                fs::write(self.home.join(&name).join("policies.toml"), text).expect("writes");
                let fresh = self.home.join("..data_tmp");
                let data = self.home.join("..data");
                symlink(name, &fresh).expect("linked");
                fs::rename(&fresh, &data).expect("swapped");
                let link = self.home.join("link");
                symlink(data.join("policies.toml"), &link).expect("linked");
                fs::rename(link, self.cluster.policies()).expect("renamed");
            }
        }
    }
}

/// Runs a load for 4 s, and returns the report of `tidegate bench`.
fn load(node: &NodeClient) -> JoinHandle<Value> {
    let mut bench = Command::new(binary::tidegate());
    bench.args(["bench", "--json", "--duration", "4s", "--connections", CONNECTIONS]);
    bench.args(["--url", &format!("http://{}", node.http), "--rate", &RATE.to_string()]);
    bench.args(LOAD.map(|(name, value)| format!("--attribute={name}={value}")));
    tokio::spawn(async move {
        let ended = bench.output().await.expect("it starts");
        let errors = String::from_utf8_lossy(&ended.stderr).into_owned();
        serde_json::from_slice(&ended.stdout).unwrap_or_else(|error| panic!("{error}: {errors}"))
    })
}

/// Totals across bench reports, which must contain no errors or denials.
#[derive(Debug, Default)]
struct BenchTotals {
    offered: u64,
    allowed: u64,
    p99_us: Vec<u64>,
}

impl BenchTotals {
    fn add(&mut self, report: &Value) {
        assert_eq!((&report["errors"], &report["denied"]), (&0.into(), &0.into()), "{report}");
        // A machine that is too slow sends fewer requests. All that it sends are admitted.
        assert_eq!(report["sent"], report["allowed"], "{report}");
        self.offered += report["offered"].as_u64().expect("a number");
        self.allowed += report["allowed"].as_u64().expect("a number");
        self.p99_us.push(report["latency_us"]["p99"].as_u64().expect("a number"));
    }
}

async fn used(node: &NodeClient, attributes: &Attributes<'_>) -> u64 {
    node.used(attributes).await.expect("the memory store answers")
}

async fn hash(node: &NodeClient) -> Result<String, String> {
    Ok(node.cluster().await?["policy_hash"].to_string())
}

/// How often policies were loaded, or rejected.
async fn reloads(node: &NodeClient, result: &str) -> u64 {
    let metrics = node.metrics().await.expect("there are metrics");
    let series = format!("tidegate_policy_reload_total{{result=\"{result}\"}} ");
    // The series is absent until first incremented.
    metrics.lines().find_map(|line| line.strip_prefix(&series)?.parse().ok()).unwrap_or(0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policies_are_replaced_under_load_without_an_error_or_a_reset() {
    let cluster = ClusterBuilder::new(&["eu"], &policies(FIRST, false, "400d")).start().await;
    let node = cluster.node("eu-0");
    let home = tempfile::tempdir().expect("a directory");
    let mut file = MountedPolicies { cluster: &cluster, home: home.path(), version: 0 };
    assert_eq!(node.spend(&BLOCKED, FIRST + 1).await, FIRST);

    let mut totals = BenchTotals::default();
    let mut running = load(node);
    let mut load_used = 0;
    let mut admitted = FIRST;
    let mut hashes = BTreeSet::new();
    let mut loaded = 0;
    let mut rejected = 0;
    for replacement in 1..=REPLACEMENTS {
        let way = [UpdateMethod::Renamed, UpdateMethod::Signalled, UpdateMethod::Swapped]
            [replacement % 3];
        if replacement % 4 == 0 {
            let before = (reloads(node, "rejected").await, hash(node).await.expect("answered"));
            // The first policy is valid, the second is not: neither is applied.
            file.replace(&policies(1_000, true, "a while"), way);
            eventually(RELOAD_TIMEOUT, &format!("{way:?}: rejected"), async || {
                let now = reloads(node, "rejected").await;
                ensure(now > before.0, || format!("{now}"))
            })
            .await;
            assert_eq!(hash(node).await, Ok(before.1), "the old policies stay in force");
            assert_eq!(node.spend(&BLOCKED, 1).await, 0, "the old policies stay in force");
            rejected += 1;
        } else {
            // Sometimes more than before, sometimes less, and never the same twice in a row.
            let less = 1 + replacement as u64 % 3;
            let quota = if replacement % 2 == 0 { admitted + 2 } else { admitted - less };
            let text = policies(quota, replacement % 3 == 0, "400d");
            let before = hash(node).await;
            file.replace(&text, way);
            eventually(RELOAD_TIMEOUT, &format!("{way:?}: loaded"), async || {
                let now = hash(node).await;
                ensure(now != before, || format!("{now:?}"))
            })
            .await;
            hashes.insert(hash(node).await.expect("answered"));
            // An increase is usable immediately, and a decrease leaves nothing.
            let more = quota.saturating_sub(admitted);
            assert_eq!(node.spend(&BLOCKED, 3).await, more, "{quota} after {admitted}");
            admitted += more;
            loaded += 1;
        }
        assert_eq!(used(node, &BLOCKED).await, admitted);
        let now = used(node, &LOAD).await;
        assert!(now >= load_used, "{now} after {load_used}");
        load_used = now;
        if running.is_finished() {
            totals.add(&running.await.expect("it ends"));
            running = load(node);
        }
    }
    totals.add(&running.await.expect("it ends"));

    // Every admission since the start is counted.
    assert_eq!(used(node, &LOAD).await, totals.allowed, "{totals:?}");
    assert!(totals.allowed >= u64::from(RATE), "{totals:?}");
    assert!(reloads(node, "loaded").await >= loaded && reloads(node, "rejected").await >= rejected);
    assert!(hashes.len() >= 5, "policies of different kinds: {hashes:?}");

    // A different window length uses a new counter. The old one keeps its value.
    for (window, used_before) in [("399d", 0), ("400d", admitted)] {
        let before = hash(node).await;
        file.replace(&policies(admitted, false, window), UpdateMethod::Signalled);
        eventually(RELOAD_TIMEOUT, "the other window is in force", async || {
            ensure(hash(node).await != before, || "still the old one".into())
        })
        .await;
        assert_eq!(used(node, &BLOCKED).await, used_before, "{window}");
    }
    println!("{RATE} checks/s, {loaded} loaded, {rejected} rejected: {totals:?}");
    cluster.stop().await;
}
