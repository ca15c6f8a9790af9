//! One limit of a check: its store operation, and its verdict from the store's reply.

use alloc::{string::String, sync::Arc, vec::Vec};

use super::{
    MatchedLimit, Purpose,
    decision::{LimitVerdict, Reason},
    reservation::{LimitCharge, Reservation},
    units::slot_of,
    window::WindowValidity,
};
use crate::{
    algorithm::LimitStatus,
    check::Position,
    clock::StoreClockOffset,
    ids::{Caller, Key},
    policy::{Algorithm, Attributes, Limit, OnStoreFailure, Policy, PolicySet, Scope},
    store::{
        AllocationRequest, HoldTerms, LimitKind, MAX_COUNT, OpKind, Operation, OperationReply,
    },
    time::{ClusterTime, Micros, StoreTime, Window, WindowId},
};

/// The store knows only when a concurrency slot expires, but most slots are released long before that.
const MAX_SLOT_RETRY_AFTER: Micros = Micros::from_secs(1);

/// One limit of one subject, planned.
#[derive(Debug, Clone)]
pub(crate) struct PlannedLimit {
    pub(crate) policy: Arc<Policy>,
    /// As in [`Policy::limit`].
    pub(crate) index: usize,
    /// As in [`LimitVerdict::subjects`].
    pub(crate) subjects: Vec<usize>,
    /// Whether the request lacks all the attributes that identify a caller.
    pub(crate) is_anonymous: bool,
    pub(crate) cost: u64,
    /// A cost that must fit, but is not charged.
    pub(crate) waived: u64,
    /// The policy's, unless the request's tier has its own.
    pub(crate) on_store_failure: OnStoreFailure,
    /// The record's key, which includes the caller's anchor.
    pub(crate) key: Key,
    pub(crate) window_id: WindowId,
    pub(crate) ceiling: Ceiling,
    pub(crate) strict: StrictTerms,
    /// The caller's [legacy usage](crate::engine::LegacyUsage), which counts in addition to its record.
    pub(crate) legacy_units: u64,
    /// A hot caller's earlier denials, piggybacked on this operation.
    pub(crate) denied: u64,
    /// Whether the store has no space for this caller, so that the operation only reads, and nothing is written back.
    pub(crate) overflows: bool,
    /// Whether the request has been admitted already, so that a full store must take its caller.
    pub(crate) is_follow_up: bool,
    /// Whether the store has no space for this caller, and the limit must not be served without it.
    pub(crate) is_refused: bool,
    /// The hold's terms, if the charge is held.
    pub(crate) hold: Option<HoldTerms>,
}

/// The bounds on a charge, which allow for usage that the store cannot see.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Ceiling {
    /// As in [`Operation::max_used`].
    pub(crate) units: u64,
    /// As in [`Operation::demand_cap_duration`].
    pub(crate) demand_cap_duration: Micros,
    /// Whether the cache shows the fixed window as exhausted. If so, the store denies even if it has lost the record.
    pub(crate) is_spent: bool,
}

/// The terms on which a `strict` limit may be spent. Empty for other limits.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct StrictTerms {
    /// The region's share, if the node is part of a cluster.
    pub(crate) allocation: Option<AllocationRequest>,
    /// The reason to deny every charge, while a clock or the weights are wrong or unknown.
    pub(crate) suspension: Option<Reason>,
}

impl PlannedLimit {
    pub(crate) fn new(
        policy: &Arc<Policy>,
        index: usize,
        caller: Caller,
        is_anonymous: bool,
        cost: u64,
    ) -> Self {
        Self {
            policy: Arc::clone(policy),
            index,
            subjects: Vec::new(),
            is_anonymous,
            cost,
            waived: 0,
            on_store_failure: policy.on_store_failure,
            key: Key { caller, limit: policy.limit(index).id },
            window_id: WindowId(0),
            ceiling: Ceiling::default(),
            strict: StrictTerms::default(),
            legacy_units: 0,
            denied: 0,
            overflows: false,
            is_follow_up: false,
            is_refused: false,
            hold: None,
        }
    }

