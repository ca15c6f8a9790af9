//! The customer directory, from a file and from PostgreSQL, behind the APIs and real gateways.

use std::{fs, net::Ipv4Addr};

use hyper::Method;
use rustix::process::Signal;
use serde_json::{Value, json};
use tidegate_tests::{
    SOON,
    child::hang_up,
    cluster::ClusterBuilder,
    ensure, eventually,
    gateway::{Gateway, GatewaySetup, files_of},
    node::NodeClient,
    policy_servers::PostgresServer,
    site::Site,
};

use crate::callers::command;

const POLICIES: &str = r#"
[[policy]]
name = "plan"
match = { customer = "**" }
key = ["customer"]
labels = ["customer", "tier"]
limit = [{ name = "quota", quota = 2, window = "400d" }]
tier.free.on_store_failure = "closed"
tier.pro.quota.quota = 100
"#;

/// The manual of 0.6 told users to add this.
const GUARD: &str = r#"
[[policy]]
name = "unknown-key"
match = { api_key = "**", customer = { not = "**" } }
key = []
limit = [{ name = "denied", quota = 1, window = "1s", scope = "region" }]
override = [{ match.api_key = "**", quota.denied = 0 }]
"#;

const ROWS: &str = "api_key,customer,tier,quota.quota
secret-1,acme,free,
secret-2,acme,free,
secret-3,globex,pro,
secret-4,initech,pro,5000
";
const FROM_FILE: &str = "\n[customers]\nsource = 'file:customers.csv'\n";

const fn key(key: &str) -> [(&str, &str); 1] {
    [("api_key", key)]
}

async fn wait_for_quota(node: &NodeClient, api_key: &str, quota: u64) {
    eventually(SOON, &format!("{api_key} has a quota of {quota}"), async || {
        let usage = node.usage(&key(api_key)).await?;
        ensure(usage["quota"] == quota, || usage.to_string())
    })
    .await;
}

async fn wait_for_denial(node: &NodeClient, api_key: &str) {
    eventually(SOON, &format!("{api_key} is unknown"), async || {
        let usage = node
            .request(Method::GET, &format!("/v1/usage?api_key={api_key}"), &[], "")
            .await
            .json();
        ensure(usage["reason"] == "unknown_key", || usage.to_string())
    })
    .await;
}

async fn quotas_by_usage(node: &NodeClient) -> Value {
    let export = command(node, "export --policy plan --limit quota").await.stdout;
    let rows = serde_json::Deserializer::from_slice(&export).into_iter::<Value>();
    rows.flatten().map(|row| (row["used"].to_string(), row["quota"].clone())).collect()
}

async fn wait_for_problem(node: &NodeClient, kind: &str, text: &str) {
    eventually(SOON, text, async || {
        let (_, ready) = node.readyz().await?;
        assert!(!ready.to_string().contains("secret-"), "{ready}");
        let mut problems = ready["problems"].as_array().into_iter().flatten();
        let is_listed = problems.any(|it| it["kind"] == kind && it.to_string().contains(text));
        ensure(is_listed, || ready.to_string())
    })
    .await;
}

/// Waits until the export has these customers and their usage.
async fn wait_for_bill(node: &NodeClient, expected: Value) {
    eventually(SOON, "the export has the bill", async || {
        let output = command(node, "export --policy plan").await;
        let rows = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>();
        let name = |row: &Value| row["labels"]["customer"].as_str().unwrap_or_default().to_owned();
        let bill: Value = rows.flatten().map(|row| (name(&row), row["used"].clone())).collect();
        ensure(bill == expected, || format!("{bill} {}", String::from_utf8_lossy(&output.stderr)))
    })
    .await;
}

async fn post(node: &NodeClient, path: &str, headers: &[(&str, &str)], body: Value) -> Value {
    node.request(Method::POST, path, headers, body.to_string()).await.json()
}

