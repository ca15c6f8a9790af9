//! Limits under rights: builds the store's requests and records its answers.

use alloc::{collections::BTreeMap, sync::Arc};

use super::{Engine, PeerSnapshot, tasks::RightsWait};
use crate::{
    algorithm::{RenewalMark, renewal::RenewingUse},
    check::{CheckTicket, LimitVerdict, RightsUse, UnitsElsewhere, plan::PlannedLimit},
    counts::{RegionLevel, Shard},
    forecast::RegionLink,
    guard::{Guard, GuardFamily},
    ids::{Key, LimitId, RegionNumber, StoreEpoch},
    invariants::Invariant,
    policy::{Limit, PolicySet},
    rights::{RegionShares, RightsAccount, ShareWeights},
    store::{Access, CallerBucket, Counts, OperationReply, RenewalRequest, RightsRequest},
    time::{ClusterTime, Micros, MonoTime, Window, WindowId},
};

/// How long until a session is admitted, or a store that waits for running sessions opens.
const SOON: Micros = Micros::from_secs(1);
/// The longest wait of a caller whose units are in a region that cannot be reached. A cut may heal at any time.
const STRANDED_WAIT_MAX: Micros = Micros::from_secs(10);

impl<G: GuardFamily> Engine<G> {
    /// The region's parts of the quantity, as its store has them.
    pub(super) fn shares(&self) -> Arc<RegionShares> {
        self.views.with(|views| Arc::clone(&views.shares))
    }

    /// The own region's part of a limit in a window.
    pub(super) fn base(&self, shares: &RegionShares, limit: &Limit, label: WindowId) -> u64 {
        let base = |weighting: ShareWeights<'_>| weighting.base(limit.capacity(), self.own_region);
        self.part(shares, limit, label, base)
    }

    /// The own region's part of something in a window. Where rights renew, it grows one term after another region's has
    /// shrunk: by then, what that region had used of it no longer counts.
    fn part(
        &self,
        shares: &RegionShares,
        limit: &Limit,
        label: WindowId,
        of: impl Fn(ShareWeights<'_>) -> u64,
    ) -> u64 {
        let part_in = |label| shares.part(&self.regions, limit.term().start(label), &of);
        if limit.renews { part_in(label).min(part_in(label.previous())) } else { part_in(label) }
    }

    /// Builds the rights part of a store operation on a key.
    pub(super) fn rights_request(
        &self,
        shard: &Shard,
        key: &Key,
        limit: &Limit,
        (label, now): (WindowId, ClusterTime),
        shares: &RegionShares,
    ) -> RightsRequest {
        let window_start = limit.term().start(label);
        let per_million = limit.consistency.overdraft();
        let overdraft = |weighting: ShareWeights<'_>| {
            weighting.overdraft(limit.capacity(), per_million, self.own_region)
        };
        RightsRequest {
            session: self.member_of(self.bucket_of(key.caller)),
            epoch: self.epoch_of(self.bucket_of(key.caller)).unwrap_or(StoreEpoch(0)),
            is_first_epoch: false,
            config: shares.newest().epoch,
            quantity: limit.capacity(),
            base: self.base(shares, limit, label),
            allowance: self.part(shares, limit, label, overdraft),
            window_start,
            account: shard.accounts.get(key, label).map_or_else(RightsAccount::default, |known| {
                self.cap_received(shard, (key, label), known.account(), limit)
            }),
            renewal: renewal_request(limit, label, now).map(|renewal| RenewalRequest {
                kept: shard.levels.get(key).map_or(0, |known| known.kept),
                in_debt: shard.is_in_debt(key, self.own_region),
                ..renewal
            }),
        }
    }

    /// Limits what each region has given to this one to what it can have held: its part, plus what
    /// other regions have given away, less what it has given to third regions. Any excess counts once other reports
    /// explain it.
    pub(super) fn cap_received(
        &self,
        shard: &Shard,
        (key, label): (&Key, WindowId),
        mut account: RightsAccount,
        limit: &Limit,
    ) -> RightsAccount {
        let most = |from: RegionNumber, amount: u64| {
            let third = shard
                .cache
                .entries(key, label)
                .filter(|entry| !entry.is_own() && entry.region != from);
            let got =
                third.map(|entry| entry.given).fold(account.given.of(from), u64::saturating_add);
            let to_third = shard.rights_entry(key, from, label).given.saturating_sub(amount);
            self.regions
                .largest_base(limit.capacity(), from)
                .saturating_add(got)
                .saturating_sub(to_third)
        };
        let received =
            account.received.iter().map(|(from, amount)| (from, amount.min(most(from, amount))));
        account.received = received.collect();
        account
    }

