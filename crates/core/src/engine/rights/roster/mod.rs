//! Membership and fencing: only sessions in its store's roster may spend. This is the session's membership, and its
//! duties.
//!
//! A session that starts waits until a member admits it, or begins alone if no member runs any more. After its store
//! has lost its memory, it writes its own records back, and then reports. See "Who may spend" in
//! `docs/how-it-works/algorithm.md`.

use alloc::{
    boxed::Box,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    vec::Vec,
};
use core::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use self::{
    config::Proposal,
    context::{Founding, Terms},
    step::{RosterBucket, RosterStep},
};
use crate::{
    engine::{node::NodeState, peers::Peers},
    guard::{Guard, GuardFamily},
    ids::{ConfigEpoch, Key, RegionNumber, SessionNumber, StoreEpoch},
    policy::{Limit, PolicySet},
    replication::OwnRegion,
    rights::{MemberList, RegionShares, RightsAccount, Roster, RosterChange},
    store::{COUNT_MAX, CallerBucket, Counts, RosterCall, RosterReply},
    time::{ClusterTime, Micros, MonoTime, WindowId},
};

pub(crate) mod config;
mod context;
mod step;

/// How often a session checks whether it was admitted.
const WAIT: Micros = Micros::from_millis(50);
/// How often a session checks once others have had time to answer, or if the store is on several servers.
const WAIT_LONG: Micros = Micros::from_secs(1);
/// Sessions that have just connected request admission within this time.
const MEETING: Micros = Micros::from_secs(5);
/// How often an unchanged roster is read again, from a store on one server and on several.
const READ_EVERY: Micros = Micros::from_secs(10);
const READ_EACH_EVERY: Micros = Micros::from_secs(60);
/// How long after a window its counts may still be requested.
const KEPT: Micros = Micros::from_secs(60);
/// How long a session waits after a call that failed.
const RETRY: Micros = Micros::from_millis(250);
/// How long a session waits after it had no room for all that it read.
const READ_AGAIN: Micros = Micros::from_secs(30);
/// Calls under way at a time.
const CALLS_MAX: usize = 64;

/// The roster that a call is about.
#[derive(Debug)]
pub(crate) struct RosterTicket {
    bucket: CallerBucket,
    epoch: StoreEpoch,
}

/// The node's access to the store's buckets.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RosterStatus {
    /// Buckets in which this session may not spend: no member has admitted it yet.
    pub not_admitted: usize,
    /// Buckets in which running windows are closed, since use may be missing.
    pub closed: usize,
    /// Closed buckets whose use no running session can report: they stay closed until the windows end.
    pub lost: usize,
    /// Sessions that have to report before closed buckets are open.
    pub awaited: BTreeSet<SessionNumber>,
    /// Whether other regions have to answer before this one can begin.
    pub waits_for_regions: bool,
    /// Whether this session reaches no node, and a member that it cannot reach has removed it.
    pub is_shut_out: bool,
}

/// This session's membership in the roster of one bucket.
#[derive(Debug, Default)]
struct BucketMembership {
    list: MemberList,
    /// Each region's first store epoch, from all rosters and peers so far. A session that is no member keeps it too.
    founded: BTreeMap<RegionNumber, StoreEpoch>,
    /// The roster as it was read last, and in which epoch.
    roster: Option<(StoreEpoch, Roster)>,
    read_at: MonoTime,
    /// Whether it is to be read again.
    is_stale: bool,
    /// Whether this session has requested admission under its present number.
    has_requested: bool,
    /// Its number before, if it has spent nothing under that.
    unspent: Option<SessionNumber>,
    /// In which epoch this session was a member last, under its present number.
    member_in: Option<StoreEpoch>,
    is_busy: bool,
    not_before: MonoTime,
    reading: Option<RecordsScan>,
    /// Since when running windows are closed.
    closed_since: Option<MonoTime>,
    /// In which epoch this session, as a newcomer, has waited for a sibling's report, and since when.
    unreported: Option<(StoreEpoch, MonoTime)>,
}

impl BucketMembership {
    fn roster(&self) -> Option<&Roster> {
        self.roster.as_ref().map(|(_, roster)| roster)
    }

