//! Policy sources are updated, corrupted, frozen, killed and restarted under load, without request errors or counter
//! resets.
//!
//! `CHECKS_PER_SECOND` sets the load. Run with `--no-capture` to print how long each change took to apply.

use std::{env, fs, iter::repeat};

use hyper::Method;
use rustix::process::Signal;
use serde_json::Value;
use tidegate_tests::{
    SOON, binary, child, ensure, eventually,
    node::NodeClient,
    policy_servers::{EtcdServer, PostgresServer},
    site::{Site, TestNode, TestNodeSpec},
};
use tokio::{process::Command, sync::oneshot, time::Instant};

const CALLER: [(&str, &str); 1] = [("api_key", "load")];
/// Added to every quota so that the load is never denied.
const HEADROOM: u64 = 1_000_000_000;

fn policy(name: &str, quota: u64) -> String {
    let limit = format!("{{ name = 'l', quota = {}, window = '400d' }}", HEADROOM + quota);
    format!("[[policy]]\nname = '{name}'\nkey = ['api_key']\nlimit = [{limit}]\n")
}

/// A node with a source of policies.
struct Fixture {
    site: Site,
    spec: TestNodeSpec,
    config: String,
    running: TestNode,
}

impl Fixture {
    async fn start(site: Site, settings: &str) -> Self {
        let spec = site.spec("eu", "eu-0");
        let config = site.config_alone(&spec, "kind = 'memory'");
        let config = config.replace("\"policies.toml\"", &format!("{{ {settings} }}"));
        let running = site.serve_ready(&spec, &config).await;
        Self { site, spec, config, running }
    }

    fn node(&self) -> &NodeClient {
        &self.running.node
    }

    /// Waits until the caller has this quota.
    async fn has_quota(&self, quota: u64, after: &str) {
        let began = Instant::now();
        eventually(SOON, after, async || {
            let found = self.node().usage(&CALLER).await?["quota"].clone();
            ensure(found == HEADROOM + quota, || found.to_string())
        })
        .await;
        println!("in force {:?} after {after}", began.elapsed());
    }

    /// Waits until `/readyz` returns 200 with reasons containing all of `texts`.
    async fn reports(&self, texts: &[&str]) {
        eventually(SOON, texts[0], async || {
            let (status, body) = self.node().readyz().await?;
            let reasons = body["reasons"].to_string();
            ensure(status == 200 && texts.iter().all(|text| reasons.contains(text)), || reasons)
        })
        .await;
    }

    /// Runs `faults` under load. All requests must be admitted, and counted.
    async fn under_load(&self, faults: impl AsyncFnOnce()) {
        let rate = env::var("CHECKS_PER_SECOND").unwrap_or_else(|_| "200".into());
        let (stop, mut stopped) = oneshot::channel();
        let load = async {
            let mut admitted = 0;
            while stopped.try_recv().is_err() {
                let mut bench = Command::new(binary::tidegate());
                bench.args([
                    "bench",
                    "--json",
                    "--duration",
                    "2s",
                    "--connections",
                    "256",
                    "--rate",
                    &rate,
                ]);
                bench.args([
                    "--attribute=api_key=load",
                    "--url",
                    &format!("http://{}", self.node().http),
                ]);
                let output = bench.output().await.expect("it starts");
                let report: Value = serde_json::from_slice(&output.stdout).expect("it reports");
                assert!(report["errors"] == 0 && report["sent"] == report["allowed"], "{report}");
                admitted += report["allowed"].as_u64().expect("a number");
            }
            admitted
        };
        let (admitted, _) = tokio::join!(load, async {
            faults().await;
            stop.send(())
        });
        println!("{admitted} requests, all admitted");
        assert_eq!(self.node().used(&CALLER).await, Ok(admitted));
        eventually(SOON, "nothing is wrong any more", async || {
            let reasons = self.node().readyz().await?.1["reasons"].to_string();
            ensure(reasons == "[]", || reasons)
        })
        .await;
        assert!(!self.running.process.log().contains("ss%2Fword"));
    }

