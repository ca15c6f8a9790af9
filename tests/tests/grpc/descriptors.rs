//! Domains configured by descriptor files, on real nodes.

use std::{fs, os::unix::fs::symlink, slice};

use tidegate_envoy::rate_limit::Code as StatusCode;
use tidegate_tests::{binary, redis_cluster::RedisCluster, site::store_with_long_timeout};

use super::*;

const ENVOY: &str = "[envoy]\ndescriptors = 'descriptors'\n";
/// No window ends within a test.
const SHOP: &str = "
domain: shop
descriptors:
- { key: user, rate_limit: { name: usual, unit: year, requests_per_unit: 10 } }
- { key: tokens, rate_limit: { unit: year, requests_per_unit: 100 } }
- { key: plan, value: staff, rate_limit: { unlimited: true, replaces: [name: usual] } }
- { key: trial, shadow_mode: true, rate_limit: { unit: year, requests_per_unit: 1 } }
";

/// A site with these descriptors, and without a policy.
fn site_with(descriptors: &str) -> Site {
    let site = Site::new("policy = []");
    fs::create_dir(site.home().join("descriptors")).expect("a folder can be made");
    site.write("descriptors/shop.yaml", descriptors);
    site
}

impl Channel {
    /// The overall code of a call, and the remaining units of each descriptor.
    async fn remaining(&self, descriptors: &[Descriptor]) -> (StatusCode, Vec<u32>) {
        let response = self.check(descriptors).await.expect("the call is answered");
        (
            response.overall_code(),
            response.statuses.iter().map(|status| status.limit_remaining).collect(),
        )
    }
}

#[tokio::test]
async fn negative_hits_need_the_token_and_are_audited() {
    let site = site_with(SHOP);
    site.write("token", "the-service-token");
    let (node, port) = serve(&site, "token_file = 'token'", &format!("{MEMORY}\n{ENVOY}")).await;
    let channel = Channel::to(port).await;
    let tokens = |cost| descriptor("tokens", "ann", Some(cost));
    assert_eq!(channel.remaining(&[tokens(60)]).await, (Passes, vec![40]));

    let refund = [Descriptor { is_negative_hits: true, ..tokens(25) }];
    assert_eq!(channel.check(&refund).await.unwrap_err().code(), Code::Unauthenticated);

    let mut call = request(&refund, Some(SOON));
    call.metadata_mut().insert("authorization", "Bearer the-service-token".parse().unwrap());
    channel.call(SHOULD_RATE_LIMIT, call).await.unwrap();
    assert_eq!(channel.remaining(&[tokens(0)]).await, (Passes, vec![65]));

    let log = node.process.wait_for_log("amount=25").await;
    assert!(log.contains("peer=127.0.0.1"), "{log}");
}

