//! Issues the receipts of checks under limits with `free_statuses`, and refunds them.

use std::slice;

use tidegate_core::{
    check::{Charging, CheckLimits, CheckOptions, Decision, Receipt},
    ids::CallerHasher,
    time::MonoTime,
};

use super::Limiter;
use crate::{
    config::PUBLIC_SECRET,
    service::{CheckRequest, RefundOutcome, SettleError},
};

impl Limiter {
    /// Gives an admitted check its receipt, if it needs one. A reservation needs none, since it is settled anyway.
    #[inline]
    pub(super) fn add_receipt(
        &self,
        request: &CheckRequest<'_>,
        decision: &mut Decision,
        now: MonoTime,
    ) {
        if !decision.allowed || request.reserve.is_some() {
            return;
        }
        let issued = || self.0.engine.cluster_time(now);
        let charges = match request.charging {
            Charging::All => decision.free_charges(),
            // The first attempt has made these charges, or may have, and its receipt was lost with its response.
            Charging::Slots | Charging::Unbilled => {
                let options = CheckOptions { charging: Charging::All, ..self.options_of(request) };
                let limits = CheckLimits::find(
                    &self.policies(),
                    &self.hash_key(),
                    &request.subject(),
                    &options,
                );
                limits.map(|limits| limits.free_charges(issued())).unwrap_or_default()
            }
            Charging::Delivered { .. } => return,
        };
        if charges.is_empty() {
            return;
        }

        // All attempts with one key or check ID share one charge.
        let of_key =
            |key| CallerHasher::new(&self.hash_key()).part("receipt").part(key).finish().0[0];
        let of_attempt = request.attempt.map(|attempt| attempt.id.0);
        decision.receipt = Some(Box::new(Receipt {
            id: request.idempotency_key.map(of_key).or(of_attempt).unwrap_or_else(rand::random),
            is_repeatable: request.idempotency_key.is_some(),
            region: self.0.region,
            issued: issued(),
            charges,
        }));
    }

    /// See [`RateLimiter::redeem`](crate::service::RateLimiter::redeem).
    pub(super) async fn redeem_receipt(
        &self,
        token: &str,
        status: u16,
    ) -> Result<RefundOutcome, SettleError> {
        let inner = &self.0;
        let receipt = (inner.signing_keys.load().iter())
            .filter(|key| **key != PUBLIC_SECRET)
            .find_map(|key| Receipt::from_token(token, key))
            .filter(|receipt| receipt.region == inner.region)
            .ok_or(SettleError::NotFound)?;
        let (policies, now) = (self.policies(), inner.clock.now());
        let first = inner.engine.redeem(&policies, now, &receipt, status, inner.idempotency_ttl);
        let response = self.run_update("refund", first).await?;

        // A refund's reply lacks the counts, which only a caller whose plan has changed needs.
        let names = &inner.callers.names;
        for limit in receipt.limits_with_overage(&policies, inner.engine.cluster_time(now)) {
            if names.cached(limit.caller.without_anchor()).has_several_terms()
                && let Ok(verdicts) = self.peek(slice::from_ref(&limit)).await
            {
                names.observe_refund(&verdicts, inner.region, limit.cost);
            }
        }
        Ok(RefundOutcome { charged: response.charged, degraded: response.decision.degraded })
    }
}
