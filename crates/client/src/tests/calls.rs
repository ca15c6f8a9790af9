//! Request encoding, and parsing of responses and errors.

use std::{sync::Arc, time::Duration};

use axum::{Router, body::Body, extract::Request, http::Response, routing::post};
use http_body_util::BodyExt as _;
use tokio::{
    io::AsyncReadExt as _,
    net::TcpListener,
    sync::{Notify, mpsc},
};

use super::patient;
use crate::{Charge, Client, Error, OnExpiry, ReserveOptions};

const DENIAL: &str = concat!(
    r#"{"allowed":false,"policy":"public-api","limit":"hourly","quota":5000,"cost":2,"#,
    r#""remaining":0,"reset_after_ms":123000,"retry_after_ms":122300,"reason":"limit","#,
    r#""shadow":false,"degraded":false,"consistency":"eventual","staleness_ms":140,"limits":["#,
    r#"{"policy":"public-api","name":"hourly","quota":5000,"window_ms":3600000,"#,
    r#""window_id":480211,"algorithm":"fixed-window","scope":"global","consistency":"eventual","#,
    r#""allowed":false,"used":5000,"remaining":0,"reset_after_ms":123000,"#,
    r#""retry_after_ms":122300,"staleness_ms":140}]}"#
);
const UNMATCHED: &str = concat!(
    r#"{"allowed":true,"policy":null,"limit":null,"quota":null,"cost":1,"remaining":null,"#,
    r#""reset_after_ms":null,"retry_after_ms":null,"reason":null,"shadow":false,"#,
    r#""degraded":false,"consistency":null,"staleness_ms":null,"limits":[],"later":1}"#
);

/// Starts a server that responds to every check with this status and body. Returns a client and a channel of request
/// bodies.
async fn server(status: u16, body: &'static str) -> (Client, mpsc::Receiver<String>) {
    let (sender, bodies) = mpsc::channel(8);
    let respond = move |request: Request| async move {
        let received = request.into_body().collect().await.unwrap().to_bytes();
        sender.send(String::from_utf8(received.to_vec()).unwrap()).await.unwrap();
        Response::builder().status(status).body(Body::from(body)).unwrap()
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    tokio::spawn(async move {
        axum::serve(listener, Router::new().route("/v1/check", post(respond))).await
    });
    (patient(&url).build().unwrap(), bodies)
}

#[tokio::test]
async fn parses_allowed_and_denied_responses() {
    let (client, mut bodies) = server(429, DENIAL).await;
    let response = client
        .send_check(Charge::new(&[("api_key", "a \"b\""), ("route", "/x")]).cost(2))
        .await
        .unwrap();
    let expected = r#"{"attributes":{"api_key":"a \"b\"","route":"/x"},"cost":2}"#;
    assert_eq!(bodies.recv().await.unwrap(), expected);
    assert_eq!((response.status, response.allowed), (429, false));
    assert_eq!(response.raw, DENIAL);
    assert_eq!(response.decision.retry_after_ms, Some(122_300));
    assert_eq!(response.decision.limits[0].name, "hourly");

    let (client, _bodies) = server(200, UNMATCHED).await;
    let response = client.send_check(&[]).await.unwrap();
    assert_eq!((response.status, response.allowed), (200, true));
    assert_eq!(response.decision.policy, None, "an unknown field is ignored");
}

#[tokio::test]
async fn rejection_lists_every_field_error() {
    let problem = concat!(
        r#"{"type":"about:blank","title":"Bad Request","status":400,"detail":"2 mistakes","#,
        r#""errors":[{"field":"cost","message":"too small"},{"field":"x","message":"unknown"}]}"#
    );
    let (client, _bodies) = server(400, problem).await;
    let error = client.send_check(Charge::new(&[]).cost(0)).await.unwrap_err();
    let Error::Rejected(problem) = &error else { panic!("{error:?}") };
    assert_eq!((problem.status, problem.errors.len()), (400, 2));
    let text = error.to_string();
    assert!(text.contains("cost: too small") && text.contains("x: unknown"), "{text}");
}

#[tokio::test]
async fn unrecognized_response_is_an_error() {
    for (status, body) in
        [(200, "<html>hello</html>"), (404, "nothing here"), (429, "{}"), (200, r#"{"ok":1}"#)]
    {
        let (client, _bodies) = server(status, body).await;
        let error = client.send_check(&[]).await.unwrap_err();
        assert!(
            matches!(&error, Error::InvalidResponse { status: s, excerpt, .. }
                if *s == status && excerpt == body),
            "{error:?}"
        );
    }
}

#[tokio::test]
async fn a_port_without_a_server_is_unreachable() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    drop(listener);
    let error = patient(&url).build().unwrap().send_check(&[]).await.unwrap_err();
    assert!(matches!(error, Error::Unreachable { .. }), "{error:?}");
    assert!(error.to_string().contains(&url), "{error}");
}

#[tokio::test]
async fn unresponsive_server_times_out() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let received = Arc::new(Notify::new());
    let notify = received.clone();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut buffer = [0; 4096];
        while stream.read(&mut buffer).await.is_ok_and(|n| n > 0) {
            notify.notify_one();
        }
    });
    let deadline = Duration::from_millis(100);
    let client = patient(&url).timeout(deadline).build().unwrap();
    let error = client.send_check(&[]).await.unwrap_err();
    assert!(matches!(error, Error::TimedOut { after, .. } if after == deadline), "{error:?}");
    received.notified().await;
}

