//! The Redis store. Only this module and the webhook queue use the Redis client.
//!
//! Standalone, Sentinel, proxy and Cluster deployments differ only in how shards map to servers. All checks use one
//! script and one multiplexed connection per server, and every call has a deadline. Broken connections are replaced,
//! but commands are never resent. A call that may have been applied returns [`StoreFailure::Timeout`] or
//! [`StoreFailure::Broken`] for the caller to handle.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use redis::{Cmd, FromRedisValue, RedisResult, ToRedisArgs, Value};
use tidegate_core::{
    ids::StoreEpoch,
    store::{STORE_SHARDS, StoreCommand, StoreShard},
    store_guard::{CallTerms, Flow, Job, SchedulerSettings, SchedulerStatus, StoreFailure},
    time::{Micros, MonoTime, StoreTime},
};
use tidegate_system::clock::{self, SystemClock};
use tokio::time::{self, Instant};

use super::{
    CallStatus, Store, StoreClaim, StoreError, StoreFill, StoreWarning, space::ProtectedGroups,
};

use address::{ClusterSeeds, Sentinels, ServerLocator};
#[cfg(any(test, feature = "fuzzing"))]
pub use call::fuzz_reply;
use call::{Sender, StepCall, StepResults};
pub use check_ids::CheckIdLists;
use cluster::ClusterRouter;
use connection::RedisEndpoint;
use evictions::KnownEvictions;
use in_turn::RecentDenials;
pub use inspect::ServerFindings;
use inspect::ServerRole;
use ledger::CallLedger;
use link::RedisLink;
pub use login::{LoginError, LoginFileError};
use names::KeyNames;
pub use names::hash_tag;
pub use script::{LuaScript, StaticScript};
use scripts::{NODE_BYTES, STEP, UPKEEP, script_cost};
use server::Server;
pub use side_connection::SideConnection;
use space::ShardMemory;
pub use tls::RedisTlsConnector;
use unreadable::Suspects;
use url::RedisServers;
pub use url::{RedisUrl, UrlError};
use value::ValueId;

mod address;
mod breaker_log;
mod call;
mod catalog;
mod check_ids;
mod claim;
mod cluster;
mod connection;
mod data_loss;
mod dispatch;
mod error;
mod evictions;
mod fast_path;
mod heartbeat;
mod in_turn;
mod info;
mod inspect;
mod ledger;
mod link;
mod login;
mod marker;
mod names;
mod pack;
mod page;
mod priority_task;
mod probe;
mod protocol;
mod record;
mod renewal;
mod role;
mod script;
mod scripts;
mod server;
mod shard;
mod side_connection;
mod space;
mod stream;
mod survey;
mod tls;
mod two_phase;
mod unreadable;
mod url;
mod value;

/// Redis connection settings.
#[derive(Clone)]
pub struct RedisSettings {
    /// The servers and credentials.
    pub url: RedisUrl,
    /// Certificates, if connections are encrypted.
    pub tls: Option<RedisTlsConnector>,
    /// The prefix of every key.
    pub namespace: String,
    /// The settings of each server's scheduler.
    pub calls: SchedulerSettings,
}

impl RedisSettings {
    /// The time that Redis is allowed for a call.
    fn timeout(&self) -> Duration {
        clock::duration(self.calls.timeout)
    }

    /// How many shards the callers are divided into.
    const fn shards(&self) -> usize {
        if self.url.is_spread() { STORE_SHARDS } else { 1 }
    }
}

impl Store {
    /// A store on Redis that is not connected yet: run [`maintain`](Self::maintain) beside it. It writes
    /// `claim` to empty shards, and rejects shards with any other claim.
    pub fn on_redis(settings: RedisSettings, claim: StoreClaim, clock: SystemClock) -> Self {
        Self::Redis(Arc::new_cyclic(|this| RedisStore::new(this, settings, claim, clock)))
    }

    /// Like [`on_redis`](Self::on_redis), but only for measuring latency. It does not count as a running node and may
    /// miss a loss of data, so it must not be used for checks.
    pub fn passive_on_redis(
        settings: RedisSettings,
        claim: StoreClaim,
        clock: SystemClock,
    ) -> Self {
        Self::Redis(Arc::new_cyclic(|this| RedisStore {
            access: Access::Passive,
            ..RedisStore::new(this, settings, claim, clock)
        }))
    }
}