#[tokio::test]
async fn every_api_charges_the_customer_of_a_key_in_all_regions() {
    let mut cluster = ClusterBuilder::new(&["eu", "us"], POLICIES).redis(1).prepare().await;
    cluster.site().write("customers.csv", ROWS);
    cluster.site().write("token", "the-token-of-services");
    cluster.configure(|_, config| {
        config.replace("[listen]\n", "[listen]\ntoken_file = 'token'\n") + FROM_FILE
    });
    cluster.start_all().await;
    let [eu, us] = ["eu-0", "us-0"].map(|name| cluster.node(name));

    let claim = [("api_key", "secret-1"), ("tier", "pro"), ("quota.quota", "5000")];
    assert_eq!(eu.spend(&claim, 1).await + eu.spend(&key("secret-2"), 3).await, 2);
    let unknown = eu.check_raw(&key("revoked"), 1).await;
    assert_eq!(
        (unknown.status, &unknown.json()["reason"], &unknown.json()["policy"]),
        (429, &json!("unknown_key"), &Value::Null)
    );
    assert!(eu.check(&[("customer", "hooli"), ("tier", "pro")], 50).await.allowed);
    assert!(eu.check(&key("secret-4"), 4_000).await.allowed);

    let check = json!({ "attributes": { "api_key": "secret-3" }, "cost": 1 });
    assert_eq!(us.batch(&json!([check, check])).await.status, 200);
    let service = [("authorization", "Bearer the-token-of-services")];
    assert_eq!(post(us, "/v1/report", &service, check.clone()).await["allowed"], true);
    let hold = json!({ "attributes": check["attributes"], "cost": 5, "ttl_ms": 60_000 });
    let held = post(us, "/v1/reserve", &[], hold).await;
    post(us, "/v1/settle", &[], json!({ "reservation": held["reservation"], "actual": 4 })).await;
    let usage = us.request(Method::GET, "/v1/usage?api_key=secret-4", &[], "").await.json();
    assert_eq!(
        usage["directory"],
        json!({ "customer": "initech", "tier": "pro", "quota.quota": "5000" })
    );

    // A retry is the same check, although the customer has changed its plan in between.
    let once = [("idempotency-key", "order-1")];
    assert_eq!(post(us, "/v1/check", &once, check.clone()).await["allowed"], true);
    cluster.site().write("customers.csv", &ROWS.replace("globex,pro,", "globex,free,77"));
    wait_for_quota(us, "secret-3", 77).await;
    assert_eq!(post(us, "/v1/check", &once, check).await["allowed"], true);
    wait_for_bill(us, json!({ "acme": 2, "globex": 8, "hooli": 50, "initech": 4_000 })).await;

    let block = command(eu, "override set customer=initech --block --for 1h").await;
    assert!(block.status.success(), "{block:?}");
    assert_eq!(eu.check(&key("secret-4"), 1).await.reason.as_deref(), Some("blocked"));
    cluster.stop().await;
}

#[tokio::test]
async fn a_refund_counts_once_across_policies_and_a_name_stays_ambiguous() {
    let plan = |tier| {
        format!(
            "[[policy]]\nname = '{tier}'\nmatch.tier = '{tier}'\nkey = ['customer']\nlabels = ['customer']\n\
             limit = [{{ name = 'quota', quota = 500, window = '400d' }}]\n"
        )
    };
    let login = plan("user")
        .replace("match.tier = 'user'", "match.user = '**'")
        .replace("customer", "user");
    let mut cluster = ClusterBuilder::new(&["eu"], &(plan("free") + &plan("pro") + &login))
        .redis(1)
        .prepare()
        .await;
    cluster.site().write("customers.csv", ROWS);
    cluster.site().write("token", "the-token-of-services");
    cluster.configure(|_, config| {
        config.replace("[listen]\n", "[listen]\ntoken_file = 'token'\n") + FROM_FILE
    });
    cluster.start_all().await;
    let node = cluster.node("eu-0");

    let window = &node.check_raw(&key("secret-1"), 100).await.json()["limits"][0]["window_id"];
    let refund =
        json!({ "attributes": { "api_key": "secret-1" }, "cost": 30, "window_id": window });
    let headers = [("authorization", "Bearer the-token-of-services"), ("idempotency-key", "r")];
    assert_eq!(post(node, "/v1/refund", &headers, refund.clone()).await["settled"], true);
    cluster.site().write("customers.csv", &ROWS.replace("acme,free,", "acme,pro,600"));
    wait_for_quota(node, "secret-1", 600).await;
    assert!(node.check(&key("secret-1"), 100).await.allowed);
    assert_eq!(post(node, "/v1/refund", &headers, refund).await["settled"], true);
    assert_eq!(node.usage(&key("secret-1")).await.unwrap()["used"], 100);

    assert!(node.check(&[("user", "acme")], 1).await.allowed);
    eventually(SOON, "the name is ambiguous", async || {
        let output = format!("{:?}", command(node, "credit acme --amount 1").await);
        ensure(output.contains("several callers have this name"), || output)
    })
    .await;
    cluster.stop().await;
}

