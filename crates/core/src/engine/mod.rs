//! The engine: everything that decides and replicates, as one state machine without IO.

use alloc::{boxed::Box, collections::BTreeMap, sync::Arc, vec::Vec};
use core::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use rand::Rng;

use crate::{
    check::{CheckTicket, Decision},
    clock::{ClockStatus, HybridClock},
    counts::{OverAdmission, Shard},
    forecast::RegionLink,
    guard::{Guard, GuardFamily},
    ids::{Key, LimitId, NodeId, RegionNumber, Session, SessionNumber},
    invariants::Invariant,
    key_table::KeyTable,
    memory::MemoryUsage,
    partition,
    replication::{PeerStatus, QuarantineNotice, RegionFreshness, Replication, ReplicationStats},
    rights::{RegionShares, Regions},
    store::{StoreCommand, StoreReply},
    store_guard::StoreFailure,
    time::{ClusterTime, IDLE_TICK, Micros, MonoTime, StoreTime},
    wire::FrameError,
};

pub use config::ConfigStatus;
use gossip_pacing::GossipPacing;
pub use refund::{CallerRefundResult, CallerRefundTicket};
use refusals::{RefusalValidity, RememberedRefusal};
pub use status::EngineStatus;
pub use tasks::{
    CallerReset, HealStatus, MergeStats, RESERVATIONS_MAX, RESET_KEPT, ReserveStats, RosterStatus,
    StoreAnswer, StoreCall, StoreRequest, StoreTask, TaskTicket,
};
pub use update::{UPDATES_MAX, UpdateAnswer, UpdateError, UpdateStats, UpdateStep, UpdateTicket};

mod check;
#[cfg(test)]
mod clock_tests;
mod config;
mod fallback;
mod gossip_pacing;
mod idempotency;
mod meters;
mod observe;
mod refund;
mod refusals;
mod rights;
mod status;
mod tasks;
#[cfg(test)]
mod tests;
mod update;
mod usage;

/// How often the tables are maintained.
const UPKEEP: Micros = Micros::from_millis(100);

/// Settings of an engine, fixed when it starts.
#[derive(Debug, Clone)]
pub struct EngineSettings {
    /// This run of this node.
    pub session: Session,
    /// The gossip period: how often changes are sent to a peer, 1 ms to 10 s.
    pub gossip: Micros,
    /// Number of shards of the tables: a power of two, 1 to 1,024.
    pub shards: usize,
    /// Number of buckets that the store divides callers into, each with its own epochs: 1, or [`BUCKETS`](crate::store::BUCKETS) if it has
    /// several servers. A power of two, 1 to 1,024.
    pub buckets: usize,
    /// The most records that the node caches. A full cache evicts. 0 for a node without peers whose store is its own
    /// memory, which needs none.
    pub cached_max: usize,
    /// The most checks whose refusal the node remembers, to spare its store. A full table evicts. With 0, the default,
    /// the store decides every check.
    pub refusals_max: usize,
    /// The most changes that wait for one other region. A sweep brings those that found no room.
    pub outbox_max: usize,
    /// The most accounts of `strict` and `bounded` limits, one for each key and live window. They are never evicted, so
    /// beyond that such limits refuse new keys.
    pub accounts_max: usize,
    /// Timeout of a store call. The store does not execute a command after that, if its clock is known. `None`: no
    /// timeout.
    pub call_max: Option<Micros>,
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
    /// The defaults: gossip every 50 ms, 64 shards, 262,144 cached records, a clock alarm at 500 ms, 30 s until a silent node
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
            cached_max: 262_144,
            refusals_max: 0,
            outbox_max: 65_536,
            accounts_max: 4_000_000,
            call_max: None,
            expects_peers: false,
            reclaim_after: Micros::from_secs(30),
            clock_error: Micros::from_millis(500),
            strict_invariants: cfg!(debug_assertions),
        }
    }
}

/// The most shards of an engine, and the most buckets of its store.
const PARTS_MAX: usize = 1_024;

