//! A bound on the work of matching one request (a step budget).
//!
//! That work is the length of a value times the number of patterns, and a client chooses the length. The steps are
//! counted and not estimated, since patterns read little of most values.

use alloc::sync::Arc;

use super::{Policy, ValuePattern};

/// The steps that one request may take. A step takes up to about 5 ns.
const STEPS_MAX: u64 = 150_000;
/// The steps for each pattern, if that is more in all. So the number of patterns alone refuses no usual request.
const STEPS_PER_PATTERN: u64 = 150;

/// The steps that the matching of a request may still take.
///
/// Once it [is spent](Self::is_spent), the results of matching are wrong, and the request must be refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MatchBudget(u64);

impl MatchBudget {
    /// A budget for input that an operator has chosen, or that has passed a budget already.
    pub(super) const fn unlimited() -> Self {
        Self(u64::MAX)
    }

    /// The budget of one request under these policies.
    pub(super) fn of(policies: &[Arc<Policy>]) -> Self {
        let of_overrides =
            policies.iter().flat_map(|policy| policy.overrides.iter()).flat_map(|one| &one.matches);
        let conditions = policies.iter().flat_map(|policy| &policy.matches).chain(of_overrides);
        let patterns = conditions.flat_map(|condition| &condition.patterns);
        let complex = patterns
            .filter(|one| matches!(one, ValuePattern::Glob(glob) if glob.has_several_wildcards()));
        Self(STEPS_MAX.max(STEPS_PER_PATTERN * complex.count() as u64))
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