#[tokio::test]
async fn every_store_counts_denied_costs_refunds_and_256_limits() {
    let redis = RedisServer::start().await.unwrap();
    let cluster = RedisCluster::start(3, 0).await;
    let long_key = "k".repeat(500);
    for store in [
        MEMORY.into(),
        store_with_long_timeout(&redis.url()),
        store_with_long_timeout(&cluster.url()),
    ] {
        let site = site_with(&format!(
            "{SHOP}- {{ key: {long_key}, rate_limit: {{ unit: year, requests_per_unit: 3 }} }}"
        ));
        let (node, port) = serve(&site, "deadline = '10s'", &format!("{store}\n{ENVOY}")).await;
        node.node.ready(SOON).await;
        let channel = Channel::to(port).await;
        let ann = descriptor("user", "ann", Some(1));
        let tokens = |cost| descriptor("tokens", "ann", Some(cost));

        // Mimic an AI gateway: zero cost before the model responds, and the actual cost afterwards.
        assert_eq!(channel.remaining(&[tokens(0)]).await, (Passes, vec![100]));
        assert_eq!(channel.remaining(&[tokens(60), ann.clone()]).await, (Passes, vec![40, 9]));
        assert_eq!(channel.remaining(&[tokens(60), ann.clone()]).await, (OverLimit, vec![0, 8]));
        assert_eq!(channel.remaining(&[tokens(0), ann.clone()]).await, (OverLimit, vec![0, 7]));
        let refund = |cost| [Descriptor { is_negative_hits: true, ..tokens(cost) }];
        assert_eq!(channel.remaining(&refund(30)).await, (Passes, vec![10]));
        assert_eq!(channel.remaining(&refund(u64::MAX)).await, (Passes, vec![100]));

        let staff =
            [ann.clone(), descriptor("plan", "staff", None), descriptor("trial", "x", None)];
        assert_eq!(channel.remaining(&staff).await, (Passes, vec![0, u32::MAX, 0]));
        let limit = RateLimitOverride {
            requests_per_unit: 50,
            unit: Unit::Day.into(),
            unit_multiplier: Some(400),
        };
        let response =
            channel.check(&[Descriptor { limit: Some(limit), ..ann.clone() }, ann]).await.unwrap();
        let [own, usual] = [0, 1].map(|at| response.statuses[at].current_limit.clone().unwrap());
        assert_eq!(
            (own.requests_per_unit, own.unit_multiplier, &*usual.name),
            (50, Some(400), "usual")
        );
        assert_eq!([0, 1].map(|at| response.statuses[at].limit_remaining), [49, 6]);

        let many: Vec<_> = (0..256).map(|n| descriptor(&long_key, n.to_string(), None)).collect();
        assert_eq!(channel.remaining(&many).await, (Passes, vec![1; 256]));
        assert_eq!(channel.remaining(&many).await, (OverLimit, vec![0; 256]));
        let look = Descriptor { hits_addend: Some(0), ..many[255].clone() };
        assert_eq!(channel.remaining(&[look]).await.0, OverLimit, "the refused cost is counted");

        for (series, expected) in [
            (
                r#"ratelimit_service_rate_limit_total_hits{domain="shop",key1="tokens",key2=""}"#,
                120.0,
            ),
            (
                r#"ratelimit_service_rate_limit_over_limit{domain="shop",key1="tokens",key2=""}"#,
                20.0,
            ),
            (
                r#"ratelimit_service_rate_limit_shadow_mode{domain="shop",key1="trial",key2=""}"#,
                1.0,
            ),
            (
                r#"ratelimit_service_rate_limit_within_limit{domain="shop",key1="tokens",key2=""}"#,
                60.0,
            ),
            ("ratelimit_service_config_load_success", 1.0),
        ] {
            assert_eq!(node.node.metric(series).await, Ok(expected), "{series}");
        }
        node.stop().await;
    }
}

#[tokio::test]
async fn honors_count_denied_shadow_and_headers() {
    let site = site_with(SHOP);
    let settings = "count_denied = false\nshadow = true\nheaders = { limit = 'L', remaining = 'R', reset = 'T' }";
    let (node, port) = serve(&site, "", &format!("{MEMORY}\n{ENVOY}{settings}")).await;
    let channel = Channel::to(port).await;
    let call = |cost| [descriptor("tokens", "ann", Some(cost)), descriptor("user", "ann", None)];
    let response = channel.check(&call(101)).await.unwrap();
    assert_eq!((response.overall_code(), response.statuses[0].code()), (Passes, OverLimit));
    let response = channel.check(&call(0)).await.unwrap();
    assert_eq!(
        response.statuses[0].code(),
        OverLimit,
        "the cost counts on the limit that it exceeds"
    );
    let passing = [descriptor("tokens", "bob", Some(1)), descriptor("user", "ann", None)];
    let headers = channel.check(&passing).await.unwrap().response_headers_to_add;
    let headers: Vec<_> = headers.iter().map(|header| (&*header.key, &*header.value)).collect();
    assert_eq!((&headers[..2], headers[2].0), (&[("L", &b"10"[..]), ("R", b"8")][..], "T"));
    assert_eq!(node.node.metric("ratelimit_service_global_shadow_mode").await, Ok(2.0));

    let mut unknown = request(&call(1_000), None);
    unknown.get_mut().domain = "other".into();
    let response = channel.call(SHOULD_RATE_LIMIT, unknown).await.unwrap();
    assert_eq!((response.statuses[0].code(), &response.statuses[0].current_limit), (Passes, &None));
}

