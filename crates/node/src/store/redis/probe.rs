//! Connects to Redis, and probes it: whether it answers, its replication ID, and whether this user has the permissions
//! that the script needs.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use redis::{RedisError, aio::ConnectionLike};
use tidegate_core::{ids::StoreEpoch, store::StoreCommand, store_guard::StoreFailure};
use tokio::{sync::watch, time};
use tracing::{info, warn};

use super::{ConnectionManager, RedisStore, STEP_SCRIPT, StoreError, UnsafeForRights};
use crate::store::{
    StoreFill,
    rights_safety::{RedisStatus, ReplicaHistory},
};

/// How often an unreachable Redis is tried, and a reachable one probed.
pub(super) const PROBE_EVERY: Duration = Duration::from_millis(250);
/// How long a connection or a probe may take.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long it may take to connect, to check all permissions and to probe for the first time: more than a dozen round
/// trips, each of which has its own bound.
pub(super) const CONNECT_MAX: Duration = Duration::from_secs(10);
/// Probes between two readings of the server's memory and its eviction policy.
pub(super) const PROBES_PER_LOOK: u32 = 40;
/// Probes between two queries of the sentinels: about a second.
const PROBES_PER_QUESTION: u32 = 4;

/// What is kept from one probe to the next.
#[derive(Default)]
struct ProbeState {
    probes: u32,
    policy: String,
    seen: ReplicaHistory,
}

impl RedisStore {
    /// Connects, and from then on probes Redis. Never returns; drop it to stop.
    pub async fn keep_connected(&self) {
        let mut every = time::interval(PROBE_EVERY);
        every.set_missed_tick_behavior(time::MissedTickBehavior::Delay);
        let mut logged = None;
        let mut memory = ProbeState::default();
        loop {
            every.tick().await;
            let is_new = self.manager.load().is_none();
            let most = if is_new { CONNECT_MAX } else { self.probe_timeout() };
            let probe = time::timeout(most, self.probe(&mut memory)).await;
            let mut answer = probe.unwrap_or(Err(StoreFailure::Timeout.into()));
            if answer.is_ok() && Box::pin(self.has_moved(&memory)).await {
                let reason = "the sentinels report another primary";
                answer = Err(StoreError::new(StoreFailure::Broken, reason.into()));
            }
            let is_up = answer.is_ok();
            if !is_up {
                // A connection may be dead without an error, until TCP times out: the next probe opens another one.
                self.manager.store(None);
                self.identity.store(None);
            }
            self.last_error.store(answer.as_ref().err().cloned().map(Arc::new));
            let was_up = self.reachable.swap(is_up, Ordering::Relaxed);
            match answer {
                Ok(()) if !was_up => {
                    logged = None;
                    info!(namespace = %self.settings.namespace, "redis is reachable");
                }
                Ok(()) => {}
                // Logged once, and again if the reason changes.
                Err(reason) if was_up || logged.as_ref() != Some(&reason.kind) => {
                    logged = Some(reason.kind);
                    warn!(%reason, "redis cannot be used; checks are answered by on_store_failure");
                }
                Err(_) => {}
            }
        }
    }

    /// Whether sentinels report another primary. They are queried now and then, and have a timeout of their own.
    async fn has_moved(&self, memory: &ProbeState) -> bool {
        let Some(manager) = self.manager.load_full() else { return false };
        memory.probes.is_multiple_of(PROBES_PER_QUESTION)
            && self.place.has_moved(manager.server()).await
    }

