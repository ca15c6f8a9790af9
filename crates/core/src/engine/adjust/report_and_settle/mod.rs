//! Updates record usage that is only known after the fact: reports, settlements and queued refunds.
//!
//! The store keeps each request's [`Progress`], which commands advance by compare-and-set, charging only the
//! difference. Updates can therefore be retried on any node and applied in any order.
//!
//! An update cannot be denied, so it needs no two-phase commit: each store server gets its own command. Updates are
//! queued while the store is unavailable.

use alloc::{boxed::Box, string::String, vec::Vec};

use self::unheld::RefundState;
use super::{
    Engine, PendingUsage,
    request_path::idempotency::idempotency_of,
    reservations::{SETTLEMENT_RETENTION, SHORT_TTL},
};
use crate::{
    algorithm::Rule,
    check::{
        CheckLimits, CheckOptions, CheckSubject, Decision, LimitCharge, LimitVerdict, MatchedLimit,
        PendingCheck, PlanError, Purpose, Reason, Reservation,
        plan::{PlannedLimit, WindowValidity},
        units::{slot_of, units_of},
    },
    guard::{Guard, GuardFamily},
    ids::{Key, Secret, StoreEpoch},
    policy::{Algorithm, PolicySet, cost_in},
    store::{
        Amounts, HoldTerms, Idempotency, LimitKind, OnExpiry, OpKind, Operation, Progress,
        ProgressChange, StoreCommand, StoreShard,
    },
    time::{Micros, MonoTime, StoreTime, WindowId},
};

pub use import::{ImportFailure, WindowUsage};
pub use queue::{MAX_UPDATES, UpdateStats};

pub(super) mod handoff;
mod import;
pub(crate) mod queue;
mod reply;
mod response;
mod unheld;

/// How long the store remembers a report or refund without an idempotency key, so that its node can send it again.
const UNKEYED_TTL: Micros = Micros::from_secs(60);

/// The next step of a report or settlement.
#[derive(Debug)]
pub enum UpdateStep {
    /// Send the command to the store, then call [`Engine::handle_update`].
    Send(StoreCommand, Box<PendingUpdate>),
    /// Return this result to the client.
    Done(Result<Box<Settlement>, UpdateError>),
}

/// The result of a report or settlement.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Settlement {
    /// Units that stay charged for the request so far.
    pub charged: u64,
    /// The amount that stays charged in each of the reservation's named units.
    pub costs: Vec<(String, u64)>,
    /// The state of the limits after the update. It is `allowed` if capacity remains and `degraded` if the update was
    /// queued. It includes the reservation if that is still open.
    pub decision: Decision,
}

impl Settlement {
    /// Returns a settlement without named units, for test doubles.
    #[doc(hidden)]
    pub const fn new(charged: u64, decision: Decision) -> Self {
        Self { charged, costs: Vec::new(), decision }
    }
}

/// Why a report or a settlement was not accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UpdateError {
    /// The reservation has expired, or belongs to another region.
    Expired,
    /// The idempotency key was already used for a different request.
    IdempotencyMismatch,
    /// The node's update queue is full.
    Full,
}

/// An update in flight. Hand it back with the store's result exactly once.
#[derive(Debug)]
#[must_use = "an update is counted only once the pending call is completed"]
pub struct PendingUpdate {
    idempotency: Idempotency,
    /// Whether the client can repeat it under the same ID.
    is_repeatable: bool,
    reservation: Option<Reservation>,
    /// The progress that the client sent. Each part computes its own `kept`.
    goal: Progress,
    /// The progress that was charged before, as far as the node knows. The store may have lost it.
    known: Progress,
    /// The latest known end of the reservation.
    ends: StoreTime,
    /// Whether the command in flight only reads when the reservation was last renewed.
    reads_renewal: bool,
    arrived: MonoTime,
    /// How long it had already waited at other nodes, if it was handed off.
    age_on_arrival: Micros,
    /// The latest goal that was queued and acknowledged to the client.
    queued: Option<Progress>,
    /// The windows in which its latest usage was queued. Empty until then.
    windows: Vec<(Key, WindowId)>,
    /// The keys in response order.
    keys: Vec<Key>,
    parts: Vec<UpdatePart>,
    /// How many parts are written.
    written: usize,
    /// Attempts at the next part since the update last left the queue.
    tries: u8,
}

