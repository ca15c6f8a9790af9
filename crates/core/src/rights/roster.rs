//! The roster: which sessions may spend by rights in a region, and which of them a store that has lost its data still
//! waits for.
//!
//! Only nodes admit clients. So the nodes of a region together have all that it used and transferred, even if their
//! store has lost it. A store that begins a new epoch waits until each session that could spend has reported. It needs
//! no other region for that, and no fixed time. The store keeps the [`Roster`]. Each session keeps a [`MemberList`] of
//! the sessions that the store would have to wait for.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    vec::Vec,
};

use super::{RegionShares, Regions};
use crate::{
    ids::{ConfigEpoch, RegionNumber, SessionNumber, StoreEpoch},
    time::ClusterTime,
};

/// Most sessions whose use a member vouches for. The store waits for any others longer than necessary.
const COVERED_MAX: usize = 1_024;

/// A set of sessions.
pub type SessionSet = BTreeSet<SessionNumber>;

/// Facts about a region that outlive an epoch of its store.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct RegionFacts {
    /// The first store epoch of each region that has ever spent rights, the own one included. A region whose store is
    /// in another epoch, and that has no session left, has lost records.
    pub founded: BTreeMap<RegionNumber, StoreEpoch>,
    /// The region's parts of the quantity.
    pub shares: RegionShares,
    /// The newest configuration in `shares`; `None` while that is empty.
    pub regions: Option<Arc<Regions>>,
}

impl RegionFacts {
    /// Merges another state.
    pub(crate) fn merge(&mut self, other: &Self) {
        other.founded.iter().for_each(|(region, epoch)| self.found(*region, *epoch));
        self.shares.merge(&other.shares);
        other.regions.iter().for_each(|regions| _ = self.merge_regions(regions));
    }

    /// Returns whether anything changed.
    fn merge_regions(&mut self, other: &Regions) -> bool {
        let known = self.regions.as_ref();
        let merged = known.map_or_else(|| Some(other.clone()), |known| known.merged(other));
        merged.map(|merged| self.regions = Some(merged.into())).is_some()
    }

    /// The earliest of several epochs was the first.
    fn found(&mut self, region: RegionNumber, epoch: StoreEpoch) {
        let known = self.founded.entry(region).or_insert(epoch);
        *known = epoch.min(*known);
    }
}

/// A store's record of the sessions that spend its region's rights.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Roster {
    /// Sessions that may spend.
    pub members: SessionSet,
    /// Sessions that ask to be admitted.
    pub candidates: SessionSet,
    /// Sessions that have left, and whose use no member has read yet.
    pub unread: SessionSet,
    /// Sessions that have not reported in this epoch, and may have use that the records lack.
    pub awaited: SessionSet,
    /// Sessions whose use is in the records, reported by themselves or another member. Kept until the store is whole.
    pub settled: SessionSet,
    /// Whether all sessions that could spend before this epoch are known: one has reported them, or there were none.
    pub knows_all: bool,
    /// Windows that begin then or later are open, even while sessions are awaited; `None`: not known yet.
    pub opens: Option<ClusterTime>,
    /// What outlives the epoch.
    pub facts: RegionFacts,
}

