//! A configuration file as it is written: typed, but not validated yet.
//!
//! Values keep their position in the text, so that later errors name the line.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, de};
use tidegate_limiter::config::raw::{ClusterTable, LimiterTables, SpannedText, StoreTable};
use toml::Spanned;

// Neither this nor the store may have `Debug`: the URL may hold a password.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ConfigFile {
    pub(super) region: Option<SpannedText>,
    pub(super) node: Option<SpannedText>,
    pub(super) policies: Option<Spanned<PoliciesSetting>>,
    #[serde(default)]
    pub(super) listen: ListenTable,
    #[serde(default)]
    pub(super) store: StoreTable,
    pub(super) cluster: Option<Spanned<ClusterTable>>,
    #[serde(default)]
    pub(super) identity: IdentityTable,
    #[serde(default)]
    pub(super) envoy: EnvoyTable,
    pub(super) webhook: Option<Spanned<WebhookTable>>,
    pub(super) notify: Option<Spanned<NotifyTable>>,
}

impl ConfigFile {
    pub(super) fn limiter(&self) -> LimiterTables<'_> {
        let Self { region, node, listen, store, cluster, .. } = self;
        LimiterTables { region, node, deadline: &listen.deadline, store, cluster }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "webhooks"), expect(dead_code, reason = "it is only refused"))]
pub(super) struct WebhookTable {
    pub(super) listen: SpannedText,
    pub(super) body_bytes_max: Option<Spanned<u64>>,
    pub(super) queue_max: Option<Spanned<u64>>,
    pub(super) queue_bytes_max: Option<Spanned<u64>>,
    pub(super) when_full: Option<SpannedText>,
    pub(super) age_max: Option<SpannedText>,
    pub(super) remember: Option<SpannedText>,
    pub(super) timeout: Option<SpannedText>,
    pub(super) attempts_max: Option<Spanned<u64>>,
    pub(super) backoff: Option<SpannedText>,
    pub(super) backoff_max: Option<SpannedText>,
    /// Senders by name.
    #[serde(default)]
    pub(super) sender: BTreeMap<String, Spanned<SenderTable>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "webhooks"), expect(dead_code, reason = "it is only refused"))]
pub(super) struct SenderTable {
    pub(super) signature: SpannedText,
    pub(super) secrets_file: SpannedText,
    pub(super) deliver_to: SpannedText,
    pub(super) ordered: Option<bool>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "webhooks"), expect(dead_code, reason = "it is only refused"))]
pub(super) struct NotifyTable {
    pub(super) url: SpannedText,
    pub(super) secret_file: SpannedText,
}

/// `policies = "PATH"`, or `[policies]`.
pub(super) enum PoliciesSetting {
    File(String),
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

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PoliciesTable {
    pub(super) source: SpannedText,
    pub(super) base: Option<SpannedText>,
    pub(super) cache: Option<SpannedText>,
    pub(super) ca: Option<SpannedText>,
    pub(super) cert: Option<SpannedText>,
    pub(super) key: Option<SpannedText>,
    pub(super) canary: Option<CanaryTable>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CanaryTable {
    pub(super) share: Option<SpannedText>,
    pub(super) watch: Option<SpannedText>,
    pub(super) max_refused_increase: Option<SpannedText>,
    pub(super) start: Option<SpannedText>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct EnvoyTable {
    pub(super) descriptors: Option<SpannedText>,
    pub(super) ignore_dot_files: Option<bool>,
    pub(super) merge_domains: Option<bool>,
    pub(super) count_refused: Option<bool>,
    pub(super) shadow: Option<bool>,
    pub(super) near_limit_ratio: Option<Spanned<f64>>,
    pub(super) headers: Option<EnvoyHeadersTable>,
    /// Settings by domain.
    #[serde(default)]
    pub(super) domain: BTreeMap<String, Spanned<BTreeMap<String, SpannedText>>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct EnvoyHeadersTable {
    pub(super) limit: SpannedText,
    pub(super) remaining: SpannedText,
    pub(super) reset: SpannedText,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ListenTable {
    pub(super) http: Option<SpannedText>,
    pub(super) grpc: Option<SpannedText>,
    pub(super) grpc_connection_age: Option<SpannedText>,
    pub(super) admin: Option<SpannedText>,
    pub(super) connections_max: Option<Spanned<i64>>,
    pub(super) deadline: Option<SpannedText>,
    pub(super) health: Option<bool>,
    pub(super) drain: Option<SpannedText>,
    pub(super) cert: Option<SpannedText>,
    pub(super) key: Option<SpannedText>,
    pub(super) client_ca: Option<SpannedText>,
    pub(super) admin_token_file: Option<SpannedText>,
    pub(super) token_file: Option<SpannedText>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct IdentityTable {
    #[serde(default)]
    pub(super) trusted_proxies: Vec<SpannedText>,
    pub(super) ipv6_prefix: Option<Spanned<u64>>,
    pub(super) route_header: Option<SpannedText>,
    pub(super) method_header: Option<SpannedText>,
    pub(super) normalize_path: Option<bool>,
    pub(super) ignore_case: Option<bool>,
    pub(super) decode_slashes: Option<bool>,
    pub(super) deny_status: Option<Spanned<u64>>,
    /// Headers by attribute.
    #[serde(default)]
    pub(super) headers: BTreeMap<String, SpannedText>,
    pub(super) jwt: Option<Spanned<JwtTable>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct JwtTable {
    pub(super) header: Option<SpannedText>,
    pub(super) keys: Option<SpannedText>,
    #[serde(default)]
    pub(super) algorithms: Vec<SpannedText>,
    pub(super) issuer: Option<String>,
    pub(super) audience: Option<String>,
    /// Claims by attribute.
    #[serde(default)]
    pub(super) claims: BTreeMap<String, SpannedText>,
}
