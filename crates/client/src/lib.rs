//! A client for the rate limiter Tidegate. It sends checks to the nodes of its own region, and needs a tokio runtime.
//!
//! | to | use |
//! |---|---|
//! | limit a tower service, such as axum's or tonic's | [`RateLimitLayer`] |
//! | decide one request, also while nodes fail | [`Client::check`] |
//! | charge a cost that is known only afterwards | [`Client::reserve`], [`Client::report`] |
//! | wait until a limit admits | [`Client::acquire`] |
//! | decide most requests in process | [`ClientBuilder::lease`] |
//! | call a node, and handle errors yourself | [`Client::send_check`], [`Client::batch`], [`Client::usage`] |
//!
//! ```no_run
//! use tidegate_client::{Client, OnFailure};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::builder().node("http://127.0.0.1:8080").on_failure(OnFailure::Open).build()?;
//! let admission = client.check(&[("api_key", "k"), ("route", "/orders")]).await;
//! if !admission.is_allowed() {
//!     println!("{} {:?}", admission.status(), admission.headers());
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Errors and retries
//!
//! The client never repeats a check that it has begun to send, since the node may have charged it.
//!
//! | error of a check | charged? | what to do |
//! |---|---|---|
//! | [`Error::Unreachable`], [`Error::CircuitOpen`] | no | Retry, or decide without Tidegate. |
//! | [`Error::Overloaded`] | no, unless the runtime shut down | Deny the request: this process is the bottleneck. |
//! | [`Error::TimedOut`], [`Error::Interrupted`], [`Error::InvalidResponse`] | perhaps | Decide without Tidegate. |
//! | [`Error::Rejected`], [`Error::TooLong`] | no | Correct the request. Only a status of 503 is worth a retry. |
//!
//! To retry after any error, give the charge an [idempotency key](Charge::idempotency_key).

pub use admission::{Admission, OnFailure, Outcome};
pub use call::{OnExpiry, ReserveOptions};
pub use charge::{Charge, CustomLimit};
pub use client::{Client, ClientBuilder};
pub use connector::Certificates;
pub use error::{BuildError, CertificateError, Error, FieldError, Problem};
pub use layer::{
    ActualCost, GlobalKeyExtractor, HeaderKeyExtractor, KeyExtractor, KeyMissing,
    PeerIpKeyExtractor, RateLimit, RateLimitLayer, RequestKey, ResponseBody, SmartIpKeyExtractor,
};
pub use leases::LeaseSettings;
pub use nodes::NodeHealth;
pub use reservation::Reservation;
pub use response::{Decision, LimitStatus, Response, Settlement};
pub use usage::{LimitUsage, PolicyUsage, RegionUsage, Usage};

/// Shared with the Tidegate server. Not part of the public API: it may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::{
        connector::{Connector, NodeStream},
        error::root_cause,
    };
}

mod admission;
mod call;
mod charge;
mod client;
mod connector;
mod error;
mod layer;
mod leases;
mod lines;
mod nodes;
mod problem;
mod reservation;
mod response;
mod sharing;
mod slot;
mod sync;
mod telemetry;
mod timer;
mod usage;

#[cfg(test)]
mod tests;

/// The tests compile the code in the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