/// A change of a store's roster. Each is one atomic step of the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RosterChange {
    /// Changes nothing.
    Read,
    /// A session requests admission, under a number that no roster has had.
    Join {
        /// Which.
        session: SessionNumber,
        /// Another number of the same session, under which it was perhaps admitted, and has spent nothing.
        unspent: Option<SessionNumber>,
    },
    /// A member has taken note of a candidate, which may spend from now on.
    Admit {
        /// The member.
        by: SessionNumber,
        /// The session to admit.
        newcomer: SessionNumber,
    },
    /// A member may spend no longer, or a candidate is not admitted.
    Remove {
        /// A member; the session itself, if it stops in order.
        by: SessionNumber,
        /// The session.
        session: SessionNumber,
    },
    /// A member has read all records since these sessions left.
    Cover {
        /// The member.
        by: SessionNumber,
        /// The sessions that had left.
        sessions: Vec<SessionNumber>,
    },
    /// A session has written all that it knows into the records of a new epoch, and has taken note of all members.
    Report {
        /// The session.
        by: SessionNumber,
        /// The sessions that the store has to wait for, and those that it need not.
        list: MemberList,
        /// Windows that begin then or later are still unused.
        opens: ClusterTime,
    },
    /// A session begins alone, since no member runs any more.
    Begin {
        /// The session.
        by: SessionNumber,
        /// Members that have stopped. If the roster has others, nothing is done.
        stopped: Vec<SessionNumber>,
        /// Set if the region has never spent anything. This is its first epoch, and the records lack nothing.
        founds: Option<(RegionNumber, StoreEpoch)>,
        /// The region's parts of the quantity, if the store knows none.
        shares: RegionShares,
        /// The configuration of these parts.
        regions: Arc<Regions>,
        /// Windows that begin then or later are still unused.
        opens: ClusterTime,
    },
    /// Opens all windows. An operator accepts that use may be missing, or all windows that may lack it are over.
    Open,
    /// Another region has reported its first store epoch.
    Found(RegionNumber, StoreEpoch),
    /// A later configuration of regions, or further regions that are gone. The first one with a number wins.
    Adopt {
        /// The configuration.
        regions: Arc<Regions>,
        /// The own region.
        own: RegionNumber,
        /// Windows that begin then or later are still unused. `None`: the region has no part of earlier ones either.
        from: Option<ClusterTime>,
    },
    /// All regions have adopted this configuration for windows that begin then or later.
    Agree(ConfigEpoch, ClusterTime),
}

impl Roster {
    /// Whether the records hold all that was ever used and transferred, in every window.
    pub fn is_whole(&self) -> bool {
        self.knows_all && self.awaited.is_empty()
    }

    /// Whether rights may be spent in a window that begins then.
    pub fn is_open(&self, window_start: ClusterTime) -> bool {
        self.is_whole() || self.opens.is_some_and(|opens| window_start >= opens)
    }

    /// Carries out a change. Returns whether it was allowed.
    pub fn apply(&mut self, change: &RosterChange) -> bool {
        match change {
            RosterChange::Read => {}
            RosterChange::Join { session, unspent } => {
                if let Some(unspent) = unspent {
                    let all = [&mut self.members, &mut self.candidates, &mut self.unread];
                    all.into_iter().for_each(|sessions| _ = sessions.remove(unspent));
                    self.settle([*unspent]);
                }
                if !self.members.contains(session) {
                    self.candidates.insert(*session);
                }
            }
            RosterChange::Admit { by, newcomer } => {
                if !self.members.contains(by) || !self.candidates.remove(newcomer) {
                    return false;
                }
                self.members.insert(*newcomer);
            }
            RosterChange::Remove { by, session } => {
                if !self.members.contains(by) {
                    return false;
                }
                // A candidate has spent nothing.
                let is_candidate = self.candidates.remove(session);
                if self.members.remove(session) {
                    // Only the store has what it spent last. Until a member has read that, a loss must wait for it.
                    self.unread.insert(*session);
                } else if !is_candidate {
                    return false;
                }
            }
            RosterChange::Cover { by, sessions } => {
                if !self.members.contains(by) {
                    return false;
                }
                self.unread.retain(|session| !sessions.contains(session));
            }
            // Once the store is whole, a session that reports late may have missed use since. It is a newcomer.
            RosterChange::Report { by, .. } if self.is_whole() => return self.members.contains(by),
            // The answer may get lost, so all sessions that spend here must be on the list before.
            RosterChange::Report { list, .. } if !self.members.iter().all(|m| list.has(*m)) => {
                return false;
            }
            RosterChange::Report { by, list, opens } => self.report(*by, list, *opens),
            RosterChange::Begin { by, stopped, founds, shares, regions, opens } => {
                // If two sessions begin at once, the second finds the first here. It then has to request admission.
                if !self.members.iter().all(|member| stopped.contains(member)) {
                    return false;
                }
                self.unread.append(&mut self.members);
                self.candidates.remove(by);
                self.members.insert(*by);
                self.knows_all |= founds.is_some();
                founds.iter().for_each(|(region, epoch)| self.facts.found(*region, *epoch));
                if self.facts.shares.all().is_empty() {
                    self.facts.shares.clone_from(shares);
                    self.facts.regions = Some(regions.clone());
                }
                self.opens.get_or_insert(*opens);
            }
            RosterChange::Open => {
                self.awaited.clear();
                self.settled.clear();
                self.knows_all = true;
            }
            RosterChange::Found(region, epoch) => self.facts.found(*region, *epoch),
            RosterChange::Adopt { regions, own, from } => {
                self.facts.shares.adopt(regions, *own, *from);
                return self.facts.merge_regions(regions);
            }
            RosterChange::Agree(epoch, from) => return self.facts.shares.agree(*epoch, *from),
        }
        true
    }

