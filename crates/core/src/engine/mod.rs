//! The engine: a sans-IO state machine containing all decision and replication logic.

use alloc::{boxed::Box, sync::Arc};
use core::sync::atomic::{AtomicBool, AtomicU64};

use rand::Rng;

use self::{
    escrow::transfer::Transfers,
    heal::Healing,
    node::NodeState,
    peers::Peers,
    refund::Refunds,
    request_path::{denials::Denials, idempotency::LocalDecisions, reconcile::LateChecks},
    reservations::Reservations,
    reversals::Reversals,
    store_sync::StoreSync,
    sums::SumWriter,
    update::queue::UpdateQueue,
};
use crate::{
    guard::{Guard, GuardFamily},
    ids::{Incarnation, StoreEpoch},
    store::{HoldId, StoreCommand, StoreReply},
    store_guard::StoreFailure,
    time::{ClusterTime, MonoTime, StoreTime},
};

pub use background::{PendingCall, StoreCall, StoreRequest, StoreResponse, StoreTask};
pub use credit::{
    Credit, CreditError, CreditOutcome, CreditStep, Credits, MAX_CREDITS, PendingCredit,
};
pub use escrow::Escrow;
pub use handoff::{BacklogFull, PendingUsage, PendingWrite};
pub use heal::HealStatus;
pub use losses::{Loss, LossCause};
pub use recovery::{RecoveryStatus, StoreRecovery};
pub use refund::{CallerRefundResult, PendingCallerRefund};
pub use request_path::{CheckPlan, complete::Completion};
pub use reservations::{MAX_RESERVATIONS, ReserveStats};
pub use reset::{CallerReset, PendingReset, ResetStep, Resets};
pub use settings::{EngineSettings, InvalidSettings};
pub use status::{EngineStats, EngineStatus};
pub use store_sync::merge_queue::MergeStats;
pub use update::{
    ImportFailure, MAX_UPDATES, PendingUpdate, Settlement, UpdateError, UpdateStats, UpdateStep,
    WindowUsage,
};
pub use weights::{ConfigStatus, Weights};

mod background;
#[cfg(test)]
mod clock_tests;
mod credit;
mod current_regions;
mod escrow;
mod gossip_pacing;
mod handoff;
mod heal;
mod losses;
mod node;
mod peers;
mod recovery;
mod refund;
mod replicate;
mod request_path;
mod reservations;
mod reset;
mod reversals;
mod settings;
mod status;
mod store_pacer;
mod store_sync;
mod sums;
#[cfg(test)]
mod tests;
mod update;
mod weights;

/// The store's reply to a command, or why there is none.
pub type StoreResult = Result<StoreReply, StoreFailure>;

/// A background task's next command and the state needed to handle its result, or `None` if nothing is due.
type DueCommand<T> = Option<(StoreCommand, T)>;

/// The time and epoch at which the store applied a transaction.
#[derive(Clone, Copy)]
pub(crate) struct StepTime {
    at: StoreTime,
    epoch: StoreEpoch,
}

/// The decision and replication state machine of one node.
///
/// The engine never reads a clock, opens a socket, uses ambient randomness or waits. Methods take `now`, which must be
/// monotonic apart from small races between threads.
///
/// # Driving the engine
///
/// 1. Call [`new`](Self::new) once per incarnation.
/// 2. For each check, call [`plan`](Self::plan), send the command to the store, and call [`complete`](Self::complete).
///    Complete every pending call exactly once, even if its request is cancelled. Other client calls work the same
///    way: [`report`](Self::report) or [`settle`](Self::settle), then [`handle_update`](Self::handle_update);
///    [`plan_caller_refund`](Self::plan_caller_refund), then [`handle_caller_refund`](Self::handle_caller_refund).
/// 3. For background store calls, call [`poll_store`](Self::poll_store) until it returns `None`, and pass each result
///    to [`handle_store`](Self::handle_store) exactly once. Then wait for a response,
///    [`next_store`](Self::next_store) or [`wants_store`](Self::wants_store).
/// 4. Pass network events to [`handle_connected`](Self::handle_connected),
///    [`handle_frame`](Self::handle_frame) and [`handle_disconnected`](Self::handle_disconnected).
/// 5. Call [`handle_timeout`](Self::handle_timeout), then [`poll_frame`](Self::poll_frame) until it returns `None`.
///    Then wait for the next event, [`next_deadline`](Self::next_deadline) or
///    [`is_urgent`](Self::is_urgent). Calling early is harmless.
///
/// [`status`](Self::status), [`stats`](Self::stats) and [`peers`](Self::peers) may be called at any time.
///
/// # Lock order
///
/// All methods take `&self`. Each component has its own lock (see [`GuardFamily`]), held for a short, bounded time.
/// Locks must be acquired in this order: store tasks (recovery, healing, transfers, reservations, merges), replication,
/// the replication view, one shard, the links, the clock, the regions. The simulator fails on any lock order inversion.
pub struct Engine<G: GuardFamily> {
    node: Arc<NodeState<G>>,
    peers: Arc<Peers<G>>,
    weights: Arc<Weights<G>>,
    escrow: Arc<Escrow<G>>,
    transfers: Arc<Transfers<G>>,
    records: Arc<StoreSync<G>>,
    healing: Arc<Healing<G>>,
    recovery: StoreRecovery<G>,
    reservations: Reservations<G>,
    denials: Arc<Denials<G>>,
    refunds: Arc<Refunds<G>>,
    resets: Resets<G>,
    credits: Credits<G>,
    sums: SumWriter<G>,
    reversals: Reversals<G>,
    late_checks: G::GuardOf<LateChecks>,
    local_decisions: LocalDecisions<G>,
    updates: G::GuardOf<UpdateQueue>,
    /// When table maintenance is next due.
    next_upkeep: G::GuardOf<MonoTime>,
    /// Whether a check was ever decided without the store. Until then, checks need not look for shares and sums.
    has_fallen_back: AtomicBool,
    /// Checks that were retried in a different window.
    window_retries: AtomicU64,
    /// Uncertain units that have already been logged.
    logged_uncertain_units: AtomicU64,
    /// Whether the node is shutting down gracefully.
    is_leaving: AtomicBool,
}

