//! Spreads the configuration of regions: a node sends its own to each peer that reports another one.

use alloc::sync::Arc;

use super::{Replication, peer::ReplicationPeer};
use crate::{
    ids::{RegionNumber, Session},
    rights::{ConfigSummary, Regions},
    time::ClusterTime,
    wire::{SPLIT_AHEAD_MAX, Section},
};

impl Replication {
    /// The newest configuration that this node knows.
    pub(crate) const fn configuration(&self) -> &Arc<Regions> {
        &self.regions
    }

    /// Whether that has come from a store, and not from this node's settings.
    pub(crate) const fn is_configuration_stored(&self) -> bool {
        self.are_regions_stored
    }

    pub(super) fn config_summary(&self) -> ConfigSummary {
        self.regions.summary(self.are_regions_stored)
    }

    /// The section with this node's configuration, if a peer may lack it.
    pub(super) fn regions_for(&self, peer: &ReplicationPeer) -> Option<Section> {
        let has_it = peer.reading.is_some_and(|of| of.configured == self.config_summary());
        (self.are_regions_stored && !has_it).then(|| Section::Regions((*self.regions).clone()))
    }

    /// Takes the configuration that a node of the region `from` has sent.
    pub(super) fn receive_regions(
        &mut self,
        from: RegionNumber,
        theirs: &Regions,
        now: ClusterTime,
    ) {
        // A region that was started alone by mistake has a configuration too. It must not replace the cluster's.
        let concerns_us = self.regions.has(from) || theirs.has(self.own_number);
        let is_possible = theirs.is_possible(self.regions.epoch(), now + SPLIT_AHEAD_MAX);
        if concerns_us && is_possible && self.regions.share_limits() {
            self.merge_regions(theirs);
        }
    }

    /// Takes the configuration of the own store. Returns whether anything changed.
    pub(crate) fn follow_store(&mut self, stored: &Regions) -> bool {
        // The store's parts are by its own weights, whatever another region has under that number.
        if stored.epoch() == self.regions.epoch() && !stored.has_splits_of(&self.regions) {
            self.are_regions_stored = false;
        }
        self.merge_regions(stored)
    }

    /// Merges a stored configuration. Any of these replaces the one in the settings. Returns whether anything changed.
    pub(crate) fn merge_regions(&mut self, other: &Regions) -> bool {
        let merged =
            if self.are_regions_stored { self.regions.merged(other) } else { Some(other.clone()) };
        let Some(merged) = merged else { return false };
        (self.regions, self.are_regions_stored) = (Arc::new(merged), true);
        self.is_report_due = true;
        true
    }

    /// Connected nodes of the configured regions that have other regions or weights under the same number.
    pub(crate) fn misconfigured_peers(&self) -> impl Iterator<Item = &Session> {
        let ours = self.config_summary();
        let differs = move |peer: &&ReplicationPeer| {
            let contradicts = peer.reading.is_some_and(|of| ours.contradicts(&of.configured));
            contradicts
                && peer.connected
                && self.regions.share_limits()
                && self.regions.takes_part(peer.region)
        };
        self.peers.values().filter(differs).map(|peer| &peer.session)
    }

    /// Whether the configuration forbids spending: a peer contradicts it, or this region is not in it.
    pub(crate) fn is_misconfigured(&self) -> bool {
        !self.regions.takes_part(self.own_number) || self.misconfigured_peers().next().is_some()
    }
}
