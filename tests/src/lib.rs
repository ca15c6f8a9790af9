//! The end-to-end test harness: real processes, Redis and QUIC, on ports reserved for each test.
//!
//! Start nodes with [`cluster`], or a single node with [`site`]. Send requests with [`node::NodeClient`] or [`load`],
//! and wait for results with [`eventually`]. Processes are killed when their test ends, and node logs are printed if it
//! fails.

// Cargo.toml lists these only for their features.
use {proptest as _, tidegate_node as _};

pub mod binary;
pub mod callers;
pub mod child;
pub mod cluster;
pub mod customers;
pub mod forwarder;
pub mod gateway;
pub mod http;
pub mod load;
pub mod node;
pub mod policy_servers;
pub mod ports;
pub mod programs;
pub mod prometheus;
pub mod raw_client;
pub mod redis_cluster;
pub mod redis_proxy;
pub mod redis_server;
pub mod replay;
pub mod sentinel;
pub mod site;
pub mod skewed_redis;

mod wait;

pub use wait::{SOON, ensure, eventually};