/// An engine cannot start with these settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("`{setting}` is {value}, and must be a power of two from 1 to {PARTS_MAX}")]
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
    /// No room for the account of a limit under rights: do not call the store, complete the ticket with [`StoreFailure::Full`].
    Full(CheckTicket),
    /// An earlier answer is repeated: one that this idempotency key got without the store, or a refusal from memory.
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
    /// The command's windows did not match the store's clock, or a spent window has room again. Send this command.
    Retry(StoreCommand, CheckTicket),
    /// The idempotency key was used before for another request. Nothing was done.
    IdempotencyMismatch,
}

/// Metrics of an engine.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct EngineStats {
    /// Records in the cache.
    pub cached: usize,
    /// Accounts of limits under rights.
    pub accounts: usize,
    /// Sums of admissions that wait for the store.
    pub unwritten: usize,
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
/// holds one lock may take only those behind it in this order: work on the store (healing, rosters, transfers,
/// reservations, resets, merges), replication, its view for the request path, one shard, the links, the clock. The simulator fails if
/// two parts are ever locked in both orders.
pub struct Engine<G: GuardFamily> {
    settings: EngineSettings,
    shards: Box<[G::GuardOf<Shard>]>,
    exchange: G::GuardOf<Replication>,
    clock: G::GuardOf<HybridClock>,
    /// Replication state for the request path, so that it never waits for a merge.
    views: G::GuardOf<ReplicationView>,
    /// The links to the other regions. Checks read them while they hold a shard.
    links: G::GuardOf<Arc<[RegionLink]>>,
    /// Whether a peer was ever connected.
    has_peers: AtomicBool,
    /// Whether a check was ever decided without the store. Until then, checks need not look for shares and sums.
    has_fallen_back: AtomicBool,
    /// Recent refusals, by a key that mixes the callers of a check.
    refusal_tables: Box<[G::GuardOf<KeyTable<RememberedRefusal>>]>,
    refusals: RefusalValidity,
    stalest: StalestRegion,
    merges: G::GuardOf<tasks::MergeQueue>,
    refreshes: G::GuardOf<tasks::RefreshQueue>,
    sums: G::GuardOf<tasks::SumWriter>,
    upkeep: G::GuardOf<Upkeep>,
    heal: G::GuardOf<tasks::HealProgress>,
    rosters: G::GuardOf<tasks::Rosters>,
    /// This session's number in rosters.
    member: AtomicU64,
    transfers: G::GuardOf<tasks::PendingTransfers>,
    reserved: G::GuardOf<tasks::OpenReservations>,
    updates: G::GuardOf<update::UpdateQueue>,
    debts: G::GuardOf<tasks::Debts>,
    deliveries: G::GuardOf<tasks::Deliveries>,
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
    /// False while peers are expected and none has ever connected.
    complete: bool,
    /// Nodes of this region that are connected, this one included.
    live_nodes: u64,
    /// The region's parts of the quantity under rights.
    shares: Arc<RegionShares>,
}

/// The state of the other regions, for transfers.
struct PeerSnapshot {
    now: MonoTime,
    cluster: ClusterTime,
    links: Arc<[RegionLink]>,
}

impl ReplicationView {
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

    /// Without other regions.
    const NONE: u64 = u64::MAX - 1;

    /// Whether there are other regions, or may be.
    fn has_regions(&self) -> bool {
        self.0.load(Ordering::Relaxed) != Self::NONE
    }