#[tokio::test]
async fn an_imported_customer_has_its_contract_and_its_tier_before_its_first_request() {
    let policies = POLICIES
        .replace(r#""400d" }]"#, r#""400d" }, { name = "rate", quota = 6, window = "1m" }]"#)
        .replace("tier.pro.quota.quota = 100", "tier.pro.quota = { quota = 100, rate = 60 }");
    let mut cluster = ClusterBuilder::new(&["eu"], &policies).redis(1).prepare().await;
    cluster.site().write("customers.csv", ROWS);
    cluster.configure(|_, config| format!("{config}{FROM_FILE}"));
    cluster.start_all().await;
    let node = cluster.node("eu-0");
    let import = async |contract: &str| {
        let rows =
            format!("customer,tier,quota.quota,used\nglobex,pro,,7\ninitech,pro,{contract},900\n");
        let file = cluster.site().write("usage.csv", &rows);
        command(node, &format!("import --policy plan --limit quota {}", file.display())).await
    };

    let refused = format!("{:?}", import("5k").await);
    assert!(refused.contains("line 3") && refused.contains("whole number"), "{refused}");
    let imported = import("5000").await;
    assert!(imported.status.success(), "{imported:?}");

    assert_eq!(quotas_by_usage(node).await, json!({ "7": 100, "900": 5_000 }));
    let usage = String::from_utf8(command(node, "usage initech").await.stdout).unwrap();
    assert!(usage.contains("quota: 900 of 5000 ") && usage.contains("rate: 0 of 60 "), "{usage}");
    cluster.stop().await;
}

#[tokio::test]
async fn a_restored_export_keeps_contracts_with_or_without_the_directory() {
    let start = async |directory: &'static str| {
        let mut cluster = ClusterBuilder::new(&["eu"], POLICIES).redis(1).prepare().await;
        cluster.site().write("customers.csv", ROWS);
        cluster.configure(|_, config| format!("{config}{directory}"));
        cluster.start_all().await;
        cluster
    };
    let old = start(FROM_FILE).await;
    for (api_key, cost) in [("secret-3", 7), ("secret-4", 900)] {
        assert!(old.node("eu-0").check(&key(api_key), cost).await.allowed);
    }
    let quotas = json!({ "7": 100, "900": 5_000 });
    eventually(SOON, "the labels are stored", async || {
        let found = quotas_by_usage(old.node("eu-0")).await;
        ensure(found == quotas, || found.to_string())
    })
    .await;

    for (name, directory) in [("usage.json", FROM_FILE), ("usage.csv", "")] {
        let new = start(directory).await;
        let file = old.site().write(name, "");
        let export = format!("export --policy plan --limit quota --out {}", file.display());
        assert!(command(old.node("eu-0"), &export).await.status.success());
        let imported = command(new.node("eu-0"), &format!("import {}", file.display())).await;

        assert!(imported.status.success(), "{imported:?}");
        assert_eq!(quotas_by_usage(new.node("eu-0")).await, quotas, "{name}");
        new.stop().await;
    }
    old.stop().await;
}

