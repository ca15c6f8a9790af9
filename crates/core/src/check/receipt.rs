//! Receipts: signed proofs of a check's charges, which refund them if the request ends with a free status.

use alloc::{
    string::{String, ToString as _},
    sync::Arc,
    vec::Vec,
};

use bincode::{Decode, Encode};

use super::{CheckLimits, Decision, LimitCharge, MatchedLimit, signature};
use crate::{
    ids::{Key, RegionNumber, Secret},
    policy::{Limit, PolicySet, StatusPattern},
    time::{ClusterTime, Micros, WindowId},
};

/// The first byte of a signed receipt. Reservations have lower ones.
const VERSION: u8 = 128;

/// The charges of one admitted check under limits with `free_statuses`. The store knows nothing of it until it is used.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Receipt {
    /// Receipts with the same ID refund once.
    pub id: u64,
    /// Whether the check had an idempotency key, so that a retry can get this receipt again with a later time.
    pub is_repeatable: bool,
    /// The region that made the charges.
    pub region: RegionNumber,
    /// When it was issued.
    pub issued: ClusterTime,
    /// Never empty.
    pub charges: Vec<FreeCharge>,
}

/// A charge, and the statuses that refund it.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct FreeCharge {
    pub(crate) charge: LimitCharge,
    pub(crate) statuses: Vec<StatusPattern>,
}

impl FreeCharge {
    fn new(limit: &Limit, key: Key, window_id: WindowId, cost: u64) -> Option<Self> {
        let (quota, capacity) = (limit.quota, limit.ceiling());
        (!limit.free_statuses.is_empty() && cost > 0).then(|| Self {
            charge: LimitCharge { key, window_id, cost, quota, capacity, slot: 0 },
            statuses: limit.free_statuses.to_vec(),
        })
    }
}

impl Decision {
    /// The charges that a response's status may refund.
    #[inline]
    #[doc(hidden)]
    pub fn free_charges(&self) -> Vec<FreeCharge> {
        let verdicts = self.limits.iter().chain(&self.hidden);
        let free = verdicts.filter(|verdict| !verdict.limit().free_statuses.is_empty());
        let charges = free.filter_map(|verdict| {
            let (policy, index) = verdict.policy.without_credit(verdict.index);
            FreeCharge::new(policy.limit(index), verdict.key(), verdict.window_id, verdict.cost)
        });
        charges.collect()
    }
}

impl CheckLimits {
    /// The charges that a response's status may refund, if the check was admitted at `at`.
    pub fn free_charges(&self, at: ClusterTime) -> Vec<FreeCharge> {
        let charges = self.planned.iter().filter_map(|plan| {
            FreeCharge::new(plan.limit(), plan.key, plan.window().id_at(at), plan.cost)
        });
        charges.collect()
    }
}

impl Receipt {
    /// How long it can be used. A window is not final before its last receipts have expired.
    pub const LIFETIME: Micros = Micros::from_secs(600);

    /// Encodes it as its free statuses, each followed by a period, and then signed hex digits: `5xx.429.80fd…`.
    pub fn to_token(&self, secret: &Secret) -> String {
        let mut statuses: Vec<_> = self.charges.iter().flat_map(|it| &it.statuses).collect();
        statuses.sort_unstable();
        statuses.dedup();
        let mut token: String = statuses.iter().map(|status| status.to_string() + ".").collect();
        token.push_str(&signature::sign(secret, (VERSION, self)));
        token
    }

    /// Its charges in the current windows of limits that allowed overage, with the quotas that those had.
    pub fn limits_with_overage(&self, policies: &PolicySet, now: ClusterTime) -> Vec<MatchedLimit> {
        let limits = self.charges.iter().filter_map(|FreeCharge { charge, .. }| {
            let (policy, index) =
                policies.find(charge.key.limit, charge.quota, Some(charge.capacity))?;
            let (policy, index) = policy.as_reserved(index, charge.quota, charge.capacity);
            let limit = Some(policy.limit(index)).filter(|limit| {
                limit.allows_overage()
                    && charge.key.caller.align(limit.window).id_at(now) == charge.window_id
            })?;
            let policy = Arc::new(policy.derive([limit.clone()].into()));
            Some(MatchedLimit { policy, caller: charge.key.caller, cost: charge.cost })
        });
        limits.collect()
    }

    /// Decodes a token, if it was made with this secret.
    pub fn from_token(token: &str, secret: &Secret) -> Option<Self> {
        let message = signature::verify(secret, token.rsplit('.').next()?)?;
        let [VERSION, body @ ..] = &message[..] else { return None };
        Some(bincode::decode_from_slice(body, bincode::config::standard()).ok()?.0)
    }
}
