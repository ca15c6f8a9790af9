//! Run-time overrides as they are stored, listed and requested.

use std::{collections::BTreeMap, fmt, sync::Arc};

use bincode::{Decode, Encode};
use serde::{Deserialize, Deserializer, Serialize, de};
use tidegate_core::{
    ids::{Caller, CallerHasher, Secret},
    policy::{MAX_RUNTIME_OVERRIDES, RuntimeOverride, Selector, Until},
};
use tidegate_store::StoreError;

use crate::callers::{CallerId, UtcTime};

pub(crate) use page::{Entry, Page};

mod page;

/// An override's effect. Each is a separate override, so that a temporary quota does not replace a tier.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum OverrideEffect {
    /// Denies every check.
    Block,
    /// Selects a tier.
    Tier(String),
    /// Sets one limit's quota.
    Quota {
        /// The limit's name.
        limit: String,
        /// Null means unlimited.
        quota: Option<u64>,
    },
    /// Gives one limit at least this quota. A larger one, such as that of a better plan, still applies.
    Raise {
        /// The limit's name.
        limit: String,
        /// Null means unlimited.
        quota: Option<u64>,
    },
}

impl fmt::Display for OverrideEffect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Block => f.write_str("block"),
            Self::Tier(tier) => write!(f, "tier {tier}"),
            Self::Quota { limit, quota: Some(quota) } => write!(f, "quota {limit}={quota}"),
            Self::Quota { limit, quota: None } => write!(f, "quota {limit}=unlimited"),
            Self::Raise { limit, quota: Some(quota) } => write!(f, "at least {limit}={quota}"),
            Self::Raise { limit, quota: None } => write!(f, "at least {limit}=unlimited"),
        }
    }
}

/// A run-time override.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Override {
    /// The attribute that selects checks.
    pub attribute: String,
    /// Its value, or null unless it is a network or the attribute is in `labels`.
    pub value: Option<String>,
    /// A keyed hash of the value, in 32 hex digits.
    pub hash: String,
    /// Identifies the hash key.
    pub secret_id: u32,
    /// The policy's ID, or null for a block of every check.
    pub policy: Option<String>,
    /// The block, tier or quota that it applies.
    pub effect: OverrideEffect,
    /// When it expires, or null for never.
    #[serde(deserialize_with = "optional_time")]
    pub until: Option<UtcTime>,
    /// The operator's note.
    pub note: Option<String>,
    /// When it was set. The last writer wins.
    #[serde(deserialize_with = "time")]
    pub updated: UtcTime,
}

fn optional_time<'de, D: Deserializer<'de>>(from: D) -> Result<Option<UtcTime>, D::Error> {
    let Some(text) = Option::<String>::deserialize(from)? else { return Ok(None) };
    let time = text.parse::<jiff::Timestamp>().map_err(de::Error::custom)?;
    Ok(Some(UtcTime(u64::try_from(time.as_millisecond()).unwrap_or(0) * 1_000)))
}

fn time<'de, D: Deserializer<'de>>(from: D) -> Result<UtcTime, D::Error> {
    optional_time(from)?.ok_or_else(|| de::Error::custom("expected an RFC 3339 time"))
}

impl Override {
    /// Identifies what the override sets, for whom and until when. A later write with the same ID replaces it.
    pub fn id(&self) -> CallerId {
        let subject = self.subject();
        CallerId(
            self.until
                .map_or_else(|| subject.clone(), |until| subject.clone().number(until.0))
                .finish(),
        )
    }

    /// Whether both set the same thing for the same requests, so that the newer one covers the other.
    pub(crate) fn has_subject_of(&self, other: &Self) -> bool {
        self.hash == other.hash && self.subject().finish() == other.subject().finish()
    }

    fn subject(&self) -> CallerHasher {
        let hasher = CallerHasher::new(&Secret([0; 16]))
            .part(&self.attribute)
            .part(&self.hash)
            .part(self.policy.as_deref().unwrap_or_default());
        match &self.effect {
            OverrideEffect::Block => hasher.part("block"),
            OverrideEffect::Tier(_) => hasher.part("tier"),
            OverrideEffect::Quota { limit, .. } => hasher.part("quota").part(limit),
            OverrideEffect::Raise { limit, .. } => hasher.part("raise").part(limit),
        }
    }

    /// When it expires, in whole seconds.
    pub fn expiry(&self) -> Option<Until> {
        self.until.map(|until| u32::try_from(until.0 / 1_000_000).map_or(Until::NEVER, Until))
    }

