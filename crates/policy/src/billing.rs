//! Which limits can be `billed`, and which are by default.

use tidegate_model::{
    ids::LimitId,
    time::{Micros, Window},
};

use super::{Algorithm, Attributes, Limit, MatchBudget, Policy, PolicySet};

/// The shortest window that is billed by default.
const MIN_DEFAULT_WINDOW: Micros = Micros::from_secs(86_400);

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
            Some("a limit in shadow mode stops counting at its quota: remove `billed` or `shadow`")
        } else {
            None
        }
    }

    /// Whether such a limit of this policy is billed unless it says otherwise.
    pub fn bills_by_default(&self, algorithm: Algorithm, window: Window) -> bool {
        self.billing_obstacle(algorithm).is_none() && window.nominal_length() >= MIN_DEFAULT_WINDOW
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
