//! Chooses the policies that a node starts with: those of the source, or else of the cache.

use tidegate_system::clock;
use tracing::warn;

use super::{
    caches::write_rows,
    state::PolicyState,
    validation::{outage_of, validate, validate_at_start},
};
use crate::{
    config::{NodeConfig, PolicyConfig},
    policies::{
        ClientTable, LoadError, Strictness, cache,
        rollout::Rollout,
        row_cache::RowCache,
        source::{self, PolicySource, SourceError},
    },
    server::billed_usage,
};

/// The policies that a node starts with.
pub(in crate::server) struct InitialPolicies {
    pub(in crate::server) state: PolicyState,
    pub(super) source: Box<dyn PolicySource>,
    pub(super) row_cache: Option<RowCache>,
}

impl InitialPolicies {
    /// Reads the source, falling back to the cache if it is down or invalid.
    ///
    /// # Errors
    ///
    /// Returns the source's error if there is no usable cache.
    pub(in crate::server) async fn load(
        config: &PolicyConfig,
        node: &NodeConfig,
    ) -> Result<Self, LoadError> {
        let revalidate = |texts| validate(texts, config, node, Strictness::Start);
        let mut source = source::open(&config.source);
        let mut read = source::read_with_timeout(&mut *source).await;
        let mut table = read.as_mut().ok().and_then(|texts| texts.clients.take());
        let name = config.source.table();
        let mut row_cache = name.and(config.cache.as_deref()).map(RowCache::beside);
        let row_cache_error = write_rows(row_cache.as_mut(), table.as_ref());
        let cached = config.cache.as_deref().and_then(|path| {
            let unusable = |reason: &String| {
                warn!("the policy cache {} is ignored: {reason}", path.display());
            };
            let rollout = cache::read(path, revalidate)
                .inspect_err(|error| unusable(&error.to_string()))
                .ok()??;
            // Without their rows, the policies would give customers the wrong quotas.
            if let (None, Some(name), Some(file)) = (&table, name, &row_cache) {
                let rows = file.read().map_err(|error| format!("{}: {error}", file.path.display()));
                let rows = rows.inspect_err(unusable).ok()?;
                table = Some(ClientTable { name: name.into(), rows: rows.into() });
            }
            Some(rollout)
        });
        let outage = outage_of(&read, config);
        let new =
            read.map_err(|error| outage.clone().map_or(error, SourceError::Unreachable).into());
        let new = new.and_then(|texts| validate_at_start(texts, cached.as_ref(), config, node));
        // The store is not open yet. The first reload asks it, and applies the source if nothing is lost.
        let new = new.and_then(|new| match &cached {
            Some(rollout) => billed_usage::reject_any_drop(rollout, &new).map(|()| new),
            None => Ok(new),
        });
        let mut rollout = match (cached, new) {
            (Some(mut rollout), Ok(new)) => {
                rollout.handle_version(new, config.canary.as_ref());
                rollout
            }
            (None, Ok(new)) => Rollout::new(new),
            (Some(rollout), Err(reason)) => {
                warn!("starting with the last good policies, from the policy cache:\n{reason}");
                rollout
            }
            (None, Err(reason)) => return Err(reason),
        };
        if config.canary.is_none() {
            rollout = Rollout::new(rollout.current().clone());
        }
        rollout.restart_step(clock::unix_millis());
        let (ignored_rows, totals) = Default::default();
        let state = PolicyState {
            rollout,
            table,
            ignored_rows,
            directory: None,
            outage,
            cache_error: None,
            row_cache_error,
            totals,
        };
        Ok(Self { state, source, row_cache })
    }
}
