//! Shared code of the whole-cluster tests: real processes, real Redis, real QUIC, on ports that no other test uses.
//!
//! A test starts its nodes by [`cluster`], or a single node by [`site`]. It sends requests by [`node::NodeClient`] or by
//! [`load`], and waits for results with [`eventually`]. Every process ends with its test. If the test fails, the logs of
//! its nodes are shown.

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
