//! A configuration file as it is written: typed, but not validated yet.
//!
//! Values keep their position in the text, so that later errors name the line. The doc comments and `schemars`
//! attributes of the fields become the JSON Schema and `docs/reference/settings.md`, and validation reads them too.

use std::{collections::BTreeMap, fmt, path::PathBuf};

use schemars::JsonSchema;
use serde::{Deserialize, de};
use tidegate_core::policy::DomainTable;
use tidegate_limiter::config::{
    raw::{ClusterTable, Deadline, LimiterTables, SpannedText, StateDirSetting, StoreTable},
    syntax,
};
use toml::Spanned;

const JWT_ALGORITHMS: [&str; 13] = [
    "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "Ed25519", "EdDSA",
    "HS256", "HS384", "HS512",
];

// Neither this nor the store may have `Debug`: the URL may hold a password.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(title = "Settings of a Tidegate node")]
#[schemars(extend(
    "if" = { "required": ["cluster"], "properties": { "cluster": { "required": ["seeds"], "properties": { "seeds": { "minItems": 1 } } } } },
    "then" = { "required": ["region"] },
))]
pub(super) struct ConfigFile {
    /// The node's region. Required with `[cluster]`, unless the node is on Redis and names no seeds or other regions.
    #[schemars(with = "Option<syntax::Name>", extend("default" = "local"))]
    pub(super) region: Option<SpannedText>,
    /// The node's name, unique in its region. The default is `<region>-0`. In a cluster, it comes from `cluster.cert`,
    /// or else the advertised address.
    #[schemars(with = "Option<syntax::Name>")]
    pub(super) node: Option<SpannedText>,
    /// The path to the policy file, such as `policies = "policies.toml"`, or a table that configures another source or
    /// a canary. If unset, every request is allowed.
    #[schemars(with = "Option<PoliciesSetting>")]
    pub(super) policies: Option<Spanned<PoliciesSetting>>,
    /// A [customer directory](customers.md), which adds attributes such as `customer` and `tier` to each check.
    #[schemars(with = "Option<CustomersTable>")]
    pub(super) customers: Option<Spanned<CustomersTable>>,
    /// The directory for the memory store's snapshot, usage that Redis has not taken yet, and the last good policies.
    /// Each node needs its own. Defaults to `$STATE_DIRECTORY`, or else to `NAME.state` beside `NAME.toml` if that can
    /// be created. Instead of a new `NAME.state`, the node continues a directory that `serve --policies` has left beside
    /// the policy file. With `false`, the node keeps nothing across a restart.
    #[schemars(with = "Option<StateDirSetting>")]
    pub(super) state_dir: Option<Spanned<StateDirSetting>>,
    /// Listener addresses, TLS and authentication.
    #[serde(default)]
    pub(super) listen: ListenTable,
    /// Where the region stores its counters. Settings that do not apply to the chosen kind of store are rejected.
    #[serde(default)]
    pub(super) store: StoreTable,
    /// The secret, and how the node connects to other nodes. Required with Redis, even in a single region.
    #[schemars(with = "Option<ClusterTable>")]
    pub(super) cluster: Option<Spanned<ClusterTable>>,
    /// How attributes are extracted from requests forwarded by a gateway. Each header can be used for only one purpose.
    #[serde(default)]
    pub(super) identity: IdentityTable,
    /// Descriptor settings for Envoy's rate limit service, which is served on `listen.grpc`.
    #[serde(default)]
    pub(super) envoy: EnvoyTable,
    /// Settings for `tidegate webhook`, which requires standalone Redis or Redis Sentinel. All limits apply per sender.
    #[schemars(with = "Option<WebhookTable>")]
    pub(super) webhook: Option<Spanned<WebhookTable>>,
    /// Where the node posts an event when a caller reaches a threshold in a limit's `notify`.
    #[schemars(with = "Option<NotifyTable>")]
    pub(super) notify: Option<Spanned<NotifyTable>>,
    /// Set for the drop-in for envoyproxy/ratelimit, and for probing a store.
    #[serde(skip)]
    pub(super) allows_public_secret: bool,
    /// Set for a node that is started from a file.
    #[serde(skip)]
    pub(super) default_state_dir: Option<PathBuf>,
}