    /// Sets the anchor from the request. `policy` is the full active policy; the planned one may be a subset of it.
    #[inline]
    pub(super) fn anchored_by(mut self, policy: &Policy, attributes: &Attributes<'_>) -> Self {
        self.key = self.limit().key(self.key.caller, policy.anchor_of(self.limit(), attributes));
        self
    }

    /// Applies the mode of the request's tier.
    #[inline]
    pub(super) fn on_failure(self, mode: OnStoreFailure) -> Self {
        Self { on_store_failure: if self.policy.is_ban() { mode.for_bans() } else { mode }, ..self }
    }

    /// Whether the limit has billing periods, but the caller has no anchor.
    #[inline]
    pub(super) fn lacks_date(&self) -> bool {
        self.limit().window.is_anchored() && self.window().anchor().is_none()
    }

    /// Returns the limit's window, aligned to the caller's anchor.
    #[inline]
    pub(crate) fn window(&self) -> Window {
        self.key.caller.align(self.limit().window)
    }

    /// Returns the caller as its policy identifies it, whatever its anchor.
    #[inline]
    pub(crate) fn caller(&self) -> Caller {
        let caller = self.key.caller;
        if self.limit().window.is_anchored() { caller.without_anchor() } else { caller }
    }

    /// Adds a subject's limit. Subjects describe one request, so a key that they share is charged once: the largest
    /// cost, against the strictest quota. One of them is enough to give the date.
    pub(super) fn merge_into(mut self, planned: &mut Vec<Self>, subject: usize) {
        let is_same = |other: &&mut Self| {
            other.key.limit == self.key.limit
                && other.caller() == self.caller()
                && (other.key == self.key || other.lacks_date() || self.lacks_date())
        };
        let Some(same) = planned.iter_mut().find(is_same) else {
            self.subjects.push(subject);
            return planned.push(self);
        };
        same.subjects.push(subject);
        same.cost = same.cost.max(self.cost);
        if same.lacks_date() {
            same.key = self.key;
        }
        let leniency = |limit: &Limit| (limit.enforcement, limit.quota);
        if leniency(self.limit()) < leniency(same.limit()) {
            (same.policy, same.index) = (self.policy, self.index);
            same.on_store_failure = self.on_store_failure;
        }
    }

    /// Plans those limits of a reservation that still exist, at zero cost.
    pub(crate) fn of_reservation(policies: &PolicySet, reservation: &Reservation) -> Vec<Self> {
        let mut requested: Vec<_> =
            reservation.limits.iter().filter_map(|limit| policies.resolve_again(limit)).collect();
        let plan = |LimitCharge { key, quota, capacity, .. }: &LimitCharge| {
            // Ad hoc limits that differ only in name or quota are told apart by their order.
            let position = requested.iter().position(|policy| policy.limit(0).matches_key(*key));
            let found = position.map(|position| requested.remove(position)).map(|policy| {
                let limit = policy.limit(0);
                let had_overage = limit.can_exceed_quota() && *capacity > limit.quota;
                if had_overage { policy.with_overage() } else { policy }
            });
            let (policy, index) = match &found {
                Some(policy) => (Arc::clone(policy), 0),
                None => {
                    let (policy, index) = policies.find(key.limit, *quota, Some(*capacity))?;
                    policy.as_reserved(index, *quota, *capacity)
                }
            };
            Some(Self::new(&policy, index, key.caller, false, 0))
        };
        reservation.charged.iter().filter_map(plan).collect()
    }

    /// Returns the remaining capacity required to allow the request.
    pub(crate) fn needed(&self) -> u64 {
        self.cost.max(1)
    }

