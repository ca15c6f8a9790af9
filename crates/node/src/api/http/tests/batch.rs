//! `POST /v1/check/batch`.

use super::*;

#[tokio::test]
async fn results_come_in_order() {
    let decide = |attributes: &Attributes<'_>, _| match attribute(attributes, "api_key") {
        Some("good") => Ok(admitted()),
        Some("bad") => Ok(denied()),
        _ => Ok(unmatched()),
    };
    let (limiter, front) = FakeLimiter::new(decide).into_service();
    let body = r#"{"checks":[{"attributes":{"api_key":"good"},"cost":2},
        {"attributes":{"api_key":"bad"}},{"attributes":{}},{"attributes":{"api_key":"good"}}]}"#;
    let reply = post(&front, "/v1/check/batch", body).await;
    assert_eq!(reply.status, 200);
    assert_eq!(reply.header("ratelimit"), None);
    let batch = reply.json();
    assert_eq!(batch.as_object().unwrap().len(), 1);
    let results = batch["results"].as_array().unwrap();
    let allowed: Vec<_> = results.iter().map(|r| r["allowed"].as_bool().unwrap()).collect();
    assert_eq!(allowed, [true, false, true, true]);
    assert_eq!(results[0]["cost"], 2);
    assert_eq!(results[2]["policy"], Value::Null);
    let alone = post(&front, "/v1/check", r#"{"attributes":{"api_key":"bad"}}"#).await.json();
    assert_eq!(results[1], alone, "the same as asked alone");
    let costs: Vec<u64> = limiter.asked.lock().iter().map(|(_, cost)| *cost).collect();
    assert_eq!(costs[..4], [2, 1, 1, 1]);
}

#[tokio::test]
async fn accepts_1000_checks() {
    let (limiter, front) = FakeLimiter::deciding(unmatched()).into_service();
    let body = format!(r#"{{"checks":[{}]}}"#, vec![r#"{"attributes":{}}"#; 1000].join(","));
    let reply = post(&front, "/v1/check/batch", body).await;
    assert_eq!(reply.json()["results"].as_array().unwrap().len(), 1000);
    assert_eq!(limiter.asked.lock().len(), 1000);
}
