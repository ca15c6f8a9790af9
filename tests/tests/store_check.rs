//! `tidegate store check`: output, exit codes and key cleanup.

use std::time::Duration;

use tidegate_tests::{binary, forwarder::Forwarder, redis_server::RedisServer, site::Site};

const PASSWORD: &str = "open-sesame";

/// Runs the command, and returns its exit code and all its output.
async fn check(arguments: &[&str]) -> (i32, String) {
    let words: Vec<_> =
        ["store", "check"].iter().chain(arguments).map(ToString::to_string).collect();
    // Don't block this thread, since a forwarder may be running on it.
    let output = tokio::task::spawn_blocking(|| binary::run(words)).await.expect("it runs");
    let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("UTF-8");
    assert!(!text.contains(PASSWORD), "{text}");
    (output.status.code().expect("it exits"), text)
}

async fn keys(redis: &RedisServer) -> Vec<Vec<u8>> {
    redis.command(&["KEYS", "*"]).await.expect("it answers")
}

#[tokio::test]
async fn reports_results_and_removes_only_its_own_keys() {
    let redis = RedisServer::start().await.unwrap();
    let password = format!(">{PASSWORD}");
    let user = ["ACL", "SETUSER", "limiter", "on", &password, "~shop:*", "+@all"];
    redis.command::<()>(&user).await.unwrap();
    let url = format!("redis://limiter:{PASSWORD}@127.0.0.1:{}", redis.port());

    // `serve` refuses billed limits on this server, until a node has used the namespace.
    let (code, text) = check(&[&url, "--namespace", "shop"]).await;
    assert!(code == 0 && text.contains("except billed ones"), "{text}");
    redis.command::<()>(&["SET", "shop:{0}epoch", "of a node"]).await.unwrap();

    let (code, text) = check(&[&url, "--namespace", "shop"]).await;
    assert!(code == 0 && text.contains("round trip") && !text.contains("NO "), "{text}");
    // The ACL does not allow the default namespace.
    let (code, text) = check(&[&url]).await;
    assert!(code == 3 && text.contains("NO  connection") && text.contains("ACL"), "{text}");

    redis.command::<()>(&["CONFIG", "SET", "maxmemory-policy", "volatile-lru"]).await.unwrap();
    let (code, text) = check(&[&url, "--namespace", "shop"]).await;
    assert!(code == 0 && text.contains("ok  strict") && text.contains("All limits work"), "{text}");
    assert!(text.contains("!!  settings") && text.contains("maxmemory-policy"), "{text}");

    let (code, text) = check(&[&url.replace("redis:", "rides:")]).await;
    assert!(code == 2 && text.contains("store.url"), "{text}");
    assert_eq!(keys(&redis).await, [b"shop:{0}epoch"]);
}

#[tokio::test]
async fn flags_timeouts_too_short_for_distant_proxy() {
    let redis = RedisServer::start().await.unwrap();
    let site = Site::new("policy = []");
    let proxy = Forwarder::start(redis.port()).await.unwrap();
    proxy.delay(Duration::from_millis(25));
    let url = format!("redis-proxy://127.0.0.1:{}", proxy.port());
    let store = format!(
        "region = 'eu'\ncluster.secret_file = 'secret'\n[store]\nurl = '{url}'\ntimeout = '30ms'"
    );
    let file = site.write("node.toml", &store);

    let (code, text) = check(&["--config", file.to_str().unwrap()]).await;
    let failed = text.lines().filter_map(|line| line.strip_prefix("NO  ")?.split(' ').next());
    assert_eq!((code, failed.collect()), (1, vec!["timeouts", "webhooks"]), "{text}");
    assert_eq!(keys(&redis).await.len(), 0, "{text}");
}
