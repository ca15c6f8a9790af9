//! What this session does next about the roster of one bucket of its store.

use super::{BucketMembership, RecordsScan, context::Founding, context::RosterContext};
use crate::{
    engine::Engine,
    guard::GuardFamily,
    ids::{ConfigEpoch, RegionNumber, StoreEpoch},
    rights::{RegionShares, Roster, RosterChange},
    store::{CallerBucket, RosterCall},
    time::MonoTime,
};

/// Members that read all records when another one has left.
const READERS: usize = 2;

/// What a session does next about a roster.
pub(super) enum RosterStep {
    Nothing,
    Call(RosterCall),
    /// It is off the roster although it runs: it requests admission under another number.
    Renumber,
    /// It needs to determine which windows are in use, but its clock is not settled yet.
    SettleClock,
}

/// A bucket of the store, as this session knows it.
pub(super) struct RosterBucket {
    pub(super) bucket: CallerBucket,
    pub(super) epoch: StoreEpoch,
    /// Whether this session has written all its records back into the bucket in this epoch.
    pub(super) is_restored: bool,
}

impl RosterBucket {
    fn change(&self, change: RosterChange) -> RosterStep {
        RosterStep::Call(RosterCall::Change(self.epoch, change))
    }
}

impl BucketMembership {
    /// Looks at the roster again after a while.
    fn wait(&mut self, around: &RosterContext) -> RosterStep {
        self.is_stale = true;
        self.not_before = around.now + around.wait;
        RosterStep::Nothing
    }
}

impl<G: GuardFamily> Engine<G> {
    /// What this session does next about a bucket's roster.
    pub(super) fn next_call(
        &self,
        standing: &mut BucketMembership,
        bucket: &RosterBucket,
        around: &RosterContext,
    ) -> RosterStep {
        let known = standing.roster.take_if(|(of, _)| *of == bucket.epoch && !standing.is_stale);
        let Some((epoch, roster)) = known else {
            if standing.roster.as_ref().is_none_or(|(of, _)| *of != bucket.epoch) {
                standing.reading = None;
            }
            return bucket.change(RosterChange::Read);
        };
        let next = self.next_by(&roster, standing, bucket, around);
        standing.roster = Some((epoch, roster));
        next
    }

    fn next_by(
        &self,
        roster: &Roster,
        standing: &mut BucketMembership,
        bucket: &RosterBucket,
        around: &RosterContext,
    ) -> RosterStep {
        let me = around.me;
        let is_news = |(region, epoch): &(&RegionNumber, &StoreEpoch)| {
            roster.facts.founded.get(region).is_none_or(|known| *epoch < known)
        };
        if let Some((region, epoch)) = around.peers.founded.iter().find(is_news) {
            return bucket.change(RosterChange::Found(*region, *epoch));
        }
        if roster.members.contains(&me) && !roster.awaited.contains(&me) {
            return self.next_of_member(roster, standing, bucket, around);
        }
        if around.stops {
            return RosterStep::Nothing;
        }
        if standing.list.is_empty() {
            return self.next_of_newcomer(roster, standing, bucket, around);
        }
        // A session that was a member of this epoch, and is none any more, was removed.
        let was_removed = standing.member_in == Some(bucket.epoch);
        if roster.is_whole() || roster.settled.contains(&me) || was_removed {
            return RosterStep::Renumber;
        }
        if !bucket.is_restored {
            return RosterStep::Nothing;
        }
        let Some(opens) = around.unused else { return RosterStep::SettleClock };
        roster.members.iter().for_each(|member| standing.list.note(*member));
        bucket.change(RosterChange::Report { by: me, list: standing.list.clone(), opens })
    }

    /// A session that has never been a member requests admission, or begins alone if no member runs any more.
    fn next_of_newcomer(
        &self,
        roster: &Roster,
        standing: &mut BucketMembership,
        bucket: &RosterBucket,
        around: &RosterContext,
    ) -> RosterStep {
        let me = around.me;
        if !roster.candidates.contains(&me) {
            // A number that a roster has had may be on the lists of others.
            if standing.asked {
                return RosterStep::Renumber;
            }
            standing.asked = true;
            return bucket.change(RosterChange::Join { session: me, unspent: standing.unspent });
        }
        let has_members = roster.members.iter().any(|member| !around.stopped.contains(member));
        // A server that was replaced may go on. Other regions report the newer epoch, for the first bucket only.
        let is_replaced =
            bucket.bucket == CallerBucket::ALL && bucket.epoch < around.peers.own_epoch;
        // If several sessions start at once with a store on many servers, one founds all buckets.
        let is_another_first = self.epochs.len() > 1
            && around.now < MonoTime(self.settings.reclaim_after.0)
            && around.peers.siblings.first().is_some_and(|sibling| *sibling < me);
        if has_members || is_replaced || is_another_first {
            return standing.wait(around);
        }
        let Some(opens) = around.unused else { return RosterStep::SettleClock };
        let is_unused = !roster.knows_all
            && roster.members.is_empty()
            && !roster.facts.founded.contains_key(&self.own_region);
        let founds = match around.founding {
            Founding::Unknown if is_unused => return standing.wait(around),
            Founding::New(_) if is_unused => Some((self.own_region, bucket.epoch)),
            _ => None,
        };
        let from = if founds.is_some() { Default::default() } else { opens };
        let shares = RegionShares::begin(&self.regions, self.own_region, from);
        let stopped = roster.members.iter().copied().collect();
        bucket.change(RosterChange::Begin { by: me, stopped, founds, shares, opens })
    }

