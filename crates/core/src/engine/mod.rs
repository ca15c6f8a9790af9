//! The engine: everything that decides and replicates, as one state machine without IO.

use alloc::{boxed::Box, collections::BTreeMap, sync::Arc, vec::Vec};
use core::{
    iter, mem,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
};

use rand::Rng;

use crate::{
    check::{CheckTicket, Decision},
    clock::{ClockStatus, HybridClock},
    counts::{KnownUsage, OverAdmission, RegionAges, Shard, Tally},
    forecast::{GossipUrgency, Participant},
    guard::{Guard, GuardFamily},
    ids::{Key, LimitId, NodeId, RegionIndex, RegionName, RegionNumber, Session, SessionNumber},
    invariants::Invariant,
    memory::MemoryUsage,
    partition::{self, BUCKETS},
    replication::{
        PeerStatus, QuarantineNotice, RegionFreshness, Replication, ReplicationStats, ShardAccess,
    },
    rights::{RegionShares, Regions},
    store::{StoreCommand, StoreReply},
    store_guard::StoreFailure,
    time::{ClusterTime, IDLE_TICK, Micros, MonoTime, StoreTime, WindowId},
    wire::FrameError,
};

pub use config::ConfigStatus;
use gossip_pacing::GossipPacing;
pub use refund::{CallerRefundResult, CallerRefundTicket};
pub use status::EngineStatus;
pub use tasks::{
    CallerReset, HealStatus, RESERVATIONS_MAX, RESET_KEPT, ReserveStats, RosterStatus, StoreAnswer,
    StoreCall, StoreRequest, StoreTask, TaskTicket,
};
pub use update::{UPDATES_MAX, UpdateAnswer, UpdateError, UpdateStats, UpdateStep, UpdateTicket};

mod check;
#[cfg(test)]
mod clock_tests;
mod config;
mod fallback;
mod gossip_pacing;
#[cfg(test)]
mod hostile_tests;
mod idempotency;
mod meters;
mod refund;
mod rights;
mod status;
mod tasks;
#[cfg(test)]
mod tests;
mod update;

/// How often counters and change logs are maintained.
const UPKEEP: Micros = Micros::from_millis(100);
/// Log items and counters that one maintenance round handles per shard.
const UPKEEP_BUDGET: usize = 4_096;
/// Counters of ended windows that one round measures and collects per shard. Checks wait meanwhile.
const SWEEP_BUDGET: usize = 256;
/// The pause after a round that has left some.
const SWEEP_PAUSE: Micros = Micros::from_millis(10);

/// Counters that one maintenance round scans for possible over-admission, over all shards, at most.
const SURVEY_BUDGET: u32 = 8_192;
/// With more counters than this, a scan takes this many rounds: 30 s, about as often as the metric is read.
const SURVEY_ROUNDS: u32 = 300;
/// Counters scanned per lock of a shard, since its checks wait meanwhile.
const SURVEY_AT_ONCE: u32 = 512;

/// Settings of an engine, fixed when it starts.
#[derive(Debug, Clone)]
pub struct EngineSettings {
    /// This run of this node.
    pub session: Session,
    /// The gossip period: how often changes are sent to a peer, 1 ms to 10 s.
    pub gossip: Micros,
    /// Number of shards of the counters: a power of two, 1 to 1,024.
    pub shards: usize,
    /// Number of buckets that the store divides callers into, each with its own epochs: 1, or [`BUCKETS`] if it has
    /// several servers. A power of two, 1 to 1,024.
    pub buckets: usize,
    /// Most counters that the node holds, one per key and live window, besides those of checks under way. Beyond that,
    /// only the store counts new keys, and limits under rights refuse them.
    pub cells_max: usize,
    /// Timeout of a store call. The store does not execute a command after that, if its clock is known. `None`: no
    /// timeout.
    pub call_max: Option<Micros>,
    /// The records of a window expire spread over half a window, and at most over this time. A store that deletes
    /// millions of records at once has little time left for checks.
    pub expiry_spread_max: Micros,
    /// Whether peers are expected. Until the first one connects, the staleness of global counts is unknown.
    pub expects_peers: bool,
    /// The regions that share limits under rights, with their weights; only the own one, if there is no
    /// cluster.
    pub regions: Regions,
    /// Whether running windows reopen in the end if the region has lost its store together with sessions that had
    /// spent. What these had spent can then be spent again.
    pub opens_unproven: bool,
    /// Fencing time: how long a replaced store server may go on before it notices.
    pub fence: Micros,
    /// How long a node may be silent before it counts as dead. What it might use then goes to the others.
    pub reclaim_after: Micros,
    /// The largest difference between the own store's clock and the median of all regions' before an alarm.
    pub clock_error: Micros,
    /// Panic where an invariant is broken, instead of counting it.
    pub strict_invariants: bool,
}

