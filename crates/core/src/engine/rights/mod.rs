//! The node's part in `strict` and `bounded` limits, a bounded counter (escrow). [`crate::rights`] has what stores keep.
//!
//! [`Membership`] keeps this session among those that may spend. [`Rights`] builds the store's requests and records its
//! replies. [`transfer`] moves rights between regions.

use alloc::{collections::BTreeMap, sync::Arc};
use core::sync::atomic::{AtomicBool, Ordering};

use self::roster::Membership;
use super::{
    node::NodeState,
    peers::{PeerSnapshot, Peers},
};
use crate::{
    algorithm::{RenewalMark, renewal::RenewingUse},
    check::{CheckTicket, LimitVerdict, RightsUse, plan::PlannedLimit},
    counts::{KnownAccount, RecordWindow, RegionLevel, Shard},
    forecast::{Forecast, RegionDemand, RegionLink},
    guard::{Guard, GuardFamily},
    ids::{Key, LimitId, RegionNumber, SessionNumber, StoreEpoch},
    invariants::Invariant,
    policy::{Limit, PolicySet},
    rights::{RegionShares, RightsAccount, ShareWeights},
    store::{Access, CallerBucket, Counts, Entry, OperationReply, RenewalRequest, RightsRequest},
    time::{ClusterTime, Micros, MonoTime, Window, WindowId},
};

pub(crate) mod renewal;
pub(crate) mod roster;
pub(crate) mod transfer;

/// How long until a session is admitted, or a store that waits for running sessions opens.
const SOON: Micros = Micros::from_secs(1);

/// What this node knows of one caller's limit in one window: its shard, and the state of the other regions.
#[derive(Clone, Copy)]
struct RightsContext<'a> {
    shard: &'a Shard,
    key: Key,
    limit: &'a Limit,
    window_id: WindowId,
    peers: &'a PeerSnapshot,
}

impl<'a> RightsContext<'a> {
    fn new(shard: &'a Shard, plan: &'a PlannedLimit, peers: &'a PeerSnapshot) -> Self {
        Self { shard, key: plan.key, limit: plan.limit(), window_id: plan.window_id, peers }
    }

    /// When the window begins.
    fn start(self) -> ClusterTime {
        self.limit.term().start(self.window_id)
    }

    /// How long the window still lasts.
    fn time_left(self) -> Micros {
        self.limit.term().end(self.window_id).since(self.peers.cluster)
    }

    /// The cached entry of a region.
    fn entry(self, region: RegionNumber) -> Entry {
        self.shard.rights_entry(&self.key, region, self.window_id)
    }

    /// The link to a region that can transfer rights in the window.
    fn open_link(self, region: RegionNumber) -> Option<&'a RegionLink> {
        let start = self.start();
        self.peers.links.iter().find(|link| link.region == region && start >= link.closed_before)
    }

    /// The key's forecast, if its demand is tracked.
    fn forecast(self) -> Option<&'a Forecast> {
        self.shard.hot_keys.get(&self.key)
    }

    /// The own region's demand, if that is tracked.
    fn own_demand(self) -> Option<RegionDemand> {
        Some(self.forecast()?.demand_in(RegionNumber::OWN, self.peers.cluster))
    }
}

/// The region's rights, as this node knows them.
pub struct Rights<G: GuardFamily> {
    node: Arc<NodeState<G>>,
    peers: Arc<Peers<G>>,
    membership: Arc<Membership<G>>,
    /// Whether spending is suspended because of the store's settings.
    suspended: AtomicBool,
}

impl<G: GuardFamily> Rights<G> {
    pub(crate) fn new(
        node: Arc<NodeState<G>>,
        peers: Arc<Peers<G>>,
        membership: Arc<Membership<G>>,
    ) -> Self {
        Self { suspended: AtomicBool::new(false), node, peers, membership }
    }

    /// This session's number in rosters.
    pub(super) fn member(&self) -> SessionNumber {
        self.membership.member()
    }

    /// The own region's part of a limit in a window.
    fn base(&self, shares: &RegionShares, limit: &Limit, window_id: WindowId) -> u64 {
        let base =
            |weighting: ShareWeights<'_>| weighting.base(limit.capacity(), self.node.own_region);
        self.part(shares, limit, window_id, base)
    }

