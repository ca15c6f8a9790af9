//! Policy reloads are atomic and never block other work.

use std::{fs, future::pending, io::Write as _, os::unix::fs::symlink, path::Path, time::Duration};

use rustix::{
    fs::{CWD, FileType, Mode, OFlags, mknodat, open},
    io::Errno,
};
use tidegate_client::{Client, Response};
use tidegate_node::{
    config::NodeConfig,
    server::{Options, Server},
};
use tidegate_tests::{
    SOON, child, ensure, eventually,
    http::HttpClient,
    node::{NodeClient, accepts},
    redis_server::RedisServer,
    site::{Site, store_with_long_timeout},
};
use tokio::sync::mpsc;

fn policies(quota: u64, scope: &str) -> String {
    format!(
        "[[policy]]\nname = \"p\"\nkey = [\"api_key\"]\n\
         [[policy.limit]]\nname = \"yearly\"\nquota = {quota}\nwindow = \"365d\"\nscope = \"{scope}\"\n"
    )
}

/// A node with the policies in `file`, a client, and the address for its requests.
async fn node(file: &Path) -> (Server, Client, String) {
    let text = format!(
        "policies = {:?}\n[listen]\nhttp = \"127.0.0.1:0\"\nadmin = \"127.0.0.1:0\"\n",
        file.display().to_string()
    );
    let config = NodeConfig::parse(&text, Path::new("")).expect("right");
    let server = Server::bind(config, Options::default()).await.expect("listening");
    let address = server.http_address().expect("bound").to_string();
    let client = tidegate_tests::node::direct_client(&address, Duration::from_secs(10));
    (server, client, address)
}

#[tokio::test]
async fn reloads_changed_file_behind_config_map_symlinks() {
    let home = tempfile::tempdir().expect("a directory");
    // As Kubernetes mounts a ConfigMap: the file is a link into a directory that is swapped as a whole.
    let version = |name: &str, quota| {
        let directory = home.path().join(name);
        fs::create_dir(&directory).expect("made");
        fs::write(directory.join("policies.toml"), policies(quota, "region")).expect("writes");
    };
    let point_to = |name: &str| {
        let fresh = home.path().join("..data_tmp");
        symlink(name, &fresh).expect("linked");
        fs::rename(fresh, home.path().join("..data")).expect("swapped");
    };
    version("v1", 5);
    point_to("v1");
    let file = home.path().join("policies.toml");
    symlink("..data/policies.toml", &file).expect("linked");
    let (server, client, address) = node(&file).await;
    let running = tokio::spawn(server.run(pending(), pending::<bool>));
    accepts(&address, Duration::from_secs(10)).await;
    let quota = async || {
        let response = client.send_check(&[("api_key", "k")]).await.map_err(|e| e.to_string())?;
        response.decision.quota.ok_or_else(|| "no limit".to_owned())
    };
    assert_eq!(quota().await, Ok(5));
    version("v2", 50);
    point_to("v2");
    eventually(Duration::from_secs(10), "the new quota holds", async || {
        ensure(quota().await == Ok(50), || "still the old one".into())
    })
    .await;
    fs::write(home.path().join("v2/policies.toml"), policies(60, "region")).expect("writes");
    eventually(Duration::from_secs(10), "the newest quota holds", async || {
        ensure(quota().await == Ok(60), || "still the old one".into())
    })
    .await;
    running.abort();
}

