//! The queries that nodes send to each other. `fleet/dispatch.rs` hands each to the module that responds to it.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Range, RangeInclusive},
    sync::Arc,
};

use bincode::{Decode, Encode};
use serde::Deserialize;
use tidegate_core::{
    engine::{CallerReset, UnappliedRefund},
    finality::{HandoffPart, IncidentId, Process},
    ids::{Caller, RegionNumber},
    policy::BilledCount,
    time::{Anchor, ClusterTime, Window, WindowId},
};

use super::override_set::Entry;
use crate::callers::{Profile, RankBy};

/// A query to one region. Limits and callers are identified by their raw IDs.
#[derive(Debug, Clone, Encode, Decode)]
pub(crate) enum RegionQuery {
    /// The callers that may be among the first `count` of a limit.
    Candidates { limit: u64, by: RankBy, count: u32 },
    /// The usage of the given callers under limits of one policy.
    Callers { limits: Vec<u64>, callers: Vec<[u8; 16]> },
    /// The callers with a label that is or resembles `name`.
    Search { name: String, is_exact: bool },
    /// The counts and names in some parts of a slice.
    Slice(SliceQuery),
    /// Request counts for all nodes in the region.
    Traffic,
    /// Request counts for the responding node.
    NodeTraffic,
    /// Resets of regional limits and buckets, which replication does not carry.
    Resets(Vec<CallerReset>),
    /// The region's reconfiguration progress.
    ConfigProgress,
    /// Proposes the regions and weights that succeed configuration epoch `after`.
    ProposeRegions { after: u64, weights: Vec<(String, u32)> },
    /// Pending writes of a stopping node, for the receiver to adopt or hold.
    Handoff(Hint),
    /// Has the responding node save the hints that it has accepted. The response says whether they are on disk.
    Checkpoint,
    /// Its journal, after sealing the windows that end by `until`. The `drained` processes have passed the barrier.
    Seal { until: ClusterTime, drained: Vec<Process> },
    /// Accepts those of these incidents that its journal has.
    AcceptIncidents(Vec<IncidentId>),
    /// Whether the responding node reaches its store.
    StoreReachable,
    /// Usage for the callers in one import batch.
    ImportRead(ReadQuery),
    /// The region's share of that batch.
    ImportWrite(WriteQuery),
    /// The health of all its nodes.
    RegionHealth,
    /// The health of the responding node.
    NodeHealth,
    /// Replication of callers' profiles.
    Profiles(ProfileQuery),
    /// The region's usage and open reservations, for callers that have crossed a threshold.
    SettledUsage(Vec<UsageQuery>),
    /// Waits for the pending writes of all its nodes.
    RegionBarrier(Barrier),
    /// Waits for the pending writes of the responding node.
    NodeBarrier(Barrier),
    /// Possible causes of missing records in its store.
    StoreHistory,
    /// Deletes these groups of limits, unless they have bills.
    Free(Vec<u32>),
    /// Drops what the responding node has yet to write in these groups.
    NodeDiscard(Vec<u32>),
    /// A caller's denial history under limits of one policy.
    Denials { limits: Vec<u64>, caller: [u8; 16] },
    /// Pages of run-time overrides whose digests differ from these.
    OverridePages(Vec<u64>),
    /// Changes to run-time overrides, by ID.
    OverrideWrites(Vec<(Caller, Entry)>),
    /// The matches of these blocks and the attributes of checks, on all its nodes.
    RegionActivity(Vec<Caller>),
    /// Like [`RegionActivity`](Self::RegionActivity), but only on the responding node.
    NodeActivity(Vec<Caller>),
    /// Which of these billed counts have usage in its store.
    CountsWithUsage(Vec<BilledCount>),
    /// The billed counts that any of its nodes defines.
    RegionCounts,
    /// The billed counts that the responding node defines.
    NodeCounts,
    /// The billed counts with usage in its store that no node accounts for.
    Orphans,
    /// The billed counts that any of its nodes may use instead of this one.
    RegionAlternatives(BilledCount),
    /// The billed counts that the responding node may use instead of this one.
    NodeAlternatives(BilledCount),
    /// The billed counts that its store lists.
    ListedCounts,
    /// How much of a refund the responding node's unstored usage covers.
    CoveredUnits(UnappliedRefund),
    /// A refund for the responding node to take over.
    TakeRefund(UnappliedRefund),
    /// A reset of the responding node's unstored usage.
    CancelUnstored(CallerReset),
    /// Changes the region's list of admitted regions.
    Admit(Admission),
    /// Has the responding node read that list.
    ReadAdmissions,
    /// Grants a credit in its store.
    Credit(Box<CreditQuery>),
    /// Which of these groups of limits may have records in a slice of its store.
    GroupsInUse { slice: u8, groups: BTreeSet<u32> },
    /// Has the responding node write back its cached usage of the callers in one import batch.
    NodeImportCache(ReadQuery),
    /// Has all its nodes apply the changes that their customer directories have held back.
    RegionAcceptCustomers,
    /// Like [`RegionAcceptCustomers`](Self::RegionAcceptCustomers), but only on the responding node.
    NodeAcceptCustomers,
}

