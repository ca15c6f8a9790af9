//! The tables of a policy file, as serde decodes them. Their doc comments become the JSON Schema and the reference.
//!
//! Values stay plain strings and numbers with a span, so that validation can report all invalid ones together.

use alloc::{
    collections::BTreeMap,
    string::{String, ToString},
    vec::Vec,
};
use core::fmt;

use schemars::JsonSchema;
use serde::{
    Deserialize, Deserializer,
    de::{
        self, MapAccess, SeqAccess,
        value::{MapAccessDeserializer, SeqAccessDeserializer},
    },
};
use toml::{Spanned, Value};

use super::{Text, schema};
use crate::{MAX_ATTRIBUTES, MAX_LABELS, MAX_LIMITS, MAX_POLICIES};

pub(super) const MAX_TIERS: usize = 1_000;
pub(super) const MAX_OVERRIDES: usize = 100_000;
pub(super) const MAX_PATTERNS: usize = 1_000;
pub(super) const MAX_THRESHOLDS: usize = 8;

pub(super) const MATCHER_SYNTAX: &str =
    r#"a pattern such as "/api/**", { in = ["GET", "HEAD"] } or { not = "OPTIONS" }"#;

/// A table whose keys the user chooses.
pub(super) type Map<T> = Spanned<BTreeMap<Text, Spanned<T>>>;

/// A policy file, at most 4 MiB. It has no environment variables. `tidegate policy check` finds the errors that a
/// schema cannot.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "a table")]
#[schemars(title = "Tidegate policies")]
pub(super) struct FileTable {
    /// The policies, each as `[[policy]]`. Every policy whose `match` fits a request applies to it. To have none, write
    /// `policy = []`.
    #[serde(default)]
    #[schemars(with = "Vec<PolicyTable>", length(max = MAX_POLICIES))]
    pub(super) policy: Vec<Spanned<PolicyTable>>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "a table under [[policy]]")]
