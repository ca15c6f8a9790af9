//! Turns a parsed file into the settings of a limiter, and reports every contradiction.

use std::{
    fmt,
    ops::{Range, RangeInclusive},
    path::Path,
    time::Duration,
};

use tidegate_core::{
    ids::{NodeId, NodeName, RegionName},
    time::Micros,
};
use toml::Spanned;

use super::{
    ClusterConfig, ConfigError, ConfigProblem, DefaultTimeouts, LimiterConfig, RedisConfig,
    StoreBackend, raw::LimiterTables,
};

mod cluster;
mod store;
mod values;

const REGION: &str = "local";
const COUNTS: usize = 4_000_000;
/// A shard finds accounts by 32 bits of a hash. With more accounts, too many have the same.
const COUNTS_RANGE: RangeInclusive<usize> = 1_000..=100_000_000;

/// Collects problems: a method that finds one returns `None`, and the others go on.
pub struct Resolver<'a> {
    /// The file's text.
    pub text: &'a str,
    /// What its paths are relative to.
    pub directory: &'a Path,
    /// The mistakes so far.
    pub problems: Vec<ConfigProblem>,
}

impl Resolver<'_> {
    /// What `resolve` makes of a file, or all problems that it has found, by line.
    pub fn run<T>(
        text: &str,
        directory: &Path,
        resolve: impl FnOnce(&mut Resolver<'_>) -> Option<T>,
    ) -> Result<T, ConfigError> {
        let mut resolver = Resolver { text, directory, problems: Vec::new() };
        let config = resolve(&mut resolver);
        let mut problems = resolver.problems;
        problems.sort_by_key(|problem| problem.line);
        config.filter(|_| problems.is_empty()).ok_or(ConfigError { file: None, problems })
    }

    /// Records that a setting is wrong.
    pub fn refuse<T>(
        &mut self,
        field: &str,
        written: &Spanned<impl Sized>,
        message: impl fmt::Display,
    ) -> Option<T> {
        self.problems.push(ConfigProblem::at(self.text, Some(written.span()), field, message));
        None
    }

    /// Records that a field is missing that another one, at `location`, requires.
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

    /// The settings of a limiter.
    pub fn limiter(&mut self, raw: &LimiterTables<'_>) -> Option<LimiterConfig> {
        let id = self.id(raw);
        let counts_max = self.number("counts_max", raw.counts_max.as_ref(), COUNTS, COUNTS_RANGE);
        let written = raw.deadline.as_ref();
        let deadline = self.span("listen.deadline", written, millis(100), millis(1)..=secs(10));
        let store = self.store(raw.store);
        let written = raw.store.remember.as_ref();
        let remember = self.span("store.remember", written, secs(3_600), secs(1)..=secs(86_400));
        let is_trust_assumed = store.as_ref().is_some_and(StoreBackend::is_trust_assumed);
        let region = id.as_ref().map(|id| &id.region);
        let cluster = optional(raw.cluster, |table| self.cluster(table, region, is_trust_assumed));
        if let (Some(StoreBackend::Redis(redis)), Some(Some(cluster))) = (&store, &cluster) {
            self.fence(raw, redis, cluster);
        }
        if let (Some(StoreBackend::Redis(redis)), Some(deadline)) = (&store, deadline) {
            self.store_within_deadline(raw, redis, deadline);
        }
        Some(LimiterConfig {
            id: id?,
            deadline: deadline?,
            counts_max: counts_max?,
            store: store?,
            default_timeouts: DefaultTimeouts {
                timeout: raw.store.timeout.is_none(),
                p95: raw.store.breaker.as_ref().is_none_or(|table| table.get_ref().p95.is_none()),
                deadline: raw.deadline.is_none(),
            },
            remember: remember?,
            cluster: cluster?,
        })
    }

    /// Refuses a store that may take longer than a check.
    fn store_within_deadline(
        &mut self,
        raw: &LimiterTables<'_>,
        redis: &RedisConfig,
        deadline: Duration,
    ) {
        // The defaults fit, so the file has one of the two.
        let written = raw.store.timeout.as_ref().or(raw.deadline.as_ref());
        let Some(written) = written.filter(|_| redis.timeout > deadline) else { return };
        let message = format_args!(
            "{:?} is longer than listen.deadline, which is {:?}: lower store.timeout, or raise listen.deadline, best \
             to twice store.timeout",
            redis.timeout, deadline,
        );
        self.refuse::<()>("store.timeout", written, message);
    }

    /// Refuses a fence that is shorter than the clocks of a region's former and new nodes may differ. Rights would be
    /// spent twice where a store loses its memory.
    fn fence(&mut self, raw: &LimiterTables<'_>, redis: &RedisConfig, cluster: &ClusterConfig) {
        let apart = cluster.clock_error.saturating_mul(2);
        if cluster.regions.is_none() || redis.fence >= apart {
            return;
        }
        let clock_error = raw.cluster.as_ref().and_then(|c| c.get_ref().clock_error.as_ref());
        // By default the fence is twenty times as long, so the file has one of the two.
        let Some(written) = raw.store.fence.as_ref().or(clock_error) else { return };
        let message = format_args!(
            "{:?} is less than twice cluster.clock_error, which is {:?}, so `bounded` and `strict` limits could be \
             exceeded: raise store.fence, or lower cluster.clock_error",
            redis.fence, cluster.clock_error,
        );
        self.refuse::<()>("store.fence", written, message);
    }

    /// The node's region and name. A node without peers needs no names.
    fn id(&mut self, raw: &LimiterTables<'_>) -> Option<NodeId> {
        for (field, text, example) in
            [("region", raw.region, "\"eu\""), ("node", raw.node, "\"eu-0\"")]
        {
            if let (None, Some(cluster)) = (text, raw.cluster) {
                let message = format_args!("a cluster needs it, such as {field} = {example}");
                self.missing::<()>(field, cluster.span(), message);
            }
        }
        let region = match raw.region {
            Some(text) => self.taken("region", text, RegionName::new(text.get_ref())),
            None => RegionName::new(REGION).ok(),
        };
        let node = match (raw.node, raw.region) {
            (Some(text), _) => self.taken("node", text, NodeName::new(text.get_ref())),
            (None, None) => NodeName::new(&format!("{REGION}-0")).ok(),
            (None, Some(text)) => {
                let name = format!("{}-0", region.as_ref()?);
                let message = format_args!("and \"{name}\" is too long: write node = \"…\"");
                NodeName::new(&name).ok().or_else(|| self.missing("node", text.span(), message))
            }
        };
        Some(NodeId { region: region?, node: node? })
    }
}

/// Reads a setting that may be absent. `None`: it has a mistake.
fn optional<W, T>(written: &Option<W>, read: impl FnOnce(&W) -> Option<T>) -> Option<Option<T>> {
    written.as_ref().map_or(Some(None), |written| read(written).map(Some))
}

const fn millis(millis: u64) -> Micros {
    Micros::from_millis(millis)
}

const fn secs(secs: u64) -> Micros {
    Micros::from_secs(secs)
}
