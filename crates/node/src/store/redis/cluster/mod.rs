//! A Redis Cluster as regional store: the records of each bucket of callers are on one of several servers, with a
//! marker.
//!
//! This module follows the slot map itself. The client library's cluster client resends a command after a connection
//! broke, and cannot be limited to redirections. Here a command is resent only after an answer that says that it was
//! not carried out, since its slot is elsewhere or being moved. Every other failure is returned to the caller, as by
//! any store.

use std::{
    collections::BTreeSet,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use arc_swap::{ArcSwap, ArcSwapOption};
use redis::{
    Cmd, ErrorKind, FromRedisValue, RedisResult, ServerErrorKind, Value, aio::ConnectionLike as _,
};
use tidegate_core::{
    breaker,
    ids::{Secret, StoreEpoch},
    store::{BUCKETS, CallerBucket, RecordPage, RosterCall, RosterReply, StoreCommand, StoreReply},
    store_guard::{self, StoreFailure},
    time::StoreTime,
};
use tokio::{
    sync::{Notify, watch},
    time::{self, Instant},
};

use super::{
    KeyNames, PROBE_TIMEOUT, RedisSettings,
    address::ClusterSeeds,
    connection::{RedisConnection, RedisLink},
    hash, load_script, page, read_answer, read_secret,
    roster::{self, Markers},
    run_roster_script,
};
use crate::{
    clock::SystemClock,
    store::{StoreError, UnsafeForRights, guard::StoreAccess},
};
use primary::Primary;
use redirect::Redirect;
use slot_map::{Address, SLOTS, SlotMap, slot_of};

mod monitor;
mod primary;
mod redirect;
mod slot_map;
mod two_phase;

/// Bytes of an answer, at most. The longest is `CLUSTER NODES`: a thousand servers that share single slots take less
/// than a quarter of it.
pub(super) const NODES_BYTES_MAX: usize = 4 << 20;
/// How often one command is sent at most. Two redirections are usual where a slot moves; each further one follows a
/// back-off.
const SENT_MAX: u32 = 16;
/// The first back-off before a command is resent whose slot is being moved; each is twice as long as the one before.
const REST: Duration = Duration::from_millis(1);
const REST_MAX: Duration = Duration::from_millis(16);

/// A Redis Cluster that the nodes of a region share.
pub struct RedisCluster(ClusterInner);

struct ClusterInner {
    settings: RedisSettings,
    seeds: ClusterSeeds,
    names: KeyNames,
    /// The script's SHA-1 in hex, for `EVALSHA`.
    hash: String,
    /// The slot of each bucket.
    slots: Box<[u16]>,
    routes: ArcSwap<Routes>,
    /// The newest epoch in any answer of each bucket, 0 before the first.
    epochs: Box<[AtomicU64]>,
    /// Wakes the task that refreshes the slot map.
    stale: Notify,
    /// Why no server reports the slot map.
    last_error: ArcSwapOption<StoreError>,
    /// Why some server is unsafe for limits under rights.
    unsafe_for_rights: watch::Sender<Option<UnsafeForRights>>,
    clock: SystemClock,
}

/// The slot map, and the connections to its primaries.
#[derive(Default)]
struct Routes {
    map: SlotMap,
    /// In the order of the map's primaries.
    primaries: Vec<Arc<Primary>>,
}

impl Routes {
    fn owner(&self, slot: u16) -> Option<&Arc<Primary>> {
        self.primaries.get(self.map.owner(slot)?)
    }

    fn at(&self, address: &Address) -> Option<&Arc<Primary>> {
        self.primaries.get(self.map.at(address)?)
    }
}

/// A call to the server that has a slot.
enum ClusterCall<'a> {
    /// A command over callers of one bucket.
    Step(&'a StoreCommand, CallerBucket),
    /// The script of rosters, for a bucket.
    Roster(&'a [&'a [u8]], CallerBucket),
    Plain(Cmd),
}

