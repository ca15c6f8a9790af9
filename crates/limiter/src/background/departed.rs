//! Removes former members from the engine, so that a removed region is not reported as unreachable forever.

use std::{collections::BTreeSet, time::Duration};

use tidegate_core::{PeerStatus, time::Micros};

use crate::{network::ClusterNetwork, service::Limiter};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A peer that sent something within this time is kept: gossip may not list it yet.
const MIN_SILENCE: Micros = Micros::from_secs(10);

/// Never returns.
pub(crate) async fn forget(limiter: &Limiter, network: &ClusterNetwork) {
    let mut every = tidegate_system::clock::ticks(POLL_INTERVAL);
    loop {
        every.tick().await;
        let now = limiter.clock().now();
        let members: BTreeSet<_> = network.members().into_iter().map(|member| member.id).collect();
        let is_silent = |peer: &PeerStatus| {
            !peer.connected && peer.staleness.is_none_or(|age| age >= MIN_SILENCE)
        };
        for peer in limiter.engine().peers(now) {
            if is_silent(&peer) && !members.contains(&peer.incarnation.id) {
                limiter.engine().forget_peer(now, &peer.incarnation.id);
            }
        }
    }
}