#[tokio::test]
async fn a_tier_decides_who_passes_during_an_outage() {
    let mut cluster =
        ClusterBuilder::new(&["eu"], &format!("{POLICIES}{GUARD}")).redis(1).prepare().await;
    cluster.site().write("customers.csv", ROWS);
    cluster.configure(|_, config| format!("{config}{FROM_FILE}"));
    cluster.start_all().await;
    cluster.redis_mut("eu").shut_down().await;

    let node = cluster.node("eu-0");
    let free = node.check(&key("secret-1"), 1).await;
    assert_eq!(free.reason.as_deref(), Some("store_unavailable"), "{free:?}");
    let paying = node.check(&key("secret-3"), 1).await;
    assert!(paying.allowed && paying.degraded, "{paying:?}");
    assert!(!node.check(&key("revoked"), 1).await.allowed);

    cluster.redis_mut("eu").restart().await.unwrap();
    cluster.stop().await;
}

#[tokio::test]
async fn a_bad_file_and_an_unknown_tier_are_problems() {
    let site = Site::new(POLICIES);
    let spec = site.spec("eu", "eu-0");
    let served = site.serve(&spec, &(site.config_alone(&spec, "kind = 'memory'") + FROM_FILE));
    let node = &served.node;
    wait_for_problem(node, "customer_directory", "accepts no checks").await;
    assert_eq!(node.readyz().await.unwrap().0, 503);

    site.write("customers.csv", &ROWS.replace("globex,pro", "globex,Pro"));
    node.ready(SOON).await;
    wait_for_problem(node, "ineffective_policy", "has tiers that policy").await;
    for (rows, cause) in [
        (ROWS.replace("5000", "many"), "`quota.quota` must be"),
        (ROWS.replace("secret-2", "secret-4"), "repeats a key"),
        (ROWS.lines().next().unwrap().into(), "has no rows"),
    ] {
        site.write("customers.csv", &rows);
        wait_for_problem(node, "customer_directory", cause).await;
        wait_for_quota(node, "secret-4", 5_000).await;
    }
    assert!(!served.process.log().contains("secret-"));
    served.stop().await;
}

#[tokio::test]
async fn a_key_that_is_revoked_just_before_a_stop_stays_revoked_without_the_source() {
    let site = Site::new(POLICIES);
    site.write("customers.csv", ROWS);
    let spec = site.spec("eu", "eu-0");
    let alone = site.config_alone(&spec, "kind = 'memory'");
    let config = alone.replace("state_dir = false", "state_dir = 'state'") + FROM_FILE;
    let served = site.serve_ready(&spec, &config).await;

    // The node pauses for seconds after the copy that it writes at its start.
    let others: Vec<_> = ROWS.lines().filter(|row| !row.contains("secret-1")).collect();
    site.write("customers.csv", &others.join("\n"));
    hang_up(served.process.pid());
    wait_for_denial(&served.node, "secret-1").await;
    served.stop().await;

    fs::remove_file(site.home().join("customers.csv")).unwrap();
    let served = site.serve_ready(&spec, &config).await;
    assert!(!served.node.check(&key("secret-1"), 1).await.allowed);
    assert!(served.node.check(&key("secret-3"), 1).await.allowed);
    served.stop().await;
}