    /// The own region's part of something in a window. Where rights renew, it grows one term after another region's has
    /// shrunk: by then, what that region had used of it no longer counts.
    fn part(
        &self,
        shares: &RegionShares,
        limit: &Limit,
        window_id: WindowId,
        of: impl Fn(ShareWeights<'_>) -> u64,
    ) -> u64 {
        let regions = self.node.regions.get();
        let part_in = |window_id| shares.part(&regions, limit.term().start(window_id), &of);
        if limit.renews {
            part_in(window_id).min(part_in(window_id.previous()))
        } else {
            part_in(window_id)
        }
    }

    /// Builds the rights part of a store operation on a key.
    pub(super) fn request(
        &self,
        shard: &Shard,
        key: &Key,
        limit: &Limit,
        window_id: WindowId,
        now: ClusterTime,
        shares: &RegionShares,
    ) -> RightsRequest {
        let window_start = limit.term().start(window_id);
        let per_million = limit.consistency.overdraft();
        let overdraft = |weighting: ShareWeights<'_>| {
            weighting.overdraft(limit.capacity(), per_million, self.node.own_region)
        };
        let (bucket, known) = (self.node.bucket_of(key.caller), shard.accounts.get(key, window_id));
        let account = known.map(|known| self.capped_account(shard, known, limit));
        RightsRequest {
            session: self.membership.member_of(bucket),
            epoch: self.node.epoch_of(bucket).unwrap_or(StoreEpoch(0)),
            is_first_epoch: false,
            config: shares.newest().epoch,
            quantity: limit.capacity(),
            base: self.base(shares, limit, window_id),
            allowance: self.part(shares, limit, window_id, overdraft),
            window_start,
            account: account.unwrap_or_default(),
            renewal: renewal_request(limit, window_id, now).map(|renewal| RenewalRequest {
                kept: shard.levels.get(key).map_or(0, |known| known.kept),
                in_debt: shard.is_in_debt(key, self.node.own_region),
                ..renewal
            }),
        }
    }

    /// Builds the rights part of a refund. Returns it with the record's counts, as the newest reply has shown them.
    pub(super) fn refund_request(
        &self,
        now: MonoTime,
        key: Key,
        limit: &Limit,
        window_id: WindowId,
    ) -> (RightsRequest, Counts) {
        let (shares, cluster) = (self.membership.shares(), self.node.cluster_time(now));
        let bucket = self.node.bucket_of(key.caller);
        let epoch = self.node.epoch_of(bucket).unwrap_or(StoreEpoch(0));
        let is_first_epoch = self.membership.is_first_epoch(bucket, epoch);
        self.node.with_shard(key, |shard| {
            let mut request = self.request(shard, &key, limit, window_id, cluster, &shares);
            request.is_first_epoch = is_first_epoch && request.epoch == epoch;
            (request, shard.accounts.counts(&key, window_id))
        })
    }

    /// Caps the units received from each region at the most that it can have held. That is its part, plus the
    /// transfers of other regions, less its transfers to third regions. Any excess counts once other reports
    /// explain it.
    pub(super) fn capped_account(
        &self,
        shard: &Shard,
        known: &KnownAccount,
        limit: &Limit,
    ) -> RightsAccount {
        let (key, window_id, mut account) = (&known.key, known.window_id, known.account());
        let most = |from: RegionNumber, amount: u64| {
            let entries = shard.cache.entries(key, window_id);
            let third = entries.filter(|entry| !entry.is_own() && entry.region != from);
            let got =
                third.map(|entry| entry.given).fold(account.given.of(from), u64::saturating_add);
            let to_third = shard.rights_entry(key, from, window_id).given.saturating_sub(amount);
            let base = self.node.regions.get().largest_base(limit.capacity(), from);
            base.saturating_add(got).saturating_sub(to_third)
        };
        let received =
            account.received.iter().map(|(from, amount)| (from, amount.min(most(from, amount))));
        account.received = received.collect();
        account
    }

    /// Notes the replies to a ticket's operations under rights. Returns false if [one](Self::note_reply) is outdated.
    ///
    /// It leaves out peeks at rights that renew. The store has not written their renewal, and a floor must not do so.
    pub(super) fn note_replies(&self, ticket: &CheckTicket, replies: &[OperationReply]) -> bool {
        let mut is_current = true;
        for (plan, reply) in ticket.planned.iter().zip(replies) {
            // A repeated command shows rights for all its limits. An account of another limit would be written back as
            // well as its entries, and count twice.
            if plan.has_rights()
                && plan.peeked.is_none()
                && let Some(record) = self.node.record_of(plan)
            {
                is_current &= self.note_reply(record, reply);
            }
        }
        is_current
    }