    /// Notes the records that an answer shows. Returns false if the answer is of an older epoch than this session has
    /// seen. The caller must not act on such an answer, since the session may already have reported.
    pub(super) fn note_answer<'a>(
        &self,
        answers: impl Iterator<Item = (Key, Window, WindowId, &'a OperationReply)>,
    ) -> bool {
        let mut is_current = true;
        for (key, window, label, reply) in answers {
            let Some(rights) = &reply.rights else { continue };
            let bucket = self.bucket_of(key.caller);
            is_current &= self.with_shard(key, |shard| {
                // Under the shard's lock: either the healing scan of the accounts has not come here yet, or the epoch
                // is known.
                let is_current = self.epoch_of(bucket).is_none_or(|newest| rights.epoch >= newest);
                // An empty record has nothing to restore, and refused clients can invent any number of them.
                if reply.counts == Counts::default()
                    && rights.account.is_empty()
                    && shard.accounts.get(&key, label).is_none()
                    && shard.levels.get(&key).is_none()
                {
                    return is_current;
                }
                if is_current && rights.access == Access::NotAdmitted {
                    // After a loss, the store does not wait for this session's report. So the session must not send
                    // transfers that only it has seen.
                    let received = rights.account.received.clone();
                    let account = RightsAccount { received, ..RightsAccount::default() };
                    shard.accounts.merge(key, (window, label), reply.counts, &account);
                } else if is_current {
                    shard.accounts.merge(key, (window, label), reply.counts, &rights.account);
                }
                if let Some(level) = self.own_level(window, label, reply).filter(|_| is_current) {
                    shard.accounts.keep_for_next_term(&key, (window, label));
                    shard.note_level(&key, window, level);
                }
                is_current
            });
        }
        is_current
    }

    /// The own region's level in a reply, if the record's rights renew.
    pub(super) fn own_level(
        &self,
        term: Window,
        label: WindowId,
        reply: &OperationReply,
    ) -> Option<RegionLevel> {
        let rights = reply.rights.as_ref()?;
        let mark = rights.mark?;
        let mark = RenewalMark { at: mark.at.max(term.start(label)), ..mark };
        let level = RenewingUse { used: reply.counts.net(), mark };
        Some(RegionLevel {
            region: self.own_region,
            label,
            balance: rights.account.balance(),
            level,
        })
    }

    /// Notes records that were read. Returns whether there was room for all of them.
    pub(super) fn note_accounts(
        &self,
        policies: &PolicySet,
        (bucket, epoch): (CallerBucket, StoreEpoch),
        accounts: &[(Key, WindowId, Counts, RightsAccount)],
    ) -> bool {
        accounts.iter().all(|(key, label, counts, account)| {
            // A node without the limit's policy cannot keep its records.
            let Some((_, limit)) = policies.limit(key.limit) else { return false };
            self.with_shard(*key, |shard| {
                // As for an answer to a check: this session may already have reported.
                if self.epoch_of(bucket).is_some_and(|newest| epoch < newest) {
                    return false;
                }
                let has_room = shard.accounts.has_room(key, *label);
                if has_room {
                    shard.accounts.merge(*key, (limit.term(), *label), *counts, account);
                }
                if limit.renews {
                    shard.accounts.keep_for_next_term(key, (limit.term(), *label));
                }
                has_room
            })
        })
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
        self.check_invariant(Invariant::Forfeited, state.access == Access::Open)
            && self.check_invariant(Invariant::Covered, reply.counts.net() <= most)
    }

