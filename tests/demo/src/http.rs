//! Sends requests to nodes over HTTP.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::{Method, Request, StatusCode};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use serde_json::Value;
use tokio::time::timeout;

/// Only detects a node that hangs. The demo makes no claim about latency.
const TIMEOUT: Duration = Duration::from_secs(30);

/// An HTTP client with connection pooling.
#[derive(Debug, Clone)]
pub(crate) struct Http(Client<HttpConnector, Full<Bytes>>);

impl Http {
    pub(crate) fn new() -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        Self(Client::builder(TokioExecutor::new()).build(connector))
    }

    /// Sends a request, and returns the response's status and JSON body (null if empty).
    pub(crate) async fn request(
        &self,
        method: Method,
        url: &str,
        body: Option<&Value>,
    ) -> Result<(StatusCode, Value), String> {
        let wrong = |error: &dyn std::fmt::Display| format!("{method} {url}: {error}");
        let text = body.map(Value::to_string).unwrap_or_default();
        let request = Request::builder()
            .method(&method)
            .uri(url)
            .header("content-type", "application/json")
            .body(Full::from(text))
            .map_err(|error| wrong(&error))?;
        let send_and_read = async {
            let response = self.0.request(request).await.map_err(|error| wrong(&error))?;
            let status = response.status();
            let body = response.into_body().collect().await.map_err(|error| wrong(&error))?;
            Ok::<_, String>((status, body.to_bytes()))
        };
        let late = |_| format!("{method} {url}: no response within {TIMEOUT:?}");
        let (status, body) = timeout(TIMEOUT, send_and_read).await.map_err(late)??;
        let json = if body.is_empty() {
            Value::Null
        } else {
            serde_json::from_slice(&body).map_err(|error| wrong(&error))?
        };
        Ok((status, json))
    }

    /// Sends a request, and fails unless the status is 200.
    pub(crate) async fn request_ok(
        &self,
        method: Method,
        url: &str,
        body: Option<&Value>,
    ) -> Result<Value, String> {
        match self.request(method.clone(), url, body).await? {
            (StatusCode::OK, json) => Ok(json),
            (status, json) => Err(format!("{method} {url}: {status} {json}")),
        }
    }
}
