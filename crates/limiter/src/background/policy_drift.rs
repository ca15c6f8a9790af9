//! Detects policy drift: nodes whose active policies differ from this node's.

use std::time::Duration;

use tidegate_cluster::membership::Member;
use tidegate_core::ids::NodeId;
use tokio::{sync::watch::Receiver, time};
use tracing::{info, warn};

use crate::{network::ClusterNetwork, service::Limiter};

/// Grace period before warning, since every rollout and canary step reaches some nodes before others.
const WARN_AFTER: Duration = Duration::from_secs(3);
/// Maximum number of nodes listed in a log line. `/readyz` lists them all.
const MAX_NAMED: usize = 8;

/// A node whose active policies differ from this node's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DriftedNode {
    pub(crate) node: NodeId,
    /// The hash of its policies, as operators see it.
    pub(crate) hash: String,
}

/// Returns the nodes, in any region, whose policies currently differ.
pub(crate) fn current(limiter: &Limiter, network: &ClusterNetwork) -> Vec<DriftedNode> {
    drifted_nodes(&network.members(), &limiter.engine().incarnation().id, &limiter.policies().hash)
}

/// Returns the live members whose policy hash is known and differs from `hash`.
fn drifted_nodes(members: &[Member], own: &NodeId, hash: &str) -> Vec<DriftedNode> {
    // Gossip about this node may be older than its own state.
    let others = members.iter().filter(|member| member.live && member.id != *own);
    let known = others.filter(|member| !member.metadata.policy_hash.is_empty());
    known
        .filter(|member| member.metadata.policy_hash != hash)
        .map(|Member { id, metadata, .. }| DriftedNode {
            node: id.clone(),
            hash: shown(&metadata.policy_hash),
        })
        .collect()
}

/// Sanitizes a hash for display, since a peer may announce arbitrary text.
fn shown(hash: &str) -> String {
    let is_hash = hash.len() == 16 && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
    if is_hash { hash } else { "unreadable" }.to_owned()
}

/// Logs when policies have differed for some seconds, and when they agree again.
pub(crate) async fn watch(
    limiter: &Limiter,
    network: &ClusterNetwork,
    mut members: Receiver<Vec<Member>>,
) {
    let mut agree = true;
    loop {
        if agree && !current(limiter, network).is_empty() {
            let converged = async {
                while members.changed().await.is_ok() && !current(limiter, network).is_empty() {}
            };
            let _elapsed = time::timeout(WARN_AFTER, converged).await;
        }
        members.borrow_and_update();
        let differing = current(limiter, network);
        if differing.is_empty() != agree {
            agree = differing.is_empty();
            let policy_hash = &*limiter.policies().hash;
            if agree {
                info!(policy_hash, "all live nodes have the same policies again");
            } else {
                warn!(
                    policy_hash,
                    others = named(&differing),
                    "some nodes have different policies from this node, and may decide differently: give all nodes \
                     the same policies, descriptors and [envoy] settings"
                );
            }
        }
        // A local policy change is observed through this node's own membership entry.
        if members.changed().await.is_err() {
            return;
        }
    }
}

fn named(differing: &[DriftedNode]) -> String {
    let names = differing.iter().map(|it| format!("{} ({})", it.node, it.hash));
    listed(&names.collect::<Vec<_>>())
}

/// Lists the first few nodes, followed by a count of the rest.
pub(crate) fn listed(nodes: &[String]) -> String {
    let names = nodes[..nodes.len().min(MAX_NAMED)].join(", ");
    match nodes.len().saturating_sub(MAX_NAMED) {
        0 => names,
        more => format!("{names} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use tidegate_cluster::membership::NodeMetadata;
    use tidegate_core::ids::Boot;

    use super::*;

    const OURS: &str = "00112233aabbccdd";
    const THEIRS: &str = "ffeeddcc99887766";

    fn member(region: &str, node: &str, hash: &str) -> Member {
        Member {
            id: NodeId::new(region, node).unwrap(),
            boot: Boot(1),
            address: "127.0.0.1:1".parse().unwrap(),
            live: true,
            version: String::new(),
            metadata: NodeMetadata { policy_hash: hash.into(), ..NodeMetadata::default() },
        }
    }

    fn reported(members: &[Member]) -> String {
        named(&drifted_nodes(members, &NodeId::new("eu", "eu-0").unwrap(), OURS))
    }

    #[test]
    fn reports_drift_in_any_region() {
        let members = [
            member("eu", "eu-0", OURS),
            member("eu", "eu-1", THEIRS),
            member("us", "us-0", THEIRS),
            member("us", "us-1", OURS),
        ];
        assert_eq!(reported(&members), format!("eu/eu-1 ({THEIRS}), us/us-0 ({THEIRS})"));
    }

    #[test]
    fn ignores_self_and_dead_or_unknown_nodes() {
        let dead = Member { live: false, ..member("us", "us-0", THEIRS) };
        assert_eq!(reported(&[dead, member("us", "us-1", ""), member("eu", "eu-0", THEIRS)]), "");
    }

    #[test]
    fn sanitizes_invalid_hashes() {
        for wrong in ["x\ny", "0011", &"0".repeat(1_000), "00112233aabbccd\n"] {
            assert_eq!(reported(&[member("us", "us-0", wrong)]), "us/us-0 (unreadable)");
        }
    }

    #[test]
    fn truncates_long_node_lists() {
        let members: Vec<_> = (0..10).map(|n| member("us", &format!("us-{n}"), THEIRS)).collect();
        let line = reported(&members);
        assert!(line.contains("us/us-7") && !line.contains("us/us-8"), "{line}");
        assert!(line.ends_with(" and 2 more"), "{line}");
    }
}