/// The limits of an update whose records are on one server.
#[derive(Debug)]
struct UpdatePart {
    store_shard: StoreShard,
    check: PendingCheck,
    /// The slot for each limit in the check.
    slots: Vec<usize>,
    /// The reservation's charges, including those of limits that no longer exist.
    holds: Vec<LimitCharge>,
    /// The progress that the store is expected to have.
    stored: Option<Progress>,
    /// Whether the store has confirmed `stored`.
    is_read: bool,
    /// If the store no longer has the holds, the held units that stay charged.
    kept_without_hold: Option<Amounts>,
    /// Set once the reservation is known to be open although the store has evicted an empty hold.
    skips_empty_holds: bool,
    /// Whether a command got no reply. If the store applied it, no node has seen the result.
    is_unanswered: bool,
    /// The update's age when the first such command was built. Zero if that happened at another node.
    unanswered_at_age: Micros,
    /// Units that the last command left out, because they may have been charged already.
    uncertain_units: u64,
    refund: RefundState,
    /// If the last command has refunds, the newest epoch known when it was built.
    refunded_in: Option<StoreEpoch>,
    /// When the store first had too little usage for the refunds.
    short_since: Option<MonoTime>,
    /// The progress and the verdicts, once it is written.
    result: (Progress, Vec<LimitVerdict>),
}

impl UpdatePart {
    fn plan_of(&self, key: Key) -> Option<&PlannedLimit> {
        self.check.planned.iter().find(|plan| plan.key == key)
    }

    fn is_slot(&self, key: Key) -> bool {
        self.plan_of(key).is_some_and(|plan| plan.limit().algorithm == Algorithm::Concurrency)
    }

    /// Whether a hold has nothing to refund: its estimate was 0, or partial settlements have used it up.
    fn is_empty_hold(&self, key: Key) -> bool {
        // A concurrency slot stays taken, however much the request has used.
        let kept = self.stored.filter(|_| !self.is_slot(key)).unwrap_or_default().kept;
        self.holds.iter().any(|hold| hold.key == key && hold.cost <= kept.get(hold.slot))
    }

    /// Sets each limit's cost to zero, and returns their previous sum.
    fn take_costs(&mut self) -> u64 {
        self.check.planned.iter_mut().map(|plan| core::mem::take(&mut plan.cost)).sum()
    }

    /// Sets each limit's cost to the usage beyond the reservation that has not been charged yet.
    fn set_costs(&mut self, progress: Progress, known: Progress) {
        let stored = self.stored.unwrap_or_default();
        for (plan, &slot) in self.check.planned.iter_mut().zip(&self.slots) {
            let reserved = reserved_of(&self.holds, plan.key);
            let beyond = |progress: Progress| {
                progress.used.get(slot).saturating_sub(progress.kept.get(slot).min(reserved))
            };
            plan.cost = match plan.limit().algorithm {
                Algorithm::Concurrency => 0,
                _ => beyond(progress).saturating_sub(beyond(stored).max(beyond(known))),
            };
        }
    }
}

fn pinned_window(windows: &[(Key, WindowId)], plan: &PlannedLimit) -> WindowId {
    windows.iter().find(|(key, _)| *key == plan.key).map_or(plan.window_id, |(_, id)| *id)
}

fn reserved_of(holds: &[LimitCharge], key: Key) -> u64 {
    holds.iter().find(|hold| hold.key == key).map_or(0, |hold| hold.cost)
}

impl PendingUpdate {
    fn reserved(&self) -> Amounts {
        self.reservation.as_ref().map(Reservation::reserved).unwrap_or_default()
    }

    /// Records the planned windows, so that the usage counts in them however long it waits.
    fn pin_windows(&mut self) {
        if self.windows.is_empty() {
            let plans = self.parts.iter().flat_map(|part| &part.check.planned);
            self.windows = plans.map(|plan| (plan.key, plan.window_id)).collect();
        }
    }

    /// For each limit of a part, the usage that was acknowledged to the client but is not written.
    fn unwritten_in(&self, part: &UpdatePart) -> impl Iterator<Item = PendingUsage> {
        let acknowledged = self.queued.unwrap_or_default().used;
        let written = self.known.used.max(part.stored.unwrap_or_default().used);
        part.check.planned.iter().zip(&part.slots).map(move |(plan, &slot)| PendingUsage {
            key: plan.key,
            window_id: pinned_window(&self.windows, plan),
            units: match plan.limit().algorithm {
                Algorithm::Concurrency => 0,
                _ => acknowledged.get(slot).saturating_sub(written.get(slot)),
            },
            in_doubt: part.is_unanswered || self.reservation.is_some(),
        })
    }

