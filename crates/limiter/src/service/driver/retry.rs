//! Retries of checks and deliveries whose first attempt got no response. They must not be billed twice.

use std::time::Duration;

use futures_util::future::join_all;
use tidegate_core::{
    check::{Charging, CheckLimits, CheckOptions},
    ids::Key,
    store::{CheckId, STORE_SHARDS, StoreCommand, StoreShard},
    time::{Micros, MonoTime},
};
use tidegate_store::{CheckIdLists, RedisStore, Store};
use tidegate_system::clock;
use tokio::{
    sync::Mutex,
    time::{self, Instant},
};

use super::{Limiter, check::IncomingCheck};
use crate::service::CheckRequest;

/// The first attempt's command may be on its way until its deadline. Waiting longer than this would time the retry out.
const MAX_SETTLING_TIME: Duration = Duration::from_millis(400);
/// A read takes eight bytes for each check since the last, so retries share one, and there are at most ten a second.
const READ_INTERVAL: Duration = Duration::from_millis(100);
const READ_TIMEOUT: Duration = Duration::from_millis(200);

/// A check that is this far past its deadline has outlasted the default timeout of clients and gateways, or nearly.
const STALL: Duration = Duration::from_millis(800);

/// How long after its first attempt a retry may come.
const MAX_RETRY_DELAY: Micros = Micros::from_secs(10);

/// Clients repeat a delivery for ten minutes.
pub(super) const DELIVERY_KEY_TTL: Micros = Micros::from_secs(15 * 60);

/// Whether a command is a delivery whose key was shortened for lack of memory. It must wait instead.
pub(super) fn is_unprotected(charging: Charging, command: &StoreCommand) -> bool {
    matches!(charging, Charging::Delivered { .. })
        && command.idempotency.is_some_and(|key| key.ttl < DELIVERY_KEY_TTL)
}

/// The checks that Redis has charged, by shard.
#[derive(Default)]
pub(super) struct ChargedChecks {
    shards: [Mutex<ShardChecks>; STORE_SHARDS],
    spanning: parking_lot::Mutex<SpanningChecks>,
}

/// Whether the checks that span shards are listed. Release 0.6 charges them without that.
#[derive(Clone, Copy, Default)]
enum SpanningChecks {
    #[default]
    Unknown,
    Unlisted,
    /// From this time on, no retry can have a first attempt that is unlisted.
    ListedFrom(MonoTime),
}

#[derive(Default)]
struct ShardChecks {
    lists: CheckIdLists,
    /// When the latest read began, and whether it succeeded.
    latest: Option<(Instant, bool)>,
}

impl ChargedChecks {
    /// Whether Redis has charged a check of these records by now, or `None` if it cannot tell.
    async fn was_charged(
        &self,
        redis: &RedisStore,
        keys: impl Iterator<Item = &Key>,
        id: CheckId,
        now: MonoTime,
    ) -> Option<bool> {
        let mut shards: Vec<_> = keys.map(|key| redis.shard_of_key(key)).collect();
        shards.sort_unstable_by_key(|shard| shard.index());
        shards.dedup();
        let found = join_all(shards.iter().map(|shard| self.contains(redis, *shard, id))).await;
        if found.contains(&Some(true)) {
            return Some(true);
        }
        let would_be_listed = shards.len() == 1
            || matches!(*self.spanning.lock(), SpanningChecks::ListedFrom(from) if from <= now);
        (would_be_listed && !found.contains(&None)).then_some(false)
    }

    /// Whether a shard lists a check by now, or `None` if it does not respond, or the check is still being committed.
    async fn contains(&self, redis: &RedisStore, shard: StoreShard, id: CheckId) -> Option<bool> {
        let asked = Instant::now();
        let ShardChecks { lists, latest } = &mut *self.shards[shard.index()].lock().await;
        if latest.is_none_or(|(began, _)| began < asked) {
            time::sleep_until(latest.map_or(asked, |(began, _)| began + READ_INTERVAL)).await;
            let began = Instant::now();
            let read = time::timeout(READ_TIMEOUT, redis.update_check_ids(shard, lists)).await;
            *latest = Some((began, matches!(read, Ok(Ok(())))));
        }
        latest.filter(|(_, has_succeeded)| *has_succeeded)?;
        let is_listed = lists.contains(id);
        (is_listed || !lists.contains(id.prepared())).then_some(is_listed)
    }
}

impl Limiter {
    /// Records whether a node of release 0.6 may be using the store.
    pub(crate) fn set_has_siblings_of_0_6(&self, has_any: bool) {
        let mut spanning = self.0.charged_checks.spanning.lock();
        *spanning = match *spanning {
            _ if has_any => SpanningChecks::Unlisted,
            SpanningChecks::Unknown => SpanningChecks::ListedFrom(MonoTime(0)),
            SpanningChecks::Unlisted => {
                SpanningChecks::ListedFrom(self.0.clock.now() + MAX_RETRY_DELAY)
            }
            listed @ SpanningChecks::ListedFrom(_) => listed,
        };
    }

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
            Store::Redis(redis) => {
                time::sleep(inner.deadline.min(MAX_SETTLING_TIME)).await;
                inner.charged_checks.was_charged(redis, limits.keys(), id, inner.clock.now()).await
            }
            Store::Memory(_) => None,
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
