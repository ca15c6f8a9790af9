//! The engine: everything that decides and replicates, as one state machine without IO.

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
pub use store_sync::merge::MergeStats;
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
mod store_sync;
mod sums;
#[cfg(test)]
mod tests;
mod update;
mod weights;

/// The store's reply to a command, or why there is none.
pub type StoreResult = Result<StoreReply, StoreFailure>;

/// The next command of a background task and the ticket for its result; `None` if none is due.
type DueCommand<T> = Option<(StoreCommand, T)>;

/// When the store has carried out a step, and in which epoch.
#[derive(Clone, Copy)]
pub(crate) struct StepTime {
    at: StoreTime,
    epoch: StoreEpoch,
}

/// Decides and replicates for one node.
///
/// Nothing in here reads a clock, opens a socket or draws an ambient random number, and no method waits. Every method
/// takes `now`, which must not run backwards by more than threads racing each other make it.
///
/// # Order of calls
///
/// 1. [`new`](Self::new), once for each run of the node.
/// 2. For each check: [`plan`](Self::plan), the store call, [`complete`](Self::complete). Complete every ticket exactly
///    once, even if the request that has begun the call is cancelled meanwhile. Other calls of clients go the same
///    way: [`report`](Self::report) or [`settle`](Self::settle), and [`handle_update`](Self::handle_update);
///    [`plan_caller_refund`](Self::plan_caller_refund) and [`handle_caller_refund`](Self::handle_caller_refund).
/// 3. For background calls to the store: [`poll_store`](Self::poll_store) until `None`, and
///    [`handle_store`](Self::handle_store) exactly once for the result of each. Then wait for an answer, or until
///    [`next_store`](Self::next_store), or until [`wants_store`](Self::wants_store).
/// 4. For the peers: pass in what the network brings, by [`handle_connected`](Self::handle_connected),
///    [`handle_frame`](Self::handle_frame) and [`handle_disconnected`](Self::handle_disconnected).
/// 5. For the peers too: [`handle_timeout`](Self::handle_timeout), then [`poll_frame`](Self::poll_frame) until `None`,
///    then wait until [`next_deadline`](Self::next_deadline) or the next input, or until
///    [`is_urgent`](Self::is_urgent). Calling too early is harmless.
///
/// [`status`](Self::status), [`stats`](Self::stats) and [`peers`](Self::peers) may be read at any time.
///
/// # Order of locks
///
/// All methods take `&self`: each part has its own lock (see [`GuardFamily`]), held for a short, bounded time. Code that
/// holds one lock may take only those behind it in this order: work on the store (recovery, healing, transfers,
/// reservations, merges), replication, its view for the request path, one shard, the links, the clock, the regions. The simulator fails if
/// two parts are ever locked in both orders.
pub struct Engine<G: GuardFamily> {
    node: Arc<NodeState<G>>,
    peers: Arc<Peers<G>>,
    weights: Arc<Weights<G>>,
    escrow: Arc<Escrow<G>>,
    transfers: Arc<Transfers<G>>,
    records: Arc<StoreSync<G>>,
    healing: Arc<Healing<G>>,
    recovery: StoreRecovery<G>,
    reservations: Arc<Reservations<G>>,
    denials: Arc<Denials<G>>,
    refunds: Arc<Refunds<G>>,
    resets: Resets<G>,
    credits: Credits<G>,
    sums: SumWriter<G>,
    reversals: Reversals<G>,
    late_checks: G::GuardOf<LateChecks>,
    local_decisions: LocalDecisions<G>,
    updates: G::GuardOf<UpdateQueue>,
    /// When the tables are maintained next.
    next_upkeep: G::GuardOf<MonoTime>,
    /// Whether a check was ever decided without the store. Until then, checks need not look for shares and sums.
    has_fallen_back: AtomicBool,
    /// Checks that were sent again for another window.
    window_retries: AtomicU64,
    /// The part of the uncertain units that was taken for logging.
    logged_uncertain_units: AtomicU64,
    /// Whether the node is shutting down gracefully.
    is_leaving: AtomicBool,
}

impl<G: GuardFamily> Engine<G> {
    /// A new run of a node. `clock` is the wall clock at `now`; the store's replies correct it.
    pub fn new(
        settings: EngineSettings,
        now: MonoTime,
        clock: ClusterTime,
        mut random: Box<dyn Rng + Send>,
    ) -> Result<Self, InvalidSettings> {
        settings.validate()?;
        // A part can only call those that are made before it.
        let node = Arc::new(NodeState::new(settings, now, clock, random.next_u64()));
        let peers = Arc::new(Peers::new(node.clone(), random));
        let weights = Arc::new(Weights::new(node.clone(), peers.clone()));
        let escrow = Arc::new(Escrow::new(node.clone(), peers.clone()));
        let transfers = Arc::new(Transfers::new(escrow.clone()));
        let records = Arc::new(StoreSync::new(node.clone(), peers.clone(), transfers.clone()));
        let healing = Arc::new(Healing::new(node.clone(), records.clone()));
        let reservations =
            Arc::new(Reservations::new(node.clone(), records.clone(), healing.clone()));
        let denials = Arc::new(Denials::new(node.clone(), peers.clone(), records.clone()));
        let refunds = Arc::new(Refunds::new(node.clone(), records.clone(), denials.clone()));
        Ok(Self {
            recovery: StoreRecovery::new(
                node.clone(),
                peers.clone(),
                weights.clone(),
                records.clone(),
            ),
            resets: Resets::new(
                node.clone(),
                records.clone(),
                refunds.clone(),
                reservations.clone(),
                healing.clone(),
            ),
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

    /// This run of this node.
    pub fn incarnation(&self) -> &Incarnation {
        &self.node.settings.incarnation
    }

    /// Handles a reading of the machine's clock. Call it about once a second. In a region without others, the store's
    /// clock is compared with it.
    pub fn handle_machine_clock(&self, now: MonoTime, shows: ClusterTime) {
        self.node.clock.with(|clock| clock.handle_machine(now, shows));
    }

    /// Handles a reading of the region's store clock, made between `sent_at` and `now`. Every reply to a check has one.
    /// If checks are rare, query the store once a second, since readings become outdated.
    pub fn handle_store_clock(&self, sent_at: MonoTime, now: MonoTime, reading: StoreTime) {
        self.node.clock.with(|clock| clock.handle_store(sent_at, now, reading));
    }
}
