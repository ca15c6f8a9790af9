//! The table `credit`: an operator grants a caller more units while the load runs.

use std::collections::BTreeMap;

use serde::Deserialize;
use tidegate_core::{ids::LimitId, policy::PolicySet};

use crate::{duration::DurationText, queue::SimTime, workload::borrowed};

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CreditTable {
    pub(super) at: DurationText,
    pub(super) region: String,
    pub(super) attributes: BTreeMap<String, String>,
    pub(super) limit: String,
    pub(super) amount: u32,
}

/// A credit granted during a scenario.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScenarioCredit {
    /// When it is granted.
    pub at: SimTime,
    /// The region whose node grants it.
    pub region: usize,
    /// The attributes of its caller's requests.
    pub attributes: Vec<(String, String)>,
    /// The limit that it raises.
    pub limit: LimitId,
    /// The number of units granted.
    pub amount: u64,
}

impl CreditTable {
    /// Resolves the credit, or returns `None` if the caller has no limit of this name that accepts credits.
    pub(super) fn resolve(
        &self,
        policies: &PolicySet,
        at: SimTime,
        region: usize,
    ) -> Option<ScenarioCredit> {
        let attributes: Vec<_> = self.attributes.clone().into_iter().collect();
        let limit = {
            let pairs = borrowed(&attributes);
            let mut limits = policies
                .matching(&pairs)
                .flat_map(|policy| policy.limits_for(&pairs).map(|index| policy.limit(index)));
            limits.find(|limit| *limit.name == *self.limit && limit.takes_credit())?.id
        };
        Some(ScenarioCredit { at, region, attributes, limit, amount: self.amount.into() })
    }
}