    /// Returns the maximum units that the caller's reservations may hold in this region.
    pub(crate) fn max_held(&self) -> u64 {
        match self.policy.max_reserve {
            Some(part)
                if self.limit().algorithm != Algorithm::Concurrency && self.limit().is_capped() =>
            {
                (u128::from(self.limit().capacity()) * u128::from(part)).div_ceil(1_000_000) as u64
            }
            _ => MAX_COUNT,
        }
    }

    #[inline]
    pub(crate) fn limit(&self) -> &Limit {
        self.policy.limit(self.index)
    }

    /// Returns the limit without any credit.
    pub(crate) fn base_limit(&self) -> &Limit {
        let (policy, index) = self.policy.without_credit(self.index);
        policy.limit(index)
    }

    /// Raises the limit by `units`, replacing any previous credit.
    pub(crate) fn set_credit(&mut self, units: u64) {
        if units != self.policy.credit() {
            (self.policy, self.index) = self.policy.with_credit(self.index, units);
        }
    }

    /// Returns this limit's charge in a reservation with the given units.
    pub(crate) fn charge(&self, units: &[String]) -> LimitCharge {
        let Self { key, window_id, cost, .. } = *self;
        let (quota, capacity) = (self.base_limit().quota, self.base_limit().ceiling());
        let slot = slot_of(units, self.limit());
        LimitCharge { key, window_id, cost, quota, capacity, slot }
    }

    /// Whether the limit can deny the request.
    #[inline]
    pub(crate) fn is_enforced(&self) -> bool {
        self.policy.enforces(self.index)
    }

    pub(crate) fn is_strict(&self) -> bool {
        self.limit().is_strict()
    }

    /// As in [`Operation::is_refusable`].
    pub(crate) fn is_refusable(&self) -> bool {
        !self.is_follow_up && !self.overflows && self.policy.is_protected()
    }

    /// Whether the request is denied unless the region's allocation covers it.
    pub(crate) fn enforces_allocation(&self) -> bool {
        self.strict.allocation.is_some() && !self.policy.shadow
    }

    /// Whether it is a trial that shows what callers need, so that the store charges it even beyond its quota.
    #[inline]
    fn counts_past_quota(&self) -> bool {
        self.policy.shadow
            && !self.policy.labels.is_empty()
            && self.limit().algorithm == Algorithm::FixedWindow
            && !self.is_strict()
    }

    /// Whether the limit by itself allows the request that a reply is for.
    #[inline]
    pub(crate) fn allows(&self, purpose: Purpose, admitted: bool, reply: &OperationReply) -> bool {
        let fits = || {
            let uncharged = self.needed() - if admitted { self.cost } else { 0 };
            reply.total().saturating_add(uncharged) <= self.ceiling.units
        };
        reply.passes && (!self.counts_past_quota() || purpose != Purpose::Charge || fits())
    }

    /// Builds the operation. The store applies it before `until` or not at all.
    pub(crate) fn operation(
        &self,
        purpose: Purpose,
        clock: StoreClockOffset,
        until: StoreTime,
    ) -> Operation {
        let limit = self.limit();
        let bounds = WindowValidity::of(self.window(), self.window_id, clock)
            .with_retention(limit.is_strict());
        let allocation = self.strict.allocation.filter(|_| self.strict.suspension.is_none());
        let limit_kind = allocation.map_or_else(|| bounds.limit_kind(limit), LimitKind::Strict);
        let op_kind = match purpose {
            Purpose::Charge if self.overflows => OpKind::Charge { cost: 0, hold: None },
            Purpose::Charge => OpKind::Charge { cost: self.cost, hold: self.hold },
            Purpose::Report if limit_kind != LimitKind::Concurrency && !self.overflows => {
                OpKind::Report { cost: self.cost }
            }
            Purpose::Report | Purpose::Usage => OpKind::Peek,
        };
        let must_deny = self.strict.suspension.is_some() || self.ceiling.is_spent;
        let (max_used, demand_cap_duration) = match self.ceiling {
            _ if purpose == Purpose::Charge && self.counts_past_quota() => {
                (MAX_COUNT, Micros::ZERO)
            }
            Ceiling { units, demand_cap_duration, .. } => {
                (if must_deny { 0 } else { units }, demand_cap_duration)
            }
        };
        Operation {
            max_used,
            quota: if limit.scope == Scope::Global { limit.stored_quota() } else { 0 },
            denied: self.denied,
            demand_cap_duration,
            // A two-phase commit holds other charges too.
            max_held: self.hold.map_or(MAX_COUNT, |_| self.max_held()),
            enforce: self.is_enforced(),
            is_refusable: self.is_refusable(),
            ..bounds.until(until).operation(self.key, limit_kind, op_kind)
        }
    }

