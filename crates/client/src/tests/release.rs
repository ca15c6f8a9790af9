//! Slots and reservations are held for exactly as long as the work lasts.

use std::convert::Infallible;

use http_body_util::BodyExt as _;
use hyper::{Request, Response};
use tokio::{
    net::TcpListener,
    task::JoinSet,
    time::{sleep, timeout},
};
use tower::{Layer as _, ServiceExt as _, service_fn};

use super::*;
use crate::{Charge, GlobalKeyExtractor, OnFailure, RateLimitLayer, ReserveOptions};

/// A node whose responses all carry a token, and a client of it.
fn node_with_tokens() -> (Arc<MockNode>, Client) {
    let node = MockNode::start("admitted");
    lock(&node.behaviour)["body"]["reservation"] = "token".into();
    let client = patient(&node.url).build().unwrap();
    (node, client)
}

fn releases(node: &MockNode) -> usize {
    node.received().iter().filter(|body| body["reservation"] == "token").count()
}

#[tokio::test]
async fn the_layer_releases_when_the_body_ends_or_is_dropped() {
    for reserves in [false, true] {
        let (node, client) = node_with_tokens();
        let mut layer = RateLimitLayer::new(client).key(GlobalKeyExtractor);
        if reserves {
            layer = layer.reserve(Duration::from_secs(300));
        }
        let handler = async |_: Request<()>| Ok::<_, Infallible>(Response::new("body".to_owned()));
        let service = layer.layer(service_fn(handler));

        let mut streamed = service.clone().oneshot(Request::new(())).await.unwrap().into_body();
        let abandoned = service.oneshot(Request::new(())).await.unwrap();
        sleep(SHORT).await;
        assert_eq!(releases(&node), 0);

        while streamed.frame().await.is_some() {}
        until(async || releases(&node) == 1).await;
        drop(abandoned);
        until(async || releases(&node) == 2).await;
    }
}

#[tokio::test]
async fn the_layer_releases_when_the_service_fails() {
    let (node, client) = node_with_tokens();
    let handler = async |_: Request<()>| Err::<Response<String>, _>("failure");
    let service = RateLimitLayer::new(client).key(GlobalKeyExtractor).layer(service_fn(handler));
    service.oneshot(Request::new(())).await.unwrap_err();
    until(async || releases(&node) == 1).await;
}

#[tokio::test]
async fn a_caller_cancelled_during_its_check_or_shaper_delay_releases() {
    for (callers, after_ms) in [(1, 200), (3, 200), (1, 0)] {
        let (node, client) = node_with_tokens();
        lock(&node.behaviour)["after_ms"] = after_ms.into();
        lock(&node.behaviour)["body"]["delay_ms"] = 60_000.into();
        let acquire = async |client: Client| client.acquire(&[], SHORT).await;
        let requests: JoinSet<_> = vec![client; callers].into_iter().map(acquire).collect();
        until(async || !node.received().is_empty()).await;
        drop(requests);
        until(async || releases(&node) == callers).await;
    }
}

#[tokio::test]
async fn shared_checks_keep_their_slots_until_released() {
    let (node, client) = node_with_tokens();
    let (released, dropped) = tokio::join!(client.check(&[]), client.check(&[]));
    drop(dropped);
    released.release().await;
    released.release().await;
    client.close().await;
    assert_eq!(releases(&node), 1);
}

#[tokio::test]
async fn a_timeout_half_closes_the_connection() {
    for path in ["check", "check/lines", "reserve"] {
        let frozen = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", frozen.local_addr().unwrap());
        let client = patient(&url).timeout(SHORT).build().unwrap();
        match path {
            "check" => drop(client.check(&[]).await),
            "check/lines" => drop(tokio::join!(client.check(&[]), client.check(&[]))),
            _ => drop(client.reserve(&[], ReserveOptions::default()).await),
        }

        let (mut stream, _) = frozen.accept().await.unwrap();
        let mut request = String::new();
        let closed = timeout(Duration::from_secs(10), stream.read_to_string(&mut request));
        closed.await.expect("the connection is still open").unwrap();
        assert!(request.starts_with(&format!("POST /v1/{path} ")), "{request}");
    }
}