    fn unwritten(&self) -> impl Iterator<Item = PendingUsage> {
        self.parts[self.written..].iter().flat_map(|part| self.unwritten_in(part))
    }

    /// Its unwritten usage, and an empty entry for each window in which it may refund a hold.
    fn pending(&self) -> impl Iterator<Item = PendingUsage> {
        let holds = self.parts[self.written..].iter().flat_map(|part| &part.holds);
        self.unwritten().chain(holds.map(|&LimitCharge { key, window_id, .. }| PendingUsage {
            key,
            window_id,
            units: 0,
            in_doubt: true,
        }))
    }

    /// The time since the client sent it.
    fn age(&self, now: MonoTime) -> Micros {
        now.since(self.arrived) + self.age_on_arrival
    }

    /// Takes over the goal of another update of the same request.
    fn absorb(&mut self, other: &Self) {
        let latest = self.arrived.max(other.arrived);
        if other.age(latest) > self.age(latest) {
            self.arrived = other.arrived;
            self.age_on_arrival = other.age_on_arrival;
        }
        self.ends = self.ends.max(other.ends);
        if !self.goal.is_final {
            let used = self.goal.used.max(other.goal.used);
            if used != self.goal.used {
                self.windows.clone_from(&other.windows);
            }
            self.goal.used = used;
            self.goal.is_final = other.goal.is_final;
            self.written = 0;
        }
        if !self.is_unanswered() && other.known.used.sum() > self.known.used.sum() {
            self.known = other.known;
        }
    }

    /// Whether the store may have applied the next part without replying, and forgotten its key since.
    fn may_charge_twice(&self, now: MonoTime) -> bool {
        let part = &self.parts[self.written];
        part.is_unanswered && self.age(now) >= part.unanswered_at_age + self.idempotency.ttl
    }

    fn is_unanswered(&self) -> bool {
        self.parts.iter().any(|part| part.is_unanswered)
    }

    /// The progress that the next part's command will store. Usage only grows, so a late update cannot roll it back.
    fn next_progress(&self) -> Progress {
        let part = &self.parts[self.written];
        let used = self.goal.used.max(self.known.used).max(part.stored.unwrap_or_default().used);
        let kept = part.kept_without_hold.unwrap_or(used.min(self.reserved()));
        Progress { used, kept, ..self.goal }
    }

    /// Whether a command fails without this hold. A slot may expire before the rest of its reservation.
    fn needs_hold(&self, key: Key) -> bool {
        let part = &self.parts[self.written];
        if self.is_unheld()
            || part.kept_without_hold.is_some()
            || (part.skips_empty_holds && part.is_empty_hold(key))
        {
            return false;
        }
        if !part.is_slot(key) {
            return true;
        }

        // A reservation that holds only concurrency slots expires when its last slot does.
        let window =
            |part: &UpdatePart, key| Some(part.plan_of(key)?.limit().window.nominal_length());
        let own_window = window(part, key);
        self.parts.iter().all(|part| {
            part.holds
                .iter()
                .all(|hold| part.is_slot(hold.key) && window(part, hold.key) <= own_window)
        })
    }
}

impl<G: GuardFamily> Engine<G> {
    /// Starts a report, which charges the subject's cost or per-unit costs to every matching limit, even beyond its
    /// quota.
    pub fn report(
        &self,
        policies: &PolicySet,
        secret: &Secret,
        now: MonoTime,
        subject: CheckSubject<'_>,
        options: &CheckOptions<'_>,
    ) -> Result<UpdateStep, PlanError> {
        let mut planned = CheckLimits::find(policies, secret, &[subject], options)?.planned;
        planned.retain(|plan| !plan.policy.is_ban());
        if !options.costs.is_empty() {
            // One policy may limit tokens and parallel calls, and the call has ended when its tokens are known.
            planned.retain(|plan| plan.limit().algorithm != Algorithm::Concurrency);
        }
        if let Some(plan) =
            planned.iter().find(|plan| plan.limit().algorithm == Algorithm::Concurrency)
        {
            return Err(PlanError::ReportOnConcurrencyLimit { limit: plan.limit().name.clone() });
        }
        let units = units_of(&planned);
        let used = Amounts::from_fn(|slot| match slot.checked_sub(1) {
            None => subject.cost,
            Some(at) => units.get(at).and_then(|unit| cost_in(options.costs, unit)).unwrap_or(0),
        });
        let check = PendingCheck::new(Purpose::Report, planned, now);
        let idempotency = match options.idempotency_key {
            Some((name, ttl)) => {
                idempotency_of(name, ttl, 0, secret, &[subject], options.costs, &check)
            }
            None => self.unkeyed_idempotency(),
        };
        let mut pending = self.pending_update(now, idempotency, check.planned, &units, None);
        pending.is_repeatable = options.idempotency_key.is_some();
        Ok(self.begin_update(now, pending, used, true))
    }