    /// Asserts that with its source gone, the node restarts from cached policies, and fails to start without the cache.
    async fn restarts_without_source(&mut self, quota: u64) {
        self.running.process.kill().await;
        self.running = self.site.serve_ready(&self.spec, &self.config).await;
        self.has_quota(quota, "a restart without the source").await;
        self.running.process.kill().await;
        fs::remove_file(self.site.home().join("eu-0.policies.json")).expect("there is a cache");
        let (code, log) = self.site.rejected(&self.spec, &self.config).await;
        assert!(code == Some(2) && log.contains("cannot read"), "{code:?} {log}");
    }
}

#[tokio::test]
async fn directory_loads_as_one_policy_set() {
    let site = Site::new("");
    let dir = site.home().join("policies.d");
    fs::create_dir(&dir).unwrap();
    site.write("policies.d/a.toml", &policy("api", 1));
    site.write("policies.d/.a.toml", "an editor's");
    let mut fixture = Fixture::start(site, "source = 'dir:policies.d'").await;
    fixture
        .under_load(async || {
            fixture.site.write("policies.d/a.toml", &policy("api", 2));
            fixture.has_quota(2, "a write to the folder").await;
            fixture.site.write("policies.d/b.toml", &policy("api", 3));
            fixture.reports(&["b.toml:2"]).await;
            fixture.running.process.wait_for_log("a.toml:2").await;
            fixture.has_quota(2, "a conflict").await;
            fs::remove_file(dir.join("a.toml")).unwrap();
            fixture.has_quota(3, "the end of the conflict").await;
        })
        .await;
    fs::remove_dir_all(&dir).unwrap();
    fixture.restarts_without_source(3).await;
}

#[tokio::test]
async fn survives_invalid_frozen_and_restarted_etcd() {
    let site = Site::new("");
    let mut etcd = EtcdServer::start(site.port(), site.port()).await;
    etcd.put("/t/a", &policy("api", 1)).await;
    etcd.put("/t0", "not under the prefix").await;
    let mut fixture = Fixture::start(site, &etcd.settings()).await;
    let open_files = |pid| fs::read_dir(format!("/proc/{pid}/fd")).expect("it runs").count();
    let before = open_files(etcd.process.pid());
    fixture
        .under_load(async || {
            for quota in (1..=4).cycle().take(12) {
                etcd.put("/t/a", &policy("api", quota)).await;
                fixture.has_quota(quota, "a write to etcd").await;
            }
            // Each change is read over a new connection.
            eventually(SOON, "the node closes its former connections", async || {
                let now = open_files(etcd.process.pid());
                ensure(now <= before + 2, || format!("etcd has {now} open files, after {before}"))
            })
            .await;
            etcd.put("/t/b", &policy("api", 9)).await;
            fixture.reports(&["/t/b:2"]).await;
            fixture.running.process.wait_for_log("/t/a:2").await;
            etcd.put("/t/b", "policy = []").await;

            child::pause(etcd.process.pid());
            child::hang_up(fixture.running.process.pid());
            fixture.reports(&["did not respond within"]).await;
            etcd.process.kill().await;
            fixture.reports(&["etcds://localhost:1,", "(os error 111). The last"]).await;
            fixture.has_quota(4, "the loss of etcd").await;
            etcd.restart();
            etcd.put("/t/a", &policy("api", 5)).await;
            fixture.has_quota(5, "the return of etcd").await;
        })
        .await;
    let metrics = fixture.node().metrics().await.unwrap();
    let is_up = |line: &str| {
        line.starts_with("tidegate_policy_source_up{source=\"etcds://localhost")
            && line.ends_with(" 1")
    };
    assert!(metrics.lines().any(is_up), "{metrics}");
    etcd.process.kill().await;
    fixture.restarts_without_source(5).await;
}