/// A credit, and the caller as the sender has resolved it.
#[derive(Debug, Clone, Encode, Decode)]
pub(crate) struct CreditQuery {
    pub(crate) limit: u64,
    pub(crate) caller: Caller,
    pub(crate) labels: Vec<(String, String)>,
    pub(crate) profile: Profile,
    pub(crate) stored: Option<Profile>,
    pub(crate) amount: u64,
    pub(crate) idempotency_key: String,
}

/// A change to the regions that may connect before they are part of the cluster's configuration.
#[derive(Debug, Clone, Default, Encode, Decode)]
pub(crate) struct Admission {
    pub(crate) add: BTreeSet<RegionNumber>,
    pub(crate) withdraw: BTreeSet<RegionNumber>,
}

/// The usage to wait for.
#[derive(Debug, Clone, Encode, Decode)]
pub(crate) struct Barrier {
    pub(crate) limit: u64,
    pub(crate) window_ids: RangeInclusive<u64>,
    /// A node that has not reported past this time does so at once.
    pub(crate) report_through: ClusterTime,
}

/// Pending writes for the store of one region. Checkpoints store this encoding.
#[derive(Debug, Clone, Encode, Decode)]
pub(crate) struct Hint {
    pub(crate) id: u128,
    pub(crate) region: String,
    pub(crate) created: ClusterTime,
    /// An encoded `Vec<PendingWrite>`.
    pub(crate) writes: Arc<[u8]>,
    /// Set if a stopping process has sent it.
    pub(crate) handoff: Option<HandoffPart>,
}

#[derive(Debug, Clone, Encode, Decode)]
pub(crate) struct ReadQuery {
    pub(crate) limit: u64,
    pub(crate) records: Vec<CallerWindow>,
}

#[derive(Debug, Clone, Default, Encode, Decode)]
pub(crate) struct WriteQuery {
    pub(crate) limit: u64,
    pub(crate) writes: Vec<Write>,
}

/// One window of one caller.
#[derive(Debug, Clone, Copy, Encode, Decode)]
pub(crate) struct CallerWindow {
    pub(crate) caller: [u8; 16],
    pub(crate) window_id: u64,
    pub(crate) anchor: Option<Anchor>,
    /// `None` if the caller is unlimited.
    pub(crate) quota: Option<u64>,
}

impl CallerWindow {
    pub(crate) fn caller(&self) -> Caller {
        Caller::from_bytes(self.caller)
    }
}

#[derive(Debug, Clone, Encode, Decode)]
pub(crate) struct Write {
    pub(crate) record: CallerWindow,
    /// The region's imported usage afterwards, before refunds. Unlike an increment, a total can be delivered twice.
    pub(crate) imported: u64,
    /// The number and the units of each credit to grant.
    pub(crate) credits: Vec<(u32, u64)>,
    pub(crate) labels: Option<Vec<(String, String)>>,
    /// The usage beyond which imported units are overage, if any are.
    pub(crate) included: Option<u64>,
}

#[derive(Debug, Clone, Encode, Decode)]
pub(crate) enum ProfileQuery {
    /// Changes from another region.
    Merge(Batch),
    /// The unwritten profiles of a stopping node in the same region.
    Adopt(Batch),
    /// Histories in which a node of the same region has stored a change of terms.
    ChangedTerms(Batch),
    /// Requests the profiles that do not match the sender's digest, in these parts of one slice.
    Diff { policy: u64, parts: Range<usize>, digest: BTreeMap<u64, u64> },
}

/// Encoded histories, each with its caller ID and its policy's ID from `names_of`.
pub(crate) type Batch = Vec<([u8; 16], u64, Arc<[u8]>)>;

#[derive(Debug, Clone, Encode, Decode)]
pub(crate) struct SliceQuery {
    pub(crate) policy: String,
    pub(crate) limit: u64,
    pub(crate) window: ExportWindow,
    /// When the export began, in microseconds of cluster time.
    pub(crate) began: u64,
    /// The numbers of a [`SliceRange`](tidegate_store::catalog::SliceRange).
    pub(crate) parts: Range<usize>,
    /// The callers whose usage a node has dropped. They need their labels even if no store has a record.
    pub(crate) dropped: Vec<Caller>,
}

/// The window to export. For a limit with `anchor`, this is relative to each billing day.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Encode, Decode)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum ExportWindow {
    /// The current window.
    #[default]
    Current,
    /// The previous window, available until the current one ends.
    Previous,
}

impl ExportWindow {
    /// The ID of the exported one among these windows, for an export that began at `began`.
    pub(crate) fn id_in(self, window: Window, began: ClusterTime) -> WindowId {
        let current = window.id_at(began);
        if self == Self::Previous { current.previous() } else { current }
    }
}

/// Identifies a caller's usage of one limit in one window.
#[derive(Debug, Clone, Encode, Decode)]
pub(crate) struct UsageQuery {
    pub(crate) limit: u64,
    /// As in the record's key.
    pub(crate) caller: [u8; 16],
    pub(crate) window_id: u64,
    /// Excludes credits.
    pub(crate) quota: u64,
}
