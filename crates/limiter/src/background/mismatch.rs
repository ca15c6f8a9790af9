//! Finds nodes with conflicting settings, which would silently admit too much: one store for two regions, or
//! several stores in one region.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use tidegate_cluster::membership::Member;
use tidegate_core::{
    ids::NodeId,
    time::{Micros, MonoTime},
};
use tokio::time::Duration;
use tracing::{info, warn};

use super::policy_drift::listed;
use crate::{network::ClusterNetwork, service::Limiter};

/// How often members are compared with this node.
const COMPARE_EVERY: Duration = Duration::from_secs(1);
/// How long nodes of a region may use different stores without a report: after a failover not all of them find the new
/// server at the same time.
const SPLIT_MAX: Micros = Micros::from_secs(30);
/// How long two stores must differ before a report that they are one ends. After a failover, nodes learn the identity
/// of the new server one after the other.
const APART_MIN: Micros = Micros::from_secs(10);

/// A conflict with another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Mismatch {
    /// A node of another region uses this node's store.
    SharedStore,
    /// A node of this region uses another store.
    SplitRegion,
}

impl Mismatch {
    /// How long a conflict must last, or be absent, before that is reported.
    const fn grace(self, is_seen: bool) -> Micros {
        match (self, is_seen) {
            (Self::SplitRegion, true) => SPLIT_MAX,
            (Self::SharedStore, false) => APART_MIN,
            _ => Micros::ZERO,
        }
    }

    /// What is wrong with a node, and which setting fixes it.
    pub(crate) fn reason(self, node: &NodeId) -> String {
        match self {
            Self::SharedStore => format!(
                "{node} is in another region, but uses the same store as this node: give each region a store of its \
                 own, or another `store.namespace`"
            ),
            Self::SplitRegion => format!(
                "{node} is in this region, but uses a different store from this node: give both the same \
                 `store.url` and `store.namespace`"
            ),
        }
    }

    fn log_begin(self, nodes: &str) {
        match self {
            Self::SharedStore => warn!(
                nodes,
                "nodes of another region use the same store as this node, so limits are counted wrongly: give each \
                 region its own store or store.namespace"
            ),
            Self::SplitRegion => warn!(
                nodes,
                "nodes of this region use a different store from this node, so limits may be exceeded: give all \
                 nodes of a region the same store.url and store.namespace"
            ),
        }
    }

    fn log_end(self) {
        match self {
            Self::SharedStore => info!("no other region uses this region's store any more"),
            Self::SplitRegion => info!("all live nodes of this region use the same store again"),
        }
    }
}

/// Whether a member contradicts this node and its store; `None` where one of them has not announced its store.
fn compare(own: &NodeId, store: &str, member: &Member) -> (Mismatch, Option<bool>) {
    let both_known = !store.is_empty() && !member.facts.store.is_empty();
    let is_same = both_known.then_some(member.facts.store == store);
    if member.id.region == own.region {
        (Mismatch::SplitRegion, is_same.map(|same| !same))
    } else {
        (Mismatch::SharedStore, is_same)
    }
}

/// The conflicts with other nodes: at most one entry for each member.
#[derive(Debug, Default)]
pub(crate) struct Mismatches(BTreeMap<(NodeId, Mismatch), MismatchState>);

#[derive(Debug, Default)]
struct MismatchState {
    is_reported: bool,
    /// Since when each comparison has found the opposite of what is reported.
    opposite_since: Option<MonoTime>,
}

impl Mismatches {
    /// Compares the live members with this node. `store` is its store's identity, or empty while that is unreachable.
    fn update(&mut self, now: MonoTime, own: &NodeId, store: &str, members: &[Member]) {
        let mut before = std::mem::take(&mut self.0);
        for member in members.iter().filter(|member| member.live && member.id != *own) {
            let (mismatch, is_seen) = compare(own, store, member);
            let key = (member.id.clone(), mismatch);
            let mut finding = before.remove(&key).unwrap_or_default();
            finding.take(now, mismatch, is_seen);
            if finding.is_reported || finding.opposite_since.is_some() {
                self.0.insert(key, finding);
            }
        }
    }

    /// The reported conflicts, by node.
    pub(crate) fn reported(&self) -> impl Iterator<Item = (&NodeId, Mismatch)> {
        let reported = self.0.iter().filter(|(_, finding)| finding.is_reported);
        reported.map(|((node, mismatch), _)| (node, *mismatch))
    }

    pub(crate) fn has(&self, mismatch: Mismatch) -> bool {
        self.reported().any(|(_, reported)| reported == mismatch)
    }
}

