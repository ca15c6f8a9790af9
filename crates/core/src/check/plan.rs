//! Pure functions that turn subjects into a store command, and the store's reply into a decision.

use alloc::{boxed::Box, string::String, sync::Arc, vec::Vec};

use super::{
    ban,
    decision::{Decision, LimitVerdict, Reason, binding},
    reservation::{LimitCharge, Reservation},
    timeout_race::TimeoutRace,
    units::slot_of,
};
use crate::{
    algorithm::LimitStatus,
    clock::StoreClockOffset,
    ids::{Caller, Key, LimitId, Secret},
    policy::{
        Algorithm, Attributes, CheckBudget, Costs, FoldedRoute, Limit, OnStoreFailure, Policy,
        PolicySet, RequestLimit, RequestLimitError, Scope,
    },
    store::{
        AllocationRequest, HoldId, HoldTerms, Idempotency, LimitKind, MAX_COUNT, MAX_UNITS, OpKind,
        Operation, OperationReply,
    },
    store_guard::StoreFailure,
    time::{ClusterTime, Micros, MonoTime, StoreTime, Window, WindowId},
};

/// Maximum number of limits per subject.
pub const MAX_LIMITS: usize = 16;
/// Maximum number of limits across all subjects of a check.
pub const MAX_CALL_LIMITS: usize = 256;

/// The largest cost under a limit that is unlimited or allows overage. Counters never decrease, so even an estimate that
/// is refunded uses up their range, and no quota keeps it small.
pub(super) const MAX_UNLIMITED_COST: u64 = 1_000_000_000_000;

/// Extra retention for records of `strict` limits. The record is the only full account of spending and transfers, so it
/// must survive the store's clock jumping ahead by up to this much.
const STRICT_RETENTION: Micros = Micros::from_secs(600);

/// How far a store's clock may be outside the planned window before the store requests another one.
const WINDOW_TOLERANCE: Micros = Micros::from_millis(500);

/// The store knows only when a concurrency slot expires, but most slots are released long before that.
const MAX_SLOT_RETRY_AFTER: Micros = Micros::from_secs(1);

/// One subject of a check: a caller's attributes, and the cost.
#[derive(Debug, Clone, Copy)]
pub struct CheckSubject<'a> {
    /// The request's attributes.
    pub attributes: &'a Attributes<'a>,
    /// The request's cost, up to [`MAX_COUNT`]. A cost of 0 is allowed as long as one unit remains.
    pub cost: u64,
}

/// When an operation's window is valid, and when its record expires, by the store's clock.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WindowValidity {
    window_id: WindowId,
    pub(crate) starts: StoreTime,
    pub(crate) not_before: StoreTime,
    pub(crate) not_after: StoreTime,
    pub(crate) expires: StoreTime,
}

impl WindowValidity {
    pub(crate) fn of(window: Window, window_id: WindowId, clock: StoreClockOffset) -> Self {
        let (start, end) = (window.start(window_id), window.end(window_id));
        let starts = clock.store_time_of(start);
        let kept_until = window.kept_until(end);
        // After a clock was set back, windows take up to twice as long by the store's clock.
        let delay = clock.to_lose.min(kept_until.since(start));
        Self {
            window_id,
            starts,
            not_before: starts - WINDOW_TOLERANCE,
            not_after: clock.store_time_of(end) + WINDOW_TOLERANCE,
            // Redis rounds this up to seconds. Halfway between two, all nodes get the same result despite their offsets.
            expires: clock.store_time_of(kept_until) + delay + WINDOW_TOLERANCE.times(3),
        }
    }

    /// Extends the expiry for a limit whose records are kept longer.
    pub(crate) fn with_retention(self, is_strict: bool) -> Self {
        let kept = if is_strict { STRICT_RETENTION } else { Micros::ZERO };
        Self { expires: self.expires + kept, ..self }
    }

    /// Caps the validity at `deadline`.
    pub(crate) fn until(self, deadline: StoreTime) -> Self {
        Self { not_after: self.not_after.min(deadline), ..self }
    }

    /// Returns the limit's kind in this window, ignoring allocations.
    pub(crate) fn limit_kind(self, limit: &Limit) -> LimitKind {
        match limit.rule(self.starts) {
            Some(rule) => LimitKind::Meter(rule),
            None if limit.algorithm == Algorithm::Concurrency => LimitKind::Concurrency,
            None => LimitKind::Count,
        }
    }

