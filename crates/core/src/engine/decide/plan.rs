//! The first half of a [check](crate::check): the matching limits become one store command.

use core::{mem, sync::atomic::Ordering};

use super::{CheckPlan, idempotency::idempotency_of};
use crate::{
    check::{
        CheckLimits, CheckOptions, CheckSubject, PendingCheck, Purpose, Reason, plan::PlannedLimit,
    },
    engine::Engine,
    ids::Secret,
    lock::{Lock, LockFamily},
    policy::{Algorithm, Scope},
    store::{Idempotency, StoreCommand},
    time::{ClusterTime, Micros, MonoTime, StoreTime},
};

/// The conditions that all limits of one command are planned under.
#[derive(Clone, Copy)]
struct Attempt {
    now: MonoTime,
    cluster: ClusterTime,
    charges: bool,
    is_retry: bool,
    /// Whether this node has ever decided without its store.
    has_fallen_back: bool,
}

impl<L: LockFamily> Engine<L> {
    /// Plans one all-or-nothing command over the limits that [`CheckLimits::find`] has found, with the same secret,
    /// subjects and options.
    pub fn plan(
        &self,
        CheckLimits { planned, has_matched, .. }: CheckLimits,
        secret: &Secret,
        now: MonoTime,
        subjects: &[CheckSubject<'_>],
        purpose: Purpose,
        options: &CheckOptions<'_>,
    ) -> CheckPlan {
        if planned.is_empty() {
            return if has_matched { CheckPlan::Unlimited } else { CheckPlan::Unmatched };
        }
        let mut pending =
            PendingCheck { reserve: options.reserve, ..PendingCheck::new(purpose, planned, now) };
        if let Some((name, ttl)) = options.idempotency_key {
            let nonce = pending.reserve.map_or_else(|| self.node.hold_id(), |reserve| reserve.id);
            let idempotency =
                idempotency_of(name, ttl, nonce.0, secret, subjects, options, &pending);
            pending.idempotency = Some(idempotency);
            if let Some(known) = self.local_decisions.find(now, &idempotency) {
                return known;
            }
        } else if options.id.is_some() && pending.planned.iter().any(|plan| plan.limit().billed) {
            pending.id = options.id;
        }
        if let Some(denial) = self.denials.recall(now, &pending) {
            return CheckPlan::Replayed(denial);
        }
        let mut slot_id = pending.idempotency.map(|key| Idempotency::hold_id(key.nonce));
        for plan in &mut pending.planned {
            plan.hold = self.reservations.hold_terms(plan, options, &mut slot_id);
        }
        let command = self.build_command(&mut pending, now, None);
        CheckPlan::Send(command, pending)
    }

    /// Plans a command that charges nothing, and gets [`Repeated`](crate::store::StoreReply::Repeated) if the store has
    /// admitted this check or report under its idempotency key. Returns `None` if it has no key or no limit.
    pub fn plan_attempt_lookup(
        &self,
        CheckLimits { planned, .. }: CheckLimits,
        secret: &Secret,
        now: MonoTime,
        subjects: &[CheckSubject<'_>],
        purpose: Purpose,
        options: &CheckOptions<'_>,
    ) -> Option<StoreCommand> {
        let (name, _) = options.idempotency_key?;
        // The key is stored with the first limit's record.
        let first = planned.into_iter().find(|plan| {
            let skips_slots = purpose == Purpose::Report;
            !(skips_slots && plan.limit().algorithm == Algorithm::Concurrency)
        })?;
        let mut pending = PendingCheck {
            reserve: options.reserve,
            ..PendingCheck::new(purpose, [first].into(), now)
        };
        let key = idempotency_of(name, Micros::ZERO, 0, secret, subjects, options, &pending);

        (pending.purpose, pending.idempotency) = (Purpose::Usage, Some(key));
        Some(self.build_command(&mut pending, now, None))
    }

    /// Counts billed units that a retry has left out, because its first attempt may have charged them.
    pub fn count_doubtful_retry(&self, units: u64) {
        self.node.count_uncertain(units);
    }

    /// Builds the command for the windows that are current at `now`. `reading` is the newest reading of the store's clock.
    ///
    /// Commands have a deadline, so that the store does not apply one after its client has stopped waiting.
    pub(crate) fn build_command(
        &self,
        pending: &mut PendingCheck,
        now: MonoTime,
        reading: Option<StoreTime>,
    ) -> StoreCommand {
        let (cluster, clock, store_time) = self.node.clock.with(|clock| {
            let cluster = clock.cluster_time(now);
            (cluster, clock.store_offset_at(now, cluster), clock.store_time(now))
        });
        pending.sent_at = now;

        let has_strict = pending.planned.iter().any(PlannedLimit::is_strict);
        let charges = pending.purpose == Purpose::Charge;
        // Read before the weights themselves, which may be loaded in between.
        let awaits_weights = has_strict && !self.node.regions.is_loaded();
        let suspended = charges && has_strict && (awaits_weights || self.escrow.is_suspended(now));
        let reason =
            if awaits_weights { Reason::StoreRecovering } else { Reason::StoreUnavailable };
        let has_fallen_back = self.has_fallen_back.load(Ordering::Relaxed);
        let attempt =
            Attempt { now, cluster, charges, is_retry: pending.is_retry, has_fallen_back };

        for plan in &mut pending.planned {
            self.plan_window(plan, cluster);
            plan.strict.suspension = (suspended && plan.is_strict()).then_some(reason);
            self.lower_ceiling(plan, attempt);
        }

        let until = self.node.command_deadline(store_time.max(reading));
        let operations =
            pending.planned.iter().map(|plan| plan.operation(pending.purpose, clock, until));
        StoreCommand {
            idempotency: pending.idempotency,
            check_ids: pending.id.into_iter().collect(),
            ..StoreCommand::new(operations.collect())
        }
    }

    /// Sets a limit's window, and its full quota and allocation in that window.
    fn plan_window(&self, plan: &mut PlannedLimit, now: ClusterTime) {
        let window_id = plan.window().id_at(now);
        let is_same_window = mem::replace(&mut plan.window_id, window_id) == window_id;

        // Credits raise the quota, so they come before everything that is derived from it.
        self.apply_cached_credit(plan, is_same_window);
        plan.legacy_units = self.legacy.units(plan, now);
        // A cost of 0 needs one unit already.
        let taken = plan.legacy_units + plan.waived.saturating_sub(1);
        plan.ceiling.units = plan.limit().ceiling().saturating_sub(taken);
        plan.strict.allocation = (plan.is_strict() && self.node.regions.share_limits())
            .then(|| self.escrow.request(plan));
    }

    /// Leaves headroom for usage that the store cannot see: unwritten, lost, or in flight from other regions.
    fn lower_ceiling(&self, plan: &mut PlannedLimit, attempt: Attempt) {
        let Attempt { now, cluster, charges, is_retry, has_fallen_back } = attempt;
        // Without a cap, there is nothing to keep for other regions, and nothing to run out of.
        let charges = charges && !plan.overflows && plan.limit().is_capped();
        let may_be_hot = charges && self.peers.has_any() && plan.limit().scope == Scope::Global;
        // A retry lets the store decide, because a refund may have outdated the cache.
        let may_be_spent = charges && !is_retry && self.can_cache_deny(plan);
        plan.ceiling.is_spent = false;
        plan.ceiling.demand_cap_duration =
            if may_be_hot { self.peers.demand_cap_duration(plan.limit()) } else { Micros::ZERO };
        let is_starting = charges && self.keeps_for_unmet_regions(plan.limit(), now);
        if !may_be_hot && !may_be_spent && !has_fallen_back && !is_starting {
            // Nothing in the node's tables applies, so skip the lock.
            return;
        }

        self.node.with_shard(plan.key, |shard| {
            if let Some(spec) = self.node.spec_of(plan) {
                // The store does not yet have the usage this node admitted during an outage.
                let unwritten = shard.unwritten.units(plan.key, &spec, plan.window_id, cluster);
                plan.ceiling.units = plan.ceiling.units.saturating_sub(unwritten);
                plan.ceiling.is_spent = may_be_spent && {
                    let known = shard.cache.total(&plan.key, plan.window_id);
                    known > 0 && known.saturating_add(plan.needed()) > plan.ceiling.units
                };
            }

            // The forecast and the headroom for unmet regions do not add up: the larger one applies.
            let ceiling = plan.ceiling.units;
            if may_be_hot && plan.strict.suspension.is_none() {
                self.forecast(shard, plan, now, cluster, !is_retry);
            }
            if is_starting {
                let kept = self.kept_for_unmet_regions(shard, plan, cluster);
                plan.ceiling.units = plan.ceiling.units.min(ceiling.saturating_sub(kept));
            }
        });
    }

    /// Whether cached usage can show a limit as spent. Only in a fixed window does usage not decay over time.
    fn can_cache_deny(&self, plan: &PlannedLimit) -> bool {
        self.node.settings.max_cached > 0
            && plan.limit().algorithm == Algorithm::FixedWindow
            && plan.strict.allocation.is_none()
            && !plan.policy.shadow
    }

    /// Applies the cached credit to a plan. If `is_same_window`, a larger credit from an earlier reply is kept.
    #[inline]
    fn apply_cached_credit(&self, plan: &mut PlannedLimit, is_same_window: bool) {
        if self.has_credits.load(Ordering::Relaxed) && plan.limit().takes_credit() {
            let cached = self
                .node
                .with_shard(plan.key, |shard| shard.cache.credit(&plan.key, plan.window_id));
            plan.set_credit(cached.max(if is_same_window { plan.policy.credit() } else { 0 }));
        }
    }
}
