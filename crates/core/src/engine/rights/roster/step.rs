//! What this session does next about the roster of one bucket of its store.

use super::{
    BucketMembership, Membership, RecordsScan,
    context::{Founding, RosterContext},
};
use crate::{
    guard::GuardFamily,
    ids::{RegionNumber, StoreEpoch},
    rights::{RegionShares, Roster, RosterChange},
    store::{CallerBucket, RosterCall},
    time::Micros,
};

/// Members that read all records when another one has left.
const READERS: usize = 2;
/// A former member has usually healed its store and reported within this time.
const REPORTS_WITHIN: Micros = Micros::from_secs(5);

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

    /// A change of regions holds for unused windows, so it waits until the clock shows which these are.
    fn change_regions(&self, change: RosterChange, context: &RosterContext) -> RosterStep {
        if context.unused.is_some() { self.change(change) } else { RosterStep::SettleClock }
    }
}

impl BucketMembership {
    /// Looks at the roster again after a while.
    fn wait(&mut self, context: &RosterContext) -> RosterStep {
        self.is_stale = true;
        self.not_before = context.now + context.wait;
        RosterStep::Nothing
    }

    /// Whether a sibling may still report to the bucket in this epoch. The time counts from the first call.
    fn may_get_report(&mut self, bucket: &RosterBucket, context: &RosterContext) -> bool {
        self.unreported.take_if(|(epoch, _)| *epoch != bucket.epoch);
        let (_, since) = *self.unreported.get_or_insert((bucket.epoch, context.now));
        context.now.since(since) < REPORTS_WITHIN
    }
}

impl<G: GuardFamily> Membership<G> {
    /// What this session does next about a bucket's roster.
    pub(super) fn next_step(
        &self,
        membership: &mut BucketMembership,
        bucket: &RosterBucket,
        context: &RosterContext,
    ) -> RosterStep {
        let known =
            membership.roster.take_if(|(of, _)| *of == bucket.epoch && !membership.is_stale);
        let Some((epoch, roster)) = known else {
            if membership.roster.as_ref().is_none_or(|(of, _)| *of != bucket.epoch) {
                membership.reading = None;
            }
            return bucket.change(RosterChange::Read);
        };
        let next = self.next_by(&roster, membership, bucket, context);
        membership.roster = Some((epoch, roster));
        next
    }

    fn next_by(
        &self,
        roster: &Roster,
        membership: &mut BucketMembership,
        bucket: &RosterBucket,
        context: &RosterContext,
    ) -> RosterStep {
        let me = context.me;
        let is_news = |(region, epoch): &(&RegionNumber, &StoreEpoch)| {
            **region != self.node.own_region
                && roster.facts.founded.get(region).is_none_or(|known| *epoch < known)
        };
        // This store is the witness that another region has spent before, should that one lose its store and its nodes.
        if let Some((region, epoch)) = membership.founded.iter().find(is_news) {
            return bucket.change(RosterChange::Found(*region, *epoch));
        }
        if roster.members.contains(&me) && !roster.awaited.contains(&me) {
            return self.next_of_member(roster, membership, bucket, context);
        }
        if context.stops {
            return RosterStep::Nothing;
        }
        // The session is no member, or the store awaits its report. One that never was a member has nothing to report.
        if membership.list.is_empty() {
            return self.next_of_newcomer(roster, membership, bucket, context);
        }
        // A session that was a member of this epoch, and is none any more, was removed.
        let was_removed = membership.member_in == Some(bucket.epoch);
        if roster.is_whole() || roster.settled.contains(&me) || was_removed {
            return RosterStep::Renumber;
        }
        // A report promises that the records have all that this session knows, so healing comes first.
        if !bucket.is_restored {
            return RosterStep::Nothing;
        }
        let Some(opens) = context.unused else { return RosterStep::SettleClock };
        roster.members.iter().for_each(|member| membership.list.note(*member));
        bucket.change(RosterChange::Report { by: me, list: membership.list.clone(), opens })
    }

