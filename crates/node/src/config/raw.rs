//! A configuration file as it is written: typed, but not validated yet.
//!
//! Values keep their position in the text, so that later errors name the line. The doc comments and `schemars`
//! attributes of the fields become the JSON Schema and `docs/reference/settings.md`.

use std::{collections::BTreeMap, fmt};

use schemars::JsonSchema;
use serde::{Deserialize, de};
use tidegate_core::policy::DomainTable;
use tidegate_limiter::config::{
    raw::{ClusterTable, LimiterTables, SpannedText, StoreTable},
    syntax,
};
use toml::Spanned;

const JWT_ALGORITHMS: [&str; 12] = [
    "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "EdDSA", "HS256",
    "HS384", "HS512",
];

// Neither this nor the store may have `Debug`: the URL may hold a password.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(title = "Settings of a Tidegate node")]
#[schemars(extend("dependencies" = { "cluster": ["region"] }))]
pub(super) struct ConfigFile {
    /// The node's region. `[cluster]` requires it, and a certificate for the same region.
    #[schemars(with = "Option<syntax::Name>", extend("default" = "local"))]
    pub(super) region: Option<SpannedText>,
    /// The node's name, unique in its region. The default is `<region>-0`. In a cluster, it comes from the certificate,
    /// or else the advertised address.
    #[schemars(with = "Option<syntax::Name>")]
    pub(super) node: Option<SpannedText>,
    /// Usually the path of the policy file: `policies = "policies.toml"`. As a table, it chooses another source or a
    /// canary. Without it, the node admits every request.
    #[schemars(with = "Option<PoliciesSetting>")]
    pub(super) policies: Option<Spanned<PoliciesSetting>>,
    /// Where the node listens, and for whom.
    #[serde(default)]
    pub(super) listen: ListenTable,
    /// Where the region counts. Settings of the other kind of store are errors.
    #[serde(default)]
    pub(super) store: StoreTable,
    /// Connects the node to other nodes. Without it, this region is the only one.
    #[schemars(with = "Option<ClusterTable>")]
    pub(super) cluster: Option<Spanned<ClusterTable>>,
    /// How the node reads a request that a gateway passes on. Each header can have one meaning only.
    #[serde(default)]
    pub(super) identity: IdentityTable,
    /// How the node answers Envoy's rate-limit service by descriptors. Envoy calls `listen.grpc`.
    #[serde(default)]
    pub(super) envoy: EnvoyTable,
    /// The settings of `tidegate webhook`. It needs a Redis that is standalone or has sentinels. Each bound is for one
    /// sender.
    #[schemars(with = "Option<WebhookTable>")]
    pub(super) webhook: Option<Spanned<WebhookTable>>,
    /// Where the node posts an event when a caller reaches a threshold in a limit's `notify`.
    #[schemars(with = "Option<NotifyTable>")]
    pub(super) notify: Option<Spanned<NotifyTable>>,
}