impl EngineSettings {
    /// The defaults: gossip every 50 ms, 64 shards, 4 M counters, a clock alarm at 500 ms, 30 s until a silent node
    /// counts as dead, and panics in debug builds only.
    pub fn new(session: Session) -> Self {
        let region = RegionNumber::of(&session.id.region);
        Self {
            regions: Regions::alone(region),
            opens_unproven: false,
            fence: Micros::ZERO,
            session,
            gossip: Micros::from_millis(50),
            shards: 64,
            buckets: 1,
            cells_max: 4_000_000,
            call_max: None,
            expiry_spread_max: Micros::ZERO,
            expects_peers: false,
            reclaim_after: Micros::from_secs(30),
            clock_error: Micros::from_millis(500),
            strict_invariants: cfg!(debug_assertions),
        }
    }
}

/// An engine cannot start with these settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("`{setting}` is {value}, and must be a power of two from 1 to {BUCKETS}")]
pub struct InvalidSettings {
    /// The name of the setting.
    pub setting: &'static str,
    /// Its value.
    pub value: usize,
}

/// The result of planning a check.
#[derive(Debug)]
pub enum CheckPlan {
    /// No policy applies: the request passes without a store call.
    Unmatched,
    /// A tier or an override has lifted every limit that would apply: the request passes without a store call.
    Unlimited,
    /// Send the command to the store, then [`Engine::complete`] the ticket.
    Send(StoreCommand, CheckTicket),
    /// No room to count a limit under rights: do not call the store, complete the ticket with [`StoreFailure::Full`].
    Full(CheckTicket),
    /// A check with this idempotency key was answered before, without the store. This is the same answer.
    Replayed(Box<Decision>),
    /// The idempotency key was used before for another request.
    IdempotencyMismatch,
}

/// The store's reply to a command, or why there is none.
pub type StoreResult = Result<StoreReply, StoreFailure>;

/// The result of completing a ticket.
#[derive(Debug)]
pub enum Completion {
    /// The answer.
    Decided(Decision),
    /// The command's windows did not match the store's clock: send this command instead.
    Retry(StoreCommand, CheckTicket),
    /// The idempotency key was used before for another request. Nothing was done.
    IdempotencyMismatch,
}

