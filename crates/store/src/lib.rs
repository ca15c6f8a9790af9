//! The regional store: one contract, implemented in memory and on Redis.
//!
//! A store carries out commands of the core, each as one atomic step. `tests/tests/store_contract.rs` runs one
//! suite over every implementation, and compares Redis with the memory store on random commands.

use std::{fmt, sync::Arc, time::Duration};

use tidegate_core::{
    ids::{Caller, CallerHasher, Incarnation, Secret, StoreEpoch},
    store::{PageRequest, RecordPage, ShardCall, ShardReply, StoreCommand, StoreReply, StoreShard},
    store_guard::{CallAdmissionStatus, CallPriority},
    time::StoreTime,
};

pub use any_directory::Directory;
pub use call_status::{CallStatus, LateReply};
pub use claim::StoreClaim;
pub use error::StoreError;
pub use fill::StoreFill;
pub use guard::{Permit, StoreAccess};
pub use memory::MemoryStore;
#[cfg(any(test, feature = "fuzzing"))]
pub use redis::fuzz_reply;
pub use redis::{
    LoginError, LoginFileError, LuaScript, RedisSettings, RedisStore, RedisTlsConnector, RedisUrl,
    ServerFindings, SideConnection, StaticScript, UrlError, hash_tag,
};
pub use throttled_log::ThrottledLog;
pub use warning::StoreWarning;

mod any_directory;
mod call_status;
mod claim;
pub mod directory;
mod error;
mod fill;
mod guard;
mod memory;
mod redis;
pub mod snapshot;
mod throttled_log;
mod warning;

/// A regional store of any kind.
pub enum Store {
    /// In this process.
    Memory(MemoryStore),
    /// Shared by the nodes of the region: one server, or several behind a proxy or in a Redis Cluster.
    Redis(Arc<RedisStore>),
}

impl Store {
    fn redis(&self) -> Option<&RedisStore> {
        match self {
            Self::Memory(_) => None,
            Self::Redis(redis) => Some(redis),
        }
    }

    /// Keeps the store in order: connects to Redis and probes it, or removes expired records from memory. Never
    /// returns; drop it to stop.
    pub async fn maintain(&self) {
        match self {
            Self::Memory(memory) => memory.keep_sweeping().await,
            Self::Redis(redis) => redis.keep_connected().await,
        }
    }

    /// The server that has all records of a command. `None` if no server need admit the command first: it runs in
    /// memory, or on several servers, which admit its parts one by one.
    ///
    /// # Errors
    ///
    /// Why the command cannot be sent to any server.
    pub fn access(&self, command: &StoreCommand) -> Result<Option<StoreAccess>, StoreError> {
        self.redis().map_or(Ok(None), |redis| redis.access(command))
    }

    /// Requests a permit for a command; `None` if it needs none. `before` is a permit that is unused, or whose call
    /// ends now: the new call takes its place.
    ///
    /// # Errors
    ///
    /// Why the command may not be sent.
    pub fn admit(
        &self,
        command: &StoreCommand,
        priority: CallPriority,
        before: Option<Permit>,
    ) -> Result<Option<Permit>, StoreError> {
        let access = self.access(command)?;
        access.map(|access| access.admit(priority, before)).transpose()
    }

    /// Waits for room for a check of a batch, at the server of one of its callers. `None` if it needs no permit.
    ///
    /// # Errors
    ///
    /// Why the check may not be sent, such as that there was no room `within` this time.
    pub async fn admit_in_turn(
        &self,
        caller: Option<Caller>,
        within: Duration,
    ) -> Result<Option<Permit>, StoreError> {
        let (Self::Redis(redis), Some(caller)) = (self, caller) else { return Ok(None) };
        redis.access_of(caller)?.admit_in_turn(within).await.map(Some)
    }

    /// Why a command cannot be sent, where there is no connection yet.
    pub fn unreachable_error(&self, command: &StoreCommand) -> StoreError {
        let last_error = match self.access(command) {
            Ok(access) => access.and_then(|access| access.last_error),
            Err(error) => Some(error),
        };
        StoreError::without_connection(last_error)
    }

    /// The state of its circuit breaker and its concurrency limit, of all servers together; `None` if it has none.
    pub fn guard_state(&self) -> Option<CallAdmissionStatus> {
        self.redis().map(RedisStore::guard_state)
    }

    /// Carries out one command as one atomic step.
    pub async fn apply(&self, command: &StoreCommand) -> Result<StoreReply, StoreError> {
        self.call(command).await.into_result()
    }

    /// Like [`apply`](Self::apply), but the reply can still be awaited after a timeout. Merges and commands that span
    /// several shards fail at the timeout instead.
    pub async fn call(&self, command: &StoreCommand) -> CallStatus {
        match self {
            Self::Memory(memory) => CallStatus::Finished(memory.apply(command)),
            Self::Redis(redis) => redis.call(command).await,
        }
    }

