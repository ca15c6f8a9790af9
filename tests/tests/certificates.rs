//! Certificates are rotated while nodes run: files change, and no node restarts.

use std::{fs, path::Path, time::Duration};

use tidegate_core::ids::NodeId;
use tidegate_system::certs;
use tidegate_tests::{
    SOON, cluster, ensure, eventually,
    node::NodeClient,
    site::{Site, TestNodeSpec},
};

const POLICIES: &str = r#"
[[policy]]
name = "all"
key = ["api_key"]
[[policy.limit]]
name = "quota"
quota = 1000
window = "400d"
scope = "global"
"#;
const KEY: [(&str, &str); 1] = [("api_key", "k")];

/// Waits until a node has counted this number of reloads with this result.
async fn reloads(node: &NodeClient, result: &str, at_least: f64) {
    let series = format!(r#"tidegate_certificate_reload_total{{result="{result}"}}"#);
    eventually(SOON, &format!("{} counts {series} {at_least}", node.name), async || {
        let count = node.metric(&series).await?;
        ensure(count >= at_least, || format!("{count}"))
    })
    .await;
}

/// Waits until `/readyz` and the metric both reflect whether the last reload was accepted. The node stays ready either
/// way.
async fn reports_reload(node: &NodeClient, accepted: bool) {
    eventually(
        SOON,
        &format!("{} reports its last reload as accepted: {accepted}", node.name),
        async || {
            let (status, ready) = node.readyz().await?;
            let gauge = node.metric("tidegate_certificate_reload_ok").await?;
            let has_reason =
                ready["reasons"].to_string().contains("certificates were not reloaded");
            let reports = status == 200 && has_reason != accepted && (gauge == 1.0) == accepted;
            ensure(reports, || format!("{status} {ready} {gauge}"))
        },
    )
    .await;
}

/// Replaces a certificate, as `tidegate certs node` does.
fn renew(ca: &Path, spec: &TestNodeSpec) {
    let id = NodeId::new(&spec.region, &spec.node).expect("names");
    certs::make_node(ca, &id, &spec.certificate, None).expect("made");
}

/// Waits until the node has rejected a peer's certificate `times` times and is disconnected from `region`.
async fn wait_for_rejections(node: &NodeClient, region: &str, times: f64) {
    let what = format!("{} refuses {region} for its certificate", node.name);
    eventually(SOON, &what, async || {
        let series = r#"tidegate_peer_rejected_total{reason="foreign_certificate"}"#;
        let rejected = node.metric(series).await?;
        let state = node.state_of(region).await?;
        ensure(rejected >= times && state != "connected", || format!("{rejected} times, {state}"))
    })
    .await;
}

#[tokio::test]
async fn expired_certificate_isolates_node_until_renewed() {
    let site = Site::new(POLICIES);
    let eu_spec = site.spec("eu", "eu-0");
    let us_spec = site.spec("us", "us-0");
    let ca = site.home().join("ca");
    let eu = site.serve_ready(&eu_spec, &site.config(&eu_spec, &[&us_spec])).await;
    us_spec.make_short_certificate(&ca, Duration::from_secs(8));
    let us = site.serve(&us_spec, &site.config(&us_spec, &[&eu_spec]));
    let nodes = [&eu.node, &us.node];
    cluster::wait_connected(nodes).await;
    assert_eq!(us.node.spend(&KEY, 2).await, 2);
    cluster::wait_for_usage(nodes, &KEY, &[("eu", 0), ("us", 2)]).await;

    // The existing connection is closed and new ones are rejected.
    wait_for_rejections(&eu.node, "us", 3.0).await;
    let (_, readiness) = us.node.readyz().await.unwrap();
    assert!(readiness["reasons"].to_string().contains("has expired"), "{readiness}");
    // Both nodes keep serving independently.
    assert_eq!((eu.node.spend(&KEY, 3).await, us.node.spend(&KEY, 4).await), (3, 4));
    assert_eq!(eu.node.usage(&KEY).await.unwrap()["regions"]["us"]["used"], 2);

    renew(&ca, &us_spec);
    cluster::wait_connected(nodes).await;
    cluster::wait_for_usage(nodes, &KEY, &[("eu", 3), ("us", 6)]).await;
    for served in [eu, us] {
        assert!(!served.process.log().contains("panicked"));
        served.stop().await;
    }
}

#[tokio::test]
async fn removing_ca_revokes_connected_peer() {
    let site = Site::new(POLICIES);
    site.ca("new");
    let eu_spec = site.spec_under("new", "eu", "eu-0");
    let us_spec = site.spec("us", "us-0");
    let pem =
        |ca: &str| fs::read_to_string(site.home().join(ca).join("ca.pem")).expect("it is there");
    let (old, new) = (pem("ca"), pem("new"));
    site.write("eu.pem", &[&*old, &*new].concat());
    site.write("us.pem", &[&*old, &*new].concat());
    let config = |spec: &TestNodeSpec, seed: &TestNodeSpec| {
        let trusted = format!("{}.pem", spec.region);
        site.config(spec, &[seed]).replace("ca/ca.pem", &trusted)
    };
    let eu = site.serve(&eu_spec, &config(&eu_spec, &us_spec));
    let us = site.serve(&us_spec, &config(&us_spec, &eu_spec));
    let nodes = [&eu.node, &us.node];
    cluster::wait_connected(nodes).await;
    assert_eq!(us.node.spend(&KEY, 2).await, 2);
    cluster::wait_for_usage(nodes, &KEY, &[("eu", 0), ("us", 2)]).await;

    site.write("eu.pem", &new);
    reloads(&eu.node, "loaded", 1.0).await;
    wait_for_rejections(&eu.node, "us", 3.0).await;
    assert_eq!((eu.node.spend(&KEY, 3).await, us.node.spend(&KEY, 4).await), (3, 4));
    assert_eq!(eu.node.usage(&KEY).await.unwrap()["regions"]["us"]["used"], 2);
    // Reconnection attempts keep failing.
    wait_for_rejections(&eu.node, "us", 6.0).await;
    assert_eq!(eu.node.usage(&KEY).await.unwrap()["regions"]["us"]["used"], 2);
    for served in [eu, us] {
        assert!(!served.process.log().contains("panicked"));
        served.stop().await;
    }
}

#[tokio::test]
async fn rotates_ca_without_restarts() {
    let site = Site::new(POLICIES);
    let eu_spec = site.spec("eu", "eu-0");
    let us_spec = site.spec("us", "us-0");
    let new = site.ca("new");
    let pem =
        |ca: &str| fs::read_to_string(site.home().join(ca).join("ca.pem")).expect("it is there");
    let old_pem = pem("ca");
    let new_pem = pem("new");
    let trust = |pems: &[&str]| {
        site.write("trusted.pem", &pems.concat());
    };
    trust(&[&old_pem]);
    let config = |spec: &TestNodeSpec, seed: &TestNodeSpec| {
        site.config(spec, &[seed]).replace("ca/ca.pem", "trusted.pem")
    };
    let eu = site.serve(&eu_spec, &config(&eu_spec, &us_spec));
    let us = site.serve(&us_spec, &config(&us_spec, &eu_spec));
    let nodes = [&eu.node, &us.node];
    cluster::wait_connected(nodes).await;
    let boots = [eu.node.cluster().await.unwrap(), us.node.cluster().await.unwrap()];
    let expiry = "tidegate_certificate_expiry_timestamp_seconds";
    assert!(eu.node.metric(expiry).await.unwrap() > 1.7e9);

    // Invalid files change nothing.
    trust(&["nonsense"]);
    for node in nodes {
        reloads(node, "rejected", 1.0).await;
        reports_reload(node, false).await;
    }
    cluster::wait_connected(nodes).await;

    trust(&[&old_pem, &new_pem]);
    for node in nodes {
        reloads(node, "loaded", 1.0).await;
        reports_reload(node, true).await;
    }
    renew(&new, &eu_spec);
    renew(&new, &us_spec);
    for node in nodes {
        reloads(node, "loaded", 2.0).await;
    }
    assert_eq!(eu.node.spend(&[("api_key", "k")], 3).await, 3);
    trust(&[&new_pem]);
    for node in nodes {
        reloads(node, "loaded", 3.0).await;
    }
    cluster::wait_connected(nodes).await;
    assert_eq!(us.node.spend(&[("api_key", "k")], 4).await, 4);
    cluster::wait_for_usage(nodes, &[("api_key", "k")], &[("eu", 3), ("us", 4)]).await;

    for (node, before) in nodes.into_iter().zip(boots) {
        let now = node.cluster().await.unwrap();
        assert_eq!(now["boot"], before["boot"], "no node was restarted");
    }

    // A node with a certificate from the old CA is rejected.
    let ap_spec = site.spec("ap", "ap-0");
    let ap = site.serve_ready(&ap_spec, &site.config(&ap_spec, &[&eu_spec])).await;
    eventually(SOON, "ap and eu have refused each other", async || {
        let series = r#"tidegate_peer_rejected_total{reason="foreign_certificate"}"#;
        let rejected = ap.node.metric(series).await? + eu.node.metric(series).await?;
        ensure(rejected >= 2.0, || format!("{rejected}"))
    })
    .await;
    assert_eq!(eu.node.state_of("ap").await.unwrap(), serde_json::Value::Null);
    for served in [eu, us, ap] {
        served.stop().await;
    }
}
