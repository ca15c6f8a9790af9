//! Classifies a decision by comparing it with the true total, which no real node knows.

use serde::Serialize;
use tidegate_core::check::{Decision, Reason};

use super::LimitState;
use crate::meter::ROUNDING;

/// The reason a request was admitted or denied. It serializes as its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(transparent)]
pub struct Cause {
    /// A short identifier, such as `quota_elsewhere`.
    pub name: &'static str,
    /// One sentence that explains it.
    #[serde(skip)]
    pub description: &'static str,
}

impl Cause {
    pub(crate) const ADMITTED: Self = Self::new("admitted", "Admitted within every limit.");
    const DEGRADED: Self = Self::new(
        "degraded",
        "Admitted by `on_store_failure` while the store was unavailable, within every limit.",
    );
    const SHADOW: Self = Self::new(
        "shadow",
        "Admitted because the limit that would have denied it is in shadow mode.",
    );
    pub(crate) const LEASED: Self =
        Self::new("leased", "Admitted by the client from a lease, without calling a node.");
    const OVER_UNSEEN: Self = Self::new(
        "over_unseen",
        "Admitted over the limit: the region was missing usage that was not yet replicated or reported, or was lost.",
    );
    const OVER_DEGRADED: Self = Self::new(
        "over_degraded",
        "Admitted over the limit by `on_store_failure` while the store was unavailable.",
    );
    const LIMIT: Self =
        Self::new("limit", "Denied correctly: the cost exceeded the remaining quota.");
    const HEADROOM: Self = Self::new(
        "headroom",
        "Denied with quota left: the region kept the rest for the usage it expected in other regions.",
    );
    const OVERCOUNTED: Self = Self::new(
        "overcounted",
        "Denied with quota left: the region counted more than the true total (leases, late refunds or late replication).",
    );
    const QUOTA_ELSEWHERE: Self = Self::new(
        "quota_elsewhere",
        "Denied with quota left: the region had spent its `strict` allocation, and other regions held the rest.",
    );
    const COST_EXCEEDS_LIMIT: Self = Self::new(
        "cost_exceeds_limit",
        "Denied: the cost alone exceeds the quota or `max_reserve`.",
    );
    const RESERVATIONS: Self = Self::new(
        "reservations",
        "Denied: the caller's open reservations were at their maximum number or size.",
    );
    const BLOCKED: Self =
        Self::new("blocked", "Denied: a tier or an override sets the quota to 0.");
    const BANNED: Self =
        Self::new("banned", "Denied: the caller was still banned for exceeding a limit.");
    const STORE_UNAVAILABLE: Self = Self::new(
        "store_unavailable",
        "Denied by `on_store_failure` or a `strict` limit: the store was unavailable, overloaded or suspended.",
    );
    const STORE_RECOVERING: Self = Self::new(
        "store_recovering",
        "Denied: the store may have lost `strict` usage, and was recovering it.",
    );
    pub(crate) const NO_RESPONSE: Self = Self::new(
        "no_response",
        "No response: the node crashed, or the region had no running node.",
    );

    const fn new(name: &'static str, description: &'static str) -> Self {
        Self { name, description }
    }

    /// Whether a single central limiter would give the same result.
    pub(super) fn is_routine(self) -> bool {
        self == Self::ADMITTED || self == Self::LIMIT
    }

    /// Returns the cause of a decision and the index of the decisive limit. `limits` parallels `decision.limits`.
    pub(super) fn classify(decision: &Decision, limits: &[LimitState]) -> (Self, usize) {
        let binding = decision.binding.unwrap_or(0);
        let mut enforced = (0..limits.len()).filter(|&index| !decision.limits[index].policy.shadow);

        if decision.allowed {
            return match enforced.find(|&index| limits[index].is_exceeded()) {
                Some(index) if decision.degraded => (Self::OVER_DEGRADED, index),
                Some(index) => (Self::OVER_UNSEEN, index),
                None if decision.degraded => (Self::DEGRADED, binding),
                None => match decision.limits.iter().position(|verdict| !verdict.allowed) {
                    Some(index) => (Self::SHADOW, index),
                    None => (Self::ADMITTED, binding),
                },
            };
        }

        let cause = match decision.reason.unwrap_or(Reason::Limit) {
            _ if decision.degraded => Self::STORE_UNAVAILABLE,
            Reason::Limit | Reason::QuotaElsewhere => {
                // Another limit may be exhausted without the region knowing, but it did not cause the denial.
                let mut denying = enforced.filter(|&index| !decision.limits[index].allowed);
                if let Some(index) = denying.find(|&index| limits[index].is_exhausted()) {
                    return (Self::LIMIT, index);
                }
                let LimitState { known, cost, quota, .. } = limits[binding];
                if known + cost.max(1) > quota {
                    Self::OVERCOUNTED
                } else if decision.limits[binding].limit().is_strict() {
                    Self::QUOTA_ELSEWHERE
                } else {
                    Self::HEADROOM
                }
            }
            Reason::CostExceedsLimit => Self::COST_EXCEEDS_LIMIT,
            Reason::MaxReserve | Reason::TooManyReservations => Self::RESERVATIONS,
            Reason::Blocked => Self::BLOCKED,
            Reason::Banned => Self::BANNED,
            Reason::StoreRecovering => Self::STORE_RECOVERING,
            other => unreachable!("add a cause for {other:?}"),
        };
        (cause, binding)
    }
}

impl LimitState {
    /// Only whole units count as over-admission, as in the report.
    fn is_exceeded(&self) -> bool {
        (self.true_total + ROUNDING) as u64 > self.quota
    }

    /// Even a request that costs nothing needs one unit to be left.
    fn is_exhausted(&self) -> bool {
        self.true_total + self.cost.max(1) as f64 > self.quota as f64 + ROUNDING
    }
}
