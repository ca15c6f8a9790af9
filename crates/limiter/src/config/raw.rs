//! A configuration file as it is written: typed, but not validated yet.
//!
//! Values keep their position in the text, so that later errors name the line. The doc comments and `schemars`
//! attributes of the fields become the JSON Schema and `docs/reference/settings.md`.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, de::DeserializeOwned};
use tidegate_policy::{DeprecatedKey, too_deep, unknown_field_hint, upgrade_keys};
use toml::{Deserializer, Spanned, de::DeTable};

use super::{ConfigError, ConfigProblem, Variables, syntax};

/// Text with its position.
pub type SpannedText = Spanned<String>;

/// A limiter's settings, in a file of its own or of a node.
pub struct LimiterTables<'a> {
    pub region: &'a Option<SpannedText>,
    pub node: &'a Option<SpannedText>,
    pub deadline: &'a Option<SpannedText>,
    pub store: &'a StoreTable,
    pub cluster: &'a Option<Spanned<ClusterTable>>,
}

// Neither this nor the store may have `Debug`: the URL may hold a password.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct LimiterFile {
    region: Option<SpannedText>,
    node: Option<SpannedText>,
    #[serde(default)]
    listen: ListenTable,
    #[serde(default)]
    store: StoreTable,
    cluster: Option<Spanned<ClusterTable>>,
}