    /// Notes first store epochs of regions. The earliest of several was the first.
    fn note_founded(&mut self, founded: &BTreeMap<RegionNumber, StoreEpoch>) {
        for (region, epoch) in founded {
            let known = self.founded.entry(*region).or_insert(*epoch);
            *known = (*epoch).min(*known);
        }
    }
}

/// Reads all records, page by page.
#[derive(Debug, Clone)]
struct RecordsScan {
    /// Sessions that had left before.
    sessions: Vec<SessionNumber>,
    /// The next page; `None`: all were read.
    next: Option<u64>,
}

/// This session's membership in the rosters of all buckets.
#[derive(Debug)]
struct Rosters {
    /// This session's number in rosters. It changes if the session was removed although it runs.
    number: SessionNumber,
    buckets: Box<[BucketMembership]>,
    /// The bucket to look at next.
    turn: usize,
    calls: usize,
    /// When rosters are looked at again, unless an answer comes before.
    next_look: MonoTime,
    /// Members that are not connected, and since when.
    absent: BTreeMap<SessionNumber, MonoTime>,
    /// Those of them that have stopped, or have not been connected for long.
    stopped: BTreeSet<SessionNumber>,
    /// Whether this session has taken another number since rosters were last looked at.
    has_renumbered: bool,
    /// Whether this session lost its membership while it reached no node, and still has neither.
    was_removed_alone: bool,
    siblings: BTreeSet<SessionNumber>,
    /// When `siblings` last changed.
    met_at: MonoTime,
    /// The newest configuration that the store has adopted, as siblings report, and whether it is agreed.
    adopted: Option<(ConfigEpoch, bool)>,
    /// Whether the node stops in order.
    stops: bool,
    /// Buckets that an operator has opened, and the store has not yet.
    to_open: BTreeSet<CallerBucket>,
    waits_for_regions: bool,
    /// Whether any limit is spent by rights.
    in_use: bool,
    /// The sum of the buckets' epochs when this session found all of them unused. It may found the region in these only.
    founds_in: Option<u64>,
    /// How many buckets this session has found founded, and when that last rose or the region was not known as new.
    founded_buckets: (usize, MonoTime),
    /// An operator's change of the regions, for the first bucket.
    proposal: Option<Proposal>,
}

impl Rosters {
    fn new(number: SessionNumber, buckets: usize) -> Self {
        Self {
            number,
            buckets: (0..buckets).map(|_| BucketMembership::default()).collect(),
            turn: 0,
            calls: 0,
            next_look: MonoTime::default(),
            absent: BTreeMap::new(),
            stopped: BTreeSet::new(),
            has_renumbered: false,
            was_removed_alone: false,
            siblings: BTreeSet::new(),
            met_at: MonoTime::default(),
            adopted: None,
            stops: false,
            to_open: BTreeSet::new(),
            waits_for_regions: false,
            in_use: false,
            founds_in: None,
            founded_buckets: (0, MonoTime::default()),
            proposal: None,
        }
    }

    /// Whether no running session can report what a bucket's records lack: then windows that have begun stay closed until
    /// they end.
    fn is_lost(&self, roster: &Roster) -> bool {
        // A running session that is no member yet may still report.
        let have_all_answered =
            roster.members.contains(&self.number) && self.siblings.is_subset(&roster.members);
        let is_unknown = !roster.knows_all && roster.awaited.is_empty() && have_all_answered;
        !roster.is_whole() && (is_unknown || !roster.awaited.is_disjoint(&self.stopped))
    }

    /// Windows that begin earlier are lost in all buckets; the beginning of time if one is open.
    fn closed_before(&self) -> ClusterTime {
        let closed_before = |membership: &BucketMembership| {
            let lost = membership.roster().filter(|roster| self.is_lost(roster));
            lost.map_or(ClusterTime(0), |roster| roster.opens.unwrap_or(ClusterTime(COUNT_MAX)))
        };
        self.buckets.iter().map(closed_before).min().unwrap_or_default()
    }

