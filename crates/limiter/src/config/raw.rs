//! A configuration file as it is written: typed, but not validated yet.
//!
//! Values keep their position in the text, so that later errors name the line. The doc comments and `schemars`
//! attributes of the fields become the JSON Schema and `docs/reference/settings.md`, and validation reads them too.

use std::{collections::BTreeMap, path::Path};

use schemars::JsonSchema;
use serde::{Deserialize, de::DeserializeOwned};
use tidegate_policy::{too_deep, unknown_field_hint};
use toml::{Deserializer, Spanned, de::DeTable};

use super::{ConfigError, ConfigProblem, Variables, syntax};

/// Text with its position.
pub type SpannedText = Spanned<String>;

/// The limiter's settings, from either a standalone file or a node's configuration.
pub struct LimiterTables<'a> {
    pub region: &'a Option<SpannedText>,
    pub node: &'a Option<SpannedText>,
    pub state_dir: &'a Option<Spanned<StateDirSetting>>,
    /// The state directory if `state_dir` is not set.
    pub default_state_dir: Option<&'a Path>,
    pub deadline: &'a Option<SpannedText>,
    pub store: &'a StoreTable,
    pub cluster: &'a Option<Spanned<ClusterTable>>,
    /// Whether Redis may be used without a secret.
    pub allows_public_secret: bool,
}

// Neither this nor the store may have `Debug`: the URL may hold a password.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct LimiterFile {
    #[schemars(skip)]
    region: Option<SpannedText>,
    #[schemars(skip)]
    node: Option<SpannedText>,
    #[schemars(skip)]
    state_dir: Option<Spanned<StateDirSetting>>,
    #[serde(default)]
    listen: ListenTable,
    #[serde(default)]
    store: StoreTable,
    #[schemars(with = "Option<ClusterTable>")]
    cluster: Option<Spanned<ClusterTable>>,
}

impl LimiterFile {
    pub(super) fn tables(&self) -> LimiterTables<'_> {
        let Self { region, node, state_dir, listen, store, cluster } = self;
        LimiterTables {
            region,
            node,
            state_dir,
            default_state_dir: None,
            deadline: &listen.deadline,
            store,
            cluster,
            allows_public_secret: false,
        }
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(untagged, expecting = "`state_dir` must be the path of a directory, or false")]
pub enum StateDirSetting {
    Path(#[schemars(with = "syntax::Path")] String),
    Switch(#[schemars(extend("const" = false))] bool),
}

/// Declares `listen.deadline` for both kinds of file.
#[derive(JsonSchema)]
#[schemars(extend("default" = "100ms", "range" = ["1ms", "10s"]))]
pub struct Deadline(pub syntax::Duration);

#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct ListenTable {
    #[schemars(with = "Option<Deadline>")]
    deadline: Option<SpannedText>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("dependencies" = { "cert": ["key"], "key": ["cert"] }))]
