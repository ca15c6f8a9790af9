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
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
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
//! | [`Error::TimedOut`], [`Error::Interrupted`], [`Error::NotUnderstood`] | perhaps | Decide without Tidegate. |
//! | [`Error::Refused`], [`Error::TooLong`] | no | Correct the request. Only a status of 503 is worth a retry. |
//!
//! To retry after any error, give the charge an [idempotency key](Charge::idempotency_key).

pub use admission::{Admission, OnFailure, Outcome};
pub use answer::{Answer, Check, Settlement, Verdict};
pub use call::{OnExpiry, ReserveOptions};
pub use charge::{Charge, CustomLimit};
pub use client::{Client, ClientBuilder, TIMEOUT_DEFAULT};
pub use connector::{Certificates, Connector, NodeStream};
pub use error::{BadCertificate, BuildError, Error, Mistake, Problem, root_cause};
pub use layer::{
    ActualCost, GlobalKeyExtractor, HeaderKeyExtractor, KeyExtractor, KeyMissing,
    PeerIpKeyExtractor, RateLimit, RateLimitLayer, RequestKey, ResponseBody, SmartIpKeyExtractor,
};
pub use leases::LeaseSettings;
pub use nodes::NodeHealth;
pub use reservation::Reservation;
pub use usage::{LimitUsage, PolicyUsage, RegionUsage, Usage};

mod admission;
mod answer;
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
