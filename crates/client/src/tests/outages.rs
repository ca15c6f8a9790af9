//! Retry marks, deliveries and remembered denials. The shared `outages` cases cover them on a real node.

use tokio::time::sleep;

use super::*;
use crate::{
    Charge, Error, OnFailure, Outcome, ReserveOptions, Response,
    denials::{Denials, MAX_DENIALS},
};

const FAILING: &str = "the node is overloaded";

/// A node on a Unix socket, which can be reached only after [`listen`](Self::listen).
struct LateNode {
    home: tempfile::TempDir,
    node: Arc<MockNode>,
}

impl LateNode {
    fn new() -> Self {
        let late = Self { home: tempfile::tempdir().unwrap(), node: MockNode::start("admitted") };
        late.respond(200);
        late
    }

    fn builder(&self) -> ClientBuilder<'static> {
        patient(&format!("unix:{}/node", self.home.path().display()))
    }

    fn respond(&self, status: u16) {
        let body = json!({ "accepted": 1, "title": "t", "status": status, "detail": "d" });
        *lock(&self.node.behaviour) = json!({ "status": status, "headers": {}, "body": body });
    }

    fn listen(&self) {
        let listener = tokio::net::UnixListener::bind(self.home.path().join("node")).unwrap();
        let node = Arc::clone(&self.node);
        tokio::spawn(async move {
            loop {
                tokio::spawn(Arc::clone(&node).serve(listener.accept().await.unwrap().0));
            }
        });
    }

    fn targets(&self) -> Vec<String> {
        lock(&self.node.heads).iter().map(|head| head.split(' ').nth(1).unwrap().into()).collect()
    }
}

#[tokio::test]
async fn a_retry_repeats_the_id_and_is_marked() {
    let node = MockNode::start("the node closes the connection without an answer");
    let client = patient(&node.url).node(&node.url).build().unwrap();
    client.check(&[]).await;
    client.send_check(&[]).await.unwrap_err();
    let charge = Charge::new(&[]).request_id("unsampled");
    tokio::join!(client.check(charge), client.check(charge));

    let ids = node.headers("tidegate-check-id");
    assert_eq!(ids.len(), 6, "the concurrent checks share their requests");
    assert!(ids.chunks(2).all(|pair| pair[0] == pair[1] && pair[0].len() == 16), "{ids:?}");
    assert!(ids[0] != ids[2] && ids[2] != ids[4]);
    let marks = Vec::from_iter(lock(&node.heads).iter().map(|it| it.contains("tidegate-retry: 0")));
    assert_eq!(marks, [false, true].repeat(3));
}

#[tokio::test]
async fn an_attempt_that_was_not_sent_needs_no_mark() {
    let [dead, live] = ["the node is dead", "admitted"].map(MockNode::start);
    let client = patient(&live.url).node(&dead.url).build().unwrap();
    tokio::join!(client.send_check(&[]), client.send_check(&[])).0.unwrap();
    assert_eq!(available(&client), [true, false]);
    assert!(live.headers("tidegate-retry").is_empty());
}

#[tokio::test]
async fn acquire_retries_its_own_line_after_a_lost_response() {
    let node = MockNode::start("the node closes the connection without an answer");
    let client = patient(&node.url).without_circuit_breaker().build().unwrap();
    let recover = async {
        until(async || !node.headers("tidegate-retry").is_empty()).await;
        *lock(&node.behaviour) = behaviour("admitted");
    };
    let (_, acquired, ()) =
        tokio::join!(client.check(&[]), client.acquire(&[], Duration::from_secs(20)), recover);
    assert_eq!(acquired.unwrap().outcome(), Outcome::Admitted);
    let ids = node.headers("tidegate-check-id");
    assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
    assert_eq!(node.headers("tidegate-retry"), vec!["1"; ids.len() - 1]);
}

#[tokio::test]
async fn a_call_that_did_not_fail_open_is_not_delivered() {
    let late = LateNode::new();
    let client = late.builder().build().unwrap();
    client.send_check(&[]).await.unwrap_err();
    client.batch(&[Charge::new(&[])]).await.unwrap_err();
    client.acquire(&[], Duration::ZERO).await.unwrap_err();
    client.reserve(&[], ReserveOptions::default()).await.unwrap_err();
    client.check_or(Charge::new(&[]), Some(OnFailure::Closed)).await;
    late.listen();
    client.close().await;
    assert!(late.targets().is_empty());
}