impl Topology {
    fn new(settings: &RedisSettings) -> Self {
        let (RedisUrl { servers, login }, tls) = (settings.url.clone(), settings.tls.clone());
        let new_server = |_| Arc::new(Server::new(settings, None));
        let found_by =
            |locator| Self::At(Box::new(locator), (0..settings.shards()).map(new_server).collect());
        let at = |server| found_by(ServerLocator::At(server));
        match servers {
            RedisServers::Server { host, port } => {
                at(RedisEndpoint::primary_of(&host, port, login, tls))
            }
            RedisServers::Proxy { host, port } => at(RedisEndpoint::new(&host, port, login, tls)),
            RedisServers::Socket(path) => at(RedisEndpoint::socket(path, login)),
            RedisServers::Sentinel { sentinels, name, sentinel_login } => {
                let sentinels = Sentinels::new(&sentinels, &sentinel_login, name, login, tls);
                found_by(ServerLocator::Primary(sentinels))
            }
            RedisServers::Cluster(seeds) => {
                Self::Cluster(Box::new(ClusterRouter::new(ClusterSeeds::new(seeds, login, tls))))
            }
        }
    }
}

/// The Redis that the nodes of a region share.
pub struct RedisStore {
    /// For the tasks that the store spawns.
    this: Weak<Self>,
    settings: RedisSettings,
    claim: StoreClaim,
    /// The shards in which probes have found a foreign claim.
    rejections: Mutex<BTreeMap<StoreShard, StoreError>>,
    suspects: Suspects,
    denials: RecentDenials,
    topology: Topology,
    shards: Box<[RedisShard]>,
    pub(super) protected: ProtectedGroups,
    /// The bytes that those groups and their labels take on all servers. It is measured only if a server evicts.
    pub(super) protected_size: AtomicU64,
    /// Identifies this node incarnation in markers.
    node: [u8; NODE_BYTES as usize],
    has_worked: AtomicBool,
    access: Access,
    /// When the state of a proxy was last logged, and its failure if any.
    last_logged: Mutex<Option<(MonoTime, Option<StoreFailure>)>>,
    clock: SystemClock,
}

/// The purpose of a [`RedisStore`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    /// It serves a running node.
    Node,
    /// It only measures latency, and so neither sends heartbeats nor waits for them.
    Passive,
    /// Like `Passive`, but it does not even claim an empty shard.
    ReadOnly,
}

/// The mapping from shards to servers.
enum Topology {
    /// One address, and a connection to it for each shard.
    At(Box<ServerLocator>, Vec<Arc<Server>>),
    Cluster(Box<ClusterRouter>),
}

/// A partition of the callers whose keys live on one server.
struct RedisShard {
    names: KeyNames,
    /// Its slot in a Redis Cluster.
    slot: u16,
    ledger: CallLedger,
    /// `None` unless its server reports a limit.
    memory: Mutex<Option<ShardMemory>>,
    evictions: Mutex<KnownEvictions>,
}

/// A script call, built for the connection that it is sent over.
struct ScriptCall<'a> {
    script: &'a LuaScript,
    build: &'a (dyn Fn(&RedisLink) -> Cmd + Sync),
}

impl ScriptCall<'_> {
    /// Sends the call to a server. The inner error is a cluster's redirection.
    ///
    /// `until` bounds only the wait for a connection. The caller decides how long to wait for the reply.
    async fn send(
        &self,
        server: &Server,
        asking: bool,
        until: Instant,
    ) -> Result<RedisResult<Value>, StoreError> {
        let manager = server.manager()?;
        let link = time::timeout_at(until, manager.link()).await;
        let link = link.unwrap_or(Err(StoreFailure::Timeout.into()));
        // Whatever the connection error, the call itself was not sent.
        let link = link.map_err(|error| error.into_unapplied(StoreFailure::Unreachable))?;

        match self.script.send(&link.connection, &(self.build)(&link), asking).await {
            Err(error) if !cluster::is_redirect(&error) => {
                let error = StoreError::from_redis(&error);
                server.handle_failure(&link, &error);
                Err(error)
            }
            response => Ok(response),
        }
    }
}

