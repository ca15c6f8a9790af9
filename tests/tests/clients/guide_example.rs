//! The test in the Rust guide, word for word.

use std::time::Duration;

use axum::{Router, body::Body, http::Request, routing::get};
use tidegate_client::{Client, HeaderKeyExtractor, RateLimitLayer, TestDouble};
use tower::ServiceExt as _;

fn app(client: Client) -> Router {
    let layer = RateLimitLayer::new(client).key(HeaderKeyExtractor::API_KEY);
    Router::new().route("/orders", get(async || "no orders")).layer(layer)
}

#[tokio::test]
async fn a_denied_request_gets_429() {
    let tidegate = TestDouble::new();
    tidegate.deny("minute", Duration::from_secs(30));

    let request = Request::get("/orders").header("x-api-key", "acme").body(Body::empty()).unwrap();
    let response = app(tidegate.client()).oneshot(request).await.unwrap();

    assert_eq!(response.status(), 429);
    assert_eq!(response.headers()["retry-after"], "30");
    assert_eq!(tidegate.checks()[0].attributes["api_key"], "acme");
}
