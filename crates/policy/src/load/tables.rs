//! The tables of a policy file, as serde decodes them. Their doc comments become the JSON Schema and the reference.
//!
//! Values stay plain strings and numbers with a span, so that validation can report all invalid ones together.

use alloc::{
    boxed::Box,
    collections::BTreeMap,
    string::{String, ToString},
    vec::Vec,
};
use core::{fmt, ops::Deref};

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
pub(super) const MAX_THRESHOLDS: usize = 8;
pub(super) const MAX_FREE_STATUSES: usize = 16;

pub(super) const MATCHER_SYNTAX: &str =
    r#"a pattern such as "/api/**", { in = ["GET", "HEAD"] } or { not = "OPTIONS" }"#;

/// A table whose keys the user chooses.
pub(super) type Map<T> = Spanned<Fields<T>>;

/// The keys and values of a table, sorted by key. A `BTreeMap` would take a kilobyte for a single one.
pub(super) struct Fields<T>(Box<[(Text, Spanned<T>)]>);

impl<T> Deref for Fields<T> {
    type Target = [(Text, Spanned<T>)];

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Fields<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        BTreeMap::deserialize(deserializer).map(|map| Self(map.into_iter().collect()))
    }
}

/// The lists under `[lists]`, by name.
pub(super) type Lists = BTreeMap<String, Spanned<Vec<Text>>>;

/// A policy file of up to 16 MiB. Environment variables are not expanded. Run `tidegate policy check` to catch errors
/// that a schema cannot.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "a table")]
#[schemars(title = "Tidegate policies")]
pub(super) struct FileTable {
    /// The policies, one `[[policy]]` table each. A request is subject to every policy that matches it. A file without
    /// any must say `policy = []`.
    #[serde(default)]
    #[schemars(with = "Vec<PolicyTable>", length(max = MAX_POLICIES))]
    pub(super) policy: Vec<Spanned<PolicyTable>>,
    /// Named lists of patterns, of any length, such as `offices = ["192.0.2.0/24"]` under `[lists]`. The policies of
    /// this file use them with `in_list` and `not_in_list`.
    #[serde(default)]
    #[schemars(with = "BTreeMap<String, Vec<schema::Pattern>>")]
    pub(super) lists: Lists,
    /// The billed counts that this file gives up, such as `["api/monthly@0123abcd"]`. A reload that would drop or
    /// restart any other billed count with usage is rejected. Copy the line from that error or from `tidegate policy
    /// plan`, and put it above the first table. It deletes nothing.
    #[serde(default)]
    #[schemars(with = "Vec<String>")]
    pub(super) discard: Vec<Text>,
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
    /// Selects the requests that the policy applies to, such as `{ route = "/api/**" }`. All conditions must match. If
    /// omitted, the policy applies to every request.
    #[schemars(with = "schema::Conditions", default)]
    pub(super) r#match: Option<Map<Matcher>>,
    /// The attributes that identify the caller, such as `["api_key", ["tenant", "route"]]`. The first entry whose
    /// attributes are all present is used. Requests that match no entry count as one shared caller, unless the
    /// policy is billed, which rejects them. `[]` counts all requests together. `ip/24` counts IPv4 addresses by
    /// network, and `ip/24/48` also sets the length for IPv6.
    #[schemars(with = "Vec<schema::KeyAlternative>", length(max = MAX_ATTRIBUTES))]
    pub(super) key: Vec<Spanned<OneOrMany>>,
    /// The attributes that identify a caller in lists, exports and events. Their values are truncated to 256 bytes and
    /// saved in the store.
    #[serde(default)]
    #[schemars(with = "Vec<schema::Attribute>", length(max = MAX_LABELS), extend("uniqueItems" = true))]
    pub(super) labels: Vec<Text>,
    /// How to handle checks while the store is unavailable: `degrade` enforces limits using the last known counts,
    /// `open` allows requests, and `closed` denies them. `strict` limits always fail closed and cannot be combined with
    /// `open`.
    #[schemars(with = "schema::OnStoreFailure", default, extend("default" = "degrade"))]
    pub(super) on_store_failure: Option<Text>,
    /// Counts requests and never denies them. Responses and metrics show what would be denied.
    #[serde(default)]
    pub(super) shadow: bool,
    /// The maximum percentage of each limit's quota or burst that a caller's reservations can hold in one region. By
    /// default, they can hold all of it.
    #[schemars(with = "schema::Percentage", default)]
    pub(super) max_reserve: Option<Text>,
    /// Records the cost of a call from Envoy's `ratelimit` filter even if the call is denied. Set it if Envoy sends the
    /// cost after the response, with `apply_on_stream_done`. Other APIs report such costs with `/v1/report`.
    #[serde(default)]
    pub(super) cost_after_response: bool,
    /// Allows requests to supply their own limits. Requires `listen.token_file` on the node.
    #[serde(default)]
    pub(super) request_limits: bool,
    /// The limits, one `[[policy.limit]]` table each. A request must pass all of them. Required unless `request_limits`
    /// is set. At most 16 limits can apply to a request across all policies.
    #[schemars(with = "Vec<LimitTable>", default, length(min = 1, max = MAX_LIMITS))]
    pub(super) limit: Option<Spanned<Vec<Spanned<LimitTable>>>>,
    /// Per-tier quotas, one `[policy.tier.NAME]` table each, selected by the request's `tier` attribute. An empty or
    /// unknown tier gets the default quotas.
    #[schemars(with = "BTreeMap<String, TierTable>", default, extend("maxProperties" = MAX_TIERS))]
    pub(super) tier: Option<Map<TierTable>>,
    /// Custom quotas for specific callers, one `[[policy.override]]` table each. For each limit, a quota of 0 wins,
    /// and otherwise the first matching override that sets it. Other limits get the tier's quota or the default.
    #[serde(default)]
    #[schemars(with = "Vec<OverrideTable>", length(max = MAX_OVERRIDES))]
    pub(super) r#override: Vec<Spanned<OverrideTable>>,
    /// The costs of specific requests, one `[[policy.cost]]` table each. Only the first match applies.
    #[serde(default)]
    #[schemars(with = "Vec<CostTable>", length(max = MAX_COSTS))]
    pub(super) cost: Vec<Spanned<CostTable>>,
}