    /// Builds an unenforced operation in this window.
    pub(crate) fn operation(self, key: Key, limit_kind: LimitKind, op_kind: OpKind) -> Operation {
        let Self { window_id, not_before, not_after, expires, .. } = self;
        let always_valid = Operation::new(key, window_id, limit_kind, op_kind);
        Operation { not_before, not_after, expires, enforce: false, ..always_valid }
    }
}

/// The purpose of a plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Decide, and charge if admitted.
    Charge,
    /// Charge usage that has already occurred. Planned by [`Engine::report`](crate::engine::Engine::report).
    Report,
    /// Read usage by region; charge nothing.
    Usage,
}

/// Optional parameters of a check, such as an idempotency key, reservation terms and per-request limits.
#[derive(Debug, Clone, Copy, Default)]
pub struct CheckOptions<'a> {
    /// The client's idempotency key, and how long it is stored: checks with the same key are charged once.
    pub idempotency_key: Option<(&'a str, Micros)>,
    /// Reserves the charge, to be settled later.
    pub reserve: Option<ReservationTerms>,
    /// How long the concurrency slots of a plain check last unless they are renewed, if that is less than their window.
    pub slot_ttl: Option<Micros>,
    /// Concurrency limits still need a free slot, but none is taken. For senders that cannot release it.
    pub takes_no_slots: bool,
    /// The request's cost per unit, shared by all subjects. Each amount is at most [`MAX_COUNT`].
    pub costs: &'a Costs<'a>,
    /// Limits that come with the request.
    pub limits: &'a [RequestLimit],
    /// Pre-matched limits with distinct keys. If non-empty, policy matching is skipped.
    pub matched: &'a [MatchedLimit],
    /// Accepts a subject that lacks the key of a billed policy. Only for requests that charge nothing.
    pub allow_anonymous: bool,
}

/// A limit, a caller and a cost that were found without matching policies.
#[derive(Debug, Clone)]
pub struct MatchedLimit {
    /// A policy with this one limit.
    pub policy: Arc<Policy>,
    /// The caller to charge, as in the [key](Limit::key) of its record.
    pub caller: Caller,
    /// Up to [`MAX_COUNT`].
    pub cost: u64,
}

impl MatchedLimit {
    pub(crate) fn key(&self) -> Key {
        Key { caller: self.caller, limit: self.policy.limit(0).id }
    }

    pub(crate) fn plan(&self) -> PlannedLimit {
        PlannedLimit::new(&self.policy, 0, self.caller, false, self.cost)
    }
}

/// The terms of a reservation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReservationTerms {
    /// The ID of its holds; derived from the idempotency key, if there is one.
    pub id: HoldId,
    /// Time to live, measured from when the store applies the command.
    pub ttl: Micros,
    /// Whether the full amount stays charged on expiry, rather than being refunded.
    pub charge_on_expiry: bool,
}

/// A check that cannot be planned; nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PlanError {
    /// More limits apply than one check may have.
    #[error(
        "{found} limits apply to this request, but one check may have at most {MAX_LIMITS}: make `match` in the policies narrower"
    )]
    TooManyLimits {
        /// How many apply.
        found: usize,
    },
    /// More limits apply to all subjects together than one check may have.
    #[error(
        "more than {MAX_CALL_LIMITS} limits apply to the descriptors of this call: send fewer descriptors"
    )]
    TooManyInCall,
    /// Matching the attribute values exhausted the [`CheckBudget`] for enforced policies.
    #[error(
        "the values are too long for the number of patterns to match: send shorter values, or give the patterns in `match` distinct prefixes"
    )]
    TooLongToMatch,
    /// A limit with `anchor` applies, but the request has no valid date for it.
    #[error(
        "limit \"{limit}\" needs the caller's billing date: send the attribute `{attribute}` as a string with a \
         valid date such as 2026-03-17, an RFC 3339 timestamp with an offset, or Unix seconds (not milliseconds)"
    )]
    MissingDate {
        /// The limit's ID.
        id: LimitId,
        /// The limit's name.
        limit: Box<str>,
        /// The attribute that must have the date.
        attribute: Box<str>,
    },
    /// A policy with a billed limit applies, but the request has none of its keys.
    #[error(
        "policy \"{policy}\" is billed, so it needs to know the caller: send a non-empty `{attribute}`, or exempt \
         requests without it by adding {attribute} = \"**\" to the policy's `match`"
    )]
    MissingKey {
        /// The ID of a billed limit.
        id: LimitId,
        /// The policy's name.
        policy: Box<str>,
        /// An attribute of its first key that is missing or empty.
        attribute: Box<str>,
    },
    /// A per-request limit is invalid.
    #[error(transparent)]
    RequestLimit(Box<RequestLimitError>),
    /// `costs` names an unknown unit, a settlement omits a required one, or a reservation matches a cost rule.
    #[error("{0}")]
    WrongCosts(Box<str>),
    /// The limits that apply have more units than one request may have.
    #[error(
        "limits with more than {MAX_UNITS} units apply to this request: make `match` in the policies narrower"
    )]
    TooManyUnits,
    /// The cost would use up too much of a counter that no quota caps.
    #[error(
        "the cost is too large to meter under limit \"{limit}\": send at most {MAX_UNLIMITED_COST} for a caller that is unlimited or may have overage"
    )]
    CostTooLarge {
        /// The limit's name.
        limit: Box<str>,
    },
    /// A report without costs matched a concurrency limit.
    #[error(
        "the concurrency limit \"{limit}\" applies, and cannot count past usage: move it to a policy whose `match` excludes reports"
    )]
    ReportOnConcurrencyLimit {
        /// The limit's name.
        limit: Box<str>,
    },
}

