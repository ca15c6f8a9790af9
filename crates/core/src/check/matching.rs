//! Finds the limits that apply to a check, and the caller under each.

use alloc::{sync::Arc, vec::Vec};
use core::mem;

use super::{
    Charging, CheckOptions, CheckSubject, MAX_CALL_LIMITS, MAX_LIMITS, MatchedLimit, PlanError,
    plan::PlannedLimit,
};
use crate::{
    ids::{Key, LimitId, Secret},
    policy::{
        Algorithm, AppliedLimit, Attributes, CheckBudget, FoldedRoute, Limit, OnStoreFailure,
        Policy, PolicySet,
    },
};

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
        let mut limits = self.with_costs(policies, options.costs)?;
        if options.charging != Charging::All {
            limits.restrict(options.charging);
        }
        Ok(limits)
    }

    #[cold]
    fn restrict(&mut self, charging: Charging) {
        let max_deliverable = self.max_deliverable();
        let planned = &mut self.planned;
        // A block under any policy denies, whatever is charged.
        let blocks = |plan: &PlannedLimit| plan.is_enforced() && plan.limit().ceiling() == 0;
        match charging {
            Charging::All => {}
            Charging::Slots => {
                planned.retain(|plan| {
                    plan.limit().algorithm == Algorithm::Concurrency || blocks(plan)
                });
                planned.iter_mut().for_each(|plan| plan.is_follow_up = true);
            }
            Charging::Unbilled => {
                for plan in planned.iter_mut().filter(|plan| plan.limit().billed) {
                    plan.waived = mem::take(&mut plan.cost);
                }
            }
            Charging::Delivered { times, status } => {
                let is_free =
                    |limit: &Limit| limit.free_statuses.iter().any(|it| it.matches(status));
                planned
                    .retain(|plan| plan.limit().billed && !is_free(plan.limit()) || blocks(plan));
                for plan in planned {
                    plan.cost = plan.cost.saturating_mul(times.min(max_deliverable));
                    // Only the store knows how much fits, and the client can wait for it.
                    plan.on_store_failure = OnStoreFailure::Closed;
                    plan.is_follow_up = true;
                }
            }
        }
    }

    /// The units that the check adds to bills.
    pub fn billed_cost(&self) -> u64 {
        let billed = self.planned.iter().filter(|plan| plan.limit().billed);
        billed.fold(0, |sum, plan| sum.saturating_add(plan.cost))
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

    /// Whether a denial can start a ban.
    pub fn can_ban(&self) -> bool {
        self.planned.iter().any(|plan| plan.limit().ban.is_some())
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
    /// Adds the limits of a matching policy, and their bans.
    #[inline]
    fn add_policy(
        &mut self,
        policy: &Arc<Policy>,
        limits: impl Iterator<Item = AppliedLimit>,
        factor: u32,
    ) {
        let Self { secret, attributes, cost, .. } = *self;
        // No spare capacity, since a batch holds the limits of all its checks.
        self.planned.reserve_exact(policy.limits.len());
        // Hashing a long value is expensive, so identify the caller lazily.
        let mut identity = None;
        let mode = policy.on_store_failure_for(attributes);
        let mut plan = |owner: &Arc<Policy>, index, cost| {
            let (caller, is_anonymous) =
                *identity.get_or_insert_with(|| policy.identify(secret, attributes));
            let cost = owner.limit(index).scaled_cost(cost, factor);
            PlannedLimit::new(owner, index, caller, is_anonymous, cost)
                .anchored_by(policy, attributes)
                .on_failure(mode)
        };

        let mut applying = 0;
        for applied in limits {
            applying += 1;
            let contract = policy.for_contract(applied);
            let (owner, index) = contract.as_ref().map_or((policy, applied.index), |own| (own, 0));
            let ban = policy.ban_of(applied.index).filter(|_| owner.limit(index).ban.is_some());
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

            if self.add(policy, plan(owner, index, cost))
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
        let whole = policies.named(&policy.name).unwrap_or(policy);
        // During a canary, `whole` may be the other version, so only its tiers can change the mode.
        let of_tier = whole.on_store_failure_for(attributes);
        let mode =
            if of_tier == whole.on_store_failure { policy.on_store_failure } else { of_tier };
        let plan = plan.anchored_by(whole, attributes).on_failure(mode);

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
            self.planned
                .push(PlannedLimit::new(bans, index, caller, is_anonymous, 0).on_failure(mode));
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