#[tokio::test]
async fn an_invalid_file_changes_nothing_and_a_valid_one_keeps_the_counts() {
    let home = tempfile::tempdir().expect("a directory");
    let file = home.path().join("policies.toml");
    fs::write(&file, policies(5, "region")).expect("writes");
    let (server, client, address) = node(&file).await;
    let admin = format!("http://{}", server.admin_address().expect("bound"));
    let (reload, mut reloads) = mpsc::channel::<()>(1);
    let node = tokio::spawn(server.run(pending(), async move || reloads.recv().await.is_some()));
    accepts(&address, Duration::from_secs(10)).await;
    let check = async || -> Response {
        client
            .send_check(tidegate_client::Charge::new(&[("api_key", "k")]).cost(2))
            .await
            .expect("answered")
    };
    let get = async |path: &str| {
        let url = format!("{admin}{path}");
        let response = HttpClient::default().request(hyper::Method::GET, &url, &[], "").await;
        let response = response.expect("answered");
        assert_eq!(response.status, 200, "{}", response.text());
        response.text().to_owned()
    };
    let count = async |series: &str| {
        let metrics = get("/metrics").await;
        let count = metrics.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        count.expect("it is there from the start").parse::<u64>().expect("a number")
    };
    let rejected = async || count("tidegate_policy_reload_total{result=\"rejected\"}").await;

    assert_eq!(check().await.decision.remaining, Some(3));
    let both = format!("{}{}", policies(9, "region"), policies(9, "galaxy"));
    // In the first file one limit is valid and one is not: neither is applied.
    for text in [both.as_str(), "not TOML"] {
        let before = rejected().await;
        fs::write(&file, text).expect("writes");
        reload.send(()).await.expect("the node runs");
        eventually(Duration::from_secs(10), "the file is refused", async || {
            ensure(rejected().await > before, || "not read yet".into())
        })
        .await;
        let response = client
            .send_check(tidegate_client::Charge::new(&[("api_key", "k")]).cost(4))
            .await
            .expect("answered")
            .decision;
        assert_eq!((response.quota, response.remaining), (Some(5), Some(3)), "{text}");
        // The node is still ready.
        let ready = get("/readyz").await;
        let names_file = ready.contains("policies.toml:");
        assert!(names_file && ready.contains("policies were not reloaded"), "{ready}");
        assert_eq!(count("tidegate_policy_reload_ok").await, 0);
    }
    fs::write(&file, policies(7, "region")).expect("writes");
    reload.send(()).await.expect("the node runs");
    let response = eventually(Duration::from_secs(10), "the new quota holds", async || {
        let check = client
            .send_check(tidegate_client::Charge::new(&[("api_key", "k")]).cost(6))
            .await
            .expect("answered")
            .decision;
        ensure(check.quota == Some(7), || format!("{:?}", check.quota))?;
        Ok(check)
    })
    .await;
    assert_eq!(response.remaining, Some(5), "earlier use still counts");
    eventually(Duration::from_secs(10), "nothing is wrong any more", async || {
        let ready = get("/readyz").await;
        ensure(ready.contains("\"reasons\":[]"), || ready)
    })
    .await;
    assert_eq!(count("tidegate_policy_reload_ok").await, 1);
    assert_eq!(check().await.decision.remaining, Some(3));
    node.abort();
}

#[tokio::test]
async fn slow_read_neither_blocks_nor_overwrites_newer_policies() {
    let home = tempfile::tempdir().expect("a directory");
    let point_to = |name: &str| {
        let fresh = home.path().join("fresh");
        symlink(name, &fresh).expect("linked");
        fs::rename(fresh, home.path().join("policies.toml")).expect("swapped");
    };
    fs::write(home.path().join("first"), policies(5, "region")).expect("writes");
    fs::write(home.path().join("last"), policies(70, "region")).expect("writes");
    // Opening a pipe for reading waits for its writer.
    let slow = home.path().join("slow");
    mknodat(CWD, &slow, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).expect("a pipe");
    point_to("first");
    // All on one thread: a blocking read on it would stop everything.
    let (server, client, address) = node(&home.path().join("policies.toml")).await;
    let admin = format!("http://{}/readyz", server.admin_address().expect("bound"));
    let (reload, mut reloads) = mpsc::channel::<()>(1);
    let running = tokio::spawn(server.run(pending(), async move || reloads.recv().await.is_some()));
    accepts(&address, Duration::from_secs(10)).await;
    let quota = async || client.send_check(&[("api_key", "k")]).await.map(|a| a.decision.quota);
    assert_eq!(quota().await.expect("answered"), Some(5));

    point_to("slow");
    reload.send(()).await.expect("the node runs");
    let mut writer = loop {
        assert_eq!(quota().await.expect("answered"), Some(5));
        let ready = HttpClient::default().request(hyper::Method::GET, &admin, &[], "").await;
        assert_eq!(ready.expect("answered").status, 200);
        // Opens as soon as a reader waits at the other end.
        match open(&slow, OFlags::WRONLY | OFlags::NONBLOCK, Mode::empty()) {
            Ok(pipe) => break fs::File::from(pipe),
            Err(error) => assert_eq!(error, Errno::NXIO),
        }
    };
    // A reload requested during another one runs afterwards.
    reload.send(()).await.expect("the node runs");
    // Publish newer policies before the older read completes.
    point_to("last");
    writer.write_all(policies(60, "region").as_bytes()).expect("writes");
    drop(writer);
    eventually(SOON, "the newest quota holds", async || {
        let now = quota().await.expect("answered");
        ensure(now == Some(70), || format!("{now:?}"))
    })
    .await;
    for _ in 0..20 {
        assert_eq!(quota().await.expect("answered"), Some(70));
    }
    running.abort();
}

