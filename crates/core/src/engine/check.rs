//! Decisions: a plan becomes a command, a reply becomes an answer, and what is admitted is counted.

use alloc::{boxed::Box, sync::Arc, vec::Vec};
use core::{mem, sync::atomic::Ordering};

use super::{
    CheckPlan, Completion, Engine, PeerSnapshot, StoreResult,
    idempotency::{LocalLookup, aged_to, idempotency_of},
};
use crate::{
    check::{
        CheckLimits, CheckOptions, CheckSubject, CheckTicket, Decision, LimitVerdict, PlanError,
        Purpose, Reason, RegionUse,
        plan::{self, PlannedLimit},
        refusal,
    },
    counts::{BucketSize, CountSource, KnownUsage, OwnUsage, Shard, Tally, Tick},
    forecast::{Ceiling, ForecastQuery, GossipUrgency, RequestResult},
    guard::{Guard, GuardFamily},
    ids::{Key, RegionIndex, RegionNumber, Secret},
    invariants::Invariant,
    policy::{Algorithm, GlobalMeter, Limit, PolicySet, Scope},
    prefetch::PrefetchStep,
    replication::RegionFreshness,
    store::{
        Access, CallerBucket, Counts, HoldTerms, Idempotency, OperationReply, StoreCommand,
        StoreReply,
    },
    store_guard::StoreFailure,
    time::{ClusterTime, Micros, MonoTime, StoreTime, Window, WindowId},
};

/// The least use, in units, from which a key's demand is forecast. For small limits a quarter of the limit is enough.
const FORECAST_USED_MIN: u64 = 8;
/// The greatest age of another region's counts in normal operation.
const STALENESS_MAX: Micros = Micros::from_millis(500);
/// With more regions, a node does not wait for reports that the others have no surge: they arrive too late.
const EVIDENCE_REGIONS_MAX: usize = 5;