#[tokio::test]
async fn slots_in_a_response_that_arrives_after_the_timeout_are_released() {
    let (node, _) = node_with_tokens();
    lock(&node.behaviour)["after_ms"] = 600.into();
    let client = patient(&node.url).timeout(Duration::from_millis(10)).build().unwrap();
    tokio::join!(client.check(&[]), client.check(&[]));
    until(async || releases(&node) >= 2).await;
}

#[tokio::test]
async fn a_reservation_renews_itself_until_it_ends_and_keeps_its_estimate() {
    let (node, client) = node_with_tokens();
    let options = ReserveOptions { ttl: SHORT, ..ReserveOptions::default() };
    let estimate = Charge::new(&[]).costs(&[("tokens", 800)]);
    let reservation = client.reserve(estimate, options).await.unwrap();
    lock(&node.behaviour)["body"]["reservation"] = "renewed".into();
    until(async || node.received().len() >= 3).await;
    reservation.settle().await;
    sleep(SHORT).await;

    let received = node.received();
    assert_eq!(received[0]["on_expiry"], "charge");
    let renewal = json!({ "reservation": "token", "actual": 0, "costs": {}, "final": false });
    assert_eq!(received[1], renewal);
    let settlement = json!({ "reservation": "renewed", "costs": {}, "final": true });
    assert_eq!(received.last(), Some(&settlement));
}

#[tokio::test]
async fn a_slot_granted_after_a_stall_of_several_seconds_is_released() {
    let (node, _) = node_with_tokens();
    lock(&node.behaviour)["after_ms"] = 3_500.into();
    let client = Client::new(&node.url).unwrap();
    // On a busy machine, the timeout stretches and the response may arrive in time.
    if client.send_check(&[]).await.is_err() {
        until(async || releases(&node) > 0).await;
    }
}

#[tokio::test]
async fn a_late_reservation_is_cancelled_whether_it_failed_open_or_closed() {
    let scenario = async |on_failure| {
        let (node, _) = node_with_tokens();
        lock(&node.behaviour)["after_ms"] = 1_800.into();
        let client = Client::new(&node.url).unwrap();
        let result =
            client.reserve_or(Charge::new(&[]), ReserveOptions::default(), on_failure).await;
        // On a busy machine, the timeout stretches and the response may arrive in time.
        let was_in_time = result.is_ok_and(|reservation| reservation.admission().error().is_none());
        until(async || releases(&node) > 0).await;
        let cancellation = json!({ "reservation": "token" });
        assert_eq!(node.received()[1] == cancellation, !was_in_time);
    };
    tokio::join!(scenario(Some(OnFailure::Open)), scenario(Some(OnFailure::Closed)));
}

#[tokio::test]
async fn a_late_reservation_is_cancelled_if_its_retry_succeeded() {
    let (slow, _) = node_with_tokens();
    lock(&slow.behaviour)["after_ms"] = 1_800.into();
    let healthy = MockNode::start("admitted");
    // The rotation starts at the second node.
    let client = Client::builder().node(&healthy.url).node(&slow.url).build().unwrap();
    let _reservation = client.reserve(&[], ReserveOptions::default()).await.unwrap();

    // On a busy machine, the timeout stretches and the response may arrive in time.
    if !healthy.received().is_empty() {
        let cancellation = json!({ "reservation": "token" });
        until(async || [slow.received(), healthy.received()].concat().contains(&cancellation))
            .await;
    }
}

#[tokio::test]
async fn reservation_renews_within_slot_window_until_expired() {
    let (node, client) = node_with_tokens();
    lock(&node.behaviour)["body"]["limits"] = json!([{
        "policy": "jobs", "name": "slots", "algorithm": "concurrency", "window_ms": 90,
        "quota": 1, "window_id": 0, "scope": "region", "allowed": true,
        "used": 1, "remaining": 0, "reset_after_ms": 90,
    }]);
    let mut reservation = client.reserve(&[], ReserveOptions::default()).await.unwrap();
    until(async || releases(&node) > 0).await;
    assert!(reservation.use_cost(1).await);

    let problem = json!({ "title": "Not Found", "status": 404, "detail": "expired" });
    *lock(&node.behaviour) = json!({ "status": 404, "headers": {}, "body": problem });
    sleep(SHORT).await;
    assert!(!reservation.use_cost(1).await);
}
