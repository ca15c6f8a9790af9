//! Webhook ingress on `webhook.listen`, the only listener that may be exposed to untrusted clients.

use std::{io, sync::Arc};

use axum::{
    Router,
    extract::{Path, Request, State},
    http::{StatusCode, header::RETRY_AFTER},
    response::{IntoResponse as _, Response},
    routing::{get, post},
};
use serde_json::json;
use tidegate_listener::{
    Connections, HttpService, Listener, body, connections, method_not_allowed, not_found,
    problem::HttpProblem, response,
};
use tidegate_webhook::{Admission, Sender, WebhookError, Webhooks};

/// The `Retry-After` value, in seconds, for a delivery that could not be queued.
const RETRY_AFTER_SECS: &str = "60";

/// Accepts deliveries until `shutdown` completes and in-flight requests finish.
pub async fn serve(
    listener: Listener,
    webhooks: Arc<Webhooks>,
    connections: Arc<Connections>,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let router = Router::new()
        .route("/webhooks/{sender}", post(receive))
        .route("/healthz", get(async || "ok\n"))
        .with_state(webhooks)
        .fallback(not_found)
        .method_not_allowed_fallback(method_not_allowed);
    connections::serve(listener, HttpService::new(router), (), connections, shutdown).await
}

/// The sender that a path names.
pub(super) fn sender<'a>(webhooks: &'a Webhooks, name: &str) -> Result<&'a Sender, HttpProblem> {
    let unknown = || {
        HttpProblem::new(StatusCode::NOT_FOUND, "there is no [webhook.sender.NAME] with this name")
    };
    webhooks.sender(name).ok_or_else(unknown)
}

async fn receive(
    State(webhooks): State<Arc<Webhooks>>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Response, HttpProblem> {
    let sender = sender(&webhooks, &name)?;
    let (head, body) = request.into_parts();
    let body = body::read_webhook(body, webhooks.max_body_bytes())
        .await
        .inspect_err(|_| sender.count_unread())?;
    let retry_later = |detail| {
        let problem = HttpProblem::new(StatusCode::SERVICE_UNAVAILABLE, detail);
        ([(RETRY_AFTER, RETRY_AFTER_SECS)], problem).into_response()
    };
    Ok(match webhooks.accept(sender, &head.headers, &body).await {
        Ok(Admission::Full) => retry_later("the queue is full: send this delivery again later"),
        Ok(taken) => {
            let status =
                if taken == Admission::Queued { StatusCode::ACCEPTED } else { StatusCode::OK };
            response::json(status, &json!({ "result": taken.as_str() }))
        }
        Err(WebhookError::StoreUnavailable) => {
            retry_later("the queue is unavailable: send this delivery again later")
        }
        Err(WebhookError::Invalid(reason)) => {
            HttpProblem::new(StatusCode::FORBIDDEN, reason.to_string()).into_response()
        }
    })
}