impl ConfigFile {
    pub(super) fn limiter(&self) -> LimiterTables<'_> {
        let Self { region, node, listen, store, cluster, .. } = self;
        LimiterTables { region, node, deadline: &listen.deadline, store, cluster }
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "webhooks"), expect(dead_code, reason = "it is only refused"))]
pub(super) struct WebhookTable {
    /// Where senders post their webhooks.
    #[schemars(with = "syntax::SocketAddress")]
    pub(super) listen: SpannedText,
    /// The largest body, in bytes.
    #[schemars(with = "Option<u64>")]
    #[schemars(range(min = 1_024, max = 8_388_608))]
    #[schemars(extend("default" = 1_048_576))]
    pub(super) max_body_bytes: Option<Spanned<u64>>,
    /// The maximum number of deliveries that wait or have failed.
    #[schemars(with = "Option<u64>")]
    #[schemars(range(min = 1, max = 100_000_000))]
    #[schemars(extend("default" = 100_000))]
    pub(super) max_queue_length: Option<Spanned<u64>>,
    /// The maximum number of bytes of bodies and headers in the queue. It must be at least twice
    /// `webhook.max_body_bytes`.
    #[schemars(with = "Option<u64>")]
    #[schemars(range(min = 2_048, max = 1_099_511_627_776_u64))]
    #[schemars(extend("default" = 268_435_456))]
    pub(super) max_queue_bytes: Option<Spanned<u64>>,
    /// With `reject`, a full queue answers 503. With `drop-oldest`, it deletes its oldest deliveries instead, the
    /// failed ones first.
    #[schemars(with = "Option<String>")]
    #[schemars(extend("enum" = ["reject", "drop-oldest"]))]
    #[schemars(extend("default" = "reject"))]
    pub(super) when_full: Option<SpannedText>,
    /// A delivery fails if it has waited longer than this: `1s` to `90d`.
    #[schemars(with = "Option<syntax::Duration>", extend("default" = "3d"))]
    pub(super) max_age: Option<SpannedText>,
    /// How long the receiver may take: `10ms` to `1h`.
    #[schemars(with = "Option<syntax::Duration>", extend("default" = "10s"))]
    pub(super) timeout: Option<SpannedText>,
    /// How often the receiver may reject a delivery before it fails.
    #[schemars(with = "Option<u64>", range(min = 1, max = 1_000), extend("default" = 8))]
    pub(super) max_attempts: Option<Spanned<u64>>,
    /// The first pause between attempts: `10ms` to `1h`.
    #[schemars(with = "Option<syntax::Duration>", extend("default" = "1s"))]
    pub(super) backoff: Option<SpannedText>,
    /// The longest pause between attempts: `10ms` to `1h`.
    #[schemars(with = "Option<syntax::Duration>", extend("default" = "1m"))]
    pub(super) max_backoff: Option<SpannedText>,
    /// The senders, each as `[webhook.sender.NAME]`. A name has 1 to 64 letters, digits, `-` or `_`.
    #[serde(default)]
    #[schemars(with = "BTreeMap<String, SenderTable>", !default)]
    pub(super) sender: BTreeMap<String, Spanned<SenderTable>>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "webhooks"), expect(dead_code, reason = "it is only refused"))]
pub(super) struct SenderTable {
    /// How the sender signs: `github`, `stripe`, or `standard` for Standard Webhooks.
    #[schemars(with = "String")]
    #[schemars(extend("enum" = ["standard", "github", "stripe"]))]
    pub(super) signature: SpannedText,
    /// A file with up to 8 secrets of the sender, one per line.
    #[schemars(with = "syntax::Path")]
    pub(super) secrets_file: SpannedText,
    /// The receiver. With `https://`, the system's CAs must have signed its certificate.
    #[schemars(with = "syntax::HttpUrl")]
    pub(super) deliver_to: SpannedText,
    /// Delivers one at a time, in order of arrival. A retry then holds up later deliveries.
    #[schemars(extend("default" = false))]
    pub(super) ordered: Option<bool>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "webhooks"), expect(dead_code, reason = "it is only refused"))]