    /// The limit's verdict, from a reply that includes the record.
    pub(crate) fn verdict_from(
        &self,
        allowed: bool,
        reply: &OperationReply,
        now: ClusterTime,
    ) -> LimitVerdict {
        let mut verdict = self.verdict(allowed, reply.total(), reply.status, now);
        verdict.reset_generation = reply.entries.reset_generation(self.window_id);
        let OperationReply { epoch, counts, .. } = *reply;
        verdict.position = (!self.overflows).then_some(Position { epoch, counts, at: now });
        verdict
    }

    /// Builds the verdict from the net usage after the check and, where counts alone are not enough, the store's
    /// status.
    pub(crate) fn verdict(
        &self,
        allowed: bool,
        total: u64,
        status: Option<LimitStatus>,
        now: ClusterTime,
    ) -> LimitVerdict {
        let limit = self.limit();
        let used = status.map_or(total, |status| status.used).min(MAX_COUNT);
        let window = self.window();
        let window_ends = window.end(self.window_id).since(now);
        let by_window = limit.algorithm == Algorithm::FixedWindow;
        let reset_after = status.filter(|_| !by_window).map_or(window_ends, |status| status.reset);
        let retry_after = match status {
            // Wait for a free hold slot, and also for the end of the window if the quota is exhausted.
            Some(LimitStatus { wait, .. }) if by_window => {
                let is_full = used.saturating_add(self.needed()) > self.ceiling.units;
                if is_full { wait.max(window_ends) } else { wait }
            }
            Some(LimitStatus { wait, .. }) if limit.algorithm == Algorithm::Concurrency => {
                wait.min(MAX_SLOT_RETRY_AFTER)
            }
            Some(LimitStatus { wait, .. }) => wait,
            None => window_ends,
        };
        let may_pass_later = self.needed() <= limit.ceiling();
        let used = used.saturating_add(self.legacy_units).min(MAX_COUNT);
        LimitVerdict {
            policy: Arc::clone(&self.policy),
            index: self.index,
            subjects: self.subjects.clone(),
            caller: self.caller(),
            is_anonymous: self.is_anonymous,
            on_store_failure: self.on_store_failure,
            cost: self.cost,
            window_id: self.window_id,
            anchor: window.anchor(),
            allowed,
            is_refused: self.is_refused,
            used,
            remaining: limit.capacity().saturating_sub(used),
            reset_after,
            retry_after: (!allowed && may_pass_later).then_some(retry_after),
            elsewhere: None,
            delay: status.filter(|_| allowed && limit.shapes()).map(|status| status.wait),
            staleness: None,
            regions: Vec::new(),
            worst_over_admission: None,
            window_total: total.saturating_add(self.legacy_units),
            position: None,
            reset_generation: 0,
            record: None,
            allocation: None,
        }
    }
}

impl MatchedLimit {
    pub(crate) fn key(&self) -> Key {
        Key { caller: self.caller, limit: self.policy.limit(0).id }
    }

    pub(crate) fn plan(&self) -> PlannedLimit {
        PlannedLimit::new(&self.policy, 0, self.caller, false, self.cost)
    }
}
