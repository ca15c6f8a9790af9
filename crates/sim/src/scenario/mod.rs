//! A scenario: limits, traffic, topology, faults and duration of a run.

use std::path::{Path, PathBuf};

use serde::Deserialize;
use tidegate_core::{
    policy::PolicySet,
    store_guard::{CallTerms, Deadline, Flow, breaker::BreakerSettings},
    time::{ClusterTime, Micros, MonoTime},
};

pub use faults::{
    Claims, ClockFault, Lie, NodePause, RegionChange, Restart, ScenarioFaults, StoreFate,
    StoreFault, StoreLoss, drifted,
};

pub(crate) use build::coverage::check_loads;
pub use credits::ScenarioCredit;
pub use expect::{ExpectationError, Expectations, FloodExpectations};
pub(crate) use policies::{parse_policies, policy_text};
pub use policies::{read_node_policies, read_policies};
pub use reloads::Reload;
pub use variants::{Variant, Variants};

pub use crate::workload::{LoadCallers, RandomTraffic, RequestSource, ScenarioLoad};
use crate::{duration, queue::SimTime, topology::Topology};
pub(crate) use file::one;
use settings::error_at;

mod build;
mod credits;
mod expect;
mod faults;
mod file;
mod file_faults;
mod file_load;
mod policies;
mod reloads;
pub mod settings;
mod variants;

/// Virtual time before the load begins: links come up, and clocks are compared.
pub const LEAD_IN: Micros = Micros::from_secs(2);
/// The maximum number of regions.
pub const MAX_REGIONS: usize = 32;
/// The maximum number of nodes per region.
pub const MAX_NODES: usize = 16;
/// The maximum number of callers across all loads.
pub const MAX_CALLERS: u64 = 100_000;
/// The maximum number of windows, including warm-up.
pub const MAX_WINDOWS: u64 = 100_000;
/// The maximum size of a scenario file. Policy files have a separate limit.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// A scenario's validation errors, one per line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.join("\n"))]
pub struct ScenarioError(pub Vec<String>);

/// Refunds of admitted requests. The admitting node refunds the full cost.
#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Refunds {
    /// The share of admitted requests that is refunded.
    pub share: f64,
    /// The mean time until the refund, exponentially distributed.
    #[serde(with = "duration")]
    pub after: Micros,
}

/// When a denied client retries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RetryTiming {
    /// After the response's `retry_after_ms`, if that is at most two seconds.
    #[default]
    IfSoon,
    /// After the `Retry-After` header's delay, in whole seconds.
    RetryAfter,
    /// After one millisecond, regardless of the response.
    AtOnce,
}

/// The properties of regional stores, and the nodes' settings for them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct StoreSettings {
    /// The round-trip time of a call, which executes halfway through. Zero means immediately.
    #[serde(with = "duration")]
    pub delay: Micros,
    /// The part of a check's deadline that is reserved for the store.
    #[serde(with = "duration")]
    pub timeout: Micros,
    /// The maximum number of records in a store.
    pub records: usize,
    /// The store's throughput in plain charges per second, which other work is converted to. `None` is unlimited.
    pub per_second: Option<u32>,
    /// The maximum number of checks per node that are queued or in flight.
    pub max_calls: u32,
    /// Settings of the circuit breaker.
    #[serde(with = "BreakerTable")]
    pub breaker: BreakerSettings,
}

impl StoreSettings {
    /// How long a check may take: a node's default `listen.deadline`, unless the timeout requires more.
    pub(crate) fn deadline(&self) -> Micros {
        self.timeout.max(Micros::from_millis(100))
    }

    /// How long an unanswered call holds its capacity. A background call then fails.
    pub(crate) fn call_timeout(&self) -> Micros {
        self.timeout.max(Micros::from_secs(1))
    }

    /// The terms of a request that arrives `now`.
    pub(crate) fn terms(&self, now: MonoTime, flow: Flow) -> CallTerms {
        CallTerms { flow, deadline: Some(Deadline::new(now, self.deadline(), self.timeout)) }
    }
}

/// The table `[store.breaker]`.
#[derive(Deserialize)]
#[serde(remote = "BreakerSettings", deny_unknown_fields, default = "BreakerSettings::default")]
struct BreakerTable {
    #[serde(rename = "failures")]
    failures_percent: u32,
    #[serde(deserialize_with = "duration::or_off")]
    p95: Option<Micros>,
    calls_min: u32,
    consecutive_failures: u32,
    #[serde(with = "duration")]
    window: Micros,
    #[serde(with = "duration")]
    backoff: Micros,
    #[serde(with = "duration")]
    max_backoff: Micros,
    probes: u32,
}

