//! gRPC over hyper: calls as routes of a [listener](tidegate_listener), and a client for xDS and etcd.
//!
//! Tonic's own transport would bring a second server, without the listener's TLS and bounds.

pub mod call;
pub mod client;
