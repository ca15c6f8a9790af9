//! Detects nodes in one region that use different stores, which would silently cause over-admission.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tidegate_cluster::membership::Member;
use tidegate_core::{
    ids::NodeId,
    time::{Micros, MonoTime},
};
use tokio::time::Duration;

use crate::{network::ClusterNetwork, service::Limiter};

/// How often members are compared with this node.
const COMPARE_INTERVAL: Duration = Duration::from_secs(1);
/// How long siblings may use different stores without a report. After a failover, they find the new server one by one.
const SPLIT_GRACE: Micros = Micros::from_secs(30);

/// The siblings that use a different store from this node.
#[derive(Debug, Default)]
pub(crate) struct Mismatches(BTreeMap<NodeId, Mismatch>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mismatch {
    SuspectedSince(MonoTime),
    Reported,
}

impl Mismatches {
    /// Compares the live siblings with this node. `store` is its store's identity, or empty while that is unreachable.
    fn update(&mut self, now: MonoTime, local: &NodeId, store: &str, members: &[Member]) {
        let previous = std::mem::take(&mut self.0);
        let siblings = members.iter().filter(|member| {
            member.live && member.id.region == local.region && member.id != *local
        });

        for sibling in siblings {
            let both_known = !store.is_empty() && !sibling.metadata.store.is_empty();
            let mismatch = match previous.get(&sibling.id).copied() {
                // During an outage, suspected mismatches are not confirmed and reported ones are not cleared.
                Some(Mismatch::Reported) if !both_known => Mismatch::Reported,
                _ if !both_known || sibling.metadata.store == store => continue,
                Some(Mismatch::SuspectedSince(since)) if now.since(since) >= SPLIT_GRACE => {
                    Mismatch::Reported
                }
                known => known.unwrap_or(Mismatch::SuspectedSince(now)),
            };
            self.0.insert(sibling.id.clone(), mismatch);
        }
    }

    /// The siblings whose store has differed for longer than a failover explains.
    pub(crate) fn reported(&self) -> impl Iterator<Item = &NodeId> {
        self.0.iter().filter(|(_, mismatch)| **mismatch == Mismatch::Reported).map(|(node, _)| node)
    }
}

/// Announces this node's store, and compares members with this node. Never returns.
pub(crate) async fn watch(
    limiter: &Limiter,
    network: &ClusterNetwork,
    mismatches: &Mutex<Mismatches>,
) {
    let mut every = tidegate_system::clock::ticks(COMPARE_INTERVAL);
    loop {
        every.tick().await;
        let incarnation = limiter.engine().incarnation();
        let store = limiter.store().identity(incarnation).unwrap_or_default();
        network.announce(|metadata| metadata.store.clone_from(&store));

        mismatches.lock().update(
            limiter.clock().now(),
            &incarnation.id,
            &store,
            &network.members(),
        );
    }
}

#[cfg(test)]
mod tests {
    use tidegate_cluster::membership::NodeMetadata;
    use tidegate_core::ids::Boot;

    use super::*;

    const STORE: &str = "00112233aabbccdd";
    const OTHER_STORE: &str = "ffeeddcc99887766";

    fn member(region: &str, node: &str, store: &str) -> Member {
        Member {
            id: NodeId::new(region, node).unwrap(),
            boot: Boot(7),
            address: "127.0.0.1:1".parse().unwrap(),
            live: true,
            version: String::new(),
            metadata: NodeMetadata { store: store.into(), ..NodeMetadata::default() },
        }
    }

    /// Returns the mismatches that `eu/eu-0` reports at `second`.
    fn reported(
        mismatches: &mut Mismatches,
        second: u64,
        store: &str,
        members: &[Member],
    ) -> Vec<String> {
        let id = NodeId::new("eu", "eu-0").unwrap();
        mismatches.update(MonoTime(second * 1_000_000), &id, store, members);
        mismatches.reported().map(ToString::to_string).collect()
    }

    #[test]
    fn ignores_matching_and_unknown_stores() {
        let silent = Member { metadata: NodeMetadata::default(), ..member("ap", "ap-0", "") };
        let members = [member("eu", "eu-1", STORE), member("us", "us-0", OTHER_STORE), silent];
        let mut mismatches = Mismatches::default();
        for second in [0, 60] {
            assert!(reported(&mut mismatches, second, STORE, &members).is_empty());
        }
        assert!(mismatches.0.is_empty());
    }

    #[test]
    fn reports_store_mismatch_after_failover_grace() {
        let sibling = |store| [member("eu", "eu-1", store)];
        let expected = ["eu/eu-1"];
        let mut mismatches = Mismatches::default();
        for (second, theirs) in
            [(0, OTHER_STORE), (29, OTHER_STORE), (30, STORE), (31, OTHER_STORE)]
        {
            assert!(
                reported(&mut mismatches, second, STORE, &sibling(theirs)).is_empty(),
                "{second}"
            );
        }
        assert_eq!(reported(&mut mismatches, 61, STORE, &sibling(OTHER_STORE)), expected);
        assert!(reported(&mut mismatches, 62, STORE, &sibling(STORE)).is_empty());
    }
}