/// Metrics of an engine.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct EngineStats {
    /// Counters held, one per key and live window.
    pub cells: usize,
    /// Sessions whose counts are known, this one included.
    pub sessions: usize,
    /// Memory that the tables use.
    pub memory: MemoryUsage,
    /// Dropped frames, refused counts and resends of replication.
    pub exchange: ReplicationStats,
    /// Checks that were sent again for another window, since the store's clock differed.
    pub relabelled: u64,
    /// How often there was no room for a key's forecast, so that its limit was decided as `plain`.
    pub unwatched: u64,
    /// By how much global limits were exceeded in windows that have ended.
    pub over_admitted: BTreeMap<LimitId, OverAdmission>,
    /// The most by which any one caller may exceed the limit in its window, as of the last scan of all counters. A scan
    /// takes up to 30 s, and longer on an idle node or with more than 2.4 M counters.
    ///
    /// `None` until the other regions are known.
    pub over_admission_possible: Option<BTreeMap<LimitId, u64>>,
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
///    [`next_store`](Self::next_store), or until a frame brings requests ([`wants_transfers`](Self::wants_transfers)).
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
/// holds one lock may take only those behind it in this order: work on the store (healing, rosters, transfers,
/// reservations, resets), replication, its view for the request path, one shard of the counts, the clock. The simulator fails if
/// two parts are ever locked in both orders.
pub struct Engine<G: GuardFamily> {
    settings: EngineSettings,
    shards: Box<[G::GuardOf<Shard>]>,
    exchange: G::GuardOf<Replication>,
    clock: G::GuardOf<HybridClock>,
    /// Replication state for the request path, so that it never waits for a merge.
    views: G::GuardOf<ReplicationView>,
    stalest: StalestRegion,
    upkeep: G::GuardOf<Upkeep>,
    heal: G::GuardOf<tasks::HealProgress>,
    rosters: G::GuardOf<tasks::Rosters>,
    /// This session's number in rosters.
    member: AtomicU64,
    transfers: G::GuardOf<tasks::PendingTransfers>,
    reserved: G::GuardOf<tasks::OpenReservations>,
    updates: G::GuardOf<update::UpdateQueue>,
    debts: G::GuardOf<tasks::Debts>,
    resets: G::GuardOf<tasks::Resets>,
    named: Box<[G::GuardOf<idempotency::LocalAnswers>]>,
    pace: GossipPacing,
    regions: Regions,
    own_region: RegionNumber,
    /// When this run began.
    began: MonoTime,
    /// Whether spending rights is suspended because of the store's settings.
    suspended: AtomicBool,
    /// Whether a peer has a different configuration of regions under the same number.
    configured_otherwise: AtomicBool,
    /// The cluster time from which all regions split windows by the present configuration, for the request path.
    agreed_from: AtomicU64,
    /// State of the pseudo-random generator for decisions.
    chance: AtomicU64,
    /// The newest epoch of each of the store's buckets.
    epochs: Box<[tasks::BucketEpoch]>,
}

/// Replication state for the request path: how fresh the other regions' counts are, among others.
struct ReplicationView {
    regions: Vec<RegionFreshness>,
    /// Number of further regions that share limits, and from which no node has ever connected.
    unmet: usize,
    /// Regions that share limits, but have never completed an initial sync with this node. With their index, if any of
    /// their counts are known.
    apart: Arc<[(RegionNumber, Option<RegionIndex>)]>,
    /// False while peers are expected and none has ever connected.
    complete: bool,
    /// Nodes of this region that are connected, this one included.
    live_nodes: u64,
    /// Nodes whose demand counts in forecasts.
    participants: Arc<[Participant]>,
    /// The other regions, by their number in rights records.
    numbers: Arc<[(RegionNumber, RegionIndex)]>,
    /// The region's parts of the quantity under rights.
    shares: Arc<RegionShares>,
}

/// The state of the other nodes, for forecasts and transfers.
struct PeerSnapshot {
    now: MonoTime,
    cluster: ClusterTime,
    participants: Arc<[Participant]>,
    /// The other regions.
    regions: Arc<[(RegionNumber, RegionIndex)]>,
    /// Regions without a completed initial sync since this node started, while it still waits for them.
    apart: Arc<[(RegionNumber, Option<RegionIndex>)]>,
}

impl ReplicationView {
    /// The age of each other region's counts. `None` if it never sent any, or if there was no room for all of them.
    fn ages(&self, now: MonoTime) -> RegionAges {
        let age = |view: &RegionFreshness| view.staleness(now).filter(|_| view.is_whole(now));
        let met = self.regions.iter().map(|view| (view.region, age(view)));
        met.chain(iter::repeat_n((RegionIndex::UNMET, None), self.unmet)).collect()
    }

