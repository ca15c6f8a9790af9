//! What this session knows of the other nodes when it looks at a roster.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    vec::Vec,
};
use core::mem;

use super::{
    BucketMembership, KEPT, MEETING, Membership, READ_EACH_EVERY, READ_EVERY, Rosters, WAIT,
    WAIT_LONG, limits_under_rights,
};
use crate::{
    guard::{Guard, GuardFamily},
    ids::{ConfigEpoch, RegionNumber, SessionNumber, StoreEpoch},
    policy::PolicySet,
    replication::Replication,
    rights::{RegionConfigs, Regions},
    store::CallerBucket,
    time::{ClusterTime, Micros, MonoTime, Window},
};

/// How long a session waits for the region's founder to reach another bucket.
const FOUNDS_WITHIN: Micros = Micros::from_secs(15);

/// What is known of the other nodes when a roster is looked at.
pub(super) struct RosterContext {
    pub(super) now: MonoTime,
    pub(super) cluster: ClusterTime,
    /// This session's number in rosters.
    pub(super) me: SessionNumber,
    /// Members that have stopped, or have not been connected for long.
    pub(super) stopped: BTreeSet<SessionNumber>,
    /// Whether this node stops in order.
    pub(super) stops: bool,
    /// How long to wait for other sessions' changes.
    pub(super) wait: Micros,
    /// Windows that begin then or later are still unused; `None`: not known yet.
    pub(super) unused: Option<ClusterTime>,
    /// The newest configuration of regions that this node knows.
    pub(super) regions: Arc<Regions>,
    /// The next one, if an operator has proposed it to this node.
    pub(super) proposal: Option<Arc<Regions>>,
    pub(super) founding: Founding,
    /// Whether the region has lost everything, and has begun anew by outdated settings: its parts were not its own.
    pub(super) has_begun_anew: bool,
    pub(super) peers: PeerReports,
    terms: Terms,
}

/// The terms of all limits under rights, and how long their use counts after them.
pub(super) struct Terms(Vec<(Window, Micros)>);

impl Terms {
    pub(super) fn of(policies: &PolicySet) -> Self {
        Self(
            limits_under_rights(policies).map(|limit| (limit.term(), limit.carry_time())).collect(),
        )
    }

    /// When the last window that runs at `opens` stops counting. `None`: no limit is under rights.
    pub(super) fn last_end(&self, opens: ClusterTime) -> Option<ClusterTime> {
        self.0.iter().map(|(term, carry)| term.end(term.id_at(opens)) + *carry).max()
    }
}

/// Reports of connected nodes about the regions' stores.
pub(super) struct PeerReports {
    /// Whether no node is connected, of any region.
    is_empty: bool,
    /// Connected nodes of the own region.
    pub(super) siblings: BTreeSet<SessionNumber>,
    /// The newest epoch of the own store that any of them reports.
    pub(super) own_epoch: StoreEpoch,
    /// The first epoch of the own store that another region knows.
    own_founding: Option<StoreEpoch>,
    /// The first store epoch of each other region that has spent rights.
    founded: BTreeMap<RegionNumber, StoreEpoch>,
    /// The configuration that each region's store has adopted.
    pub(super) configs: RegionConfigs,
    /// The newest configuration that the own store has adopted, as siblings report, and whether it is agreed.
    adopted: Option<(ConfigEpoch, bool)>,
}

/// Whether the own region has ever spent by rights, as far as connected nodes know.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Founding {
    /// Not all regions have answered.
    Unknown,
    /// It has not: this is its first epoch.
    New(StoreEpoch),
    /// It is in its first epoch, and another session may still be founding the buckets one by one.
    Underway,
    /// It has spent in an earlier epoch, and only other regions report that.
    Forgotten,
    /// It has spent in an earlier epoch, and a sibling reports that.
    Remembered,
}

impl RosterContext {
    /// Whether all windows are over that began before `opens`.
    pub(super) fn is_over(&self, opens: ClusterTime) -> bool {
        self.terms.last_end(opens).is_none_or(|ends| ends + KEPT <= self.cluster)
    }

    /// Whether a session is connected, or is this one.
    pub(super) fn has(&self, session: SessionNumber) -> bool {
        session == self.me || self.peers.siblings.contains(&session)
    }
}

