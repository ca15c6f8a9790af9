//! A configuration file as it is written: typed, but not validated yet.
//!
//! Values keep their position in the text, so that later errors name the line.

use std::collections::BTreeMap;

use serde::{Deserialize, de::DeserializeOwned};
use tidegate_core::policy::too_deep;
use toml::{Deserializer, Spanned, de::DeTable};

use super::{ConfigError, ConfigProblem, Variables};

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

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoreTable {
    pub kind: Option<SpannedText>,
    pub url: Option<SpannedText>,
    pub url_file: Option<SpannedText>,
    pub password_file: Option<SpannedText>,
    pub sentinel_password_file: Option<SpannedText>,
    pub tls_name: Option<SpannedText>,
    pub ca: Option<SpannedText>,
    pub cert: Option<SpannedText>,
    pub key: Option<SpannedText>,
    pub timeout: Option<SpannedText>,
    pub remember: Option<SpannedText>,
    pub namespace: Option<SpannedText>,
    pub calls_max: Option<Spanned<u64>>,
    pub records_max: Option<Spanned<u64>>,
    pub snapshot: Option<SpannedText>,
    pub snapshot_every: Option<SpannedText>,
    pub breaker: Option<Spanned<BreakerTable>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BreakerTable {
    pub p95: Option<SpannedText>,
    pub in_a_row: Option<Spanned<u64>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterTable {
    pub listen: Option<SpannedText>,
    pub advertise: Option<SpannedText>,
    pub region_address: Option<SpannedText>,
    #[serde(default)]
    pub seeds: Vec<SpannedText>,
    pub ca: Option<SpannedText>,
    pub cert: Option<SpannedText>,
    pub key: Option<SpannedText>,
    pub secret_file: Option<SpannedText>,
    pub gossip: Option<SpannedText>,
    pub clock_error: Option<SpannedText>,
    pub reclaim_after: Option<SpannedText>,
    pub regions: Option<Spanned<BTreeMap<String, u32>>>,
}

/// Settings that no longer exist, each with what to do instead.
const REMOVED_SETTINGS: &[(&str, &str)] = &[
    ("counts_max", "delete this line, since nodes no longer keep every `strict` caller in memory"),
    ("cluster.unproven", "delete this line, since `strict` limits now always resume automatically"),
    (
        "identity.ignore_trailing_slash",
        "delete this line, since a trailing slash is now always ignored",
    ),
    ("store.fence", "delete this line, since recovery from a failover no longer needs a delay"),
    ("store.trust", "delete this line, since `strict` limits now work with any Redis settings"),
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
    if let Some(at) = too_deep(text) {
        return Err(ConfigProblem::at(text, Some(at..at), "", "nests too deeply").into());
    }
    let wrong = |error: toml::de::Error| {
        let mut message = error.message().replace('\n', " ");
        if message.starts_with("invalid type: map, expected a string") {
            message.push_str(r#"; a name with a dot needs quotes, as in [envoy.domain."a.b"]"#);
        }
        ConfigError::from(ConfigProblem::at(text, error.span(), "", message))
    };
    let mut table = DeTable::parse(text).map_err(wrong)?;
    let mut problems = variables.replace(text, table.get_mut());
    problems.extend(removed_settings(text, table.get_ref()));
    if !problems.is_empty() {
        return Err(ConfigError { file: None, problems });
    }
    T::deserialize(Deserializer::from(table)).map_err(wrong)
}