impl PlanError {
    /// The error for a request without a date for `limit`, which must have `anchor`.
    pub fn missing_date(limit: &Limit) -> Self {
        let attribute = limit.anchor.clone().unwrap_or_default();
        Self::MissingDate { id: limit.id, limit: limit.name.clone(), attribute }
    }

    /// The error for a request that has none of the keys of `policy`, whose limit `id` is billed.
    pub fn missing_key(policy: &Policy, id: LimitId, attributes: &Attributes<'_>) -> Self {
        let attribute = policy.missing_key_attribute(attributes).unwrap_or_default().into();
        Self::MissingKey { id, policy: policy.name.clone(), attribute }
    }
}

/// The limits that apply to a check, each with its caller. Finding them reads no counts, and changes nothing.
#[derive(Debug)]
pub struct CheckLimits {
    pub(crate) planned: Vec<PlannedLimit>,
    /// Whether any policy applies. A tier or an override may have lifted all its limits.
    pub(crate) has_matched: bool,
    /// A shadow limit that was skipped because the request has no valid date for it, if any.
    pub undated: Option<LimitId>,
}

impl CheckLimits {
    /// Wraps limits that are matched already.
    pub fn of_matched(matched: &[MatchedLimit]) -> Self {
        let planned = matched.iter().map(MatchedLimit::plan).collect();
        Self { planned, has_matched: true, undated: None }
    }