    /// Notes the record that a reply shows. Returns false if the reply is of an older epoch than this session has
    /// seen. The caller must not act on such a reply, since the session may already have reported.
    pub(super) fn note_reply(&self, record: RecordWindow, reply: &OperationReply) -> bool {
        let Some(rights) = &reply.rights else { return true };
        let (key, window, window_id) = (record.key, record.shape.window, record.window_id);
        let bucket = self.node.bucket_of(key.caller);
        self.node.with_shard(key, |shard| {
            // Under the shard's lock: either the healing scan of the accounts has not come here yet, or the epoch
            // is known.
            let is_current = self.node.epoch_of(bucket).is_none_or(|newest| rights.epoch >= newest);
            // An empty record has nothing to restore, and refused clients can invent any number of them.
            if reply.counts == Counts::default()
                && rights.account.is_empty()
                && shard.accounts.get(&key, window_id).is_none()
                && shard.levels.get(&key).is_none()
            {
                return is_current;
            }
            if is_current && rights.access == Access::NotAdmitted {
                // After a loss, the store does not wait for this session's report. So the session must not send
                // transfers that only it has seen.
                let received = rights.account.received.clone();
                let account = RightsAccount { received, ..RightsAccount::default() };
                shard.accounts.merge(key, window, window_id, reply.counts, &account);
            } else if is_current {
                shard.accounts.merge(key, window, window_id, reply.counts, &rights.account);
            }
            if let Some(level) = self.own_level(window, window_id, reply).filter(|_| is_current) {
                shard.accounts.keep_for_next_term(&key, window, window_id);
                shard.note_level(&key, window, level);
            }
            is_current
        })
    }

    /// The own region's level in a reply, if the record's rights renew.
    pub(super) fn own_level(
        &self,
        term: Window,
        window_id: WindowId,
        reply: &OperationReply,
    ) -> Option<RegionLevel> {
        let rights = reply.rights.as_ref()?;
        let mark = rights.mark?;
        let mark = RenewalMark { at: mark.at.max(term.start(window_id)), ..mark };
        let level = RenewingUse { used: reply.counts.net(), mark };
        let balance = rights.account.balance();
        Some(RegionLevel { region: self.node.own_region, window_id, balance, level })
    }

    /// Whether the store has spent no more of a limit than the region has (INV-13, INV-15).
    pub(super) fn is_within_rights(&self, plan: &PlannedLimit, reply: &OperationReply) -> bool {
        let Some((request, state)) = plan.rights.as_ref().zip(reply.rights.as_ref()) else {
            return true;
        };
        if !reply.passes {
            return true;
        }
        let most = request.most(&state.account).saturating_add(request.allowance);
        self.node.check_invariant(Invariant::Forfeited, state.access == Access::Open)
            && self.node.check_invariant(Invariant::Covered, reply.counts.net() <= most)
    }

    /// How long until a closed bucket of the store is expected to open; `None`: not before the window ends.
    pub(super) fn opens_after(&self, bucket: CallerBucket, access: Access) -> Option<Micros> {
        match access {
            Access::Open => Some(Micros::ZERO),
            Access::NotAdmitted => Some(SOON),
            Access::Closed => self.membership.opens_soon(bucket).then_some(SOON),
        }
    }

    /// Adds the region's rights to the verdicts.
    pub(super) fn add_rights(
        &self,
        now: MonoTime,
        ticket: &CheckTicket,
        replies: &[OperationReply],
        limits: &mut [LimitVerdict],
    ) {
        let snapshot = self.peers.snapshot(now);
        for ((plan, reply), verdict) in ticket.planned.iter().zip(replies).zip(limits) {
            let Some((request, state)) = plan.rights.as_ref().zip(reply.rights.as_ref()) else {
                continue;
            };
            let is_open = state.access == Access::Open;
            let held = if is_open { state.account.held(request.base) } else { 0 };
            verdict.rights = Some(RightsUse {
                held,
                left: held.saturating_sub(reply.counts.net()),
                transferred: state.account.given.sum(),
                stranded: self.node.with_shard(plan.key, |shard| {
                    self.stranded(RightsContext::new(shard, plan, &snapshot))
                }),
            });
        }
    }