impl RedisStore {
    fn new(
        this: &Weak<Self>,
        settings: RedisSettings,
        claim: StoreClaim,
        clock: SystemClock,
    ) -> Self {
        let shard = |number| {
            let names = KeyNames::new(&settings.namespace, StoreShard(number as u16));
            RedisShard {
                slot: cluster::slot_of(&names.marker),
                names,
                ledger: CallLedger::default(),
                memory: Mutex::default(),
                evictions: Mutex::default(),
            }
        };
        Self {
            shards: (0..settings.shards()).map(shard).collect(),
            protected: ProtectedGroups::default(),
            protected_size: AtomicU64::default(),
            this: Weak::clone(this),
            topology: Topology::new(&settings),
            claim: claim.with_shards(settings.shards()),
            settings,
            rejections: Mutex::default(),
            suspects: Suspects::default(),
            denials: RecentDenials::default(),
            node: rand::random(),
            has_worked: AtomicBool::new(false),
            access: Access::Node,
            last_logged: Mutex::new(None),
            clock,
        }
    }

    /// Connects to all servers, and from then on probes them. Never returns; drop it to stop.
    pub fn keep_connected(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            tokio::join!(
                self.keep_probing_all(),
                Box::pin(self.keep_list_short()),
                Box::pin(self.keep_tidy()),
                Box::pin(self.keep_rechecking())
            );
        })
    }

    fn keep_probing_all(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            match &self.topology {
                Topology::At(locator, servers) => {
                    let name = (servers.len() > 1).then_some("behind the proxy");
                    join_all(servers.iter().map(|server| self.keep_probing(server, locator, name)))
                        .await;
                }
                Topology::Cluster(cluster) => cluster.keep_connected(self).await,
            }
        })
    }

    // -- calls

    /// Applies a command when its turn comes.
    pub(super) async fn call(&self, command: &StoreCommand, terms: CallTerms) -> CallStatus {
        match self.store_shard_of(command) {
            Some(shard) => self.schedule(shard, command, terms).await,
            None => CallStatus::Finished(Box::pin(self.apply_across_shards(command, terms)).await),
        }
    }

    /// The time that Redis is allowed for a call.
    pub(super) const fn timeout(&self) -> Micros {
        self.settings.calls.timeout
    }

    /// The clock of the first server that responds to probes.
    pub async fn read_clock(&self) -> Result<StoreTime, StoreError> {
        let is_up = |shard: &_| self.server_of(*shard).is_ok_and(|server| server.is_reachable());
        let shard = self.all_shards().find(is_up).unwrap_or_default();

        // This bypasses the scheduler, since time in a queue would make the reading imprecise.
        let until = Instant::now() + self.settings.timeout();
        let empty = StoreCommand::default();
        let results = time::timeout_at(until, self.steps(shard, &[&empty], until)).await;
        Ok(results.map_err(|_| StoreFailure::Timeout)??.swap_remove(0)?.now())
    }

    /// Applies commands in one call, on the server that has their shard.
    async fn steps(
        &self,
        shard: StoreShard,
        commands: &[&StoreCommand],
        until: Instant,
    ) -> Result<StepResults, StoreError> {
        let steps = StepCall::new(commands);
        let call = ScriptCall { script: &STEP, build: &|link| self.step_call(shard, &steps, link) };
        let results = self.read_steps(shard, &steps, &self.send(shard, &call, until).await?)?;
        // A command's own error may show that the server has become a replica.
        if let Some(Err(error)) = results.iter().find(|result| result.is_err()) {
            self.server_of(shard).iter().for_each(|server| server.handle_command_failure(error));
            self.suspect_values(commands, &results);
        }
        Ok(results)
    }

    /// The script does not say which of a command's values it could not read.
    fn suspect_values(&self, commands: &[&StoreCommand], results: &StepResults) {
        for (command, result) in commands.iter().zip(results) {
            if result.as_ref().is_err_and(|error| error.kind == StoreFailure::Record) {
                for operation in &command.operations {
                    self.suspect_value(ValueId::of(&operation.key));
                }
            }
        }
    }

    fn step_call(&self, shard: StoreShard, steps: &StepCall<'_>, link: &RedisLink) -> Cmd {
        let RedisShard { names, ledger, .. } = &self.shards[shard.index()];
        let progress @ [newest_epoch, _] = ledger.progress(self.clock.now());
        let sender = Sender {
            node: &self.node,
            progress,
            claim: &self.claim,
            may_claim: self.may_claim(newest_epoch > 0),
            allowance: self.allowance_of_hash(shard),
            protected: &self.protected,
            is_in_last_tenth: self.is_in_last_tenth(shard),
        };
        if let (false, charges @ 1..) = (sender.is_in_last_tenth, steps.refusable_charges()) {
            self.track_refusable_charges(shard, charges);
        }

        let mut call = steps.build(names, link, &sender);
        if steps.is_empty() && self.is_heartbeat_due(shard, link) {
            call.arg("heartbeat");
        }
        call
    }

    fn read_steps(
        &self,
        shard: StoreShard,
        steps: &StepCall<'_>,
        response: &Value,
    ) -> Result<StepResults, StoreError> {
        let reply = steps.read(response)?;
        self.shards[shard.index()].ledger.record_reply(self.clock.now(), &reply);
        if let Some(fault) = reply.fault
            && let Ok(server) = self.server_of(shard)
        {
            server.handle_fault(self.clock.now(), fault);
        }
        Ok(reply.results)
    }

    /// Runs an operation of `upkeep.lua` on the server that has a shard. `keys` follow the marker.
    async fn upkeep<T: FromRedisValue>(
        &self,
        flow: Flow,
        shard: StoreShard,
        keys: &[Vec<u8>],
        arguments: impl ToRedisArgs + Sync,
    ) -> Result<T, StoreError> {
        self.run(&UPKEEP, Job::script(shard, flow, script_cost(keys)), keys, arguments).await
    }

    fn script_call(
        &self,
        script: &LuaScript,
        shard: StoreShard,
        keys: &[Vec<u8>],
        arguments: &impl ToRedisArgs,
        link: &RedisLink,
    ) -> Cmd {
        let names = &self.shards[shard.index()].names;
        let mut call = script.call(1 + keys.len() + usize::from(!link.has_time), 0);
        call.arg(&names.marker).arg(keys).arg((!link.has_time).then_some(&names.clock));
        call.arg(self.claim.as_bytes()).arg(arguments);
        call
    }

    /// Sends a call to the server that has a shard, no later than `until`. The wait for the reply is unbounded.
    async fn send(
        &self,
        shard: StoreShard,
        call: &ScriptCall<'_>,
        until: Instant,
    ) -> Result<Value, StoreError> {
        match &self.topology {
            Topology::At(_, servers) => {
                let response = call.send(&servers[shard.index()], false, until).await?;
                response.map_err(|_| StoreError::of_cluster())
            }
            // Boxed, since it would make the future of every call large.
            Topology::Cluster(cluster) => {
                let slot = self.shards[shard.index()].slot;
                Box::pin(cluster.send(slot, call, until, || self.handle_migration(shard))).await
            }
        }
    }

    // -- shards and servers

    fn all_shards(&self) -> impl Iterator<Item = StoreShard> + use<> {
        (0..self.shards.len() as u16).map(StoreShard)
    }

    /// The shard of all callers of a command; `None` if there are several.
    pub(super) fn store_shard_of(&self, command: &StoreCommand) -> Option<StoreShard> {
        self.only_shard(command.operations.iter().map(|operation| &operation.key))
    }

    fn server_of(&self, shard: StoreShard) -> Result<Arc<Server>, StoreError> {
        match &self.topology {
            Topology::At(_, servers) => Ok(Arc::clone(&servers[shard.index()])),
            Topology::Cluster(cluster) => cluster.owner(self.shards[shard.index()].slot),
        }
    }

    /// The shards that a server has.
    fn shards_of(&self, server: &Arc<Server>) -> Vec<StoreShard> {
        let is_here = |shard: &_| self.server_of(*shard).is_ok_and(|it| Arc::ptr_eq(&it, server));
        self.all_shards().filter(is_here).collect()
    }

    fn servers(&self) -> Vec<Arc<Server>> {
        match &self.topology {
            Topology::At(_, servers) => servers.clone(),
            Topology::Cluster(cluster) => cluster.primaries(),
        }
    }

    fn role(&self) -> ServerRole {
        match &self.topology {
            Topology::At(_, servers) if servers.len() == 1 => ServerRole::Alone,
            Topology::At(..) => ServerRole::Proxy,
            Topology::Cluster(_) => ServerRole::InCluster,
        }
    }

    // -- state

    /// The error to report for a command while there is no connection.
    pub(super) fn unreachable_error(&self, command: &StoreCommand) -> StoreError {
        let server = self.server_of(self.store_shard_of(command).unwrap_or_default());
        StoreError::without_connection(server.map_or_else(Some, |server| server.last_error()))
    }

    /// The combined status of all servers' schedulers.
    pub(super) fn guard_state(&self) -> SchedulerStatus {
        let status = |server: &Server| server.dispatcher.status(self.clock.now());
        let combined =
            self.servers().iter().map(|server| status(server)).reduce(SchedulerStatus::combine);
        combined.unwrap_or_else(|| status(&Server::new(&self.settings, None)))
    }

    /// Whether any server responded to its latest probe.
    pub fn is_reachable(&self) -> bool {
        self.servers().iter().any(|server| server.is_reachable())
    }

    /// Whether any server has ever responded to a probe.
    pub fn has_worked(&self) -> bool {
        self.has_worked.load(Ordering::Relaxed)
    }

    /// Why the last probe of some server failed, if one did.
    pub fn last_error(&self) -> Option<StoreError> {
        let of_cluster = match &self.topology {
            Topology::At(..) => None,
            Topology::Cluster(cluster) => cluster.last_error(),
        };
        of_cluster.or_else(|| self.servers().iter().find_map(|server| server.last_error()))
    }

    /// Describes each partial outage in one sentence. Empty if all callers are served.
    pub fn unavailable(&self) -> Vec<String> {
        let servers = match &self.topology {
            Topology::At(_, servers) => servers,
            Topology::Cluster(cluster) => return cluster.unavailable(),
        };
        let down = servers.iter().filter(|s| !s.is_reachable()).count();
        let all = servers.len();
        let summary = (down > 0 && all > 1).then(|| {
            let reason = self.last_error().unwrap_or_else(|| StoreFailure::Unreachable.into());
            format!("{down} of {all} shards behind the proxy cannot be used: {reason}")
        });
        summary.into_iter().collect()
    }

    pub(crate) fn partial_failures(&self) -> u64 {
        let servers = self.servers();
        servers.iter().map(|it| it.partial_failures.load(Ordering::Relaxed)).sum()
    }

    pub(crate) fn unusable_credentials(&self) -> Option<&'static str> {
        let RedisSettings { url, tls, .. } = &self.settings;
        let has_bad_files = tls.as_ref().is_some_and(RedisTlsConnector::has_rejected_files);
        let login = url.login.has_unusable_files().then(|| url.login.setting());
        login.or_else(|| has_bad_files.then_some("[store]"))
    }

    /// The risky settings of its servers, sorted and without duplicates.
    pub fn warnings(&self) -> Vec<StoreWarning> {
        let servers = self.servers();
        let applies = |warning: &StoreWarning| {
            servers.iter().any(|server| server.status.lock().warnings.contains(warning))
        };
        StoreWarning::ALL.into_iter().filter(applies).collect()
    }

    /// The capabilities of the first reachable server, or the default if there is none.
    pub fn findings(&self) -> ServerFindings {
        let manager = self.servers().iter().find_map(|server| server.manager().ok());
        manager.map(|manager| manager.findings.clone()).unwrap_or_default()
    }

    /// The newest shard epochs that the servers have reported so far.
    pub fn epochs(&self) -> impl Iterator<Item = (StoreShard, StoreEpoch)> {
        let shards = self.all_shards().zip(&self.shards);
        shards.filter_map(|(number, shard)| Some((number, shard.ledger.epoch()?)))
    }

    /// The epoch of the first shard, or `None` while its server is unreachable.
    pub fn first_epoch(&self) -> Option<StoreEpoch> {
        self.server_of(StoreShard::ALL).ok().filter(|server| server.is_reachable())?;
        self.shards[0].ledger.epoch()
    }

    /// Memory utilization on the fullest server, sampled within the last two seconds.
    pub fn fill(&self) -> Option<StoreFill> {
        let each = self.servers().into_iter().filter_map(|server| server.status.lock().fill);
        each.max_by(|a, b| a.ratio().total_cmp(&b.ratio()))
    }
}