    /// Finds all limits that apply to `subjects`.
    ///
    /// # Errors
    ///
    /// Fails if too many limits apply, values are too long to match, a billing date or a billed policy's key is missing, or
    /// a limit in `options` is invalid.
    #[inline]
    pub fn find(
        policies: &PolicySet,
        secret: &Secret,
        subjects: &[CheckSubject<'_>],
        options: &CheckOptions<'_>,
    ) -> Result<Self, PlanError> {
        Self::find_within(policies, secret, subjects, options, &mut CheckBudget::default())
    }

    /// Like [`find`](Self::find), but records the matching steps in `budget`.
    ///
    /// # Errors
    ///
    /// See [`find`](Self::find).
    #[inline]
    pub fn find_within(
        policies: &PolicySet,
        secret: &Secret,
        subjects: &[CheckSubject<'_>],
        options: &CheckOptions<'_>,
        budget: &mut CheckBudget,
    ) -> Result<Self, PlanError> {
        if !options.matched.is_empty() {
            return Ok(Self::of_matched(options.matched));
        }
        let mut of_subject = |subject: &CheckSubject<'_>| {
            let mut applicable = Self::of_subject(policies, secret, *subject, options, budget)?;
            drop_shadow_beyond(&mut applicable.planned, MAX_LIMITS);
            match applicable.planned.len() {
                ..=MAX_LIMITS => Ok(applicable),
                found => Err(PlanError::TooManyLimits { found }),
            }
        };
        if let [only] = subjects {
            return of_subject(only)?.finish(policies, subjects, options);
        }
        let mut planned = Vec::new();
        let mut has_matched = false;
        let mut undated = None;
        for (position, subject) in subjects.iter().enumerate() {
            let applicable = of_subject(subject)?;
            has_matched |= applicable.has_matched;
            undated = undated.or(applicable.undated);
            applicable.planned.into_iter().for_each(|plan| plan.merge_into(&mut planned, position));
            drop_shadow_beyond(&mut planned, MAX_CALL_LIMITS);
            if planned.len() > MAX_CALL_LIMITS {
                return Err(PlanError::TooManyInCall);
            }
        }
        Self { planned, has_matched, undated }.finish(policies, subjects, options)
    }

    /// Validates the limits of all subjects, and gives them their order and costs.
    #[inline]
    fn finish(
        mut self,
        policies: &PolicySet,
        subjects: &[CheckSubject<'_>],
        options: &CheckOptions<'_>,
    ) -> Result<Self, PlanError> {
        if !options.allow_anonymous {
            self.require_billed_keys(policies, subjects)?;
        }
        if let Some(plan) = self.planned.iter().find(|plan| plan.lacks_date()) {
            let limit = Limit { id: plan.limit().configured_id(), ..plan.limit().clone() };
            return Err(PlanError::missing_date(&limit));
        }

        if options.takes_no_slots {
            let is_slot =
                |plan: &&mut PlannedLimit| plan.limit().algorithm == Algorithm::Concurrency;
            self.planned.iter_mut().filter(is_slot).for_each(|plan| plan.cost = 0);
        }

        // Hidden limits come last, so that a decision's verdicts have the same indices as their plans.
        self.planned.sort_by_key(|plan| plan.policy.hides(plan.index));
        self.with_costs(policies, options.costs)
    }

    /// Rejects usage that would be billed to nobody. Subjects describe one request, so one of them is enough to give the
    /// key, and the policy then skips the others.
    #[inline]
    fn require_billed_keys(
        &mut self,
        policies: &PolicySet,
        subjects: &[CheckSubject<'_>],
    ) -> Result<(), PlanError> {
        while let Some(plan) =
            self.planned.iter().find(|plan| plan.is_anonymous && plan.limit().billed)
        {
            let policy = Arc::clone(&plan.policy);
            let is_own = |other: &PlannedLimit| other.policy.id == policy.id;
            if self.planned.iter().all(|other| other.is_anonymous || !is_own(other)) {
                let subject = subjects[plan.subjects.first().copied().unwrap_or(0)];
                // The planned policy may be a subset, without the routes that have path parameters.
                let whole = policies.named(&policy.name).unwrap_or(&policy);
                return Err(PlanError::missing_key(
                    whole,
                    plan.limit().configured_id(),
                    subject.attributes,
                ));
            }
            self.planned.retain(|other| !(other.is_anonymous && is_own(other)));
        }
        Ok(())
    }

    /// Finds the limits of one subject.
    #[inline]
    fn of_subject(
        policies: &PolicySet,
        secret: &Secret,
        CheckSubject { attributes, cost }: CheckSubject<'_>,
        options: &CheckOptions<'_>,
        budgets: &mut CheckBudget,
    ) -> Result<Self, PlanError> {
        let mut planner = SubjectPlanner {
            secret,
            attributes,
            cost,
            planned: Vec::new(),
            enforced: 0,
            undated: None,
        };
        let mut has_matched = false;
        let route = FoldedRoute::of(attributes);
        for policy in policies.candidates(attributes).map(|position| &policies.policies[position]) {
            // Shadow policies have a separate budget, so that they can never fail a check.
            let budget = if policy.shadow { &mut budgets.shadow } else { &mut budgets.enforced };
            if budget.is_spent() || !policy.applies_within(attributes, &route, budget) {
                continue;
            }
            let limits = policy.limits_within(attributes, budget);
            let mut factor = policy.cost_factor(attributes, budget);
            // Matching has stopped early, so the policy or its override may be the wrong one.
            if budget.is_spent() {
                continue;
            }
            if options.reserve.is_some() {
                require_reservable(policy, factor)?;
                factor = 1;
            }
            has_matched = true;
            planner.add_policy(policy, limits, factor);
        }

        // Skipping an enforced limit would let the request bypass it, so the check fails instead.
        if budgets.enforced.is_spent() {
            return Err(PlanError::TooLongToMatch);
        }
        if planner.enforced > MAX_LIMITS {
            return Err(PlanError::TooManyLimits { found: planner.enforced });
        }

        if !options.limits.is_empty() {
            let resolved = policies.resolve_limits(attributes, options.limits);
            for policy in resolved.map_err(|error| PlanError::RequestLimit(error.into()))? {
                planner.add_request_limit(policies, &policy);
            }
        }
        Ok(Self { planned: planner.planned, has_matched, undated: planner.undated })
    }

    /// The key of each limit's record.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.planned.iter().map(|plan| &plan.key)
    }
}

/// Collects the limits of one subject.
struct SubjectPlanner<'a> {
    secret: &'a Secret,
    attributes: &'a Attributes<'a>,
    cost: u64,
    planned: Vec<PlannedLimit>,
    /// The number of enforced limits and bans that apply, including those beyond [`MAX_LIMITS`].
    enforced: usize,
    /// As in [`CheckLimits::undated`].
    undated: Option<LimitId>,
}

impl SubjectPlanner<'_> {
    /// Adds the limits of a matching policy, given by their indices, and their bans.
    #[inline]
    fn add_policy(
        &mut self,
        policy: &Arc<Policy>,
        limits: impl Iterator<Item = usize>,
        factor: u32,
    ) {
        let Self { secret, attributes, cost, .. } = *self;
        // No spare capacity, since a batch holds the limits of all its checks.
        self.planned.reserve_exact(policy.limits.len());
        // Hashing a long value is expensive, so identify the caller lazily.
        let mut identity = None;
        let mut plan = |owner: &Arc<Policy>, index, cost| {
            let (caller, is_anonymous) =
                *identity.get_or_insert_with(|| policy.identify(secret, attributes));
            let cost = owner.limit(index).scaled_cost(cost, factor);
            PlannedLimit::new(owner, index, caller, is_anonymous, cost)
                .anchored_by(policy, attributes)
        };

        let mut applying = 0;
        for index in limits {
            applying += 1;
            let ban = policy.ban_of(index);
            let has_slot = if policy.shadow {
                self.planned.len() < MAX_LIMITS
            } else {
                self.enforced += 1 + usize::from(ban.is_some());
                self.enforced <= MAX_LIMITS
            };
            if !has_slot {
                // Keep counting, so that the error can say how many limits apply.
                continue;
            }

            if self.add(policy, plan(policy, index, cost))
                && let Some((bans, index)) = ban
            {
                // A cost of 0 needs capacity for one unit, and charges nothing.
                self.planned.push(plan(bans, index, 0));
            }
        }

        // A tier or an override has lifted some limits, but their usage may still be counted.
        if applying < policy.limits.len() && self.planned.len() < MAX_LIMITS {
            for index in policy.unlimited_for(attributes) {
                self.add(policy, plan(policy, index, cost));
            }
        }
    }

