//! Turns a usage query into the decision that a check of the same cost would get. Nothing is charged, and no ban starts.

use super::{Decision, LimitVerdict, verdicts};
use crate::{policy::Algorithm, time::Micros};

impl LimitVerdict {
    /// For a usage query, whether this limit would allow a check of the same cost, and otherwise when it would.
    pub fn dry_run(&self) -> (bool, Option<Micros>) {
        // A query has no wait of its own, but the cost fits once the limit has reset. Slots have no such time.
        let limit = self.limit();
        let fits_later =
            self.cost.max(1) <= limit.ceiling() && limit.algorithm != Algorithm::Concurrency;
        let is_allowed = self.has_capacity();
        (is_allowed, (!is_allowed && fits_later).then_some(self.reset_after))
    }
}

impl Decision {
    /// Denies the limits of a [usage query](super::Purpose::Usage) that have no room for its cost.
    ///
    /// Each verdict's `cost` becomes 0, because its `used` does not include it.
    #[doc(hidden)]
    #[must_use]
    pub fn into_dry_run(self) -> Self {
        // Without the store, `on_store_failure` has already decided.
        let mut decision = if self.degraded { self } else { self.evaluate_usage() };
        for verdict in decision.limits.iter_mut().chain(&mut decision.hidden) {
            verdict.cost = 0;
        }
        decision
    }

    fn evaluate_usage(self) -> Self {
        let mut limits = self.limits;
        limits.extend(self.hidden);
        for verdict in &mut limits {
            if verdict.policy.is_ban() {
                if verdict.used > 0 {
                    verdict.set_banned(verdict.reset_after);
                }
            } else if !verdict.has_capacity() {
                (verdict.allowed, verdict.retry_after) = verdict.dry_run();
            }
        }

        let admitted = limits.iter().all(|verdict| verdict.allowed || !verdict.is_enforced());
        verdicts::decision(admitted, limits, None)
    }
}
