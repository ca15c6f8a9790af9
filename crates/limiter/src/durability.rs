//! Keeps a new deployment from storing bills where a crash or a restart would lose them, and warns the others.

use std::time::Duration;

use tidegate_core::policy::PolicySet;
use tidegate_store::{RedisStore, Store, StoreWarning};
use tidegate_system::clock::SystemClock;
use tokio::time;
use tracing::{instrument::WithSubscriber as _, subscriber::NoSubscriber};

use crate::{
    background::round_trip::MAX_CALL,
    config::{LimiterConfig, StateDir, StoreBackend},
    error::LimiterError,
    state,
};

/// How long a start waits to learn about its Redis.
const MAX_WAIT: Duration = Duration::from_secs(3);

/// Fails if billed usage would have only one copy, in the memory of this process or of a Redis that no node has used yet.
///
/// Call it before anything writes to the store or the state directory, or the next attempt would not look new.
pub async fn require_durable_store(
    config: &LimiterConfig,
    policies: &PolicySet,
) -> Result<(), LimiterError> {
    check_snapshot(config, policies)?;
    let Some((policy, limit)) = policies.billed_limits().next() else { return Ok(()) };
    if refuses_billed_limits(config).await? {
        let (policy, limit) = (policy.name.to_string(), limit.name.to_string());
        return Err(LimiterError::VolatileStore { policy, limit });
    }
    Ok(())
}

/// Fails if a restart would erase billed usage although nobody asked for that.
///
/// Only a cluster can export an embedded limiter's usage. The server applies a stricter rule to its policies.
pub(crate) fn check_snapshot(
    config: &LimiterConfig,
    policies: &PolicySet,
) -> Result<(), LimiterError> {
    let lacks_snapshot = matches!(&config.store, StoreBackend::Memory(it) if it.snapshot.is_none());
    let forgets = lacks_snapshot && config.cluster.is_some() && config.state_dir == StateDir::Unset;
    policies.billed_limits().next().filter(|_| forgets).map_or(Ok(()), |(policy, limit)| {
        let (policy, limit) = (policy.name.to_string(), limit.name.to_string());
        Err(LimiterError::NoSnapshot { policy, limit })
    })
}

/// The store's risky settings, except those that the configuration accepts.
pub fn store_warnings(config: &LimiterConfig, store: &Store) -> Vec<StoreWarning> {
    let mut warnings = store.warnings();
    // A managed service fails over instead of restarting a primary, which only its operator can know. Without a
    // replica there is nothing to fail over to, so that is always reported.
    if matches!(&config.store, StoreBackend::Redis(redis) if redis.allow_volatile) {
        warnings.retain(|warning| *warning != StoreWarning::UnpersistedPrimary);
    }
    warnings
}

/// Whether a node with this configuration would refuse to start with a billed limit.
///
/// # Errors
///
/// Fails if a file that the store's settings refer to cannot be read.
pub async fn refuses_billed_limits(config: &LimiterConfig) -> Result<bool, LimiterError> {
    let StoreBackend::Redis(redis) = &config.store else { return Ok(false) };
    let has_other_regions = config.regions().is_some_and(|all| all.present_names().count() > 1);
    if redis.allow_volatile || has_other_regions || state::has_seen_store(config) {
        return Ok(false);
    }

    let mut settings = redis.settings()?;
    settings.calls.timeout = MAX_CALL;
    let survey =
        RedisStore::is_unused_and_volatile(settings, config.store_claim(), SystemClock::start());
    // The node's own store logs the same connection events.
    let survey = Box::pin(survey).with_subscriber(NoSubscriber::new());
    Ok(time::timeout(MAX_WAIT, survey).await == Ok(true))
}
