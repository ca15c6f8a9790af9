//! Applies the verdicts of [bans](crate::policy::Policy::bans) to a decision.

use super::{Decision, LimitVerdict};
use crate::time::Micros;

impl LimitVerdict {
    /// Whether this is the ban verdict that belongs to `limit`.
    pub(crate) fn is_ban_of(&self, limit: &Self) -> bool {
        self.policy.is_ban()
            && self.caller == limit.caller
            && self.limit().name == limit.limit().name
    }

    /// Turns this ban verdict into a denial that lasts for `ttl`.
    pub(crate) const fn set_banned(&mut self, ttl: Micros) {
        (self.allowed, self.used, self.remaining) = (false, 1, 0);
        (self.reset_after, self.retry_after) = (ttl, Some(ttl));
    }
}

impl Decision {
    /// Returns the time left on the caller's ban under the verdict's limit, or `None` if not banned.
    pub fn ban_of(&self, verdict: &LimitVerdict) -> Option<Micros> {
        let ban = self.hidden.iter().find(|ban| ban.used > 0 && ban.is_ban_of(verdict))?;
        Some(ban.reset_after)
    }
}

/// Denies every limit with an active ban. The retry delay covers both the ban and the limit.
pub(super) fn apply(limits: &mut [LimitVerdict], hidden: &[LimitVerdict]) {
    for ban in hidden.iter().filter(|ban| !ban.allowed) {
        let Some(verdict) = limits.iter_mut().find(|verdict| ban.is_ban_of(verdict)) else {
            continue;
        };
        let limit_wait = if verdict.allowed { Some(Micros::ZERO) } else { verdict.retry_after };
        verdict.retry_after = limit_wait.map(|limit_wait| limit_wait.max(ban.reset_after));
        verdict.reset_after = verdict.reset_after.max(ban.reset_after);
        (verdict.allowed, verdict.remaining, verdict.elsewhere, verdict.delay) =
            (false, 0, None, None);
    }
}