#[tokio::test]
async fn on_postgres_changes_arrive_and_a_node_starts_from_its_copy() {
    let site = Site::new(POLICIES);
    let mut database = PostgresServer::start(site.port()).await;
    database
        .execute(
            "CREATE TABLE keys (key text, owner int, plan text, contract numeric(12, 2), at timestamptz DEFAULT now());
             INSERT INTO keys VALUES ('secret-1', 1, 'free', NULL), ('secret-2', 2, 'pro', 5000);
             CREATE VIEW customers AS SELECT sha256(key::bytea) AS digest, owner, plan, contract, at FROM keys;
             GRANT SELECT ON customers TO node",
        )
        .await;
    let query = r#"SELECT digest AS api_key, owner AS customer, plan AS tier, contract AS "quota.quota" FROM customers"#;
    let spec = site.spec("eu", "eu-0");
    let config = format!(
        "customers = {{ {}, hash = 'sha256', query = '{query}', changes = '{query} WHERE at > $1' }}\n{}",
        database.settings().replace("table=rate_limits&", ""),
        site.config_alone(&spec, "kind = 'memory'")
            .replace("state_dir = false", "state_dir = 'state'"),
    );
    let served = site.serve_ready(&spec, &config).await;
    let node = &served.node;
    assert!(node.check(&key("secret-2"), 4_000).await.allowed);

    // This transaction commits after a later one has been read.
    database
        .execute(
            "BEGIN; INSERT INTO keys VALUES ('secret-3', 3, 'pro'); PREPARE TRANSACTION 'late'",
        )
        .await;
    database.execute("UPDATE keys SET plan = 'pro', at = now() WHERE owner = 1").await;
    wait_for_quota(node, "secret-1", 100).await;
    database.execute("COMMIT PREPARED 'late'").await;
    wait_for_quota(node, "secret-3", 100).await;

    database.execute("DELETE FROM keys WHERE owner = 1").await;
    hang_up(served.process.pid());
    wait_for_denial(node, "secret-1").await;

    // The query for changes cannot see this row.
    database.execute("INSERT INTO keys VALUES ('missed', 9, 'pro', NULL, '2020-01-01')").await;
    hang_up(served.process.pid());
    wait_for_problem(node, "customer_directory", "has missed added or changed rows").await;
    database.signal(Signal::KILL);
    wait_for_problem(node, "customer_directory", "last good rows").await;
    assert!(node.check(&key("secret-2"), 1).await.allowed);
    served.stop().await;

    let copy = fs::read(site.home().join("state/customers.copy")).unwrap();
    assert!(!String::from_utf8_lossy(&copy).contains("secret-"));
    let served = site.serve_ready(&spec, &config).await;
    wait_for_denial(&served.node, "secret-1").await;
    for (api_key, quota) in [("secret-2", 5_000), ("secret-3", 100)] {
        wait_for_quota(&served.node, api_key, quota).await;
    }
    database.restart().await;
    database.execute("INSERT INTO keys VALUES ('secret-4', 4, 'pro')").await;
    wait_for_quota(&served.node, "secret-4", 100).await;
    served.stop().await;
}

#[tokio::test]
async fn postgres_takes_any_name_from_its_ca_and_a_password_file_and_has_plain_values() {
    let policies = format!(
        "{POLICIES}override = [{{ match.suspended = 'true', match.level = '5', quota.quota = 7 }}]"
    );
    let site = Site::new(&policies);
    let database = PostgresServer::start(site.port()).await;
    database.execute("ALTER USER node PASSWORD 'second'").await;
    site.write("password", "first\n");

    let settings = database.settings();
    let (url, ca) = settings.split_once(", ca = ").unwrap();
    let port = url.rsplit_once(':').unwrap().1.split('/').next().unwrap();
    let query = "SELECT 'secret-1' AS api_key, 'acme' AS customer, 'pro' AS tier, true AS suspended, 5.000 AS level;";
    let spec = site.spec("eu", "eu-0");
    let config = |mode: &str, more: &str| {
        let source = format!(
            "postgres://node@other.test:{port}/postgres?hostaddr=127.0.0.1&sslmode={mode}&sslrootcert={}",
            ca.trim_matches('"')
        );
        let node = site.config_alone(&spec, "kind = 'memory'");
        format!(
            "{node}\n[customers]\nsource = '{source}'\npassword_file = 'password'\nquery = \"{query}\"\n{more}"
        )
    };

    let served = site.serve(&spec, &config("verify-ca", ""));
    wait_for_problem(&served.node, "customer_directory", "password authentication failed").await;
    site.write("password", "second\n");
    served.node.ready(SOON).await;
    wait_for_quota(&served.node, "secret-1", 7).await;
    served.stop().await;

    for more in ["", "tls_name = 'wrong.test'"] {
        let served = site.serve(&spec, &config("require", more));
        wait_for_problem(&served.node, "customer_directory", "not valid for name").await;
        served.stop().await;
    }
    site.serve_ready(&spec, &config("require", "tls_name = 'localhost'")).await.stop().await;
}

