//! `/v1/reserve`, `/v1/settle`, `/v1/refund`, and checks with an `Idempotency-Key`.

use tidegate_core::{check::Reservation, store::HoldId, time::StoreTime};

use super::*;

async fn named(front: &HttpService, uri: &str, name: &str, body: &'static str) -> Reply {
    let request = Request::post(uri).header("Idempotency-Key", name).body(body.into()).unwrap();
    send(front.clone(), request).await
}

#[tokio::test]
async fn reserve_returns_decision_and_token() {
    let reservation = Reservation::new(HoldId(7), StoreTime(1), Micros::ZERO, Vec::new());
    let mut decision = admitted();
    decision.reservation = Some(Box::new(reservation));
    let (limiter, front) = FakeLimiter::deciding(decision).into_service();
    let body = r#"{"attributes":{"api_key":"k"},"cost":3,"ttl_ms":2500}"#;
    let reply = named(&front, "/v1/reserve", "again", body).await;
    assert_eq!(reply.status, 200);
    assert_eq!(reply.header("x-ratelimit-limit"), Some("5000"));
    let json = reply.json();
    assert_eq!((&json["reservation"], &json["allowed"]), (&"token-7".into(), &true.into()));
    assert_eq!(json["limits"].as_array().map(Vec::len), Some(2));
    let options = (Some("again".to_owned()), Some(Duration::from_millis(2_500)));
    assert_eq!(*limiter.options.lock(), [options]);
    assert_eq!(limiter.asked.lock()[0].1, 3);
}