/// Checks that `/readyz`, `/v1/cluster` and the gauge report exactly `others` (name and hash) as having different
/// policies, and that the node stays ready.
async fn reports_differing(node: &NodeClient, others: &[(&str, &str)]) -> Result<(), String> {
    let (status, ready) = node.readyz().await?;
    let reasons: Vec<_> = ready["reasons"].as_array().into_iter().flatten().collect();
    let names = |(name, hash): &(&str, &str)| {
        let is_named =
            |reason: &str| reason.starts_with(&format!("{name} has")) && reason.contains(hash);
        reasons.iter().any(|reason| reason.as_str().is_some_and(is_named))
    };
    let named = reasons.len() == others.len() && others.iter().all(names);
    ensure(status == 200 && named, || format!("{}: {status} {ready}", node.name))?;
    let cluster = node.cluster().await?;
    ensure(cluster["agree"] == others.is_empty(), || format!("{}: {cluster}", node.name))?;
    let gauge = node.metric("tidegate_policies_agree ").await?;
    ensure(gauge == f64::from(u8::from(others.is_empty())), || format!("{}: {gauge}", node.name))
}

#[tokio::test]
async fn reports_policy_mismatch_until_resolved() {
    let site = Site::new(&policies(5, "global"));
    site.write("other.toml", &policies(6, "global"));
    let redis = RedisServer::start().await.unwrap();
    // The divergent node has both a sibling and a peer in another region.
    let specs = [("eu", "eu-0"), ("eu", "eu-1"), ("us", "us-0")].map(|(r, n)| site.spec(r, n));
    let mut nodes = Vec::new();
    for spec in &specs {
        let store =
            format!("{}\nnamespace = '{}'", store_with_long_timeout(&redis.url()), spec.region);
        let config = site.config_with(spec, &specs.each_ref(), &store);
        let config = match &*spec.node {
            "eu-1" => config.replace("policies.toml", "other.toml"),
            _ => config,
        };
        nodes.push(site.serve_ready(spec, &config).await);
    }
    let mut hashes = Vec::new();
    for served in &nodes {
        let view = served.node.cluster().await.expect("answered");
        hashes.push(view["policy_hash"].as_str().expect("a hash").to_owned());
    }
    assert_eq!(hashes[0], hashes[2]);
    assert_ne!(hashes[0], hashes[1]);
    let odd: &[(&str, &str)] = &[("eu/eu-1", &hashes[1])];
    let even: &[(&str, &str)] = &[("eu/eu-0", &hashes[0]), ("us/us-0", &hashes[2])];
    for (served, others) in nodes.iter().zip([odd, even, odd]) {
        eventually(SOON, "the differing nodes are named", async || {
            let log = served.process.log();
            ensure(log.contains("has different policies"), || log)?;
            reports_differing(&served.node, others).await
        })
        .await;
    }

    site.write("other.toml", &policies(5, "global"));
    child::hang_up(nodes[1].process.pid());
    for served in &nodes {
        eventually(SOON, "no node differs any more", async || {
            reports_differing(&served.node, &[]).await
        })
        .await;
        eventually(SOON, "its log has a line for the start and for the end", async || {
            let log = served.process.log();
            let last = log.lines().rfind(|line| line.contains("policy_drift"));
            ensure(last.is_some_and(|line| line.contains("problem ended")), || log.clone())
        })
        .await;
    }
    for served in nodes {
        served.stop().await;
    }
}
