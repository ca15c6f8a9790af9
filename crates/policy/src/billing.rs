//! Which limits can be `billed`, and which are by default.

use tidegate_model::{
    ids::LimitId,
    time::{Micros, Window},
};

use super::{Algorithm, Attributes, Limit, MatchBudget, Policy, PolicySet, attribute};

/// The shortest window that is billed by default.
const MIN_DEFAULT_WINDOW: Micros = Micros::from_secs(86_400);

/// The trial of a shorter window takes no readings, which would cost a write for each caller and window.
const MIN_TRIAL_WINDOW: Micros = Micros::from_secs(3_600);

impl Policy {
    /// Why a limit of this policy with this algorithm cannot be billed, and how to fix that.
    pub(crate) fn billing_obstacle(&self, algorithm: Algorithm) -> Option<&'static str> {
        if self.labels.is_empty() {
            Some(
                "a bill must name its customer: add labels = [\"customer\"], or other attributes, to the policy",
            )
        } else if !matches!(algorithm, Algorithm::FixedWindow | Algorithm::SlidingWindow) {
            Some(
                "only a fixed-window or sliding-window limit can be billed: add such a limit, and bill that",
            )
        } else if self.shadow {
            Some("a limit in shadow mode is a trial, not a bill: remove `billed` or `shadow`")
        } else {
            None
        }
    }

    /// Whether such a limit of this policy is billed unless it says otherwise.
    pub fn bills_by_default(&self, algorithm: Algorithm, window: Window) -> bool {
        self.billing_obstacle(algorithm).is_none() && window.nominal_length() >= MIN_DEFAULT_WINDOW
    }

    /// Whether such a limit of this policy would be billed by default, if the policy were not in shadow mode.
    pub fn is_trial_of_bill(&self, algorithm: Algorithm, window: Window) -> bool {
        self.is_trial(algorithm) && window.nominal_length() >= MIN_DEFAULT_WINDOW
    }

    #[inline]
    fn is_trial(&self, algorithm: Algorithm) -> bool {
        self.shadow && !self.labels.is_empty() && algorithm.is_window_counter()
    }

    /// Whether nodes take readings of a limit's counts: it is billed, or may be after its trial.
    #[inline]
    pub fn takes_readings(&self, limit: &Limit) -> bool {
        limit.billed
            || self.is_trial(limit.algorithm) && limit.window.nominal_length() >= MIN_TRIAL_WINDOW
    }

    /// The usage beyond which a caller with these labels and this quota has overage, if it can have any.
    pub fn included_units(
        &self,
        limit: &Limit,
        quota: Option<u64>,
        labels: &Attributes<'_>,
    ) -> Option<u64> {
        // Without the label, the caller may have had any tier.
        let hides_tier = self.labels.iter().all(|label| **label != *"tier");
        let tier = attribute(labels, "tier");
        let mut tiers = self.tiers.iter().filter(|it| hides_tier || Some(&*it.name) == tier);
        let has_overage =
            tiers.any(|it| it.overage.iter().any(|at| self.limits[*at].id == limit.id));
        quota.filter(|_| has_overage && !self.shadow)
    }

    /// The first attribute of the policy's first key that is missing or empty.
    pub fn missing_key_attribute(&self, attributes: &Attributes<'_>) -> Option<&str> {
        let mut names = self.key.first()?.iter().map(|name| &**name);
        names.find(|name| self.value_of(attributes, name).is_none_or(str::is_empty))
    }
}

impl PolicySet {
    /// Whether a limit is billed. During a canary, one billed version is enough.
    pub fn is_billed(&self, id: LimitId) -> bool {
        self.versions_of_limit(id).any(|limit| limit.billed)
    }

    /// Whether a request matches a billed policy, but has none of its keys.
    pub fn lacks_billed_key(&self, attributes: &Attributes<'_>) -> bool {
        let mut budget = MatchBudget::ENFORCED;
        self.billed_limits().any(|(policy, _)| {
            policy.identity(attributes).is_empty() && policy.fits(attributes, &mut budget)
        })
    }

    /// The billed limits, with their policies. A limit appears twice during a canary.
    pub fn billed_limits(&self) -> impl Iterator<Item = (&Policy, &Limit)> {
        self.policies.iter().flat_map(|policy| {
            policy.limits.iter().filter(|limit| limit.billed).map(move |limit| (&**policy, limit))
        })
    }
}
