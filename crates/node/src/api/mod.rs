//! A node's client and admin APIs.
//!
//! [`http`] and `grpc` adapt their protocols to the [limiter](tidegate_limiter), and [`admin`] holds the admin
//! endpoints. All are served by [`tidegate_listener`].

pub mod admin;
mod choice;
mod credential;
#[cfg(feature = "envoy")]
pub mod grpc;
pub mod http;
mod openapi;
pub(crate) mod receipt_log;
#[cfg(feature = "webhooks")]
pub mod webhook;