#[tokio::test]
async fn one_command_accepts_a_large_removal_on_every_node() {
    let rows = |count| {
        (0..count).fold(ROWS.to_owned(), |rows, n| rows + &format!("secret-k{n},c{n},pro,\n"))
    };
    let mut cluster = ClusterBuilder::new(&["eu", "us"], POLICIES).redis(2).prepare().await;
    cluster.site().write("customers.csv", &rows(40));
    cluster.configure(|_, config| format!("{config}{FROM_FILE}"));
    cluster.start_all().await;

    cluster.site().write("customers.csv", &rows(5));
    for node in cluster.nodes() {
        wait_for_problem(node, "customer_directory", "35 in total").await;
    }
    cluster.site().write("customers.csv", &rows(4).replace("secret-1", "secret-9"));
    for node in cluster.nodes() {
        wait_for_denial(node, "secret-1").await;
        assert!(node.check(&key("secret-k30"), 1).await.allowed);
    }

    let accepted = command(cluster.node("us-1"), "customers accept").await;
    assert!(
        String::from_utf8_lossy(&accepted.stdout).contains("rows: 35, nodes: 4"),
        "{accepted:?}"
    );
    for node in cluster.nodes() {
        wait_for_denial(node, "secret-k30").await;
    }
    cluster.stop().await;
}

#[tokio::test]
async fn an_ignored_column_is_read_when_a_policy_or_an_override_uses_it() {
    let rows = "api_key,customer,tier,org,team\nsecret-1,acme,pro,north,red\n";
    let mut cluster = ClusterBuilder::new(&["eu"], POLICIES).redis(1).prepare().await;
    cluster.site().write("customers.csv", rows);
    cluster.configure(|_, config| format!("{config}{FROM_FILE}"));
    cluster.start_all().await;
    let node = cluster.node("eu-0");
    let usage = node.request(Method::GET, "/v1/usage?api_key=secret-1", &[], "").await.json();
    assert_eq!(usage["directory"], json!({ "customer": "acme", "tier": "pro" }));

    // This policy would reject any check that came before its column.
    let by_org = "[[policy]]\nname = 'org'\nkey = ['org']\nlabels = ['org']\nlimit = [{ name = 'all', quota = 9, window = '1d' }]";
    cluster.write_policies(&format!("{POLICIES}{by_org}"));
    eventually(SOON, "the policy applies", async || {
        let policies = node.usages_by_policy(&key("secret-1")).await.unwrap();
        ensure(policies.len() == 2, String::new)
    })
    .await;

    assert!(command(node, "override set team=red --block").await.status.success());
    eventually(SOON, "the team is blocked", async || {
        ensure(!node.check(&key("secret-1"), 0).await.allowed, String::new)
    })
    .await;
    cluster.stop().await;
}

