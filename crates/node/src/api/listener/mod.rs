//! An HTTP listener: its connections, request bodies and error answers, within bounds on time and memory.

use axum::http::StatusCode;

pub use connections::{ConnectionStats, Connections};
pub use front::HttpService;
pub use grouping::runtime_builder;
pub use socket::Listener;
pub use tls::ServerTls;

pub(crate) use body::refused as bodies_refused;
pub(crate) use refuse::TURNED_AWAY_MAX;
pub(crate) use socket::is_left_behind;

use problem::HttpProblem;

mod activity;
pub(super) mod bearer;
pub(super) mod body;
pub(super) mod connections;
pub(super) mod direct;
pub(super) mod front;
mod grouping;
mod outgoing;
pub(super) mod problem;
mod refuse;
pub(super) mod request;
pub(super) mod response;
mod socket;
#[cfg(test)]
pub(super) mod test_client;
mod tls;

/// Answers a request for an unknown path.
pub(super) async fn not_found() -> HttpProblem {
    HttpProblem::new(StatusCode::NOT_FOUND, "there is no such path")
}

/// Answers a request whose path has other methods.
pub(super) async fn method_not_allowed() -> HttpProblem {
    let detail = "this path does not support that method; `Allow` lists the supported ones";
    HttpProblem::new(StatusCode::METHOD_NOT_ALLOWED, detail)
}
