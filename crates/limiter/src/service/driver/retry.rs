//! Retries of checks and deliveries whose first attempt got no response. They must not be billed twice.

use std::time::Duration;

use tidegate_core::{
    check::{Charging, CheckLimits, CheckOptions},
    store::{CheckId, StoreCommand},
    time::Micros,
};
use tidegate_store::{RedisStore, Store};
use tidegate_system::clock;
use tokio::{
    sync::Mutex,
    time::{self, Instant},
};

use super::{Limiter, check::IncomingCheck};
use crate::service::CheckRequest;

/// The first attempt's command may be on its way until its deadline. Waiting longer than this would time the retry out.
const MAX_SETTLING_TIME: Duration = Duration::from_millis(400);
/// A read takes eight bytes for each recent check, so retries share one, and there are at most ten a second.
const READ_INTERVAL: Duration = Duration::from_millis(100);
const READ_TIMEOUT: Duration = Duration::from_millis(200);

/// A check that is this far past its deadline has outlasted the default timeout of clients and gateways, or nearly.
const STALL: Duration = Duration::from_millis(800);

/// Clients repeat a delivery for ten minutes.
pub(super) const DELIVERY_KEY_TTL: Micros = Micros::from_secs(15 * 60);

/// Whether a command is a delivery whose key was shortened for lack of memory. It must wait instead.
pub(super) fn is_unprotected(charging: Charging, command: &StoreCommand) -> bool {
    matches!(charging, Charging::Delivered { .. })
        && command.idempotency.is_some_and(|key| key.ttl < DELIVERY_KEY_TTL)
}

/// The latest read of the checks that Redis has charged.
#[derive(Default)]
pub(super) struct ChargedChecks(Mutex<Option<Snapshot>>);

struct Snapshot {
    began: Instant,
    /// Sorted. `None` if the read failed.
    ids: Option<Vec<CheckId>>,
}

impl ChargedChecks {
    /// Whether Redis has charged a check by now, or `None` if it cannot tell.
    async fn contains(&self, redis: &RedisStore, id: CheckId) -> Option<bool> {
        let asked = Instant::now();
        let mut latest = self.0.lock().await;
        if latest.as_ref().is_none_or(|snapshot| snapshot.began < asked) {
            time::sleep_until(latest.as_ref().map_or(asked, |it| it.began + READ_INTERVAL)).await;
            let began = Instant::now();
            let read = time::timeout(READ_TIMEOUT, redis.read_check_ids()).await;
            *latest = Some(Snapshot { began, ids: read.ok().and_then(Result::ok) });
        }
        Some(latest.as_ref()?.ids.as_ref()?.binary_search(&id).is_ok())
    }
}

impl Limiter {
    /// Whether this node has stalled for so long during a check that its sender has probably retried it.
    pub(super) fn may_be_retried(&self, check: &IncomingCheck<'_>) -> bool {
        let CheckOptions { id, idempotency_key, charging, .. } = check.options;
        id.is_some()
            && idempotency_key.is_none()
            && *charging == Charging::All
            && clock::duration(self.0.clock.now().since(check.now)) >= check.deadline + STALL
    }

    /// Finds out what a retry has left to charge.
    pub(super) async fn charging_of_retry(
        &self,
        request: &CheckRequest<'_>,
        id: CheckId,
    ) -> Charging {
        let (inner, options) = (&self.0, self.options_of(request));
        let limits =
            CheckLimits::find(&self.policies(), &inner.secret, &request.subject(), &options);
        // A key makes the check idempotent anyway, and other limits are not worth the delay.
        let is_at_risk =
            |limits: &CheckLimits| request.idempotency_key.is_none() && limits.billed_cost() > 0;
        let Some(limits) = limits.ok().filter(is_at_risk) else { return Charging::All };

        let was_charged = match &*inner.store {
            Store::Redis(redis) if redis.is_one_shard(limits.keys()) => {
                time::sleep(inner.deadline.min(MAX_SETTLING_TIME)).await;
                inner.charged_checks.contains(redis, id).await
            }
            Store::Redis(_) | Store::Memory(_) => None,
        };
        match was_charged {
            Some(true) => Charging::Slots,
            Some(false) => Charging::All,
            // The error must favor the customer.
            None => {
                inner.engine.count_doubtful_retry(limits.billed_cost());
                Charging::Unbilled
            }
        }
    }
}
