//! A bound on the work of matching one request (a step budget).
//!
//! That work is the length of a value times the number of patterns, and a client chooses the length. The steps are
//! counted and not estimated, since patterns read little of most values. A step takes up to about 5 ns.

/// The steps of one check for enforced policies. Comparing the readings of its path may take as many.
const MAX_STEPS: u64 = 150_000;
/// The steps of one check for policies in shadow mode.
const MAX_SHADOW_STEPS: u64 = 50_000;

const _: () =
    assert!((2 * MAX_STEPS + MAX_SHADOW_STEPS) * 5 < 2_000_000, "matching fits into 2 ms");

/// The steps that the matching of a request may still take.
///
/// Once it [is spent](Self::is_spent), the results of matching are wrong, and must not be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MatchBudget(u64);

impl MatchBudget {
    /// The budget of one request for enforced policies. A request that spends it must be refused.
    pub const ENFORCED: Self = Self(MAX_STEPS);
    /// The budget of one request for policies in shadow mode. They are skipped once it is spent.
    pub(super) const SHADOW: Self = Self(MAX_SHADOW_STEPS);

    /// A budget for input that an operator has chosen, or that has passed a budget already.
    pub(super) const fn unlimited() -> Self {
        Self(u64::MAX)
    }

    /// Takes steps. Returns whether any are left.
    #[inline]
    pub(super) fn spend(&mut self, steps: usize) -> bool {
        self.0 = self.0.saturating_sub(steps as u64);
        !self.is_spent()
    }

    /// Whether matching has stopped early.
    #[inline]
    pub const fn is_spent(&self) -> bool {
        self.0 == 0
    }
}

/// The budgets of one check. Policies in shadow mode have their own, so that they cannot get it refused.
#[derive(Debug)]
pub struct CheckBudget {
    /// For enforced policies.
    pub enforced: MatchBudget,
    /// For policies in shadow mode.
    pub shadow: MatchBudget,
}

impl Default for CheckBudget {
    fn default() -> Self {
        Self { enforced: MatchBudget::ENFORCED, shadow: MatchBudget::SHADOW }
    }
}

impl CheckBudget {
    /// The steps that matching has taken so far.
    pub const fn steps_taken(&self) -> u64 {
        (MAX_STEPS - self.enforced.0) + (MAX_SHADOW_STEPS - self.shadow.0)
    }
}
