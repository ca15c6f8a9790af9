//! Shared code of the whole-cluster tests: real processes, real Redis, real QUIC, on ports that no other test uses.
//!
//! A test starts a cluster by [`dev`], or single nodes by [`site`]. It sends them requests by [`node::NodeClient`], and
//! waits for results with [`eventually`]. Every process ends with its test. If the test fails, the logs of all its
//! processes are shown.

pub mod binary;
pub mod child;
pub mod dev;
pub mod forwarder;
pub mod gateway;
pub mod http;
pub mod idempotency;
pub mod load;
pub mod node;
pub mod open_loop;
pub mod policy_servers;
pub mod ports;
pub mod prometheus;
pub mod raw_client;
pub mod redis_cluster;
pub mod redis_server;
pub mod region;
pub mod replay;
pub mod sentinel;
pub mod site;
pub mod skewed_redis;
pub mod soak;
pub mod store_faults;

mod wait;

pub use wait::{ensure, eventually};