impl<G: GuardFamily> Membership<G> {
    pub(super) fn roster_context(&self, policies: &PolicySet, now: MonoTime) -> RosterContext {
        let cluster = self.node.cluster_time(now);
        let first = self.node.epoch_of(CallerBucket::ALL);
        let (peers, founding, regions) = self.peers.replication.with(|replication| {
            let founding =
                first.map_or(Founding::Unknown, |first| self.founding(replication, first));
            (
                self.peer_reports(replication, cluster),
                founding,
                Arc::clone(replication.configuration()),
            )
        });
        let is_trusted =
            self.node.regions.is_one() || self.node.clock.with(|clock| clock.is_trusted(now));
        self.rosters.with(|rosters| {
            rosters.waits_for_regions = founding == Founding::Unknown;
            rosters.note_siblings(now, &peers, self.node.settings.reclaim_after);
            let founding = rosters.founding(now, self.node.own_region, founding);
            let may_answer = now.since(rosters.met_at) < MEETING && rosters.buckets.len() == 1;
            rosters.proposal.take_if(|it| it.until <= now || it.regions.epoch() <= regions.epoch());
            let founded = rosters.buckets[0]
                .roster()
                .and_then(|it| it.facts.founded.get(&self.node.own_region));
            RosterContext {
                has_begun_anew: peers
                    .own_founding
                    .zip(founded)
                    .is_some_and(|(first, own)| first < *own),
                now,
                cluster,
                me: rosters.number,
                stopped: rosters.stopped.clone(),
                stops: rosters.stops,
                wait: if may_answer { WAIT } else { WAIT_LONG },
                // By a clock that may be wrong, a window that was used could seem to lie ahead.
                unused: self.unused_from(now, CallerBucket::ALL).filter(|_| is_trusted),
                regions,
                proposal: rosters.proposal.as_ref().map(|it| Arc::clone(&it.regions)),
                founding,
                peers,
                terms: Terms::of(policies),
            }
        })
    }

    fn peer_reports(&self, replication: &Replication, cluster: ClusterTime) -> PeerReports {
        let own = self.node.own_region;
        let (mut founded, mut adopted) = (BTreeMap::new(), None);
        for (session, reading) in replication.readings() {
            let region = RegionNumber::of(&session.id.region);
            if region == own {
                let newest = reading.adopted(cluster).map(|a| (a.epoch, a.agreed.is_some()));
                adopted = adopted.max(newest);
            } else if reading.founded > 0 && replication.configuration().has(region) {
                founded.insert(region, StoreEpoch(reading.founded));
            }
        }
        PeerReports {
            is_empty: replication.readings().next().is_none(),
            siblings: replication.siblings().collect(),
            own_epoch: replication.own_epoch(),
            own_founding: replication
                .readings()
                .map(|(_, reading)| reading.yours)
                .filter(|epoch| *epoch > 0)
                .min()
                .map(StoreEpoch),
            founded,
            configs: replication.region_configs().clone(),
            adopted,
        }
    }

    /// Whether the region is new. `first` is the epoch that its store is in; another one is known to each region in which
    /// it has spent before.
    fn founding(&self, replication: &Replication, first: StoreEpoch) -> Founding {
        let own = self.node.own_region;
        let known = replication.readings().map(|(session, reading)| {
            let region = RegionNumber::of(&session.id.region);
            (region, StoreEpoch(if region == own { reading.founded } else { reading.yours }))
        });
        let known: BTreeSet<_> = known.filter(|(_, epoch)| epoch.0 > 0).collect();
        match known.iter().filter(|(_, epoch)| *epoch != first).map(|(of, _)| *of == own).max() {
            Some(true) => return Founding::Remembered,
            Some(false) => return Founding::Forgotten,
            None => {}
        }
        // A store keeps the configuration that it begins with, so it must be that of all regions.
        if replication.is_misconfigured() {
            return Founding::Unknown;
        }
        let mut others = replication.configuration().iter().filter(|region| *region != own);
        let all_know = others.all(|region| known.contains(&(region, first)));
        if all_know { Founding::New(first) } else { Founding::Unknown }
    }

    /// The start of the first windows that are still unused in all regions. This is the furthest time that any region
    /// uses, plus a margin for fencing, late commands and siblings' clocks. `None` while the own clock may be set back,
    /// or while a new node does not know the other regions' windows.
    fn unused_from(&self, now: MonoTime, bucket: CallerBucket) -> Option<ClusterTime> {
        // A session that has seen an earlier epoch of its store knows which windows its region has used.
        let alone = self.node.regions.is_one() || self.node.has_new_epoch(bucket);
        let furthest = self.node.clock.with(|clock| clock.furthest(now, alone))?;
        let late = self.node.settings.call_max.map_or(Micros::ZERO, |max| Micros(2 * max.0));
        Some(furthest + self.node.settings.fence.max(late))
    }
}

