//! Loads, as they are written in a scenario file.

use std::{collections::BTreeMap, fmt};

use serde::{
    Deserialize, Deserializer,
    de::{Error, MapAccess, Visitor, value::MapAccessDeserializer},
};

use super::file::one;
use crate::{
    duration::DurationText,
    workload::{AccessLog, LeasingClients},
};

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct LoadTable {
    pub(super) name: Option<String>,
    #[serde(default)]
    pub(super) attributes: BTreeMap<String, String>,
    pub(super) caller: Option<String>,
    #[serde(default = "one")]
    pub(super) callers: u64,
    pub(super) zipf: Option<f64>,
    #[serde(default)]
    pub(super) flood: bool,
    pub(super) batch: Option<u32>,
    #[serde(default, deserialize_with = "number_or_table")]
    pub(super) cost: Option<CostValue>,
    pub(super) unit: Option<String>,
    #[serde(default)]
    pub(super) costs: BTreeMap<String, u64>,
    pub(super) multiple: Option<f64>,
    pub(super) per_second: Option<f64>,
    #[serde(default, deserialize_with = "name_or_table")]
    pub(super) split: Option<SplitTable>,
    pub(super) weights: Option<BTreeMap<String, f64>>,
    #[serde(default)]
    pub(super) bursty: bool,
    pub(super) trace: Option<String>,
    pub(super) log: Option<AccessLog>,
    pub(super) start: Option<DurationText>,
    pub(super) end: Option<DurationText>,
    #[serde(default)]
    pub(super) reserve: f64,
    #[serde(default)]
    pub(super) retries: f64,
    pub(super) leases: Option<LeasingClients>,
    pub(super) streams: Option<StreamsTable>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct StreamsTable {
    pub(super) duration: DurationText,
    pub(super) reserve: Option<u64>,
    pub(super) update_every: Option<DurationText>,
}

/// Load shape settings. A shape given only by name uses the defaults.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SplitTable {
    pub(super) shape: String,
    pub(super) region: Option<String>,
    pub(super) period: Option<DurationText>,
    pub(super) share: Option<f64>,
    pub(super) base: Option<f64>,
    pub(super) add: Option<f64>,
    pub(super) every: Option<DurationText>,
    pub(super) duration: Option<DurationText>,
}

fn name_or_table<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<SplitTable>, D::Error> {
    struct Either;
    impl<'de> Visitor<'de> for Either {
        type Value = SplitTable;
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str(
                "a name such as \"moving\", or a table such as { shape = \"moving\", period = \"5s\" }",
            )
        }
        fn visit_str<E: Error>(self, name: &str) -> Result<SplitTable, E> {
            Ok(SplitTable { shape: name.to_owned(), ..SplitTable::default() })
        }
        fn visit_map<M: MapAccess<'de>>(self, map: M) -> Result<SplitTable, M::Error> {
            SplitTable::deserialize(MapAccessDeserializer::new(map))
        }
    }
    deserializer.deserialize_any(Either).map(Some)
}

/// The cost of a load.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum CostValue {
    Uniform([u64; 2]),
    Pareto(Pareto),
    List(Vec<(u64, f64)>),
    /// Written as a plain number, whereas the other variants are tables.
    #[serde(skip)]
    Constant(u64),
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Pareto {
    pub(super) shape: f64,
    #[serde(default = "one")]
    pub(super) min: u64,
    pub(super) max: u64,
}

fn number_or_table<'de, D: Deserializer<'de>>(input: D) -> Result<Option<CostValue>, D::Error> {
    struct Either;
    impl<'de> Visitor<'de> for Either {
        type Value = CostValue;
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a whole number, or a table such as { uniform = [1, 10] }")
        }
        fn visit_i64<E: Error>(self, cost: i64) -> Result<CostValue, E> {
            // Map a negative cost to 0, so that validation reports it along with any other errors.
            Ok(CostValue::Constant(u64::try_from(cost).unwrap_or(0)))
        }
        fn visit_map<M: MapAccess<'de>>(self, map: M) -> Result<CostValue, M::Error> {
            CostValue::deserialize(MapAccessDeserializer::new(map))
        }
    }
    input.deserialize_any(Either).map(Some)
}