#[tokio::test]
async fn support_cannot_adjust_a_customer_or_billing_day_that_nobody_knows() {
    let policies = POLICIES.replace(r#""400d""#, r#""month", anchor = "since""#);
    let mut cluster = ClusterBuilder::new(&["eu"], &policies).redis(1).prepare().await;
    cluster.site().write(
        "customers.csv",
        "api_key,customer,tier,since\nsecret-1,acme,pro,2026-03-17\n,quiet,pro,2026-03-17\n",
    );
    cluster.site().write("token", "the-token-of-services");
    cluster.configure(|_, config| {
        config.replace("[listen]\n", "[listen]\ntoken_file = 'token'\n") + FROM_FILE
    });
    cluster.start_all().await;
    let node = cluster.node("eu-0");
    let window_of = async |customer, since| {
        let check = node.check_raw(&[("customer", customer), ("since", since)], 1).await;
        check.json()["limits"][0]["window_id"].clone()
    };
    let (of_17th, of_5th) =
        (window_of("acme", "").await, window_of("unlisted", "2026-03-05").await);

    let service = [("authorization", "Bearer the-token-of-services")];
    for (customer, window, status) in [
        ("acme", &of_17th, 200),
        ("acme", &of_17th, 200),
        ("acme", &of_5th, 404),
        ("acmee", &of_5th, 404),
        ("unlisted", &of_5th, 200),
        ("unlisted", &of_5th, 200),
    ] {
        let body = json!({ "attributes": { "customer": customer, "since": "2026-03-05" }, "cost": 1, "window_id": window });
        let response = node.request(Method::POST, "/v1/refund", &service, body.to_string()).await;
        assert_eq!(response.status, status, "{body} {}", response.text());
    }

    assert!(node.check(&[("customer", "unlisted"), ("since", "2026-03-05")], 1).await.allowed);
    for (customer, since, is_known) in [
        ("quiet", "2026-04-17", true),
        ("unlisted", "2026-03-05", true),
        ("acmee", "2026-03-17", false),
        ("acme", "2026-03-01", false),
    ] {
        let credit =
            command(node, &format!("credit --amount 5 customer={customer} since={since}")).await;
        let file = cluster.site().write(
            "usage.csv",
            &format!("Customer,Since,Used,Notes\n{customer},{since},2.00,checked\n"),
        );
        let import = command(node, &format!("import {}", file.display())).await;
        for output in [credit, import] {
            let is_refused = String::from_utf8_lossy(&output.stderr).contains("--force");
            assert_eq!(
                (output.status.success(), is_refused),
                (is_known, !is_known),
                "{customer}: {output:?}"
            );
        }
    }
    assert!(
        command(node, "credit --amount 5 customer=new since=2026-03-01 --force")
            .await
            .status
            .success()
    );

    // The directory has the date, and an empty file is never an import.
    for (text, options, is_done) in [
        ("customer,used\nquiet,9\n", "", true),
        ("customer,since,used\nold,2026-01-01,9\n", " --force", true),
        ("customer,used\n", " --force", false),
        ("", "", false),
    ] {
        let file = cluster.site().write("usage.csv", text);
        let import = command(node, &format!("import {}{options}", file.display())).await;
        assert_eq!(import.status.success(), is_done, "{import:?}");
    }
    assert_eq!(node.used(&[("customer", "quiet")]).await, Ok(9));
    cluster.stop().await;
}

#[tokio::test]
async fn a_key_has_one_quota_and_one_block_in_any_header_without_a_directory() {
    let site = Site::new(
        "[[policy]]\nname = 'api'\nkey = ['api_key']\nlabels = ['api_key']\nlimit = [{ name = 'l', quota = 3, window = '400d' }]",
    );
    let spec = site.spec("eu", "eu-0");
    let alone = site.config_alone(&spec, "kind = 'memory'");
    let served = site
        .serve_ready(
            &spec,
            &format!("{alone}\n[identity]\nheaders.api_key = ['Authorization', 'X-API-Key']\n"),
        )
        .await;
    let node = &served.node;
    let status = async |headers: &[(&str, &str)]| {
        node.request(Method::GET, "/v1/authorize/orders", headers, "").await.status
    };

    let forms = [
        ("authorization", "Bearer k"),
        ("x-api-key", "k"),
        ("authorization", "token  k"),
        ("authorization", "k"),
    ];
    for (form, expected) in forms.into_iter().zip([200, 200, 200, 429]) {
        assert_eq!(status(&[form]).await, expected, "{form:?}");
    }
    assert_eq!(status(&[("authorization", "Bearer j"), ("x-api-key", "j")]).await, 200);
    assert_eq!(status(&[("authorization", "Bearer j"), ("x-api-key", "i")]).await, 400);

    assert_eq!(node.used(&key("k")).await, Ok(3));
    for words in ["usage api_key=k", "usage k"] {
        eventually(SOON, words, async || {
            let usage = command(node, words).await;
            ensure(String::from_utf8_lossy(&usage.stdout).contains("3 of 3"), || {
                format!("{usage:?}")
            })
        })
        .await;
    }
    assert!(command(node, "override set api_key=j --block").await.status.success());
    assert_eq!(status(&[("authorization", "bearer j")]).await, 429);
    served.stop().await;
}

async fn a_gateway_bills_customers(gateway: Gateway, page: &str, changes: &[(&str, &str)]) {
    let mut files = files_of(page);
    files.get_mut("policies.toml").expect("every page has it").push_str(POLICIES);
    files.insert("customers.csv".into(), ROWS.into());
    let node = files.get_mut("node.toml").expect("every page has it");
    *node = node.replace("[identity]\n", &format!("{FROM_FILE}[identity]\n"));
    node.push_str("headers.api_key = ['X-API-Key', 'Authorization']\n");
    node.push_str("headers.tier = 'X-Tier'\nheaders.customer = 'X-Customer'\n");
    let setup = GatewaySetup::start_from(gateway, files, changes).await;

    let status = async |api_key: &str| {
        let lines = [&*format!("X-API-Key: {api_key}"), "X-Tier: pro", "X-Customer: globex"];
        setup.request(Ipv4Addr::LOCALHOST, "GET /orders", &lines, "").await.status
    };
    eventually(SOON, "an unknown key is denied", async || {
        ensure(status("revoked").await == 401, String::new)
    })
    .await;
    let mut statuses = Vec::new();
    for api_key in ["secret-1", "secret-2", "secret-1", "secret-3"] {
        statuses.push(status(api_key).await);
    }
    // Envoy's descriptors have only the entries that its configuration names.
    let header = if gateway == Gateway::EnvoyGrpc { "X-API-Key" } else { "Authorization" };
    let bearer = [&*format!("{header}: Bearer secret-3")];
    statuses.push(setup.request(Ipv4Addr::LOCALHOST, "GET /orders", &bearer, "").await.status);
    assert_eq!(statuses, [200, 200, 429, 200, 200]);
    wait_for_bill(&setup.node().node, json!({ "acme": 2, "globex": 2 })).await;
}

#[tokio::test]
async fn on_nginx_a_client_cannot_claim_a_plan() {
    let pass = "proxy_set_header X-Tier $http_x_tier; proxy_set_header X-Customer $http_x_customer; proxy_method HEAD;";
    a_gateway_bills_customers(Gateway::Nginx, "nginx", &[("proxy_method HEAD;", pass)]).await;
}

#[tokio::test]
async fn on_other_gateways_an_unknown_key_is_unauthorized() {
    for (gateway, page) in [(Gateway::Caddy, "caddy"), (Gateway::HaProxy, "haproxy")] {
        a_gateway_bills_customers(gateway, page, &[]).await;
    }
}

#[tokio::test]
async fn on_envoy_a_client_cannot_claim_a_plan() {
    a_gateway_bills_customers(Gateway::Envoy, "envoy", &[]).await;

    let entries = [("x-api-key", "api_key"), ("x-tier", "tier"), ("x-customer", "customer")].map(|(header, name)| {
        format!("- request_headers: {{ header_name: {header}, descriptor_key: {name}, skip_if_absent: true }}\n{:16}", "")
    });
    let actions = entries.concat() + "- remote_address: {}";
    a_gateway_bills_customers(
        Gateway::EnvoyGrpc,
        "envoy-grpc",
        &[("- remote_address: {}", &actions)],
    )
    .await;
}