impl Rosters {
    /// Notes which members are connected, and has rosters read again if that has changed.
    fn note_siblings(&mut self, now: MonoTime, peers: &PeerReports, reclaim_after: Micros) {
        let me = self.number;
        let members = self.buckets.iter().filter_map(BucketMembership::roster);
        let members = members.flat_map(|roster| {
            [&roster.members, &roster.candidates, &roster.awaited].into_iter().flatten()
        });
        let members: BTreeSet<_> = members.copied().collect();
        let is_present =
            |session: &SessionNumber| *session == me || peers.siblings.contains(session);
        self.absent.retain(|member, _| members.contains(member) && !is_present(member));
        self.stopped.clear();
        let wait_max = self.wait_max(peers, reclaim_after);
        for member in members.into_iter().filter(|member| !is_present(member)) {
            let since = *self.absent.entry(member).or_insert(now);
            let mut others = peers.siblings.iter().chain([&me]);
            let is_replaced = others.any(|other| other.is_of_same_node(member));
            if is_replaced || now.since(since) >= wait_max {
                self.stopped.insert(member);
            }
        }
        for membership in &mut self.buckets {
            // The store may lose this before the roster is read again.
            membership.note_founded(&peers.founded);
        }
        let is_news = self.siblings != peers.siblings;
        if is_news {
            self.siblings.clone_from(&peers.siblings);
            self.met_at = now;
        }
        if is_news || peers.adopted > self.adopted {
            self.adopted = self.adopted.max(peers.adopted);
            self.buckets.iter_mut().for_each(|membership| membership.is_stale = true);
        }
    }

    /// How long a member must be absent to count as stopped.
    ///
    /// A session that reaches no node is likely at fault itself. If it took over, it and a healthy member would remove
    /// each other in turns. A running member removes it again and again, so each removal is a sign of life.
    fn wait_max(&mut self, peers: &PeerReports, reclaim_after: Micros) -> Micros {
        if mem::take(&mut self.has_renumbered) && peers.is_empty {
            self.was_removed_alone = true;
            self.absent.clear();
        }
        let mut rosters = self.buckets.iter().filter_map(BucketMembership::roster);
        let is_member = rosters.any(|roster| roster.members.contains(&self.number));
        self.was_removed_alone &= peers.is_empty && !is_member;
        if !self.was_removed_alone {
            return reclaim_after;
        }
        let read_every = if self.buckets.len() == 1 { READ_EVERY } else { READ_EACH_EVERY };
        // Twice the longest time between two removals.
        (reclaim_after + read_every).times(2)
    }

    /// Whether another session of the region is connected, or is on a roster and has not stopped.
    fn may_have_sibling(&self) -> bool {
        !self.siblings.is_empty() || self.absent.len() > self.stopped.len()
    }

    /// Whether this session may begin in buckets that no session has used, in a region that peers report as new. Once it
    /// has begun in one it may in all others, but not in one that loses its memory after that.
    fn founding(&mut self, now: MonoTime, own: RegionNumber, by_peers: Founding) -> Founding {
        let is_new = matches!(by_peers, Founding::New(_));
        let is_founded = |membership: &BucketMembership| {
            membership.roster().is_some_and(|roster| roster.facts.founded.contains_key(&own))
        };
        let has_read_all = self.buckets.iter().all(|membership| membership.roster().is_some());
        let founded = self.buckets.iter().filter(|membership| is_founded(membership)).count();
        let is_any_founded = founded > 0;
        if !is_new || founded > self.founded_buckets.0 {
            self.founded_buckets = (founded, now);
        }
        let epochs = self.buckets.iter().filter_map(|membership| membership.roster.as_ref());
        let epochs = epochs.fold(0_u64, |sum, (epoch, _)| sum.wrapping_add(epoch.0));
        if is_new && has_read_all && !is_any_founded {
            self.founds_in = Some(epochs);
        }
        // A bucket in another epoch may have lost what a sibling has spent meanwhile.
        let is_unfinished = self.buckets.iter().any(|membership| membership.member_in.is_none());
        self.founds_in = self.founds_in.filter(|then| *then == epochs && is_unfinished);
        if !is_new || self.founds_in.is_some() {
            by_peers
        } else if is_any_founded
            && now.since(self.founded_buckets.1) < FOUNDS_WITHIN
            && self.may_have_sibling()
        {
            Founding::Underway
        } else if has_read_all || is_any_founded {
            Founding::Forgotten
        } else {
            // A slow server must not make the buckets of the others look as if they had lost their counts.
            Founding::Unknown
        }
    }
}
