//! Canary policy rollouts across three regions. Run with `--no-capture` to print the impact of a bad policy.

use std::{collections::BTreeSet, time::Duration};

use hyper::Method;
use serde_json::{Value, json};
use tidegate_tests::{
    SOON, binary,
    cluster::{Cluster, ClusterBuilder},
    ensure, eventually,
    node::NodeClient,
    site::Site,
};
use tokio::time::Instant;

const NODES: [&str; 3] = ["eu-0", "us-0", "ap-0"];
const CALLERS: usize = 400;

fn policies(quota: u64) -> String {
    let limit = format!("{{ name = 'l', quota = {quota}, window = '400d', scope = 'global' }}");
    format!("[[policy]]\nname = 'api'\nkey = ['api_key']\nlimit = [{limit}]\n")
}

/// Three regions with one node and one Redis each. The limit is 100 at first.
struct Fixture(Cluster);

impl Fixture {
    async fn start(canary: &str) -> Self {
        let mut cluster =
            ClusterBuilder::new(&["eu", "us", "ap"], &policies(100)).redis(1).prepare().await;
        let settings = format!("{{ source = 'file:policies.toml', canary = {{ {canary} }} }}");
        cluster.configure(|_, config| config.replace("\"policies.toml\"", &settings));
        cluster.start_all().await;
        Self(cluster)
    }

    fn node(&self, turn: usize) -> &NodeClient {
        self.0.node(NODES[turn % NODES.len()])
    }

    /// Waits until all nodes have a canary in this state.
    async fn reaches(&self, state: &str) {
        for turn in 0..NODES.len() {
            eventually(SOON, state, async || {
                let canary = canary(self.node(turn)).await;
                ensure(canary["state"] == state, || canary.to_string())
            })
            .await;
        }
    }

    /// Runs `tidegate policy canary` at a node, and returns its exit code and its output.
    fn command(&self, action: &str, turn: usize) -> (Option<i32>, String) {
        let url = format!("http://{}", self.node(turn).admin);
        let output = binary::run(["policy", "canary", action, "--url", &url]);
        (
            output.status.code(),
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into(),
        )
    }
}

async fn canary(node: &NodeClient) -> Value {
    node.request_admin(Method::GET, "/v1/policies", "").await.expect("it runs").json()["canary"]
        .clone()
}

/// The callers that have this quota at a node.
async fn callers_with(node: &NodeClient, quota: u64) -> BTreeSet<usize> {
    let mut found = BTreeSet::new();
    for caller in 0..CALLERS {
        let usage =
            node.usage(&[("api_key", &caller.to_string())]).await.expect("the store answers");
        found.extend((usage["quota"] == quota).then_some(caller));
    }
    found
}

#[tokio::test]
async fn quota_typo_affects_only_canary_and_rolls_back() {
    let mut fixture = Fixture::start("share = '5%', step_duration = '10m'").await;
    for caller in 0..CALLERS {
        fixture.node(caller).check(&[("api_key", &caller.to_string())], 30).await;
    }
    fixture.0.write_policies(&policies(10));
    fixture.reaches("running").await;
    let in_canary = callers_with(fixture.node(0), 10).await;
    assert!((8..40).contains(&in_canary.len()), "{in_canary:?}");
    assert_eq!(callers_with(fixture.node(1), 10).await, in_canary);

    let began = Instant::now();
    let mut denials = Vec::new();
    let mut last_denial = began;
    let traffic = async {
        for caller in (0..CALLERS).cycle() {
            if !fixture.node(caller).check(&[("api_key", &caller.to_string())], 1).await.allowed {
                denials.push(caller);
                last_denial = Instant::now();
            }
        }
    };
    tokio::select! {
        () = traffic => {}
        () = fixture.reaches("rolled_back") => {}
    }
    let harmed: BTreeSet<_> = denials.iter().copied().collect();
    println!(
        "{} of {CALLERS} callers had {} refusals; the last after {:?}; all regions were back after {:?}",
        harmed.len(),
        denials.len(),
        last_denial - began,
        began.elapsed()
    );
    assert!(harmed.is_subset(&in_canary), "{harmed:?}");
    let (code, text) = fixture.command("status", 2);
    assert!(
        code == Some(1) && text.contains("denied 100 % of") && text.contains("denied 0 %"),
        "{text}"
    );

    assert!(text.contains("100 in 400d → 10 in 400d"), "{text}");

    // The source still has the typo, and a restart must not reapply it.
    fixture.0.kill_and_restart(NODES[1]).await;
    for (turn, caller) in in_canary.iter().enumerate() {
        let check = fixture.node(turn).check(&[("api_key", &caller.to_string())], 1).await;
        assert!(check.allowed && check.quota == Some(100), "{check:?}");
    }
    assert!(
        fixture.node(1).readyz().await.unwrap().1["reasons"].to_string().contains("rolled back")
    );
    fixture.0.write_policies(&policies(100));
    eventually(SOON, "the canary ends", async || {
        ensure(canary(fixture.node(1)).await.is_null(), String::new)
    })
    .await;
}