    /// Goes on under another number, unless a store may still wait for this one's report: then it returns false. `epochs`
    /// are the newest of each bucket.
    fn renumber(&mut self, chance: u64, epochs: impl Iterator<Item = Option<StoreEpoch>>) -> bool {
        let is_awaited = |(membership, epoch): (&BucketMembership, Option<StoreEpoch>)| {
            let waits = |(of, roster): &(StoreEpoch, Roster)| {
                let has_reported =
                    roster.settled.contains(&self.number) || membership.member_in == Some(*of);
                epoch != Some(*of) || (!roster.is_whole() && !has_reported)
            };
            membership.roster.as_ref().is_some_and(waits) && !membership.list.is_empty()
        };
        if self.buckets.iter().zip(epochs).any(is_awaited) {
            return false;
        }
        self.has_renumbered = true;
        let before = self.number;
        self.number = self.number.with_new_suffix(chance);
        for membership in &mut self.buckets {
            membership.unspent = membership.list.is_empty().then_some(before);
            membership.has_requested = false;
            membership.list = MemberList::default();
            membership.member_in = None;
            membership.is_stale = true;
        }
        true
    }
}

fn limits_under_rights(policies: &PolicySet) -> impl Iterator<Item = &Limit> {
    policies.with_domains().flat_map(|policy| &policy.limits).filter(|limit| limit.has_rights())
}

/// This session's membership in the rosters of its store. It also keeps the region's shares, which they record.
pub struct Membership<G: GuardFamily> {
    node: Arc<NodeState<G>>,
    peers: Arc<Peers<G>>,
    rosters: G::GuardOf<Rosters>,
    /// This session's number in rosters, for checks.
    member: AtomicU64,
    /// For each bucket, whether this session has read that it is a member. Before, it spends nothing: it could not report
    /// after a loss.
    is_member: Box<[AtomicBool]>,
    /// The region's parts of the quantity.
    shares: G::GuardOf<Arc<RegionShares>>,
}

impl<G: GuardFamily> Membership<G> {
    pub(crate) fn new(node: Arc<NodeState<G>>, peers: Arc<Peers<G>>) -> Self {
        let (member, buckets) = (SessionNumber::of(&node.settings.session), node.epochs.len());
        Self {
            rosters: Guard::new(Rosters::new(member, buckets)),
            member: AtomicU64::new(member.0),
            is_member: (0..buckets).map(|_| AtomicBool::new(false)).collect(),
            shares: Guard::new(Arc::default()),
            node,
            peers,
        }
    }

    /// The next call about the roster of a bucket of the store, if one is due.
    pub(crate) fn poll(
        &self,
        policies: &PolicySet,
        now: MonoTime,
    ) -> Option<(CallerBucket, RosterCall, RosterTicket)> {
        let may_call =
            self.rosters.with(|rosters| rosters.next_look <= now && rosters.calls < CALLS_MAX);
        if !may_call {
            return None;
        }
        let next = self.next_roster_call(policies, now);
        if next.is_none() {
            let next_look = match self.status().not_admitted {
                0 if self.peers.pacing.is_idle() => now.next_tick(RETRY),
                0 => now + RETRY,
                _ => now + WAIT,
            };
            self.rosters.with(|rosters| rosters.next_look = next_look);
        }
        next
    }