    /// Adds a limit of `policy`, and returns whether it did. A shadow policy must never fail a check, so it skips a limit
    /// that lacks its date.
    #[inline]
    fn add(&mut self, policy: &Policy, plan: PlannedLimit) -> bool {
        if policy.shadow && plan.lacks_date() {
            self.undated = Some(plan.limit().configured_id());
            return false;
        }
        self.planned.push(plan);
        true
    }

    /// Adds a limit that came with the request, as the only limit of `policy`.
    fn add_request_limit(&mut self, policies: &PolicySet, policy: &Arc<Policy>) {
        let Self { secret, attributes, cost, .. } = *self;
        let (caller, is_anonymous) = policy.identify(secret, attributes);
        let plan = PlannedLimit::new(policy, 0, caller, is_anonymous, cost);
        let whole = plan.limit().anchor.as_ref().and_then(|_| policies.named(&policy.name));
        let plan = plan.anchored_by(whole.unwrap_or(policy), attributes);

        // It replaces the configured limit that it overrides, or the request would be charged twice.
        let unlimited = Key { limit: plan.key.limit.unlimited(), ..plan.key };
        match self
            .planned
            .iter_mut()
            .find(|configured| [plan.key, unlimited].contains(&configured.key))
        {
            Some(configured) => *configured = PlannedLimit { cost: configured.cost, ..plan },
            None => _ = self.add(policy, plan),
        }
        if let Some((bans, index)) = policy.ban_of(0) {
            self.planned.push(PlannedLimit::new(bans, index, caller, is_anonymous, 0));
        }
    }
}

