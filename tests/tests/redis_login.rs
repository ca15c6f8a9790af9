//! Rotating Redis credential files at runtime, and connecting over a Unix socket.

use std::fs;

use tidegate_tests::{
    SOON, ensure, eventually,
    redis_server::RedisServer,
    site::{LONG_TIMEOUT, Site, TestNode},
};

const POLICIES: &str = r#"
[[policy]]
name = "all"
key = ["api_key"]
on_store_failure = "closed"
[[policy.limit]]
name = "quota"
quota = 1000000
window = "400d"
"#;
const KEY: [(&str, &str); 1] = [("api_key", "k")];

async fn serve(site: &Site, store: &str) -> TestNode {
    let spec = site.spec("eu", "eu-0");
    let store = format!("kind = 'redis'\n{LONG_TIMEOUT}\n{store}");
    site.serve_ready(&spec, &site.config_alone(&spec, &store)).await
}

async fn command(redis: &RedisServer, line: &str) -> u64 {
    let words: Vec<_> = line.split(' ').collect();
    match redis.command(&words).await.expect(line) {
        redis::Value::Int(number) => number.cast_unsigned(),
        _ => 0,
    }
}

/// Sends checks until the log contains `words`, asserting that the store admits each one.
async fn admits_until_logged(served: &TestNode, words: &str) {
    eventually(SOON, words, async || {
        let log = served.process.log();
        let check = served.node.check(&KEY, 1).await;
        assert!(check.allowed, "{check:?}\n{log}");
        ensure(log.contains(words), || log)
    })
    .await;
}

#[tokio::test]
async fn url_file_change_reauthenticates_open_connection() {
    let site = Site::new(POLICIES);
    let redis = RedisServer::start().await.unwrap();
    let write =
        |login: &str, port: u16| site.write("url", &format!("redis://{login}@127.0.0.1:{port}/2"));
    command(&redis, "ACL SETUSER old on >first-token ~* +@all").await;
    write("old:first-token", redis.port());
    let served = serve(&site, "url_file = 'url'").await;

    write("new:second-token", 1);
    admits_until_logged(&served, "restart the node to use this `store.url_file`").await;
    // Update the file before the server knows the new user.
    write("new:second-token", redis.port());
    admits_until_logged(&served, "does not accept the user or the password in `store.url_file`")
        .await;
    command(&redis, "ACL SETUSER new on >second-token ~* +@all").await;
    admits_until_logged(&served, "logged in to redis again").await;

    assert_eq!(command(&redis, "CLIENT KILL USER old").await, 0, "no connection has the old login");
    assert_eq!(served.node.spend(&KEY, 3).await, 3);
    let log = served.process.log();
    assert!(!log.contains("-token") && !log.contains("redis cannot be used"), "{log}");
    served.stop().await;
}

#[tokio::test]
async fn a_new_connection_uses_the_password_file_or_the_last_good_password() {
    let site = Site::new(POLICIES);
    let socket = site.home().join("redis.sock").display().to_string();
    let redis = RedisServer::start_with(&["--unixsocket", &socket]).await.unwrap();
    command(&redis, "ACL SETUSER node on >first ~* +@all").await;
    let file = site.write("password", "first\n");
    let served =
        serve(&site, &format!("url = 'unix://node@{socket}'\npassword_file = 'password'")).await;
    command(&redis, "ACL SETUSER node resetpass >second").await;
    for content in [Some("second"), Some("sec"), None] {
        content.map_or_else(|| fs::remove_file(&file), |text| fs::write(&file, text)).unwrap();
        assert!(command(&redis, "CLIENT KILL USER node").await > 0, "{content:?}");
        served.node.admits(&KEY, SOON).await;
    }
    served.stop().await;
}
