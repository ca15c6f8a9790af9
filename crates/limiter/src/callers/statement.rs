//! Splits a caller's counts by the readings in its history.

use std::collections::BTreeMap;

use serde::Serialize;
use tidegate_core::{
    billing::{Part, PartSource, Readings, Stream, StreamCounts, Terms},
    policy::{Limit, Policy},
};

use super::{Period, ProfileHistory, borrowed};

/// How usage came into a count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum UsageSource {
    /// A release before 0.7 has admitted it.
    BeforeUpgrade,
    /// It was imported.
    Import,
    /// Checks, reports and settlements.
    Requests,
}

impl From<PartSource> for UsageSource {
    fn from(source: PartSource) -> Self {
        match source {
            PartSource::BeforeUpgrade => Self::BeforeUpgrade,
            PartSource::Import => Self::Import,
            PartSource::Requests => Self::Requests,
        }
    }
}

/// A caller's usage on one day.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DayUsage {
    /// The date in the limit's time zone, such as `2027-03-17`. Null for usage whose day is unknown.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub day: Option<String>,
    /// How the usage came into the count.
    pub source: UsageSource,
    /// Units charged and not refunded.
    pub used: u64,
    /// Those of them that are overage, after credits.
    pub overage: u64,
}

impl DayUsage {
    /// Sums parts by day, oldest first.
    pub(crate) fn of(parts: &[Part]) -> Vec<Self> {
        let mut days = BTreeMap::new();
        for Part { source, day, used, overage, .. } in parts {
            let sum = days.entry((*source, *day)).or_insert_with(|| Self {
                day: day.and_then(date_of),
                source: (*source).into(),
                used: 0,
                overage: 0,
            });
            sum.used = sum.used.saturating_add(*used);
            sum.overage = sum.overage.saturating_add(*overage);
        }
        days.into_values().collect()
    }
}

/// Formats a number of days since 1970.
pub(crate) fn date_of(day: u32) -> Option<String> {
    let days = jiff::Span::new().try_days(day).ok()?;
    Some(jiff::civil::date(1970, 1, 1).checked_add(days).ok()?.to_string())
}

impl ProfileHistory {
    /// Splits a period's counts into parts that add up to them.
    pub(crate) fn split(
        &self,
        (policy, limit): (&Policy, &Limit),
        period: Period,
        counts: &BTreeMap<Stream, StreamCounts>,
        credit: u64,
    ) -> Vec<Part> {
        // Settlements take no readings, so a period may have to inherit its terms.
        let earlier = self.readings.range(..period).filter(|(other, _)| other.limit == limit.id);
        let latest = earlier.max_by_key(|(other, _)| other.window_id);
        let inherited = latest.and_then(|(_, readings)| readings.last_terms().cloned());
        let assumed = inherited.or_else(|| {
            let (profile, quota) = self.bill(limit, period)?;
            let included = policy.included_units(limit, quota, &borrowed(&profile.labels));
            Some(Terms { tier: profile.tier().into(), included })
        });

        let unread = self.of_earlier_release(period).filter(|_| limit.billed).unwrap_or_default();
        let readings: &Readings = self.readings.get(&period).unwrap_or(&unread);
        readings.split(counts, credit, &assumed.unwrap_or_default())
    }
}
