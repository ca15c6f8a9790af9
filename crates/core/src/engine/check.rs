//! Decisions: a plan becomes a command, a reply becomes an answer.

use alloc::{boxed::Box, sync::Arc, vec::Vec};
use core::sync::atomic::Ordering;

use super::{
    CheckPlan, Completion, Engine, PeerSnapshot, StoreResult,
    idempotency::{LocalLookup, aged_to, idempotency_of},
};
use crate::{
    algorithm::renewal::still_counts,
    check::{
        CheckLimits, CheckOptions, CheckSubject, CheckTicket, Decision, LimitVerdict, PlanError,
        Purpose, Reason, UnitsElsewhere,
        plan::{self, PlannedLimit},
        refusal,
    },
    counts::{Extent, Observation, ReplySource, Shard, entries_of},
    guard::{Guard, GuardFamily},
    ids::{Key, RegionNumber, Secret},
    invariants::Invariant,
    policy::{Algorithm, Consistency, Limit, PolicySet, Scope},
    store::{
        Access, CallerBucket, Counts, HoldTerms, Idempotency, OperationReply, StoreCommand,
        StoreReply,
    },
    store_guard::StoreFailure,
    time::{ClusterTime, Micros, MonoTime, StoreTime, Window, WindowId},
};

impl<G: GuardFamily> Engine<G> {
    /// Plans one all-or-nothing command over every limit of every policy that applies to a subject.
    pub fn plan(
        &self,
        policies: &PolicySet,
        secret: &Secret,
        now: MonoTime,
        subjects: &[CheckSubject<'_>],
        purpose: Purpose,
    ) -> Result<CheckPlan, PlanError> {
        self.plan_with(policies, secret, now, subjects, purpose, &CheckOptions::default())
    }

    /// Like [`plan`](Self::plan), with options, which matter only for a charge.
    pub fn plan_with(
        &self,
        policies: &PolicySet,
        secret: &Secret,
        now: MonoTime,
        subjects: &[CheckSubject<'_>],
        purpose: Purpose,
        options: &CheckOptions<'_>,
    ) -> Result<CheckPlan, PlanError> {
        let limits = CheckLimits::find(policies, secret, subjects, options)?;
        Ok(self.plan_limits(limits, secret, now, subjects, purpose, options))
    }

    /// Plans the command for limits that [`CheckLimits::find`] has found, with the same secret, subjects and options.
    pub fn plan_limits(
        &self,
        CheckLimits { planned, has_matched }: CheckLimits,
        secret: &Secret,
        now: MonoTime,
        subjects: &[CheckSubject<'_>],
        purpose: Purpose,
        options: &CheckOptions<'_>,
    ) -> CheckPlan {
        if planned.is_empty() {
            return if has_matched { CheckPlan::Unlimited } else { CheckPlan::Unmatched };
        }
        let mut ticket =
            CheckTicket { reserve: options.reserve, ..CheckTicket::new(purpose, planned, now) };
        if let Some(name) = options.idempotency_key {
            let says = ticket.reserve.map_or_else(|| self.hold_id(), |reserve| reserve.id);
            let once = idempotency_of(name, says.0, secret, subjects, &ticket);
            ticket.once = Some(once);
            match self.find_local_answer(now, &once) {
                Some(LocalLookup::Same(decision)) => {
                    return CheckPlan::Replayed(Box::new(decision));
                }
                Some(LocalLookup::Other) => return CheckPlan::IdempotencyMismatch,
                None => {}
            }
        }
        if let Some(refusal) = self.refuse_from_memory(now, &ticket) {
            return CheckPlan::Replayed(refusal);
        }
        let named = ticket.once.filter(|_| ticket.reserve.is_none());
        for (at, plan) in ticket.planned.iter_mut().enumerate() {
            let terms = self.hold_terms(plan, ticket.reserve);
            let id = named.map(|once| Idempotency::hold_id(once.nonce, at));
            plan.hold = terms.map(|terms| HoldTerms { id: id.unwrap_or(terms.id), ..terms });
        }
        let command = self.build_command(&mut ticket, now, None);
        // Spent rights need an account in the node, to be restored after a loss.
        if ticket.planned.iter().all(|plan| plan.countable) {
            CheckPlan::Send(command, ticket)
        } else {
            CheckPlan::Full(ticket)
        }
    }

    /// Builds the command for the windows that are current at `now`. The first time, it also checks whether there is
    /// room for its accounts. `reading` is the newest reading of the store's clock.
    ///
    /// A call that timed out is answered without the store, and charged later as a part of a sum. If the store executed
    /// the call after its timeout, it would charge twice. So commands have a deadline.
    pub(super) fn build_command(
        &self,
        ticket: &mut CheckTicket,
        now: MonoTime,
        reading: Option<StoreTime>,
    ) -> StoreCommand {
        let (cluster, clock, shows) = self.clock.with(|clock| {
            let cluster = clock.cluster_time(now);
            (cluster, clock.store_offset_at(now, cluster), clock.store_time(now))
        });
        ticket.asked_at = now;
        let with_rights = ticket.planned.iter().any(PlannedLimit::has_rights);
        let shares = (with_rights && self.regions.share_limits()).then(|| self.shares());
        let again = ticket.relabelled;
        let charges = ticket.purpose == Purpose::Charge;
        let suspended = charges && with_rights && self.rights_are_suspended(now);
        let has_fallen_back = self.has_fallen_back.load(Ordering::Relaxed);
        for plan in &mut ticket.planned {
            plan.label = plan.limit().term().id_at(cluster);
            plan.ceiling = plan.limit().capacity();
            plan.suspended = suspended && plan.has_rights();
            let shares = shares.as_deref().filter(|_| plan.has_rights());
            let may_be_hot = charges && self.has_peers() && plan.limit().scope == Scope::Global;
            let may_be_spent = charges
                && !again
                && self.settings.cached_max > 0
                && plan.limit().algorithm == Algorithm::FixedWindow
                && shares.is_none()
                && !plan.policy.shadow;
            plan.is_spent = false;
            plan.shares_last =
                if may_be_hot { self.shares_last(plan.limit()) } else { Micros::ZERO };
            let is_starting = charges && self.keeps_for_unmet_regions(plan.limit(), now);
            if shares.is_none() && !may_be_hot && !may_be_spent && !has_fallen_back && !is_starting
            {
                continue;
            }
            self.with_shard(plan.key, |shard| {
                if let Some(shares) = shares {
                    let (key, label) = (&plan.key, plan.label);
                    let request =
                        self.rights_request(shard, key, plan.limit(), (label, cluster), shares);
                    plan.rights = Some(request.into());
                    // The store's record, as the newest answer showed it. It includes other sessions' use.
                    plan.floor = shard
                        .accounts
                        .get(key, label)
                        .map_or(Counts::default(), |known| known.counts);
                    plan.countable &= !charges || again || shard.accounts.has_room(key, label);
                } else if let Some(shape) = self.shape_of(plan.limit()) {
                    // The store lacks what this node has admitted without it.
                    let unwritten = shard.unwritten.units(plan.key, &shape, plan.label, cluster);
                    plan.ceiling = plan.ceiling.saturating_sub(unwritten);
                    plan.is_spent = may_be_spent && {
                        let known = shard.cache.total(&plan.key, plan.label);
                        known > 0 && known.saturating_add(plan.needed()) > plan.ceiling
                    };
                }
                let ceiling = plan.ceiling;
                if may_be_hot && !plan.suspended {
                    self.forecast(shard, plan, (now, cluster), !again);
                }
                if is_starting {
                    let kept = self.kept_for_unmet_regions(shard, plan, cluster);
                    plan.ceiling = plan.ceiling.min(ceiling.saturating_sub(kept));
                }
            });
        }
        let until = self.command_deadline(shows.max(reading));
        let operations =
            ticket.planned.iter().map(|plan| plan.operation(ticket.purpose, clock, until));
        StoreCommand { once: ticket.once, ..StoreCommand::new(operations.collect()) }
    }

    /// Whether this node is so new that it leaves a part of a limit to regions that it has not met. A window that
    /// outlasts this time would only be used up later, and a part that is kept free does not slow a bucket down.
    fn keeps_for_unmet_regions(&self, limit: &Limit, now: MonoTime) -> bool {
        now.since(self.began) < self.settings.reclaim_after
            && (limit.scope, limit.consistency) == (Scope::Global, Consistency::Eventual)
            && matches!(limit.algorithm, Algorithm::FixedWindow | Algorithm::SlidingWindow)
            && limit.window.usual_length() <= self.settings.reclaim_after
            && !self.regions.is_one()
    }

    /// Units that are left to configured regions from which no frame has come, since they may be cut off: their parts
    /// by weight, less their known use.
    fn kept_for_unmet_regions(&self, shard: &Shard, plan: &PlannedLimit, now: ClusterTime) -> u64 {
        // Without the record, what the store has of these regions would count twice. Its reply brings the record.
        let Some(record) = shard.cache.get(&plan.key) else { return 0 };
        let limit = plan.limit();
        let kept = |region: RegionNumber| {
            let used = |label| {
                let entries = record.entries.of(label).filter(|entry| entry.region == region);
                entries.map(|entry| entry.counts.net()).fold(0, u64::saturating_add)
            };
            let slides = limit.algorithm == Algorithm::SlidingWindow;
            let before = if slides { used(plan.label.previous()) } else { 0 };
            let before = still_counts(before, limit.window.usual_length(), now);
            self.regions
                .base(limit.quantity, region)
                .saturating_sub(used(plan.label))
                .saturating_sub(before)
        };
        self.links.with(|links| {
            let is_met = |region| {
                region == self.own_region || links.iter().any(|link| link.region == region)
            };
            self.regions.iter().filter(|region| !is_met(*region)).map(kept).sum()
        })
    }

    /// The deadline of a command that is built now, by the store's clock. There is none if that clock is unknown.
    pub(super) fn command_deadline(&self, shows: Option<StoreTime>) -> StoreTime {
        let until = shows.zip(self.settings.call_max).map(|(shows, max)| shows + max);
        until.unwrap_or(StoreTime(u64::MAX))
    }

    /// The state of the other regions now.
    pub(super) fn peer_snapshot(&self, now: MonoTime) -> PeerSnapshot {
        PeerSnapshot {
            now,
            cluster: self.cluster_time(now),
            links: self.links.with(|links| Arc::clone(links)),
        }
    }

    /// The start of the first windows that are still unused in all regions. This is the furthest time that any region
    /// uses, plus a margin for fencing, late commands and siblings' clocks. `None` while the own clock may be set back,
    /// or while a new node does not know the other regions' windows.
    pub(super) fn unused_from(&self, now: MonoTime, bucket: CallerBucket) -> Option<ClusterTime> {
        // A session that has seen an earlier epoch of its store knows which windows its region has used.
        let alone = self.regions.is_one() || self.has_new_epoch(bucket);
        let furthest = self.clock.with(|clock| clock.furthest(now, alone))?;
        let late = self.settings.call_max.map_or(Micros::ZERO, |max| Micros(2 * max.0));
        Some(furthest + self.settings.fence.max(late))
    }

    /// Whether spending rights is suspended: the store's clock differs from the other regions' by more than
    /// [`EngineSettings::clock_error`](super::EngineSettings::clock_error), a peer has a different configuration of
    /// regions under the same number, or [`suspend_rights`](Self::suspend_rights) has suspended it.
    pub(super) fn rights_are_suspended(&self, now: MonoTime) -> bool {
        self.suspended.load(Ordering::Relaxed)
            || self.configured_otherwise.load(Ordering::Relaxed)
            // A region without others has no clocks to agree with: its store alone keeps the rights.
            || !(self.regions.is_one() || self.clock.with(|clock| clock.is_trusted(now)))
    }

    /// Suspends or resumes spending rights. Suspend it while the store's settings could make it lose spent rights
    /// unnoticed.
    pub fn suspend_rights(&self, suspended: bool) {
        self.suspended.store(suspended, Ordering::Relaxed);
    }

    /// A number that no other decision has: a step of the generator SplitMix64.
    pub(super) fn next_random(&self) -> u64 {
        let step = 0x9e37_79b9_7f4a_7c15_u64;
        let mut z = self.chance.fetch_add(step, Ordering::Relaxed).wrapping_add(step);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Follows the store's windows after a mismatch: its clock was set, or the region is further ahead than this node
    /// knew.
    pub(super) fn follow_store_windows(
        &self,
        now: MonoTime,
        ticket: &CheckTicket,
        reading: StoreTime,
        newest: &[WindowId],
    ) {
        self.clock.with(|clock| {
            clock.handle_store(ticket.asked_at, now, reading);
            for (plan, label) in ticket.planned.iter().zip(newest) {
                clock.handle_record_time(now, plan.limit().term().start(*label));
            }
        });
    }

    /// Turns the result of a store call into the decision. What is admitted without the store is written later (INV-1).
    pub fn complete(
        &self,
        now: MonoTime,
        mut ticket: CheckTicket,
        result: StoreResult,
    ) -> Completion {
        if let Ok(reply) = &result
            && let Some(plan) = ticket.planned.first()
        {
            self.handle_epoch(now, self.bucket_of(plan.key.caller), reply.epoch());
        }
        if let (Purpose::Usage, Ok(StoreReply::Done { operations, .. })) = (ticket.purpose, &result)
        {
            for (plan, reply) in ticket.planned.iter_mut().zip(operations) {
                plan.peeked = self.own_level(plan.limit().term(), plan.label, reply).map(Box::new);
            }
        }
        if let Some(was_admitted) = ticket.early.as_ref().and_then(|early| early.handle_reply()) {
            let is_charged = matches!(
                result,
                Ok(StoreReply::Done { admitted: true, .. } | StoreReply::Repeated { .. })
            );
            if was_admitted && !is_charged && ticket.purpose == Purpose::Charge {
                let may_be_charged =
                    result.as_ref().is_err_and(|failure| !failure.was_not_applied());
                self.note_unwritten(
                    now,
                    &ticket,
                    &alloc::vec![true; ticket.planned.len()],
                    may_be_charged,
                );
            }
            if !matches!(result, Ok(StoreReply::Done { .. })) {
                // The client has its answer, which has taken a share of the limits already.
                ticket.purpose = Purpose::Usage;
            }
        }
        match result {
            Ok(StoreReply::Done { admitted, now: reading, epoch, mut operations }) => {
                let cluster = self.clock.with(|clock| {
                    clock.handle_store(ticket.asked_at, now, reading);
                    if ticket.purpose == Purpose::Charge {
                        clock.settle();
                    }
                    clock.cluster_time(now)
                });
                let believable = operations.len() == ticket.planned.len()
                    && self.check_invariant(Invariant::AllOrNothing, {
                        let enforced = |(plan, op): (&PlannedLimit, &OperationReply)| {
                            op.passes || plan.policy.shadow
                        };
                        admitted == ticket.planned.iter().zip(&operations).all(enforced)
                    })
                    && ticket.planned.iter().zip(&operations).all(|(plan, op)| {
                        // A suspended operation is not under rights, so the store ignores its floor.
                        let floored = plan.suspended || op.counts.max(plan.floor) == op.counts;
                        self.check_invariant(Invariant::Floored, floored)
                            && self.check_invariant(
                                Invariant::Sound,
                                op.counts.refunded <= op.counts.used,
                            )
                            && (ticket.purpose != Purpose::Charge
                                || self.is_within_rights(plan, op))
                    })
                    && self.note_answer(answers_of(&ticket, &operations));
                if !believable {
                    return Completion::Decided(self.answer_fallback(
                        now,
                        &ticket,
                        Reason::StoreUnavailable,
                        true,
                    ));
                }
                self.observe_check((now, cluster), &ticket, admitted, &operations);
                if !self.confirm_spent(&ticket, &mut operations) && !ticket.is_answered() {
                    // The store has noted these refusals.
                    ticket.planned.iter_mut().for_each(|plan| plan.refused = 0);
                    return self.retry(now, ticket, reading);
                }
                let passed = operations.iter().map(|op| op.passes);
                let reservation = self.reservation(&ticket, reading, passed);
                let reservation = reservation.filter(|_| admitted);
                if admitted && ticket.purpose == Purpose::Charge {
                    let passed = operations.iter().map(|op| op.passes);
                    let reserved = reservation.as_ref();
                    self.track_reservation(now, (reading, epoch), &ticket, reserved, passed);
                }
                let verdicts = ticket
                    .planned
                    .iter()
                    .zip(&operations)
                    .map(|(plan, op)| plan.verdict(op.passes, op.total(), op.status, cluster));
                let mut limits = self.with_other_regions(now, &ticket, verdicts.collect());
                if ticket.purpose == Purpose::Usage {
                    self.add_rights(now, &ticket, &operations, &mut limits);
                    for ((plan, reply), verdict) in
                        ticket.planned.iter().zip(&operations).zip(&mut limits)
                    {
                        let entries = self
                            .shape_of(plan.limit())
                            .map(|shape| entries_of(&shape, plan.label, reply));
                        self.add_regions(now, plan, &entries.unwrap_or_default(), verdict);
                    }
                }
                let unanswered = self.update_rights(now, &ticket, &operations, &mut limits);
                if !admitted {
                    self.explain_estimates(&ticket, &mut limits);
                }
                let decision = match unanswered {
                    None if !admitted => refusal::with_holds(&ticket, &operations, limits),
                    _ => plan::decision(admitted, limits, unanswered.filter(|_| !admitted)),
                };
                if !admitted {
                    self.remember_refusal((now, cluster), &ticket, &operations, &decision);
                }
                Completion::Decided(Decision { reservation: reservation.map(Box::new), ..decision })
            }
            // The policies have changed since: another number of limits applies.
            Ok(StoreReply::Repeated { first, .. })
                if first.answer.operations.len() != ticket.planned.len() =>
            {
                Completion::IdempotencyMismatch
            }
            Ok(StoreReply::Repeated { now: reading, epoch, first, current }) => {
                // A node that admits a request must first note what the region has used.
                let is_known = ticket.planned.iter().all(|plan| plan.rights.is_none())
                    || (current.len() == ticket.planned.len()
                        && self.note_answer(answers_of(&ticket, &current)));
                if first.answer.admitted && !is_known {
                    let why = Reason::StoreUnavailable;
                    return Completion::Decided(self.answer_fallback(now, &ticket, why, true));
                }
                Completion::Decided(self.replay_answer(
                    now,
                    ticket,
                    epoch,
                    &aged_to(&first, reading),
                ))
            }
            Ok(StoreReply::IdempotencyMismatch { .. }) => Completion::IdempotencyMismatch,
            Ok(StoreReply::WrongWindow { now: reading, newest, .. }) => {
                self.follow_store_windows(now, &ticket, reading, &newest);
                if ticket.relabelled || ticket.is_answered() {
                    let why = Reason::StoreUnavailable;
                    return Completion::Decided(self.answer_fallback(now, &ticket, why, false));
                }
                self.upkeep.with(|upkeep| upkeep.relabelled += 1);
                self.retry(now, ticket, reading)
            }
            Err(failure) => {
                let is_overload = failure == StoreFailure::Overload;
                let why = if is_overload { Reason::Overload } else { Reason::StoreUnavailable };
                Completion::Decided(self.answer_fallback(
                    now,
                    &ticket,
                    why,
                    !failure.was_not_applied(),
                ))
            }
        }
    }

    /// Builds the command of a check for the second and last time.
    fn retry(&self, now: MonoTime, mut ticket: CheckTicket, reading: StoreTime) -> Completion {
        ticket.relabelled = true;
        if let Some(early) = &ticket.early {
            early.wait_again();
        }
        let command = self.build_command(&mut ticket, now, Some(reading));
        Completion::Retry(command, ticket)
    }

    /// Adds the use that the store has lost to the replies about windows that the cache showed as spent. Returns false
    /// if the store has to decide again: a refund has made room, or the wait depends on reservations.
    fn confirm_spent(&self, ticket: &CheckTicket, replies: &mut [OperationReply]) -> bool {
        ticket.planned.iter().zip(replies).filter(|(plan, _)| plan.is_spent).all(|(plan, reply)| {
            let known = self.with_shard(plan.key, |shard| shard.cache.total(&plan.key, plan.label));
            reply.others += known.saturating_sub(reply.total());
            reply.total().saturating_add(plan.needed()) > plan.ceiling && reply.holds.is_none()
        })
    }

    /// Updates limits under rights after an answer. Requests more rights from other regions if few are left, and sets
    /// when a check that was refused for lack of them is expected to pass. Returns why the store did not decide, if so.
    fn update_rights(
        &self,
        now: MonoTime,
        ticket: &CheckTicket,
        replies: &[OperationReply],
        limits: &mut [LimitVerdict],
    ) -> Option<Reason> {
        let is_under_rights = |plan: &PlannedLimit| plan.suspended || plan.rights.is_some();
        if ticket.purpose != Purpose::Charge || !ticket.planned.iter().any(is_under_rights) {
            return None;
        }
        let snapshot = self.peer_snapshot(now);
        // Rights are not moved for a request that can never pass.
        let fits = |plan: &PlannedLimit| plan.needed() <= plan.limit().capacity();
        let can_pass = ticket.planned.iter().all(|plan| fits(plan) || plan.policy.shadow);
        // Nor for one that another limit refuses: a refused client could take room in all regions with invented keys.
        let mut each = ticket.planned.iter().zip(replies);
        let can_pass = can_pass
            && each
                .all(|(plan, reply)| reply.passes || plan.rights.is_some() || plan.policy.shadow);
        // If the check lacks only rights, all of its limits request them now. Otherwise each would take a round trip.
        let refusing = || limits.iter().filter(|one| !one.allowed && !one.policy.shadow);
        let lacks_rights = refusing().count() > 0 && refusing().all(LimitVerdict::has_room);
        let mut why = None;
        for ((plan, reply), verdict) in ticket.planned.iter().zip(replies).zip(limits) {
            let is_enforced = !plan.policy.shadow;
            let access = reply.rights.as_ref().map(|state| state.access);
            match access {
                _ if plan.suspended && is_enforced => why = Some(Reason::StoreUnavailable),
                Some(Access::Open) if fits(plan) => {
                    let requested =
                        || self.request_transfers(now, plan, reply, lacks_rights, &snapshot);
                    let wait = can_pass.then(requested).flatten();
                    if !reply.passes {
                        self.explain_rights(plan, wait, &snapshot, verdict);
                    }
                }
                Some(access @ (Access::Closed | Access::NotAdmitted)) => {
                    let bucket = self.bucket_of(plan.key.caller);
                    if access == Access::NotAdmitted {
                        self.handle_not_admitted(bucket);
                    }
                    let limit = plan.limit();
                    // The earliest time: when use of the oldest term that still counts has been renewed.
                    let (term, carry) = (limit.term(), limit.carry_time());
                    let opens = term.end(term.id_at(snapshot.cluster - carry)) + carry;
                    let wait =
                        verdict.retry_after.map(|wait| wait.max(opens.since(snapshot.cluster)));
                    verdict.retry_after = self.opens_after(bucket, access).or(wait);
                    verdict.remaining = 0;
                    if is_enforced {
                        why = why.or(Some(Reason::StoreClosed));
                    }
                }
                _ => {}
            }
        }
        why
    }

    /// Takes the store's replies to the operations of a check or a report.
    pub(super) fn observe_check(
        &self,
        (now, cluster): (MonoTime, ClusterTime),
        ticket: &CheckTicket,
        admitted: bool,
        replies: &[OperationReply],
    ) {
        let has_fallen_back = self.has_fallen_back.load(Ordering::Relaxed);
        if self.settings.cached_max == 0 && !has_fallen_back {
            return;
        }
        let peeks = ticket.purpose == Purpose::Usage;
        for (plan, reply) in ticket.planned.iter().zip(replies) {
            let (limit, PlannedLimit { key, label, cost, .. }) = (plan.limit(), plan);
            if has_fallen_back && !peeks {
                let (has_bucket, settle) = (limit.bucket().is_some(), self.settling_time());
                self.with_shard(*key, |shard| {
                    shard.degraded.handle_answer(now, (*key, *label), has_bucket, settle);
                });
            }
            let Some(shape) = self.shape_of(limit) else {
                // Places are not replicated, but a node that hands them out is not idle.
                debug_assert_eq!(limit.algorithm, Algorithm::Concurrency);
                self.pace.note_change(now, self.settings.gossip);
                continue;
            };
            let is_charged = admitted && reply.passes && *cost > 0;
            let source = match is_charged {
                _ if peeks => ReplySource::Peek,
                true => ReplySource::Change(Extent::Present),
                false => ReplySource::Refusal,
            };
            let (key, label, asked_at) = (*key, *label, ticket.asked_at);
            self.observe(
                &Observation { key, shape, label, reply, source, asked_at },
                (now, cluster),
                Some(limit),
            );
            if peeks || is_charged || !shape.is_global() {
                continue;
            }
            if !reply.passes && !plan.suspended {
                self.note_refused_demand(now, plan, label);
            }
            // A sibling may have sent the charge that a two-phase commit now rolls back.
            if reply.passes && reply.total() > 0 && self.epochs.len() > 1 {
                self.refresh_at(now + self.settings.gossip, key, shape, label);
            }
        }
    }

    /// Explains the refusals of `eventual` limits that have room by all that is known.
    fn explain_estimates(&self, ticket: &CheckTicket, limits: &mut [LimitVerdict]) {
        for (plan, verdict) in ticket.planned.iter().zip(limits) {
            let soon = self.shares_last(plan.limit());
            if verdict.allowed || soon == Micros::ZERO || !verdict.has_room() {
                continue;
            }
            if verdict.used + plan.needed() > plan.ceiling {
                // A forecast has refused it, and the other regions' counts will soon show whether that was right.
                verdict.retry_after = verdict.retry_after.map(|wait| wait.min(soon));
            } else if verdict.retry_after.is_some_and(|wait| wait <= plan.shares_last) {
                verdict.elsewhere = Some(UnitsElsewhere::Withheld);
            }
        }
    }

    /// Adds what is known of the other regions to verdicts: staleness, and the levels of rights that renew.
    pub(super) fn with_other_regions(
        &self,
        now: MonoTime,
        ticket: &CheckTicket,
        mut limits: Vec<LimitVerdict>,
    ) -> Vec<LimitVerdict> {
        for (verdict, plan) in limits.iter_mut().zip(&ticket.planned) {
            let limit = plan.limit();
            if limit.scope == Scope::Global {
                verdict.staleness = self.stalest.age(now);
            }
            if limit.renews {
                self.add_global_level(now, plan, verdict);
            }
        }
        limits
    }

    pub(super) fn check_invariant(&self, invariant: Invariant, condition: bool) -> bool {
        if !condition {
            assert!(!self.settings.strict_invariants, "{invariant} is broken");
            self.upkeep.with(|upkeep| *upkeep.broken.entry(invariant).or_default() += 1);
        }
        condition
    }
}

/// The replies to a ticket's operations under rights, with their keys and windows.
///
/// It leaves out peeks at rights that renew. The store has not written their renewal, and a floor must not do so.
pub(super) fn answers_of<'a>(
    ticket: &'a CheckTicket,
    replies: &'a [OperationReply],
) -> impl Iterator<Item = (Key, Window, WindowId, &'a OperationReply)> {
    let planned = ticket.planned.iter().zip(replies);
    // A repeated command shows rights for all its limits. An account of another limit would be written back as well as
    // its entries, and count twice.
    let planned = planned.filter(|(plan, reply)| {
        plan.has_rights() && reply.rights.is_some() && plan.peeked.is_none()
    });
    planned.map(|(plan, reply)| (plan.key, plan.limit().term(), plan.label, reply))
}