impl RedisCluster {
    /// A store that is not connected yet: run [`keep_connected`](Self::keep_connected) beside it.
    pub(super) fn new(settings: RedisSettings, seeds: ClusterSeeds, clock: SystemClock) -> Self {
        let names = KeyNames::in_cluster(&settings.namespace);
        let buckets = (0..BUCKETS).map(|bucket| CallerBucket(bucket as u16));
        Self(ClusterInner {
            seeds,
            hash: hash(),
            slots: buckets.map(|bucket| slot_of(&names.marker(bucket))).collect(),
            routes: ArcSwap::default(),
            epochs: (0..BUCKETS).map(|_| AtomicU64::new(0)).collect(),
            stale: Notify::new(),
            last_error: ArcSwapOption::empty(),
            unsafe_for_rights: watch::Sender::new(Some(UnsafeForRights::NotChecked)),
            settings,
            names,
            clock,
        })
    }

    /// Connects to all servers, and from then on refreshes the slot map and probes the servers. Never returns; drop it
    /// to stop.
    pub async fn keep_connected(&self) {
        Box::pin(self.0.keep_connected()).await;
    }

    /// Carries out one command. Callers must bound how many run at a time, by [`Store::admit`]. A command over several
    /// buckets passes the servers' guards by itself.
    ///
    /// [`Store::admit`]: crate::store::Store::admit
    pub async fn apply(&self, command: &StoreCommand) -> Result<StoreReply, StoreError> {
        match bucket_of(command) {
            Some(bucket) => self.0.step(command, bucket, self.0.settings.timeout()).await,
            None => Box::pin(self.apply_two_phase(command)).await,
        }
    }

    /// Answers a node's call about the roster of a bucket.
    pub async fn answer_roster(
        &self,
        bucket: CallerBucket,
        call: &RosterCall,
    ) -> Result<RosterReply, StoreError> {
        Box::pin(roster::answer(&self.0, bucket, call)).await
    }

    /// Reads a page of the records under global limits. A sweep scans one primary after the other.
    ///
    /// A cursor is `the primary's own cursor * BUCKETS + its first bucket`. So it names the same callers on every node,
    /// and after the slot map was refreshed.
    pub async fn read_page(&self, cursor: u64) -> Result<RecordPage, StoreError> {
        let buckets = BUCKETS as u64;
        let (within, first) = (cursor / buckets, cursor % buckets);
        let bucket = CallerBucket(first as u16);
        let mut page = Box::pin(page::read_page(&self.0, bucket, within)).await?;
        page.next = match page.next {
            Some(next) => {
                let too_large =
                    || StoreError::unreadable(format!("the cursor {next} is too large"));
                Some(next.checked_mul(buckets).ok_or_else(too_large)? + first)
            }
            None => self.0.next_primary(bucket).map(|bucket| u64::from(bucket.0)),
        };
        Ok(page)
    }

    /// The guard of the server that has a command's records; `None` for a command over several buckets.
    ///
    /// # Errors
    ///
    /// Why the command cannot be sent to any server.
    pub(crate) fn access(&self, command: &StoreCommand) -> Result<Option<StoreAccess>, StoreError> {
        bucket_of(command).map(|bucket| self.bucket_access(bucket)).transpose()
    }

    fn bucket_access(&self, bucket: CallerBucket) -> Result<StoreAccess, StoreError> {
        let routes = self.0.routes.load();
        let primary = self.0.owner(&routes, self.0.slots[bucket.index()])?;
        let (guard, reachable) = (Arc::clone(&primary.guard), primary.is_reachable());
        Ok(StoreAccess { guard, reachable, last_error: primary.last_error() })
    }

    /// The clock of some server that answers.
    pub async fn read_clock(&self) -> Result<StoreTime, StoreError> {
        let routes = self.0.routes.load_full();
        let links = routes.primaries.iter().filter(|primary| primary.is_reachable());
        let link =
            links.filter_map(|primary| primary.link()).next().ok_or(StoreFailure::Unreachable)?;
        let mut connection = link.connection.clone();
        let time = redis::cmd("TIME");
        let answer = time.query_async::<(u64, u64)>(&mut connection);
        let answer = time::timeout(self.0.settings.timeout(), answer).await;
        let (seconds, micros) = answer
            .map_err(|_| StoreFailure::Timeout)?
            .map_err(|error| StoreError::from_redis(&error))?;
        Ok(StoreTime(seconds.saturating_mul(1_000_000).saturating_add(micros)))
    }

