//! The jobs that involve other nodes, except the replication of counts.
//!
//! Each job is a type whose fields are all that it may touch. Its module has both sides of its [queries](crate::peers::Query):
//! sending them, and responding. This module builds the jobs, and `dispatch` hands each query to its job.

use std::{
    ops::Deref,
    sync::{Arc, Weak},
};

use tidegate_core::ids::RegionNumber;
use tokio::sync::{Mutex, Semaphore};

pub use crate::{
    callers::ResolvedCaller,
    journal::incidents::{IncidentState, ListedIncident},
};
pub use error::QueryError;
pub use health::{FleetProblem, FleetStatus, NodeStatus, RegionStatus};
pub use import::{
    ImportOptions, ImportOutcome, ImportPlan, ImportRow, ImportStatus, MAX_IMPORT_ROWS, MatchedBy,
};
pub use nodes::{
    held_customers::AcceptedChanges,
    overrides::{
        ListedOverride, MAX_RESTORE_BYTES, Override, OverrideChange, OverrideEffect, OverrideList,
        OverrideRequest, OverrideWrite, OverrideWriteError,
    },
    reconfigure::{RegionChange, RegionReport, RegionsReport},
};
pub use usage::{
    choice::LimitChoice,
    free::FreedMemory,
    incidents::IncidentList,
    queries::{
        caller::{CallerLimit, CallerUse, RegionShare},
        denials::{DenialCount, DenialHistory},
        export::{CallerQuota, Export, ExportOptions, ExportRow, SplitBy, region::ExportWindow},
        search::{FoundCaller, SearchResult},
        top::{MAX_TOP, TopCaller, TopCallers},
        traffic::{ClusterTraffic, NodeTraffic, PolicyTraffic, RegionTraffic},
    },
};

pub(crate) use dispatch::serve_peers;

use crate::{
    checkpoint::{Checkpoints, Reports},
    control::LimiterControl,
    hints::HeldHints,
    journal::JournalWriter,
    peers::Peers,
    service::Limiter,
};
use health::{Health, store_outage::StoreOutage};
use import::{Imports, region::ImportTarget};
use nodes::{
    admission::Admissions, held_customers::HeldCustomers, overrides::Overrides,
    reconfigure::RegionChanges,
};
use peer_audit::PeerAudit;
use usage::{
    barrier::Barriers,
    billed_usage::BilledUsage,
    credits::Credits,
    free::FreeMemory,
    handoff::Handoff,
    incidents::Incidents,
    label_replication::Profiles,
    orphans::Orphans,
    queries::{
        caller::Callers,
        denials::Denials,
        export::{Exports, region::ExportSource},
        resolve::CallerLookup,
        search::Search,
        top::Rankings,
        traffic::Traffic,
    },
    resets::Resets,
    review::Review,
    snapshot_move::SnapshotMove,
    threshold_events::ThresholdEvents,
    unstored::UnstoredUsage,
};

mod dispatch;
mod error;
mod health;
mod import;
mod nodes;
mod peer_audit;
mod usage;

/// A handle to a node's [`Jobs`]. Clones share them.
#[derive(Clone)]
pub struct Fleet(Arc<Jobs>);

impl Fleet {
    pub(crate) fn new(control: &Arc<LimiterControl>) -> Self {
        Self(Arc::new_cyclic(|jobs: &Weak<Jobs>| {
            Jobs::new(control, &Peers::new(Arc::clone(control), jobs.clone()))
        }))
    }
}

impl Deref for Fleet {
    type Target = Jobs;

    fn deref(&self) -> &Jobs {
        &self.0
    }
}

/// All jobs of a node. The public ones serve operators.
#[expect(missing_docs, reason = "each field's type has them")]
pub struct Jobs {
    limiter: Limiter,
    peers: Peers,
    audit: PeerAudit,

    // From a check to a bill.
    pub(crate) journal: Arc<JournalWriter>,
    pub(crate) checkpoints: Checkpoints,
    pub(crate) reports: Arc<Reports>,
    pub(crate) handoff: Handoff,
    pub(crate) profiles: Profiles,
    pub(crate) orphans: Orphans,
    pub billed_usage: Arc<BilledUsage>,
    barriers: Barriers,
    pub exports: Exports,
    export_source: ExportSource,
    pub incidents: Incidents,

    // Changes to usage.
    pub imports: Imports,
    import_target: ImportTarget,
    pub credits: Credits,
    pub resets: Resets,
    pub(crate) unstored: UnstoredUsage,
    pub free_memory: FreeMemory,
    pub(crate) snapshot_move: SnapshotMove,

    // Views of usage.
    pub callers: Arc<Callers>,
    pub lookup: CallerLookup,
    pub rankings: Rankings,
    pub search: Search,
    pub traffic: Traffic,
    pub(crate) review: Review,
    pub(crate) threshold_events: ThresholdEvents,