    fn next_roster_call(
        &self,
        policies: &PolicySet,
        now: MonoTime,
    ) -> Option<(CallerBucket, RosterCall, RosterTicket)> {
        let in_use = self.needs_rosters(policies);
        self.rosters.with(|rosters| rosters.in_use = in_use);
        if !in_use {
            return None;
        }
        let context = self.roster_context(policies, now);
        if context.founding == Founding::Unknown {
            // New peers may have connected since the last report.
            self.report_own_region(now);
        }
        self.rosters.with(|rosters| {
            for _ in 0..rosters.buckets.len() {
                let bucket = CallerBucket(rosters.turn as u16);
                rosters.turn = (rosters.turn + 1) % rosters.buckets.len();
                // Any answer has the epoch.
                let epoch = self.node.epoch_of(bucket).unwrap_or(StoreEpoch(0));
                let opens = rosters.to_open.contains(&bucket);
                let every = if self.node.epochs.len() > 1 { READ_EACH_EVERY } else { READ_EVERY };
                let membership = &mut rosters.buckets[bucket.index()];
                if membership.is_busy || now < membership.not_before {
                    continue;
                }
                // Another member may carry out a change of regions.
                let every =
                    if membership.is_behind(context.regions.epoch()) { WAIT_LONG } else { every };
                membership.is_stale |= now.since(membership.read_at) >= every;
                let next = if opens {
                    RosterStep::Call(RosterCall::Change(epoch, RosterChange::Open))
                } else {
                    let is_restored = self.node.is_restored(bucket, epoch);
                    let bucket = RosterBucket { bucket, epoch, is_restored };
                    self.next_step(membership, &bucket, &context)
                };
                let call = match next {
                    RosterStep::Call(call) => call,
                    RosterStep::Nothing => continue,
                    RosterStep::SettleClock => {
                        let others = self.node.regions.count() - 1;
                        self.node.clock.with(|clock| clock.settle_by_store(now, others));
                        continue;
                    }
                    RosterStep::Renumber => {
                        let buckets = (0..self.node.epochs.len() as u16).map(CallerBucket);
                        let epochs = buckets.map(|bucket| self.node.epoch_of(bucket));
                        if rosters.renumber(self.node.next_random(), epochs) {
                            // In this order: no request has the new number before the session has read its admission.
                            self.is_member.iter().for_each(|is| is.store(false, Ordering::Release));
                            self.member.store(rosters.number.0, Ordering::Release);
                        }
                        continue;
                    }
                };
                membership.is_busy = true;
                rosters.calls += 1;
                return Some((bucket, call, RosterTicket { bucket, epoch }));
            }
            None
        })
    }

    /// Handles the reply to a roster call: `None` if the store did not answer.
    pub(crate) fn handle(
        &self,
        policies: &PolicySet,
        now: MonoTime,
        ticket: &RosterTicket,
        reply: Option<RosterReply>,
    ) {
        let RosterTicket { bucket, epoch } = *ticket;
        let answered = reply.as_ref().map(RosterReply::epoch);
        // Before this session counts as a member: it must never spend by the weights in its settings.
        if let Some(RosterReply::Roster { roster, .. }) = &reply
            && let Some(stored) = &roster.facts.regions
        {
            self.change_regions(now, |replication| replication.follow_store(stored));
        }
        let pages = match &reply {
            Some(RosterReply::Accounts { accounts, .. }) if answered == Some(epoch) => {
                self.note_accounts(policies, bucket, epoch, accounts)
            }
            _ => true,
        };
        self.rosters.with(|rosters| {
            rosters.calls = rosters.calls.saturating_sub(1);
            rosters.next_look = now;
            let number = rosters.number;
            let Some(membership) = rosters.buckets.get_mut(bucket.index()) else { return };
            membership.is_busy = false;
            match reply {
                Some(RosterReply::Roster { epoch: of, roster, allowed }) if of == epoch => {
                    if !allowed {
                        // After a refusal, the same request is not repeated at once.
                        membership.not_before = now + WAIT;
                    }
                    membership.note_founded(&roster.facts.founded);
                    let is_member = roster.members.contains(&number);
                    if is_member {
                        // An answer from before a loss of the store's memory no longer counts.
                        let is_current = self.node.epoch_of(bucket) == Some(of);
                        self.is_member[bucket.index()].fetch_or(is_current, Ordering::AcqRel);
                        membership.list.follow(&roster);
                        membership.member_in = Some(of);
                    }
                    if roster.is_whole() {
                        rosters.to_open.remove(&bucket);
                    }
                    if let Some(RecordsScan { sessions, next: None }) = &membership.reading
                        && is_member
                        && sessions.iter().all(|session| !roster.unread.contains(session))
                    {
                        membership.list.cover(sessions.iter().copied());
                        membership.reading = None;
                    }
                    membership.roster = Some((of, roster));
                    membership.read_at = now;
                    membership.is_stale = false;
                }
                Some(RosterReply::Accounts { next, .. }) if answered == Some(epoch) && pages => {
                    if let Some(reading) = &mut membership.reading {
                        reading.next = next;
                    }
                }
                // The store is in another epoch, was not reached, or there was no room for its records.
                _ => {
                    membership.reading = None;
                    membership.is_stale = true;
                    let wait = match answered {
                        // A server that was replaced still answers.
                        Some(of) if of < epoch => RETRY,
                        Some(_) if pages => Micros::ZERO,
                        Some(_) => READ_AGAIN,
                        None => RETRY,
                    };
                    membership.not_before = now + wait;
                }
            }
        });
        self.report_own_region(now);
    }

