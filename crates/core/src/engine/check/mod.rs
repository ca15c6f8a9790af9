//! Checks. This is the first half: the limits that apply become one command for the store.

use alloc::boxed::Box;
use core::{mem, sync::atomic::Ordering};

use self::idempotency::{LocalLookup, idempotency_of};
use super::Engine;
use crate::{
    check::{
        CheckLimits, CheckOptions, CheckSubject, CheckTicket, Decision, PlanError, Purpose,
        plan::PlannedLimit,
    },
    guard::{Guard, GuardFamily},
    ids::Secret,
    policy::{Algorithm, PolicySet, Scope},
    store::{COUNT_MAX, Idempotency, StoreCommand},
    time::{Micros, MonoTime, StoreTime},
};

mod ban;
pub(crate) mod complete;
mod estimate;
mod fallback;
pub(crate) mod idempotency;
pub(crate) mod reconcile;
pub(crate) mod refusals;
mod usage;

/// The result of planning a check.
#[derive(Debug)]
pub enum CheckPlan {
    /// No policy applies: the request passes without a store call.
    Unmatched,
    /// A tier or an override has lifted every limit that would apply: the request passes without a store call.
    Unlimited,
    /// Send the command to the store, then [`Engine::complete`] the ticket.
    Send(StoreCommand, CheckTicket),
    /// An earlier answer is repeated: one that this idempotency key got without the store, or a refusal from memory.
    Replayed(Box<Decision>),
    /// The idempotency key was used before for another request.
    IdempotencyMismatch,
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
        if let Some((name, ttl)) = options.idempotency_key {
            let nonce = ticket.reserve.map_or_else(|| self.node.hold_id(), |reserve| reserve.id);
            let idempotency =
                idempotency_of(name, ttl, nonce.0, secret, subjects, options.costs, &ticket);
            ticket.idempotency = Some(idempotency);
            match self.local_answers.find(now, &idempotency) {
                Some(LocalLookup::Same(decision)) => {
                    return CheckPlan::Replayed(Box::new(decision));
                }
                Some(LocalLookup::Other) => return CheckPlan::IdempotencyMismatch,
                None => {}
            }
        }
        if let Some(refusal) = self.refusals.recall(now, &ticket) {
            return CheckPlan::Replayed(refusal);
        }
        let mut slot_id = ticket.idempotency.map(|key| Idempotency::hold_id(key.nonce));
        for plan in &mut ticket.planned {
            plan.hold = self.reservations.hold_terms(plan, ticket.reserve, &mut slot_id);
        }
        let command = self.build_command(&mut ticket, now, None);
        CheckPlan::Send(command, ticket)
    }

    /// Builds the command for the windows that are current at `now`. `reading` is the newest reading of the store's clock.
    ///
    /// Commands have a deadline, so that the store does not apply one long after its client has stopped waiting.
    pub(super) fn build_command(
        &self,
        ticket: &mut CheckTicket,
        now: MonoTime,
        reading: Option<StoreTime>,
    ) -> StoreCommand {
        let (cluster, clock, shows) = self.node.clock.with(|clock| {
            let cluster = clock.cluster_time(now);
            (cluster, clock.store_offset_at(now, cluster), clock.store_time(now))
        });
        ticket.sent_at = now;
        let has_strict = ticket.planned.iter().any(PlannedLimit::is_strict);
        let again = ticket.is_retry;
        let charges = ticket.purpose == Purpose::Charge;
        // Read before the weights themselves, which may be loaded in between.
        let awaits_weights = has_strict && !self.node.regions.is_loaded();
        let suspended = charges && has_strict && (awaits_weights || self.escrow.is_suspended(now));
        let has_fallen_back = self.has_fallen_back.load(Ordering::Relaxed);
        for plan in &mut ticket.planned {
            let window_id = plan.window().id_at(cluster).max(plan.required_window);
            let is_same_window = mem::replace(&mut plan.window_id, window_id) == window_id;
            self.credits.apply_known(plan, is_same_window);
            plan.ceiling =
                if plan.policy.counts_unlimited() { COUNT_MAX } else { plan.limit().capacity() };
            plan.suspended = suspended && plan.is_strict();
            plan.awaits_weights = plan.suspended && awaits_weights;
            plan.allocation = (plan.is_strict() && self.node.regions.share_limits())
                .then(|| self.escrow.request(plan.limit(), window_id));
            let may_be_hot = charges && self.peers.has_any() && plan.limit().scope == Scope::Global;
            let may_be_spent = charges
                && !again
                && self.node.settings.cached_max > 0
                && plan.limit().algorithm == Algorithm::FixedWindow
                && plan.allocation.is_none()
                && !plan.policy.shadow;
            plan.is_spent = false;
            plan.shares_last =
                if may_be_hot { self.peers.shares_last(plan.limit()) } else { Micros::ZERO };
            let is_starting = charges && self.keeps_for_unmet_regions(plan.limit(), now);
            if !may_be_hot && !may_be_spent && !has_fallen_back && !is_starting {
                continue;
            }
            self.node.with_shard(plan.key, |shard| {
                if let Some(shape) = self.node.shape_of(plan.limit()) {
                    // The store lacks what this node has admitted without it.
                    let unwritten =
                        shard.unwritten.units(plan.key, &shape, plan.window_id, cluster);
                    plan.ceiling = plan.ceiling.saturating_sub(unwritten);
                    plan.is_spent = may_be_spent && {
                        let known = shard.cache.total(&plan.key, plan.window_id);
                        known > 0 && known.saturating_add(plan.needed()) > plan.ceiling
                    };
                }
                let ceiling = plan.ceiling;
                if may_be_hot && !plan.suspended {
                    self.forecast(shard, plan, now, cluster, !again);
                }
                if is_starting {
                    let kept = self.kept_for_unmet_regions(shard, plan, cluster);
                    plan.ceiling = plan.ceiling.min(ceiling.saturating_sub(kept));
                }
            });
        }
        let until = self.node.command_deadline(shows.max(reading));
        let operations =
            ticket.planned.iter().map(|plan| plan.operation(ticket.purpose, clock, until));
        StoreCommand { idempotency: ticket.idempotency, ..StoreCommand::new(operations.collect()) }
    }
}