impl Default for StoreSettings {
    /// An instantaneous store with unlimited throughput, and otherwise the server's defaults.
    fn default() -> Self {
        Self {
            delay: Micros::ZERO,
            timeout: Micros::from_millis(30),
            records: 1_000_000,
            per_second: None,
            max_calls: 8_192,
            breaker: BreakerSettings::default(),
        }
    }
}

/// A node's capacity limits. The defaults match the server's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NodeSettings {
    /// The maximum number of cached records.
    pub max_cached: usize,
    /// The maximum number of changes queued per remote region.
    pub max_outbox: usize,
}

impl Default for NodeSettings {
    fn default() -> Self {
        Self { max_cached: 262_144, max_outbox: 65_536 }
    }
}

/// The timeline of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RunSchedule {
    /// The start of the load and of the first window.
    pub load_start: SimTime,
    /// The end of the warm-up. Measured windows start at or after this time.
    pub measured_from: SimTime,
    /// Measured windows end at or before this time.
    pub measured_to: SimTime,
    /// The end of the load. It falls partway through an extra window, before the quota is spent, which leaves live
    /// counts to converge.
    pub load_end: SimTime,
    /// The run ends: all stores must have equal totals by then.
    pub end: SimTime,
    /// Cluster time at the beginning of virtual time.
    pub epoch: ClusterTime,
}

impl RunSchedule {
    /// How long stores may take to converge once the load has ended.
    pub const fn converge_within(&self) -> Micros {
        self.end.since(self.load_end)
    }

    /// Seconds from the beginning of the load to an instant.
    pub fn seconds_of_load(&self, at: SimTime) -> f64 {
        at.since(self.load_start).0 as f64 / 1e6
    }

    /// True cluster time at an instant.
    pub fn cluster_time(&self, now: SimTime) -> ClusterTime {
        self.epoch + Micros(now.0)
    }
}

/// Everything that a run needs, validated.
#[derive(Debug, Clone)]
pub struct Scenario {
    /// The name shown in reports.
    pub name: String,
    /// The default seed, which the command line can override.
    pub seed: u64,
    /// The limits.
    pub policies: PolicySet,
    /// Regions, nodes and links.
    pub topology: Topology,
    /// The gossip interval, at which nodes replicate changes.
    pub gossip_interval: Micros,
    /// After this time without messages from a node, forecasts consider it dead.
    pub reclaim_after: Micros,
    /// Settings of the stores.
    pub store: StoreSettings,
    /// Settings of the nodes.
    pub node: NodeSettings,
    /// The traffic.
    pub loads: Vec<ScenarioLoad>,
    /// Refunds of admitted requests.
    pub refunds: Option<Refunds>,
    /// Changes of quotas, in order.
    pub reloads: Vec<Reload>,
    /// Credits that an operator grants.
    pub credits: Vec<ScenarioCredit>,
    /// Faults of nodes, stores and clocks; those of links are in the topology.
    pub faults: ScenarioFaults,
    /// The time allowed for full recovery after the last fault.
    pub recover_within: Micros,
    /// How many times a denied client retries.
    pub retries: u32,
    /// When a denied client retries.
    pub retry: RetryTiming,
    /// The run's timeline.
    pub schedule: RunSchedule,
    /// Thresholds that a run must meet.
    pub expect: Expectations,
    /// Whether to record every response.
    pub records_responses: bool,
}

impl Scenario {
    /// Returns when the last transient fault or traffic surge ends.
    pub fn healed(&self) -> Option<SimTime> {
        let surges =
            self.loads.iter().filter_map(|load| Some(self.schedule.load_start + load.end?));
        surges.chain(self.faults.healed(&self.topology)).max()
    }

    /// Reads a scenario file. Paths in it are relative to its directory.
    pub fn load(path: &Path) -> Result<Self, ScenarioError> {
        Self::parse(&read(path)?, &path.display().to_string(), &parent_dir(path))
    }

    /// Parses a scenario. `name` identifies it in errors, and relative paths resolve against `dir`.
    pub fn parse(text: &str, name: &str, dir: &Path) -> Result<Self, ScenarioError> {
        let file = file::parse(text, name)?;
        if !file.variant.is_empty() {
            let message = "it has variants, which `tidegate-sim chaos` runs side by side";
            return Err(error_at(name, message));
        }
        let (policies, called) = policy_text(&file.policies, name, dir)?;
        let policies = parse_policies(&policies, &called)?;
        build::build(file, policies, name, dir)
    }
}

pub(crate) fn parent_dir(path: &Path) -> PathBuf {
    path.parent().map(PathBuf::from).unwrap_or_default()
}

/// Reads a file, enforcing the size limit for scenarios.
pub fn read(path: &Path) -> Result<String, ScenarioError> {
    tidegate_text::read(path, MAX_FILE_BYTES)
        .map_err(|reason| error_at(&path.display().to_string(), &reason))
}
