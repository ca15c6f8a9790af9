//! The rows of an export.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};
use tidegate_core::{
    ids::{CallerHasher, Secret},
    policy::Policy,
};

use crate::callers::UsageSource;
use crate::callers::{CallerId, UtcTime};

/// A caller's quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CallerQuota {
    /// The limit does not apply, but usage is counted.
    Unlimited,
    /// Units per window.
    #[serde(untagged)]
    Units(u64),
}

// The derive macro does not support `untagged` on a single variant.
#[cfg(feature = "openapi")]
impl utoipa::PartialSchema for CallerQuota {
    fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
        use utoipa::openapi::{ObjectBuilder, OneOfBuilder, Type};

        let unlimited =
            ObjectBuilder::new().schema_type(Type::String).enum_values(Some(["unlimited"]));
        OneOfBuilder::new().item(u64::schema()).item(unlimited).into()
    }
}

#[cfg(feature = "openapi")]
impl utoipa::ToSchema for CallerQuota {}

/// One caller's usage in a window. A caller whose billing day has changed has a row for each day.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ExportRow {
    /// The caller's ID.
    pub id: CallerId,
    /// The attributes in the policy's `labels`, or null if they are unknown.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub labels: Option<BTreeMap<String, String>>,
    /// Units charged and not refunded, including open reservations. A reset of the limit refunds all of them.
    pub used: u64,
    /// The usage of each region.
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, u64>))]
    pub regions: BTreeMap<Arc<str>, u64>,
    /// The start of the window (inclusive).
    pub window_start: UtcTime,
    /// The end of the window (exclusive).
    pub window_end: UtcTime,
    /// The regions that did not respond.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missing_regions: Vec<String>,
    /// Together with `id`, a stable billing key within one limit. For a limit with `anchor`, its digits are `YYYYMMDD`:
    /// the year and month in which the period starts, and the billing day.
    pub window_id: u64,
    /// The policy's `id`, which defaults to its name.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub policy: Arc<str>,
    /// The limit's `id`, which defaults to its name.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub limit: Arc<str>,
    /// The caller's quota as of its last admitted request in the window, without credits. Null if that is unknown.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub quota: Option<CallerQuota>,
    /// The units that were granted on top of `quota`.
    pub credit: u64,
    /// The units of each credit, if there are any. The key lets an import restore it exactly once: its ID, after
    /// `REGION/` for a regional limit.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub credits: BTreeMap<String, u64>,
    /// Whether the window ended at least 2 s ago, the caller has no open reservation or valid receipt in it, no region or node is
    /// missing, no billed count is orphaned, and no open incident affects the row. An explicit refund can still lower `used`.
    #[serde(rename = "final")]
    pub is_final: bool,
    /// Present if some of its usage is known or likely to be lost, or may be in another count, so that `used` may be too low.
    /// Such a row becomes final when an operator accepts its incident.
    #[serde(rename = "incomplete", skip_serializing_if = "std::ops::Not::not")]
    pub is_incomplete: bool,
    /// The part of each region's usage that open reservations hold, if there are any.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, u64>))]
    pub reserved: BTreeMap<Arc<str>, u64>,
    /// Identifies the hash key and policy that `id` was hashed with, so that an import can verify them.
    pub fingerprint: String,
    /// The count that `used` was read from, as `discard` names it. It changes whenever a policy change restarts the
    /// count, so a lower `used` with another `count_id` is no refund.
    pub count_id: String,
    /// The units that were charged and refunded, for each region and store epoch with usage. They let an import keep
    /// what was used since a loss or a reset. The keys are opaque.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, Vec<u64>>))]
    pub epochs: BTreeMap<String, [u64; 2]>,
    /// The units that were admitted beyond the quota while the caller's terms allowed that, less `credit`.
    pub overage: u64,
    /// How the usage came into the count. Present only with `by`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub part_source: Option<UsageSource>,
    /// The date in the limit's time zone, such as `2027-03-17`. Present only with `by=day`, and if the day is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub day: Option<String>,
}

/// A one-way fingerprint of the secret and policy `id` that callers are hashed with.
pub(crate) fn id_fingerprint(secret: &Secret, policy: &Policy) -> String {
    let hash = CallerHasher::new(secret).part("export fingerprint").part(&policy.id).finish();
    format!("{:016x}", hash.0[0])
}