#[schemars(extend(
    "if" = {"required": ["request_limits"], "properties": {"request_limits": {"const": true}}},
    "else" = {"required": ["limit"]},
))]
pub(super) struct PolicyTable {
    /// The policy's name, unique among all policies. Renaming resets usage unless you set `id`.
    #[schemars(with = "schema::Name")]
    pub(super) name: Text,
    /// The identity under which usage is stored. It defaults to `name`, so to keep usage across a rename, set it to the
    /// old name. No other policy may have it as its name or `id`.
    #[schemars(with = "schema::Name", default)]
    pub(super) id: Option<Text>,
    /// The requests that the policy applies to, such as `{ route = "/api/**" }`. All conditions must fit. Without it,
    /// the policy applies to every request.
    #[schemars(with = "schema::Conditions", default)]
    pub(super) r#match: Option<Map<Matcher>>,
    /// What identifies the caller, such as `["api_key", ["tenant", "route"]]`: the first element whose attributes are
    /// all present counts. Requests that fit no element count as one shared caller. `[]` counts all requests together.
    #[schemars(with = "Vec<schema::KeyAlternative>", length(max = MAX_ATTRIBUTES))]
    pub(super) key: Vec<Spanned<OneOrMany>>,
    /// The attributes by which lists, exports and events name a caller. Their values are kept in the store, cut at 256
    /// bytes.
    #[serde(default)]
    #[schemars(with = "Vec<schema::Attribute>", length(max = MAX_LABELS), extend("uniqueItems" = true))]
    pub(super) labels: Vec<Text>,
    /// What happens to checks while the store is unavailable. `degrade` limits by the last known counts, `open` admits,
    /// and `closed` denies. `strict` limits always deny then, so `open` is an error with them.
    #[schemars(with = "schema::OnStoreFailure", default, extend("default" = "degrade"))]
    pub(super) on_store_failure: Option<Text>,
    /// Counts requests and never denies them. Responses and metrics show what would be denied.
    #[serde(default)]
    pub(super) shadow: bool,
    /// The most that a caller's reservations may hold in one region, of each limit's quota or burst. By default,
    /// they may hold all of it.
    #[schemars(with = "schema::Percentage", default)]
    pub(super) max_reserve: Option<Text>,
    /// Accepts limits that come with a request. The node needs `listen.token_file` for that.
    #[serde(default)]
    pub(super) request_limits: bool,
    /// The limits, each as `[[policy.limit]]`. Only a policy with `request_limits` may have none. A request must fit
    /// all of them. All policies that apply to one request may have 16 limits together.
    #[schemars(with = "Vec<LimitTable>", default, length(min = 1, max = MAX_LIMITS))]
    pub(super) limit: Option<Spanned<Vec<Spanned<LimitTable>>>>,
    /// Other quotas for requests whose attribute `tier` has a certain value, each as `[policy.tier.NAME]`. An empty
    /// or unknown tier has the limits' own quotas.
    #[schemars(with = "BTreeMap<String, TierTable>", default, extend("maxProperties" = MAX_TIERS))]
    pub(super) tier: Option<Map<TierTable>>,
    /// Other quotas for some callers, each as `[[policy.override]]`. Only the first that fits a request counts. For
    /// limits that it does not name, the tier's quota counts, or else the limit's.
    #[serde(default)]
    #[schemars(with = "Vec<OverrideTable>", length(max = MAX_OVERRIDES))]
    pub(super) r#override: Vec<Spanned<OverrideTable>>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "a table under [[policy.limit]]")]
#[schemars(extend(
    "dependencies" = {"wait": ["consistency"], "burst": ["algorithm"], "shaper": ["algorithm"]},
    "if" = {"required": ["consistency"], "properties": {"consistency": {"const": "strict"}}},
    "then" = {"properties": {"algorithm": {"const": "fixed-window"}}},
))]
pub(super) struct LimitTable {
    /// The limit's name, unique in its policy. Renaming resets usage unless you set `id`.
    #[schemars(with = "schema::Name")]
    pub(super) name: Text,
    /// The identity under which usage is stored. It defaults to `name`, so to keep usage across a rename, set it to the
    /// old name. No other limit of the policy may have it as its name or `id`.
    #[schemars(with = "schema::Name", default)]
    pub(super) id: Option<Text>,
    /// How many units a caller may use in each window. A request uses its cost, which is 1 by default. `sliding-log`
    /// and `concurrency` allow at most 1,000.
    #[schemars(with = "schema::Quota")]
    pub(super) quota: Spanned<u64>,
    /// Charges the limit what a request's `costs` has for this unit, such as `tokens`, instead of its `cost`. A request
    /// without the unit is charged 0. The limits of one request have at most 4 units.
    #[schemars(with = "schema::Name", default)]
    pub(super) unit: Option<Text>,
    /// A length from `1ms` to `400d`, aligned to 1970-01-01 UTC, or a `day`, `week`, `month` or `year` of the calendar.
    /// A week begins on Monday. Another window starts the counts at zero.
    #[schemars(with = "schema::Window")]
    pub(super) window: Text,
    /// The time zone of a calendar window, by its IANA name, such as `Europe/Zurich`. Other windows do not have it.
    #[schemars(with = "String", default, pattern("^[A-Za-z0-9/_+-]+$"), extend("default" = "UTC"))]
    pub(super) time_zone: Option<Text>,
    /// The attribute with the date on which a caller's own `month` or `year` begins, such as 2026-03-17. A request
    /// without a valid date counts by the calendar.
    #[schemars(with = "schema::Attribute", default)]
    pub(super) anchor: Option<Text>,
    /// How use is counted. Calendar windows support only `fixed-window`. Another algorithm starts the counts at zero.
    #[schemars(with = "schema::Algorithm", default, extend("default" = "fixed-window"))]
    pub(super) algorithm: Option<Text>,
    /// How many units a `token-bucket` or `leaky-bucket` holds at a time. The default is the quota. Only buckets
    /// have it.
    #[schemars(with = "schema::Quota", default)]
    pub(super) burst: Option<Spanned<u64>>,
    /// Tells each admitted request how long to wait (`delay_ms`), so that requests go on at a steady rate. Only a
    /// regional `leaky-bucket` has it.
    #[schemars(with = "bool", default, extend("default" = false))]
    pub(super) shaper: Option<Spanned<bool>>,
    /// `global` counts all regions together. `region` counts each region separately, and is exact. `sliding-log`,
    /// `concurrency` and shapers are always regional.
    #[schemars(with = "schema::Scope", default, extend("default" = "global"))]
    pub(super) scope: Option<Text>,
    /// What a global limit guarantees. Regional limits do not have it. `strict` needs `fixed-window`, and in a cluster
    /// also `cluster.regions`.
    #[schemars(with = "schema::Consistency", default, extend("default" = "eventual"))]
    pub(super) consistency: Option<Text>,
    /// How long a check of a `strict` limit may wait for units that another region holds: `0s` to `5s`. Take two round
    /// trips to your furthest region. The default timeouts of clients and gateways cover `500ms`. For more, `tidegate
    /// policy check` names the timeout to set.
    #[schemars(with = "schema::Duration", default, extend("default" = "0s"))]
    pub(super) wait: Option<Text>,
    /// How long a caller who exceeds the limit is denied: `1s` to `400d`. The limit then counts as two of a request's
    /// 16 limits. `concurrency` limits cannot have it.
    #[schemars(with = "schema::Duration", default)]
    pub(super) ban: Option<Text>,
    /// Sends an event to the node's `notify.url` when a caller has used so much of its quota, such as `["80%",
    /// "100%"]`. `concurrency` limits cannot have it.
    #[schemars(with = "Vec<schema::Percentage>", default, length(max = MAX_THRESHOLDS))]
    pub(super) notify: Option<Spanned<Vec<Text>>>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "a table under [policy.tier.NAME]")]
