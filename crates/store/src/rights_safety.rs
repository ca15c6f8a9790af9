//! Why a store is unsafe for limits under rights. It may lose counts and begin no new epoch, or begin one while the
//! server that it replaces still writes.

/// A setting of the store under which `strict` and `bounded` would not be what they promise.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnsafeForRights {
    /// Its settings have not been checked yet.
    #[error("its settings have not been checked yet")]
    NotChecked,
    /// It evicts records when memory runs out, and no reply shows that.
    #[error("redis may evict counts when its memory is full: set `maxmemory-policy noeviction`")]
    Evicts,
    /// It has replicas, and writes without them: two servers may spend the same rights after a failover.
    #[error(
        "redis has replicas, but accepts writes without them: set `min-replicas-to-write 1`, and \
         `min-replicas-max-lag` to no more than store.fence"
    )]
    WritesWithoutReplicas,
    /// It does not report its eviction policy or its replication ID, as proxies and some hosted services.
    #[error("redis does not report its eviction policy and its replicas (INFO)")]
    Unverifiable,
}

/// What `INFO memory` and `INFO replication` of a server report.
pub(super) struct RedisStatus<'a> {
    /// Its eviction policy, if it reports one.
    pub(super) policy: Option<&'a str>,
    /// Its replication ID; empty if it reports none.
    pub(super) history: &'a str,
    /// Whether replicas are connected.
    pub(super) has_replicas: bool,
    /// Whether it stops writing without good replicas.
    pub(super) stops_alone: bool,
}

/// Whether a server ever had replicas. It may be cut off from them now, and one of them be promoted.
#[derive(Debug, Default)]
pub(super) struct ReplicaHistory {
    /// The replication ID under which it had replicas.
    replicated: Option<String>,
}

impl ReplicaHistory {
    /// Why a server with this status is unsafe for limits under rights.
    pub(super) fn unsafe_for_rights(
        &mut self,
        status: &RedisStatus<'_>,
    ) -> Option<UnsafeForRights> {
        if status.has_replicas && self.replicated.as_deref() != Some(status.history) {
            self.replicated = Some(status.history.to_owned());
        }
        if status.policy.is_some_and(|policy| policy != "noeviction") {
            return Some(UnsafeForRights::Evicts);
        }
        if status.policy.is_none() || status.history.is_empty() {
            return Some(UnsafeForRights::Unverifiable);
        }
        let replicated = self.replicated.as_deref() == Some(status.history);
        (replicated && !status.stops_alone).then_some(UnsafeForRights::WritesWithoutReplicas)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unsafe_reason(
        seen: &mut ReplicaHistory,
        policy: &str,
        has_replicas: bool,
        stops_alone: bool,
    ) -> Option<UnsafeForRights> {
        seen.unsafe_for_rights(&RedisStatus {
            policy: Some(policy),
            history: "a",
            has_replicas,
            stops_alone,
        })
    }

    #[test]
    fn eviction_and_replicas_that_are_not_waited_for_are_unsafe() {
        let mut seen = ReplicaHistory::default();
        assert_eq!(unsafe_reason(&mut seen, "noeviction", false, false), None);
        assert_eq!(unsafe_reason(&mut seen, "noeviction", true, true), None);
        assert_eq!(
            unsafe_reason(&mut seen, "noeviction", true, false),
            Some(UnsafeForRights::WritesWithoutReplicas)
        );
        assert_eq!(
            unsafe_reason(&mut seen, "allkeys-lru", true, true),
            Some(UnsafeForRights::Evicts)
        );
    }

    #[test]
    fn replicas_that_are_gone_are_unsafe_as_long_as_the_history_goes_on() {
        let mut seen = ReplicaHistory::default();
        assert_eq!(
            unsafe_reason(&mut seen, "noeviction", true, false),
            Some(UnsafeForRights::WritesWithoutReplicas)
        );
        assert_eq!(
            unsafe_reason(&mut seen, "noeviction", false, false),
            Some(UnsafeForRights::WritesWithoutReplicas)
        );
        assert_eq!(unsafe_reason(&mut seen, "noeviction", false, true), None);
        let status = RedisStatus {
            policy: Some("noeviction"),
            history: "b",
            has_replicas: false,
            stops_alone: false,
        };
        assert_eq!(seen.unsafe_for_rights(&status), None, "a new history is a new epoch");
    }
}