    // The nodes themselves.
    pub health: Arc<Health>,
    pub(crate) store_outage: StoreOutage,
    pub overrides: Overrides,
    pub held_customers: HeldCustomers,
    pub(crate) admissions: Arc<Admissions>,
    pub region_changes: RegionChanges,
}

impl Jobs {
    #[expect(clippy::too_many_lines, reason = "one list shows what each job gets")]
    fn new(node: &Arc<LimiterControl>, routes: &Peers) -> Self {
        let (limiter, control, peers) =
            (|| node.limiter().clone(), || Arc::clone(node), || routes.clone());

        // The jobs that others build on, each after those that it needs.
        let hints = Arc::<HeldHints>::default();
        let journal = Arc::new(JournalWriter::new(node, peers(), hints.clone()));
        let checkpoints = Checkpoints::new(control(), hints.clone(), journal.clone());
        let reports = Arc::new(Reports {
            limiter: limiter(),
            control: control(),
            journal: journal.clone(),
            checkpoints: checkpoints.clone(),
            reporting: Mutex::default(),
        });
        let billed_usage =
            Arc::new(BilledUsage { limiter: limiter(), peers: peers(), journal: journal.clone() });
        let health = Arc::new(Health {
            limiter: limiter(),
            control: control(),
            peers: peers(),
            journal: journal.clone(),
            cache: Mutex::default(),
        });
        let denials = Denials { limiter: limiter(), peers: peers() };
        let callers = Arc::new(Callers { limiter: limiter(), peers: peers(), denials });
        let admissions =
            Arc::new(Admissions { limiter: limiter(), control: control(), peers: peers() });
        let overrides = Overrides::new(control(), peers());
        let reading = Arc::<Mutex<()>>::default();

        Self {
            limiter: limiter(),
            peers: peers(),
            audit: PeerAudit::default(),
            handoff: Handoff {
                limiter: limiter(),
                control: control(),
                peers: peers(),
                hints: hints.clone(),
                journal: journal.clone(),
                checkpoints: checkpoints.clone(),
            },
            profiles: Profiles {
                limiter: limiter(),
                control: control(),
                peers: peers(),
                hints: hints.clone(),
            },
            orphans: Orphans {
                limiter: limiter(),
                control: control(),
                peers: peers(),
                billed_usage: billed_usage.clone(),
            },
            barriers: Barriers {
                limiter: limiter(),
                control: control(),
                hints: hints.clone(),
                journal: journal.clone(),
                reports: reports.clone(),
            },
            exports: Exports {
                limiter: limiter(),
                peers: peers(),
                permits: Arc::new(Semaphore::new(error::MAX_EXPORTS)),
            },
            export_source: ExportSource {
                limiter: limiter(),
                region: RegionNumber::of(&node.config().id.region),
                reading: reading.clone(),
            },
            incidents: Incidents { limiter: limiter(), peers: peers(), journal: journal.clone() },
            imports: Imports { limiter: limiter(), peers: peers(), health: health.clone() },
            import_target: ImportTarget {
                limiter: limiter(),
                peers: peers(),
                calls: Semaphore::new(import::MAX_STORE_CALLS),
            },
            credits: Credits { limiter: limiter(), peers: peers() },
            resets: Resets { limiter: limiter(), peers: peers() },
            unstored: UnstoredUsage { limiter: limiter(), peers: peers(), hints },
            free_memory: FreeMemory { limiter: limiter(), peers: peers() },
            snapshot_move: SnapshotMove {
                limiter: limiter(),
                control: control(),
                journal: journal.clone(),
                overrides: overrides.clone(),
                admissions: admissions.clone(),
            },
            lookup: CallerLookup { limiter: limiter(), peers: peers(), callers: callers.clone() },
            rankings: Rankings { limiter: limiter(), peers: peers(), callers: callers.clone() },
            search: Search { limiter: limiter(), peers: peers(), reading },
            traffic: Traffic { limiter: limiter(), peers: peers(), last: Mutex::default() },
            review: Review { limiter: limiter(), peers: peers(), callers: callers.clone() },
            threshold_events: ThresholdEvents { limiter: limiter(), peers: peers() },
            store_outage: StoreOutage { limiter: limiter(), control: control(), peers: peers() },
            held_customers: HeldCustomers { peers: peers() },
            region_changes: RegionChanges {
                limiter: limiter(),
                control: control(),
                peers: peers(),
                admissions: admissions.clone(),
            },
            journal,
            checkpoints,
            reports,
            billed_usage,
            health,
            callers,
            admissions,
            overrides,
        }
    }

    /// The limiter of this node.
    pub const fn limiter(&self) -> &Limiter {
        &self.limiter
    }

    /// The name of this node's region.
    pub fn own_region(&self) -> &str {
        self.peers.own_region()
    }
}
