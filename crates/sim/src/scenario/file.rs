//! A scenario file as it is written: TOML, unknown fields refused, only its structure validated yet.

use std::{collections::BTreeMap, ops::RangeInclusive};

use serde::{Deserialize, Deserializer, de::Error};
use tidegate_core::{
    breaker,
    time::{ClusterTime, Micros, day_of},
};

pub(super) use super::file_faults::{
    ClockFaultTable, CutTable, LieTable, LinkFaultTable, PauseTable, RegionChangeTable,
    RestartTable, StoreFaultTable, StoreLossTable,
};
pub(super) use super::file_load::{Bursty, CostValue, Distribution, LoadTable, SplitTable};
use super::{Expectations, NodeSettings, RetryTiming, ScenarioError, StoreSettings};

/// A duration as text, such as `"50ms"`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DurationText(pub(crate) Micros);

impl DurationText {
    pub(super) const ZERO: Self = Self(Micros::ZERO);
}

impl<'de> Deserialize<'de> for DurationText {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map(Self).map_err(D::Error::custom)
    }
}

/// A date such as `"2027-03-28"`, as its midnight in UTC.
#[derive(Debug, Clone, Copy)]
pub(super) struct Date(pub(super) ClusterTime);

/// The years that runs may be in.
const YEARS: RangeInclusive<i64> = 1970..=2200;

