//! Only a node's failure may fail open, and only while it lasts.

use std::io;

use tokio::{
    runtime::{self, Runtime},
    task::{JoinSet, spawn_blocking},
    time::sleep,
};

use super::*;
use crate::{Error, error::is_resource_exhaustion, nodes::MAX_QUEUED};

/// Starts `count` checks at once. Each yields its status.
fn burst(client: &Client, count: usize) -> JoinSet<u16> {
    let check = async |client: Client| client.check(&[]).await.status().as_u16();
    vec![client.clone(); count].into_iter().map(check).collect()
}

#[expect(clippy::disallowed_methods, reason = "the tests block threads on purpose")]
fn block(duration: Duration) {
    std::thread::sleep(duration);
}

fn new_runtime() -> Runtime {
    runtime::Builder::new_current_thread().max_blocking_threads(1).enable_all().build().unwrap()
}

#[tokio::test]
async fn one_timeout_marks_a_node_down_and_a_probe_brings_it_back() {
    let node = MockNode::start("the node hangs");
    let client = patient(&node.url).timeout(SHORT).build().unwrap();
    assert!(matches!(client.send_check(&[]).await, Err(Error::TimedOut { .. })));
    assert!(matches!(client.send_check(&[]).await, Err(Error::CircuitOpen)));

    *lock(&node.behaviour) = behaviour("denied");
    until(async || available(&client) == [true]).await;
    assert_eq!(node.received().len(), 1, "no check served as a probe");
    assert_eq!(client.check(&[]).await.status(), 429);
}

#[tokio::test]
async fn queued_checks_move_to_another_node() {
    let [frozen, healthy] = ["the node hangs", "denied"].map(MockNode::start);
    let builder = patient(&frozen.url).node(&healthy.url);
    let client = builder.timeout(SHORT).max_connections(1).build().unwrap();
    assert_eq!(burst(&client, 20).join_all().await, [429; 20]);
    assert_eq!(frozen.received().len(), 1);
    assert_eq!(healthy.received().len(), 20);
}

#[tokio::test]
async fn a_check_is_retried_once_and_a_report_is_not() {
    let node = MockNode::start("the node is overloaded");
    let client = patient(&node.url).node(&node.url).node(&node.url).build().unwrap();
    client.send_check(&[]).await.unwrap_err();
    assert_eq!(node.received().len(), 2);
    client.report(&[]).await.unwrap_err();
    assert_eq!(node.received().len(), 3);
}

#[cfg(feature = "tls")]
#[tokio::test]
async fn a_stalled_handshake_fails_over_without_using_the_response_timeout() {
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let healthy = MockNode::start("denied");
    let builder = patient(&healthy.url).node(format!("https://{}", silent.local_addr().unwrap()));
    let client = builder.timeout(SHORT).connect_timeout(SHORT * 2).build().unwrap();
    for _ in 0..2 {
        assert_eq!(client.check(&[]).await.status(), 429);
    }
    assert_eq!(available(&client), [true, false]);
}

#[tokio::test]
async fn a_timeout_does_not_mark_down_a_node_that_responds_to_others() {
    let node = MockNode::start("the node hangs");
    let client = Client::new(&node.url).unwrap();
    let unanswered = burst(&client, 1);
    until(async || node.received().len() == 1).await;
    *lock(&node.behaviour) = behaviour("denied");
    client.send_check(&[]).await.unwrap();
    unanswered.join_all().await;
    assert_eq!(available(&client), [true]);
}

#[tokio::test]
async fn errors_mark_a_node_down_only_if_its_probe_fails_too() {
    for failure in [behaviour("the node is overloaded"), json!({ "failure": "closes" })] {
        let node = MockNode::start("admitted");
        *lock(&node.behaviour) = failure;
        let client = patient(&node.url).build().unwrap();
        for _ in 0..10 {
            client.send_check(&[]).await.unwrap_err();
            sleep(SHORT / 5).await;
        }
        assert_eq!(node.received().len(), 10);

        lock(&node.behaviour)["health_status"] = 502.into();
        until(async || matches!(client.send_check(&[]).await, Err(Error::CircuitOpen))).await;
    }
}

#[tokio::test]
async fn a_blocked_runtime_does_not_fail_open() {
    let node = MockNode::start("denied");
    let client = patient(&node.url).timeout(SHORT).connect_timeout(SHORT).build().unwrap();
    let checks = burst(&client, 8);
    // Every phase of the call is stalled for longer than its timeout.
    tokio::spawn(async {
        loop {
            block(SHORT + SHORT / 4);
            tokio::task::yield_now().await;
        }
    });
    assert_eq!(checks.join_all().await, [429; 8]);
}

