//! Operations that involve other nodes, except the replication of counts.
//!
//! Each module adds both sides of one operation to [`Fleet`]: sending requests through `rpc`, and handling them.

use std::sync::Arc;

use tidegate_core::{
    policy::{Limit, Policy, PolicySet},
    time::MonoTime,
};
use tokio::sync::{Mutex, Semaphore};

pub use crate::callers::ResolvedCaller;
pub use free::FreedMemory;
pub use health::{FleetProblem, FleetStatus, NodeStatus, RegionStatus};
pub use import::{ImportOutcome, ImportPlan, ImportRow, ImportStatus, MAX_IMPORT_ROWS, MatchedBy};
pub use overrides::{
    ListedOverride, MAX_RESTORE_BYTES, Override, OverrideChange, OverrideEffect, OverrideList,
    OverrideRequest, OverrideWrite, OverrideWriteError,
};
pub use queries::{
    caller::{CallerLimit, CallerUse, RegionShare},
    denials::{DenialCount, DenialHistory},
    export::{CallerQuota, Export, ExportOptions, ExportRow, ExportWindow},
    search::{FoundCaller, SearchResult},
    top::{MAX_TOP, TopCaller, TopCallers},
    traffic::{ClusterTraffic, NodeTraffic, PolicyTraffic, RegionTraffic},
};
pub use reconfigure::{RegionChange, RegionReport, RegionsReport};

pub(crate) use checkpoint_file::Checkpoint;
pub(crate) use gaps::Verdict;
pub(crate) use handoff::Hint;
pub(crate) use losses::LossEvidence;

use crate::{control::LimiterControl, service::Limiter};
use rpc::RegionError;

mod barrier;
mod billed_usage;
mod checkpoint_file;
mod checkpoints;
mod free;
mod gaps;
mod handoff;
mod health;
mod import;
mod label_replication;
mod losses;
mod orphans;
mod overrides;
mod queries;
mod reconfigure;
mod resets;
mod review;
mod rpc;
mod threshold_events;
mod unstored;

/// Maximum concurrent exports per node.
const MAX_EXPORTS: usize = 2;

/// Runs operations across all regions. Clones share state.
#[derive(Clone)]
pub struct Fleet {
    control: Arc<LimiterControl>,
    exports: Arc<Semaphore>,
    /// Serializes slice reads for exports and searches, to limit the load on the store.
    reading: Arc<Mutex<()>>,
    traffic: Arc<Mutex<LastTraffic>>,
    health: Arc<health::HealthState>,
    hints: Arc<parking_lot::Mutex<handoff::HeldHints>>,
    saved: Arc<parking_lot::Mutex<checkpoints::Saved>>,
    gaps: Arc<parking_lot::Mutex<gaps::GapState>>,
    losses: Arc<parking_lot::Mutex<losses::LossState>>,
    overrides: Arc<parking_lot::Mutex<overrides::Replica>>,
}

/// The cached traffic sample and its collection time.
type LastTraffic = Option<(MonoTime, Arc<ClusterTraffic>)>;

/// The reason that a query failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    /// The policy or limit was not found, or the policy has no `labels`.
    #[error("{0}")]
    NotFound(String),
    /// The limit does not support this query.
    #[error("{0}")]
    Unsupported(String),
    /// Required regions did not respond.
    #[error("{}", .0.iter().map(|(region, reason)| format!("region {region} is missing: {reason}")).collect::<Vec<_>>().join("; "))]
    MissingRegions(Vec<(String, String)>),
    /// An import cannot run, because a region is unreachable or recovering.
    #[error(
        "region {region} is not ready for an import ({reason}): wait until `tidegate status` succeeds"
    )]
    NotReady {
        /// The region's name.
        region: String,
        /// Why the region is not ready.
        reason: String,
    },
    /// Nodes may hold usage not yet written to their stores. Each message gives a node and the reason.
    #[error("{}; check `tidegate status`, and try again", .0.join("; "))]
    NodesNotReady(Vec<String>),
    /// A region's store started a new epoch while it was being exported.
    #[error("the store of region {0} may have lost data during the export: run it again")]
    StoreChanged(String),
    /// Some of the window's usage is known or likely to be lost.
    #[error("the window may lack usage, because {0}")]
    Loss(String),
    /// This node is already running the maximum number of exports.
    #[error(
        "this node runs {MAX_EXPORTS} exports already: try again when one has ended, or use another node"
    )]
    Busy,
    /// The exported window expired during the export.
    #[error("a new window has begun during the export, so the counts of the exported one are gone")]
    WindowExpired,
}