/// Whether more than one unit may be in flight between regions at the highest rate that the limit allows. If not,
/// `eventual` acts like `plain`.
fn may_be_under_way(quantity: u64, window: Window) -> bool {
    u128::from(quantity) * u128::from(STALENESS_MAX.0) >= u128::from(window.usual_length().0)
}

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

    /// Prefetches the counts of checks that are about to be planned.
    pub fn prefetch(&self, now: MonoTime, checks: &[CheckLimits], step: PrefetchStep) {
        let cluster = self.cluster_time(now);
        for plan in checks.iter().flat_map(|limits| &limits.planned) {
            let label = plan.limit().term().id_at(cluster);
            self.with_shard(plan.key, |shard| shard.prefetch(plan.key, label, step));
        }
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
        let named = ticket.once.filter(|_| ticket.reserve.is_none());
        for (at, plan) in ticket.planned.iter_mut().enumerate() {
            let terms = self.hold_terms(plan, ticket.reserve);
            let id = named.map(|once| Idempotency::hold_id(once.nonce, at));
            plan.hold = terms.map(|terms| HoldTerms { id: id.unwrap_or(terms.id), ..terms });
        }
        let command = self.build_command(&mut ticket, now, None);
        // The store decides without the node's counts. But spent rights need them, to be restored after a loss.
        if ticket.planned.iter().all(|plan| plan.countable || !plan.has_rights()) {
            CheckPlan::Send(command, ticket)
        } else {
            CheckPlan::Full(ticket)
        }
    }

    /// Builds the command for the windows that are current at `now`. The first time, it also checks whether there is
    /// room to count the charge. `reading` is the newest reading of the store's clock.
    ///
    /// A call that timed out is answered without the store, and a later command's floor charges it. If the store
    /// executed the call after that, it would charge twice. So commands have a deadline.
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
        let snapshot = self.peer_snapshot_for(ticket, now);
        let with_rights = ticket.planned.iter().any(PlannedLimit::has_rights);
        let shares = (with_rights && self.regions.share_limits()).then(|| self.shares());
        let again = ticket.relabelled;
        let charges = ticket.purpose == Purpose::Charge;
        let suspended = charges && with_rights && self.rights_are_suspended(now);
        for plan in &mut ticket.planned {
            self.with_shard(plan.key, |shard| {
                if again && let Some(forecast) = shard.hot_keys.touch(&plan.key, now) {
                    forecast.release(plan.label, plan.ceiling);
                }
                plan.label = plan.limit().term().id_at(cluster);
                let known = shard.known(plan.key, plan.label);
                plan.set_known(&known);
                if plan.limit().algorithm != Algorithm::FixedWindow {
                    let before = shard.known(plan.key, plan.label.previous());
                    plan.before = plan::floor(&plan.policy, plan.limit(), &before).used;
                    if plan.limit().meter.is_some() {
                        self.plan_meter(shard, plan, ticket.purpose, (now, cluster));
                    }
                }
                plan.suspended = suspended && plan.has_rights();
                if let Some(snapshot) = snapshot.as_ref().filter(|_| plan.has_forecast()) {
                    let kept = self.track_demand(shard, plan, &known, snapshot, again);
                    // Only a cost that can be refused competes with other regions' requests.
                    if let Some(kept) = kept.filter(|_| charges && plan.cost > 0) {
                        self.forecast(shard, plan, &known, snapshot, kept);
                    }
                }
                if let Some(shares) = shares.as_ref().filter(|_| plan.has_rights()) {
                    let (key, label) = (&plan.key, plan.label);
                    let request =
                        self.rights_request(shard, key, plan.limit(), (label, cluster), shares);
                    plan.rights = Some(request.into());
                    // The store's record, as the newest answer showed it. It includes other sessions' use.
                    let known = shard.accounts.get(key, label);
                    plan.floor = known.map_or(Counts::default(), |known| known.counts);
                }
                // Concurrency limits have no counter, only what is held at the moment.
                if charges && !again && plan.limit().algorithm != Algorithm::Concurrency {
                    plan.countable &= plan.can_be_counted(shard, plan.label);
                }
            });
        }
        let until = self.command_deadline(shows.max(reading));
        let operations = ticket.planned.iter().map(|plan| {
            let mut operation = plan.operation(ticket.purpose, clock, until);
            operation.expires += self.expiry_jitter(plan.key, plan.limit().term());
            operation
        });
        StoreCommand { once: ticket.once, ..StoreCommand::new(operations.collect()) }
    }

    /// How much longer than needed a key's record is kept. It is the same on all nodes.
    pub(super) fn expiry_jitter(&self, key: Key, window: Window) -> Micros {
        let spread = window.usual_length().divided_by(2).min(self.settings.expiry_spread_max);
        // A fingerprint is a keyed hash, so it is evenly spread over all numbers of 64 bits.
        Micros(((u128::from(spread.0) * u128::from(key.caller.0[1])) >> 64) as u64)
    }

    /// The deadline of a command that is built now, by the store's clock. There is none if that clock is unknown.
    pub(super) fn command_deadline(&self, shows: Option<StoreTime>) -> StoreTime {
        let until = shows.zip(self.settings.call_max).map(|(shows, max)| shows + max);
        until.unwrap_or(StoreTime(u64::MAX))
    }

    /// The state of the other nodes now.
    pub(super) fn peer_snapshot(&self, now: MonoTime) -> PeerSnapshot {
        let cluster = self.cluster_time(now);
        let waits = now.since(self.began) < self.settings.reclaim_after;
        self.views.with(|views| PeerSnapshot {
            apart: if waits { Arc::clone(&views.apart) } else { Arc::default() },
            now,
            cluster,
            participants: Arc::clone(&views.participants),
            regions: Arc::clone(&views.numbers),
        })
    }

    /// The state of the other nodes, if a ticket's forecasts need it.
    fn peer_snapshot_for(&self, ticket: &CheckTicket, now: MonoTime) -> Option<PeerSnapshot> {
        let charges = ticket.purpose != Purpose::Usage;
        (charges && ticket.planned.iter().any(PlannedLimit::has_forecast))
            .then(|| self.peer_snapshot(now))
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

    /// The own region's fraction of a quantity, by its weight. If no regions are configured, all known ones have equal
    /// fractions.
    fn share(&self, snapshot: &PeerSnapshot) -> f64 {
        if self.regions.is_one() {
            return 1.0 / (1 + snapshot.regions.len()) as f64;
        }
        self.regions.share(self.own_region, self.acting(snapshot.now))
    }

    /// Units that a new node leaves to regions without a completed initial sync, which may be unreachable: their part
    /// by weight, less their known use. If no use is known, only the own region's part remains.
    fn kept_for_unmet_regions(
        &self,
        shard: &Shard,
        plan: &PlannedLimit,
        label: WindowId,
        snapshot: &PeerSnapshot,
    ) -> u64 {
        if snapshot.apart.is_empty() {
            return 0;
        }
        let known = shard.by_region(plan.key, label);
        let used = |region: Option<RegionIndex>| {
            let found = known.iter().find(|(index, _)| Some(*index) == region);
            found.map_or(0, |(_, tally)| tally.counts.net())
        };
        let part = |region: RegionNumber| self.regions.base(plan.limit().quantity, region);
        let kept = snapshot.apart.iter();
        kept.map(|(region, index)| part(*region).saturating_sub(used(*index))).sum()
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

    /// Notes a planned limit's demand, if there is enough of it. If the limit needs a forecast, returns the units that
    /// are kept for unmet regions.
    fn track_demand(
        &self,
        shard: &mut Shard,
        plan: &mut PlannedLimit,
        known: &KnownUsage,
        snapshot: &PeerSnapshot,
        again: bool,
    ) -> Option<u64> {
        let Limit { quantity, consistency, meter, .. } = *plan.limit();
        let (window, capacity) = (plan.limit().term(), plan.limit().capacity());
        let (label, now) = (plan.label, snapshot.now);
        let elapsed = snapshot.cluster.since(window.start(label));
        let used = plan.others.saturating_add(known.own_region());
        let rights = plan.has_rights();
        let kept = if rights || meter.is_some() {
            0
        } else {
            self.kept_for_unmet_regions(shard, plan, label, snapshot)
        };
        plan.ceiling = Ceiling::certain(plan.ceiling.net.saturating_sub(kept));
        let worth_it = used >= FORECAST_USED_MIN.min(capacity / 4)
            && (rights || may_be_under_way(quantity, window));
        let is_busy = STALENESS_MAX.times(used) >= elapsed;
        if worth_it
            && shard.hot_keys.get(&plan.key).is_none()
            && (is_busy || self.may_run_out(shard, plan, snapshot))
        {
            shard.watch(&plan.key, window, label, now, elapsed);
        }
        // Peers need the demand soon only where forecasts use it.
        let is_forecast = !rights || consistency.overdraft() > 0;
        let forecast = shard.hot_keys.touch(&plan.key, now)?;
        forecast.drop_replaced_sessions(&snapshot.participants);
        if meter.is_some() {
            forecast.set_window(plan.limit().window);
            forecast.note_quantity(quantity.max(capacity));
        }
        if !again && (1..=capacity).contains(&plan.cost) && !plan.suspended {
            let urgency = forecast.handle_request(now, label, plan.cost);
            if is_forecast {
                self.pace.note_demand(now, self.settings.gossip, urgency);
            }
        }
        is_forecast.then_some(kept)
    }

    /// Lowers the ceiling of a planned limit by what the other regions are expected to use meanwhile.
    fn forecast(
        &self,
        shard: &mut Shard,
        plan: &mut PlannedLimit,
        known: &KnownUsage,
        snapshot: &PeerSnapshot,
        kept: u64,
    ) {
        let Limit { quantity, window, meter, .. } = *plan.limit();
        if meter.is_some() {
            return self.forecast_meter(shard, plan, snapshot);
        }
        let (label, now) = (plan.label, snapshot.now);
        let Some(forecast) = shard.hot_keys.touch(&plan.key, now) else { return };
        let regions = 1 + snapshot.regions.len();
        let question = ForecastQuery {
            label,
            elapsed: snapshot.cluster.since(window.start(label)),
            left: window.end(label).since(snapshot.cluster),
            cost: plan.cost,
            quantity,
            others: plan.others.saturating_add(kept),
            own_region: known.own_region(),
            own_session: known.own_session,
            share: self.share(snapshot),
            evidence: regions <= EVIDENCE_REGIONS_MAX,
            chance: self.next_random(),
        };
        let sight = snapshot.forecast_peers(self);
        let urgency = if plan.has_rights() {
            forecast.note_quantity(quantity);
            plan.ceiling = Ceiling::certain(forecast.expected(&question, &sight));
            GossipUrgency::Normal
        } else {
            let (ceiling, urgency) = forecast.ceiling(&question, &sight);
            plan.ceiling = ceiling;
            urgency
        };
        self.pace.note_demand(now, self.settings.gossip, urgency);
    }

    /// Whether a key has used so much that its limit, or its region's rights, may be reached. Most callers never get
    /// there, and need no forecast.
    fn may_run_out(&self, shard: &Shard, plan: &PlannedLimit, snapshot: &PeerSnapshot) -> bool {
        let capacity = plan.limit().capacity();
        if !plan.has_rights() {
            return plan.others.saturating_add(plan.floor.used) >= capacity / 4;
        }
        let used = shard.accounts.get(&plan.key, plan.label).map_or(0, |known| known.counts.net());
        (used + plan.cost) as f64 >= self.share(snapshot) * capacity as f64 / 3.0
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

    /// Turns the result of a store call into the decision, and counts what was admitted (INV-1).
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
        if !self.is_counted_now(&ticket, &result) {
            // What the client was told is counted already. The reply still shows the store's state.
            self.release_forecast(now, &mut ticket);
            ticket.purpose = Purpose::Usage;
        }
        match result {
            Ok(StoreReply::Done { admitted, now: reading, epoch, operations }) => {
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
                        let floored = op.counts.max(plan.floor) == op.counts;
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
                    ));
                }
                let passes = operations.iter().map(|op| (op.passes, Some(op.counts)));
                self.count_check(now, &ticket, admitted, passes);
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
                    .map(|(plan, op)| plan.verdict(op.passes, op.counts, op.status, cluster));
                let mut limits = self.with_other_regions(now, &ticket, verdicts.collect());
                if ticket.purpose == Purpose::Usage {
                    self.add_rights(now, &ticket, &operations, &mut limits);
                }
                let unanswered = self.update_rights(now, &ticket, &operations, &mut limits);
                let decision = match unanswered {
                    None if !admitted => refusal::with_holds(&ticket, &operations, limits),
                    _ => plan::decision(admitted, limits, unanswered.filter(|_| !admitted)),
                };
                Completion::Decided(Decision { reservation: reservation.map(Box::new), ..decision })
            }
            // The policies have changed since: another number of limits applies.
            Ok(StoreReply::Repeated { first, .. })
                if first.answer.operations.len() != ticket.planned.len() =>
            {
                self.release_forecast(now, &mut ticket);
                Completion::IdempotencyMismatch
            }
            Ok(StoreReply::Repeated { now: reading, epoch, first, current }) => {
                // A node that admits a request must first note what the region has used.
                let is_known = ticket.planned.iter().all(|plan| plan.rights.is_none())
                    || (current.len() == ticket.planned.len()
                        && self.note_answer(answers_of(&ticket, &current)));
                if first.answer.admitted && !is_known {
                    self.release_forecast(now, &mut ticket);
                    let why = Reason::StoreUnavailable;
                    return Completion::Decided(self.answer_fallback(now, &ticket, why));
                }
                Completion::Decided(self.replay_answer(
                    now,
                    ticket,
                    epoch,
                    &aged_to(&first, reading),
                ))
            }
            Ok(StoreReply::IdempotencyMismatch { .. }) => {
                self.release_forecast(now, &mut ticket);
                Completion::IdempotencyMismatch
            }
            Ok(StoreReply::WrongWindow { now: reading, newest, .. }) => {
                self.follow_store_windows(now, &ticket, reading, &newest);
                if ticket.relabelled || ticket.is_answered() {
                    let why = Reason::StoreUnavailable;
                    return Completion::Decided(self.answer_fallback(now, &ticket, why));
                }
                self.upkeep.with(|upkeep| upkeep.relabelled += 1);
                ticket.relabelled = true;
                if let Some(early) = &ticket.early {
                    early.wait_again();
                }
                let command = self.build_command(&mut ticket, now, Some(reading));
                Completion::Retry(command, ticket)
            }
            Err(failure) => {
                let is_overload = failure == StoreFailure::Overload;
                let why = if is_overload { Reason::Overload } else { Reason::StoreUnavailable };
                let decision = self.answer_fallback(now, &ticket, why);
                let charges = ticket.purpose == Purpose::Charge;
                if charges && decision.allowed && !failure.was_not_applied() {
                    self.track_unanswered(now, &ticket);
                }
                Completion::Decided(decision)
            }
        }
    }

    /// Whether a check is counted with this result. It is not if its client was answered earlier, and that was counted.
    fn is_counted_now(&self, ticket: &CheckTicket, result: &StoreResult) -> bool {
        let was_carried_out =
            matches!(result, Ok(StoreReply::Done { .. } | StoreReply::Repeated { .. }));
        ticket.early.as_ref().is_none_or(|early| early.handle_reply(was_carried_out))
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
        let mut why = None;
        for ((plan, reply), verdict) in ticket.planned.iter().zip(replies).zip(limits) {
            let is_enforced = !plan.policy.shadow;
            let access = reply.rights.as_ref().map(|state| state.access);
            match access {
                _ if plan.suspended && is_enforced => why = Some(Reason::StoreUnavailable),
                Some(Access::Open) if can_pass && fits(plan) => {
                    let after = self.request_transfers(now, plan, reply, &snapshot);
                    let after = after.or_else(|| self.wait_for_stranded(plan, verdict, &snapshot));
                    verdict.retry_after = after.filter(|_| !reply.passes);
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

    /// Adds a check's demand and charge to this session's own slots. Limits without room in the plan are skipped, and
    /// so are refusals of callers without usage. `passes` has, for each limit, whether it alone admits the check, and
    /// the region's use by its store.
    pub(super) fn count_check(
        &self,
        now: MonoTime,
        ticket: &CheckTicket,
        admitted: bool,
        passes: impl Iterator<Item = (bool, Option<Counts>)>,
    ) {
        if ticket.purpose == Purpose::Usage {
            return;
        }
        for (plan, (passes, region)) in ticket.planned.iter().zip(passes) {
            if plan.limit().algorithm == Algorithm::Concurrency {
                // Places are not replicated, but a node that hands them out is not idle.
                self.pace.note_change(now, self.settings.gossip);
                continue;
            }
            let is_charged = admitted && passes;
            // A client that is refused could otherwise fill the tables with invented keys.
            let is_unknown_and_refused = !is_charged
                && region.is_none_or(|counts| counts.used == 0)
                && !self.with_shard(plan.key, |shard| shard.has_counts(plan.key, plan.label));
            if is_unknown_and_refused || !plan.countable {
                self.with_shard(plan.key, |shard| release_plan(shard, plan, now));
                self.pace.note_change(now, self.settings.gossip);
                continue;
            }
            if plan.cost == 0 {
                continue;
            }
            let used = if is_charged { plan.cost } else { 0 };
            // The slot of a window that is over may be deleted. A zero charge must not create it again, below the count
            // that peers have received (INV-2).
            let is_over =
                || plan.label < plan.limit().term().id_at(self.cluster_time(now)).previous();
            if used == 0 && is_over() {
                continue;
            }
            // A request that can never pass is no demand: no region has to keep units free for it.
            let can_pass = plan.cost <= plan.limit().capacity() && !plan.suspended;
            let offered = if can_pass { plan.cost } else { used };
            let add = Tally { counts: Counts { used, refunded: 0 }, offered };
            let urgency = self.with_shard(plan.key, |shard| {
                if region.is_some() {
                    let has_bucket =
                        plan.limit().bucket().is_some() && plan.limit().meter.is_none();
                    let place = (plan.key, plan.label);
                    shard.degraded.handle_answer(now, place, has_bucket, self.settling_time());
                }
                let is_mirrored = plan.limit().meter == Some(GlobalMeter::Mirror);
                if is_mirrored && used > 0 && shard.mirrors.get(&plan.key).is_none() {
                    // A refused check has removed the empty mirror meanwhile. A later one would not see this charge.
                    shard.mirror(now, (plan.key, plan.label), BucketSize::of(plan.limit()));
                }
                let watched = shard.hot_keys.get(&plan.key).is_some();
                shard.add_own(
                    &OwnUsage {
                        caller: plan.key.caller,
                        shape: plan.shape(),
                        label: plan.label,
                        quantity: plan.limit().max_per_term(),
                        add,
                        // The forecast of a watched key also needs refused demand.
                        replicate: used > 0 || watched,
                    },
                    Tick::of(now),
                );
                if is_mirrored {
                    for source in
                        [CountSource::OWN].into_iter().chain(region.map(CountSource::Store))
                    {
                        shard.update_mirror(now, (plan.key, plan.label), source, Micros::ZERO);
                    }
                }
                let own = if watched { shard.known(plan.key, plan.label).own_session } else { 0 };
                let forecast = shard.hot_keys.touch(&plan.key, now).filter(|_| !plan.suspended)?;
                if !can_pass {
                    // Others must not take this node for one that has used up the limit.
                    forecast.release(plan.label, plan.ceiling);
                    return None;
                }
                let answered = RequestResult { cost: plan.cost, passes, own_session: own, region };
                Some(forecast.handle_answer(now, plan.label, plan.ceiling, &answered))
            });
            match urgency.filter(|_| plan.rights.is_none()) {
                Some(GossipUrgency::Now) => {
                    self.pace.note_demand(now, self.settings.gossip, GossipUrgency::Now);
                }
                Some(_) => {}
                None => self.pace.note_change(now, self.settings.gossip),
            }
        }
    }

    /// Releases the units that a check holds in its limits' forecasts.
    pub(super) fn release_forecast(&self, now: MonoTime, ticket: &mut CheckTicket) {
        for plan in ticket.planned.iter_mut().filter(|plan| plan.has_forecast()) {
            let certain = Ceiling::certain(plan.ceiling.net);
            let held = mem::replace(&mut plan.ceiling, certain);
            self.with_shard(plan.key, |shard| {
                if let Some(forecast) = shard.hot_keys.touch(&plan.key, now) {
                    forecast.release(plan.label, held);
                }
            });
        }
    }

    /// Adds what is known of the other regions to verdicts: staleness, levels and, for usage, the counts of each.
    pub(super) fn with_other_regions(
        &self,
        now: MonoTime,
        ticket: &CheckTicket,
        mut limits: Vec<LimitVerdict>,
    ) -> Vec<LimitVerdict> {
        if ticket.purpose == Purpose::Usage {
            self.add_regions(now, ticket, &mut limits);
        }
        for (verdict, plan) in limits.iter_mut().zip(&ticket.planned) {
            let limit = plan.limit();
            if limit.scope == Scope::Global {
                verdict.staleness = self.stalest.age(now);
            }
            if limit.meter.is_some() {
                self.add_global_level(now, plan, verdict);
            }
        }
        limits
    }

    /// Adds the counts of each region to verdicts, and by how much each limit may be exceeded.
    fn add_regions(&self, now: MonoTime, ticket: &CheckTicket, limits: &mut [LimitVerdict]) {
        let global = |verdict: &LimitVerdict| verdict.limit().scope == Scope::Global;
        self.views.with(|views| {
            for (verdict, plan) in limits.iter_mut().zip(&ticket.planned) {
                verdict.regions = self.regions_used(now, plan, verdict, &views.regions);
                let known = global(verdict) && views.knows_all_regions();
                verdict.worst_over_admission = known.then(|| {
                    let (ages, cluster) = (views.ages(now), self.cluster_time(now));
                    let limit = (verdict.limit().term(), verdict.limit().max_per_term());
                    let exposure = self.with_shard(plan.key, |shard| {
                        shard.exposure(plan.key, limit, cluster, &ages)
                    });
                    self.max_over_admission(verdict.limit(), exposure)
                });
            }
        });
    }

    /// The most by which all regions together may exceed a limit. Without rights this is `exposure`, the units in
    /// flight. With rights it is the sum of their overdrafts, since a region spends its rights regardless of the
    /// others' use.
    pub fn max_over_admission(&self, limit: &Limit, exposure: u64) -> u64 {
        if !limit.has_rights() {
            return exposure;
        }
        self.regions.overdrafts(limit.capacity(), limit.consistency.overdraft())
    }

    fn regions_used(
        &self,
        now: MonoTime,
        plan: &PlannedLimit,
        verdict: &LimitVerdict,
        views: &[RegionFreshness],
    ) -> Vec<RegionUse> {
        let known = self.with_shard(plan.key, |shard| shard.by_region(plan.key, plan.label));
        let of = |region: RegionIndex| {
            known.iter().find(|(r, _)| *r == region).map_or(Counts::default(), |(_, t)| t.counts)
        };
        let own = self.settings.session.id.region.clone();
        // The store's record is exact for the own region. Its refunds are taken from the replicated slots.
        let refunded = of(RegionIndex::OWN).refunded;
        let net = verdict.used.saturating_sub(plan.others);
        let counts = Counts { used: net.saturating_add(refunded), refunded };
        let mut uses =
            Vec::from([RegionUse { region: own, counts, staleness: Some(Micros::ZERO) }]);
        if verdict.limit().scope == Scope::Global {
            uses.extend(views.iter().map(|view| RegionUse {
                region: view.name.clone(),
                counts: of(view.region),
                staleness: view.staleness(now),
            }));
            self.weigh_regions(now, plan, views, &mut uses);
        }
        uses
    }

    pub(super) fn check_invariant(&self, invariant: Invariant, condition: bool) -> bool {
        if !condition {
            assert!(!self.settings.strict_invariants, "{invariant} is broken");
            self.upkeep.with(|upkeep| *upkeep.broken.entry(invariant).or_default() += 1);
        }
        condition
    }
}

/// Releases what the plan of a limit has taken, if its check is not counted: units of a forecast, and an empty mirror.
fn release_plan(shard: &mut Shard, plan: &PlannedLimit, now: MonoTime) {
    if let Some(forecast) = shard.hot_keys.touch(&plan.key, now) {
        forecast.release(plan.label, plan.ceiling);
    }
    shard.mirrors.remove_if(&plan.key, |mirror| mirror.level(now) == 0.0);
}

/// The replies to a ticket's operations under rights, with their keys and windows.
///
/// It leaves out peeks at rights that renew. The store has not written their renewal, and a floor must not do so.
pub(super) fn answers_of<'a>(
    ticket: &'a CheckTicket,
    replies: &'a [OperationReply],
) -> impl Iterator<Item = (Key, Window, WindowId, &'a OperationReply)> {
    let planned = ticket.planned.iter().zip(replies);
    let planned = planned.filter(|(plan, reply)| reply.rights.is_some() && plan.peeked.is_none());
    planned.map(|(plan, reply)| (plan.key, plan.limit().term(), plan.label, reply))
}
