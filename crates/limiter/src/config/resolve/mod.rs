//! Validates a parsed file and resolves it into limiter settings.

use std::{fmt, ops::Range, path::Path, time::Duration};

use schemars::JsonSchema;
use tidegate_core::ids::{NodeId, NodeName, RegionName};
use toml::Spanned;

use super::{
    ClusterConfig, ConfigError, ConfigProblem, Declarations, DefaultTimeouts, LimiterConfig,
    RedisConfig, StateDir, StoreBackend,
    raw::{LimiterTables, StateDirSetting},
};

mod cluster;
mod identity;
mod store;
mod values;

pub use identity::CLUSTER_PORT;

const REGION: &str = "local";

/// Accumulates validation errors. A method that finds one records it and returns `None`, so validation can continue.
pub struct Resolver<'a> {
    /// The file's text.
    pub text: &'a str,
    /// The base directory for relative paths.
    pub directory: &'a Path,
    /// The errors found so far.
    pub problems: Vec<ConfigProblem>,
    declarations: Declarations,
}

impl Resolver<'_> {
    /// Runs `resolve` on a file whose settings `F` declares. Returns its result, or all recorded errors in line order.
    pub fn run<F: JsonSchema, T>(
        text: &str,
        directory: &Path,
        resolve: impl FnOnce(&mut Resolver<'_>) -> Option<T>,
    ) -> Result<T, ConfigError> {
        let mut resolver = Resolver {
            text,
            directory,
            problems: Vec::new(),
            declarations: Declarations::of::<F>(),
        };
        let config = resolve(&mut resolver);
        let mut problems = resolver.problems;
        problems.sort_by_key(|problem| problem.line);
        config.filter(|_| problems.is_empty()).ok_or(ConfigError { file: None, problems })
    }

    /// Records that a setting is wrong.
    pub fn reject<T>(
        &mut self,
        field: &str,
        written: &Spanned<impl Sized>,
        message: impl fmt::Display,
    ) -> Option<T> {
        self.problems.push(ConfigProblem::at(self.text, Some(written.span()), field, message));
        None
    }

    /// Records that `field` is missing but required by the setting at `location`.
    pub fn missing<T>(
        &mut self,
        field: &str,
        location: Range<usize>,
        message: impl fmt::Display,
    ) -> Option<T> {
        let message = format_args!("is missing: {message}");
        self.problems.push(ConfigProblem::at(self.text, Some(location), field, message));
        None
    }

    /// Resolves the limiter settings.
    pub fn limiter(&mut self, raw: &LimiterTables<'_>) -> Option<LimiterConfig> {
        let region = self.region(raw);
        let deadline = self.span("listen.deadline", raw.deadline);
        let state_dir = self.state_dir(raw);
        let store = self.store(raw.store, state_dir.as_ref().and_then(StateDir::path));
        let idempotency_ttl = self.span("store.idempotency_ttl", &raw.store.idempotency_ttl);
        let is_on_redis = matches!(store, Some(StoreBackend::Redis(_)));
        if is_on_redis && raw.cluster.is_none() && !raw.allows_public_secret {
            let url = raw.store.url.as_ref().or(raw.store.url_file.as_ref());
            self.missing::<()>(
                "cluster.secret_file",
                url.map_or(0..0, Spanned::span),
                cluster::MISSING_SECRET,
            );
        }
        let cluster =
            optional(raw.cluster, |table| self.cluster(table, region.as_ref(), is_on_redis));
        let node = self.node(raw, region.as_ref(), cluster.as_ref().and_then(Option::as_ref));
        if let (Some(StoreBackend::Redis(redis)), Some(deadline)) = (&store, deadline) {
            self.store_within_deadline(raw, redis, deadline);
        }
        Some(LimiterConfig {
            id: NodeId { region: region?, node: node? },
            deadline: deadline?,
            store: store?,
            state_dir: state_dir?,
            default_timeouts: DefaultTimeouts {
                timeout: raw.store.timeout.is_none(),
                p95: raw.store.breaker.as_ref().is_none_or(|table| table.get_ref().p95.is_none()),
                deadline: raw.deadline.is_none(),
            },
            idempotency_ttl: idempotency_ttl?,
            cluster: cluster?,
        })
    }

    fn state_dir(&mut self, raw: &LimiterTables<'_>) -> Option<StateDir> {
        let Some(written) = raw.state_dir else {
            return Some(
                raw.default_state_dir.map_or(StateDir::Unset, |it| StateDir::Path(it.into())),
            );
        };
        match written.get_ref() {
            StateDirSetting::Switch(false) => Some(StateDir::Disabled),
            // In quotes, as from a variable, these would silently name a directory.
            StateDirSetting::Path(path) if !["", "true", "false"].contains(&path.as_str()) => {
                Some(StateDir::Path(self.directory.join(path)))
            }
            _ => self.reject(
                "state_dir",
                written,
                "must be the path of a directory, or false without quotes",
            ),
        }
    }

    /// Rejects a store timeout that exceeds the check deadline.
    fn store_within_deadline(
        &mut self,
        raw: &LimiterTables<'_>,
        redis: &RedisConfig,
        deadline: Duration,
    ) {
        // The defaults are consistent, so a conflict means that at least one was set explicitly.
        let written = raw.store.timeout.as_ref().or(raw.deadline.as_ref());
        let Some(written) = written.filter(|_| redis.timeout > deadline) else { return };
        let message = format_args!(
            "{:?} is longer than listen.deadline, which is {:?}: lower store.timeout, or raise listen.deadline, ideally \
             to twice store.timeout",
            redis.timeout, deadline,
        );
        self.reject::<()>("store.timeout", written, message);
    }

    /// The node's region, which is optional unless the settings suggest other regions.
    fn region(&mut self, raw: &LimiterTables<'_>) -> Option<RegionName> {
        let is_on_redis = raw.store.url.is_some() || raw.store.url_file.is_some();
        let with_others =
            raw.cluster.as_ref().filter(|table| !(is_on_redis && table.get_ref().is_one_region()));
        match (raw.region, with_others) {
            (Some(text), _) => self.taken("region", text, RegionName::new(text.get_ref())),
            (None, Some(cluster)) => self.missing(
                "region",
                cluster.span(),
                "a cluster needs it, such as region = \"eu\". If the node has run without one, write region = \"local\"",
            ),
            (None, None) => RegionName::new(REGION).ok(),
        }
    }

    /// Resolves the node name. `region` and `cluster` are `None` if invalid, or if there is no cluster.
    fn node(
        &mut self,
        raw: &LimiterTables<'_>,
        region: Option<&RegionName>,
        cluster: Option<&ClusterConfig>,
    ) -> Option<NodeName> {
        if let Some(text) = raw.node {
            return self.taken("node", text, NodeName::new(text.get_ref()));
        }
        let (name, origin) = match raw.cluster {
            Some(table) => (identity::own_name(cluster?), table.span()),
            None => (
                NodeName::new(&format!("{}-0", region?)).ok(),
                raw.region.as_ref().map_or(0..0, Spanned::span),
            ),
        };
        name.or_else(|| {
            self.missing("node", origin, "its default is too long for a name: write node = \"…\"")
        })
    }
}

/// Parses an optional setting. The outer `None` means that it is invalid.
fn optional<W, T>(written: &Option<W>, read: impl FnOnce(&W) -> Option<T>) -> Option<Option<T>> {
    written.as_ref().map_or(Some(None), |written| read(written).map(Some))
}
