//! `"costs": {"tokens": 800}`: what a request costs in each unit.

use std::fmt;

use serde::{
    Deserialize,
    de::{Deserializer, Error as _, MapAccess, Visitor},
};
use tidegate_core::policy::MAX_NAME_CHARS;
use tidegate_limiter::bounds::{COST_EXPECTED, MAX_COSTS, is_cost};
use utoipa::ToSchema;

use super::value::Leaf;

/// Amounts by [unit](http-behaviour.md#units), such as `{"tokens":800}`.
#[derive(Debug, Default, ToSchema)]
#[schema(as = Costs, value_type = BTreeMap<String, u64>)]
pub(crate) struct UnitCosts(Vec<(String, u64)>);

impl UnitCosts {
    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Borrows the costs in the form that the limiter expects.
    #[inline]
    pub(crate) fn borrowed(&self) -> Vec<(&str, u64)> {
        self.iter().collect()
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (&str, u64)> {
        self.0.iter().map(|(unit, cost)| (unit.as_str(), *cost))
    }
}

impl<'de> Deserialize<'de> for UnitCosts {
    fn deserialize<D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
        json.deserialize_map(CostsVisitor)
    }
}

struct CostsVisitor;

impl<'de> Visitor<'de> for CostsVisitor {
    type Value = UnitCosts;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(r#"an object of units and amounts, such as {"tokens":800}"#)
    }

    fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<UnitCosts, M::Error> {
        let mut costs: Vec<(String, u64)> = Vec::new();
        while let Some((unit, value)) = map.next_entry::<String, Leaf<'de>>()? {
            let error = match value {
                _ if costs.len() == MAX_COSTS => format!("at most {MAX_COSTS} units are allowed"),
                _ if unit.len() > MAX_NAME_CHARS => {
                    format!("the name of a unit has at most {MAX_NAME_CHARS} bytes")
                }
                _ if costs.iter().any(|(known, _)| *known == unit) => {
                    format!("the unit {unit:?} is given twice")
                }
                Leaf::Whole(cost) if is_cost(cost) => {
                    costs.push((unit, cost));
                    continue;
                }
                other => format!("the unit {unit:?}: {COST_EXPECTED}, found {other}"),
            };
            return Err(M::Error::custom(error));
        }
        Ok(UnitCosts(costs))
    }
}
