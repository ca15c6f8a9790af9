//! Tidegate's limiter, to run inside your service. It is a full node without HTTP: it shares its region's store, and
//! exchanges counts with other regions.
//!
//! ```no_run
//! use tidegate_limiter::{CheckRequest, Limiter, LimiterConfig, RateLimiter as _};
//!
//! # async fn serve() -> Result<(), Box<dyn std::error::Error>> {
//! let config = LimiterConfig::load("limiter.toml")?;
//! let policies = config.read_policies("policies.toml")?;
//! let (limiter, tasks) = Limiter::builder().config(config).policies(policies).start().await?;
//!
//! let decision = limiter.check(CheckRequest::new(&[("api_key", "acme")], 1)).await?;
//! assert!(decision.allowed);
//!
//! tasks.stop().await?;
//! # Ok(())
//! # }
//! ```
//!
//! [`RateLimiter`] has the calls of a [`Limiter`], and [`LimiterControl`] has its status. `docs/reference/embedding.md` is the
//! guide. The feature `traces` adds spans for OpenTelemetry.

pub use tidegate_core::{
    check::{Decision, Reason},
    policy::PolicySet,
};

pub use builder::{LimiterBuilder, PreparedLimiter};
pub use callers::{CallerId, EventData, RankBy, ThresholdEvent, UtcTime};
pub use config::LimiterConfig;
pub use control::LimiterControl;
pub use error::LimiterError;
pub use network::ClusterNetwork;
pub use service::*;
pub use tasks::LimiterTasks;

/// What a trial of a store shares with the start of a limiter.
#[doc(hidden)]
pub mod trial {
    pub use crate::background::round_trip::{CALL_MAX, connect_and_measure};
}

mod background;
mod builder;
mod callers;
mod codec;
pub mod config;
pub mod control;
mod error;
mod network;
pub mod queries;
mod service;
mod tasks;
pub mod telemetry;