#[tokio::test]
async fn survives_invalid_frozen_and_restarted_postgres() {
    let site = Site::new(&format!("{}tier.premium.quota.l = {}", policy("api", 1), HEADROOM + 2));
    let mut postgres = PostgresServer::start(site.port()).await;
    let mut fixture = Fixture::start(site, &postgres.settings()).await;
    let set = |quota| {
        format!("UPDATE rate_limits SET quotas = '{{\"l\": {}}}', tier = NULL", HEADROOM + quota)
    };
    fixture
        .under_load(async || {
            postgres
                .execute("INSERT INTO rate_limits VALUES ('api', 'load', 'premium', NULL)")
                .await;
            fixture.has_quota(2, "a new row").await;
            for quota in 3..=4 {
                postgres.execute(&set(quota)).await;
                fixture.has_quota(quota, "a write to PostgreSQL").await;
            }
            // An invalid row doesn't block the others.
            postgres.execute("INSERT INTO rate_limits VALUES ('api', 'odd', 'gold', NULL)").await;
            fixture.reports(&["invalid rows are ignored, 1 in total"]).await;
            let log = fixture.running.process.wait_for_log("table rate_limits").await;
            assert!(log.contains("odd") && log.contains("policy.tier.gold"), "{log}");
            postgres.execute(&format!("{} WHERE client = 'load'", set(6))).await;
            fixture.has_quota(6, "a write beside a wrong row").await;

            postgres.signal(Signal::STOP);
            child::hang_up(fixture.running.process.pid());
            fixture.reports(&["did not respond within"]).await;
            postgres.signal(Signal::KILL);
            fixture.reports(&["postgres://localhost:", "refused"]).await;
            fixture.has_quota(6, "the loss of PostgreSQL").await;
            postgres.restart().await;
            postgres.execute(&set(5)).await;
            fixture.has_quota(5, "the return of PostgreSQL").await;
        })
        .await;
    postgres.signal(Signal::KILL);
    fixture.restarts_without_source(5).await;
}

#[tokio::test]
async fn rows_apply_immediately_without_undoing_rollback() {
    let site = Site::new(&policy("api", 1));
    let postgres = PostgresServer::start(site.port()).await;
    let fixture =
        Fixture::start(site, &format!("{}, canary.share = '100%'", postgres.settings())).await;
    fixture.site.write("policies.toml", &policy("api", 2));
    fixture.has_quota(2, "the start of a canary").await;
    let abort = binary::run([
        "policy",
        "canary",
        "abort",
        "--url",
        &format!("http://{}", fixture.node().admin),
    ]);
    assert!(abort.status.success());
    postgres
        .execute(&format!(
            "INSERT INTO rate_limits VALUES ('api', 'load', NULL, '{{\"l\": {}}}')",
            HEADROOM + 3
        ))
        .await;
    fixture.has_quota(3, "a new row").await;
    assert_eq!(
        fixture.node().usage(&[("api_key", "another")]).await.unwrap()["quota"],
        HEADROOM + 1
    );
    fixture.reports(&["rolled back"]).await;
}

/// Waits until both nodes give these clients these quotas.
async fn both_have(nodes: &[TestNode; 2], quotas: &[(&str, u64)]) {
    for (running, (client, quota)) in nodes.iter().flat_map(|one| repeat(one).zip(quotas)) {
        eventually(SOON, client, async || {
            let found = running.node.usage(&[("api_key", client)]).await?["quota"].clone();
            ensure(found == HEADROOM + quota, || format!("{found} instead of {quota} more"))
        })
        .await;
    }
}

