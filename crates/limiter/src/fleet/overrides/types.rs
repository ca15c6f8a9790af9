//! Run-time overrides as they are stored, listed and requested.

use std::{collections::BTreeMap, fmt};

use bincode::{Decode, Encode};
use serde::{Deserialize, Deserializer, Serialize, de};
use tidegate_core::{
    ids::{Caller, CallerHasher, Secret},
    policy::{MAX_RUNTIME_OVERRIDES, RuntimeOverride, Selector, Until},
};
use tidegate_store::StoreError;

use crate::callers::{CallerId, UtcTime};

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
}

impl fmt::Display for OverrideEffect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Block => f.write_str("block"),
            Self::Tier(tier) => write!(f, "tier {tier}"),
            Self::Quota { limit, quota: Some(quota) } => write!(f, "quota {limit}={quota}"),
            Self::Quota { limit, quota: None } => write!(f, "quota {limit}=unlimited"),
        }
    }
}

/// A run-time override.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Override {
    /// The attribute that selects checks.
    pub attribute: String,
    /// Its value, or null unless the attribute is in `labels`.
    pub value: Option<String>,
    /// A keyed hash of the value, in 32 hex digits.
    pub hash: String,
    /// Identifies the secret that keyed the hash.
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
    /// Identifies what the override sets, and for whom. A later write with the same ID replaces it.
    pub fn id(&self) -> CallerId {
        let hasher = CallerHasher::new(&Secret([0; 16]))
            .part(&self.attribute)
            .part(&self.hash)
            .part(self.policy.as_deref().unwrap_or_default());
        let hasher = match &self.effect {
            OverrideEffect::Block => hasher.part("block"),
            OverrideEffect::Tier(_) => hasher.part("tier"),
            OverrideEffect::Quota { limit, .. } => hasher.part("quota").part(limit),
        };
        CallerId(hasher.finish())
    }

    /// When it expires, in whole seconds.
    pub fn expiry(&self) -> Option<Until> {
        self.until.map(|until| u32::try_from(until.0 / 1_000_000).map_or(Until::NEVER, Until))
    }

    pub(super) fn has_expired(&self, now: UtcTime) -> bool {
        self.until.is_some_and(|until| until.0 <= now.0)
    }

    /// Returns the form that policies apply, or `None` if the hash is malformed.
    pub(super) fn to_rule(&self) -> Option<RuntimeOverride> {
        let CallerId(Caller(hash)) = self.hash.parse::<CallerId>().ok()?;
        let mut rule = RuntimeOverride {
            selector: Selector { attribute: self.attribute.as_str().into(), hash },
            policy: self.policy.as_deref().map(Box::from),
            block: false,
            tier: None,
            quotas: Vec::new(),
            until: self.expiry().unwrap_or(Until::NEVER),
        };
        match &self.effect {
            OverrideEffect::Block => rule.block = true,
            OverrideEffect::Tier(tier) => rule.tier = Some(tier.as_str().into()),
            OverrideEffect::Quota { limit, quota } => rule.quotas.push((limit.clone(), *quota)),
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
}

/// A list of overrides, which is also the format of a backup.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OverrideList {
    /// The newest first.
    pub overrides: Vec<ListedOverride>,
}

/// The result of a write.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OverrideChange {
    /// The overrides that were set, removed or restored.
    pub overrides: Vec<ListedOverride>,
    /// The regions that did not confirm. They catch up automatically.
    pub missing_regions: Vec<String>,
    /// For display: overrides that were replaced, and attributes that may be misspelled.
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
    /// Its exact value.
    pub value: String,
    /// Required, except to block every check.
    pub policy: Option<String>,
    /// Denies the checks. Excludes `tier` and `quotas`.
    #[serde(default)]
    pub block: bool,
    /// One of the policy's tiers.
    pub tier: Option<String>,
    /// Quotas by limit name. Null means unlimited.
    #[serde(default)]
    pub quotas: BTreeMap<String, Option<u64>>,
    /// The lifetime, at least 1. By default, the overrides never expire.
    pub ttl_seconds: Option<u32>,
    /// The reason, in up to 256 bytes.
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
    /// The store failed during the write.
    #[error(
        "the change is in force on this node, but the store has not confirmed it ({0}); the node keeps retrying"
    )]
    Unconfirmed(StoreError),
}