/// The maximum number of cost rules in a policy.
pub(super) const MAX_COSTS: usize = 256;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "a table under [[policy.cost]]")]
pub(super) struct CostTable {
    /// Selects the requests that have this cost, such as `{ route = "/search" }`.
    #[schemars(with = "schema::Conditions")]
    pub(super) r#match: Map<Matcher>,
    /// The cost of such a request under this policy. It is multiplied by the request's own `cost`, which defaults to 1.
    pub(super) amount: u32,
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
    /// The number of units that each caller can consume per window. A request consumes its cost, which defaults to 1.
    /// The maximum for `sliding-log` and `concurrency` is 1,000.
    #[schemars(with = "schema::Quota")]
    pub(super) quota: Spanned<u64>,
    /// The entry in a request's `costs`, such as `tokens`, to charge instead of its `cost`. Requests without that entry
    /// are charged 0. A request's limits can use at most 4 different units.
    #[schemars(with = "schema::Name", default)]
    pub(super) unit: Option<Text>,
    /// A duration from `1ms` to `400d`, aligned to 1970-01-01 UTC, or a calendar `day`, `week`, `month` or `year`.
    /// Weeks start on Monday. Changing the window resets usage.
    #[schemars(with = "schema::Window")]
    pub(super) window: Text,
    /// The IANA time zone, such as `Europe/Zurich`. Only valid for calendar windows.
    #[schemars(with = "String", default, pattern("^[A-Za-z0-9/_+-]+$"), extend("default" = "UTC"))]
    pub(super) time_zone: Option<Text>,
    /// The attribute that holds the start date of a caller's `month` or `year`, such as 2026-03-17. Requests without a
    /// valid date are rejected.
    #[schemars(with = "schema::Attribute", default)]
    pub(super) anchor: Option<Text>,
    /// The rate limiting algorithm. Calendar windows support only `fixed-window`. Changing the algorithm resets usage.
    #[schemars(with = "schema::Algorithm", default, extend("default" = "fixed-window"))]
    pub(super) algorithm: Option<Text>,
    /// The bucket's capacity in units, which defaults to the quota. Only valid for `token-bucket` and `leaky-bucket`.
    #[schemars(with = "schema::Quota", default)]
    pub(super) burst: Option<Spanned<u64>>,
    /// Smooths traffic to a steady rate by telling each allowed request how long to wait (`delay_ms`). Only valid for a
    /// regional `leaky-bucket`.
    #[schemars(with = "bool", default, extend("default" = false))]
    pub(super) shaper: Option<Spanned<bool>>,
    /// `global` counts all regions together. `region` counts each region separately, and is exact. `sliding-log`,
    /// `concurrency` and shapers are always regional.
    #[schemars(with = "schema::Scope", default, extend("default" = "global"))]
    pub(super) scope: Option<Text>,
    /// The consistency mode. Only valid for global limits. `strict` requires `fixed-window` and, in a cluster,
    /// `cluster.regions`.
    #[schemars(with = "schema::Consistency", default, extend("default" = "eventual"))]
    pub(super) consistency: Option<Text>,
    /// How long a `strict` check can wait for units from another region, from `0s` to `5s`. Allow two round trips to
    /// your farthest region. The default client and gateway timeouts accommodate `500ms`. For longer waits, `tidegate
    /// policy check` tells you which timeout to set.
    #[schemars(with = "schema::Duration", default, extend("default" = "0s"))]
    pub(super) wait: Option<Text>,
    /// How long to ban a caller who exceeds the limit, from `1s` to `400d`. A limit with a ban counts twice toward the
    /// maximum of 16 per request. Not supported for `concurrency` limits.
    #[schemars(with = "schema::Duration", default)]
    pub(super) ban: Option<Text>,
    /// The usage thresholds at which an event is sent to the node's `notify.url`, such as `["80%", "100%"]`. They may
    /// exceed 100%. Not supported for `concurrency` limits.
    #[schemars(with = "Vec<schema::Percentage>", default, length(max = MAX_THRESHOLDS))]
    pub(super) notify: Option<Spanned<Vec<Text>>>,
    /// Marks the usage as money, which only a credential and an explicit request can lower or discard. Requires `labels`
    /// and a fixed or sliding window. Defaults to true for such a window of a day or more, except in shadow mode.
    /// Changing it keeps the usage.
    #[schemars(with = "bool", default)]
    pub(super) billed: Option<Spanned<bool>>,
    /// Keeps each caller's usage by day, in the limit's time zone, for `tidegate export --by day` and `/v1/usage`. Requires
    /// a billed window of at most a month. Changing it keeps the usage.
    #[schemars(with = "bool", extend("default" = false), default)]
    pub(super) days: Option<Spanned<bool>>,
    /// The response statuses that cost nothing, such as `["5xx", "429"]`. Middleware and gateways refund such requests
    /// under this limit, which must be billed. Other limits still count them.
    #[schemars(with = "Vec<schema::Status>", default, length(max = MAX_FREE_STATUSES))]
    pub(super) free_statuses: Option<Spanned<Vec<Text>>>,
    /// With `false`, the rate limit headers omit this limit, so that an attacker cannot see how many login attempts
    /// remain. A denial still has `Retry-After`.
    #[schemars(with = "bool", extend("default" = true), default)]
    pub(super) headers: Option<bool>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "a table under [policy.tier.NAME]")]