/// Selects a policy and one of its limits by name. Either name may be omitted if there is only one choice.
#[derive(Debug, Clone, Copy, Default)]
pub struct LimitChoice<'a> {
    /// A policy with `labels`.
    pub policy: Option<&'a str>,
    /// One of its limits.
    pub limit: Option<&'a str>,
}

/// Returns the policies that have `labels`. A policy appears twice during a canary.
fn listed(policies: &PolicySet) -> impl Iterator<Item = &Arc<Policy>> + Clone {
    policies.policies.iter().filter(|policy| !policy.labels.is_empty())
}

/// Validates `given`, or defaults to the only known name if it is omitted.
fn choose_name<'a>(
    kind: &str,
    given: Option<&str>,
    known: impl Iterator<Item = &'a str>,
) -> Result<&'a str, QueryError> {
    let mut known: Vec<_> = known.collect();
    known.sort_unstable();
    known.dedup();
    let wrong = match (given, &*known) {
        (Some(given), _) => match known.iter().find(|name| **name == given) {
            Some(name) => return Ok(name),
            None => format!("there is no {kind} \"{given}\""),
        },
        (None, [only]) => return Ok(only),
        (None, _) => format!("`{kind}` is missing"),
    };
    Err(QueryError::NotFound(format!("{wrong}: choose one of {}", known.join(", "))))
}

impl LimitChoice<'_> {
    fn policy_name(self, policies: &PolicySet) -> Result<&str, QueryError> {
        let has_labels = |name: &str| listed(policies).any(|policy| *policy.name == *name);
        let given =
            self.policy.map(|given| policies.named(given).map_or(given, |found| &found.name));
        let without_show = match given {
            Some(name) if policies.named(name).is_some() && !has_labels(name) => {
                format!("policy \"{name}\" has no `labels`")
            }
            _ if listed(policies).next().is_none() => "no policy has `labels`".to_owned(),
            _ => return choose_name("policy", given, listed(policies).map(|one| &*one.name)),
        };
        Err(QueryError::NotFound(format!(
            "{without_show}, so its callers have no names: add the attributes that name them, such as labels = [\"customer\"]"
        )))
    }

    fn resolve(self, policies: &PolicySet) -> Result<(&Arc<Policy>, &Limit), QueryError> {
        let name = self.policy_name(policies)?;
        let versions = listed(policies).filter(|policy| *policy.name == *name);
        let mut limits =
            versions.flat_map(|policy| policy.limits.iter().map(move |one| (policy, one)));
        let is_given = |limit: &Limit| self.limit.is_some_and(|given| limit.is_known_as(given));
        if let Some(found) = limits.clone().find(|(_, limit)| is_given(limit)) {
            return Ok(found);
        }
        let name = choose_name("limit", self.limit, limits.clone().map(|(_, limit)| &*limit.name))?;
        Ok(limits.find(|(_, limit)| *limit.name == *name).expect("the name is one of theirs"))
    }
}

impl Fleet {
    pub(crate) fn new(control: Arc<LimiterControl>) -> Self {
        let exports = Arc::new(Semaphore::new(MAX_EXPORTS));
        let gaps = gaps::GapState::new(control.limiter().cluster_time());
        Self {
            control,
            exports,
            reading: Arc::default(),
            traffic: Arc::default(),
            health: Arc::default(),
            hints: Arc::default(),
            saved: Arc::default(),
            losses: Arc::default(),
            gaps: Arc::new(gaps.into()),
            overrides: Arc::new(overrides::Replica::empty()),
        }
    }

    /// The limiter of this node.
    pub fn limiter(&self) -> &Limiter {
        self.control.limiter()
    }
}
