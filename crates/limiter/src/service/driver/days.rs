//! A caller's usage by day, as far as this region's store knows it.

use std::collections::BTreeMap;

use tidegate_core::{
    billing::{Stream, StreamCounts},
    check::LimitVerdict,
    policy::Enforcement,
};
use tidegate_store::StoreError;

use super::Limiter;
use crate::callers::{DayUsage, Period, ProfileHistory, name_key};

impl Limiter {
    /// Splits the window of a usage query's verdict. Returns `None` if its limit keeps no days.
    pub(crate) async fn read_days(
        &self,
        verdict: &LimitVerdict,
    ) -> Result<Option<Vec<DayUsage>>, StoreError> {
        let policies = self.policies();
        let period = Period::of(verdict);
        let limit = policies.limit(period.limit).filter(|(_, limit)| limit.keeps_days);
        let Some((limit, record)) = limit.zip(verdict.record.as_ref()) else { return Ok(None) };

        let (catalog, key) = (self.store().catalog(), name_key(&verdict.policy.id, verdict.caller));
        let stored = catalog.annotations(&[key]).await?.pop().flatten().unwrap_or_default();
        let mut history = ProfileHistory::from_store(catalog, key, &stored)?;
        // This node may not have written its latest reading yet.
        history.merge(self.callers().names.cached(key.caller));

        let is_apart = verdict.limit().enforcement == Enforcement::UnlimitedApart;
        let entries = record.entries.of(period.window_id).copied();
        let counts: BTreeMap<Stream, StreamCounts> =
            StreamCounts::of(entries, self.0.region, is_apart).collect();
        let credit = record.entries.credit(period.window_id);
        Ok(Some(DayUsage::of(&history.split(limit, period, &counts, credit))))
    }
}