    /// What a member does next for the others.
    fn next_of_member(
        &self,
        roster: &Roster,
        standing: &mut BucketMembership,
        bucket: &RosterBucket,
        around: &RosterContext,
    ) -> RosterStep {
        let me = around.me;
        if around.stops {
            return bucket.change(RosterChange::Remove { by: me, session: me });
        }
        let mut present = roster.members.iter().filter(|member| around.has(**member));
        let rank = present.position(|member| *member == me);
        if rank == Some(0)
            && let Some(next) = self.next_of_first_member(roster, standing, bucket, around)
        {
            return next;
        }
        match &standing.reading {
            Some(RecordsScan { next: Some(page), .. }) => {
                RosterStep::Call(RosterCall::ReadAccounts(*page))
            }
            Some(RecordsScan { sessions, next: None }) => {
                bucket.change(RosterChange::Cover { by: me, sessions: sessions.clone() })
            }
            None if !roster.unread.is_empty() && rank.is_some_and(|rank| rank < READERS) => {
                let sessions = roster.unread.iter().copied().collect();
                standing.reading = Some(RecordsScan { sessions, next: Some(0) });
                RosterStep::Call(RosterCall::ReadAccounts(0))
            }
            None => RosterStep::Nothing,
        }
    }

    /// The first member that runs removes those that have stopped, opens windows, admits newcomers and has the store
    /// adopt configurations.
    fn next_of_first_member(
        &self,
        roster: &Roster,
        standing: &mut BucketMembership,
        bucket: &RosterBucket,
        around: &RosterContext,
    ) -> Option<RosterStep> {
        let me = around.me;
        let mut sessions = roster.members.iter().chain(&roster.candidates);
        if let Some(session) = sessions.find(|session| around.stopped.contains(session)) {
            return Some(bucket.change(RosterChange::Remove { by: me, session: *session }));
        }
        if roster.is_whole() {
            standing.closed_since = None;
        } else {
            let since = *standing.closed_since.get_or_insert(around.now);
            let is_hopeless = !roster.awaited.iter().any(|session| around.has(*session))
                && around.now.since(since) >= self.settings.reclaim_after;
            let is_over = roster.opens.is_some_and(|opens| around.is_over(opens));
            if is_over || (self.settings.opens_unproven && is_hopeless) {
                return Some(bucket.change(RosterChange::Open));
            }
        }
        let siblings = &around.peers.siblings;
        if let Some(newcomer) = siblings.intersection(&roster.candidates).next().copied() {
            standing.list.note(newcomer);
            return Some(bucket.change(RosterChange::Admit { by: me, newcomer }));
        }
        if let Some(change) = self.next_config(&roster.facts.shares, around) {
            let is_known = around.unused.is_some();
            return Some(if is_known { bucket.change(change) } else { RosterStep::SettleClock });
        }
        // A sibling that is no member yet will request admission.
        let is_expected = !siblings.is_subset(&roster.members);
        let is_idle = standing.reading.is_none() && roster.unread.is_empty();
        (is_expected && is_idle).then(|| standing.wait(around))
    }

    /// The next change that brings the node's configuration of regions to the store.
    fn next_config(&self, shares: &RegionShares, around: &RosterContext) -> Option<RosterChange> {
        let (acting, newest): (ConfigEpoch, _) = (around.acting, shares.newest());
        if acting == self.regions.epoch() && acting > newest.epoch && newest.agreed.is_some() {
            let from = around.unused.unwrap_or_default().max(newest.agreed.unwrap_or_default());
            let regions = self.regions.clone();
            return Some(RosterChange::Adopt { regions, own: self.own_region, from });
        }
        // An empty store begins with the configuration of its node, even if that is not in force yet. If all stores
        // did, no region has a part by the old one, and waiting would only refuse requests.
        let is_known = newest.epoch == acting || newest.epoch == self.regions.epoch();
        if !is_known || newest.agreed.is_some() {
            return None;
        }
        let agreed = around.peers.configs.agreed(&self.regions, newest.epoch)?;
        Some(RosterChange::Agree(newest.epoch, agreed))
    }
}