    /// Runs an empty step, which needs the same permissions as every other, and returns the epoch of Redis.
    async fn probe(&self, memory: &mut ProbeState) -> Result<(), StoreError> {
        let (manager, is_new) = match self.manager.load_full() {
            Some(manager) => (manager, false),
            None => (Arc::new(Box::pin(self.connect()).await?), true),
        };
        let link = manager.link().await?;
        let mut connection = link.connection.clone();
        // The address may lead to another server since the last probe.
        let is_first = link.history.load().is_empty();
        let replication = info(&mut connection, "replication").await?;
        if is_first
            && field(&info(&mut connection, "cluster").await?, "cluster_enabled") == Some("1")
        {
            let reason = "the server is part of a Redis Cluster: write `store.url` as redis-cluster://host:port,host:port";
            return Err(StoreError::refused(reason.into()));
        }
        if self.place.follows() && field(&replication, "role") != Some("master") {
            return Err(StoreError::new(
                StoreFailure::Broken,
                "the server is no longer the primary".into(),
            ));
        }
        let Some(history) = field(&replication, "master_replid") else {
            let reason = "INFO replication has no master_replid: is it a Redis server?";
            return Err(StoreError::refused(reason.into()));
        };
        link.history.store(Arc::new(history.to_owned()));
        let ProbeState { probes, policy, seen } = memory;
        if is_first || probes.is_multiple_of(PROBES_PER_LOOK) {
            let memory_info = info(&mut connection, "memory").await?;
            self.fill.store(StoreFill::of_redis(&memory_info).map(Arc::new));
            // A server that does not report it has the default.
            *policy = field(&memory_info, "maxmemory_policy").unwrap_or("noeviction").to_owned();
        }
        *probes = probes.wrapping_add(1);
        let reason = seen.unsafe_for_rights(&RedisStatus {
            policy,
            history,
            // Where sentinels promote replicas there are some, connected or not.
            has_replicas: self.place.follows()
                || field(&replication, "connected_slaves").is_some_and(|n| n != "0"),
            stops_alone: field(&replication, "min_slaves_good_slaves").is_some(),
        });
        self.update_unsafe_for_rights(reason, is_new);
        let reply = self.apply_on(Arc::clone(&link), &StoreCommand::default()).await?;
        self.epoch.fetch_max(reply.epoch().0, Ordering::Relaxed);
        self.identity.store(Some(Arc::new(self.names.identity(history, reply.epoch()))));
        if is_new {
            self.manager.store(Some(manager));
        }
        Ok(())
    }

    /// How long a probe of an open connection may take: it is up to three calls.
    fn probe_timeout(&self) -> Duration {
        PROBE_TIMEOUT.max(4 * self.settings.timeout())
    }

    /// Connects to the server, wherever it is, and checks that this user has all permissions that a node needs.
    async fn connect(&self) -> Result<ConnectionManager, StoreError> {
        let server = self.place.server().await?;
        // Calls have a deadline of their own; this one only cleans up after a dropped call.
        let within = PROBE_TIMEOUT.max(self.settings.timeout());
        // Without a database, so that the permission to select one is checked with all others.
        let mut connection = server.connect(0, within).await?;
        self.names.check_permissions(&mut connection, server.database()).await?;
        Ok(ConnectionManager::new(server, within, connection))
    }

    /// Records whether the server's settings are unsafe for limits under rights, and logs it once per connection and
    /// change.
    fn update_unsafe_for_rights(&self, reason: Option<UnsafeForRights>, is_new: bool) {
        let changed = self.unsafe_for_rights.send_if_modified(|known| {
            let changed = *known != reason;
            *known = reason;
            changed
        });
        if let Some(reason) = reason.filter(|_| changed || is_new) {
            warn!("{reason}; until then `strict` and `bounded` limits are closed");
        }
    }

    /// Why the server is unsafe for limits under rights, as far as was seen.
    pub fn unsafe_for_rights(&self) -> watch::Receiver<Option<UnsafeForRights>> {
        self.unsafe_for_rights.subscribe()
    }

    /// The newest epoch that a probe has read; `None` before the first.
    pub fn epoch(&self) -> Option<StoreEpoch> {
        let epoch = self.epoch.load(Ordering::Relaxed);
        (epoch > 0).then_some(StoreEpoch(epoch))
    }

    /// The server's identity, if the last probe was answered.
    pub fn identity(&self) -> Option<String> {
        self.identity.load_full().map(|identity| (*identity).clone())
    }

    /// How full the server is, as of the last ten seconds.
    pub fn fill(&self) -> Option<StoreFill> {
        self.fill.load().as_deref().copied()
    }

    /// Why the last probe failed, if it did.
    pub fn last_error(&self) -> Option<StoreError> {
        self.last_error.load_full().map(|error| (*error).clone())
    }
}

/// Loads the script into a server.
pub(super) async fn load_script(connection: &mut impl ConnectionLike) -> Result<(), RedisError> {
    redis::cmd("SCRIPT").arg("LOAD").arg(STEP_SCRIPT).query_async::<()>(connection).await
}

pub(super) async fn info(
    connection: &mut impl ConnectionLike,
    section: &str,
) -> Result<String, StoreError> {
    let answer = redis::cmd("INFO").arg(section).query_async(connection).await;
    answer.map_err(|e| StoreError::from_redis(&e))
}

/// The value of a line `name:value`.
pub(super) fn field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    let mut lines = info.lines();
    lines.find_map(|line| Some(line.strip_prefix(name)?.strip_prefix(':')?.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_is_found_by_its_whole_name() {
        let info = "# Replication\r\nmaster_replid2:00\r\nmaster_replid:ab12\r\n";
        assert_eq!(field(info, "master_replid"), Some("ab12"));
        assert_eq!(field(info, "master"), None);
    }
}
