//! `grpc.health.v1.Health`. All services report `SERVING` while the node accepts checks and is not draining.

use std::time::Duration;

use axum::{Router, extract::State, response::Response, routing::post};
use futures_util::{StreamExt as _, stream};
use tokio::time::sleep;
use tonic::Status;
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus,
};

use crate::{
    IsReady,
    call::{self, GrpcCall},
};

/// The empty name means the whole node. Probes that were written for envoyproxy/ratelimit use `ratelimit`.
const SERVICES: [&str; 4] = [
    "",
    "ratelimit",
    "envoy.service.ratelimit.v3.RateLimitService",
    "envoy.service.auth.v3.Authorization",
];
/// How often a watch reads the node's state.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn routes(is_ready: IsReady) -> Router {
    Router::new()
        .route("/grpc.health.v1.Health/Check", post(check))
        .route("/grpc.health.v1.Health/Watch", post(watch))
        .with_state(is_ready)
}

async fn check(State(is_ready): State<IsReady>, call: GrpcCall) -> Response {
    call::respond(match status(&is_ready, &call).await {
        Ok(ServingStatus::ServiceUnknown) => {
            Err(Status::not_found(format!("the services are {SERVICES:?}")))
        }
        status => status.map(health_response),
    })
}

/// Ends the stream after any status other than `SERVING`, so that it cannot delay shutdown. Clients then reconnect.
async fn watch(State(is_ready): State<IsReady>, call: GrpcCall) -> Response {
    let first = match status(&is_ready, &call).await {
        Ok(first @ ServingStatus::Serving) => first,
        status => return call::respond(status.map(health_response)),
    };
    let last = async move {
        while is_ready() {
            sleep(WATCH_INTERVAL).await;
        }
        ServingStatus::NotServing
    };
    let statuses = stream::iter([first]).chain(stream::once(last));
    call::respond_with_stream(statuses.map(health_response))
}

async fn status(is_ready: &IsReady, call: &GrpcCall) -> Result<ServingStatus, Status> {
    let HealthCheckRequest { service } = call.message()?;
    Ok(match (SERVICES.contains(&&*service), is_ready()) {
        (false, _) => ServingStatus::ServiceUnknown,
        (true, true) => ServingStatus::Serving,
        (true, false) => ServingStatus::NotServing,
    })
}

fn health_response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}