    /// Reports the region's state to peers, as the store's roster has it.
    fn report_own_region(&self, now: MonoTime) {
        let epoch = self.node.epoch_of(CallerBucket::ALL).unwrap_or(StoreEpoch(0));
        let (member, closed_before, adopted) = self
            .rosters
            .with(|rosters| (rosters.number, rosters.closed_before(), rosters.adopted()));
        let (mut founded, shares) = self.rosters.with(|rosters| {
            let first = &rosters.buckets[0];
            // A region counts as new if all others confirm its epoch. The store may know an earlier one.
            (first.roster().map(|_| first.founded.clone()).unwrap_or_default(), first.shares())
        });
        self.shares.with(|known| {
            if **known != shares {
                *known = shares.into();
            }
        });
        self.peers.replication.with(|replication| {
            if replication.has_met_all_regions() && epoch.0 > 0 {
                founded.entry(self.node.own_region).or_insert(epoch);
            }
            let (member, epoch) = (member.0, epoch.0);
            let own = OwnRegion { member, adopted, epoch, closed_before, founded };
            if replication.set_own_region(own) {
                self.peers.refresh_view(now, replication);
                self.peers.pacing.want_frames();
            }
        });
    }

    /// When rosters are looked at again. With the most calls under way, an answer comes first.
    pub(crate) fn next_look(&self, now: MonoTime) -> MonoTime {
        let due =
            self.rosters.with(|rosters| (rosters.calls < CALLS_MAX).then_some(rosters.next_look));
        due.unwrap_or(now + RETRY)
    }

    /// Whether the node stops in order, and takes this session off all rosters.
    pub(crate) fn is_leaving(&self) -> bool {
        self.rosters.with(|rosters| rosters.stops)
    }

    /// Begins to take this session off all rosters.
    pub(crate) fn leave(&self) {
        self.rosters.with(|rosters| {
            rosters.stops = true;
            // Answers to calls that are under way no longer arrive.
            rosters.calls = 0;
            rosters.next_look = MonoTime::default();
            for membership in &mut rosters.buckets {
                (membership.is_busy, membership.not_before) = (false, MonoTime::default());
            }
        });
    }

    /// Whether no roster has this session any more, as far as is known.
    pub fn has_left(&self) -> bool {
        self.rosters.with(|rosters| {
            let number = rosters.number;
            let has = |roster: &Roster| roster.members.contains(&number);
            !rosters.buckets.iter().filter_map(BucketMembership::roster).any(has)
        })
    }

    /// Has this session read the roster again, since the store has refused it.
    pub(crate) fn handle_not_admitted(&self, bucket: CallerBucket) {
        self.rosters.with(|rosters| {
            if let Some(membership) = rosters.buckets.get_mut(bucket.index()) {
                membership.is_stale = true;
            }
        });
    }

    /// Opens the store's running windows for an operator, although use may be missing.
    pub fn force_open(&self) {
        self.rosters.with(|rosters| {
            let buckets = (0..rosters.buckets.len()).map(|bucket| CallerBucket(bucket as u16));
            rosters.to_open = buckets.collect();
        });
    }

    /// Whether a running session can still report what a bucket's records lack. Then it is open soon.
    pub(crate) fn opens_soon(&self, bucket: CallerBucket) -> bool {
        self.rosters.with(|rosters| {
            let roster = rosters.buckets.get(bucket.index()).and_then(BucketMembership::roster);
            roster.is_none_or(|roster| !rosters.is_lost(roster))
        })
    }

    /// Whether this is the first epoch in which the region spends by rights. Then the bucket's records lack no refund.
    pub(crate) fn is_first_epoch(&self, bucket: CallerBucket, epoch: StoreEpoch) -> bool {
        self.rosters.with(|rosters| {
            let roster = rosters.buckets.get(bucket.index()).and_then(BucketMembership::roster);
            let founded = roster.and_then(|roster| roster.facts.founded.get(&self.node.own_region));
            founded == Some(&epoch)
        })
    }