pub(super) struct NotifyTable {
    /// The receiver of events. It must answer with a 2xx within 10 s, or the event is sent again for three days.
    #[schemars(with = "syntax::HttpUrl")]
    pub(super) url: SpannedText,
    /// A file with the secrets that sign events by Standard Webhooks, one per line: `whsec_` and Base64.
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
    /// Where the policies are: `file:PATH`, `dir:PATH`, `etcd://host:2379/prefix/` or
    /// `postgres://user@host/db?table=rate_limits`. For TLS, write `etcds://` or `sslmode=require`. PostgreSQL has only
    /// the tiers and quotas of clients.
    #[schemars(with = "syntax::PolicySource")]
    pub(super) source: SpannedText,
    /// The file or directory with the policies, if the source is PostgreSQL.
    #[schemars(with = "Option<syntax::Path>", extend("default" = "policies.toml"))]
    pub(super) base: Option<SpannedText>,
    /// Keeps the last good policies, for a start while the source is down or wrong. Each node needs its own. The
    /// default is `<node>.policies.json`.
    #[schemars(with = "Option<syntax::Path>")]
    pub(super) cache: Option<SpannedText>,
    /// The CA that signed the source's certificate (PEM). The default is the system's.
    #[schemars(with = "Option<syntax::Path>")]
    pub(super) ca: Option<SpannedText>,
    /// The node's certificate (PEM), for a source that requires one.
    #[schemars(with = "Option<syntax::Path>")]
    pub(super) cert: Option<SpannedText>,
    /// The key of `policies.cert` (PEM).
    #[schemars(with = "Option<syntax::Path>")]
    pub(super) key: Option<SpannedText>,
    /// Changed policies apply to a share of callers first, and are rolled back if they deny too many. Give all nodes
    /// the same settings.
    pub(super) canary: Option<CanaryTable>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct CanaryTable {
    /// The share of callers in the first step. It grows fivefold with each step.
    #[schemars(with = "Option<syntax::Percentage>", extend("default" = "5%"))]
    pub(super) share: Option<SpannedText>,
    /// How long each step lasts: `1s` to `24h`.
    #[schemars(with = "Option<syntax::Duration>", extend("default" = "10m"))]
    pub(super) step_duration: Option<SpannedText>,
    /// The share of the canary's callers that may be denied more often than under the old policies. Above it, all nodes
    /// roll back.
    #[schemars(with = "Option<syntax::Percentage>", extend("default" = "5%"))]
    pub(super) max_denied_increase: Option<SpannedText>,
    /// `automatic`, or `manual` to wait for `tidegate policy canary start`.
    #[schemars(with = "Option<String>")]
    #[schemars(extend("enum" = ["automatic", "manual"]))]
    #[schemars(extend("default" = "automatic"))]
    pub(super) start: Option<SpannedText>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct EnvoyTable {
    /// A YAML file of envoyproxy/ratelimit, or a directory of them.
    #[schemars(with = "Option<syntax::Path>")]
    pub(super) descriptors: Option<SpannedText>,
    /// Allows several files with one domain.
    #[schemars(extend("default" = false))]
    pub(super) merge_domains: Option<bool>,
    /// Whether a denied call is counted on all its limits, or only on those that it exceeds.
    #[schemars(extend("default" = true))]
    pub(super) count_denied: Option<bool>,
    /// Lets every call to these domains pass. Statuses and metrics still show what is over its limit.
    #[schemars(extend("default" = false))]
    pub(super) shadow: Option<bool>,
    /// Adds response headers for the last limit that denies the call, or else the one with the fewest units left.
    pub(super) headers: Option<EnvoyHeadersTable>,
    /// How all limits of a domain count. The name `"*"` is for all other domains. A name with a dot needs quotes.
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
    /// `umask` decides who may use it.
    #[schemars(with = "Option<syntax::ListenAddress>", extend("default" = "127.0.0.1:8080"))]
    pub(super) http: Option<SpannedText>,
    /// Where clients call over gRPC. By default, gRPC is off.
    #[schemars(with = "Option<syntax::SocketAddress>")]
    pub(super) grpc: Option<SpannedText>,
    /// When gRPC clients are asked to reconnect, so that new nodes get traffic too: `1s` to `24h`.
    #[schemars(with = "Option<syntax::Duration>", extend("default" = "5m"))]
    pub(super) grpc_connection_age: Option<SpannedText>,
    /// Where operators read health, metrics and state. Keep it private.
    #[schemars(with = "Option<syntax::SocketAddress>", extend("default" = "127.0.0.1:9090"))]
    pub(super) admin: Option<SpannedText>,
    /// The maximum number of connections on each of `listen.http`, `listen.grpc` and `webhook.listen`. Then an idle one
    /// makes room, or clients get a 503. The hard `ulimit -n` must allow 448 more files.
    #[schemars(with = "Option<i64>", range(min = 1, max = 1_000_000), extend("default" = 10_000))]
    pub(super) max_connections: Option<Spanned<i64>>,
    /// How long a check may take before `on_store_failure` answers it: `1ms` to `10s`. Set at least twice
    /// `store.timeout`. If Redis is 5 ms away or more at startup, the default grows by six round trips.
    #[schemars(with = "Option<syntax::Duration>", extend("default" = "100ms"))]
    pub(super) deadline: Option<SpannedText>,
    /// Serves `/healthz` and `/readyz` on `listen.http` too, for load balancers.
    #[schemars(extend("default" = false))]
    pub(super) health: Option<bool>,
    /// How long a node still answers after `SIGTERM`: `0s` to `10m`. Give your load balancer time to notice that
    /// `/readyz` fails.
    #[schemars(with = "Option<syntax::Duration>", extend("default" = "5s"))]
    pub(super) drain: Option<SpannedText>,
    /// The certificate for TLS on these addresses, with its chain (PEM).
    #[schemars(with = "Option<syntax::Path>")]
    pub(super) cert: Option<SpannedText>,
    /// The key of `listen.cert` (PEM).
    #[schemars(with = "Option<syntax::Path>")]
    pub(super) key: Option<SpannedText>,
    /// Requires certificates signed by this CA (PEM) from clients and operators. It needs `listen.cert`.
    #[schemars(with = "Option<syntax::Path>")]
    pub(super) client_ca: Option<SpannedText>,
    /// A file with the admin token, in the same form. Requests that change something or name callers need it. Without
    /// it, only the node's machine may send them.
    #[schemars(with = "Option<syntax::Path>")]
    pub(super) admin_token_file: Option<SpannedText>,
    /// A file with the service token, or one token per line during a rotation. It is reloaded when it changes. A token
    /// has 32 to 128 hexadecimal digits, or at least 16 other characters without spaces. Without it, reports and limits
    /// that come with a request are rejected.
    #[schemars(with = "Option<syntax::Path>")]
    pub(super) token_file: Option<SpannedText>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct IdentityTable {
    /// The networks of proxies whose `X-Forwarded-For` counts, such as `10.0.0.0/8`, or `unix:` for the socket. Name
    /// your gateway, or all its clients count as one address.
    #[serde(default)]
    #[schemars(with = "Vec<syntax::Network>")]
    pub(super) trusted_proxies: Vec<SpannedText>,
    /// IPv6 addresses with the same prefix of this length count as one caller.
    #[schemars(with = "Option<u64>", range(min = 1, max = 128), extend("default" = 64))]
    pub(super) ipv6_prefix: Option<Spanned<u64>>,
    /// The header with the path of the original request. A request without it is a 400, unless the path follows
    /// `/v1/authorize`. By default, the node reads `X-Original-URI`, `X-Forwarded-Uri` and `X-Original-URL`.
    #[schemars(with = "Option<syntax::HeaderName>")]
    pub(super) route_header: Option<SpannedText>,
    /// The header with the method of the original request. A request without it is a 400. By default, the node reads
    /// `X-Original-Method` and `X-Forwarded-Method`.
    #[schemars(with = "Option<syntax::HeaderName>")]
    pub(super) method_header: Option<SpannedText>,
    /// Makes `/LOGIN` and `/login` one route. Write routes in policies in lower case then.
    #[schemars(extend("default" = false))]
    pub(super) ignore_case: Option<bool>,
    /// Makes `/%2Flogin` and `/login` one route. Set it if your service decodes `%2F` before it chooses a handler.
    #[schemars(extend("default" = false))]
    pub(super) decode_slashes: Option<bool>,
    /// The status of a denial, for gateways that do not pass on a 429.
    #[schemars(with = "Option<u64>", range(min = 400, max = 499), extend("default" = 429))]
    pub(super) deny_status: Option<Spanned<u64>>,
    /// Attributes and their headers, such as `{ tier = "X-Plan" }`, or `{ ip = "CF-Connecting-IP" }` behind a CDN. By
    /// default, `api_key`, `user` and `tenant` come from `X-API-Key`, `X-User-ID` and `X-Tenant-ID`. Clients can forge
    /// them, so your gateway must set or verify each.
    #[serde(default)]
    #[schemars(with = "BTreeMap<String, syntax::HeaderName>")]
    pub(super) headers: BTreeMap<String, SpannedText>,
    /// The node verifies tokens (JWT), and their claims become attributes. Without a valid token, a request lacks these
    /// attributes, whatever its headers. A token must have `exp`, and clocks may differ by 60 s.
    #[schemars(with = "Option<JwtTable>")]
    pub(super) jwt: Option<Spanned<JwtTable>>,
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
    /// The allowed algorithms, by default those of the keys. A shared secret needs them named.
    #[serde(default)]
    #[schemars(with = "Vec<String>")]
    #[schemars(extend("items" = { "enum": JWT_ALGORITHMS }))]
    pub(super) algorithms: Vec<SpannedText>,
    /// The `iss` that a token must have. By default, it is not checked.
    pub(super) issuer: Option<String>,
    /// The `aud` that a token must have, or have in its list. Set it if the issuer also makes tokens for other
    /// services.
    pub(super) audience: Option<String>,
    /// Attributes and their claims. `org.id` is the member `id` of the claim `org`. Claims and headers supply at most
    /// 29 attributes.
    #[serde(default)]
    #[schemars(with = "BTreeMap<String, String>", extend("default" = {"user": "sub"}))]
    pub(super) claims: BTreeMap<String, SpannedText>,
}
