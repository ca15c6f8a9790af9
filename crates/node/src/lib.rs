//! Tidegate's server: it serves a [limiter](tidegate_limiter) over HTTP and gRPC, and keeps its policies current.
//!
//! [`api`] translates HTTP and gRPC to the limiter and from it. [`server`] is the composition root.
//! To run a whole node in a process of your own, read a [`config::NodeConfig`], [`server::Server::bind`] it, and
//! [`run`](server::Server::run) it with a future that ends when the node is to stop.
//!
//! `docs/reference/` describes every setting, metric and endpoint.

pub mod api;
mod audit;
pub mod config;
#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzzing;
pub mod jwt;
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