    /// Returns the secret that hashes this region's callers: `ours`, unless an earlier node stored one.
    pub async fn agree_on_secret(&self, ours: Secret) -> Result<Secret, StoreError> {
        let key = self.0.names.secret();
        let mut set = redis::cmd("SET");
        set.arg(&key).arg(&ours.0[..]).arg("NX");
        let mut get = redis::cmd("GET");
        get.arg(&key);
        let (slot, mut found) = (slot_of(&key), Value::Nil);
        for command in [set, get] {
            let until = Instant::now() + PROBE_TIMEOUT;
            found =
                Box::pin(self.0.call_slot_owner(slot, &ClusterCall::Plain(command), until)).await?;
        }
        let found = Vec::<u8>::from_redis_value(found);
        read_secret(&key, found.map_err(|e| StoreError::unreadable(e.to_string()))?)
    }

    /// Whether any of its servers can be used.
    pub fn is_reachable(&self) -> bool {
        self.0.routes.load().primaries.iter().any(|primary| primary.is_reachable())
    }

    /// The servers that cannot be used, and the slots without a server, a sentence for each; empty if all callers are
    /// served.
    pub fn unavailable(&self) -> Vec<String> {
        let routes = self.0.routes.load();
        if routes.primaries.is_empty() {
            return Vec::new();
        }
        let with_slots = routes.primaries.iter().enumerate();
        let with_slots = with_slots.filter(|(at, _)| routes.map.has_slots(*at));
        let mut sentences: Vec<_> =
            with_slots.filter_map(|(_, primary)| primary.unavailable()).collect();
        let uncovered = routes.map.uncovered();
        if uncovered > 0 {
            sentences.push(format!("{uncovered} of {SLOTS} slots of the cluster have no server"));
        }
        sentences
    }

    /// Why no server can be used at the moment, if so.
    pub fn last_error(&self) -> Option<StoreError> {
        let routes = self.0.routes.load();
        let of_servers = || routes.primaries.iter().find_map(|primary| primary.last_error());
        self.0.last_error().or_else(of_servers)
    }

    /// Why the settings of some server are unsafe for limits under rights. A server that was not checked yet does not
    /// count, since it receives no commands.
    pub fn unsafe_for_rights(&self) -> watch::Receiver<Option<UnsafeForRights>> {
        self.0.unsafe_for_rights.subscribe()
    }

    /// The newest epochs of its buckets, as far as servers have answered.
    pub fn epochs(&self) -> impl Iterator<Item = (CallerBucket, StoreEpoch)> {
        let epochs = self.0.epochs.iter().enumerate();
        epochs.filter_map(|(bucket, epoch)| {
            let epoch = epoch.load(Ordering::Relaxed);
            (epoch > 0).then_some((CallerBucket(bucket as u16), StoreEpoch(epoch)))
        })
    }

    /// Identifies the cluster by the server that has the first bucket, and that bucket's epoch. `None` while that
    /// server cannot be reached.
    pub fn identity(&self) -> Option<String> {
        let routes = self.0.routes.load();
        let link = routes.owner(self.0.slots[0])?.usable().ok()?;
        let epoch = StoreEpoch(self.0.epochs[0].load(Ordering::Relaxed));
        let history = link.history.load();
        (epoch.0 > 0).then(|| self.0.names.identity(&history, epoch))
    }

    /// How full its fullest server is.
    pub fn fill(&self) -> Option<crate::store::StoreFill> {
        let routes = self.0.routes.load();
        let each = routes.primaries.iter().filter_map(|primary| *primary.fill.lock());
        each.max_by(|a, b| a.ratio().total_cmp(&b.ratio()))
    }

    /// The state of all guards together: open if one is, and the sums of their counts.
    pub fn guard_state(&self) -> store_guard::CallAdmissionStatus {
        let routes = self.0.routes.load();
        let each = routes.primaries.iter().map(|p| p.guard.state(p.is_reachable()));
        each.reduce(|all, one| store_guard::CallAdmissionStatus {
            state: worse(all.state, one.state),
            opened: std::array::from_fn(|at| {
                let (cause, times) = all.opened[at];
                (cause, times + one.opened[at].1)
            }),
            calls: all.calls + one.calls,
            calls_limit: all.calls_limit + one.calls_limit,
        })
        .unwrap_or_else(|| self.0.settings.new_guard(self.0.clock).state(false))
    }
}

