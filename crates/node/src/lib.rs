//! The Tidegate server, which exposes a [limiter](tidegate_limiter) over HTTP and gRPC and keeps its policies up to
//! date.
//!
//! [`api`] contains the HTTP and gRPC handlers, and [`server`] is the composition root. To embed a node, load a
//! [`config::NodeConfig`], pass it to [`server::Server::bind`], and call [`run`](server::Server::run) with a shutdown
//! future.
//!
//! `docs/reference/` describes every setting, metric and endpoint.

pub mod api;
mod audit;
pub mod config;
pub mod customers;
#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzzing;
pub mod jwt;
mod jwt_algorithm;
pub mod memory;
pub mod policies;
pub mod policy_summary;
pub mod server;
pub mod telemetry;

/// The error for a setting whose Cargo feature is off.
pub fn needs_feature(feature: &str) -> String {
    format!(
        "is not in this build of Tidegate: build it with `--features {feature}`, or with the default features"
    )
}
