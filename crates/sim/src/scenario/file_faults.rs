//! Faults as they are written in a scenario file: one table for each kind.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::{Claims, StoreFate};
use crate::duration::DurationText;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PartitionTable {
    pub(super) from: String,
    pub(super) to: String,
    #[serde(default)]
    pub(super) both_ways: bool,
    pub(super) start: DurationText,
    pub(super) end: DurationText,
    /// For a flapping link, how long each outage lasts.
    pub(super) on: Option<DurationText>,
    /// For a flapping link, how long it works between outages.
    pub(super) off: Option<DurationText>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct LinkFaultTable {
    pub(super) from: String,
    pub(super) to: String,
    #[serde(default)]
    pub(super) both_ways: bool,
    pub(super) start: DurationText,
    pub(super) end: DurationText,
    #[serde(default)]
    pub(super) loss: f64,
    #[serde(default)]
    pub(super) duplication: f64,
    #[serde(default)]
    pub(super) reorder: f64,
    pub(super) reorder_by: Option<DurationText>,
    #[serde(default)]
    pub(super) corrupt: f64,
    pub(super) delay: Option<DurationText>,
}

/// An operator's update to the region list and weights.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RegionChangeTable {
    pub(super) at: DurationText,
    /// Regions that are not listed have a weight of 0.
    pub(super) weights: BTreeMap<String, u32>,
    /// Regions that were removed.
    #[serde(default)]
    pub(super) gone: Vec<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RestartTable {
    pub(super) node: String,
    pub(super) at: DurationText,
    pub(super) down: Option<DurationText>,
    pub(super) store: StoreFate,
    #[serde(default)]
    pub(super) orderly: bool,
    pub(super) clock_back: Option<DurationText>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PauseTable {
    pub(super) node: String,
    pub(super) at: DurationText,
    pub(super) duration: DurationText,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct LieTable {
    pub(super) node: String,
    pub(super) start: DurationText,
    pub(super) end: DurationText,
    pub(super) claims: Claims,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct StoreFaultTable {
    pub(super) region: String,
    pub(super) start: DurationText,
    pub(super) end: DurationText,
    #[serde(default)]
    pub(super) late: f64,
    pub(super) late_by: Option<DurationText>,
    #[serde(default)]
    pub(super) twice: f64,
    #[serde(default)]
    pub(super) never: f64,
    #[serde(default)]
    pub(super) slow: f64,
    pub(super) slow_by: Option<DurationText>,
    #[serde(default)]
    pub(super) gone: f64,
    #[serde(default)]
    pub(super) reject: f64,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct StoreLossTable {
    pub(super) region: String,
    pub(super) at: DurationText,
    pub(super) back: Option<DurationText>,
    pub(super) lingers: Option<DurationText>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ClockFaultTable {
    pub(super) node: Option<String>,
    pub(super) store: Option<String>,
    pub(super) at: Option<DurationText>,
    pub(super) ahead: Option<DurationText>,
    pub(super) behind: Option<DurationText>,
    #[serde(default)]
    pub(super) drift_ppm: i64,
}