fn worse(one: breaker::BreakerState, other: breaker::BreakerState) -> breaker::BreakerState {
    use breaker::BreakerState::{Closed, HalfOpen, Open};
    match (one, other) {
        (Open, _) | (_, Open) => Open,
        (HalfOpen, _) | (_, HalfOpen) => HalfOpen,
        (Closed, Closed) => Closed,
    }
}

/// The bucket of all callers of a command; `None` if there are several.
fn bucket_of(command: &StoreCommand) -> Option<CallerBucket> {
    let mut buckets = command.operations.iter().map(|o| CallerBucket::of(o.key.caller, BUCKETS));
    let first = buckets.next().unwrap_or_default();
    buckets.all(|bucket| bucket == first).then_some(first)
}

impl ClusterInner {
    /// Carries out a command on the server that has a bucket.
    async fn step(
        &self,
        command: &StoreCommand,
        bucket: CallerBucket,
        within: Duration,
    ) -> Result<StoreReply, StoreError> {
        let (slot, until) = (self.slots[bucket.index()], Instant::now() + within);
        // Boxed, since it is part of many other futures.
        let answer =
            Box::pin(self.call_slot_owner(slot, &ClusterCall::Step(command, bucket), until))
                .await?;
        let reply = read_answer(command, &answer)?;
        // A concurrent call may have returned an older epoch.
        self.epochs[bucket.index()].fetch_max(reply.epoch().0, Ordering::Relaxed);
        Ok(reply)
    }

    /// The server that has a slot.
    fn owner<'a>(&self, routes: &'a Routes, slot: u16) -> Result<&'a Arc<Primary>, StoreError> {
        routes.owner(slot).ok_or_else(|| match self.last_error() {
            Some(error) if routes.primaries.is_empty() => error,
            _ if routes.primaries.is_empty() => StoreFailure::Unreachable.into(),
            _ => StoreError::new(StoreFailure::Unserved, format!("no server has slot {slot}")),
        })
    }

    /// The first bucket of the next primary, which has no bucket up to `after`.
    fn next_primary(&self, after: CallerBucket) -> Option<CallerBucket> {
        let routes = self.routes.load();
        let (earlier, later) = self.slots.split_at(after.index() + 1);
        let scanned: BTreeSet<_> =
            earlier.iter().filter_map(|slot| routes.map.owner(*slot)).collect();
        let is_new =
            |slot: &u16| routes.map.owner(*slot).is_some_and(|owner| !scanned.contains(&owner));
        later.iter().position(is_new).map(|at| CallerBucket((earlier.len() + at) as u16))
    }

    /// Updates whether some server is unsafe for rights.
    fn update_unsafe_for_rights(&self) {
        let routes = self.routes.load();
        let reason = routes.primaries.iter().find_map(|primary| primary.unsafe_for_rights());
        self.unsafe_for_rights.send_if_modified(|known| std::mem::replace(known, reason) != reason);
    }

    fn last_error(&self) -> Option<StoreError> {
        self.last_error.load_full().map(|error| (*error).clone())
    }

    /// Sends a call to the server that has a slot, or to those that it redirects to. A call is resent only after an
    /// answer that says that nothing was carried out.
    async fn call_slot_owner(
        &self,
        slot: u16,
        question: &ClusterCall<'_>,
        until: Instant,
    ) -> Result<Value, StoreError> {
        let (mut named, mut asking, mut rest) = (None, false, REST);
        let mut reason = "it is being moved from one server to another";
        for sent in 0..SENT_MAX {
            let routes = self.routes.load_full();
            let found = named.take().and_then(|address| routes.at(&address).cloned());
            // An unknown server is used once the slot map has it.
            asking &= found.is_some();
            let primary = match found {
                Some(primary) => primary,
                None => Arc::clone(self.owner(&routes, slot)?),
            };
            let link = match primary.usable() {
                Ok(link) => link,
                Err(error) if sent == 0 => return Err(error),
                Err(_) => {
                    reason = "it was moved to a server that cannot be reached";
                    break;
                }
            };
            if Instant::now() >= until {
                break;
            }
            let answer = time::timeout_at(until, question.send(self, &link, asking)).await;
            let error = match answer {
                Err(_) => return Err(StoreFailure::Timeout.into()),
                Ok(Ok(value)) => return Ok(value),
                Ok(Err(error)) => error,
            };
            asking = false;
            match Redirect::of(&error, &primary.address) {
                None => {
                    let error = StoreError::from_redis(&error);
                    if error.kind == StoreFailure::Broken {
                        primary.mark_broken(&link);
                        self.stale.notify_one();
                    }
                    return Err(error);
                }
                Some(Redirect::Moved(to)) => {
                    self.stale.notify_one();
                    named = to.filter(|to| routes.at(to).is_some());
                }
                Some(Redirect::Ask(to)) => {
                    named = to.filter(|to| routes.at(to).is_some());
                    asking = named.is_some();
                }
                Some(Redirect::TryAgain) => {}
                Some(Redirect::Down) => {
                    self.stale.notify_one();
                    reason = "its server reports that the cluster is down";
                    break;
                }
            }
            // Two servers that redirect to each other do so for a moment only.
            if named.is_none() || sent >= 2 {
                time::sleep_until(until.min(Instant::now() + rest)).await;
                rest = REST_MAX.min(2 * rest);
            }
        }
        Err(StoreError::new(StoreFailure::Unserved, format!("slot {slot}: {reason}")))
    }
}