pub(super) struct TierTable {
    /// The tier's quotas by the names of limits, such as `{ hourly = 50_000 }`. `"unlimited"` lifts a limit, and 0
    /// denies every request.
    #[schemars(with = "schema::Quotas", default)]
    pub(super) quota: Option<Map<Value>>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "a table under [[policy.override]]")]
pub(super) struct OverrideTable {
    /// The requests that the override is for, such as `{ tenant = "acme" }`. One that resizes a bucket cannot match
    /// `route` or `method`.
    #[schemars(with = "schema::Conditions")]
    pub(super) r#match: Map<Matcher>,
    /// The quotas of each caller by the names of limits, such as `{ hourly = 10_000 }`. `"unlimited"` lifts a
    /// limit, and 0 denies every request.
    #[schemars(with = "schema::Quotas")]
    pub(super) quota: Map<Value>,
    /// When the override ends: a time with an offset, in quotes, such as `"2027-03-01T00:00:00Z"`. Nodes follow it
    /// without a reload.
    #[schemars(with = "schema::Timestamp", default)]
    pub(super) until: Option<Spanned<Value>>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "a table")]
#[schemars(extend("minProperties" = 1, "maxProperties" = 1))]
pub(super) struct MatcherTable {
    /// Fits requests whose value fits one of these patterns, such as `["GET", "HEAD"]`.
    #[schemars(with = "schema::Patterns", default)]
    pub(super) r#in: Option<Spanned<OneOrMany>>,
    /// Fits requests whose value fits none of these patterns, and those without the attribute.
    #[schemars(with = "schema::Patterns", default)]
    pub(super) not: Option<Spanned<OneOrMany>>,
}

/// The condition on one attribute.
pub(super) enum Matcher {
    Pattern(String),
    Table(MatcherTable),
}

/// A string, or a list of strings.
pub(super) enum OneOrMany {
    One(String),
    Many(Vec<Text>),
}

impl OneOrMany {
    pub(super) fn to_list(value: &Spanned<Self>) -> Vec<Text> {
        match value.get_ref() {
            Self::One(text) => [Text::new(value.span(), text.clone())].into(),
            Self::Many(list) => list.clone(),
        }
    }
}

// `#[serde(untagged)]` would lose the spans and the inner errors of these two.
impl<'de> Deserialize<'de> for Matcher {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Visitor;

        impl<'de> de::Visitor<'de> for Visitor {
            type Value = Matcher;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(MATCHER_SYNTAX)
            }

            fn visit_str<E>(self, text: &str) -> Result<Matcher, E> {
                Ok(Matcher::Pattern(text.into()))
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Matcher, A::Error> {
                MatcherTable::deserialize(MapAccessDeserializer::new(map)).map(Matcher::Table)
            }
        }

        deserializer.deserialize_any(Visitor)
    }
}

impl<'de> Deserialize<'de> for OneOrMany {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Visitor;

        impl<'de> de::Visitor<'de> for Visitor {
            type Value = OneOrMany;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string, or a list of strings")
            }

            fn visit_str<E>(self, text: &str) -> Result<OneOrMany, E> {
                Ok(OneOrMany::One(text.into()))
            }

            fn visit_seq<A: SeqAccess<'de>>(self, seq: A) -> Result<OneOrMany, A::Error> {
                Vec::deserialize(SeqAccessDeserializer::new(seq)).map(OneOrMany::Many)
            }
        }

        deserializer.deserialize_any(Visitor)
    }
}