#[tokio::test]
async fn preexisting_denials_do_not_stop_rollout() {
    let fixture = Fixture::start(
        "share = '100%', step_duration = '10m', max_denied_increase = '20%', start = 'manual'",
    )
    .await;
    let node = fixture.node(0);
    let exhausted = [("api_key", "exhausted")];
    let greedy = [("api_key", "greedy")];
    assert!(node.check(&exhausted, 100).await.allowed);
    assert!(fixture.command("start", 0).1.contains("no new policies"));
    fixture.0.write_policies(&policies(90));
    fixture.reaches("waiting").await;
    assert_eq!(node.usage(&greedy).await.unwrap()["quota"], 100);
    assert_eq!(fixture.command("start", 1).0, Some(0));
    fixture.reaches("running").await;

    for quiet in 0..8 {
        assert!(node.check(&[("api_key", &quiet.to_string())], 1).await.allowed);
    }
    // The real count of the greedy caller stops at 90, and would never reach the old quota.
    assert_eq!((node.spend(&exhausted, 50).await, node.spend(&greedy, 150).await), (0, 90));
    let counts = json!({
        "requests": 208, "denied_new": 110, "rejected": 0, "denied_old": 100, "callers": 10, "callers_harmed": 1,
    });
    eventually(SOON, "another region has the counts", async || {
        let canary = canary(fixture.node(2)).await;
        ensure(canary["counts"] == counts && canary["state"] == "running", || canary.to_string())
    })
    .await;
    let series = r#"tidegate_canary_requests_total{policies="old",result="denied"}"#;
    assert_eq!(node.metric(series).await, Ok(100.0));

    for (turn, (action, state, quota)) in
        [("promote", "promoted", 90), ("abort", "rolled_back", 100)].into_iter().enumerate()
    {
        assert_eq!(fixture.command(action, turn).0, Some(0));
        fixture.reaches(state).await;
        eventually(SOON, "it is in force", async || {
            let usage = fixture.node(2).usage(&greedy).await?;
            ensure(usage["quota"] == quota && usage["used"] == 90, || usage.to_string())
        })
        .await;
    }
}

#[tokio::test]
async fn a_blocked_key_cannot_roll_back_its_block() {
    let fixture = Fixture::start("share = '100%', step_duration = '10m'").await;
    let block = "override = [{ match = { api_key = 'stolen' }, quota = { l = 0 } }]";
    fixture.0.write_policies(&format!("{}{block}\n", policies(100)));
    fixture.reaches("running").await;
    let node = fixture.node(0);
    assert_eq!(node.spend(&[("api_key", "stolen")], 50).await, 0);
    assert!(node.check(&[("api_key", "honest")], 1).await.allowed);
    let counts = json!({
        "requests": 1, "denied_new": 0, "rejected": 0, "denied_old": 0, "callers": 1, "callers_harmed": 0,
    });
    eventually(SOON, "only the honest caller counts", async || {
        let canary = canary(node).await;
        ensure(canary["counts"] == counts && canary["state"] == "running", || canary.to_string())
    })
    .await;
}

#[tokio::test]
async fn harmless_change_is_promoted_automatically() {
    let fixture = Fixture::start("share = '20%', step_duration = '1s'").await;
    fixture.0.write_policies(&policies(200));
    fixture.reaches("promoted").await;
    assert_eq!(callers_with(fixture.node(2), 200).await.len(), CALLERS);
    eventually(SOON, "both stages are logged", async || {
        let log = fixture.0.logs();
        let stages = ["apply to 20 % of callers", "apply to 100 % of callers"];
        ensure(stages.iter().all(|stage| log.contains(stage)), || log)
    })
    .await;
}

#[tokio::test]
async fn a_bucket_with_a_tenth_of_the_rate_is_rolled_back() {
    let bucket = |quota| {
        let limit = format!(
            "{{ name = 'l', quota = {quota}, window = '1s', scope = 'region', algorithm = 'token-bucket', burst = 5 }}"
        );
        format!("[[policy]]\nname = 'api'\nkey = ['api_key']\nlimit = [{limit}]\n")
    };
    let site = Site::new(&bucket(10));
    let spec = site.spec("eu", "eu-0");
    let settings = "{ source = 'file:policies.toml', canary.share = '100%' }";
    let config = site.config_alone(&spec, "kind = 'memory'").replace("\"policies.toml\"", settings);
    let running = site.serve_ready(&spec, &config).await;
    site.write("policies.toml", &bucket(1));
    eventually(SOON, "it is rolled back", async || {
        running.node.check(&[("api_key", "k")], 1).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
        let canary = canary(&running.node).await;
        ensure(canary["state"] == "rolled_back", || canary.to_string())
    })
    .await;
}
