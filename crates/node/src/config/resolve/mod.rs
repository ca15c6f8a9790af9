//! Turns a parsed file into the settings of a node, and reports every contradiction.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    ops::{Range, RangeInclusive},
    path::Path,
};

use tidegate_core::{
    ids::{NodeId, NodeName, RegionName},
    time::Micros,
};
use toml::Spanned;

use super::{
    ClusterConfig, ConfigError, ConfigProblem, DefaultTimeouts, ListenAddress, ListenConfig,
    NodeConfig, RedisConfig, StoreBackend, raw,
};

mod breaker;
mod cluster;
mod envoy;
mod identity;
mod jwt;
mod listen;
mod policies;
mod store;
mod values;
mod webhook;

const HTTP: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 8080);
const ADMIN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9090);
const REGION: &str = "local";
const REMEMBER: Micros = Micros::from_secs(3_600);
const REMEMBER_RANGE: RangeInclusive<Micros> = Micros::from_secs(1)..=Micros::from_secs(86_400);
const COUNTS: usize = 4_000_000;
/// A shard finds accounts by 32 bits of a hash. With more accounts, too many have the same.
const COUNTS_RANGE: RangeInclusive<usize> = 1_000..=100_000_000;
const CONNECTIONS: usize = 10_000;
const CONNECTIONS_MAX: usize = 1_000_000;

/// Checks a configuration as a whole. Paths in it are relative to `directory`.
pub(super) fn config(
    raw: &raw::ConfigFile,
    text: &str,
    directory: &Path,
) -> Result<NodeConfig, ConfigError> {
    let mut resolver = Resolver { text, directory, problems: Vec::new() };
    let config = resolver.config(raw);
    let mut problems = resolver.problems;
    problems.sort_by_key(|problem| problem.line);
    config.filter(|_| problems.is_empty()).ok_or(ConfigError { file: None, problems })
}

/// Collects problems: a method that finds one returns `None`, and the others go on.
struct Resolver<'a> {
    text: &'a str,
    directory: &'a Path,
    problems: Vec<ConfigProblem>,
}