    /// Whether the other regions are known, by configuration or from peers, or none are expected.
    fn knows_all_regions(&self) -> bool {
        self.complete || self.unmet > 0
    }
}

/// As of when the counts of all other regions are known. Checks read it without a lock.
struct StalestRegion(AtomicU64);

impl StalestRegion {
    /// While a region has never sent any counts.
    const UNKNOWN: u64 = u64::MAX;

    fn update(&self, views: &ReplicationView) {
        let none = MonoTime(Self::UNKNOWN - 1);
        let start = (views.complete && views.unmet == 0).then_some(none);
        let stalest = start.and_then(|start| {
            views.regions.iter().try_fold(start, |oldest, view| Some(oldest.min(view.as_of?)))
        });
        self.0.store(stalest.map_or(Self::UNKNOWN, |as_of| as_of.0), Ordering::Relaxed);
    }

    /// The age of the stalest region's counts: zero without other regions, `None` while one has never sent any.
    fn age(&self, now: MonoTime) -> Option<Micros> {
        let as_of = self.0.load(Ordering::Relaxed);
        (as_of != Self::UNKNOWN).then(|| now.since(MonoTime(as_of)))
    }
}

/// A slow scan of all counters for the largest possible over-admission.
#[derive(Default)]
struct Survey {
    /// The shard and the position in it where the scan continues.
    next: (usize, u32),
    /// Results of this scan so far, and of the last complete one.
    so_far: BTreeMap<LimitId, u64>,
    worst: BTreeMap<LimitId, u64>,
}

struct Upkeep {
    next: MonoTime,
    /// When counters of ended windows are collected again.
    next_sweep: MonoTime,
    survey: Survey,
    broken: BTreeMap<Invariant, u64>,
    relabelled: u64,
}

struct ShardSet<'a, G: GuardFamily>(&'a [G::GuardOf<Shard>]);

impl<G: GuardFamily> ShardAccess for ShardSet<'_, G> {
    fn count(&self) -> usize {
        self.0.len()
    }

    fn with<R>(&self, index: usize, f: impl FnOnce(&mut Shard) -> R) -> R {
        self.0[index].with(f)
    }
}

impl<G: GuardFamily> Engine<G> {
    /// A new run of a node. `clock` is the wall clock at `now`; the store's replies correct it.
    pub fn new(
        settings: EngineSettings,
        now: MonoTime,
        clock: ClusterTime,
        mut random: Box<dyn Rng + Send>,
    ) -> Result<Self, InvalidSettings> {
        let (count, buckets) = (settings.shards, settings.buckets);
        for (setting, value) in [("shards", count), ("buckets", buckets)] {
            if !value.is_power_of_two() || value > BUCKETS {
                return Err(InvalidSettings { setting, value });
            }
        }
        let per_shard = settings.cells_max.div_ceil(count).max(16);
        let chance = random.next_u64();
        let own_region = RegionNumber::of(&settings.session.id.region);
        let member = SessionNumber::of(&settings.session);
        let others = settings.regions.iter().filter(|region| *region != own_region);
        let views = ReplicationView {
            regions: Vec::new(),
            unmet: settings.regions.iter().count().saturating_sub(1),
            apart: others.map(|region| (region, None)).collect(),
            live_nodes: 1,
            complete: !settings.expects_peers,
            participants: Arc::default(),
            numbers: Arc::default(),
            shares: Arc::default(),
        };
        let stalest = StalestRegion(AtomicU64::default());
        let agreed_from = AtomicU64::new(settings.regions.agreed_from(None).0);
        stalest.update(&views);
        Ok(Self {
            shards: (0..count).map(|_| Guard::new(Shard::new(per_shard))).collect(),
            exchange: Guard::new(Replication::new(
                settings.session.clone(),
                settings.gossip,
                settings.regions.clone(),
                random,
            )),
            clock: Guard::new(HybridClock::new(now, clock, settings.clock_error)),
            views: Guard::new(views),
            stalest,
            upkeep: Guard::new(Upkeep {
                next: now,
                next_sweep: now,
                survey: Survey::default(),
                broken: BTreeMap::new(),
                relabelled: 0,
            }),
            heal: Guard::new(tasks::HealProgress::default()),
            rosters: Guard::new(tasks::Rosters::new(member, buckets)),
            member: AtomicU64::new(member.0),
            transfers: Guard::new(tasks::PendingTransfers::new()),
            reserved: Guard::new(tasks::OpenReservations::default()),
            updates: Guard::new(update::UpdateQueue::default()),
            debts: Guard::new(tasks::Debts::default()),
            resets: Guard::new(tasks::Resets::default()),
            named: idempotency::parts::<G>(),
            pace: GossipPacing::default(),
            regions: settings.regions.clone(),
            own_region,
            began: now,
            suspended: AtomicBool::new(false),
            configured_otherwise: AtomicBool::new(false),
            agreed_from,
            chance: AtomicU64::new(chance),
            epochs: (0..settings.buckets).map(|_| tasks::BucketEpoch::default()).collect(),
            settings,
        })
    }

