//! Endpoints that ask every node: their health, their traffic, and the changes that their directories hold back.

use axum::{Extension, extract::State, http::StatusCode, response::Response};
use tidegate_limiter::fleet::{AcceptedChanges, Fleet, FleetStatus};
use tidegate_listener::response;

use crate::audit::{Actor, AuditEvent};

/// Read the health of every region and node.
#[utoipa::path(
    get, path = "/v1/cluster/status", tag = "operators",
    responses((status = 200, description = "The status, healthy or not, within 2 s.", body = FleetStatus)),
)]
pub(super) async fn fleet_status(State(fleet): State<Fleet>) -> Response {
    response::json(StatusCode::OK, &fleet.health.status().await)
}

pub(super) async fn traffic(State(fleet): State<Fleet>) -> Response {
    response::json(StatusCode::OK, &fleet.traffic.sample().await)
}

/// Accept a large change to the customer directory.
///
/// Every node applies the removals and emptied cells that it has [held back](customers.md#large-removals).
#[utoipa::path(
    post, path = "/v1/customers/accept", tag = "operators", security(("operator" = [])),
    responses((status = 200, description = "How much was held back.", body = AcceptedChanges)),
)]
pub(super) async fn accept_customers(
    State(fleet): State<Fleet>,
    Extension(actor): Extension<Actor>,
) -> Response {
    actor.record(&AuditEvent::new("accept_customers"));
    response::json(StatusCode::OK, &fleet.held_customers.accept().await)
}