impl MismatchState {
    fn take(&mut self, now: MonoTime, mismatch: Mismatch, is_seen: Option<bool>) {
        let Some(is_seen) = is_seen.filter(|is_seen| *is_seen != self.is_reported) else {
            self.opposite_since = None;
            return;
        };
        let since = *self.opposite_since.get_or_insert(now);
        if now.since(since) >= mismatch.grace(is_seen) {
            *self = Self { is_reported: is_seen, opposite_since: None };
        }
    }
}

/// Announces this node's store, compares members with this node, and logs when a mismatch begins and ends.
/// Never returns.
pub(crate) async fn watch(
    limiter: &Limiter,
    network: &ClusterNetwork,
    mismatches: &Mutex<Mismatches>,
) {
    let mut every = tidegate_system::clock::ticks(COMPARE_EVERY);
    let mut logged = BTreeSet::new();
    loop {
        every.tick().await;
        let session = limiter.engine().session();
        let store = limiter.store().identity(session).unwrap_or_default();
        network.announce(|facts| facts.store.clone_from(&store));
        let mut mismatches = mismatches.lock();
        mismatches.update(limiter.clock().now(), &session.id, &store, &network.members());
        for mismatch in [Mismatch::SharedStore, Mismatch::SplitRegion] {
            let nodes = mismatches.reported().filter(|(_, reported)| *reported == mismatch);
            let nodes: Vec<_> = nodes.map(|(node, _)| node.to_string()).collect();
            if nodes.is_empty() {
                if logged.remove(&mismatch) {
                    mismatch.log_end();
                }
            } else if logged.insert(mismatch) {
                mismatch.log_begin(&listed(&nodes));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tidegate_cluster::membership::NodeFacts;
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
            facts: NodeFacts { store: store.into(), ..NodeFacts::default() },
        }
    }

    /// What `eu/eu-0` reports at this second.
    fn reported(
        mismatches: &mut Mismatches,
        second: u64,
        store: &str,
        members: &[Member],
    ) -> Vec<(String, Mismatch)> {
        let id = NodeId::new("eu", "eu-0").unwrap();
        mismatches.update(MonoTime(second * 1_000_000), &id, store, members);
        mismatches.reported().map(|(node, mismatch)| (node.to_string(), mismatch)).collect()
    }

    #[test]
    fn nodes_that_fit_and_nodes_that_announce_nothing_are_not_reported() {
        let silent = Member { facts: NodeFacts::default(), ..member("ap", "ap-0", "") };
        let members = [member("eu", "eu-1", STORE), member("us", "us-0", OTHER_STORE), silent];
        let mut mismatches = Mismatches::default();
        for second in [0, 60] {
            assert_eq!(reported(&mut mismatches, second, STORE, &members), []);
        }
        assert!(mismatches.0.is_empty());
    }

    #[test]
    fn a_store_that_two_regions_use_is_reported_through_a_failover() {
        let us = |store| [member("us", "us-0", store)];
        let expected = [("us/us-0".to_owned(), Mismatch::SharedStore)];
        let mut mismatches = Mismatches::default();
        assert_eq!(reported(&mut mismatches, 0, STORE, &us(STORE)), expected);
        // The other region finds the new server later; then the server is gone for a minute.
        assert_eq!(reported(&mut mismatches, 1, OTHER_STORE, &us(STORE)), expected);
        assert_eq!(reported(&mut mismatches, 2, "", &us("")), expected);
        assert_eq!(reported(&mut mismatches, 62, OTHER_STORE, &us(OTHER_STORE)), expected);
        // A region gets a store of its own.
        assert_eq!(reported(&mut mismatches, 63, OTHER_STORE, &us(STORE)), expected);
        assert_eq!(reported(&mut mismatches, 73, OTHER_STORE, &us(STORE)), []);
    }

    #[test]
    fn several_stores_in_one_region_are_reported_unless_it_is_a_failover() {
        let sibling = |store| [member("eu", "eu-1", store)];
        let expected = [("eu/eu-1".to_owned(), Mismatch::SplitRegion)];
        let mut mismatches = Mismatches::default();
        for (second, theirs) in
            [(0, OTHER_STORE), (29, OTHER_STORE), (30, STORE), (31, OTHER_STORE)]
        {
            assert_eq!(reported(&mut mismatches, second, STORE, &sibling(theirs)), [], "{second}");
        }
        assert_eq!(reported(&mut mismatches, 61, STORE, &sibling(OTHER_STORE)), expected);
        assert_eq!(reported(&mut mismatches, 62, STORE, &sibling(STORE)), []);
    }

    #[test]
    fn every_reason_names_the_node_and_the_setting() {
        let node = NodeId::new("us", "us-0").unwrap();
        for (mismatch, setting) in
            [(Mismatch::SharedStore, "`store.namespace`"), (Mismatch::SplitRegion, "`store.url`")]
        {
            let reason = mismatch.reason(&node);
            assert!(reason.starts_with("us/us-0 ") && reason.contains(setting), "{reason}");
        }
    }
}