    // -- getters

    /// This run of this node.
    pub fn session(&self) -> &Session {
        &self.settings.session
    }

    /// The cluster time, which determines the current windows.
    pub fn cluster_time(&self, now: MonoTime) -> ClusterTime {
        self.clock.with(|clock| clock.cluster_time(now))
    }

    /// How the own store's clock compares with the other regions' clocks.
    fn clock_status(&self, now: MonoTime) -> ClockStatus {
        self.clock.with(|clock| clock.status(now))
    }

    /// Handles a reading of the machine's clock. Call it about once a second. In a region without others, the store's
    /// clock is compared with it.
    pub fn handle_machine_clock(&self, now: MonoTime, shows: ClusterTime) {
        self.clock.with(|clock| clock.handle_machine(now, shows));
    }

    /// All peers ever connected, the newest session of each.
    pub fn peers(&self, now: MonoTime) -> Vec<PeerStatus> {
        self.exchange.with(|exchange| exchange.peers(now))
    }

    /// Nodes that are quarantined, and how much longer.
    fn quarantined(&self, now: MonoTime) -> Vec<(NodeId, Micros)> {
        self.exchange.with(|exchange| exchange.quarantined(now))
    }

    /// Broken invariants, by invariant; empty as long as there is no bug.
    fn broken(&self) -> BTreeMap<Invariant, u64> {
        self.upkeep.with(|upkeep| upkeep.broken.clone())
    }

    /// Sizes and counters of the engine's tables. This locks every shard of the counts for a moment, so read it for
    /// metrics only.
    pub fn stats(&self) -> EngineStats {
        let (mut cells, mut unwatched) = (0, 0);
        let mut memory = MemoryUsage::default();
        let mut over_admitted: BTreeMap<LimitId, OverAdmission> = BTreeMap::new();
        for shard in &self.shards {
            shard.with(|shard| {
                cells += shard.len();
                memory.counts += size_of::<Shard>() + shard.memory_bytes();
                unwatched += shard.hot_keys.refused();
                for (limit, over) in shard.over_admitted() {
                    over_admitted.entry(*limit).or_default().add(*over);
                }
            });
        }
        memory.reserved = self.reserved.with(|reserved| reserved.memory_bytes())
            + self.updates.with(|updates| updates.memory_bytes())
            + self.debts.with(|debts| debts.memory_bytes())
            + self.named.iter().map(|part| part.with(|named| named.memory_bytes())).sum::<usize>();
        let (exchange, sessions) = self.exchange.with(|exchange| {
            (memory.sessions, memory.peers) = exchange.memory_bytes();
            (exchange.stats().clone(), exchange.sessions())
        });
        let known = self.views.with(|views| views.knows_all_regions());
        self.upkeep.with(|upkeep| EngineStats {
            cells,
            sessions,
            memory,
            exchange,
            relabelled: upkeep.relabelled,
            unwatched,
            over_admitted,
            over_admission_possible: known.then(|| upkeep.survey.worst.clone()),
        })
    }

