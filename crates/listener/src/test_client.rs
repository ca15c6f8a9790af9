//! A client for tests: calls a service in process.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

use axum::{
    body::Body,
    http::{HeaderMap, Request, StatusCode},
};
use http_body_util::BodyExt as _;
use serde_json::Value;
use tower::ServiceExt as _;

use super::HttpService;

/// A response, read to its end.
pub struct Reply {
    /// The HTTP status.
    pub status: StatusCode,
    /// The headers.
    pub headers: HeaderMap,
    /// The body, which must be UTF-8.
    pub body: String,
}

impl Reply {
    /// The body as JSON.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|e| panic!("{e} in {:?}", self.body))
    }

    /// The value of a header.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().expect("visible ASCII"))
    }

    /// Asserts that the body is a well-formed problem, and returns its status and invalid fields.
    pub fn problem(&self) -> (u16, Vec<String>) {
        assert_eq!(self.header("content-type"), Some("application/problem+json"), "{}", self.body);
        let problem = self.json();
        let keys: Vec<_> = problem.as_object().unwrap().keys().cloned().collect();
        for key in ["type", "title", "status", "detail", "errors"] {
            assert!(keys.iter().any(|k| k == key), "{key} is missing in {}", self.body);
        }
        assert_eq!(keys.len(), 5, "{}", self.body);
        assert_eq!(problem["status"], self.status.as_u16());
        assert!(!problem["detail"].as_str().unwrap().is_empty());
        let errors = problem["errors"].as_array().unwrap();
        let fields = errors.iter().map(|error| {
            assert!(!error["message"].as_str().unwrap().is_empty());
            error["field"].as_str().unwrap().to_owned()
        });
        (self.status.as_u16(), fields.collect())
    }
}

/// Sends a request, and reads the response to its end.
pub async fn send(front: HttpService, request: Request<Body>) -> Reply {
    let response = front.oneshot(request).await.unwrap_or_else(|never| match never {});
    let (parts, body) = response.into_parts();
    let body = body.collect().await.expect("bodies are in memory").to_bytes();
    let body = String::from_utf8(body.to_vec()).expect("bodies are text");
    assert!(parts.headers.contains_key("x-request-id"), "every response has an id");
    Reply { status: parts.status, headers: parts.headers, body }
}

/// Sends a `GET`.
pub async fn get(front: &HttpService, uri: &str) -> Reply {
    send(front.clone(), Request::get(uri).body(Body::empty()).unwrap()).await
}

/// Sends a `POST`.
pub async fn post(front: &HttpService, uri: &str, body: impl Into<Body>) -> Reply {
    send(front.clone(), Request::post(uri).body(body.into()).unwrap()).await
}
