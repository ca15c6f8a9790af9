//! Releases slots and reservations whose token never reaches the client.

use std::sync::Arc;

use tidegate_core::check::Decision;
use tidegate_limiter::{CheckRequest, RateLimiter, SettleError, SettleRequest};
use tidegate_listener::response::Rollback;

use super::Api;

impl<L: RateLimiter> Api<L> {
    /// Returns the action that releases a decision's slots or cancels its reservation, if it has either.
    pub(super) fn rollback(
        &self,
        request: &CheckRequest<'_>,
        decision: &Decision,
    ) -> Option<Rollback> {
        let reservation = decision.reservation.clone()?;
        // A retry with the same key receives the same reservation, and may already be using it.
        if request.idempotency_key.is_some() {
            return None;
        }

        let limiter = Arc::clone(&self.limiter);
        Some(Rollback::new(move || {
            cancel(Arc::clone(&limiter), limiter.reservation_token(&reservation))
        }))
    }
}

/// Cancels a reservation, and returns whether that succeeded or it had already expired.
async fn cancel(limiter: Arc<impl RateLimiter>, token: String) -> bool {
    let result = limiter.settle(SettleRequest::new(&token).actual(0)).await;
    matches!(result, Ok(_) | Err(SettleError::NotFound))
}