    /// The known counts of `key` in the window `label`, by region. For checkers and tests.
    pub fn regions_of(&self, key: Key, label: WindowId) -> Vec<(RegionName, Tally)> {
        let by_region = self.with_shard(key, |shard| shard.by_region(key, label));
        self.exchange.with(|exchange| {
            by_region.into_iter().map(|(r, tally)| (exchange.region(r).clone(), tally)).collect()
        })
    }

    fn with_shard<R>(&self, key: Key, f: impl FnOnce(&mut Shard) -> R) -> R {
        self.shards[partition::shard_of(key.caller, self.shards.len())].with(f)
    }

    fn known(&self, key: Key, label: WindowId) -> KnownUsage {
        self.with_shard(key, |shard| shard.known(key, label))
    }

    // -- inputs

    /// Handles a new connection to a peer's session. It replaces an earlier session of the same node, so the caller
    /// must accept only one at a time. On an error the peer is rejected, and nothing has changed.
    pub fn handle_connected(&self, now: MonoTime, peer: &Session) -> Result<(), FrameError> {
        self.exchange.with(|exchange| {
            let result = exchange.handle_connected(now, peer, &self.shard_set());
            self.refresh(now, exchange);
            result
        })
    }

    /// Handles a lost connection to a peer's session. Its replication cursor is kept for when it returns.
    pub fn handle_disconnected(&self, now: MonoTime, peer: &Session) {
        self.exchange.with(|exchange| {
            exchange.handle_disconnected(now, peer);
            self.refresh(now, exchange);
        });
    }

    /// Forgets a peer that has left the cluster: it no longer counts as a region that cannot be reached. Its counts
    /// stay until their windows end. Does nothing while it is connected, or was so within the last seconds; if it
    /// returns, it is sent everything anew.
    pub fn forget_peer(&self, now: MonoTime, node: &NodeId) {
        self.exchange.with(|exchange| {
            exchange.forget_peer(node);
            self.refresh(now, exchange);
        });
    }

    /// Handles a frame from a connected peer. Errors are counted by reason; [`FrameError`] describes what each leaves
    /// undone. Keep the connection after an error, until [`poll_quarantine`](Self::poll_quarantine) returns the peer.
    pub fn handle_frame(
        &self,
        now: MonoTime,
        from: &Session,
        bytes: &[u8],
    ) -> Result<(), FrameError> {
        let clock = self.clock.with(|clock| clock.reading(now));
        self.exchange.with(|exchange| {
            let result = exchange.handle_frame(now, clock, from, bytes, &self.shard_set());
            if exchange.take_demand_news() {
                // Nodes that forecast a key's demand also need reports that other nodes have none.
                self.pace.note_demand(now, self.settings.gossip, GossipUrgency::Later);
            }
            if exchange.has_requests() {
                self.pace.want_transfers();
            }
            self.refresh(now, exchange);
            self.follow_clocks(now, exchange);
            result
        })
    }

    /// Handles a reading of the region's store clock, made between `asked` and `now`. Every reply to a check has one.
    /// If checks are rare, query the store once a second, since readings become outdated.
    pub fn handle_store_clock(&self, asked: MonoTime, now: MonoTime, reading: StoreTime) {
        self.clock.with(|clock| clock.handle_store(asked, now, reading));
    }

    /// Handles bytes from a connected peer that are not even a frame. No working node sends such.
    pub fn handle_unreadable(&self, now: MonoTime, from: &Session) {
        self.exchange.with(|exchange| {
            exchange.handle_offence(now, from, FrameError::Malformed);
            self.refresh(now, exchange);
        });
    }