#[tokio::test]
async fn does_not_retry_on_broken_connection() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (sender, mut accepted) = mpsc::channel(8);
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut byte = [0; 1];
            stream.read_exact(&mut byte).await.unwrap();
            sender.send(()).await.unwrap();
        }
    });
    let error = patient(&url).build().unwrap().send_check(&[]).await.unwrap_err();
    assert!(matches!(error, Error::Interrupted { .. }), "{error:?}");
    accepted.recv().await.unwrap();
    assert!(accepted.try_recv().is_err(), "one request, one connection");
}

#[tokio::test]
async fn reuses_connections() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (sender, mut peers) = mpsc::channel(8);
    let respond = move |request: Request| async move {
        let peer = request.extensions().get::<axum::extract::ConnectInfo<std::net::SocketAddr>>();
        sender.send(peer.unwrap().0).await.unwrap();
        UNMATCHED
    };
    let router = Router::new().route("/v1/check", post(respond));
    let router = router.into_make_service_with_connect_info::<std::net::SocketAddr>();
    tokio::spawn(async move { axum::serve(listener, router).await });
    let client = patient(&url).build().unwrap();
    client.send_check(&[]).await.unwrap();
    client.clone().send_check(&[]).await.unwrap();
    assert_eq!(peers.recv().await.unwrap(), peers.recv().await.unwrap());
}

#[test]
fn validates_urls() {
    for good in
        ["http://127.0.0.1:8080", "http://[::1]:8080/", "http://node/prefix", "unix:/run/node.sock"]
    {
        Client::new(good).unwrap();
    }
    assert_eq!(Client::new("https://node").is_ok(), cfg!(feature = "tls"));
    for bad in ["", "127.0.0.1:8080", "ftp://node", "/v1", "http://n?x=1", "h ttp", "unix:"] {
        let error = Client::new(bad).unwrap_err().to_string();
        assert!(error.contains(bad) && error.contains("try `http://"), "{error}");
    }
}

/// Starts a server that echoes each request's path, idempotency key and body.
async fn echo(status: u16) -> Client {
    let respond = move |request: Request| async move {
        let key = request.headers().get("idempotency-key").cloned();
        let path = request.uri().path().to_owned();
        let body = request.into_body().collect().await.unwrap().to_bytes();
        let echoed = format!("{path} {key:?} {}", String::from_utf8_lossy(&body));
        let settled = serde_json::json!({ "settled": true, "charged": echoed.len() });
        let problem = serde_json::json!({ "title": "t", "status": status, "detail": echoed });
        let body = if status == 200 { settled } else { problem };
        Response::builder().status(status).body(Body::from(body.to_string())).unwrap()
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    tokio::spawn(async move { axum::serve(listener, Router::new().fallback(respond)).await });
    patient(&url).build().unwrap()
}

#[tokio::test]
async fn each_method_sends_its_request_to_its_endpoint() {
    let client = echo(404).await;
    let echoed = |error: Error| match error {
        Error::Rejected(problem) => problem.detail,
        other => panic!("{other:?}"),
    };
    let k = [("k", "v")];
    let charge = Charge::new(&k).cost(3);
    let ttl = Duration::from_millis(1_500);
    let terms = ReserveOptions { ttl, on_expiry: OnExpiry::Charge };
    let reserved = client.reserve(charge.idempotency_key("a"), terms).await.unwrap_err();
    assert_eq!(
        echoed(reserved.error().unwrap().clone()),
        r#"/v1/reserve Some("a") {"attributes":{"k":"v"},"cost":3,"on_expiry":"charge","ttl_ms":1500}"#
    );
    let limit =
        crate::CustomLimit { name: "l", scope: Some("region"), ..crate::CustomLimit::default() };
    assert_eq!(
        echoed(client.refund(charge.limits(&[limit]), 7).await.unwrap_err()),
        r#"/v1/refund None {"attributes":{"k":"v"},"cost":3,"limits":[{"name":"l","quota":0,"scope":"region"}],"window_id":7}"#
    );
    let bad = client.send_check(charge.idempotency_key("a\nb")).await;
    assert!(matches!(bad, Err(Error::InvalidIdempotencyKey(_))), "{bad:?}");

    let settled = echo(200).await.refund(charge, 7).await.unwrap();
    assert!(settled.settled && settled.charged > 0);
}