#[tokio::test]
async fn a_cost_during_an_outage_is_counted_afterwards() {
    let site = site_with(SHOP);
    let redis = RedisServer::start().await.unwrap();
    let (node, port) =
        serve(&site, "", &format!("kind = 'redis'\nurl = '{}'\n{ENVOY}", redis.url())).await;
    node.node.ready(SOON).await;
    let channel = Channel::to(port).await;
    let tokens = |cost| [descriptor("tokens", "ann", Some(cost))];
    redis.pause().unwrap();
    assert_eq!(channel.remaining(&tokens(500)).await.0, OverLimit);
    assert_eq!(channel.remaining(&tokens(0)).await.0, OverLimit);
    redis.resume().unwrap();
    eventually(SOON, "the report is written", async || {
        ensure(node.node.metric("tidegate_reports_queued").await? == 0.0, String::new)
    })
    .await;
    assert_eq!(channel.remaining(&tokens(0)).await.0, OverLimit);
}

#[tokio::test]
async fn over_limit_cost_is_counted_despite_cancellation() {
    let site = site_with(SHOP);
    let redis = RedisServer::start().await.unwrap();
    let store = format!("{}\n{ENVOY}", store_with_long_timeout(&redis.url()));
    let (node, port) = serve(&site, "deadline = '10s'", &store).await;
    node.node.ready(SOON).await;
    let channel = Channel::to(port).await;
    let tokens = |cost| [descriptor("tokens", "ann", Some(cost))];
    assert_eq!(channel.remaining(&tokens(90)).await, (Passes, vec![10]));
    redis.pause().unwrap();
    let max_wait = Duration::from_millis(500);
    assert!(timeout(max_wait, channel.remaining(&tokens(50))).await.is_err());
    // A response to a later call on the same connection proves that the node saw the stream reset.
    assert_eq!(channel.remaining(&[descriptor("unknown", "x", None)]).await.0, Passes);
    redis.resume().unwrap();
    eventually(SOON, "the cost is counted", async || {
        ensure(channel.remaining(&tokens(0)).await.0 == OverLimit, String::new)
    })
    .await;
}

#[tokio::test]
async fn config_map_reloads_atomically_and_keeps_counters() {
    let site = Site::new(POLICIES);
    let dir = site.home().join("descriptors");
    // Mimic Kubernetes: write each version to its own directory and swap a symlink.
    let publish = |version: &str, files: &[(&str, &str)]| {
        fs::create_dir_all(dir.join(version)).unwrap();
        for (name, text) in files {
            fs::write(dir.join(version).join(name), text).unwrap();
        }
        symlink(version, dir.join("..next")).unwrap();
        fs::rename(dir.join("..next"), dir.join("..data")).unwrap();
        for (name, _) in files.iter().filter(|(name, _)| !dir.join(name).exists()) {
            symlink(format!("..data/{name}"), dir.join(name)).unwrap();
        }
    };
    publish("..1", &[("shop.yaml", SHOP)]);
    symlink("gone", dir.join("README")).unwrap();
    let (node, port) = serve(&site, "", &format!("{MEMORY}\n{ENVOY}")).await;
    let channel = Channel::to(port).await;
    let ann = |cost| [descriptor("user", "ann", Some(cost))];
    assert_eq!(channel.remaining(&ann(4)).await, (Passes, vec![6]));

    let raised = SHOP.replace("requests_per_unit: 10 ", "requests_per_unit: 20 ");
    publish("..2", &[("shop.yaml", &raised), ("new.yaml", "domain: new\ndescriptor: []")]);
    eventually(SOON, "the mistake is shown", async || {
        let ready = node.node.readyz().await?.1.to_string();
        ensure(ready.contains("new.yaml:2 has an error"), || ready)
    })
    .await;
    // Reloading the policies must not drop the descriptors.
    site.write("policies.toml", &POLICIES.replace("quota = 5", "quota = 6"));
    eventually(SOON, "policies are reloaded", async || {
        ensure(node.process.log().contains("policies reloaded"), String::new)
    })
    .await;
    assert_eq!(channel.remaining(&ann(0)).await, (Passes, vec![6]));

    publish("..3", &[("shop.yaml", &raised), ("new.yaml", "domain: new")]);
    eventually(SOON, "the new quota holds", async || {
        ensure(channel.remaining(&ann(0)).await.1 == [16], String::new)
    })
    .await;
    assert_eq!(node.node.usage(&[("team", "red")]).await.unwrap()["quota"], 6);
}