    /// Maintains counters and change logs, and resends unacknowledged changes. Bounded, and harmless when early.
    pub fn handle_timeout(&self, now: MonoTime) {
        let (gap, grace, is_quiet) = self.exchange.with(|exchange| {
            exchange.handle_timeout(now);
            self.follow_clocks(now, exchange);
            (exchange.longest_gap(now), exchange.grace(), exchange.is_quiet(now))
        });
        let (due, sweep_due) = self.upkeep.with(|upkeep| {
            let due = upkeep.next <= now;
            if due {
                upkeep.next = if is_quiet { now.next_tick(UPKEEP) } else { now + UPKEEP };
            }
            (due, upkeep.next_sweep <= now)
        });
        if due {
            self.clock.with(|clock| clock.handle_timeout(now));
        }
        if sweep_due {
            self.collect_ended(now, grace, gap);
        }
        if !due {
            return;
        }
        self.collect_debts(now);
        let (cluster, may_forget) =
            self.clock.with(|clock| (clock.cluster_time(now), clock.may_forget(now)));
        let (mut places, mut cells) = (0_u32, 0);
        for shard in &self.shards {
            shard.with(|shard| {
                places = places.saturating_add(shard.places());
                cells += shard.len();
                shard.hot_keys.sweep(now);
                shard.mirrors.sweep(|mirror| mirror.is_over(now));
                if may_forget {
                    shard.accounts.sweep(cluster);
                    shard.levels.sweep(|levels| levels.ends <= cluster);
                }
            });
        }
        let budget = if cells > SURVEY_ROUNDS as usize { places / SURVEY_ROUNDS } else { u32::MAX };
        self.survey(now, cluster, budget.min(SURVEY_BUDGET));
        let set = self.shard_set();
        self.exchange.with(|exchange| {
            exchange.replicate_departed(now, &set, UPKEEP_BUDGET);
            exchange.run_anti_entropy(now, cluster, &set);
            exchange.trim(&set, UPKEEP_BUDGET);
            exchange.collect_sessions(&set, UPKEEP_BUDGET as u32);
        });
    }

    /// Measures and collects counters of ended windows, by a bounded part. The next part follows soon, if there is one.
    fn collect_ended(&self, now: MonoTime, grace: Micros, gap: Option<Micros>) {
        let (cluster, may_forget) =
            self.clock.with(|clock| (clock.cluster_time(now), clock.may_forget(now)));
        let mut has_more = false;
        for shard in self.shards.iter().filter(|_| may_forget) {
            let swept = shard.with(|shard| shard.sweep(cluster, grace, gap, SWEEP_BUDGET));
            has_more |= swept == SWEEP_BUDGET;
        }
        self.upkeep.with(|upkeep| {
            upkeep.next_sweep = if has_more { now + SWEEP_PAUSE } else { upkeep.next };
        });
    }

    /// Continues the scan of all counters, by `budget` places.
    fn survey(&self, now: MonoTime, cluster: ClusterTime, mut budget: u32) {
        let ages = self.views.with(|views| views.ages(now));
        let mut survey = self.upkeep.with(|upkeep| mem::take(&mut upkeep.survey));
        while budget > 0 {
            let (shard, from) = survey.next;
            let next = self.shards[shard].with(|shard| {
                let budget = budget.min(SURVEY_AT_ONCE);
                let on = shard.expose(cluster, &ages, (from, budget), &mut survey.so_far);
                (on, on.unwrap_or(shard.places()).saturating_sub(from))
            });
            let (next, looked) = next;
            budget = budget.saturating_sub(looked);
            survey.next = next.map_or((shard + 1, 0), |from| (shard, from));
            if survey.next.0 == self.shards.len() {
                survey.next = (0, 0);
                survey.worst = mem::take(&mut survey.so_far);
                break;
            }
        }
        self.upkeep.with(|upkeep| upkeep.survey = survey);
    }