    fn needs_rosters(&self, policies: &PolicySet) -> bool {
        self.node.regions.share_limits() && limits_under_rights(policies).next().is_some()
    }

    /// Whether limits of these policies are closed for this session, because its store has not admitted it yet.
    pub fn awaits_admission(&self, policies: &PolicySet) -> bool {
        let is_member_everywhere = self.is_member.iter().all(|is| is.load(Ordering::Acquire));
        self.needs_rosters(policies) && !is_member_everywhere
    }

    /// Whether a connected node of this region is a member of a roster: it decides checks, and can admit this session.
    pub fn has_admitted_sibling(&self) -> bool {
        self.rosters.with(|rosters| {
            let mut all = rosters.buckets.iter().filter_map(BucketMembership::roster);
            all.any(|roster| !roster.members.is_disjoint(&rosters.siblings))
        })
    }

    /// Whether a running window of these policies is closed in some bucket. A roster stays incomplete for a minute
    /// longer than that.
    pub fn has_closed_windows(&self, policies: &PolicySet, now: MonoTime) -> bool {
        let (cluster, terms) = (self.node.cluster_time(now), Terms::of(policies));
        let is_running = |opens| terms.last_end(opens).is_some_and(|ends| cluster < ends);
        self.rosters.with(|rosters| {
            let mut all = rosters.buckets.iter().filter_map(BucketMembership::roster);
            all.any(|roster| !roster.is_whole() && roster.opens.is_none_or(is_running))
        })
    }

    /// The node's status in its store's rosters.
    pub(crate) fn status(&self) -> RosterStatus {
        self.rosters.with(|rosters| {
            if !rosters.in_use {
                return RosterStatus::default();
            }
            let mut status = RosterStatus {
                waits_for_regions: rosters.waits_for_regions,
                ..RosterStatus::default()
            };
            for membership in &rosters.buckets {
                let roster = membership.roster();
                let is_member = roster.is_some_and(|r| r.members.contains(&rosters.number));
                status.not_admitted += usize::from(!is_member);
                if let Some(roster) = roster.filter(|roster| !roster.is_whole()) {
                    status.closed += 1;
                    status.lost += usize::from(rosters.is_lost(roster));
                    status.awaited.extend(&roster.awaited);
                }
            }
            status.waits_for_regions &= status.not_admitted > 0;
            let has_unreachable_member = rosters.absent.len() > rosters.stopped.len();
            status.is_shut_out =
                status.not_admitted > 0 && rosters.was_removed_alone && has_unreachable_member;
            status
        })
    }

    /// This session's number in rosters.
    pub(crate) fn member(&self) -> SessionNumber {
        SessionNumber(self.member.load(Ordering::Acquire))
    }

    /// This session's number for requests that spend; 0, which no roster has, until it has read that it is a member.
    pub(crate) fn member_of(&self, bucket: CallerBucket) -> SessionNumber {
        let member = self.member();
        let is_member =
            self.is_member.get(bucket.index()).is_some_and(|is| is.load(Ordering::Acquire));
        if is_member { member } else { SessionNumber(0) }
    }

    /// Notes records that were read. Returns whether there was room for all of them.
    fn note_accounts(
        &self,
        policies: &PolicySet,
        bucket: CallerBucket,
        epoch: StoreEpoch,
        accounts: &[(Key, WindowId, Counts, RightsAccount)],
    ) -> bool {
        accounts.iter().all(|(key, window_id, counts, account)| {
            // A node without the limit's policy cannot keep its records.
            let Some((_, limit)) = policies.limit(key.limit) else { return false };
            self.node.with_shard(*key, |shard| {
                // As for an answer to a check: this session may already have reported.
                if self.node.epoch_of(bucket).is_some_and(|newest| epoch < newest) {
                    return false;
                }
                let has_room = shard.accounts.has_room(key, *window_id);
                if has_room {
                    shard.accounts.merge(*key, limit.term(), *window_id, *counts, account);
                }
                if limit.renews {
                    shard.accounts.keep_for_next_term(key, limit.term(), *window_id);
                }
                has_room
            })
        })
    }
}