#[tokio::test]
async fn regions_share_the_limits_of_a_global_domain() {
    for consistency in ["eventual", "strict"] {
        let site = site_with(SHOP);
        let specs = [site.spec("eu", "eu-0"), site.spec("us", "us-0")];
        let mut nodes = Vec::new();
        let mut channels = Vec::new();
        for spec in &specs {
            let port = site.port();
            let config = site
                .config(spec, &[&specs[0], &specs[1]])
                .replace("[listen]", &format!("[listen]\ngrpc = '127.0.0.1:{port}'"));
            let domain =
                format!("[envoy.domain.shop]\nscope = 'global'\nconsistency = '{consistency}'");
            nodes.push((
                site.serve(
                    spec,
                    &format!("{config}regions = {{ eu = 1, us = 1 }}\n{ENVOY}{domain}"),
                ),
                port,
            ));
        }
        for (node, port) in &nodes {
            node.node.accepts(SOON).await;
            tidegate_tests::node::accepts(&format!("127.0.0.1:{port}"), SOON).await;
            channels.push(Channel::to(*port).await);
        }
        let limit = RateLimitOverride {
            requests_per_unit: 300,
            unit: Unit::Year.into(),
            unit_multiplier: None,
        };
        let overridden =
            Descriptor { limit: Some(limit), ..descriptor("partner", "acme", Some(1)) };
        // One region uses the whole quota, which needs the other's share too.
        for (hit, quota) in [(descriptor("tokens", "ann", Some(1)), 100), (overridden, 300)] {
            let mut admitted = 0;
            eventually(SOON, "the quota is admitted", async || {
                while admitted < quota
                    && channels[0].remaining(slice::from_ref(&hit)).await.0 == Passes
                {
                    admitted += 1;
                }
                ensure(admitted == quota, || format!("{consistency}: {admitted} of {quota}"))
            })
            .await;
            let look = [Descriptor { hits_addend: Some(0), ..hit.clone() }];
            eventually(SOON, "the other region has the count", async || {
                ensure(channels[1].remaining(&look).await.0 == OverLimit, String::new)
            })
            .await;
            for channel in &channels {
                assert_eq!(
                    channel.remaining(slice::from_ref(&hit)).await.0,
                    OverLimit,
                    "{consistency}"
                );
            }
        }
    }
}

#[tokio::test]
async fn invalid_config_fails_startup_and_policy_check() {
    let site = site_with(SHOP);
    let spec = site.spec("eu", "eu-0");
    let config = format!("{}{ENVOY}[envoy.domain.shop]\n", site.config(&spec, &[]));
    for (settings, expected) in [
        (
            "consistency = 'strict'",
            r#"field "envoy.domain.shop.consistency": only applies to global limits"#,
        ),
        ("scope = 'global'\nconsistency = 'strict'", "strict needs a list of all regions"),
        ("scop = 'global'", r#"did you mean "scope"?"#),
    ] {
        let (code, log) = site.rejected(&spec, &format!("{config}{settings}")).await;
        assert!(code == Some(2) && log.contains(expected), "{log}");
    }

    let dir = site.home().join("descriptors");
    let check = || binary::run(["policy".as_ref(), "check".as_ref(), dir.as_os_str()]);
    assert!(check().status.success());
    site.write("descriptors/shop.yaml", &SHOP.replace("year", "jahr"));
    let checked = check();
    assert!(
        checked.status.code() == Some(2)
            && String::from_utf8_lossy(&checked.stdout).contains("shop.yaml:4: ")
    );
}

#[tokio::test]
async fn a_policy_records_a_cost_that_comes_after_the_response() {
    let policy = |name: &str, is_after: bool| {
        format!(
            "[[policy]]\nname = '{name}'\nmatch.{name} = '**'\nkey = ['{name}']\ncost_after_response = {is_after}\n\
             limit = [{{ name = 'l', quota = 100, window = '400d' }}]\n"
        )
    };
    let site = Site::new(&(policy("before", false) + &policy("after", true)));
    let (node, port) = serve(&site, "", MEMORY).await;
    let channel = Channel::to(port).await;

    for (name, used) in [("before", 90), ("after", 140)] {
        for (cost, expected) in [(90, Passes), (50, OverLimit)] {
            assert_eq!(channel.remaining(&[descriptor(name, "ann", Some(cost))]).await.0, expected);
        }
        eventually(SOON, "the usage", async || {
            let found = node.node.used(&[(name, "ann")]).await?;
            ensure(found == used, || found.to_string())
        })
        .await;
    }
}