    pub(crate) fn has_expired(&self, now: UtcTime) -> bool {
        self.until.is_some_and(|until| until.0 <= now.0)
    }

    /// Returns the form that policies apply, or `None` if the hash is malformed.
    pub(crate) fn to_rule(&self) -> Option<RuntimeOverride> {
        let CallerId(Caller(hash)) = self.hash.parse::<CallerId>().ok()?;
        let may_be_network = self.attribute == "ip" && self.effect == OverrideEffect::Block;
        let network =
            self.value.as_deref().filter(|_| may_be_network).and_then(|value| value.parse().ok());
        let mut rule = RuntimeOverride {
            selector: Selector { attribute: self.attribute.as_str().into(), hash, network },
            policy: self.policy.as_deref().map(Box::from),
            block: false,
            tier: None,
            quotas: Vec::new(),
            is_raise: matches!(self.effect, OverrideEffect::Raise { .. }),
            until: self.expiry().unwrap_or(Until::NEVER),
            matches: Arc::default(),
        };
        match &self.effect {
            OverrideEffect::Block => rule.block = true,
            OverrideEffect::Tier(tier) => rule.tier = Some(tier.as_str().into()),
            OverrideEffect::Quota { limit, quota } | OverrideEffect::Raise { limit, quota } => {
                rule.quotas.push((limit.clone(), *quota));
            }
        }
        Some(rule)
    }
}

/// An override and its status.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ListedOverride {
    /// Identifies the override for removal.
    pub id: CallerId,
    /// The override.
    #[serde(flatten)]
    pub entry: Override,
    /// Why this node does not apply it, for example because its policy was deleted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// Why it probably matches nothing: no check has sent its attribute.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// For a block in a list, the checks that it has denied. Nodes count them in memory, since they started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub matches: Option<u64>,
    /// When it last denied a check.
    #[serde(default, deserialize_with = "optional_time", skip_serializing_if = "Option::is_none")]
    pub last_match: Option<UtcTime>,
}

/// A list of overrides, which is also the format of a backup.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OverrideList {
    /// The newest first.
    pub overrides: Vec<ListedOverride>,
    /// The regions whose matches are not included.
    #[serde(default)]
    pub missing_regions: Vec<String>,
}

/// The result of a write.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OverrideChange {
    /// The overrides that were set, removed or restored.
    pub overrides: Vec<ListedOverride>,
    /// The regions that did not confirm. They catch up automatically.
    pub missing_regions: Vec<String>,
    /// For display: overrides that were replaced or covered, and attributes that may be misspelled.
    #[serde(default)]
    pub warnings: Vec<String>,
}

/// A request to set overrides for one attribute value.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct OverrideRequest {
    /// The attribute that selects checks.
    pub attribute: String,
    /// Its exact value. A block of `ip` may name a network.
    pub value: String,
    /// Required, except to block every check.
    pub policy: Option<String>,
    /// Denies the checks. Excludes `tier`, `quotas` and `at_least`.
    #[serde(default)]
    pub block: bool,
    /// One of the policy's tiers.
    pub tier: Option<String>,
    /// Quotas by limit name. Null means unlimited.
    #[serde(default)]
    pub quotas: BTreeMap<String, Option<u64>>,
    /// Raises by limit name: like `quotas`, but a larger quota from elsewhere still applies.
    #[serde(default)]
    pub at_least: BTreeMap<String, Option<u64>>,
    /// The lifetime, at least 1. By default, the overrides never expire.
    pub ttl_seconds: Option<u32>,
    /// The reason, in up to 256 characters.
    pub note: Option<String>,
}

/// The reason that overrides could not be changed.
#[derive(Debug, thiserror::Error)]
pub enum OverrideWriteError {
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// There are too many overrides.
    #[error(
        "at most {MAX_RUNTIME_OVERRIDES} run-time overrides are supported: remove some, or move them to the PostgreSQL table"
    )]
    Full,
    /// The store failed before the write.
    #[error(
        "the store is unavailable ({0}), so nothing was changed: try again, or use a node in another region"
    )]
    Unavailable(StoreError),
    /// The store has overrides that this node cannot read. Nothing was changed.
    #[error("{0}")]
    Unreadable(StoreError),
    /// The store failed during the write.
    #[error(
        "the change is in force on this node, but the store has not confirmed it ({0}); the node keeps retrying"
    )]
    Unconfirmed(StoreError),
}