impl ConfigFile {
    pub(super) fn limiter(&self) -> LimiterTables<'_> {
        let Self { region, node, state_dir, listen, store, cluster, .. } = self;
        let allows_public_secret = self.allows_public_secret;
        LimiterTables {
            region,
            node,
            state_dir,
            default_state_dir: self.default_state_dir.as_deref(),
            deadline: &listen.deadline,
            store,
            cluster,
            allows_public_secret,
        }
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "webhooks"), expect(dead_code, reason = "parsed only to be rejected"))]
pub(super) struct WebhookTable {
    /// The address that receives webhooks.
    #[schemars(with = "syntax::SocketAddress")]
    pub(super) listen: SpannedText,
    /// The maximum body size, in bytes. GitHub sends up to 25 MB.
    #[schemars(with = "Option<u64>", range(min = 1_024, max = 26_214_400), extend("default" = 1_048_576))]
    pub(super) max_body_bytes: Option<Spanned<u64>>,
    /// The maximum number of pending and failed deliveries.
    #[schemars(with = "Option<u64>", range(min = 1, max = 100_000_000), extend("default" = 100_000))]
    pub(super) max_queue_length: Option<Spanned<u64>>,
    /// The maximum number of bytes of bodies and headers in the queue. It must be at least twice
    /// `webhook.max_body_bytes`.
    #[schemars(with = "Option<u64>", range(min = 2_048, max = 1_099_511_627_776_u64), extend("default" = 268_435_456))]
    pub(super) max_queue_bytes: Option<Spanned<u64>>,
    /// How to handle a full queue. `reject` responds with 503. `drop-oldest` evicts the oldest deliveries, starting
    /// with failed ones.
    #[schemars(with = "Option<String>", extend("enum" = ["reject", "drop-oldest"]), extend("default" = "reject"))]
    pub(super) when_full: Option<SpannedText>,
    /// A delivery fails if it has waited longer than this: {range}.
    #[schemars(with = "Option<syntax::Duration>", extend("default" = "3d", "range" = ["1s", "90d"]))]
    pub(super) max_age: Option<SpannedText>,
    /// The timeout for each delivery attempt: {range}.
    #[schemars(with = "Option<syntax::Duration>", extend("default" = "10s", "range" = ["10ms", "1h"]))]
    pub(super) timeout: Option<SpannedText>,
    /// How many times the receiver can reject a delivery before it is marked as failed.
    #[schemars(with = "Option<u64>", range(min = 1, max = 1_000), extend("default" = 8))]
    pub(super) max_attempts: Option<Spanned<u64>>,
    /// The initial retry delay: {range}.
    #[schemars(with = "Option<syntax::Duration>", extend("default" = "1s", "range" = ["10ms", "1h"]))]
    pub(super) backoff: Option<SpannedText>,
    /// The maximum retry delay: {range}.
    #[schemars(with = "Option<syntax::Duration>", extend("default" = "1m", "range" = ["10ms", "1h"]))]
    pub(super) max_backoff: Option<SpannedText>,
    /// The senders, each as `[webhook.sender.NAME]`. A name has 1 to 64 letters, digits, `-` or `_`.
    #[serde(default)]
    #[schemars(with = "BTreeMap<String, SenderTable>", !default)]
    pub(super) sender: BTreeMap<String, Spanned<SenderTable>>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "webhooks"), expect(dead_code, reason = "parsed only to be rejected"))]
pub(super) struct SenderTable {
    /// The signature scheme: `github`, `stripe`, or `standard` for Standard Webhooks.
    #[schemars(with = "String", extend("enum" = ["standard", "github", "stripe"]))]
    pub(super) signature: SpannedText,
    /// A file containing up to 8 signing secrets, one per line.
    #[schemars(with = "syntax::Path")]
    pub(super) secrets_file: SpannedText,
    /// The URL to deliver to. `https://` certificates are verified against the system trust store.
    #[schemars(with = "syntax::HttpUrl")]
    pub(super) deliver_to: SpannedText,
    /// Delivers one at a time, in order of arrival. A retry then holds up later deliveries.
    #[schemars(extend("default" = false))]
    pub(super) ordered: Option<bool>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "webhooks"), expect(dead_code, reason = "parsed only to be rejected"))]