#[tokio::test]
async fn an_acquire_that_failed_open_is_delivered_even_if_the_client_is_dropped() {
    let late = LateNode::new();
    let client = late.builder().on_failure(OnFailure::Open).build().unwrap();
    client.acquire(&[], SHORT).await.unwrap();
    client.check(&[]).await;
    drop(client.reserve(&[], ReserveOptions::default()).await.unwrap());
    drop(client);
    late.listen();
    until(async || late.targets() == ["/v1/deliver?count=2"]).await;
    assert_eq!(late.node.received(), [json!({ "attributes": {}, "cost": 1 })]);
}

#[tokio::test]
async fn a_delivery_is_repeated_unchanged_unless_it_is_invalid() {
    for (status, attempts) in [(401, 2), (403, 2), (404, 2), (503, 2), (400, 1)] {
        let late = LateNode::new();
        let client = late.builder().build().unwrap();
        client.check(&[]).await;
        late.respond(status);
        late.listen();
        until(async || !late.targets().is_empty()).await;
        late.respond(200);
        client.close().await;
        let keys = late.node.headers("idempotency-key");
        assert_eq!(keys.len().min(2), attempts, "{status}");
        assert!(keys.iter().all(|key| *key == keys[0]));
    }
}

#[tokio::test]
async fn at_most_four_deliveries_are_in_flight_and_closing_gives_up() {
    let late = LateNode::new();
    let client = late.builder().without_circuit_breaker().build().unwrap();
    for cost in 1..10 {
        client.check(Charge::new(&[]).cost(cost)).await;
    }
    *lock(&late.node.behaviour) = behaviour("the node hangs");
    late.listen();
    until(async || late.targets().len() == 4).await;
    let began = tokio::time::Instant::now();
    client.close().await;
    assert!((5..15).contains(&began.elapsed().as_secs()));
    assert_eq!(late.targets().len(), 4);
}

#[tokio::test]
async fn a_connection_that_the_node_closed_while_idle_is_not_written_to() {
    for charge in [Charge::new(&[]), Charge::new(&[]).idempotency_key("k")] {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client =
            patient(&format!("http://{}", listener.local_addr().unwrap())).build().unwrap();
        let serve = async move {
            let (stream, _) = listener.accept().await.unwrap();
            drop(listener);
            MockNode::start("admitted").serve(stream).await
        };
        // The node is dropped with its connection as soon as the check is done.
        tokio::select! {
            first = client.check(charge) => assert_eq!(first.outcome(), Outcome::Admitted),
            _ = serve => unreachable!("the client keeps its connection"),
        }
        let second = client.check(charge).await;
        assert!(matches!(second.error(), Some(Error::Unreachable { .. })), "{second:?}");
    }
}

#[tokio::test]
async fn a_remembered_denial_counts_down() {
    let node = MockNode::start("denied");
    let client = patient(&node.url).on_failure(OnFailure::Closed).build().unwrap();
    client.check(&[]).await;
    *lock(&node.behaviour) = behaviour(FAILING);
    sleep(Duration::from_secs(1)).await;
    let denial = client.check(&[]).await;
    let seconds = denial.problem()["retry_after"].as_u64().unwrap();
    assert!(denial.status() == 429 && (20..42).contains(&seconds), "{denial:?}");
    assert!(denial.retry_after().unwrap() <= Duration::from_millis(40_500));
}

#[tokio::test]
async fn a_denial_without_a_retry_time_lasts_until_the_outage_ends() {
    let node = MockNode::start("denied");
    lock(&node.behaviour)["body"]["retry_after_ms"] = Value::Null;
    lock(&node.behaviour)["headers"] = json!({});
    let client = patient(&node.url).without_circuit_breaker().build().unwrap();
    client.check(&[]).await;
    for (case, cost, outcome) in [
        ("admitted", 2, Outcome::Admitted),
        (FAILING, 1, Outcome::Denied),
        (FAILING, 1, Outcome::Denied),
        ("the store may have lost counts", 2, Outcome::Unavailable),
        (FAILING, 1, Outcome::Unavailable),
    ] {
        *lock(&node.behaviour) = behaviour(case);
        assert_eq!(client.check(Charge::new(&[]).cost(cost)).await.outcome(), outcome);
    }
    assert!(client.check(Charge::new(&[]).cost(2)).await.is_allowed(), "a 503 is not remembered");
}

#[tokio::test]
async fn the_oldest_denials_are_evicted() {
    let client = patient(&MockNode::start("denied").url).build().unwrap();
    let denial: Response = client.send_check(&[]).await.unwrap();
    for (count, repeat) in [(MAX_DENIALS + 1, 1), (2_100, 2_000)] {
        let denials = Denials::default();
        let check = |index: usize| index.to_le_bytes().repeat(repeat);
        for index in 0..count {
            denials.remember(&check(index), &denial, 0);
        }
        assert!(denials.recall(&check(0), 0).is_none());
        assert!(denials.recall(&check(count / 2), 0).is_some());
    }
}