impl<G: GuardFamily> Engine<G> {
    /// Creates the engine for a new incarnation. `clock` is the wall-clock time at `now`, which store replies later
    /// correct.
    pub fn new(
        settings: EngineSettings,
        now: MonoTime,
        clock: ClusterTime,
        mut random: Box<dyn Rng + Send>,
    ) -> Result<Self, InvalidSettings> {
        settings.validate()?;
        // A component can only call those constructed before it.
        let node = Arc::new(NodeState::new(settings, now, clock, random.next_u64()));
        let peers = Arc::new(Peers::new(node.clone(), random));
        let weights = Arc::new(Weights::new(node.clone(), peers.clone()));
        let escrow = Arc::new(Escrow::new(node.clone(), peers.clone()));
        let transfers = Arc::new(Transfers::new(escrow.clone()));
        let records = Arc::new(StoreSync::new(node.clone(), peers.clone(), transfers.clone()));
        let healing = Arc::new(Healing::new(node.clone(), records.clone()));
        let reservations = Reservations::new(node.clone(), records.clone());
        let denials = Arc::new(Denials::new(node.clone(), peers.clone(), records.clone()));
        let refunds = Arc::new(Refunds::new(node.clone(), records.clone(), denials.clone()));
        Ok(Self {
            recovery: StoreRecovery::new(
                node.clone(),
                peers.clone(),
                weights.clone(),
                records.clone(),
            ),
            resets: Resets::new(node.clone(), records.clone(), refunds.clone(), healing.clone()),
            credits: Credits::new(node.clone(), records.clone(), healing.clone(), refunds.clone()),
            sums: SumWriter::new(node.clone(), peers.clone(), records.clone()),
            reversals: Reversals::new(node.clone(), records.clone(), refunds.clone()),
            late_checks: Guard::new(LateChecks::new()),
            local_decisions: LocalDecisions::new(),
            updates: Guard::new(UpdateQueue::default()),
            next_upkeep: Guard::new(now),
            has_fallen_back: AtomicBool::new(false),
            logged_uncertain_units: AtomicU64::new(0),
            window_retries: AtomicU64::new(0),
            is_leaving: AtomicBool::new(false),
            node,
            peers,
            weights,
            escrow,
            transfers,
            records,
            healing,
            reservations,
            denials,
            refunds,
        })
    }

    /// The region's allocations of `strict` limits.
    pub fn escrow(&self) -> &Escrow<G> {
        &self.escrow
    }

    /// Grants credits.
    pub const fn credits(&self) -> &Credits<G> {
        &self.credits
    }

    /// Resets callers.
    pub const fn resets(&self) -> &Resets<G> {
        &self.resets
    }

    /// The regions that share `strict` limits, and their weights.
    pub fn weights(&self) -> &Weights<G> {
        &self.weights
    }

    /// The store's recovery from a loss of data.
    pub const fn recovery(&self) -> &StoreRecovery<G> {
        &self.recovery
    }

    /// The cluster time, which determines the current windows.
    pub fn cluster_time(&self, now: MonoTime) -> ClusterTime {
        self.node.cluster_time(now)
    }

    /// A new unique id for a hold.
    pub fn hold_id(&self) -> HoldId {
        self.node.hold_id()
    }

    /// This node's incarnation.
    pub fn incarnation(&self) -> &Incarnation {
        &self.node.settings.incarnation
    }

    /// Handles a reading of the system clock. Call this about once a second. A single-region deployment validates the
    /// store's clock against it.
    pub fn handle_machine_clock(&self, now: MonoTime, shows: ClusterTime) {
        self.node.clock.with(|clock| clock.handle_machine(now, shows));
    }

    /// Handles a reading of the region's store clock, made between `sent_at` and `now`. Every reply to a check has one.
    /// If checks are rare, query the store once a second, since readings become outdated.
    pub fn handle_store_clock(&self, sent_at: MonoTime, now: MonoTime, reading: StoreTime) {
        self.node.clock.with(|clock| clock.handle_store(sent_at, now, reading));
    }
}
