//! `POST /v1/cluster/open`: an operator opens `strict` and `bounded` limits whose store may have lost counts.

use std::time::Duration;

use axum::{body::Body, extract::State, http::StatusCode, response::Response};
use serde::{Deserialize, Serialize};
use tidegate_listener::{
    body::{self, BODY_BYTES_MAX},
    problem::HttpProblem,
    response,
};
use tokio::time::{self, Instant};

use super::AdminState;
use crate::api::http::parse_body;

/// How long the store may take.
const WAIT_MAX: Duration = Duration::from_secs(3);
const LOOK_EVERY: Duration = Duration::from_millis(20);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OpenRequest {
    region: String,
}

#[derive(Serialize)]
struct OpenResponse {
    region: String,
    open: bool,
}

/// Answers when the store is open, or 503 if it is not after three seconds.
pub(super) async fn open(State(node): AdminState, body: Body) -> Result<Response, HttpProblem> {
    let body = body::read(body, BODY_BYTES_MAX).await?;
    let OpenRequest { region } = parse_body(&body)?;
    let own = node.region();
    if region != own {
        let detail = format!("this node is in `{own}`: send this request to a node in `{region}`");
        return Err(HttpProblem::new(StatusCode::CONFLICT, detail));
    }
    node.open_rights();
    let until = Instant::now() + WAIT_MAX;
    while !node.rights_are_open() {
        if Instant::now() >= until {
            let detail = "the limits still refuse all requests: `/readyz` says why";
            return Err(HttpProblem::new(StatusCode::SERVICE_UNAVAILABLE, detail));
        }
        time::sleep(LOOK_EVERY).await;
    }
    Ok(response::json(StatusCode::OK, &OpenResponse { region, open: true }))
}