pub(super) struct NotifyTable {
    /// The URL that receives events. Each event is retried for up to three days until it gets a 2xx response within 10
    /// s.
    #[schemars(with = "syntax::HttpUrl")]
    pub(super) url: SpannedText,
    /// A file of Standard Webhooks signing secrets, one per line. Each is `whsec_` followed by Base64.
    #[schemars(with = "syntax::Path")]
    pub(super) secret_file: SpannedText,
}

/// `policies = "PATH"`, or `[policies]`.
#[derive(JsonSchema)]
#[schemars(untagged)]
pub(super) enum PoliciesSetting {
    File(#[schemars(with = "syntax::Path")] String),
    Table(Box<PoliciesTable>),
}

/// A derived untagged enum would lose the positions and the errors of the table.
impl<'de> Deserialize<'de> for PoliciesSetting {
    fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct EitherForm;

        impl<'de> de::Visitor<'de> for EitherForm {
            type Value = PoliciesSetting;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("the path of a file, or a table with `source`")
            }

            fn visit_str<E: de::Error>(self, path: &str) -> Result<Self::Value, E> {
                Ok(PoliciesSetting::File(path.into()))
            }

            fn visit_map<M: de::MapAccess<'de>>(self, table: M) -> Result<Self::Value, M::Error> {
                Deserialize::deserialize(de::value::MapAccessDeserializer::new(table))
                    .map(PoliciesSetting::Table)
            }
        }

        from.deserialize_any(EitherForm)
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("dependencies" = { "cert": ["key"], "key": ["cert"] }))]
pub(super) struct PoliciesTable {
    /// The policy source: `file:PATH`, `dir:PATH`, `etcd://host:2379/prefix/` or
    /// `postgres://user@host/db?table=rate_limits`. For TLS, use `etcds://` or `sslmode=require`. PostgreSQL supplies
    /// only per-client tiers and quotas.
    #[schemars(with = "syntax::PolicySource")]
    pub(super) source: SpannedText,
    /// The file or directory with the policies, if the source is PostgreSQL.
    #[schemars(with = "Option<syntax::Path>", extend("default" = "policies.toml"))]
    pub(super) base: Option<SpannedText>,
    /// A file that caches the last known good policies, so the node can start while the source is down or invalid. Each
    /// node needs its own. The default is `<node>.policies.json` beside this file, or `policies.json` in `state_dir` if
    /// that cannot be created.
    #[schemars(with = "Option<syntax::Path>")]
    pub(super) cache: Option<SpannedText>,
    /// The CA that signed the source's certificate (PEM). The default is the system trust store.
    #[schemars(with = "Option<syntax::Path>")]
    pub(super) ca: Option<SpannedText>,
    /// The node's certificate (PEM), for a source that requires one.
    #[schemars(with = "Option<syntax::Path>")]
    pub(super) cert: Option<SpannedText>,
    /// The private key for `policies.cert` (PEM).
    #[schemars(with = "Option<syntax::Path>")]
    pub(super) key: Option<SpannedText>,
    /// The name in the database's certificate, if that is not its host.
    #[schemars(with = "Option<String>")]
    pub(super) tls_name: Option<SpannedText>,
    /// A file with the database user's password. It is read for each new connection.
    #[schemars(with = "Option<syntax::Path>")]
    pub(super) password_file: Option<SpannedText>,
    /// Rolls out policy changes to a share of callers first, and rolls them back if too many are denied. Use the same
    /// settings on all nodes.
    pub(super) canary: Option<CanaryTable>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct CustomersTable {
    /// Where the rows are: `file:PATH` for a CSV file with a header, or `postgres://user@host/db`. For TLS, add
    /// `sslmode=require`, or `sslmode=verify-ca` to accept any name that `ca` has signed.
    #[schemars(with = "syntax::CustomerSource")]
    pub(super) source: SpannedText,
    /// The attribute that finds a row, and the name of its column.
    #[schemars(with = "Option<String>", extend("default" = "api_key"))]
    pub(super) by: Option<SpannedText>,
    /// `sha256` if that column has the digest of the key in hex, rather than the key.
    #[schemars(with = "Option<String>", extend("enum" = ["sha256"]))]
    pub(super) hash: Option<SpannedText>,
    /// `deny` or `allow` a key without a row, if a policy needs one of the directory's columns.
    #[schemars(with = "Option<String>", extend("enum" = ["deny", "allow"]), extend("default" = "deny"))]
    pub(super) unknown_keys: Option<SpannedText>,
    /// The query that selects all rows. Required with PostgreSQL.
    #[schemars(with = "Option<String>")]
    pub(super) query: Option<SpannedText>,
    /// A query with the same columns, for the rows that have changed since the timestamp `$1`. It runs every second.
    #[schemars(with = "Option<String>")]
    pub(super) changes: Option<SpannedText>,
    /// The CA that signed the database's certificate (PEM). The default is the system trust store.
    #[schemars(with = "Option<syntax::Path>")]
    pub(super) ca: Option<SpannedText>,
    /// The node's certificate (PEM), for a database that requires one.
    #[schemars(with = "Option<syntax::Path>")]
    pub(super) cert: Option<SpannedText>,
    /// The private key for `customers.cert` (PEM).
    #[schemars(with = "Option<syntax::Path>")]
    pub(super) key: Option<SpannedText>,
    /// The name in the database's certificate, if that is not its host.
    #[schemars(with = "Option<String>")]
    pub(super) tls_name: Option<SpannedText>,
    /// A file with the database user's password. It is read for each new connection.
    #[schemars(with = "Option<syntax::Path>")]
    pub(super) password_file: Option<SpannedText>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct CanaryTable {
    /// The share of callers in the first step. It grows fivefold with each step.
    #[schemars(with = "Option<syntax::Percentage>", extend("default" = "5%"))]
    pub(super) share: Option<SpannedText>,
    /// How long each step lasts: {range}.
    #[schemars(with = "Option<syntax::Duration>", extend("default" = "10m", "range" = ["1s", "24h"]))]
    pub(super) step_duration: Option<SpannedText>,
    /// The share of the canary's callers that may be denied or rejected more often than under the old policies. Above
    /// it, all nodes roll back.
    #[schemars(with = "Option<syntax::Percentage>", extend("default" = "5%"))]
    pub(super) max_denied_increase: Option<SpannedText>,
    /// `automatic`, or `manual` to wait for `tidegate policy canary start`.
    #[schemars(with = "Option<String>", extend("enum" = ["automatic", "manual"]), extend("default" = "automatic"))]
    pub(super) start: Option<SpannedText>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct EnvoyTable {
    /// An envoyproxy/ratelimit YAML file, or a directory of them.
    #[schemars(with = "Option<syntax::Path>")]
    pub(super) descriptors: Option<SpannedText>,
    /// Allows multiple files to share a domain.
    #[schemars(extend("default" = false))]
    pub(super) merge_domains: Option<bool>,
    /// Whether a denied call is counted on all its limits, or only on those that it exceeds.
    #[schemars(extend("default" = true))]
    pub(super) count_denied: Option<bool>,
    /// Allows every call to these domains. Statuses and metrics still report exceeded limits.
    #[schemars(extend("default" = false))]
    pub(super) shadow: Option<bool>,
    /// Adds response headers for the last limit that denies the call, or else the one with the fewest units left.
    pub(super) headers: Option<EnvoyHeadersTable>,
    /// Settings for all limits in a domain. `"*"` matches any unlisted domain. Quote names that contain a dot.
    #[serde(default)]
    pub(super) domain: BTreeMap<String, DomainTable>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct EnvoyHeadersTable {
    /// The header for the limit's quota.
    #[schemars(with = "syntax::HeaderName")]
    pub(super) limit: SpannedText,
    /// The header for the units left.
    #[schemars(with = "syntax::HeaderName")]
    pub(super) remaining: SpannedText,
    /// The header for the seconds until the reset.
    #[schemars(with = "syntax::HeaderName")]
    pub(super) reset: SpannedText,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("dependencies" = { "cert": ["key"], "key": ["cert"], "client_ca": ["cert"] }))]
pub(super) struct ListenTable {
    /// Where clients send checks: an IP address and port, or `unix:` and a path. A Unix socket has no TLS, and the
    /// `umask` controls access to it.
    #[schemars(with = "Option<syntax::ListenAddress>", extend("default" = "127.0.0.1:8080"))]
    pub(super) http: Option<SpannedText>,
    /// The gRPC address. gRPC is disabled by default.
    #[schemars(with = "Option<syntax::SocketAddress>")]
    pub(super) grpc: Option<SpannedText>,
    /// The connection age at which gRPC clients are asked to reconnect, which rebalances traffic onto new nodes: {range}.
    #[schemars(with = "Option<syntax::Duration>", extend("default" = "5m", "range" = ["1s", "24h"]))]
    pub(super) grpc_connection_age: Option<SpannedText>,
    /// The admin address, which serves health, metrics and state. Do not expose it publicly.
    #[schemars(with = "Option<syntax::SocketAddress>", extend("default" = "127.0.0.1:9090"))]
    pub(super) admin: Option<SpannedText>,
    /// The maximum number of connections on each of `listen.http`, `listen.grpc` and `webhook.listen`. At the limit, an
    /// idle connection is closed, or the new client gets a 503. The hard `ulimit -n` must allow 448 additional files.
    #[schemars(with = "Option<i64>", range(min = 1, max = 1_000_000), extend("default" = 10_000))]
    pub(super) max_connections: Option<Spanned<i64>>,
    /// How long a check can take before `on_store_failure` applies: {range}. Set it to at least twice
    /// `store.timeout`. If Redis latency is 5 ms or more at startup, the default grows by six round trips.
    #[schemars(with = "Option<Deadline>")]
    pub(super) deadline: Option<SpannedText>,
    /// Serves `/healthz` and `/readyz` on `listen.http` too, for load balancers.
    #[schemars(extend("default" = false))]
    pub(super) health: Option<bool>,
    /// How long the node keeps serving after `SIGTERM`: {range}. Allow enough time for your load balancer to
    /// notice that `/readyz` is failing.
    #[schemars(with = "Option<syntax::Duration>", extend("default" = "5s", "range" = ["0s", "10m"]))]
    pub(super) drain: Option<SpannedText>,
    /// The TLS certificate chain for these listeners (PEM).
    #[schemars(with = "Option<syntax::Path>")]
    pub(super) cert: Option<SpannedText>,
    /// The private key for `listen.cert` (PEM).
    #[schemars(with = "Option<syntax::Path>")]
    pub(super) key: Option<SpannedText>,
    /// Enables mutual TLS: clients and operators must present a certificate signed by this CA (PEM). Requires
    /// `listen.cert`.
    #[schemars(with = "Option<syntax::Path>")]
    pub(super) client_ca: Option<SpannedText>,
    /// A file containing the admin token, in the same format as `listen.token_file`. Requests that change state or
    /// identify callers require the token. If unset, they are accepted only from the local machine.
    #[schemars(with = "Option<syntax::Path>")]
    pub(super) admin_token_file: Option<SpannedText>,
    /// A file containing the read-only token, in the same format as `listen.token_file`. It can look up, list and export
    /// callers, but cannot change anything. Requires `listen.admin_token_file`.
    #[schemars(with = "Option<syntax::Path>")]
    pub(super) read_token_file: Option<SpannedText>,
    /// A file containing the service token, or one token per line during rotation. It is reloaded on change. A token is
    /// 32 to 128 hexadecimal digits, or at least 16 other characters without spaces. If unset, reports and
    /// request-supplied limits are rejected.
    #[schemars(with = "Option<syntax::Path>")]
    pub(super) token_file: Option<SpannedText>,
    /// A file containing the check token, in the same format as `listen.token_file`. If it is set, checks, reservations,
    /// settlements and usage queries need it in the header `Tidegate-Check-Token`, unless they have the service token.
    #[schemars(with = "Option<syntax::Path>")]
    pub(super) check_token_file: Option<SpannedText>,
    /// Declares that only trusted clients can reach `listen.http` and `listen.grpc`. Otherwise, a node with billed
    /// limits that listens beyond loopback needs `listen.check_token_file` or `listen.client_ca`.
    #[schemars(extend("default" = false))]
    pub(super) trusted_network: Option<bool>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct IdentityTable {
    /// Proxy networks whose `X-Forwarded-For` is trusted, such as `10.0.0.0/8`, or `unix:` for the socket. Include your
    /// gateway, or all of its clients will share one address.
    #[serde(default)]
    #[schemars(with = "Vec<syntax::Network>")]
    pub(super) trusted_proxies: Vec<SpannedText>,
    /// IPv6 addresses with the same prefix of this length count as one caller.
    #[schemars(with = "Option<u64>", range(min = 1, max = 128), extend("default" = 64))]
    pub(super) ipv6_prefix: Option<Spanned<u64>>,
    /// The header carrying the original request path. Requests without it get a 400, unless the path is appended to
    /// `/v1/authorize`. By default, the node reads `X-Original-URI`, `X-Forwarded-Uri` and `X-Original-URL`.
    #[schemars(with = "Option<syntax::HeaderName>")]
    pub(super) route_header: Option<SpannedText>,
    /// The header carrying the original request method. Requests without it get a 400. By default, the node reads
    /// `X-Original-Method` and `X-Forwarded-Method`.
    #[schemars(with = "Option<syntax::HeaderName>")]
    pub(super) method_header: Option<SpannedText>,
    /// Converts paths from gateways to lower case. Limits cover other cases anyway, but this extends exemptions,
    /// overrides and billed keys to them. The routes of exemptions and overrides must then be lowercase.
    #[schemars(extend("default" = false))]
    pub(super) ignore_case: Option<bool>,
    /// Treats `/%2Flogin` and `/login` as the same route. Enable this if your service decodes `%2F` before routing.
    #[schemars(extend("default" = false))]
    pub(super) decode_slashes: Option<bool>,
    /// The status code for denials, for gateways that do not forward a 429.
    #[schemars(with = "Option<u64>", range(min = 400, max = 499), extend("default" = 429))]
    pub(super) deny_status: Option<Spanned<u64>>,
    /// Attributes and their headers, such as `{ tier = "X-Plan" }`, or `{ ip = "CF-Connecting-IP" }` behind a CDN.
    /// `{ ip = "Forwarded" }` reads RFC 7239's header. By default, `api_key`, `user` and `tenant` come from `X-API-Key`,
    /// `X-User-ID` and `X-Tenant-ID`. Clients can forge them, so your gateway must set or verify each.
    /// `host` is converted to lower case, without its port or trailing dot. `api_key` may have a list, such as
    /// `["X-API-Key", "Authorization"]`.
    #[serde(default)]
    #[schemars(with = "BTreeMap<String, HeaderNames>")]
    pub(super) headers: BTreeMap<String, Spanned<HeaderNames>>,
    /// The customer directory's attributes that your gateway always sets or removes itself, such as `["customer"]`. The
    /// others are never taken from headers or Envoy's descriptors.
    #[serde(default)]
    #[schemars(with = "Vec<String>")]
    pub(super) trusted_attributes: Vec<String>,
    /// Verifies JWTs and maps their claims to attributes. Without a valid token, these attributes are absent and cannot
    /// be supplied by headers. Tokens must have `exp`; 60 s of clock skew is tolerated.
    #[schemars(with = "Option<JwtTable>")]
    pub(super) jwt: Option<Spanned<JwtTable>>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "a header's name, or a list of them")]
#[schemars(inline)]
pub(super) enum HeaderNames {
    One(#[schemars(with = "syntax::HeaderName")] String),
    Several(#[schemars(with = "Vec<syntax::HeaderName>")] Vec<String>),
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct JwtTable {
    /// The header with the token, alone or after a scheme such as `Bearer`.
    #[schemars(with = "Option<syntax::HeaderName>", extend("default" = "Authorization"))]
    pub(super) header: Option<SpannedText>,
    /// A JWKS file, a PEM file with public keys or certificates, or a shared secret of at least 32 bytes. The node
    /// reloads the file, but never downloads keys.
    #[schemars(with = "syntax::Path")]
    pub(super) keys: Option<SpannedText>,
    /// The accepted algorithms, inferred from the keys by default. Required for a shared secret.
    #[serde(default)]
    #[schemars(with = "Vec<String>", extend("items" = { "enum": JWT_ALGORITHMS }))]
    pub(super) algorithms: Vec<SpannedText>,
    /// The `iss` that a token must have. By default, it is not checked.
    pub(super) issuer: Option<String>,
    /// The value that a token's `aud` must equal or contain. Set it if the issuer also serves other applications.
    pub(super) audience: Option<String>,
    /// Attributes and their claims. `org.id` is the member `id` of the claim `org`. Claims and headers supply at most
    /// 29 attributes.
    #[serde(default)]
    #[schemars(with = "BTreeMap<String, String>", extend("default" = {"user": "sub"}))]
    pub(super) claims: BTreeMap<String, SpannedText>,
}
