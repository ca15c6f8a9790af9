//! Operations that involve other nodes, except the replication of counts.
//!
//! Each module here, in `peers` and in `usage` adds both sides of one operation to [`Fleet`]: sending its queries, and responding
//! to them. The queries are in `peers/messages.rs`, and `dispatch` is the only module that knows all their handlers.

use std::sync::Arc;

use tidegate_core::time::MonoTime;
use tokio::sync::{Mutex, Semaphore};

pub use crate::callers::ResolvedCaller;
pub use error::QueryError;
pub use health::{FleetProblem, FleetStatus, NodeStatus, RegionStatus};
pub use import::{
    ImportOptions, ImportOutcome, ImportPlan, ImportRow, ImportStatus, MAX_IMPORT_ROWS, MatchedBy,
};
pub use peers::held_customers::AcceptedChanges;
pub use peers::messages::ExportWindow;
pub use peers::overrides::{
    ListedOverride, MAX_RESTORE_BYTES, Override, OverrideChange, OverrideEffect, OverrideList,
    OverrideRequest, OverrideWrite, OverrideWriteError,
};
pub use peers::reconfigure::{RegionChange, RegionReport, RegionsReport};
pub use usage::choice::LimitChoice;
pub use usage::finality::incidents::{IncidentList, IncidentState, ListedIncident};
pub use usage::free::FreedMemory;
pub use usage::queries::{
    caller::{CallerLimit, CallerUse, RegionShare},
    denials::{DenialCount, DenialHistory},
    export::{CallerQuota, Export, ExportOptions, ExportRow, SplitBy},
    search::{FoundCaller, SearchResult},
    top::{MAX_TOP, TopCaller, TopCallers},
    traffic::{ClusterTraffic, NodeTraffic, PolicyTraffic, RegionTraffic},
};

pub(crate) use usage::checkpoint_file::Checkpoint;

use crate::{control::LimiterControl, service::Limiter};
use error::MAX_EXPORTS;
use peers::overrides;
use usage::{checkpoints, finality, handoff};

mod dispatch;
mod error;
mod health;
mod import;
mod peer_audit;
mod peers;
mod usage;

/// Runs operations across all regions. Clones share state.
#[derive(Clone)]
pub struct Fleet {
    control: Arc<LimiterControl>,
    exports: Arc<Semaphore>,
    /// The store calls of all imports.
    import_calls: Arc<Semaphore>,
    audited_exports: Arc<peer_audit::AuditedExports>,
    /// Serializes slice reads for exports and searches, to limit the load on the store.
    reading: Arc<Mutex<()>>,
    traffic: Arc<Mutex<LastTraffic>>,
    health: Arc<health::HealthState>,
    hints: Arc<parking_lot::Mutex<handoff::HeldHints>>,
    saved: Arc<Mutex<checkpoints::Saved>>,
    finality: Arc<finality::ReporterState>,
    overrides: Arc<parking_lot::Mutex<overrides::Replica>>,
}

/// The cached traffic sample and its collection time.
type LastTraffic = Option<(MonoTime, Arc<ClusterTraffic>)>;

impl Fleet {
    pub(crate) fn new(control: Arc<LimiterControl>) -> Self {
        let exports = Arc::new(Semaphore::new(MAX_EXPORTS));
        let finality = Arc::new(finality::ReporterState::new(&control));
        Self {
            control,
            exports,
            import_calls: Arc::new(Semaphore::new(import::MAX_STORE_CALLS)),
            audited_exports: Arc::default(),
            reading: Arc::default(),
            traffic: Arc::default(),
            health: Arc::default(),
            hints: Arc::default(),
            saved: Arc::default(),
            finality,
            overrides: Arc::new(overrides::Replica::empty()),
        }
    }

    /// The limiter of this node.
    pub fn limiter(&self) -> &Limiter {
        self.control.limiter()
    }
}