impl Resolver<'_> {
    /// Records that a setting is wrong.
    fn refuse<T>(
        &mut self,
        field: &str,
        written: &Spanned<impl Sized>,
        message: impl fmt::Display,
    ) -> Option<T> {
        self.problems.push(ConfigProblem::at(self.text, Some(written.span()), field, message));
        None
    }

    /// Records that a field is missing that another one, at `place`, requires.
    fn missing<T>(
        &mut self,
        field: &str,
        place: Range<usize>,
        message: impl fmt::Display,
    ) -> Option<T> {
        let message = format_args!("is missing: {message}");
        self.problems.push(ConfigProblem::at(self.text, Some(place), field, message));
        None
    }

    fn config(&mut self, raw: &raw::ConfigFile) -> Option<NodeConfig> {
        let id = self.id(raw);
        let policies = match &raw.policies {
            Some(written) => self.policies(written, id.as_ref()).map(Some),
            None => Some(None),
        };
        let counts_max = self.number("counts_max", raw.counts_max.as_ref(), COUNTS, COUNTS_RANGE);
        let listen = self.listen(&raw.listen);
        let store = self.store(&raw.store);
        let written = raw.store.remember.as_ref();
        let remember = self.span("store.remember", written, REMEMBER, REMEMBER_RANGE);
        let cluster = match &raw.cluster {
            Some(cluster) => {
                let is_trust_assumed = store.as_ref().is_some_and(StoreBackend::is_trust_assumed);
                self.cluster(cluster, id.as_ref().map(|id| &id.region), is_trust_assumed).map(Some)
            }
            None => Some(None),
        };
        let identity = self.identity(&raw.identity);
        let envoy = self.envoy(&raw.envoy);
        let webhook = raw
            .webhook
            .as_ref()
            .map_or(Some(None), |table| self.webhook(table, store.as_ref()).map(Some));
        if let (Some(StoreBackend::Redis(redis)), Some(Some(cluster))) = (&store, &cluster) {
            self.fence(raw, redis, cluster);
        }
        if let (Some(StoreBackend::Redis(redis)), Some(listen)) = (&store, &listen) {
            self.store_within_deadline(raw, redis, listen);
        }
        Some(NodeConfig {
            id: id?,
            policies: policies?,
            counts_max: counts_max?,
            listen: listen?,
            store: store?,
            default_timeouts: DefaultTimeouts {
                timeout: raw.store.timeout.is_none(),
                p95: raw.store.breaker.as_ref().is_none_or(|table| table.get_ref().p95.is_none()),
                deadline: raw.listen.deadline.is_none(),
            },
            remember: remember?,
            cluster: cluster?,
            identity: identity?,
            envoy,
            webhook: webhook?,
        })
    }

    /// Refuses a fence that is shorter than the clocks of a region's former and new nodes may differ. Rights would be
    /// spent twice where a store loses its memory.
    fn fence(&mut self, raw: &raw::ConfigFile, redis: &RedisConfig, cluster: &ClusterConfig) {
        let apart = cluster.clock_error.saturating_mul(2);
        if cluster.regions.is_none() || redis.fence >= apart {
            return;
        }
        let clock_error = raw.cluster.as_ref().and_then(|c| c.get_ref().clock_error.as_ref());
        // By default the fence is twenty times as long, so the file has one of the two.
        let written = raw.store.fence.as_ref().or(clock_error);
        let message = format_args!(
            "{:?} is less than twice cluster.clock_error, which is {:?}, so `bounded` and `strict` limits could be \
             exceeded: raise store.fence, or lower cluster.clock_error",
            redis.fence, cluster.clock_error,
        );
        if let Some(written) = written {
            self.refuse::<()>("store.fence", written, message);
        }
    }

    /// The node's region and name. A node without peers needs no names.
    fn id(&mut self, raw: &raw::ConfigFile) -> Option<NodeId> {
        for (field, text, example) in
            [("region", &raw.region, "\"eu\""), ("node", &raw.node, "\"eu-0\"")]
        {
            if let (None, Some(cluster)) = (text, &raw.cluster) {
                let message = format_args!("a cluster needs it, such as {field} = {example}");
                self.missing::<()>(field, cluster.span(), message);
            }
        }
        let region = match &raw.region {
            Some(text) => self.taken("region", text, RegionName::new(text.get_ref())),
            None => RegionName::new(REGION).ok(),
        };
        let node = match (&raw.node, &raw.region) {
            (Some(text), _) => self.taken("node", text, NodeName::new(text.get_ref())),
            (None, None) => NodeName::new(&first_of(REGION)).ok(),
            (None, Some(text)) => {
                let name = first_of(region.as_ref()?.as_str());
                let message = format_args!("and \"{name}\" is too long: write node = \"…\"");
                NodeName::new(&name).ok().or_else(|| self.missing("node", text.span(), message))
            }
        };
        Some(NodeId { region: region?, node: node? })
    }

    fn listen(&mut self, raw: &raw::ListenTable) -> Option<ListenConfig> {
        let http = match &raw.http {
            Some(text) => self.http_address(text),
            None => Some(ListenAddress::Tcp(HTTP)),
        };
        let admin = match &raw.admin {
            Some(text) => self.address("listen.admin", text),
            None => Some(ADMIN),
        };
        let grpc = self.grpc_address(raw, http.as_ref(), admin);
        let age = raw.grpc_connection_age.as_ref();
        let age = self.span("listen.grpc_connection_age", age, listen::AGE, listen::AGE_RANGE);
        let connections_max = self.connections_max(raw);
        let deadline = raw.deadline.as_ref();
        let deadline =
            self.span("listen.deadline", deadline, listen::DEADLINE, listen::DEADLINE_RANGE);
        let drain = raw.drain.as_ref();
        let drain = self.span("listen.drain", drain, listen::DRAIN, listen::DRAIN_RANGE);
        let tls = self.listen_tls(raw);
        let token = self.token("listen.token_file", raw.token_file.as_ref());
        let admin_token = self.token("listen.admin_token_file", raw.admin_token_file.as_ref());
        let (http, admin) = (http?, admin?);
        // The defaults differ, so the file has one of the two if they collide.
        if let (true, Some(text)) =
            (listen::collide(&http, admin), raw.admin.as_ref().or(raw.http.as_ref()))
        {
            let message = format_args!(
                "{admin} overlaps with listen.http, which is {http}: give them different ports"
            );
            return self.refuse("listen.admin", text, message);
        }
        Some(ListenConfig {
            http,
            grpc: grpc?,
            grpc_connection_age: age?,
            admin,
            connections_max: connections_max?,
            deadline: deadline?,
            health: raw.health.unwrap_or(false),
            drain: drain?,
            tls: tls?,
            token: token?,
            admin_token: admin_token?,
        })
    }

    fn connections_max(&mut self, raw: &raw::ListenTable) -> Option<usize> {
        let Some(written) = &raw.connections_max else { return Some(CONNECTIONS) };
        let max = usize::try_from(*written.get_ref()).ok();
        max.filter(|max| (1..=CONNECTIONS_MAX).contains(max)).or_else(|| {
            let message = format_args!("{} is not 1 to {CONNECTIONS_MAX}", written.get_ref());
            let field = "listen.connections_max";
            self.problems.push(ConfigProblem::at(self.text, Some(written.span()), field, message));
            None
        })
    }
}

/// The default name of a region's only node.
fn first_of(region: &str) -> String {
    format!("{region}-0")
}