    /// How long until a closed bucket of the store is expected to open; `None`: not before the window ends.
    pub(super) fn opens_after(&self, bucket: CallerBucket, access: Access) -> Option<Micros> {
        match access {
            Access::Open => Some(Micros::ZERO),
            Access::NotAdmitted => Some(SOON),
            Access::Closed => self.opens_soon(bucket).then_some(SOON),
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
        let snapshot = self.peer_snapshot(now);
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
                stranded: self.with_shard(plan.key, |shard| {
                    self.stranded(shard, &plan.key, plan.limit(), plan.label, &snapshot)
                }),
            });
        }
    }

    /// This region's rights by limit, summed over all callers that are known in the current windows.
    pub fn rights_in_use(
        &self,
        policies: &PolicySet,
        now: MonoTime,
    ) -> BTreeMap<LimitId, RightsUse> {
        let (snapshot, shares) = (self.peer_snapshot(now), self.shares());
        let is_closed = self.rights_are_suspended(now) || self.roster_status().closed > 0;
        let mut uses: BTreeMap<LimitId, RightsUse> = BTreeMap::new();
        for shard in &self.shards {
            shard.with(|shard| {
                for known in shard.accounts.iter() {
                    let quantity = match shard.levels.get(&known.key) {
                        Some(levels) => levels.quantity,
                        None => shard.cache.get(&known.key).map(|record| record.shape.quantity),
                    };
                    let applied = quantity.and_then(|quantity| {
                        policies.limit_with_quantity(known.key.limit, quantity)
                    });
                    let limit = applied.or_else(|| policies.limit(known.key.limit));
                    let Some((_, limit)) = limit else { continue };
                    if known.label != limit.term().id_at(snapshot.cluster) {
                        continue;
                    }
                    let account = known.account();
                    let base = self.base(&shares, limit, known.label);
                    let renewed =
                        self.share_of(shard, &known.key, limit, self.own_region, snapshot.cluster);
                    let used = renewed.map_or(known.counts.net(), |share| share.level.used);
                    uses.entry(known.key.limit).or_default().add(RightsUse {
                        held: if is_closed { 0 } else { account.held(base) },
                        left: if is_closed { 0 } else { account.held(base).saturating_sub(used) },
                        transferred: account.given.sum(),
                        stranded: self.stranded(shard, &known.key, limit, known.label, &snapshot),
                    });
                }
            });
        }
        uses
    }

    /// Completes the verdict of a limit that has refused a request: whether its units are elsewhere, and when to retry.
    /// `wait` is what the region expects after requesting rights.
    pub(super) fn explain_rights(
        &self,
        plan: &PlannedLimit,
        wait: Option<RightsWait>,
        peers: &PeerSnapshot,
        verdict: &mut LimitVerdict,
    ) {
        // The time until all regions together have room. Each region computes the same.
        let Some(global) = verdict.retry_after else { return };
        if !verdict.has_room() {
            verdict.retry_after = Some(match wait {
                Some(RightsWait::Renewal(own)) if own <= global + SOON => own,
                Some(RightsWait::Transfer(arrival)) => global.max(arrival),
                _ => global,
            });
            return;
        }
        if let Some(RightsWait::Transfer(arrival)) = wait {
            (verdict.elsewhere, verdict.retry_after) =
                (Some(UnitsElsewhere::Requested), Some(arrival));
            return;
        }
        let stranded =
            |shard: &mut Shard| self.stranded(shard, &plan.key, plan.limit(), plan.label, peers);
        // The next reports of reachable regions show whether they have used their units.
        let soon = if self.with_shard(plan.key, stranded) > 0 { STRANDED_WAIT_MAX } else { SOON };
        let own = match wait {
            Some(RightsWait::Renewal(own)) => own,
            _ if plan.limit().renews => soon,
            _ => global,
        };
        (verdict.elsewhere, verdict.retry_after) =
            (Some(UnitsElsewhere::Withheld), Some(own.min(soon)));
    }

    /// Unspent units of other regions that cannot be transferred, because the regions are unreachable, or closed until
    /// the window ends.
    fn stranded(
        &self,
        shard: &Shard,
        key: &Key,
        limit: &Limit,
        label: WindowId,
        snapshot: &PeerSnapshot,
    ) -> u64 {
        let start = limit.term().start(label);
        let is_reached = |region| {
            snapshot.open_link(region, start).is_some_and(|link| link.is_reachable(snapshot.now))
        };
        let others = self.regions.iter().filter(|region| *region != self.own_region);
        let unreached = others.filter(|region| !is_reached(*region));
        unreached.map(|region| self.left_in(shard, key, limit, (region, label), snapshot)).sum()
    }

    /// Units that another region holds and has not used, as far as is known.
    pub(super) fn left_in(
        &self,
        shard: &Shard,
        key: &Key,
        limit: &Limit,
        (region, label): (RegionNumber, WindowId),
        snapshot: &PeerSnapshot,
    ) -> u64 {
        if let Some(share) = self.share_of(shard, key, limit, region, snapshot.cluster) {
            return share.left();
        }
        let entry = shard.rights_entry(key, region, label);
        let base = self.window_split(limit.term().start(label)).base(limit.capacity(), region);
        // What this region has given to it is known here before its entry shows that.
        let given =
            shard.accounts.transfers(key, label).map_or(0, |account| account.given.of(region));
        base.saturating_add(entry.received.max(given))
            .saturating_sub(entry.given)
            .saturating_sub(entry.counts.net())
    }
}

/// The part of an operation in the term `label` that renews a limit's rights, if they renew.
pub(super) fn renewal_request(
    limit: &Limit,
    label: WindowId,
    now: ClusterTime,
) -> Option<RenewalRequest> {
    let (rule, term) = (limit.renewal()?, limit.term());
    let at = now.clamp(term.start(label), term.end(label));
    Some(RenewalRequest { rule, term: term.usual_length(), at, kept: 0, in_debt: false })
}

impl PeerSnapshot {
    /// The link to a region that can transfer rights in a window that begins at `start`.
    pub(super) fn open_link(
        &self,
        region: RegionNumber,
        start: ClusterTime,
    ) -> Option<&RegionLink> {
        self.links.iter().find(|link| link.region == region && start >= link.closed_before)
    }
}
