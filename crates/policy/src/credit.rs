//! Limits raised by a credit. Credits are granted by the engine.

use alloc::{boxed::Box, sync::Arc};

use super::{Algorithm, Limit, MAX_QUOTA, Origin, Policy};

/// The limit that a credit has raised.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CreditedLimit {
    policy: Arc<Policy>,
    index: usize,
    units: u64,
}

impl Limit {
    /// Whether a credit can raise the quota. Only fixed windows qualify, because other algorithms would carry the extra
    /// usage into the next window. Blocked callers stay blocked, and unlimited ones have no quota.
    pub fn takes_credit(&self) -> bool {
        self.algorithm == Algorithm::FixedWindow && self.ceiling() > 0 && !self.is_unlimited()
    }
}

impl Policy {
    #[inline]
    fn credited(&self) -> Option<&CreditedLimit> {
        match &self.origin {
            Origin::Credit(credited) => Some(credited),
            _ => None,
        }
    }

    /// The number of units that a credit added to this policy's only limit, or 0.
    pub fn credit(&self) -> u64 {
        self.credited().map_or(0, |credited| credited.units)
    }

    /// The policy that this one was derived from for a credit, or else this one.
    pub(super) fn uncredited(&self) -> &Self {
        self.credited().map_or(self, |credited| &*credited.policy)
    }

    /// The policy and the index of a limit without its credit.
    #[inline]
    pub fn without_credit(self: &Arc<Self>, index: usize) -> (&Arc<Self>, usize) {
        self.credited().map_or((self, index), |usual| (&usual.policy, usual.index))
    }

    /// Returns the policy and index of a limit with a credit of `units`, replacing any previous credit.
    pub fn with_credit(self: &Arc<Self>, index: usize, units: u64) -> (Arc<Self>, usize) {
        let (usual, index) = self.without_credit(index);
        let limit = usual.limit(index);
        if units == 0 || !limit.takes_credit() || usual.is_ban() {
            return (Arc::clone(usual), index);
        }
        let quota = limit.quota.saturating_add(units).min(MAX_QUOTA);
        let raised = Self {
            origin: Origin::Credit(Box::new(CreditedLimit {
                policy: Arc::clone(usual),
                index,
                units,
            })),
            ..usual.with_limit(Limit { quota, ..limit.clone() })
        };
        (Arc::new(raised), 0)
    }
}