impl LimiterFile {
    pub(super) fn tables(&self) -> LimiterTables<'_> {
        let Self { region, node, listen, store, cluster } = self;
        LimiterTables { region, node, deadline: &listen.deadline, store, cluster }
    }
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct ListenTable {
    deadline: Option<SpannedText>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("dependencies" = {
    "cert": ["key"], "key": ["cert"], "snapshot_interval": ["snapshot"], "url": ["kind"], "url_file": ["kind"]
}))]
pub struct StoreTable {
    /// `memory` counts inside the process, for a region with one node. `redis` counts on a server that all nodes of the
    /// region share.
    #[schemars(with = "Option<String>")]
    #[schemars(extend("enum" = ["memory", "redis"]))]
    #[schemars(extend("default" = "memory"))]
    pub kind: Option<SpannedText>,
    /// Where Redis is: `redis://[user:password@]host:port/database`, `redis-sentinel://host:port,host:port/name`,
    /// `redis-cluster://host:port,host:port`, `redis-proxy://host:port` or `unix:///path`. For TLS, write `rediss` for
    /// `redis`. Percent-encode a password, unless it is a variable of its own.
    #[schemars(with = "Option<syntax::RedisUrl>")]
    pub url: Option<SpannedText>,
    /// A file with that URL, instead of `store.url`. Its user and password may change while the node runs.
    #[schemars(with = "Option<syntax::Path>")]
    pub url_file: Option<SpannedText>,
    /// A file with the password of Redis, if the URL has none. It may change while the node runs. The user stays in the
    /// URL: `redis://user@host`.
    #[schemars(with = "Option<syntax::Path>")]
    pub password_file: Option<SpannedText>,
    /// A file with the password of the sentinels (their `requirepass`). It may change while the node runs.
    #[schemars(with = "Option<syntax::Path>")]
    pub sentinel_password_file: Option<SpannedText>,
    /// The name in the certificates of all Redis servers and sentinels. The default is the server's host.
    #[schemars(with = "Option<String>")]
    pub tls_name: Option<SpannedText>,
    /// The CA that signed Redis' certificate, or a self-signed certificate (PEM). The default is the system's. All TLS
    /// settings need `rediss`.
    #[schemars(with = "Option<syntax::Path>")]
    pub ca: Option<SpannedText>,
    /// The node's certificate (PEM), for a Redis that requires one. It is read only at startup.
    #[schemars(with = "Option<syntax::Path>")]
    pub cert: Option<SpannedText>,
    /// The key of `store.cert` (PEM).
    #[schemars(with = "Option<syntax::Path>")]
    pub key: Option<SpannedText>,
    /// How long a request waits for a call to Redis: `1ms` to `5s`, and at most `listen.deadline`. If Redis is 5 ms
    /// away or more at startup, the default grows by three round trips.
    #[schemars(with = "Option<syntax::Duration>", extend("default" = "30ms"))]
    pub timeout: Option<SpannedText>,
    /// How long the store remembers a request with an `Idempotency-Key`: `1s` to `24h`. Each takes one key or record.
    #[schemars(with = "Option<syntax::Duration>", extend("default" = "1h"))]
    pub idempotency_ttl: Option<SpannedText>,
    /// The prefix of all keys in Redis: 1 to 32 letters, digits, `-` or `_`. Regions that share a server need different
    /// ones.
    #[schemars(with = "Option<syntax::Namespace>", extend("default" = "tidegate"))]
    pub namespace: Option<SpannedText>,
    /// The maximum number of calls that may wait for Redis. Below this, the node adapts to what Redis answers in time.
    /// `on_store_failure` answers further checks.
    #[schemars(with = "Option<u64>", range(min = 1, max = 65_536), extend("default" = 8_192))]
    pub max_calls: Option<Spanned<u64>>,
    /// How many live keys the memory store holds, including those from other regions. Then `on_store_failure` answers
    /// checks of new keys.
    #[schemars(with = "Option<u64>")]
    #[schemars(range(min = 64, max = 100_000_000))]
    #[schemars(extend("default" = 4_000_000))]
    pub max_records: Option<Spanned<u64>>,
    /// A file that keeps the memory store's counts over a restart. Its directory must exist, and each node needs its
    /// own file.
    #[schemars(with = "Option<syntax::Path>")]
    pub snapshot: Option<SpannedText>,
    /// How often `store.snapshot` is written: `1s` to `1h`.
    #[schemars(with = "Option<syntax::Duration>", extend("default" = "10s"))]
    pub snapshot_interval: Option<SpannedText>,
    /// The circuit breaker stops calls to a failing or slow Redis, for up to 5 s at a time. Meanwhile
    /// `on_store_failure` answers at once. It also opens when half of the recent calls fail.
    #[schemars(with = "Option<BreakerTable>")]
    pub breaker: Option<Spanned<BreakerTable>>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BreakerTable {
    /// The breaker opens when the 95th percentile of call times is above this: `1ms` to `5s`, or `off`. Keep it above
    /// the round trip to Redis. The default grows like that of `store.timeout`.
    #[schemars(with = "Option<syntax::DurationOrOff>", extend("default" = "50ms"))]
    pub p95: Option<SpannedText>,
    /// The breaker opens when this many calls fail in a row, over 100 ms or longer. Raise it if Redis often pauses, for
    /// example to fork.
    #[schemars(with = "Option<u64>", range(min = 1, max = 1_000_000), extend("default" = 5))]
    pub consecutive_failures: Option<Spanned<u64>>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ClusterTable {
    /// Where other nodes reach this one, over UDP.
    #[schemars(with = "syntax::SocketAddress")]
    pub listen: Option<SpannedText>,
    /// The address that other nodes dial. A host name is looked up at startup. The default is `cluster.listen`, with
    /// this machine's address in place of `0.0.0.0`.
    #[schemars(with = "Option<syntax::HostAndPort>")]
    pub advertise: Option<SpannedText>,
    /// One address for all nodes of this region, such as a UDP load balancer. Other regions dial only this. The
    /// region's nodes find each other through Redis.
    #[schemars(with = "Option<syntax::HostAndPort>")]
    pub region_address: Option<SpannedText>,
    /// Nodes or regions to contact first, as `host:port`. One that runs is enough. The node's own address may be among
    /// them. Names are looked up every 10 s.
    #[serde(default)]
    #[schemars(with = "Vec<syntax::HostAndPort>")]
    pub seeds: Vec<SpannedText>,
    /// The certificates of the CAs that sign those of all nodes (PEM).
    #[schemars(with = "syntax::Path")]
    pub ca: Option<SpannedText>,
    /// The certificate of this node or its region (PEM), from `tidegate certs`.
    #[schemars(with = "syntax::Path")]
    pub cert: Option<SpannedText>,
    /// The key of `cluster.cert` (PEM).
    #[schemars(with = "syntax::Path")]
    pub key: Option<SpannedText>,
    /// A file with the secret that hashes callers: 32 to 128 hexadecimal digits, or 16 to 4,096 other bytes. It must be
    /// the same on all nodes of all regions.
    #[schemars(with = "syntax::Path")]
    pub secret_file: Option<SpannedText>,
    /// How often a node sends changed counts to other regions: `10ms` to `10s`. A shorter time makes global limits more
    /// exact, and a longer one saves traffic.
    #[schemars(with = "Option<syntax::Duration>", extend("default" = "50ms"))]
    pub gossip_interval: Option<SpannedText>,
    /// How far the clock of this region's store may be from the median of all regions: `10ms` to `1h`. Beyond that,
    /// `strict` limits deny every request.
    #[schemars(with = "Option<syntax::Duration>", extend("default" = "500ms"))]
    pub max_clock_skew: Option<SpannedText>,
    /// How long an unreachable region keeps its part of `eventual` limits: `1s` to `1h`. With a longer time, a
    /// partition exceeds limits by less, but a dead region's part stays unused for longer.
    #[schemars(with = "Option<syntax::Duration>", extend("default" = "30s"))]
    pub reclaim_after: Option<SpannedText>,
    /// The regions that share `strict` limits, with their weights: `{ eu = 2, us = 1 }`. These limits need it. After
    /// the first start, only `tidegate cluster regions` changes them.
    #[schemars(with = "Option<BTreeMap<String, u32>>")]
    pub regions: Option<Spanned<BTreeMap<String, u32>>>,
}

/// Settings that no longer exist, each with what to do instead.
const REMOVED_SETTINGS: &[(&str, &str)] = &[
    ("counts_max", "delete this line, since nodes no longer keep every `strict` caller in memory"),
    ("cluster.unproven", "delete this line, since `strict` limits now always resume automatically"),
    (
        "envoy.ignore_dot_files",
        "delete this line, and move hidden files elsewhere (`ratelimit` still reads RUNTIME_IGNOREDOTFILES)",
    ),
    (
        "envoy.near_limit_ratio",
        "delete this line, since the near-limit threshold is now 80% (`ratelimit` still reads NEAR_LIMIT_RATIO)",
    ),
    (
        "identity.ignore_trailing_slash",
        "delete this line, since a trailing slash is now always ignored",
    ),
    ("identity.normalize_path", "delete this line, since paths are now always normalized"),
    ("store.fence", "delete this line, since recovery from a failover no longer needs a delay"),
    ("store.trust", "delete this line, since `strict` limits now work with any Redis settings"),
    ("webhook.remember", "delete this line, since deliveries are now deduplicated for five days"),
];

fn removed_settings(text: &str, root: &DeTable<'_>) -> impl Iterator<Item = ConfigProblem> {
    REMOVED_SETTINGS.iter().filter_map(|(path, advice)| {
        let value = match path.split_once('.') {
            Some((table, key)) => root.get(table)?.get_ref().as_table()?.get(key)?,
            None => root.get(*path)?,
        };
        let message = format!("was removed: {advice}");
        Some(ConfigProblem::at(text, Some(value.span()), path, message))
    })
}

/// Parses the text of a configuration, and replaces its variables. One that is not TOML, or has unknown fields or other
/// types, has one problem only.
pub fn parse<T: DeserializeOwned>(
    text: &str,
    variables: &mut Variables<'_>,
) -> Result<T, ConfigError> {
    let (file, warnings) = parse_with_warnings(text, variables)?;
    for warning in warnings {
        tracing::warn!("configuration file, line {warning}");
    }
    Ok(file)
}

/// Like [`parse`], but returns deprecation warnings instead of logging them, for use before logging is set up.
pub fn parse_with_warnings<T: DeserializeOwned>(
    text: &str,
    variables: &mut Variables<'_>,
) -> Result<(T, Vec<ConfigProblem>), ConfigError> {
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
    let locate = |key: DeprecatedKey| ConfigProblem::at(text, Some(key.span), "", key.message);
    let deprecated = upgrade_keys(table.get_mut()).map_err(locate)?;

    let mut problems = variables.replace(text, table.get_mut());
    problems.extend(removed_settings(text, table.get_ref()));
    if !problems.is_empty() {
        return Err(ConfigError { file: None, problems });
    }

    let file = T::deserialize(Deserializer::from(table)).map_err(wrong)?;
    Ok((file, deprecated.into_iter().map(locate).collect()))
}