    /// A key for a request whose client sent none. A store without a timeout loses no reply, and need not keep it.
    pub(super) fn unkeyed_idempotency(&self) -> Idempotency {
        self.node.random_idempotency(
            self.node.settings.max_call_time.map_or(Micros::ZERO, |_| UNKEYED_TTL),
        )
    }

    /// Starts a report of `cost` to each of these limits.
    ///
    /// The store keeps no idempotency record, since denied clients trigger these reports and could fill it. A report
    /// whose reply is lost therefore cannot be retried, and counts as uncertain.
    pub fn report_matched(&self, now: MonoTime, limits: &[MatchedLimit], cost: u64) -> UpdateStep {
        let planned = limits.iter().map(MatchedLimit::plan).collect();
        let mut pending = self.pending_update(
            now,
            self.node.random_idempotency(Micros::ZERO),
            planned,
            &[],
            None,
        );
        pending.is_repeatable = false;
        self.begin_update(now, pending, cost.into(), true)
    }

    /// Starts a settlement for a request that has used `actual` units so far, which may be more or less than it
    /// reserved. Unless `is_final` is set, the reservation stays open and its TTL restarts.
    pub fn settle(
        &self,
        policies: &PolicySet,
        now: MonoTime,
        reservation: Reservation,
        actual: impl Into<Amounts>,
        is_final: bool,
    ) -> UpdateStep {
        let planned = PlannedLimit::of_reservation(policies, &reservation);
        self.begin_settlement(now, planned, reservation, actual.into(), is_final)
    }

    /// Queues the final settlement of a reservation whose token never reached its client. The estimate stays charged
    /// only if the client `was_admitted`.
    pub(crate) fn settle_unclaimed(
        &self,
        now: MonoTime,
        check: &PendingCheck,
        reservation: Reservation,
        was_admitted: bool,
    ) -> Result<(), UpdateError> {
        let planned = check
            .planned
            .iter()
            .filter(|plan| reservation.charged.iter().any(|charge| charge.key == plan.key))
            .map(|plan| PlannedLimit { hold: None, denied: 0, ..plan.clone() })
            .collect();
        let actual = if was_admitted { reservation.reserved() } else { Amounts::default() };

        self.queue_step(now, self.begin_settlement(now, planned, reservation, actual, true))
    }

    /// Queues an update instead of sending its first command. Fails if the queue is full.
    pub fn queue_step(&self, now: MonoTime, step: UpdateStep) -> Result<(), UpdateError> {
        match step {
            UpdateStep::Send(_, pending) => {
                self.queue_update(now, pending, Reason::StoreUnavailable)
            }
            UpdateStep::Done(result) => result,
        }
        .map(drop)
    }

    fn begin_settlement(
        &self,
        now: MonoTime,
        planned: Vec<PlannedLimit>,
        reservation: Reservation,
        actual: Amounts,
        is_final: bool,
    ) -> UpdateStep {
        let is_held = |charge: &LimitCharge| actual.get(charge.slot) <= charge.cost;
        let is_simple =
            is_final && reservation.unheld_in.is_none() && reservation.charged.iter().all(is_held);
        let kept = if is_simple && reservation.ttl <= SHORT_TTL {
            SHORT_TTL
        } else {
            SETTLEMENT_RETENTION
        };
        // Middleware releases a slot for every request, so these records must not pile up.
        let is_slot = |plan: &PlannedLimit| plan.limit().algorithm == Algorithm::Concurrency;
        let is_release = is_simple && planned.iter().all(is_slot);
        let ttl = if is_release { SHORT_TTL } else { reservation.renews_for() + kept };
        let idempotency = reservation.idempotency(ttl);
        let mut pending = self.pending_update(now, idempotency, planned, &[], Some(reservation));
        if self.is_unheld_expired(now, &pending) {
            // The token may predate a renewal, which the stored progress would show.
            pending.reads_renewal = true;
            pending.goal = Progress { used: actual, is_final, ..Progress::default() };
            return self.continue_update(now, pending, None);
        }
        self.begin_update(now, pending, actual, is_final)
    }