/// Waits until both nodes have loaded and cached the same `rows` rows.
async fn both_count(nodes: &[TestNode; 2], rows: u64) {
    eventually(SOON, "both nodes have the same rows", async || {
        let mut found = Vec::new();
        for running in nodes {
            let response = running.node.request_admin(Method::GET, "/v1/policies", "").await;
            let status = response.map_err(|error| error.to_string())?.json();
            found.push((status["current"]["clients"].clone(), status["rows_hash"].clone()));
        }
        ensure(found[0] == found[1] && found[0].0 == rows, || format!("{found:?}"))
    })
    .await;
}

#[tokio::test]
async fn rows_sync_incrementally_and_expire_on_time() {
    let ended =
        "override = [{ match.api_key = 'c1', quota.l = 0, until = '2020-01-01T00:00:00Z' }]";
    let site =
        Site::new(&format!("{}tier.premium.quota.l = {}\n{ended}", policy("api", 1), HEADROOM + 2));
    let postgres = PostgresServer::start(site.port()).await;
    // More than a page, with names that need escapes in SQL.
    postgres
        .execute(
            "INSERT INTO rate_limits SELECT 'api', 'c' || n || CASE WHEN n > 9 THEN chr(39) || chr(92) ELSE '' END, 'premium'
              FROM generate_series(1, 11000) AS n",
        )
        .await;
    let specs = [site.spec("eu", "eu-0"), site.spec("us", "us-0")];
    let settings = format!("{{ {}, canary.share = '5%' }}", postgres.settings());
    let config = |spec| site.config(spec, &[&specs[0]]).replace("\"policies.toml\"", &settings);
    let mut nodes = specs.each_ref().map(|spec| site.serve(spec, &config(spec)));
    for running in &nodes {
        running.node.ready(SOON).await;
    }
    both_count(&nodes, 11_000).await;
    both_have(&nodes, &[("c1", 2), ("c11000%27%5C", 2), ("new", 1)]).await;
    let set = |client: &str, quota: u64| {
        let quotas = format!("'{{\"l\": {}}}'", HEADROOM + quota);
        format!("UPDATE rate_limits SET quotas = {quotas} WHERE client = '{client}'")
    };

    // One change is hidden from the nodes, and one commits after later ones.
    let trigger = |verb| format!("ALTER TABLE rate_limits {verb} TRIGGER row_changed");
    postgres.execute(&[trigger("DISABLE"), set("c1", 3), trigger("ENABLE")].join(";")).await;
    postgres.execute(&format!("BEGIN; {}; PREPARE TRANSACTION 'late'", set("c2", 4))).await;
    postgres.execute(&set("c3", 5)).await;
    postgres.execute("DELETE FROM rate_limits WHERE client = 'c4'").await;
    postgres.execute("UPDATE rate_limits SET client = 'new' WHERE client = 'c5'").await;
    both_have(&nodes, &[("new", 2), ("c5", 1), ("c4", 1), ("c3", 5), ("c2", 2)]).await;
    postgres.execute("COMMIT PREPARED 'late'").await;
    both_have(&nodes, &[("c2", 4), ("c1", 2)]).await;

    // A new connection reads all rows.
    postgres
        .execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'node'")
        .await;
    both_have(&nodes, &[("c1", 3)]).await;

    postgres
        .execute(
            "TRUNCATE rate_limits; INSERT INTO rate_limits (policy, client, tier, until, anchor) VALUES \
             ('api', 'trial', 'premium', now() + '3 s', NULL), ('api', 'paid', 'premium', '9999-12-31', '2024-02-29')",
        )
        .await;
    both_count(&nodes, 2).await;
    // The trial expires without the database, even on a node started from its cache.
    postgres.signal(Signal::KILL);
    nodes[1].process.kill().await;
    nodes[1] = site.serve_ready(&specs[1], &config(&specs[1])).await;
    both_have(&nodes, &[("trial", 1), ("paid", 2), ("c3", 1)]).await;
    for log in nodes.iter().map(|running| running.process.log()) {
        assert!(!log.contains("different policies") && !log.contains("canary: "), "{log}");
    }
}
