//! Peer state: replication behind its lock, and the views that checks read without taking that lock.

use alloc::{boxed::Box, sync::Arc, vec::Vec};
use core::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use rand::Rng;

use super::{gossip_pacing::GossipPacing, node::NodeState, settings::EngineSettings};
use crate::{
    forecast::RegionLink,
    ids::RegionNumber,
    lock::{Lock, LockFamily},
    node_tables::Flush,
    policy::Limit,
    replication::{RegionFreshness, Replication},
    time::{ClusterTime, Micros, MonoTime},
};

/// A change reaches the furthest region's store within this time plus two gossip intervals.
const PROPAGATION_DELAY: Micros = Micros::from_millis(400);

/// The replication state that the request path needs, such as the freshness of other regions' counts.
pub(crate) struct ReplicationView {
    pub(crate) regions: Vec<RegionFreshness>,
    /// The number of configured regions from which no node has ever connected.
    pub(crate) unmet: usize,
    /// False while peers are expected and none has ever connected.
    complete: bool,
    /// Nodes of this region that are connected, this one included.
    pub(crate) live_nodes: u64,
}

impl ReplicationView {
    /// Whether the other regions are known, by configuration or from peers, or none are expected.
    pub(crate) fn knows_all_regions(&self) -> bool {
        self.complete || self.unmet > 0
    }
}

/// The state of the other regions, for transfers.
pub(crate) struct PeerSnapshot {
    pub(crate) now: MonoTime,
    pub(crate) cluster: ClusterTime,
    pub(crate) links: Arc<[RegionLink]>,
}

/// The time as of which every other region's counts are known. Checks read it without locking.
pub(crate) struct StalestRegion(AtomicU64);

impl StalestRegion {
    /// Some region has not sent any counts yet.
    const UNKNOWN: u64 = u64::MAX;

    /// There are no other regions.
    const NONE: u64 = u64::MAX - 1;

    /// Whether other regions exist or are expected.
    fn has_regions(&self) -> bool {
        self.0.load(Ordering::Relaxed) != Self::NONE
    }

    fn update(&self, view: &ReplicationView) {
        let none = MonoTime(Self::NONE);
        let start = (view.complete && view.unmet == 0).then_some(none);
        let stalest = start.and_then(|start| {
            view.regions.iter().try_fold(start, |oldest, one| Some(oldest.min(one.as_of?)))
        });
        self.0.store(stalest.map_or(Self::UNKNOWN, |as_of| as_of.0), Ordering::Relaxed);
    }

    /// The age of the stalest region's counts: zero without other regions, `None` while one has never sent any.
    pub(crate) fn age(&self, now: MonoTime) -> Option<Micros> {
        let as_of = self.0.load(Ordering::Relaxed);
        (as_of != Self::UNKNOWN).then(|| now.since(MonoTime(as_of)))
    }
}

/// The other nodes in all regions.
pub(crate) struct Peers<L: LockFamily> {
    node: Arc<NodeState<L>>,
    pub(crate) replication: L::LockOf<Replication>,
    /// Replication state for the request path, so that it never waits for a merge.
    pub(crate) view: L::LockOf<ReplicationView>,
    /// The links to the other regions. Checks read them while they hold a shard.
    pub(crate) links: L::LockOf<Arc<[RegionLink]>>,
    pub(crate) stalest: StalestRegion,
    pub(crate) pacing: GossipPacing,
    /// Whether a peer was ever connected.
    pub(crate) has_any: AtomicBool,
    /// Whether a peer contradicts the configuration of regions, or this region is not in it.
    pub(crate) is_misconfigured: AtomicBool,
}

impl<L: LockFamily> Peers<L> {
    pub(crate) fn new(node: Arc<NodeState<L>>, random: Box<dyn Rng + Send>) -> Self {
        let EngineSettings { incarnation, gossip_interval, max_outbox, .. } = node.settings.clone();
        let regions = node.regions.get();
        let view = ReplicationView {
            regions: Vec::new(),
            unmet: regions.iter().count().saturating_sub(1),
            live_nodes: 1,
            complete: !node.settings.expects_peers,
        };
        let stalest = StalestRegion(AtomicU64::default());
        stalest.update(&view);
        let replication =
            Replication::new(incarnation, gossip_interval, max_outbox, regions, random);
        Self {
            replication: Lock::new(replication),
            view: Lock::new(view),
            links: Lock::new(Arc::default()),
            stalest,
            pacing: GossipPacing::default(),
            has_any: AtomicBool::new(false),
            is_misconfigured: AtomicBool::new(false),
            node,
        }
    }

    /// Whether a peer was ever connected.
    pub(crate) fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Relaxed)
    }

    /// Nodes of this region that are connected, this one included.
    pub(crate) fn live_nodes(&self) -> u64 {
        self.view.with(|view| view.live_nodes)
    }

    /// The state of the other regions now.
    pub(crate) fn snapshot(&self, now: MonoTime) -> PeerSnapshot {
        let cluster = self.node.cluster_time(now);
        PeerSnapshot { now, cluster, links: self.links.with(|links| Arc::clone(links)) }
    }

    /// How long a limit's demand-based shares apply after their first denial, or zero if it has none.
    pub(crate) fn demand_cap_duration(&self, limit: &Limit) -> Micros {
        let has_shares = limit.is_eventual() && self.has_any() && self.stalest.has_regions();
        if has_shares {
            PROPAGATION_DELAY + self.node.settings.gossip_interval.times(2)
        } else {
            Micros::ZERO
        }
    }

    /// Records a change to be sent at the normal pace.
    pub(crate) fn track_change(&self, now: MonoTime) {
        self.pacing.track_change(now, self.node.settings.gossip_interval);
    }

    /// Makes the next frames to these regions due soon, and wakes the task that sends them.
    pub(crate) fn send_soon_to(&self, now: MonoTime, regions: &[RegionNumber]) {
        if !regions.is_empty() {
            self.replication.with(|replication| replication.send_soon_to(now, regions));
            self.pacing.want_frames();
        }
    }

    pub(crate) fn refresh_view(&self, now: MonoTime, replication: &Replication) {
        self.is_misconfigured.store(replication.is_misconfigured(), Ordering::Relaxed);
        self.node.regions.set(replication.configuration());
        self.view.with(|view| {
            view.regions = replication.views(now);
            view.unmet = replication.unmet_regions();
            view.complete |= replication.has_peers();
            view.live_nodes = replication.live_nodes() as u64;
            self.stalest.update(view);
        });
        let links = replication.links(now);
        self.links.with(|known| *known = links);
    }

    pub(crate) fn follow_clocks(&self, now: MonoTime, replication: &mut Replication) {
        let Some(news) = replication.poll_clocks(now) else { return };
        self.node.clock.with(|clock| {
            clock.handle_others(now, news.others);
            clock.handle_furthest(news.furthest);
            if let Some(time) = news.sibling {
                clock.handle_sibling(now, time);
            }
        });
    }

    /// Moves unsent changes from the cache to the outboxes.
    pub(crate) fn queue_changes(&self, now: MonoTime, replication: &mut Replication) {
        if !self.pacing.take_changed() {
            return;
        }

        let rule = replication.node_quiet_rule(now);
        let mut flush = Flush::default();
        for shard in &self.node.shards {
            shard.with(|shard| shard.cache.take_unsent(rule, &mut flush));
        }
        replication.queue(now, flush);
    }
}
