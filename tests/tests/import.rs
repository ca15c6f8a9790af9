//! `tidegate import` on real clusters.

use std::{collections::BTreeMap, fs};

use futures_util::future::join_all;
use hyper::Method;
use serde_json::{Value, json};
use tidegate_tests::{
    SOON,
    cluster::{Cluster, ClusterBuilder},
    ensure, eventually,
    node::NodeClient,
    redis_server::RedisServer,
    site::{Site, store_with_long_timeout},
};

use crate::callers::command;

const REGIONS: [&str; 2] = ["eu", "us"];
const LIMITS: [&str; 3] = ["billing", "prepaid", "regional"];
const POLICIES: &str = r#"
[[policy]]
name = "plan"
key = ["customer"]
labels = ["customer"]
limit = [
    { name = "billing", quota = 100, window = "month", anchor = "since" },
    { name = "prepaid", quota = 100, window = "400d", consistency = "strict" },
    { name = "regional", quota = 100, window = "400d", scope = "region" },
]
tier.pro.quota = { billing = "unlimited", prepaid = 1_000, regional = 1_000 }
"#;

async fn erase_acme(node: &NodeClient) {
    for limit in LIMITS {
        run(node, &format!("reset --limit {limit} customer=acme since=2026-03-17"), 0).await;
    }
}

async fn start() -> Cluster {
    start_healthy(ClusterBuilder::new(&REGIONS, POLICIES)).await
}

async fn start_healthy(builder: ClusterBuilder) -> Cluster {
    let cluster = builder.start().await;
    for node in cluster.nodes() {
        eventually(SOON, "the fleet is healthy", async || {
            let output = command(node, "status").await;
            ensure(output.status.success(), || format!("{output:?}"))
        })
        .await;
    }
    cluster
}