#[tokio::test]
async fn denied_reservation_has_no_token() {
    let (_, front) = FakeLimiter::deciding(denied()).into_service();
    let reply = post(&front, "/v1/reserve", r#"{"attributes":{},"ttl_ms":1}"#).await;
    assert_eq!((reply.status.as_u16(), reply.json()["reservation"].is_null()), (429, true));
    assert!(reply.json().as_object().unwrap().contains_key("reservation"));
}

#[tokio::test]
async fn validates_reservation_options() {
    let (limiter, front) = FakeLimiter::deciding(admitted()).into_service();
    for (body, field) in [
        (r#"{"attributes":{}}"#, "ttl_ms"),
        (r#"{"attributes":{},"ttl_ms":0}"#, "ttl_ms"),
        (r#"{"attributes":{},"ttl_ms":86400001}"#, "ttl_ms"),
        (r#"{"attributes":{},"ttl_ms":"1s"}"#, "ttl_ms"),
        (r#"{"attributes":{},"ttl_ms":1,"ttl_ms":1}"#, "ttl_ms"),
        (r#"{"attributes":{},"ttl_ms":1,"window_id":1}"#, "window_id"),
        (r#"{"attributes":{},"ttl_ms":1,"on_expiry":"keep"}"#, "on_expiry"),
        (r#"{"attributes":{},"ttl_ms":1,"on_expiry":1}"#, "on_expiry"),
    ] {
        let reply = post(&front, "/v1/reserve", body).await;
        assert_eq!(reply.problem(), (400, vec![field.to_owned()]), "{body}");
    }
    assert!(limiter.asked.lock().is_empty());
}

#[tokio::test]
async fn settle_returns_charged_amount() {
    let fake = FakeLimiter { settles: Ok(2), ..FakeLimiter::deciding(admitted()) };
    let (limiter, front) = fake.into_service();
    let reply = post(&front, "/v1/settle", r#"{"reservation":"t","actual":2}"#).await;
    assert!(
        reply.body.ends_with(r#"],"settled":true,"charged":2,"reservation":null}"#),
        "{}",
        reply.body
    );
    assert_eq!((reply.status.as_u16(), reply.header("x-ratelimit-limit")), (200, Some("5000")));
    let reply = post(&front, "/v1/refund", r#"{"reservation":"t"}"#).await;
    assert_eq!(reply.status, 200);
    let body = r#"{"attributes":{"api_key":"k"},"cost":4,"window_id":480211}"#;
    assert_eq!(named(&front, "/v1/refund", "n", body).await.status, 200);
    let reported = [("t".to_owned(), 2), ("t".to_owned(), 0), ("480211 Some(\"n\")".to_owned(), 4)];
    assert_eq!(*limiter.settled.lock(), reported);
}

#[tokio::test]
async fn settle_errors_explain_cause() {
    for (error, status, detail) in [
        (
            SettleError::NotFound,
            404,
            "there is no such reservation or window in this region: it has expired, never existed, or was signed with a \
             secret that has been removed. `on_expiry` has applied to an expired reservation",
        ),
        (
            SettleError::IdempotencyMismatch,
            422,
            "`Idempotency-Key` was already used for a different request: use a new key",
        ),
        (
            SettleError::StoreUnavailable,
            503,
            "the region's store is unavailable: try again in a moment. A repeated request takes effect only once",
        ),
    ] {
        let fake = FakeLimiter { settles: Err(error), ..FakeLimiter::deciding(admitted()) };
        let (_, front) = fake.into_service();
        let reply = post(&front, "/v1/settle", r#"{"reservation":"t","actual":2}"#).await;
        assert_eq!(reply.problem().0, status);
        assert_eq!(reply.json()["detail"], detail);
    }
    let (limiter, front) = FakeLimiter::deciding(admitted()).into_service();
    for (uri, body, field) in [
        ("/v1/settle", r#"{"reservation":"t","actual":-1}"#, "actual"),
        ("/v1/settle", r#"{"reservation":"t","actual":"2"}"#, "actual"),
        ("/v1/settle", r#"{"reservation":"t"}"#, "body"),
        ("/v1/settle", r#"{"reservation":"t","actual":1,"more":1}"#, "body"),
        ("/v1/refund", r#"{"reservation":"t","actual":1}"#, "body"),
        ("/v1/refund", r#"{"attributes":{},"cost":1}"#, "window_id"),
        ("/v1/refund", r#"{"attributes":{},"costs":{"a":1},"window_id":1}"#, "costs"),
        ("/v1/settle", r#"{"reservation":"t","costs":{"a":-1}}"#, "body"),
        ("/v1/check", r#"{"attributes":{},"costs":{"a":1,"a":1}}"#, "costs"),
        ("/v1/check", r#"{"attributes":{},"costs":{},"costs":{}}"#, "costs"),
        ("/v1/check/batch", r#"{"checks":[{"attributes":{},"costs":8}]}"#, "checks[0].costs"),
        ("/v1/refund", "nothing", "body"),
    ] {
        let reply = post(&front, uri, body).await;
        assert_eq!(reply.problem(), (400, vec![field.to_owned()]), "{uri} {body}");
    }
    assert!(limiter.settled.lock().is_empty());
}

#[tokio::test]
async fn idempotency_key_is_accepted_except_in_batches() {
    let (limiter, front) = FakeLimiter::deciding(admitted()).into_service();
    let body = r#"{"attributes":{}}"#;
    assert_eq!(named(&front, "/v1/check", "a", body).await.status, 200);
    let request = Request::get("/check?api_key=k").header("Idempotency-Key", "b");
    assert_eq!(send(front.clone(), request.body(Body::empty()).unwrap()).await.status, 200);
    let options = [(Some("a".to_owned()), None), (Some("b".to_owned()), None)];
    assert_eq!(*limiter.options.lock(), options);
    let mismatch = named(&front, "/v1/check", "another's", body).await;
    assert_eq!(mismatch.problem().0, 422);
    let detail = "`Idempotency-Key` was already used for a different request, or the limits have changed since. Use \
                  a new key only for a new request, since it is charged again";
    assert_eq!(mismatch.json()["detail"], detail);
    let wrong = (400, vec!["Idempotency-Key".to_owned()]);
    let batch = named(&front, "/v1/check/batch", "a", r#"{"checks":[{"attributes":{}}]}"#).await;
    assert_eq!(batch.problem(), wrong);
    let long: &'static str = Box::leak("x".repeat(256).into_boxed_str());
    for name in ["", long] {
        assert_eq!(named(&front, "/v1/check", name, body).await.problem(), wrong);
    }
}

#[tokio::test]
async fn reports_and_request_limits_require_token() {
    let (limiter, front) = FakeLimiter::deciding(admitted()).into_service();
    for (uri, body) in [
        ("/v1/report", r#"{"attributes":{}}"#),
        ("/v1/check", r#"{"attributes":{},"limits":[{"name":"l","quota":9}]}"#),
    ] {
        let reply = post(&front, uri, body).await;
        assert!(reply.status == 403 && reply.body.contains("listen.token_file"), "{}", reply.body);
    }
    assert!(limiter.asked.lock().is_empty());
}
