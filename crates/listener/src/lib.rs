//! An HTTP listener: its connections, request bodies and error answers, within bounds on time and memory.
//!
//! It serves any `axum` router, and knows no limits.

use axum::http::StatusCode;

pub use config::{ListenAddress, ListenTls, UNIX_PEER};
pub use connections::{ConnectionStats, Connections};
pub use front::HttpService;
pub use grouping::runtime_builder;
pub use socket::{Listener, is_left_behind};
pub use tls::{ServerTls, ServerTlsError};

pub use body::rejected as bodies_rejected;
pub use reject::MAX_TURNED_AWAY;

use problem::HttpProblem;

mod activity;
pub mod bearer;
pub mod body;
mod config;
pub mod connections;
pub mod direct;
pub mod front;
mod grouping;
mod outgoing;
pub mod problem;
mod reject;
pub mod request;
pub mod response;
mod socket;
#[cfg(feature = "testing")]
pub mod test_client;
mod tls;

/// Answers a request for an unknown path.
pub async fn not_found() -> HttpProblem {
    HttpProblem::new(StatusCode::NOT_FOUND, "there is no such path")
}

/// Answers a request whose path has other methods.
pub async fn method_not_allowed() -> HttpProblem {
    let detail = "this path does not support that method; `Allow` lists the supported ones";
    HttpProblem::new(StatusCode::METHOD_NOT_ALLOWED, detail)
}