    fn shard_set(&self) -> ShardSet<'_, G> {
        ShardSet(&self.shards)
    }

    fn follow_clocks(&self, now: MonoTime, exchange: &mut Replication) {
        let Some(news) = exchange.poll_clocks(now) else { return };
        self.clock.with(|clock| {
            clock.handle_others(now, news.others);
            clock.handle_furthest(news.furthest);
            if let Some(time) = news.sibling {
                clock.handle_sibling(now, time);
            }
        });
    }

    fn refresh(&self, now: MonoTime, exchange: &Replication) {
        let otherwise = exchange.misconfigured_peers().next().is_some();
        self.configured_otherwise.store(otherwise, Ordering::Relaxed);
        self.views.with(|views| {
            views.regions = exchange.views();
            views.unmet = exchange.unmet_regions();
            if !views.apart.is_empty() {
                let apart = views.apart.iter().map(|(region, _)| *region);
                let apart = apart.filter(|region| !exchange.is_region_synced(*region));
                views.apart = apart.map(|region| (region, exchange.index_of(region))).collect();
            }
            views.complete |= exchange.has_peers();
            views.live_nodes = exchange.live_nodes() as u64;
            views.participants = exchange.participants(now);
            views.numbers = exchange.numbers();
            self.stalest.update(views);
        });
    }

    // -- outputs

    /// The next frame that is due, and the session it is for. Call until `None`.
    pub fn poll_frame(&self, now: MonoTime) -> Option<(Session, Vec<u8>)> {
        let clock = self.clock.with(|clock| clock.reading(now));
        self.exchange.with(|exchange| {
            if self.pace.take_urgent() {
                exchange.send_soon(now);
            }
            let tempo = self.pace.interval(now, self.settings.gossip);
            exchange.poll_frame(now, clock, tempo, &self.shard_set())
        })
    }

    /// Whether to wake the task that sends frames before its deadline. Read it after each check, refund and update, and
    /// after each background call to the store.
    pub fn is_urgent(&self) -> bool {
        self.pace.is_urgent()
    }

    /// The next peer that sent impossible values too often. Close its connection, and refuse its node for the given
    /// time. Call until `None` after frames were handled.
    pub fn poll_quarantine(&self) -> Option<QuarantineNotice> {
        self.exchange.with(Replication::poll_quarantine)
    }

    /// When to call [`handle_timeout`](Self::handle_timeout) and [`poll_frame`](Self::poll_frame) again.
    ///
    /// For an idle node, this is a multiple of [`IDLE_TICK`]. Its first change [is urgent](Self::is_urgent).
    pub fn next_deadline(&self, now: MonoTime) -> MonoTime {
        let (upkeep, sweep) = self.upkeep.with(|upkeep| (upkeep.next, upkeep.next_sweep));
        let (frame, has_work) = self.exchange.with(|exchange| {
            if self.pace.take_urgent() {
                exchange.send_soon(now);
            }
            (exchange.next_deadline(now), !exchange.is_idle(now))
        });
        // A sweep has a deadline of its own only while ended windows are left.
        let is_sweeping = sweep != upkeep;
        self.pace.update_idle(now, has_work || is_sweeping);
        let first = frame.unwrap_or(upkeep).min(upkeep).min(sweep);
        self.defer_if_idle(first).max(now)
    }

    /// Whether the node has had nothing to replicate for 10 s, and has no backlog. A node without peers is never idle.
    pub fn is_idle(&self) -> bool {
        self.pace.is_idle()
    }

    /// Rounds the deadline of periodic work up to a multiple of [`IDLE_TICK`], if the node is idle.
    pub fn defer_if_idle(&self, deadline: MonoTime) -> MonoTime {
        if self.is_idle() { (deadline - Micros(1)).next_tick(IDLE_TICK) } else { deadline }
    }
}
