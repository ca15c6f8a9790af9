//! One primary of a cluster: its connection, its replication ID, and whether it answers.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use tidegate_core::{store::CallerBucket, store_guard::StoreFailure};
use tokio::sync::Notify;
use tracing::{info, warn};

use super::{
    super::{
        connection::RedisLink,
        probe::{PROBES_PER_LOOK, field, info as ask_info},
    },
    Address, ClusterInner, PROBE_TIMEOUT,
};
use crate::store::{
    StoreError, StoreFill, UnsafeForRights,
    guard::StoreGuard,
    rights_safety::{RedisStatus, ReplicaHistory},
};

/// A server that is or was a primary of the cluster.
pub(super) struct Primary {
    pub(super) address: Address,
    /// Its own guard: a server that is slow or gone delays no other.
    pub(super) guard: Arc<StoreGuard>,
    /// Absent until the first connection, and after one that broke.
    link: ArcSwapOption<RedisLink>,
    reachable: AtomicBool,
    /// Why the last probe failed.
    last_error: ArcSwapOption<StoreError>,
    /// What was logged last: nothing before the first probe, then the kind of error, if any.
    logged: Mutex<Option<Option<StoreFailure>>>,
    unsafe_for_rights: Mutex<Option<UnsafeForRights>>,
    /// Its memory, at the last probe that read it.
    pub(super) fill: Mutex<Option<StoreFill>>,
    /// Wakes its monitor: the connection broke, or it is no primary any more.
    pub(super) wake: Notify,
    retired: AtomicBool,
}

/// What is kept from one probe to the next.
#[derive(Default)]
pub(super) struct PrimaryProbeState {
    probes: u32,
    policy: String,
    seen: ReplicaHistory,
}

impl PrimaryProbeState {
    /// Resets the state for a new connection to the same server. That the server had replicas is kept, since it may be
    /// cut off from them.
    pub(super) fn begin_anew(&mut self) {
        let seen = std::mem::take(&mut self.seen);
        *self = Self { seen, ..Self::default() };
    }
}

impl Primary {
    pub(super) fn new(address: Address, guard: StoreGuard) -> Self {
        let guard = Arc::new(guard.of_server(address.to_string()));
        Self {
            address,
            guard,
            link: ArcSwapOption::empty(),
            reachable: AtomicBool::new(false),
            last_error: ArcSwapOption::empty(),
            logged: Mutex::new(None),
            unsafe_for_rights: Mutex::new(None),
            fill: Mutex::new(None),
            wake: Notify::new(),
            retired: AtomicBool::new(false),
        }
    }

    // -- getters

    pub(super) fn is_reachable(&self) -> bool {
        self.reachable.load(Ordering::Relaxed)
    }

    pub(super) fn link(&self) -> Option<Arc<RedisLink>> {
        self.link.load_full()
    }

    pub(super) fn last_error(&self) -> Option<StoreError> {
        self.last_error.load_full().map(|error| (*error).clone())
    }

    pub(super) fn unsafe_for_rights(&self) -> Option<UnsafeForRights> {
        *self.unsafe_for_rights.lock()
    }

    pub(super) fn is_retired(&self) -> bool {
        self.retired.load(Ordering::Relaxed)
    }

    /// The connection, if the last probe was answered.
    pub(super) fn usable(&self) -> Result<Arc<RedisLink>, StoreError> {
        let link = self.link().filter(|_| self.is_reachable());
        link.ok_or_else(|| StoreError::without_connection(self.last_error()))
    }

    /// What is wrong with it, as a sentence, if it cannot be used.
    pub(super) fn unavailable(&self) -> Option<String> {
        (!self.is_reachable()).then(|| {
            let why = self.last_error().unwrap_or_else(|| StoreFailure::Unreachable.into());
            format!("the server {} of the cluster cannot be used: {why}", self.address)
        })
    }

    // -- inputs

    /// Marks it as no primary any more: its monitor ends.
    pub(super) fn retire(&self) {
        self.retired.store(true, Ordering::Relaxed);
        self.wake.notify_one();
    }