/// Runs a command, checks its exit code, and returns all its output.
async fn run(node: &NodeClient, words: &str, code: i32) -> String {
    let output = command(node, words).await;
    assert_eq!(output.status.code(), Some(code), "{words}: {output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).expect("UTF-8 output")
}

async fn import(cluster: &Cluster, options: &str, content: &str, code: i32) -> String {
    let file = cluster.site().home().join("import");
    fs::write(&file, content).expect("a writable directory");
    run(cluster.node("eu-0"), &format!("import {}{options}", file.display()), code).await
}

async fn export(cluster: &Cluster, limit: &str, format: &str) -> String {
    let output =
        command(cluster.node("us-0"), &format!("export --limit {limit} --format {format}")).await;
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("UTF-8 output")
}

/// The exported rows by label, without the IDs and epochs, which depend on the cluster.
async fn rows(cluster: &Cluster, limit: &str) -> BTreeMap<String, Value> {
    let parse = |line: &str| {
        let mut row: Value = line.parse().expect("a JSON row");
        row["id"].take();
        row["fingerprint"].take();
        row["epochs"].take();
        (row["labels"]["customer"].as_str().unwrap_or_default().to_owned(), row)
    };
    export(cluster, limit, "json").await.lines().map(parse).collect()
}

async fn start_with_usage() -> Cluster {
    let cluster = start().await;
    for (node, customer, tier, cost) in
        [("eu-0", "acme", "free", 30), ("us-0", "acme", "free", 5), ("us-0", "=a,b", "pro", 300)]
    {
        let attributes = [("customer", customer), ("tier", tier), ("since", "2026-03-17")];
        assert!(cluster.node(node).check(&attributes, cost).await.allowed);
    }
    eventually(SOON, "the labels are stored", async || {
        let rows = rows(&cluster, "billing").await;
        ensure(rows.keys().eq(["=a,b", "acme"]), || format!("{rows:?}"))
    })
    .await;
    cluster
}

#[tokio::test]
async fn restores_usage_and_labels_in_a_new_cluster() {
    let old = start_with_usage().await;
    let mut exports = Vec::new();
    for (limit, format) in LIMITS.into_iter().zip(["csv", "json", "csv"]) {
        exports.push((limit, export(&old, limit, format).await, rows(&old, limit).await));
    }
    drop(old);

    let new = start().await;
    for summary in ["imported 2 rows, added 335 units", "imported 2 rows, added 0 units"] {
        for (limit, file, expected) in &exports {
            let output = import(&new, "", file, 0).await;
            assert!(output.contains(summary), "{limit}: {output}");
            assert_eq!(&rows(&new, limit).await, expected);
        }
    }
}

#[tokio::test]
async fn refuses_or_skips_the_rows_that_a_spreadsheet_has_altered() {
    let cluster = start().await;
    let before = "Customer;Since;USED\r\n004071;2026-03-17;70\r\n;;\r\nacme;2026-03-17;5\r\n";
    import(&cluster, " --limit billing", &format!("\u{feff}{before}"), 0).await;
    let saved = export(&cluster, "billing", "csv").await.replace("004071,", "4071,");
    erase_acme(cluster.node("eu-0")).await;

    let refusal = import(&cluster, "", &saved, 2).await;
    assert!(refusal.contains("no longer agree with its `id`"), "{refusal}");
    let output = import(&cluster, " --skip-unknown", &saved, 0).await;
    assert!(
        output.contains("skipped line") && output.contains("1 rows, added 5 units"),
        "{output}"
    );

    let rows = rows(&cluster, "billing").await;
    let used: Vec<_> = rows.iter().map(|(name, row)| (&**name, &row["used"])).collect();
    assert_eq!(used, [("004071", &json!(70)), ("acme", &json!(5))]);
}

#[tokio::test]
async fn undoes_a_reset_that_is_still_spreading() {
    let cluster = start_with_usage().await;
    let mut exports = Vec::new();
    for limit in LIMITS {
        exports.push((export(&cluster, limit, "json").await, rows(&cluster, limit).await));
    }

    erase_acme(cluster.node("us-0")).await;
    for (limit, (file, expected)) in LIMITS.into_iter().zip(exports).rev() {
        let output = import(&cluster, "", &file, 0).await;
        assert!(output.contains("added 35 units"), "{limit}: {output}");
        assert_eq!(rows(&cluster, limit).await, expected);
    }
}

#[tokio::test]
async fn keeps_the_usage_since_a_reset() {
    let cluster = start_healthy(ClusterBuilder::new(&REGIONS, POLICIES).redis(1)).await;
    let node = cluster.node("eu-0");
    let caller = [("customer", "acme"), ("since", "2026-03-17")];
    assert!(node.check(&caller, 20).await.allowed);
    let mut files = Vec::new();
    for limit in LIMITS {
        files.push(export(&cluster, limit, "json").await);
    }

    // Refunds alone do not look like a reset.
    let body = json!({ "attributes": BTreeMap::from(caller), "cost": 25, "ttl_ms": 600_000 });
    let reserved = node.request(Method::POST, "/v1/reserve", &[], body.to_string()).await.json();
    let body = json!({ "reservation": reserved["reservation"], "actual": 1 });
    assert_eq!(node.request(Method::POST, "/v1/settle", &[], body.to_string()).await.status, 200);
    for file in &files {
        assert!(import(&cluster, "", file, 0).await.contains("added 0 units"), "{file}");
    }

    erase_acme(node).await;
    node.admits(&caller, SOON).await;
    assert!(node.check(&caller, 24).await.allowed);
    for (limit, file) in LIMITS.into_iter().zip(&files) {
        let file = cluster.site().write("backup.json", file);
        let words = format!("import {}", file.display());
        join_all(cluster.nodes().map(|node| run(node, &words, 0))).await;
        assert!(run(node, &words, 0).await.contains("added 0 units"), "{limit}");
        assert_eq!(rows(&cluster, limit).await["acme"]["used"], 45, "{limit}");
    }
}

#[tokio::test]
async fn keeps_the_usage_since_a_loss_even_after_the_import_of_a_total() {
    let site = Site::new(POLICIES);
    let spec = site.spec("eu", "eu-0");
    let redis = RedisServer::start().await.unwrap();
    let config = site.config_alone(&spec, &store_with_long_timeout(&redis.url()));
    let caller = [("customer", "acme"), ("since", "2026-03-17")];
    let [json, csv] = ["backup.json", "backup.csv"].map(|name| site.home().join(name));

    let served = site.serve_ready(&spec, &config).await;
    assert!(served.node.check(&caller, 50).await.allowed);
    for file in [&json, &csv] {
        run(&served.node, &format!("export --limit billing --out {}", file.display()), 0).await;
    }
    served.stop().await;

    redis.wipe().await;
    let served = site.serve_ready(&spec, &config).await;
    served.node.admits(&caller, SOON).await;
    assert!(served.node.check(&caller, 29).await.allowed);
    for (file, added) in [(&csv, 20), (&json, 30), (&json, 0), (&csv, 0)] {
        let output = run(&served.node, &format!("import {}", file.display()), 0).await;
        assert!(output.contains(&format!("added {added} units")), "{output}");
    }
    assert_eq!(served.node.usages(&caller).await.unwrap()[0]["used"], 80);
    served.stop().await;
}

#[tokio::test]
async fn freed_usage_that_a_sibling_has_cached_counts_once() {
    let policies = "[[policy]]\nname = 'plan'\nkey = ['customer']\nlabels = ['customer']\n\
                    limit = [{ name = 'period', quota = 1_000, window = '400d' }]";
    let cluster = start_healthy(ClusterBuilder::new(&["eu"], policies).redis(2)).await;
    cluster.wait_for_siblings("eu").await;
    let [importer, sibling] = ["eu-0", "eu-1"].map(|name| cluster.node(name));
    let caller = [("customer", "acme")];
    assert!(sibling.check(&caller, 50).await.allowed);
    let file = cluster.site().home().join("backup.csv");
    run(importer, &format!("export --out {}", file.display()), 0).await;

    run(importer, "store free plan --force", 0).await;
    run(importer, &format!("import {}", file.display()), 0).await;
    assert_eq!(importer.used(&caller).await, Ok(50));

    // A check would make the sibling restore anything that the store still lacks.
    assert!(sibling.check(&caller, 1).await.allowed);
    cluster.wait_until_replicated().await;
    assert_eq!(sibling.used(&caller).await, Ok(51));
}

#[tokio::test]
async fn validates_a_csv_and_collects_its_strict_debts() {
    let cluster = start().await;
    let lines: Vec<_> = (0..300).map(|number| format!("c{number},90\n")).collect();
    let valid = format!("customer,used\n{}", lines.concat());

    let output =
        import(&cluster, " --limit prepaid", &format!("{valid}c0,1\n,1\nx,many\n"), 2).await;
    for error in ["line 302: duplicate of line 2", "line 303: it names no", "line 304: `used`"] {
        assert!(output.contains(error), "{output}");
    }
    let ended = "customer,used,window_start\nc0,5,1970-01-01T00:00:00Z\n";
    assert!(import(&cluster, " --limit prepaid", ended, 1).await.contains("window has ended"));
    assert!(rows(&cluster, "prepaid").await.is_empty());

    assert!(import(&cluster, " --limit prepaid", &valid, 0).await.contains("imported 300 rows"));
    assert!(
        rows(&cluster, "prepaid")
            .await
            .values()
            .map(|row| row["used"].as_u64())
            .eq([Some(90); 300])
    );

    let output = import(&cluster, " --limit prepaid", "customer,tier,used\nc0,pro,90", 0).await;
    assert!(output.contains("added 0 units") && output.contains("no final newline"), "{output}");
    assert_eq!(rows(&cluster, "prepaid").await["c0"]["quota"], 1_000);

    cluster.cut_off("us").await;
    // Without the transfer, us would still hold its base share of 50.
    let caller = [("customer", "c299"), ("since", "2026-01-01")];
    assert!(!cluster.node("us-0").check(&caller, 11).await.allowed);

    eventually(SOON, "eu notices the partition", async || {
        ensure(!command(cluster.node("eu-0"), "status").await.status.success(), String::new)
    })
    .await;
    let output = import(&cluster, " --limit prepaid", &valid, 3).await;
    assert!(output.contains("nothing was imported"), "{output}");
}

#[tokio::test]
async fn an_unlimited_row_is_billed_but_uses_no_strict_quota() {
    let cluster = start().await;
    let kept = json!({"labels": {"customer": "kept"}, "used": 100, "quota": "unlimited"});
    let removed = json!({"labels": {"customer": "removed"}, "used": 100});
    import(&cluster, " --limit prepaid", &format!("{kept}\n{removed}\n"), 0).await;

    let rows = rows(&cluster, "prepaid").await;
    for (customer, quota, allowed) in
        [("kept", json!("unlimited"), true), ("removed", json!(100), false)]
    {
        assert_eq!((&rows[customer]["used"], &rows[customer]["quota"]), (&json!(100), &quota));
        let caller = [("customer", customer), ("since", "2026-01-01")];
        assert_eq!(cluster.node("eu-0").check(&caller, 1).await.allowed, allowed, "{customer}");
    }
}

#[tokio::test]
async fn restores_both_periods_of_a_moved_billing_date() {
    let cluster = start().await;
    let file = "customer,since,used\nacme,2026-03-01,7\nacme,2026-03-02,30\n";
    let output = import(&cluster, " --limit billing", file, 0).await;
    assert!(output.contains("imported 2 rows, added 37 units"), "{output}");
}

#[tokio::test]
async fn overlapping_imports_count_once() {
    let cluster = start_healthy(ClusterBuilder::new(&REGIONS, POLICIES).redis(2)).await;

    // Later passes raise the imported usage of earlier ones.
    for used in [30, 60, 90] {
        let lines: Vec<_> =
            (0..40).map(|number| format!("c{number},2026-01-01,{used}\n")).collect();
        let file =
            cluster.site().write("usage.csv", &format!("customer,since,used\n{}", lines.concat()));
        let words = format!("import --limit billing {}", file.display());
        join_all(cluster.nodes().map(|node| run(node, &words, 0))).await;
    }

    let rows = rows(&cluster, "billing").await;
    let used: Vec<_> = rows.values().map(|row| row["used"].as_u64()).collect();
    assert_eq!(used, [Some(90); 40]);
}

#[tokio::test]
async fn does_not_restore_the_estimates_of_open_reservations() {
    let cluster = start_with_usage().await;
    let node = cluster.node("eu-0");
    let body = json!({ "attributes": { "customer": "acme", "since": "2026-03-17" }, "cost": 9, "ttl_ms": 600_000 });
    let reserved = node.request(Method::POST, "/v1/reserve", &[], body.to_string()).await.json();
    assert_eq!(reserved["allowed"], true, "{reserved}");
    let files =
        [export(&cluster, "billing", "json").await, export(&cluster, "regional", "csv").await];

    erase_acme(node).await;
    for file in files {
        let output = import(&cluster, "", &file, 0).await;
        assert!(output.contains("added 35 units"), "{output}");
    }
}

#[tokio::test]
async fn restores_a_lost_store_only_under_the_same_secret() {
    let site = Site::new(&POLICIES.replace("key = [\"customer\"]", "key = [\"api_key\"]"));
    let spec = site.spec("eu", "eu-0");
    let redis = RedisServer::start().await.unwrap();
    let store = store_with_long_timeout(&redis.url());
    site.write("other-secret", &"f".repeat(64));
    let configured = site.config_alone(&spec, &store);
    let rekeyed = configured.replace("\"secret\"", "\"other-secret\"");
    let caller = [("api_key", "k"), ("customer", "acme"), ("since", "2026-03-17")];
    let backup = site.home().join("backup.csv");
    let restore = format!("import {}", backup.display());

    let served = site.serve_ready(&spec, &configured).await;
    assert!(served.node.check(&caller, 70).await.allowed);
    run(&served.node, &format!("export --limit billing --out {}", backup.display()), 0).await;
    served.stop().await;

    let start_over = async || {
        redis.wipe().await;
        fs::remove_file(site.home().join("eu-eu-0.state/store.billed")).unwrap();
    };
    start_over().await;
    let served = site.serve_ready(&spec, &rekeyed).await;
    assert!(run(&served.node, &restore, 2).await.contains("hashed with another secret"));
    served.stop().await;

    start_over().await;
    let served = site.serve_ready(&spec, &configured).await;
    assert_eq!(run(&served.node, &restore, 0).await.trim(), "imported 1 rows, added 70 units");
    assert_eq!(served.node.usages(&caller).await.unwrap()[0]["used"], 70);
    served.stop().await;
}

#[tokio::test]
async fn overrides_with_known_values_move_to_a_new_hash_key() {
    let site = Site::new(POLICIES);
    let spec = site.spec("eu", "eu-0");
    site.write("other-secret", &"f".repeat(64));
    let redis = RedisServer::start().await.unwrap();
    let store = store_with_long_timeout(&redis.url());
    let served = site.serve_ready(&spec, &site.config_alone(&spec, &store)).await;
    for value in ["api_key=leaked", "customer=unpaid", "ip=192.0.2.0/24"] {
        run(&served.node, &format!("override set {value} --block"), 0).await;
    }
    site.write("overrides.json", &run(&served.node, "override list --json", 0).await);
    served.stop().await;

    fs::remove_file(site.home().join("eu-eu-0.state/store.billed")).unwrap();
    let moved = site.config_alone(&spec, &format!("{store}\nnamespace = 'new'"));
    let rekeyed = moved.replace("\"secret\"", "\"other-secret\"");
    let served = site.serve_ready(&spec, &rekeyed).await;
    let restore = format!("override restore {}", site.home().join("overrides.json").display());
    let output = run(&served.node, &restore, 2).await;
    assert!(output.contains("another secret") && output.contains("2 restored"), "{output}");
    for (customer, ip, allowed) in
        [("unpaid", "::1", false), ("acme", "192.0.2.7", false), ("acme", "::1", true)]
    {
        let caller = [("customer", customer), ("ip", ip), ("since", "2026-03-17")];
        assert_eq!(served.node.check(&caller, 1).await.allowed, allowed, "{caller:?}");
    }
    served.stop().await;
}