    /// Creates a pending update with no goal yet. `units` applies to reports only, since a reservation has its own
    /// slots.
    fn pending_update(
        &self,
        now: MonoTime,
        idempotency: Idempotency,
        mut planned: Vec<PlannedLimit>,
        units: &[String],
        reservation: Option<Reservation>,
    ) -> Box<PendingUpdate> {
        let holds = reservation.as_ref().map_or(&[][..], |reservation| &reservation.charged);
        let keys: Vec<Key> =
            holds.iter().map(|hold| hold.key).chain(planned.iter().map(|plan| plan.key)).collect();
        let mut parts: Vec<UpdatePart> = Vec::new();
        for store_shard in keys.iter().map(|key| self.node.store_shard_of(key.caller)) {
            if parts.iter().any(|part| part.store_shard == store_shard) {
                continue;
            }
            let is_here = |key: Key| self.node.store_shard_of(key.caller) == store_shard;
            let planned: Vec<_> = planned.extract_if(.., |plan| is_here(plan.key)).collect();
            let slots = planned.iter().map(|plan| match &reservation {
                Some(reservation) => reservation.slot_of(plan.key),
                None => slot_of(units, plan.limit()),
            });
            parts.push(UpdatePart {
                store_shard,
                slots: slots.collect(),
                check: PendingCheck::new(Purpose::Report, planned, now),
                holds: holds.iter().copied().filter(|hold| is_here(hold.key)).collect(),
                stored: None,
                is_read: false,
                kept_without_hold: None,
                skips_empty_holds: false,
                is_unanswered: false,
                unanswered_at_age: Micros::ZERO,
                uncertain_units: 0,
                refund: RefundState::Ready,
                refunded_in: None,
                short_since: None,
                result: Default::default(),
            });
        }
        let ends = reservation.as_ref().map(|open| open.ends.max(open.renewed_until));
        Box::new(PendingUpdate {
            idempotency,
            is_repeatable: true,
            goal: Progress::default(),
            known: reservation.as_ref().map(Reservation::progress).unwrap_or_default(),
            ends: ends.unwrap_or_default(),
            reads_renewal: false,
            reservation,
            arrived: now,
            age_on_arrival: Micros::ZERO,
            queued: None,
            windows: Vec::new(),
            keys,
            parts,
            written: 0,
            tries: 0,
        })
    }

    fn begin_update(
        &self,
        now: MonoTime,
        mut pending: Box<PendingUpdate>,
        used: Amounts,
        is_final: bool,
    ) -> UpdateStep {
        self.updates.with(|updates| updates.recall(now, &mut pending));
        if self.is_unheld_expired(now, &pending) {
            return UpdateStep::Done(Err(UpdateError::Expired));
        }
        let known = pending.known;
        let writer = self.node.hold_id().0;
        pending.goal = if known.is_final {
            Progress { writer, ..known }
        } else {
            Progress { used, kept: Amounts::default(), is_final, writer }
        };
        for part in &mut pending.parts {
            part.stored = (known.used.sum() > 0 && !known.is_final).then_some(known);
        }
        // Do not overtake a queued update, which may have a write to account for.
        if let Some(earlier) = self.updates.with(|updates| updates.take_earlier(&pending)) {
            let later = core::mem::replace(&mut pending, earlier);
            pending.absorb(&later);
        }
        self.continue_update(now, pending, None)
    }

