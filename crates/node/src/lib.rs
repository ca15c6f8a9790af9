//! Tidegate's server: HTTP, Redis and QUIC around the core.
//!
//! [`service`] decides checks, and knows no protocol; [`api`] translates HTTP and gRPC to it and from it.
//! [`server`] is the composition root: it creates [`store`], [`transport`] and the other parts, and connects them.
//!
//! To run a node in a process of your own, read a [`config::NodeConfig`], [`server::Server::bind`] it, and
//! [`run`](server::Server::run) it with a future that ends when the node is to stop.
//!
//! Every setting and metric is described in `docs/configuration.md`, every endpoint in `docs/http-api.md`, and the
//! protocol between nodes in `docs/wire.md`.

pub mod api;
pub mod certs;
pub mod client_tls;
pub mod clock;
pub mod config;
pub mod faults;
mod file_watch;
#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzzing;
pub mod guard;
pub mod jwt;
mod log_throttle;
pub mod membership;
pub mod memory;
pub mod policies;
pub mod sanitize;
pub mod server;
pub mod service;
pub mod store;
pub mod telemetry;
pub mod transport;
pub mod webhook;