impl ClusterCall<'_> {
    async fn send(
        &self,
        store: &ClusterInner,
        link: &RedisLink,
        asking: bool,
    ) -> RedisResult<Value> {
        let mut connection = link.connection.clone();
        let (command, bucket) = match self {
            ClusterCall::Plain(command) => return send(&mut connection, command, asking).await,
            // Without `ASKING`: while a slot is being moved, the call is refused and sent again.
            ClusterCall::Roster(args, bucket) => {
                return run_roster_script(&mut connection, &store.names, *bucket, args).await;
            }
            ClusterCall::Step(command, bucket) => (*command, *bucket),
        };
        let newest = store.epochs[bucket.index()].load(Ordering::Relaxed);
        let history = link.history.load();
        let packed = store.names.step(bucket, &store.hash, (&history, newest), command);
        match send(&mut connection, &packed, asking).await {
            // A server that has restarted, or is new, lacks the script, and has not run it.
            Err(e) if e.kind() == ErrorKind::Server(ServerErrorKind::NoScript) => {
                load_script(&mut connection).await?;
                send(&mut connection, &packed, asking).await
            }
            other => other,
        }
    }
}

/// Sends a command once. The caller must set a deadline.
///
/// With `asking`, an `ASKING` precedes it, for the server that the slot is moving to.
async fn send(connection: &mut RedisConnection, command: &Cmd, asking: bool) -> RedisResult<Value> {
    if !asking {
        return connection.send_without_timeout(command).await;
    }
    // In one pipeline, so that no other command comes between the two.
    let mut both = redis::pipe();
    both.cmd("ASKING").add_command(command.clone());
    let mut answers = connection.req_packed_commands(&both, 0, 2).await?;
    answers.pop().unwrap_or(Value::Nil).extract_error()
}

impl Markers for ClusterInner {
    fn names(&self) -> &KeyNames {
        &self.names
    }

    async fn empty_step(&self, bucket: CallerBucket) -> Result<StoreReply, StoreError> {
        self.step(&StoreCommand::default(), bucket, self.settings.timeout()).await
    }

    async fn ask(&self, bucket: CallerBucket, command: Cmd) -> Result<Value, StoreError> {
        let until = Instant::now() + PROBE_TIMEOUT;
        self.call_slot_owner(self.slots[bucket.index()], &ClusterCall::Plain(command), until).await
    }

    async fn run(&self, bucket: CallerBucket, args: &[&[u8]]) -> Result<Value, StoreError> {
        let until = Instant::now() + PROBE_TIMEOUT;
        self.call_slot_owner(self.slots[bucket.index()], &ClusterCall::Roster(args, bucket), until)
            .await
    }
}

impl fmt::Debug for RedisCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.settings.fmt(f)
    }
}
