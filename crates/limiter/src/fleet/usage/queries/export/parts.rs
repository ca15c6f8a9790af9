//! Splits an export's rows by day or by tier.

use std::{collections::BTreeMap, mem, sync::Arc};

use serde::Deserialize;
use tidegate_core::{
    billing::Part,
    ids::RegionNumber,
    policy::{Limit, Policy},
};

use super::ExportRow;
use crate::callers::{UsageSource, date_of};

/// How to split each caller's row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum SplitBy {
    /// One row for each day with usage.
    Day,
    /// One row for each tier with usage.
    Tier,
}

impl SplitBy {
    /// Explains why a limit's rows cannot be split in this way, if they cannot.
    pub(super) fn obstacle(self, policy: &Policy, limit: &Limit) -> Option<&'static str> {
        match self {
            Self::Day if !limit.keeps_days => {
                Some("this limit keeps no days: give it `days = true`, which applies from then on")
            }
            Self::Tier if !limit.billed => Some("only a billed limit keeps its usage by tier"),
            Self::Tier if policy.labels.iter().all(|label| **label != *"tier") => Some(
                "this policy stores no tiers: add \"tier\" to its `labels`, which applies from then on",
            ),
            Self::Day | Self::Tier => None,
        }
    }

    /// Splits a row, oldest part first. The first has its credits, and the last its open reservations.
    pub(super) fn split(
        self,
        mut row: ExportRow,
        parts: &[Part],
        name_of: impl Fn(RegionNumber) -> Arc<str>,
    ) -> Vec<ExportRow> {
        let (credit, credits) = (mem::take(&mut row.credit), mem::take(&mut row.credits));
        let reserved = mem::take(&mut row.reserved);
        let empty = ExportRow {
            used: 0,
            overage: 0,
            regions: BTreeMap::new(),
            epochs: BTreeMap::new(),
            part_source: Some(UsageSource::Requests),
            ..row
        };

        let mut rows: Vec<(_, ExportRow)> = Vec::new();
        for part in parts {
            let key = match self {
                Self::Day => (part.source, part.day, ""),
                Self::Tier => (part.source, None, &*part.tier),
            };
            let at = rows.iter().position(|(own, _)| *own == key).unwrap_or_else(|| {
                let (part_source, day) = (Some(part.source.into()), key.1.and_then(date_of));
                rows.push((key, ExportRow { part_source, day, ..empty.clone() }));
                rows.len() - 1
            });

            let (_, row) = &mut rows[at];
            row.used = row.used.saturating_add(part.used);
            row.overage = row.overage.saturating_add(part.overage);
            let of_region = row.regions.entry(name_of(part.region)).or_default();
            *of_region = of_region.saturating_add(part.used);
            if let Some(labels) = &mut row.labels {
                labels.remove("tier");
                labels.extend((!part.tier.is_empty()).then(|| ("tier".into(), part.tier.clone())));
            }
        }
        rows.sort_by_key(|((source, day, _), _)| (*source, *day));

        let mut rows: Vec<_> = rows.into_iter().map(|(_, row)| row).collect();
        if rows.is_empty() {
            rows.push(empty);
        }
        let last = rows.len() - 1;
        (rows[0].credit, rows[0].credits, rows[last].reserved) = (credit, credits, reserved);
        rows
    }
}
