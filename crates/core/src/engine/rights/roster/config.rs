//! Changes of the regions: this node's status, operators' proposals, and what its store has to adopt next.
//!
//! ```text
//! proposal ─► store of the coordinator ─► its nodes ─► all other nodes ─► their stores ─► agreed
//! ```

use alloc::{sync::Arc, vec::Vec};
use core::cmp::Ordering;

use super::{BucketMembership, Membership, Rosters, context::RosterContext};
use crate::{
    guard::{Guard, GuardFamily},
    ids::{ConfigEpoch, NodeId, RegionName, RegionNumber},
    replication::Replication,
    rights::{
        RegionFacts, RegionShares, RegionWeights, Regions, RosterChange, StoreConfig, WindowSplit,
    },
    time::{ClusterTime, Micros, MonoTime},
};

/// How long a proposal waits for the store. It must not take effect long after its operator has given up.
const PROPOSAL_LASTS: Micros = Micros::from_secs(3);

/// The status of a node's configuration of regions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigStatus {
    /// The newest configuration that the node knows.
    pub regions: Arc<Regions>,
    /// Whether that has come from a store, and not from the node's settings.
    pub is_stored: bool,
    /// What the own region has adopted; `None` as long as the store was not read.
    pub own: Option<StoreConfig>,
    /// Whether all regions split windows by it, or will soon.
    pub agreed: bool,
    /// Regions that have not adopted it, as far as is known, while it is not agreed.
    pub missing: Vec<RegionNumber>,
    /// Connected nodes with other regions or weights under the same number. While there are any, spending rights is
    /// suspended.
    pub otherwise: Vec<NodeId>,
}

/// A next configuration that no store has accepted yet.
#[derive(Debug, Clone)]
pub(super) struct Proposal {
    pub(super) regions: Arc<Regions>,
    pub(super) until: MonoTime,
}

impl<G: GuardFamily> Membership<G> {
    /// The newest configuration of regions that this node knows.
    pub fn regions(&self) -> Arc<Regions> {
        self.node.regions.get()
    }

    /// Proposes the regions and weights that follow the configuration `after`. `names` has those of new regions.
    ///
    /// Returns false unless this node is in the [coordinator](Regions::coordinator), and `after` is its newest
    /// configuration, and agreed. The store may still prefer another proposal: [`regions`](Self::regions) shows the result.
    pub fn propose_regions(
        &self,
        now: MonoTime,
        after: ConfigEpoch,
        split: RegionWeights,
        names: Vec<RegionName>,
    ) -> bool {
        let ConfigStatus { regions, is_stored, own, .. } = self.config_status();
        let is_ours = regions.coordinator() == Some(self.node.own_region);
        let agreed = own.filter(|own| own.epoch == after).and_then(|own| own.agreed);
        let Some(agreed) = agreed.filter(|_| is_stored && is_ours && regions.epoch() == after)
        else {
            return false;
        };
        let regions = Arc::new(regions.next(split, agreed).with_names(names));
        let proposal = Proposal { regions, until: now + PROPOSAL_LASTS };
        self.rosters.with(|rosters| rosters.proposal = Some(proposal));
        true
    }

    /// Marks regions as gone for good, on all nodes. It does nothing before a store has a configuration.
    ///
    /// If such a region still admits requests, limits can be exceeded.
    pub fn declare_gone(&self, now: MonoTime, gone: &[RegionNumber]) {
        self.change_regions(now, |replication| {
            let regions = Regions::clone(replication.configuration()).without(gone.iter().copied());
            replication.is_configuration_stored() && replication.merge_regions(&regions)
        });
    }

    /// Runs a change of the configuration, which returns whether anything changed, and publishes the result.
    pub(super) fn change_regions(
        &self,
        now: MonoTime,
        change: impl FnOnce(&mut Replication) -> bool,
    ) {
        self.peers.replication.with(|replication| {
            if change(replication) {
                self.peers.refresh_view(now, replication);
                self.peers.pacing.want_frames();
            }
        });
    }

    /// The expected split of a window that begins at `start`.
    pub(crate) fn window_split(&self, start: ClusterTime) -> WindowSplit {
        let adopted = self.shares.with(|shares| shares.newest());
        self.regions().window_split(start, Some(adopted))
    }

    /// The status of this node's configuration of regions.
    pub fn config_status(&self) -> ConfigStatus {
        self.peers.replication.with(|replication| {
            let (regions, configs) = (replication.configuration(), replication.region_configs());
            let epoch = regions.epoch();
            let has = |region: &RegionNumber| {
                configs.of(*region).is_some_and(|adopted| adopted.epoch >= epoch)
            };
            let agreed = epoch == ConfigEpoch(0) || configs.agreed(regions, epoch).is_some();
            ConfigStatus {
                regions: Arc::clone(regions),
                is_stored: replication.is_configuration_stored(),
                own: configs.of(self.node.own_region),
                agreed,
                missing: regions.iter().filter(|region| !agreed && !has(region)).collect(),
                otherwise: replication.misconfigured_peers().map(|s| s.id.clone()).collect(),
            }
        })
    }

    /// The region's parts of the quantity, as its store has them.
    pub(crate) fn shares(&self) -> Arc<RegionShares> {
        self.shares.with(|shares| Arc::clone(shares))
    }

    /// The change by which a store adopts a configuration, if that has news for it.
    pub(super) fn adoption(
        &self,
        facts: &RegionFacts,
        regions: &Regions,
        context: &RosterContext,
    ) -> Option<RosterChange> {
        let regions = facts.regions.as_ref()?.merged(regions)?.into();
        let from = (!context.has_begun_anew).then(|| context.unused.unwrap_or_default());
        Some(RosterChange::Adopt { regions, own: self.node.own_region, from })
    }

    /// The next change that brings the node's configuration of regions to the store.
    pub(super) fn next_config(
        &self,
        facts: &RegionFacts,
        context: &RosterContext,
    ) -> Option<RosterChange> {
        self.adoption(facts, &context.regions, context).or_else(|| {
            let newest = facts.shares.newest();
            if newest.epoch != context.regions.epoch() || newest.agreed.is_some() {
                return None;
            }
            let agreed = context.peers.configs.agreed(&context.regions, newest.epoch)?;
            Some(RosterChange::Agree(newest.epoch, agreed))
        })
    }
}

impl BucketMembership {
    /// The region's parts by this bucket. This session's copy fills in what the store has lost.
    pub(super) fn shares(&self) -> RegionShares {
        let mut shares = self.list.facts().shares.clone();
        self.roster().iter().for_each(|roster| shares.merge(&roster.facts.shares));
        shares
    }

    /// Whether the bucket has still to adopt a configuration, or to note it as agreed.
    pub(super) fn is_behind(&self, epoch: ConfigEpoch) -> bool {
        let newest = self.roster().map(|roster| roster.facts.shares.newest());
        newest.is_some_and(|newest| newest.epoch < epoch || newest.agreed.is_none())
    }
}

impl Rosters {
    /// What the whole store has adopted: it is only as far as its slowest bucket.
    ///
    /// Checks take their parts from the first bucket. The others only refuse nodes with outdated parts, so no region may
    /// use a larger part before all of them do that.
    pub(super) fn adopted(&self) -> Option<StoreConfig> {
        self.buckets.iter().map(|bucket| bucket.shares().newest()).reduce(|a, b| {
            match a.epoch.cmp(&b.epoch) {
                Ordering::Less => a,
                Ordering::Greater => b,
                Ordering::Equal => {
                    StoreConfig { from: a.from.max(b.from), agreed: b.agreed.and(a.agreed), ..a }
                }
            }
        })
    }
}
