//! A multi-region rate limiter that runs inside your service.
//!
//! A [`Limiter`] is a full Tidegate node without the HTTP server: it shares its region's store and replicates counts
//! to other regions. By default, it runs alone and counts in memory:
//!
//! ```
//! use tidegate_limiter::{CheckRequest, Limiter, PolicySet, RateLimiter as _};
//!
//! const POLICIES: &str = r#"
//!     [[policy]]
//!     name = "api"
//!     key = ["api_key"]
//!
//!     [[policy.limit]]
//!     name = "hourly"
//!     quota = 100
//!     window = "1h"
//!     algorithm = "sliding-window"
//! "#;
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let policies = PolicySet::parse(POLICIES).expect("valid policies");
//! let (limiter, tasks) = Limiter::builder().policies(policies).start().await?;
//!
//! let request = CheckRequest::new(&[("api_key", "acme")], 60);
//! assert!(limiter.check(request).await?.allowed);
//! assert!(!limiter.check(request).await?.allowed);
//!
//! tasks.stop().await?;
//! # Ok(())
//! # }
//! ```
//!
//! - [`RateLimiter`] checks, reserves, settles and refunds.
//! - [`LimiterConfig`] selects Redis and joins a cluster.
//! - [`LimiterControl`] reports readiness and metrics, and replaces policies.
//! - [`LimiterTasks`] reports background failures and shuts down gracefully.
//!
//! See `docs/reference/running-a-node.md` for a guide.

pub use tidegate_core::{
    check::{Decision, LimitVerdict, PlanError, Reason, Receipt, Reservation},
    engine::Settlement,
    policy::{PolicySet, RequestLimit},
    time::{Micros, WindowId},
};

pub use builder::LimiterBuilder;
pub use callers::{DayUsage, UsageSource};
pub use error::{LimiterError, TaskError};
pub use service::{
    AdjustmentError, Attempt, BatchError, CheckError, CheckRequest, FailedCheck, Limiter,
    RateLimiter, RefundOutcome, RefundRequest, ReportRequest, ResetTarget, SettleError,
    SettleRequest, UsageError, bounds,
};
pub use tasks::LimiterTasks;
#[doc(inline)]
pub use {
    config::{ConfigError, ConfigProblem, LimiterConfig},
    control::LimiterControl,
    telemetry::{NodeProblem, ProblemKind, Severity},
};

/// Shared with the Tidegate server. Like everything marked `#[doc(hidden)]`, this is not part of the public API.
#[doc(hidden)]
pub mod internal {
    pub use crate::{
        audit::{AUDIT_TARGET, AuditEvent, Requester},
        background::{
            credentials::expiry_problem,
            round_trip::{MAX_CALL, connect_and_measure},
        },
        builder::PreparedLimiter,
        callers::{
            CallerId, CustomerDirectory, EventData, ParseCallerIdError, RankBy, ThresholdEvent,
            UtcTime,
        },
        durability::{refuses_billed_limits, require_durable_store, store_warnings},
        network::ClusterNetwork,
        resume::check_state_directory,
        service::{CanaryCounts, DescriptorRequest, LimiterSettings},
        store_change::usage_left_behind,
    };
}

mod audit;
mod background;
mod border;
mod builder;
mod callers;
mod checkpoint;
mod codec;
#[doc(hidden)]
pub mod config;
#[doc(hidden)]
pub mod control;
mod durability;
mod error;
#[doc(hidden)]
pub mod fleet;
mod hints;
mod journal;
mod network;
mod peers;
mod resume;
mod service;
mod state;
mod store_change;
mod stored_list;
mod tasks;
#[doc(hidden)]
pub mod telemetry;