#[tokio::test]
async fn a_long_queue_does_not_fail_open() {
    let node = MockNode::start("denied");
    lock(&node.behaviour)["after_ms"] = 40.into();
    let client = patient(&node.url).timeout(SHORT).max_connections(1).build().unwrap();
    assert_eq!(burst(&client, 40).join_all().await, [429; 40]);
}

#[tokio::test]
async fn a_full_queue_rejects_checks_without_blaming_the_node() {
    let node = MockNode::start("the node hangs");
    let client = patient(&node.url).build().unwrap();
    let mut checks = burst(&client, MAX_QUEUED + 100);
    assert_eq!(checks.join_next().await.unwrap().unwrap(), 503);
    assert_eq!(available(&client), [true]);
}

#[test]
fn running_out_of_file_descriptors_is_a_local_error() {
    assert!(is_resource_exhaustion(&io::Error::from_raw_os_error(24)));
    assert!(!is_resource_exhaustion(&io::Error::from_raw_os_error(111)));
}

#[test]
fn a_busy_blocking_pool_does_not_time_out_the_lookup() {
    new_runtime().block_on(async {
        let url = format!("http://localhost:{}", MockNode::start("denied").address.port());
        let client = patient(&url).connect_timeout(SHORT * 2).build().unwrap();
        spawn_blocking(|| block(SHORT * 4));
        assert_eq!(client.check(&[]).await.status(), 429);
    });
}

#[tokio::test]
async fn an_idle_or_finished_runtime_does_not_affect_the_others() {
    let node = MockNode::start("denied");
    let client = Client::new(&node.url).unwrap();
    let scenario = move || {
        let first = new_runtime();
        let second = new_runtime();
        for runtime in [&first, &second] {
            assert_eq!(runtime.block_on(client.check(&[])).status(), 429);
        }

        *lock(&node.behaviour) = behaviour("the node hangs");
        first.block_on(client.check(&[]));
        assert_eq!(available(&client), [false]);
        drop(first);
        *lock(&node.behaviour) = behaviour("denied");
        assert_eq!(second.block_on(client.check(&[])).status(), 429);
    };
    spawn_blocking(scenario).await.unwrap();
}

#[tokio::test]
async fn a_slow_call_that_is_not_a_check_only_starts_a_probe() {
    let node = MockNode::start("the node hangs");
    let client = patient(&node.url).timeout(SHORT).build().unwrap();
    assert!(matches!(client.report(&[]).await, Err(Error::TimedOut { .. })));
    assert_eq!(available(&client), [true]);
    until(async || available(&client) == [false]).await;
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_connect_timeout_is_retried_while_the_node_responds_to_others() {
    let node = MockNode::start("denied");
    // Otherwise the waiting check would take over the first connection.
    lock(&node.behaviour)["headers"]["connection"] = "close".into();
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    let listener = socket.listen(0).unwrap();
    let client = patient(&format!("http://{address}")).connect_timeout(SHORT * 3).build().unwrap();
    let first = burst(&client, 1);
    let (connection, _) = listener.accept().await.unwrap();

    // With its backlog full, the listener ignores the second check's attempt to connect.
    let _filler = tokio::net::TcpStream::connect(address).await.unwrap();
    let serve = async {
        sleep(SHORT / 4).await;
        tokio::spawn(async move {
            Arc::clone(&node).serve(connection).await;
            loop {
                tokio::spawn(Arc::clone(&node).serve(listener.accept().await.unwrap().0));
            }
        });
    };
    let (second, ()) = tokio::join!(client.send_check(&[]), serve);
    assert_eq!(second.unwrap().status, 429);
    assert_eq!(first.join_all().await, [429]);
}

#[cfg(unix)]
#[tokio::test]
async fn probes_without_file_descriptors_do_not_keep_requests_failing_open() {
    use std::{env, iter, process::Command};

    // Run in a child process, so that the other tests keep their file descriptors.
    if env::var_os("LOW_FILE_LIMIT").is_none() {
        let script = r#"ulimit -n 64; LOW_FILE_LIMIT=1 exec "$0" probes_without_file_descriptors"#;
        let tests = env::current_exe().unwrap();
        let output = Command::new("sh").args(["-c", script]).arg(tests).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        return;
    }

    let client = patient("http://127.0.0.1:1").build().unwrap();
    assert_eq!(client.check(&[]).await.status(), 200);
    let sockets = Mutex::new(Vec::new());
    until(async || {
        lock(&sockets).extend(iter::from_fn(|| TcpSocket::new_v4().ok()));
        client.check(&[]).await.status() == 503
    })
    .await;

    drop(sockets);
    until(async || client.check(&[]).await.status() == 200).await;
}