pub(super) struct TierTable {
    /// The tier's quotas by limit name, such as `{ hourly = 50_000 }`. `"unlimited"` denies nothing, but still
    /// counts usage if the policy has `labels`. 0 denies every request.
    #[schemars(with = "schema::Quotas", default)]
    pub(super) quota: Option<Map<Value>>,
    /// The limits that the tier's callers may exceed, such as `["monthly"]`. Their usage counts, notifies and is exported
    /// against the quota, but is not denied. Requires a fixed or sliding window that is not `strict`.
    #[schemars(with = "Vec<String>", default)]
    pub(super) overage: Option<Spanned<Vec<Text>>>,
    /// Replaces the policy's `on_store_failure` for the tier's callers, for example to deny free customers during an
    /// outage while paying ones pass.
    #[schemars(with = "schema::OnStoreFailure", default)]
    pub(super) on_store_failure: Option<Text>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "a table under [[policy.override]]")]
#[schemars(extend("if" = {"not": {"required": ["burst"]}}, "then" = {"required": ["quota"]}))]
pub(super) struct OverrideTable {
    /// Selects the requests that the override applies to, such as `{ tenant = "acme" }`. An override that resizes a
    /// bucket cannot match on `route` or `method`.
    #[schemars(with = "schema::Conditions")]
    pub(super) r#match: Map<Matcher>,
    /// Per-caller quotas by limit name, such as `{ hourly = 10_000 }`. `"unlimited"` denies nothing, but still
    /// counts usage if the policy has `labels`. 0 denies every request.
    #[schemars(with = "schema::Quotas", default)]
    pub(super) quota: Option<Map<Value>>,
    /// The bursts of buckets by limit name, such as `{ rate = 500 }`. The rate is that in `quota`, or else the limit's
    /// own. By default, a burst scales with the quota.
    #[schemars(with = "BTreeMap<String, schema::Quota>", default, extend("minProperties" = 1))]
    pub(super) burst: Option<Map<u64>>,
    /// When the override expires, as a quoted timestamp with an offset, such as `"2027-03-01T00:00:00Z"`. Expiry does
    /// not require a reload.
    #[schemars(with = "schema::Timestamp", default)]
    pub(super) until: Option<Spanned<Value>>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "a table")]
#[schemars(extend("oneOf" = [{"required": ["in"]}, {"required": ["not"]}, {"required": ["in_list"]}, {"required": ["not_in_list"]}]))]
pub(super) struct MatcherTable {
    /// Matches if the value matches any of these patterns, such as `["GET", "HEAD"]`.
    #[schemars(with = "schema::Patterns", default)]
    pub(super) r#in: Option<Spanned<OneOrMany>>,
    /// Matches if the attribute is missing or its value matches none of these patterns.
    #[schemars(with = "schema::Patterns", default)]
    pub(super) not: Option<Spanned<OneOrMany>>,
    /// Like `in`, with the patterns of this list under `[lists]`.
    #[schemars(with = "String", default)]
    pub(super) in_list: Option<Text>,
    /// Like `not`, with the patterns of this list under `[lists]`.
    #[schemars(with = "String", default)]
    pub(super) not_in_list: Option<Text>,
    /// Makes upper and lower case match each other.
    #[serde(default)]
    pub(super) ignore_case: bool,
}

/// The condition on one attribute.
pub(super) enum Matcher {
    Pattern(String),
    Table(Box<MatcherTable>),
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
                Box::deserialize(MapAccessDeserializer::new(map)).map(Matcher::Table)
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
