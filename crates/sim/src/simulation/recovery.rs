//! Executes calls on a store's shard state, and notifies the checkers when a call completes a recovery.

use tidegate_core::store::{Records, ShardCall, ShardReply};

use super::Simulation;
use crate::{checker::Observation, queue::SimTime, store::ServerChoice};

impl Simulation<'_> {
    pub(super) fn call_shard(&mut self, now: SimTime, node: usize, call: &ShardCall) -> ShardReply {
        let region = self.nodes[node].region;
        let time = self.store_time(region, now);

        let was_recovering = self.is_recovering(now, region);
        let server = self.server_of(now, node);
        let reply = self.stores[region].table(server).call_shard(call, time);

        if was_recovering && !self.is_recovering(now, region) {
            let incarnations = &self.connected_incarnations(node);
            let peers = &self.required_peers(region);
            self.checkers
                .observe(now, &Observation::RecoveryFinished { region, incarnations, peers });
        }
        reply
    }

    fn is_recovering(&mut self, now: SimTime, region: usize) -> bool {
        let time = self.store_time(region, now);
        self.stores[region].table(ServerChoice::Current).shard_state().is_recovering(time)
    }

    /// Returns the incarnations of a node and its connected siblings.
    fn connected_incarnations(&mut self, node: usize) -> Vec<usize> {
        let region = self.nodes[node].region;
        let mut incarnations = Vec::new();
        for (other, sibling) in self.nodes.iter().enumerate().filter(|(_, n)| n.region == region) {
            if other == node || self.network.link(self.network.between(node, other)).up {
                incarnations
                    .extend(sibling.incarnation.as_ref().map(|incarnation| incarnation.number));
            }
        }
        incarnations
    }

    /// The regions that a recovery must wait for: those that share limits, even if their store is down.
    fn required_peers(&self, region: usize) -> Vec<usize> {
        let others = (0..self.stores.len()).filter(|peer| *peer != region);
        others.filter(|peer| self.checkers.history.metadata.is_permanent(*peer)).collect()
    }
}