pub struct StoreTable {
    /// Where counters are stored. Use `memory` for a single-node region, or `redis` to share counters between the nodes
    /// in a region. Defaults to `redis` if there is a URL, and to `memory` otherwise.
    #[schemars(with = "Option<String>", extend("enum" = ["memory", "redis"]))]
    pub kind: Option<SpannedText>,
    /// The Redis URL: `redis://[user:password@]host:port/database`, `redis-sentinel://host:port,host:port/name`,
    /// `redis-cluster://host:port,host:port`, `redis-proxy://host:port` or `unix:///path`. For TLS, replace `redis`
    /// with `rediss`. Percent-encode the password unless it comes from its own environment variable.
    #[schemars(with = "Option<syntax::RedisUrl>")]
    pub url: Option<SpannedText>,
    /// A file containing the Redis URL, as an alternative to `store.url`. The username and password can be rotated
    /// without a restart.
    #[schemars(with = "Option<syntax::Path>")]
    pub url_file: Option<SpannedText>,
    /// A file containing the Redis password, if the URL has none. It can be rotated without a restart. Keep the
    /// username in the URL: `redis://user@host`.
    #[schemars(with = "Option<syntax::Path>")]
    pub password_file: Option<SpannedText>,
    /// A file containing the Sentinel password (`requirepass`). It can be rotated without a restart.
    #[schemars(with = "Option<syntax::Path>")]
    pub sentinel_password_file: Option<SpannedText>,
    /// The name to verify in the certificates of all Redis servers and sentinels. Defaults to each server's host.
    #[schemars(with = "Option<String>")]
    pub tls_name: Option<SpannedText>,
    /// The CA that signed the Redis certificate, or the certificate itself if it is self-signed (PEM). Defaults to the
    /// system roots. All TLS settings require a `rediss` URL.
    #[schemars(with = "Option<syntax::Path>")]
    pub ca: Option<SpannedText>,
    /// The client certificate (PEM), if Redis requires mutual TLS. It is read for each new connection.
    #[schemars(with = "Option<syntax::Path>")]
    pub cert: Option<SpannedText>,
    /// The private key for `store.cert` (PEM).
    #[schemars(with = "Option<syntax::Path>")]
    pub key: Option<SpannedText>,
    /// The part of `listen.deadline` that is reserved for Redis: {range}. A check that is still queued when only
    /// this much remains is shed, and none waits more than four times this. If the round-trip time at startup is 5 ms
    /// or more, the default is increased by three round trips.
    #[schemars(with = "Option<syntax::Duration>", extend("default" = "30ms", "range" = ["1ms", "5s"]))]
    pub timeout: Option<SpannedText>,
    /// How long an `Idempotency-Key` is remembered: {range}. Each one uses a Redis key or an in-memory record.
    #[schemars(with = "Option<syntax::Duration>", extend("default" = "1h", "range" = ["1s", "24h"]))]
    pub idempotency_ttl: Option<SpannedText>,
    /// The prefix for all Redis keys: 1 to 32 letters, digits, `-` or `_`. Regions that share a server must use
    /// different namespaces.
    #[schemars(with = "Option<syntax::Namespace>", extend("default" = "tidegate"))]
    pub namespace: Option<SpannedText>,
    /// The maximum number of requests that are queued or in flight per Redis server. Beyond it, checks in the longest
    /// queue fall back to `on_store_failure`.
    #[schemars(with = "Option<u64>", range(min = 1, max = 65_536), extend("default" = 8_192))]
    pub max_calls: Option<Spanned<u64>>,
    /// Accepts a Redis without an append-only file, where a restart can lose usage. If it has a replica, this ends the
    /// warning. If it has none, this lets a new single-region deployment start with billed limits.
    #[schemars(with = "Option<bool>", extend("default" = false))]
    pub allow_volatile: Option<Spanned<bool>>,
    /// The maximum number of live keys in the memory store, including those replicated from other regions. When it is
    /// full, checks for new keys fall back to `on_store_failure`.
    #[schemars(with = "Option<u64>", range(min = 64, max = 100_000_000), extend("default" = 4_000_000))]
    pub max_records: Option<Spanned<u64>>,
    /// The file that keeps the memory store across restarts. Defaults to `counts.snapshot` in the state directory.
    /// Another directory must exist, and each node needs its own file.
    #[schemars(with = "Option<syntax::Path>")]
    pub snapshot: Option<SpannedText>,
    /// How often the snapshot is written: {range}.
    #[schemars(with = "Option<syntax::Duration>", extend("default" = "10s", "range" = ["1s", "1h"]))]
    pub snapshot_interval: Option<SpannedText>,
    /// The circuit breaker suspends calls to a failing or slow Redis for up to 5 s at a time. While it is open, checks
    /// immediately fall back to `on_store_failure`. It also opens when half of recent calls fail.
    #[schemars(with = "Option<BreakerTable>")]
    pub breaker: Option<Spanned<BreakerTable>>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BreakerTable {
    /// The p95 latency above which the breaker opens: {range}, or `off`. Keep it above the Redis round-trip time.
    /// The default scales in the same way as `store.timeout`.
    #[schemars(with = "Option<syntax::DurationOrOff>", extend("default" = "50ms", "range" = ["1ms", "5s"]))]
    pub p95: Option<SpannedText>,
    /// The breaker opens when this many calls fail in a row, over 100 ms or longer. Raise it if Redis often pauses, for
    /// example to fork.
    #[schemars(with = "Option<u64>", range(min = 1, max = 1_000_000), extend("default" = 5))]
    pub consecutive_failures: Option<Spanned<u64>>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("dependencies" = { "ca": ["cert"], "cert": ["key"], "key": ["ca"] }))]
