//! `/healthz` and `/readyz` on `listen.http`, for load balancers that can only probe that address. Details are
//! available only on `listen.admin`.

use std::sync::Arc;

use axum::{Router, http::StatusCode, routing::get};

/// Whether checks should be sent to this node.
pub type IsReady = Arc<dyn Fn() -> bool + Send + Sync>;

pub(super) fn routes(is_ready: IsReady) -> Router {
    let readyz = move || {
        let response = if is_ready() {
            (StatusCode::OK, "ready\n")
        } else {
            (StatusCode::SERVICE_UNAVAILABLE, "not ready\n")
        };
        async move { response }
    };
    Router::new().route("/healthz", get(async || "ok\n")).route("/readyz", get(readyz))
}