    fn report(&mut self, by: SessionNumber, list: &MemberList, opens: ClusterTime) {
        self.facts.merge(&list.facts);
        self.members.retain(|member| !list.covered.contains(member));
        self.settled.extend(&list.covered);
        self.knows_all |= list.knows_all;
        // Another member vouches for a session that had left: it spends no more under this number.
        let has_left = self.settled.contains(&by) && !self.members.contains(&by);
        if !has_left {
            self.members.insert(by);
        }
        // Each report names further sessions that may have spent. The store waits for all of them.
        self.awaited.extend(list.known.iter().chain(&list.noted));
        self.opens.get_or_insert(opens);
        self.settle([by]);
    }

    /// The records have all that these sessions have used.
    fn settle(&mut self, sessions: impl IntoIterator<Item = SessionNumber>) {
        self.settled.extend(sessions);
        self.awaited.retain(|session| !self.settled.contains(session));
        if self.is_whole() {
            self.settled.clear();
        }
    }
}

/// A session's list of those that a store has to wait for after it has lost its data.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct MemberList {
    /// Sessions that may have used what this session does not know, itself among them.
    known: SessionSet,
    /// Newcomers that the store may admit at any time.
    noted: SessionSet,
    /// Sessions that have left, and whose use this session has read.
    covered: SessionSet,
    /// Whether no other session could spend. False if this session began alone after its region had lost everything.
    knows_all: bool,
    /// The region's facts, as read last.
    facts: RegionFacts,
}

impl MemberList {
    /// Whether this session has never been a member. Then it has nothing to report of earlier epochs.
    pub fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    /// The region's facts, as read last.
    pub const fn facts(&self) -> &RegionFacts {
        &self.facts
    }

    fn has(&self, session: SessionNumber) -> bool {
        [&self.known, &self.noted, &self.covered].iter().any(|all| all.contains(&session))
    }

    /// Notes a newcomer. Call this before the store is asked to admit it, or before reporting to a store where the
    /// newcomer already spends.
    pub fn note(&mut self, newcomer: SessionNumber) {
        self.noted.insert(newcomer);
    }

    /// Takes the roster of a store that this session is a member of.
    pub fn follow(&mut self, roster: &Roster) {
        let all = [&roster.members, &roster.unread, &roster.awaited];
        self.known = all.into_iter().flatten().copied().collect();
        // A session that is no candidate any more is not admitted.
        self.noted.retain(|session| roster.candidates.contains(session));
        self.covered.retain(|session| !roster.members.contains(session));
        self.knows_all = roster.knows_all;
        self.facts.merge(&roster.facts);
    }

    /// Notes that all records were read since these sessions left.
    pub fn cover(&mut self, sessions: impl IntoIterator<Item = SessionNumber>) {
        for session in sessions {
            self.known.remove(&session);
            if self.covered.len() == COVERED_MAX {
                self.covered.pop_first();
            }
            self.covered.insert(session);
        }
    }
}
