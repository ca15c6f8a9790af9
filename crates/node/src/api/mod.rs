//! The protocols that a node speaks to callers and operators.
//!
//! [`http`] and [`grpc`] translate between their protocol and the [`service`](crate::service) that decides.
//! [`admin`] has the endpoints for operators. All are served by a [`listener`].

pub mod admin;
pub mod grpc;
pub mod http;
pub mod listener;
pub(crate) mod ratelimit;
pub mod webhook;