    /// Returns the next part's command, or the response once all parts are written. The command's deadline counts from
    /// `reading`, if that is ahead of the store's estimated clock.
    fn continue_update(
        &self,
        now: MonoTime,
        mut pending: Box<PendingUpdate>,
        reading: Option<StoreTime>,
    ) -> UpdateStep {
        if pending.written == pending.parts.len() {
            return UpdateStep::Done(Ok(self.finish_update(now, *pending)));
        }
        pending.tries += 1;
        let progress = pending.next_progress();
        let mut operations = self.hold_operations(now, &pending, progress);
        let may_charge_twice = pending.may_charge_twice(now);
        let is_refund = pending.is_refund();
        let part = &mut pending.parts[pending.written];
        part.set_costs(progress, pending.known);
        part.uncertain_units = if may_charge_twice { part.take_costs() } else { 0 };
        let mut reports = self.build_command(&mut part.check, now, reading).operations;
        self.backdate(part, &pending.windows, &mut reports);
        // A client that retries a refund replays this response, and expects one reply per limit.
        if !is_refund {
            operations.append(&mut reports);
        }

        let has_refunds = operations.iter().any(|op| matches!(op.op_kind, OpKind::Refund { .. }));
        part.refunded_in =
            has_refunds.then(|| self.node.epoch_of(part.store_shard).unwrap_or_default());
        let change = if pending.reads_renewal || matches!(part.refund, RefundState::InDoubt(_)) {
            ProgressChange::read_only(progress)
        } else {
            ProgressChange { from: part.stored, to: progress }
        };

        // Further commands must not count as new demand.
        part.check.is_retry = true;
        let command = StoreCommand {
            idempotency: Some(Idempotency { nonce: progress.used.get(0), ..pending.idempotency }),
            progress: Some(Box::new(change)),
            ..StoreCommand::new(operations)
        };
        UpdateStep::Send(command, pending)
    }

    /// Moves reports back to the windows in which they were queued. Removes the usage of windows that are no longer
    /// retained, which nothing could read.
    fn backdate(
        &self,
        part: &mut UpdatePart,
        windows: &[(Key, WindowId)],
        reports: &mut [Operation],
    ) {
        for (plan, report) in part.check.planned.iter_mut().zip(reports) {
            let window_id = pinned_window(windows, plan);
            // The request's date may name a billing period that the region has already left.
            let is_superseded = window_id.next() == plan.period.earliest;
            if window_id >= plan.window_id || plan.cost == 0 || is_superseded {
                continue;
            }

            if window_id.next() == plan.window_id {
                plan.window_id = window_id;
                plan.strict.allocation =
                    plan.strict.allocation.map(|_| self.escrow.request(plan.limit(), window_id));
                report.window_id = window_id;
                report.newest_only = false;
                // The store evaluates this rule only in a record's newest window.
                if report.limit_kind.rule().is_some_and(Rule::needs_previous_window) {
                    report.limit_kind = LimitKind::Count;
                }
            } else if plan.limit().bucket().is_none() {
                // A bucket is still charged, because its level can outlast many windows.
                plan.cost = 0;
                report.op_kind = OpKind::Report { cost: 0 };
            }
        }
    }

    /// The operations that end or extend the holds of the next part.
    fn hold_operations(
        &self,
        now: MonoTime,
        pending: &PendingUpdate,
        progress: Progress,
    ) -> Vec<Operation> {
        let Some(reservation) = &pending.reservation else { return Vec::new() };
        let part = &pending.parts[pending.written];
        let kept_before = part.stored.unwrap_or_default().kept;
        let id = reservation.id;
        let ttl = reservation.renews_for();
        let hold = HoldTerms { id, ttl, on_expiry: OnExpiry::Refund };
        let operation = |charge: &LimitCharge| {
            if let Some(refund) = self.unheld_refund(now, pending, charge, progress) {
                return refund;
            }
            let plan = part.plan_of(charge.key);
            let keep = progress.kept.get(charge.slot).saturating_sub(kept_before.get(charge.slot));
            let op_kind = match plan.filter(|_| part.is_slot(charge.key)) {
                _ if progress.is_final => OpKind::Settle { hold, keep },
                None => OpKind::Extend { hold, keep },
                // A slot stays held, renewed for at most its limit's window length.
                Some(place) => {
                    let ttl = hold.ttl.min(place.limit().window.nominal_length());
                    OpKind::Extend { hold: HoldTerms { ttl, ..hold }, keep: 0 }
                }
            };
            let LimitCharge { key, window_id, .. } = *charge;
            let clock = self.node.clock.with(|clock| clock.store_offset(now));
            // The limit may no longer exist.
            let limit_kind = plan.map_or(LimitKind::Count, |plan| {
                WindowValidity::of(plan.limit().window, window_id, clock).limit_kind(plan.limit())
            });
            let enforce = pending.needs_hold(key);
            Operation { enforce, ..Operation::new(key, window_id, limit_kind, op_kind) }
        };
        part.holds.iter().map(operation).collect()
    }
}
