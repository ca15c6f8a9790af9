//! The audit lines for the commands and exports that a region performs for a peer.

use std::collections::VecDeque;

use parking_lot::Mutex;
use tidegate_core::{
    ids::{LimitId, NodeId},
    policy::PolicySet,
};

use super::{
    import::region::ImportWriteQuery,
    nodes::{
        admission::Admission, overrides::sync::OverrideWritesQuery,
        reconfigure::ProposeRegionsQuery,
    },
    usage::{
        credits::CreditQuery, free::FreeQuery, incidents::AcceptIncidentsQuery,
        queries::export::region::SliceQuery, resets::ResetsQuery,
    },
};
use crate::{
    audit::AuditEvent,
    background::store_pressure::groups_of,
    peers::{Query as _, Request},
};

/// More than the exports that a cluster's nodes run at once.
const MAX_EXPORTS: usize = 64;

/// Remembers the latest exports that peers have asked for. Each takes many queries, but gets one line.
#[derive(Default)]
pub(super) struct PeerAudit(Mutex<VecDeque<(NodeId, u64, u64)>>);

impl PeerAudit {
    fn is_new(&self, from: &NodeId, query: &SliceQuery) -> bool {
        let export = (from.clone(), query.limit, query.began);
        let mut latest = self.0.lock();
        let is_new = !latest.contains(&export);
        if is_new {
            latest.truncate(MAX_EXPORTS - 1);
            latest.push_front(export);
        }
        is_new
    }

    /// The lines for a peer's query. There are none if it only replicates, or looks something up.
    pub(super) fn events_of<'a>(
        &self,
        from: &NodeId,
        request: &Request,
        policies: &'a PolicySet,
    ) -> Vec<AuditEvent<'a>> {
        let of_limit = |action, id| {
            let (policy, limit) =
                policies.limit(id).map(|(policy, it)| (&*policy.name, &*it.name)).unzip();
            AuditEvent { policy, limit, ..AuditEvent::new(action) }
        };
        match request.name.as_str() {
            SliceQuery::NAME
                if let Some(slice) = request.to_query::<SliceQuery>()
                    && self.is_new(from, &slice) =>
            {
                vec![of_limit("export", LimitId(slice.limit))]
            }
            ImportWriteQuery::NAME
                if let Some(ImportWriteQuery { limit, .. }) = request.to_query() =>
            {
                vec![of_limit("import", LimitId(limit))]
            }
            ResetsQuery::NAME if let Some(ResetsQuery(resets)) = request.to_query() => resets
                .iter()
                .map(|it| AuditEvent { caller: Some(it.caller), ..of_limit("reset", it.limit) })
                .collect(),
            CreditQuery::NAME if let Some(credit) = request.to_query::<CreditQuery>() => {
                vec![AuditEvent {
                    caller: Some(credit.caller),
                    amount: Some(credit.amount),
                    ..of_limit("credit", LimitId(credit.limit))
                }]
            }
            AcceptIncidentsQuery::NAME => vec![AuditEvent::new("accept_incidents")],
            OverrideWritesQuery::NAME => vec![AuditEvent::new("change_overrides")],
            ProposeRegionsQuery::NAME | Admission::NAME => vec![AuditEvent::new("change_regions")],
            FreeQuery::NAME if let Some(FreeQuery(groups)) = request.to_query() => {
                let policy = policies
                    .with_domains()
                    .find(|it| groups.iter().any(|group| groups_of(it).contains(group)));
                vec![AuditEvent {
                    policy: policy.map(|it| &*it.name),
                    ..AuditEvent::new("free_memory")
                }]
            }
            _ => Vec::new(),
        }
    }
}