    fn update(&self, views: &ReplicationView) {
        let none = MonoTime(Self::NONE);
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

struct Upkeep {
    next: MonoTime,
    broken: BTreeMap<Invariant, u64>,
    relabelled: u64,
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
            if !value.is_power_of_two() || value > PARTS_MAX {
                return Err(InvalidSettings { setting, value });
            }
        }
        let (cached, accounts) =
            (settings.cached_max.div_ceil(count), settings.accounts_max.div_ceil(count).max(16));
        let refusals = settings.refusals_max.div_ceil(count);
        let chance = random.next_u64();
        let own_region = RegionNumber::of(&settings.session.id.region);
        let member = SessionNumber::of(&settings.session);
        let views = ReplicationView {
            regions: Vec::new(),
            unmet: settings.regions.iter().count().saturating_sub(1),
            live_nodes: 1,
            complete: !settings.expects_peers,
            shares: Arc::default(),
        };
        let stalest = StalestRegion(AtomicU64::default());
        let agreed_from = AtomicU64::new(settings.regions.agreed_from(None).0);
        stalest.update(&views);
        Ok(Self {
            shards: (0..count).map(|_| Guard::new(Shard::new(cached, accounts))).collect(),
            exchange: Guard::new(Replication::new(
                settings.session.clone(),
                (settings.gossip, settings.outbox_max),
                settings.regions.clone(),
                random,
            )),
            clock: Guard::new(HybridClock::new(now, clock, settings.clock_error)),
            views: Guard::new(views),
            links: Guard::new(Arc::default()),
            has_peers: AtomicBool::new(false),
            has_fallen_back: AtomicBool::new(false),
            refusal_tables: (0..count).map(|_| Guard::new(KeyTable::new(refusals))).collect(),
            refusals: RefusalValidity::new(refusals > 0),
            stalest,
            merges: Guard::new(tasks::MergeQueue::default()),
            refreshes: Guard::new(tasks::RefreshQueue::default()),
            sums: Guard::new(tasks::SumWriter::default()),
            upkeep: Guard::new(Upkeep { next: now, broken: BTreeMap::new(), relabelled: 0 }),
            heal: Guard::new(tasks::HealProgress::default()),
            rosters: Guard::new(tasks::Rosters::new(member, buckets)),
            member: AtomicU64::new(member.0),
            transfers: Guard::new(tasks::PendingTransfers::new()),
            reserved: Guard::new(tasks::OpenReservations::default()),
            updates: Guard::new(update::UpdateQueue::default()),
            debts: Guard::new(tasks::Debts::default()),
            deliveries: Guard::new(tasks::Deliveries::default()),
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
        let (mut cached, mut accounts, mut unwritten, mut unwatched) = (0, 0, 0, 0);
        let mut memory = MemoryUsage::default();
        let mut over_admitted: BTreeMap<LimitId, OverAdmission> = BTreeMap::new();
        for shard in &self.shards {
            shard.with(|shard| {
                cached += shard.cache.len();
                accounts += shard.accounts.len();
                unwritten += shard.unwritten.len();
                memory.counts += size_of::<Shard>() + shard.memory_bytes();
                unwatched += shard.hot_keys.refused();
                for (limit, over) in shard.cache.over_admitted() {
                    over_admitted.entry(*limit).or_default().add(*over);
                }
            });
        }
        for table in &self.refusal_tables {
            memory.counts +=
                table.with(|table| table.memory_bytes(RememberedRefusal::memory_bytes));
        }
        memory.reserved = self.reserved.with(|reserved| reserved.memory_bytes())
            + self.updates.with(|updates| updates.memory_bytes())
            + self.debts.with(|debts| debts.memory_bytes())
            + self.deliveries.with(|deliveries| deliveries.memory_bytes())
            + self.named.iter().map(|part| part.with(|named| named.memory_bytes())).sum::<usize>();
        memory.counts += self.sums.with(|writer| writer.memory_bytes())
            + self.refreshes.with(|queue| queue.memory_bytes());
        let (exchange, bytes) =
            self.exchange.with(|exchange| (exchange.stats().clone(), exchange.memory_bytes()));
        memory.peers = bytes + self.merges.with(|queue| queue.memory_bytes());
        self.upkeep.with(|upkeep| EngineStats {
            cached,
            accounts,
            unwritten,
            memory,
            exchange,
            relabelled: upkeep.relabelled,
            unwatched,
            over_admitted,
        })
    }

    fn with_shard<R>(&self, key: Key, f: impl FnOnce(&mut Shard) -> R) -> R {
        self.shards[partition::shard_of(key.caller, self.shards.len())].with(f)
    }

    /// Nodes of this region that are connected, this one included.
    fn live_nodes(&self) -> u64 {
        self.views.with(|views| views.live_nodes)
    }

    // -- inputs

    /// Handles a new connection to a peer's session. It replaces an earlier session of the same node, so the caller
    /// must accept only one at a time. On an error the peer is rejected, and nothing has changed.
    pub fn handle_connected(&self, now: MonoTime, peer: &Session) -> Result<(), FrameError> {
        self.exchange.with(|exchange| {
            let result = exchange.handle_connected(now, peer);
            self.has_peers.store(exchange.has_peers(), Ordering::Relaxed);
            self.refresh(now, exchange);
            result
        })
    }

    /// Handles a lost connection to a peer's session. Unacknowledged changes go to another node.
    pub fn handle_disconnected(&self, now: MonoTime, peer: &Session) {
        self.exchange.with(|exchange| {
            exchange.handle_disconnected(now, peer);
            self.refresh(now, exchange);
        });
    }

    /// Forgets a peer that has left the cluster: it no longer counts as a region that cannot be reached.
    /// Does nothing while it is connected, or was so within the last seconds.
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
        let (received, result) = self.exchange.with(|exchange| {
            let handled = exchange.handle_frame(now, clock, from, bytes);
            if exchange.has_requests() {
                self.pace.want_transfers();
            }
            if exchange.take_sweep_news() {
                self.pace.want_store();
            }
            self.refresh(now, exchange);
            self.follow_clocks(now, exchange);
            handled
        });
        received.into_iter().for_each(|received| self.queue_merges(received));
        result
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

    /// Maintains the tables, and sends unacknowledged changes again. Bounded, and harmless when early.
    pub fn handle_timeout(&self, now: MonoTime) {
        let is_due = self.upkeep.with(|upkeep| upkeep.next <= now);
        let (epoch, is_leaving) = (self.heal_status().epoch, self.is_leaving());
        let is_quiet = self.exchange.with(|exchange| {
            if is_due || is_leaving {
                // Changes for a region without a route wait in its outbox too, and not in the cache.
                self.queue_changes(exchange);
            }
            if is_leaving {
                exchange.leave();
            }
            exchange.set_store_epoch(now, epoch.unwrap_or_default());
            exchange.handle_timeout(now);
            if exchange.take_sweep_news() {
                self.pace.want_store();
            }
            self.follow_clocks(now, exchange);
            if is_due {
                self.refresh(now, exchange);
            }
            exchange.is_quiet(now)
        });
        if !is_due {
            return;
        }
        self.upkeep.with(|upkeep| {
            upkeep.next = if is_quiet { now.next_tick(UPKEEP) } else { now + UPKEEP }
        });
        self.clock.with(|clock| clock.handle_timeout(now));
        self.collect_debts(now);
        let (cluster, may_forget) =
            self.clock.with(|clock| (clock.cluster_time(now), clock.may_forget(now)));
        for shard in &self.shards {
            shard.with(|shard| shard.sweep(now, cluster, may_forget));
        }
        for table in &self.refusal_tables {
            table.with(|table| table.sweep(|refusal| refusal.ends <= now));
        }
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
            views.regions = exchange.views(now);
            views.unmet = exchange.unmet_regions();
            views.complete |= exchange.has_peers();
            views.live_nodes = exchange.live_nodes() as u64;
            self.stalest.update(views);
        });
        let links = exchange.links(now);
        self.links.with(|known| *known = links);
    }

    // -- outputs

    /// The next frame that is due, and the session it is for. Call until `None`.
    pub fn poll_frame(&self, now: MonoTime) -> Option<(Session, Vec<u8>)> {
        let clock = self.clock.with(|clock| clock.reading(now));
        self.exchange.with(|exchange| {
            if exchange.is_route_due(now) {
                self.queue_changes(exchange);
            }
            exchange.poll_frame(now, clock, self.pace.interval(now, self.settings.gossip))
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
        let upkeep = self.upkeep.with(|upkeep| upkeep.next);
        let (frame, has_work) =
            self.exchange.with(|exchange| (exchange.next_deadline(now), !exchange.is_idle(now)));
        self.pace.update_idle(now, has_work);
        let first = frame.unwrap_or(upkeep).min(upkeep);
        self.defer_if_idle(first).max(now)
    }

    /// Whether a node that [leaves](Self::leave) may end: the other regions have all its changes, and its siblings know
    /// that. If it ends sooner, a sibling sweeps.
    pub fn has_handed_over(&self) -> bool {
        self.exchange.with(|exchange| !exchange.has_peers() || exchange.has_said_goodbye())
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