    /// A session that has never been a member requests admission, or begins alone if no member runs any more.
    fn next_of_newcomer(
        &self,
        roster: &Roster,
        membership: &mut BucketMembership,
        bucket: &RosterBucket,
        context: &RosterContext,
    ) -> RosterStep {
        let me = context.me;
        if !roster.candidates.contains(&me) {
            // A number that a roster has had may be on the lists of others.
            if membership.has_requested {
                return RosterStep::Renumber;
            }
            membership.has_requested = true;
            return bucket.change(RosterChange::Join { session: me, unspent: membership.unspent });
        }
        let has_members = roster.members.iter().any(|member| !context.stopped.contains(member));
        // A server that was replaced may go on. Other regions report the newer epoch, for the first bucket only.
        let is_replaced =
            bucket.bucket == CallerBucket::ALL && bucket.epoch < context.peers.own_epoch;
        if has_members || is_replaced {
            return membership.wait(context);
        }
        let Some(opens) = context.unused else { return RosterStep::SettleClock };
        // First, since a store that was set back has parts that no longer hold in the windows that open now.
        if let Some(change) = self.adoption(&roster.facts, &context.regions, context) {
            return bucket.change(change);
        }
        let own = self.node.own_region;
        let is_unused = !roster.knows_all
            && roster.members.is_empty()
            && !roster.facts.founded.contains_key(&own);
        let was_never_founded = is_unused && !membership.founded.contains_key(&own);
        let founds = match context.founding {
            Founding::Unknown if is_unused => return membership.wait(context),
            // Only the founder knows that this bucket has lost nothing. Any other session would begin it closed.
            Founding::Underway if was_never_founded => return membership.wait(context),
            // The sibling's report brings the region's past shares. But it may never have been a member.
            Founding::Remembered if is_unused && membership.may_get_report(bucket, context) => {
                return membership.wait(context);
            }
            Founding::New(_) if was_never_founded => Some((own, bucket.epoch)),
            _ => None,
        };
        // A new region may spend in running windows. Any other may have used them before its store lost that.
        let from = if founds.is_some() { Default::default() } else { opens };
        let regions = context.regions.clone();
        let shares = RegionShares::begin(&regions, own, from);
        let stopped = roster.members.iter().copied().collect();
        bucket.change(RosterChange::Begin { by: me, stopped, founds, shares, regions, opens })
    }

    /// What a member does next for the others.
    fn next_of_member(
        &self,
        roster: &Roster,
        membership: &mut BucketMembership,
        bucket: &RosterBucket,
        context: &RosterContext,
    ) -> RosterStep {
        let me = context.me;
        if context.stops {
            return bucket.change(RosterChange::Remove { by: me, session: me });
        }
        if let Some(proposal) =
            context.proposal.as_ref().filter(|_| bucket.bucket == CallerBucket::ALL)
            && let Some(change) = self.adoption(&roster.facts, proposal, context)
        {
            return bucket.change_regions(change, context);
        }
        let mut present = roster.members.iter().filter(|member| context.has(**member));
        let rank = present.position(|member| *member == me);
        // One member acts for all, so that their changes do not race. Readers are two, in case one stops.
        if rank == Some(0)
            && let Some(next) = self.next_of_first_member(roster, membership, bucket, context)
        {
            return next;
        }
        match &membership.reading {
            Some(RecordsScan { next: Some(page), .. }) => {
                RosterStep::Call(RosterCall::ReadAccounts(*page))
            }
            Some(RecordsScan { sessions, next: None }) => {
                bucket.change(RosterChange::Cover { by: me, sessions: sessions.clone() })
            }
            None if !roster.unread.is_empty() && rank.is_some_and(|rank| rank < READERS) => {
                let sessions = roster.unread.iter().copied().collect();
                membership.reading = Some(RecordsScan { sessions, next: Some(0) });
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
        membership: &mut BucketMembership,
        bucket: &RosterBucket,
        context: &RosterContext,
    ) -> Option<RosterStep> {
        let me = context.me;
        let mut sessions = roster.members.iter().chain(&roster.candidates);
        if let Some(session) = sessions.find(|session| context.stopped.contains(session)) {
            return Some(bucket.change(RosterChange::Remove { by: me, session: *session }));
        }
        if roster.is_whole() {
            membership.closed_since = None;
        } else {
            let since = *membership.closed_since.get_or_insert(context.now);
            let is_hopeless = !roster.awaited.iter().any(|session| context.has(*session))
                && context.now.since(since) >= self.node.settings.reclaim_after;
            let is_over = roster.opens.is_some_and(|opens| context.is_over(opens));
            if is_over || (self.node.settings.opens_unproven && is_hopeless) {
                return Some(bucket.change(RosterChange::Open));
            }
        }
        let siblings = &context.peers.siblings;
        if let Some(newcomer) = siblings.intersection(&roster.candidates).next().copied() {
            // Noted before the call: if the store admits it and then loses its data, this session must still name it.
            membership.list.note(newcomer);
            return Some(bucket.change(RosterChange::Admit { by: me, newcomer }));
        }
        if let Some(change) = self.next_config(&roster.facts, context) {
            return Some(bucket.change_regions(change, context));
        }
        // A sibling that is no member yet will request admission.
        let is_expected = !siblings.is_subset(&roster.members);
        let is_idle = membership.reading.is_none() && roster.unread.is_empty();
        (is_expected && is_idle).then(|| membership.wait(context))
    }
}
