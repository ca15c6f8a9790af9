//! Detects policy drift: nodes whose active policies differ from this node's.

use tidegate_cluster::membership::Member;
use tidegate_core::ids::NodeId;

use crate::{network::ClusterNetwork, service::Limiter};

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
        let drifted = drifted_nodes(members, &NodeId::new("eu", "eu-0").unwrap(), OURS);
        drifted.iter().map(|it| format!("{} ({})", it.node, it.hash)).collect::<Vec<_>>().join(", ")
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
}