    /// This region's rights by limit, summed over all callers that are known in the current windows.
    pub fn in_use(&self, policies: &PolicySet, now: MonoTime) -> BTreeMap<LimitId, RightsUse> {
        let (snapshot, shares) = (self.peers.snapshot(now), self.membership.shares());
        let is_closed = self.are_suspended(now) || self.membership.status().closed > 0;
        let mut uses: BTreeMap<LimitId, RightsUse> = BTreeMap::new();
        for shard in &self.node.shards {
            shard.with(|shard| {
                for known in shard.accounts.iter() {
                    let KnownAccount { key, window_id, .. } = *known;
                    let quantity = match shard.levels.get(&key) {
                        Some(levels) => levels.quantity,
                        None => shard.cache.get(&key).map(|record| record.shape.quantity),
                    };
                    let own = quantity.and_then(|own| policies.limit_with_quantity(key.limit, own));
                    let Some((_, limit)) = own.or_else(|| policies.limit(key.limit)) else {
                        continue;
                    };
                    if window_id != limit.term().id_at(snapshot.cluster) {
                        continue;
                    }
                    let of = RightsContext { shard, key, limit, window_id, peers: &snapshot };
                    let base = self.base(&shares, limit, window_id);
                    let held = if is_closed { 0 } else { known.account().held(base) };
                    let renewed = self.share_of(of, self.node.own_region);
                    let used = renewed.map_or(known.counts.net(), |share| share.level.used);
                    uses.entry(key.limit).or_default().add(RightsUse {
                        held,
                        left: held.saturating_sub(used),
                        transferred: known.account().given.sum(),
                        stranded: self.stranded(of),
                    });
                }
            });
        }
        uses
    }

    /// Unspent units of other regions that cannot be transferred, because the regions are unreachable, or closed until
    /// the window ends.
    fn stranded(&self, of: RightsContext<'_>) -> u64 {
        let is_reached =
            |region| of.open_link(region).is_some_and(|link| link.is_reachable(of.peers.now));
        let regions = self.node.regions.get();
        let others = regions.iter().filter(|region| *region != self.node.own_region);
        others.filter(|region| !is_reached(*region)).map(|region| self.left_in(of, region)).sum()
    }

    /// Units that another region holds and has not used, as far as is known.
    fn left_in(&self, of: RightsContext<'_>, region: RegionNumber) -> u64 {
        if let Some(share) = self.share_of(of, region) {
            return share.left();
        }
        let entry = of.entry(region);
        let base = self.membership.window_split(of.start()).base(of.limit.capacity(), region);
        // What this region has given to it is known here before its entry shows that.
        let account = of.shard.accounts.transfers(&of.key, of.window_id);
        let received = entry.received.max(account.map_or(0, |account| account.given.of(region)));
        base.saturating_add(received).saturating_sub(entry.given).saturating_sub(entry.counts.net())
    }

    /// Whether spending rights is suspended: the store's clock differs from the other regions' by more than
    /// [`EngineSettings::clock_error`](crate::engine::EngineSettings::clock_error), a peer contradicts the configuration of
    /// regions, this region is not in it, or [`suspend`](Self::suspend) has suspended it.
    pub(super) fn are_suspended(&self, now: MonoTime) -> bool {
        self.suspended.load(Ordering::Relaxed)
            || self.peers.is_misconfigured.load(Ordering::Relaxed)
            // A region without others has no clocks to agree with: its store alone keeps the rights.
            || !(self.node.regions.is_one() || self.node.clock.with(|clock| clock.is_trusted(now)))
    }

    /// Suspends or resumes spending rights. Suspend it while the store's settings could make it lose spent rights
    /// unnoticed.
    pub fn suspend(&self, suspended: bool) {
        self.suspended.store(suspended, Ordering::Relaxed);
    }
}

/// The part of an operation in the term `window_id` that renews a limit's rights, if they renew.
pub(super) fn renewal_request(
    limit: &Limit,
    window_id: WindowId,
    now: ClusterTime,
) -> Option<RenewalRequest> {
    let (rule, term) = (limit.renewal()?, limit.term());
    let at = now.clamp(term.start(window_id), term.end(window_id));
    Some(RenewalRequest { rule, term: term.usual_length(), at, kept: 0, in_debt: false })
}