impl<'de> Deserialize<'de> for Date {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let wrong = || {
            D::Error::custom(format_args!(
                "\"{text}\" is no date of the years {} to {}, such as \"2027-03-28\"",
                YEARS.start(),
                YEARS.end()
            ))
        };
        let number = |part: &str| {
            let plain = part.len() <= 4 && part.bytes().all(|byte| byte.is_ascii_digit());
            part.parse::<i64>().ok().filter(|_| plain)
        };
        let parts: Option<Vec<i64>> = text.split('-').map(number).collect();
        let Some([year, month, day]) = parts.as_deref() else { return Err(wrong()) };
        let (year, month, day) = (*year, *month, *day);
        let is_date = text.len() == 10 && YEARS.contains(&year) && (1..=12).contains(&month);
        if !is_date {
            return Err(wrong());
        }
        let ends = if month == 12 { day_of(year + 1, 1, 1) } else { day_of(year, month + 1, 1) };
        let days = day_of(year, month, day);
        let days = u64::try_from(days).ok().filter(|_| day >= 1 && days < ends);
        Ok(Self(ClusterTime(days.ok_or_else(wrong)? * 86_400_000_000)))
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ScenarioFile {
    pub(super) name: String,
    #[serde(default = "one")]
    pub(super) seed: u64,
    pub(super) policies: String,
    pub(super) windows: Option<u64>,
    pub(super) warm_up: Option<u64>,
    pub(super) duration: Option<DurationText>,
    pub(super) date: Option<Date>,
    pub(super) begin: Option<DurationText>,
    #[serde(default = "gossip")]
    pub(super) gossip: DurationText,
    #[serde(default = "reclaim_after")]
    pub(super) reclaim_after: DurationText,
    pub(super) tail: Option<DurationText>,
    pub(super) converge_within: Option<DurationText>,
    #[serde(default)]
    pub(super) expect: Expectations,
    pub(super) topology: TopologyTable,
    #[serde(default)]
    pub(super) store: ScenarioStoreTable,
    #[serde(default)]
    pub(super) node: NodeSettings,
    #[serde(default)]
    pub(super) load: Vec<LoadTable>,
    pub(super) refunds: Option<RefundsTable>,
    /// Changes of quantities, in order.
    #[serde(default)]
    pub(super) reload: Vec<ReloadTable>,
    #[serde(default)]
    pub(super) retries: u32,
    pub(super) retry: Option<RetryTiming>,
    #[serde(default = "recover_within")]
    pub(super) recover_within: DurationText,
    #[serde(default)]
    pub(super) cut: Vec<CutTable>,
    #[serde(default)]
    pub(super) link_fault: Vec<LinkFaultTable>,
    #[serde(default)]
    pub(super) restart: Vec<RestartTable>,
    #[serde(default)]
    pub(super) pause: Vec<PauseTable>,
    #[serde(default)]
    pub(super) lie: Vec<LieTable>,
    #[serde(default)]
    pub(super) store_fault: Vec<StoreFaultTable>,
    #[serde(default)]
    pub(super) store_loss: Vec<StoreLossTable>,
    #[serde(default)]
    pub(super) clock: Vec<ClockFaultTable>,
    /// Later configurations of regions and weights, in order.
    #[serde(default)]
    pub(super) config: Vec<RegionChangeTable>,
    /// For `compare`: the settings that each variant changes.
    #[serde(default)]
    pub(super) variant: Vec<toml::Table>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ReloadTable {
    pub(super) at: DurationText,
    #[serde(default = "at_once")]
    pub(super) over: DurationText,
    pub(super) policies: String,
}

const fn at_once() -> DurationText {
    DurationText::ZERO
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RefundsTable {
    pub(super) share: f64,
    pub(super) after: DurationText,
}

/// Parses the file's structure. `name` is the file's name in errors.
pub(super) fn parse(text: &str, name: &str) -> Result<ScenarioFile, ScenarioError> {
    toml::from_str(text)
        .map_err(|error| ScenarioError(vec![format!("{name}: {}", error.to_string().trim())]))
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TopologyTable {
    pub(super) regions: Vec<String>,
    #[serde(default = "one_node")]
    pub(super) nodes_per_region: usize,
    #[serde(default)]
    pub(super) weights: BTreeMap<String, u32>,
    #[serde(default)]
    pub(super) round_trips: BTreeMap<String, BTreeMap<String, DurationText>>,
    #[serde(default = "jitter")]
    pub(super) jitter: f64,
    #[serde(default = "jitter_tail")]
    pub(super) jitter_tail: DurationText,
    #[serde(default)]
    pub(super) loss: f64,
    #[serde(default)]
    pub(super) duplication: f64,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct ScenarioStoreTable {
    pub(super) delay: DurationText,
    pub(super) timeout: DurationText,
    pub(super) records: usize,
    pub(super) per_second: Option<u32>,
    pub(super) calls_max: u32,
    pub(super) fence: DurationText,
    pub(super) breaker: ScenarioBreakerTable,
}

impl Default for ScenarioStoreTable {
    fn default() -> Self {
        let usual = StoreSettings::default();
        Self {
            delay: DurationText(usual.delay),
            timeout: DurationText(usual.timeout),
            records: usual.records,
            per_second: usual.per_second,
            calls_max: usual.calls_max,
            fence: DurationText(usual.fence),
            breaker: ScenarioBreakerTable::default(),
        }
    }
}

/// A server's `[store.breaker]`, by the same names.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct ScenarioBreakerTable {
    pub(super) failures: u32,
    pub(super) p95: DurationOrOff,
    pub(super) calls_min: u32,
    pub(super) in_a_row: u32,
    pub(super) window: DurationText,
    pub(super) backoff: DurationText,
    pub(super) backoff_max: DurationText,
    pub(super) probes: u32,
}

impl Default for ScenarioBreakerTable {
    fn default() -> Self {
        let usual = breaker::BreakerSettings::default();
        Self {
            failures: usual.failures_percent,
            p95: DurationOrOff(usual.p95),
            calls_min: usual.calls_min,
            in_a_row: usual.in_a_row,
            window: DurationText(usual.window),
            backoff: DurationText(usual.backoff),
            backoff_max: DurationText(usual.backoff_max),
            probes: usual.probes,
        }
    }
}

/// A duration, or `"off"`.
#[derive(Debug, Clone, Copy)]
pub(super) struct DurationOrOff(pub(super) Option<Micros>);

impl<'de> Deserialize<'de> for DurationOrOff {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match String::deserialize(deserializer)?.as_str() {
            "off" => Ok(Self(None)),
            text => text.parse().map(|span| Self(Some(span))).map_err(D::Error::custom),
        }
    }
}

pub(super) fn one() -> u64 {
    1
}
fn recover_within() -> DurationText {
    DurationText(Micros::from_secs(8))
}
fn one_node() -> usize {
    1
}
fn gossip() -> DurationText {
    DurationText(Micros::from_millis(50))
}
fn reclaim_after() -> DurationText {
    DurationText(Micros::from_secs(30))
}
fn jitter() -> f64 {
    0.2
}
fn jitter_tail() -> DurationText {
    DurationText(Micros::from_millis(3))
}
