//! The regional store, with in-memory and Redis implementations.
//!
//! A store applies each of the core's commands atomically. `tests/tests/store_contract.rs` runs the same suite against
//! every implementation, and compares Redis with the memory store on random commands.

use std::{fmt, sync::Arc};

use tidegate_core::{
    ids::{Key, StoreEpoch},
    store::{PageRequest, RecordPage, ShardCall, ShardReply, StoreCommand, StoreReply, StoreShard},
    store_guard::{CallTerms, Flow, SchedulerStatus, StoreFailure},
    time::{Micros, StoreTime},
};

pub use any_catalog::Catalog;
pub use call_status::{CallStatus, LateReply};
pub use claim::StoreClaim;
pub use error::StoreError;
pub use fill::StoreFill;
pub use memory::MemoryStore;
#[cfg(any(test, feature = "fuzzing"))]
pub use redis::fuzz_reply;
pub use redis::{
    CheckIdLists, LoginError, LoginFileError, LuaScript, RedisSettings, RedisStore,
    RedisTlsConnector, RedisUrl, ServerFindings, SideConnection, StaticScript, UrlError, hash_tag,
};
pub use space::{Evictions, KeyShares};
pub use throttled_log::ThrottledLog;
pub use warning::StoreWarning;

mod any_catalog;
mod call_status;
pub mod catalog;
mod changed;
mod claim;
mod data_loss;
mod error;
mod fill;
mod memory;
mod redis;
pub mod remedy;
pub mod snapshot;
mod space;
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

    /// Runs background maintenance: connects to and probes Redis, or removes expired records from memory. Never
    /// returns; drop the future to stop it.
    pub async fn maintain(&self) {
        match self {
            Self::Memory(memory) => memory.keep_sweeping().await,
            Self::Redis(redis) => redis.keep_connected().await,
        }
    }

    /// Whether these records are all in one shard, so that one call can apply a command to them.
    pub fn is_one_shard<'a>(&self, keys: impl Iterator<Item = &'a Key>) -> bool {
        self.redis().is_none_or(|redis| redis.only_shard(keys).is_some())
    }

    /// The time that the store is allowed for a call: `store.timeout`, or zero for the memory store.
    pub fn timeout(&self) -> Micros {
        self.redis().map_or(Micros::ZERO, RedisStore::timeout)
    }

    /// Returns the error to report for a command while there is no connection.
    pub fn unreachable_error(&self, command: &StoreCommand) -> StoreError {
        self.redis()
            .map_or(StoreFailure::Unreachable.into(), |redis| redis.unreachable_error(command))
    }

    /// The combined status of all servers' schedulers, or `None` for the memory store.
    pub fn guard_state(&self) -> Option<SchedulerStatus> {
        self.redis().map(RedisStore::guard_state)
    }

    /// Applies a command atomically, as background work.
    pub async fn apply(&self, command: &StoreCommand) -> Result<StoreReply, StoreError> {
        self.call(command, CallTerms::background(Flow::Backlog)).await.into_result()
    }

    /// Applies a command atomically when its turn comes. Its reply can still be awaited after the deadline, unless it
    /// spans several shards.
    pub async fn call(&self, command: &StoreCommand, terms: CallTerms) -> CallStatus {
        match self {
            Self::Memory(memory) => CallStatus::Finished(memory.apply(command)),
            Self::Redis(redis) => redis.call(command, terms).await,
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
    /// If a server does not respond. The caller may retry with the same cursor.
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

    /// The store's name in the configuration.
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

    /// The newest epoch seen for each shard. Empty if the store has never been reached.
    pub fn epochs(&self) -> Vec<(StoreShard, StoreEpoch)> {
        match self {
            Self::Memory(memory) => vec![(StoreShard::ALL, memory.epoch())],
            Self::Redis(redis) => redis.epochs().collect(),
        }
    }

    /// The error from the last probe, if it failed.
    pub fn last_error(&self) -> Option<StoreError> {
        self.redis()?.last_error()
    }

    /// Returns the reason if any shard belongs to another region or cluster secret.
    pub fn rejection(&self) -> Option<StoreError> {
        self.redis()?.rejection()
    }

    /// Describes each partial outage in one sentence.
    pub fn unavailable(&self) -> Vec<String> {
        self.redis().map(RedisStore::unavailable).unwrap_or_default()
    }

    /// Describes the data that this node has found unreadable, and that is still there.
    pub fn unreadable(&self) -> Vec<String> {
        self.redis().map(RedisStore::unreadable).unwrap_or_default()
    }

    /// How many unreadable annotations have been repaired or removed since this node started.
    pub fn repaired_annotations(&self) -> u64 {
        self.redis().map_or(0, RedisStore::repaired_annotations)
    }

    /// The risky settings of its servers, sorted and without duplicates. Empty before the first probe.
    pub fn warnings(&self) -> Vec<StoreWarning> {
        self.redis().map(RedisStore::warnings).unwrap_or_default()
    }

    /// How many calls have charged, although one of their other writes failed.
    pub fn partial_failures(&self) -> u64 {
        self.redis().map_or(0, RedisStore::partial_failures)
    }

    /// The setting whose file has new credentials or certificates that do not work, while the old ones stay in use.
    pub fn unusable_credentials(&self) -> Option<&'static str> {
        self.redis()?.unusable_credentials()
    }

    /// The store's utilization, or `None` if Redis has not reported it.
    pub fn fill(&self) -> Option<StoreFill> {
        match self {
            Self::Memory(memory) => Some(memory.fill()),
            Self::Redis(redis) => redis.fill(),
        }
    }

    /// How an operator makes space for more callers.
    pub const fn capacity_remedy(&self) -> &'static str {
        match self {
            Self::Memory(_) => "raise `store.max_records` and restart the node",
            Self::Redis(_) => remedy::RAISE_MAXMEMORY,
        }
    }

    /// Whether it may evict records when memory runs out.
    pub fn may_evict(&self) -> bool {
        self.warnings().contains(&StoreWarning::Eviction)
    }

    /// Whether the store has been available at any point since this node started.
    pub fn has_worked(&self) -> bool {
        self.redis().is_none_or(RedisStore::has_worked)
    }

    /// Whether the store, or a part of it, can be used at the moment.
    pub fn is_reachable(&self) -> bool {
        self.redis().is_none_or(RedisStore::is_reachable)
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind())
    }
}