pub struct ClusterTable {
    /// The UDP address to listen on for cluster traffic.
    #[schemars(with = "Option<syntax::SocketAddress>", extend("default" = "0.0.0.0:7946"))]
    pub listen: Option<SpannedText>,
    /// The address that other nodes dial. Hostnames are resolved at startup. Defaults to `cluster.listen`, with
    /// `0.0.0.0` replaced by this machine's address.
    #[schemars(with = "Option<syntax::HostAndPort>")]
    pub advertise: Option<SpannedText>,
    /// A shared address for all nodes in this region, such as a UDP load balancer. Other regions dial only this
    /// address.
    #[schemars(with = "Option<syntax::HostAndPort>")]
    pub region_address: Option<SpannedText>,
    /// Nodes or regions to contact when joining, as `host:port`. One reachable seed is enough, and the list may include
    /// this node. Hostnames are re-resolved every 10 s. The nodes of a region also find each other through Redis, but list
    /// them here for when it is down.
    #[serde(default)]
    #[schemars(with = "Vec<syntax::HostAndPort>")]
    pub seeds: Vec<SpannedText>,
    /// The certificates of your own CAs (PEM). Without them, nodes derive their mutual TLS from the secret. With them,
    /// derived certificates are refused.
    #[schemars(with = "Option<syntax::Path>")]
    pub ca: Option<SpannedText>,
    /// The certificate of this node or its region (PEM), from `tidegate certs`. Required with `cluster.ca`.
    #[schemars(with = "Option<syntax::Path>")]
    pub cert: Option<SpannedText>,
    /// The private key for `cluster.cert` (PEM).
    #[schemars(with = "Option<syntax::Path>")]
    pub key: Option<SpannedText>,
    /// A file containing the secret, from `openssl rand -hex 32`. It authenticates nodes and signs reservation tokens,
    /// and must be identical on every node in every region. With `cluster.hash_key_file`, it can have several lines
    /// during a rotation: nodes accept all, and use the first.
    #[schemars(with = "syntax::Path")]
    pub secret_file: Option<SpannedText>,
    /// A file containing the key that hashes callers, in the format of the secret. It must be identical on every node,
    /// and must never change, or no usage is found. Defaults to the secret, which then cannot be rotated.
    #[schemars(with = "Option<syntax::Path>")]
    pub hash_key_file: Option<SpannedText>,
    /// How often usage is replicated to other regions: {range}. Shorter intervals make global limits more
    /// accurate but use more bandwidth.
    #[schemars(with = "Option<syntax::Duration>", extend("default" = "50ms", "range" = ["10ms", "10s"]))]
    pub gossip_interval: Option<SpannedText>,
    /// The maximum skew between this region's store clock and the median of all regions: {range}. Beyond this,
    /// `strict` limits deny every request.
    #[schemars(with = "Option<syntax::Duration>", extend("default" = "500ms", "range" = ["10ms", "1h"]))]
    pub max_clock_skew: Option<SpannedText>,
    /// How long an unreachable region keeps its share of `eventual` limits: {range}. Longer values reduce
    /// over-admission during a partition, but leave a failed region's share unused for longer.
    #[schemars(with = "Option<syntax::Duration>", extend("default" = "30s", "range" = ["1s", "1h"]))]
    pub reclaim_after: Option<SpannedText>,
    /// The cluster's regions, with their weights in `strict` limits: `{ eu = 2, us = 1 }`. Nodes of other regions are
    /// refused. Required for `strict` limits, except on Redis without `cluster.seeds` or `cluster.region_address`, where
    /// the default is this region alone. After the first start, use `tidegate cluster regions` to change them.
    #[schemars(with = "Option<BTreeMap<String, u32>>")]
    pub regions: Option<Spanned<BTreeMap<String, u32>>>,
}

/// Parses a configuration and expands its variables. Stops at the first syntax error, unknown field or type mismatch.
pub fn parse<T: DeserializeOwned>(
    text: &str,
    variables: &mut Variables<'_>,
) -> Result<T, ConfigError> {
    if let Some(at) = too_deep(text) {
        return Err(ConfigProblem::at(text, Some(at..at), "", "nests too deeply").into());
    }
    let wrong = |error: toml::de::Error| {
        let mut message = error.message().replace('\n', " ");
        if let Some(hint) = unknown_field_hint(&message) {
            message.extend(["; ", &hint]);
        }
        if message.starts_with("invalid type: map, expected a string") {
            message.push_str(r#"; a name with a dot needs quotes, as in [envoy.domain."a.b"]"#);
        }
        ConfigError::from(ConfigProblem::at(text, error.span(), "", message))
    };
    let mut table = DeTable::parse(text).map_err(wrong)?;
    let problems = variables.replace(text, table.get_mut());
    if !problems.is_empty() {
        return Err(ConfigError { file: None, problems });
    }

    T::deserialize(Deserializer::from(table)).map_err(wrong)
}