/// Drops unenforced limits from the end until at most `max` limits remain, since they must never fail a check.
#[inline]
fn drop_shadow_beyond(planned: &mut Vec<PlannedLimit>, max: usize) {
    while planned.len() > max
        && let Some(last) = planned.iter().rposition(|plan| !plan.is_enforced())
    {
        planned.remove(last);
    }
}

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
    /// The hold's terms, if the charge is held.
    pub(crate) hold: Option<HoldTerms>,
}

/// The bounds on a charge, which allow for usage that the store cannot see.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Ceiling {
    /// As in [`Operation::max_used`].
    pub(crate) units: u64,
    /// As in [`Operation::shares_last`].
    pub(crate) shares_last: Micros,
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
            key: Key { caller, limit: policy.limit(index).id },
            window_id: WindowId(0),
            ceiling: Ceiling::default(),
            strict: StrictTerms::default(),
            legacy_units: 0,
            denied: 0,
            overflows: false,
            hold: None,
        }
    }

    /// Sets the anchor from the request. `policy` is the full active policy; the planned one may be a subset of it.
    #[inline]
    fn anchored_by(mut self, policy: &Policy, attributes: &Attributes<'_>) -> Self {
        self.key = self.limit().key(self.key.caller, policy.anchor_of(self.limit(), attributes));
        self
    }

    /// Whether the limit has billing periods, but the caller has no anchor.
    #[inline]
    fn lacks_date(&self) -> bool {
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
    fn merge_into(mut self, planned: &mut Vec<Self>, subject: usize) {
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

    /// Whether the request is denied unless the region's allocation covers it.
    pub(crate) fn enforces_allocation(&self) -> bool {
        self.strict.allocation.is_some() && !self.policy.shadow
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
        Operation {
            max_used: if must_deny { 0 } else { self.ceiling.units },
            quota: if limit.scope == Scope::Global { limit.stored_quota() } else { 0 },
            denied: self.denied,
            shares_last: self.ceiling.shares_last,
            // A two-phase commit holds other charges too.
            max_held: self.hold.map_or(MAX_COUNT, |_| self.max_held()),
            enforce: self.is_enforced(),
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
            cost: self.cost,
            window_id: self.window_id,
            anchor: window.anchor(),
            allowed,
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
            reset_generation: 0,
            record: None,
            allocation: None,
        }
    }
}

/// A planned check awaiting the store. Complete it exactly once with the store's outcome.
#[derive(Debug)]
#[must_use = "a pending check must be completed, or its admission is not counted"]
pub struct PendingCheck {
    pub(crate) purpose: Purpose,
    pub(crate) planned: Vec<PlannedLimit>,
    pub(crate) sent_at: MonoTime,
    /// Whether the command has already been rebuilt once, for example for a different window.
    pub(crate) is_retry: bool,
    /// The terms of the reservation, if one was requested.
    pub(crate) reserve: Option<ReservationTerms>,
    /// Set if the check has an idempotency key.
    pub(crate) idempotency: Option<Idempotency>,
    /// The lifetime of that key before it was shortened. Zero if it was not.
    pub(crate) full_key_ttl: Micros,
    /// Whether an earlier attempt got no reply. The store may have applied it without any node counting it.
    pub(crate) unanswered: bool,
    /// Set if the client may get a decision before the store replies.
    pub(crate) early: Option<TimeoutRace>,
    /// Whether the reply is derived from that of other checks, and therefore lacks information about holds.
    pub(crate) is_derived: bool,
}

impl PendingCheck {
    pub(crate) const fn new(
        purpose: Purpose,
        planned: Vec<PlannedLimit>,
        sent_at: MonoTime,
    ) -> Self {
        Self {
            purpose,
            planned,
            sent_at,
            is_retry: false,
            reserve: None,
            idempotency: None,
            full_key_ttl: Micros::ZERO,
            unanswered: false,
            early: None,
            is_derived: false,
        }
    }

    /// Allows responding to the client before the store replies. Call this before sending the command.
    pub fn allow_early_decision(&mut self, early: TimeoutRace) {
        self.early = Some(early);
    }

    /// Whether it requests a reservation that the store refunds unless it is settled.
    pub fn is_refunded_on_expiry(&self) -> bool {
        self.reserve.is_some_and(|reserve| !reserve.charge_on_expiry)
    }

    /// Whether the client already has a decision. The check must still be completed.
    pub fn has_response(&self) -> bool {
        self.early.as_ref().is_some_and(TimeoutRace::is_given)
    }

    /// Marks a command that got no reply as resent, and returns whether resending is permitted: only once, with an
    /// idempotency key, and while the client is still waiting.
    pub fn try_resend(&mut self) -> bool {
        let may = self.idempotency.is_some() && !self.unanswered && !self.has_response();
        self.unanswered |= may;
        may
    }

    /// Whether the store may have applied the command in this attempt or the previous one.
    pub(crate) const fn may_be_charged(&self, failure: StoreFailure) -> bool {
        self.unanswered || !failure.was_not_applied()
    }

    /// Marks the reply as derived from the admission of other checks, so that a denial is not cached.
    pub const fn track_derived_reply(&mut self) {
        self.is_derived = true;
    }
}

/// Decides each limit in order without the store. `take` tries to charge a limit's cost to this node's share of the
/// remaining quota.
pub(crate) fn decide_without_store(
    planned: &[PlannedLimit],
    mut take: impl FnMut(&PlannedLimit) -> bool,
) -> (bool, Vec<bool>) {
    let passes = planned.iter().map(|plan| match plan.policy.on_store_failure {
        // Only the store can spend an allocation. A blocked caller stays blocked.
        _ if plan.is_strict() || plan.limit().ceiling() == 0 => false,
        _ if plan.limit().is_unlimited() => true,
        OnStoreFailure::Open => true,
        OnStoreFailure::Closed => false,
        OnStoreFailure::Degrade => take(plan),
    });
    let passes: Vec<bool> = passes.collect();
    let admitted = planned.iter().zip(&passes).all(|(plan, passes)| *passes || plan.policy.shadow);
    (admitted, passes)
}

/// Builds a decision from verdicts. `unanswered` is set if the limits could not be evaluated, and gives the reason.
pub(crate) fn decision(
    admitted: bool,
    mut limits: Vec<LimitVerdict>,
    unanswered: Option<Reason>,
) -> Decision {
    let shown = limits.iter().take_while(|verdict| !verdict.policy.hides(verdict.index)).count();
    let hidden = if shown < limits.len() { limits.split_off(shown) } else { Vec::new() };
    ban::apply(&mut limits, &hidden);
    let binding = binding(limits.iter().enumerate(), admitted);
    let denied = |verdict: &LimitVerdict| !verdict.allowed;
    let reason = unanswered.or_else(|| {
        let verdict = binding.filter(|_| !admitted).map(|at| &limits[at])?;
        Some(denial_reason(verdict, &hidden))
    });
    for verdict in limits.iter_mut().filter(|verdict| !admitted && !verdict.allowed) {
        if reason != Some(Reason::QuotaElsewhere) {
            verdict.elsewhere = None;
        }
        // "Too many requests, 599 remaining" cannot be explained to a customer.
        if verdict.elsewhere.is_none() && verdict.remaining >= verdict.cost.max(1) {
            verdict.remaining = 0;
        }
    }
    Decision {
        allowed: admitted,
        reason,
        shadow: admitted && limits.iter().any(denied),
        degraded: unanswered.is_some_and(|cause| cause != Reason::StoreRecovering),
        binding,
        limits,
        hidden,
        blocked_for: None,
        reservation: None,
    }
}

/// A settlement states one amount for all policies, so it would refund whatever a cost rule had added.
fn require_reservable(policy: &Policy, factor: u32) -> Result<(), PlanError> {
    let costs_more = |limit: &Limit| limit.unit.is_none() && limit.scaled_cost(1, factor) > 1;
    if policy.shadow || !policy.limits.iter().any(costs_more) {
        return Ok(());
    }
    let message = alloc::format!(
        "policy \"{}\" has a `cost` rule for this request, which a reservation or lease cannot apply: \
         use a check, or remove the rule and send the cost with the request",
        policy.name
    );
    Err(PlanError::WrongCosts(message.into()))
}

/// Why a limit denied a request. `hidden` has the verdicts of bans.
pub(crate) fn denial_reason(verdict: &LimitVerdict, hidden: &[LimitVerdict]) -> Reason {
    let capacity = verdict.limit().ceiling();
    match capacity {
        0 => Reason::Blocked,
        _ if verdict.cost > capacity => Reason::CostExceedsLimit,
        _ if hidden.iter().any(|ban| !ban.allowed && ban.is_ban_of(verdict)) => Reason::Banned,
        _ if verdict.elsewhere.is_some() => Reason::QuotaElsewhere,
        _ => Reason::Limit,
    }
}