    /// Reads or changes a shard's recovery state and region weights.
    ///
    /// # Errors
    ///
    /// If its server does not respond. The change may have been applied, and is safe to retry.
    pub async fn call_shard(
        &self,
        shard: StoreShard,
        call: &ShardCall,
    ) -> Result<ShardReply, StoreError> {
        match self {
            Self::Memory(memory) => Ok(memory.call_shard(call)),
            Self::Redis(redis) => Box::pin(redis.call_shard(shard, call)).await,
        }
    }

    /// Reads a page of the records under one or all global limits. The first page has the cursor 0.
    ///
    /// # Errors
    ///
    /// If a server does not answer. The caller may retry with the same cursor.
    pub async fn read_page(&self, request: PageRequest) -> Result<RecordPage, StoreError> {
        match self {
            Self::Memory(memory) => Ok(memory.read_page(request)),
            Self::Redis(redis) => redis.read_page(request).await,
        }
    }

    /// The clock of the store, or of one of its servers.
    pub async fn read_clock(&self) -> Result<StoreTime, StoreError> {
        match self {
            // A command without operations changes nothing, and returns the time.
            Self::Memory(memory) => Ok(memory.apply(&StoreCommand::default())?.now()),
            Self::Redis(redis) => redis.read_clock().await,
        }
    }

    /// Returns the secret that hashes this region's callers: `ours`, unless an earlier node stored one.
    pub async fn agree_on_secret(&self, ours: Secret) -> Result<Secret, StoreError> {
        match self {
            Self::Memory(_) => Ok(ours),
            Self::Redis(redis) => redis.agree_on_secret(ours).await,
        }
    }

    /// Its name in the configuration.
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Memory(_) => "memory",
            Self::Redis(_) => "redis",
        }
    }

    /// Checks every shard for data loss now, so that [`epochs`](Self::epochs) is current.
    ///
    /// # Errors
    ///
    /// If a server does not respond.
    pub async fn refresh_epochs(&self) -> Result<(), StoreError> {
        match self {
            Self::Memory(_) => Ok(()),
            Self::Redis(redis) => Box::pin(redis.refresh_epochs()).await,
        }
    }

    /// The newest epoch seen of each bucket of callers; empty if the store was never reached.
    pub fn epochs(&self) -> Vec<(StoreShard, StoreEpoch)> {
        match self {
            Self::Memory(memory) => vec![(StoreShard::ALL, memory.epoch())],
            Self::Redis(redis) => redis.epochs().collect(),
        }
    }

    /// Identifies the store: the same on all nodes that use it now, and different for every other store. It changes
    /// after a failover or a loss of memory. `None` while the store cannot be reached.
    pub fn identity(&self, incarnation: &Incarnation) -> Option<String> {
        match self {
            // No other node uses it.
            Self::Memory(_) => Some(identity_of(&[&incarnation.to_string()])),
            Self::Redis(redis) => redis.identity(),
        }
    }

    /// Why it cannot be used at the moment, if its last probe failed.
    pub fn last_error(&self) -> Option<StoreError> {
        self.redis()?.last_error()
    }

    /// Returns the reason if any shard belongs to another region or cluster secret.
    pub fn rejection(&self) -> Option<StoreError> {
        self.redis()?.rejection()
    }

    /// The parts that cannot be used while the rest can, a sentence for each.
    pub fn unavailable(&self) -> Vec<String> {
        self.redis().map(RedisStore::unavailable).unwrap_or_default()
    }

    /// The risky settings of its servers, sorted and without duplicates. Empty before the first probe.
    pub fn warnings(&self) -> Vec<StoreWarning> {
        self.redis().map(RedisStore::warnings).unwrap_or_default()
    }

    /// How full it is; `None` if Redis has not reported that.
    pub fn fill(&self) -> Option<StoreFill> {
        match self {
            Self::Memory(memory) => Some(memory.fill()),
            Self::Redis(redis) => redis.fill(),
        }
    }

    /// Whether it may evict records when memory runs out.
    pub fn may_evict(&self) -> bool {
        self.warnings().contains(&StoreWarning::Eviction)
    }

    /// Whether it could be used at any time since this node started.
    pub fn has_worked(&self) -> bool {
        self.redis().is_none_or(RedisStore::has_worked)
    }

    /// Whether the store, or a part of it, can be used at the moment.
    pub fn is_reachable(&self) -> bool {
        self.redis().is_none_or(RedisStore::is_reachable)
    }
}

/// An identity from what makes a store unique, as 16 hex digits.
fn identity_of(parts: &[&str]) -> String {
    // The key need not be secret: the identity only shows whether two stores are the same.
    let hasher = CallerHasher::new(&Secret([0; 16])).part("store");
    let hash = parts.iter().fold(hasher, |hasher, part| hasher.part(part)).finish();
    format!("{:016x}", hash.0[0])
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind())
    }
}
