//! The protocols that a node speaks to callers and operators.
//!
//! [`http`] and `grpc` translate between their protocol and the [limiter](tidegate_limiter) that decides.
//! [`admin`] has the endpoints for operators. All are served by [`tidegate_listener`].

pub mod admin;
mod choice;
#[cfg(feature = "envoy")]
pub mod grpc;
pub mod http;
mod openapi;
#[cfg(feature = "webhooks")]
pub mod webhook;