    /// Records that a call found the connection broken.
    pub(super) fn mark_broken(&self, link: &Arc<RedisLink>) {
        let before = self.link.compare_and_swap(link, None);
        if before.as_ref().is_some_and(|before| Arc::ptr_eq(before, link)) {
            self.reachable.store(false, Ordering::Relaxed);
            self.last_error.store(Some(Arc::new(StoreFailure::Unreachable.into())));
            self.wake.notify_one();
        }
    }

    /// Records the result of a probe: the connection, or why there is none. Returns whether that has changed.
    pub(super) fn handle_probe(&self, answer: Result<&Arc<RedisLink>, StoreError>) -> bool {
        let link = answer.as_ref().ok().map(|link| Arc::clone(link));
        let (is_up, error) = (link.is_some(), answer.err());
        let kind = error.as_ref().map(|error| error.kind);
        self.link.store(link);
        self.last_error.store(error.map(Arc::new));
        self.reachable.store(is_up, Ordering::Relaxed);
        self.logged.lock().replace(kind) != Some(kind)
    }

    // -- calls

    /// Connects, and checks that this user has all permissions that a node needs; `bucket` is one that the server has.
    pub(super) async fn connect(
        &self,
        store: &ClusterInner,
        bucket: Option<CallerBucket>,
    ) -> Result<RedisLink, StoreError> {
        let within = PROBE_TIMEOUT.max(store.settings.timeout());
        let server = store.seeds.server(&self.address.host, self.address.port);
        let mut connection = server.connect(0, within).await?;
        store.names.check_cluster_permissions(&mut connection, bucket).await?;
        Ok(RedisLink::new(connection))
    }

    /// Reads the replication ID, and whether the cluster is up.
    pub(super) async fn probe(
        &self,
        store: &ClusterInner,
        link: &RedisLink,
        memory: &mut PrimaryProbeState,
    ) -> Result<(), StoreError> {
        let mut connection = link.connection.clone();
        let replication = ask_info(&mut connection, "replication").await?;
        let Some(history) = field(&replication, "master_replid") else {
            let reason = "INFO replication has no master_replid: is it a Redis server?";
            return Err(StoreError::refused(reason.into()));
        };
        if **link.history.load() != history {
            link.history.store(Arc::new(history.to_owned()));
        }
        let mut question = redis::cmd("CLUSTER");
        let cluster = question.arg("INFO").query_async::<String>(&mut connection).await;
        let cluster = cluster.map_err(|e| StoreError::from_redis(&e))?;
        let PrimaryProbeState { probes, policy, seen } = memory;
        if probes.is_multiple_of(PROBES_PER_LOOK) {
            let memory_info = ask_info(&mut connection, "memory").await?;
            *self.fill.lock() = StoreFill::of_redis(&memory_info);
            // A server that does not report it has the default.
            *policy = field(&memory_info, "maxmemory_policy").unwrap_or("noeviction").to_owned();
        }
        *probes = probes.wrapping_add(1);
        let reason = seen.unsafe_for_rights(&RedisStatus {
            policy,
            history,
            has_replicas: field(&replication, "connected_slaves").is_some_and(|n| n != "0"),
            stops_alone: field(&replication, "min_slaves_good_slaves").is_some(),
        });
        let before = std::mem::replace(&mut *self.unsafe_for_rights.lock(), reason);
        if let Some(reason) = reason.filter(|_| reason != before) {
            warn!(
                server = %self.address,
                "{reason}; until then `strict` and `bounded` limits are closed"
            );
        }
        store.update_unsafe_for_rights();
        if field(&cluster, "cluster_state") != Some("ok") {
            let reason = "the cluster reports that it is down (CLUSTER INFO): give every slot a server, or set \
                        `cluster-require-full-coverage no` so that the other slots are served";
            return Err(StoreError::refused(reason.into()));
        }
        Ok(())
    }

    /// Logs its state.
    pub(super) fn log_state(&self, namespace: &str) {
        match self.last_error() {
            None => {
                info!(server = %self.address, %namespace, "a redis of the cluster is reachable");
            }
            Some(reason) => warn!(
                server = %self.address, %reason,
                "a redis of the cluster cannot be used; checks of its callers are answered by on_store_failure"
            ),
        }
    }
}
