//! Imports usage by reporting the difference between each exported row and the caller's current usage.
//!
//! An import keeps no state. Each round reads a batch of callers in every region and charges what is missing, and the
//! client repeats it until a round finds nothing left to do. That also makes it safe to retry after any failure.
//!
//! Imports may overlap: every node derives the same regional totals from a row, and each store's imported usage is
//! raised to its total by a merge.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use hashbrown::HashSet;
use serde::{Deserialize, Serialize};
use tidegate_core::{
    engine::WindowUsage,
    policy::{Limit, Scope},
    time::ClusterTime,
};

pub use row::{ImportRow, MatchedBy};

use super::{
    LimitChoice, QueryError,
    health::Health,
    usage::barrier::{self, BARRIER_TIMEOUT, Barrier},
};
use crate::{callers::CallerId, peers::Peers, service::Limiter, telemetry::ProblemKind};
use region::{CallerWindow, ImportReadQuery, ImportWriteQuery, Reading, Write, region_number};
use row::{Resolver, RowError, Target};

pub(super) mod region;
mod row;
#[cfg(test)]
mod tests;

/// The maximum number of rows in one round.
pub const MAX_IMPORT_ROWS: usize = 256;
/// The store calls that all imports may have in flight on a node. Checks share the store with them.
pub(crate) const MAX_STORE_CALLS: usize = 64;
/// How long a region may take to read or write a batch.
const REGION_TIMEOUT: Duration = Duration::from_millis(3_500);

/// The state of a row after a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum ImportStatus {
    /// The row is valid. Send it again until it is complete.
    Pending,
    /// Every region has the usage and the credits, and no `strict` debt is left to collect.
    Complete,
    /// The row's window has ended, so it is skipped.
    Ended,
}

/// The result of one row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum ImportOutcome {
    /// The row cannot be imported, so nothing in its batch was written.
    Invalid {
        /// The problem and how to fix it.
        error: String,
        /// Whether the problem is that the row identifies no caller.
        #[serde(default)]
        unknown_caller: bool,
    },
    /// The row is valid.
    Valid {
        /// The caller's ID in this cluster.
        id: CallerId,
        /// The window that the row belongs to, as in exports.
        window_id: u64,
        /// How the caller was identified.
        matched_by: MatchedBy,
        /// Whether it needs another round.
        status: ImportStatus,
        /// The shortfall that this round charges, in units.
        added: u64,
    },
}

/// How to run a round.
#[derive(Debug, Clone, Copy, Default)]
pub struct ImportOptions {
    /// Only validates the rows.
    pub dry_run: bool,
    /// Accepts customers and billing days that neither the directory nor the store knows.
    pub force: bool,
}

/// One planned round. Nothing is written until it is passed to [`Imports::apply`].
#[derive(Debug)]
pub struct ImportPlan {
    /// The policy's name.
    pub policy: String,
    /// The limit's name.
    pub limit: String,
    /// The result of each row, in order.
    pub rows: Vec<ImportOutcome>,
    writes: BTreeMap<String, ImportWriteQuery>,
}

/// One caller's readings, by the name of the region that made them.
type Readings<'a> = BTreeMap<&'a str, &'a Reading>;

/// Plans and applies the rounds of imports.
pub struct Imports {
    pub(crate) limiter: Limiter,
    pub(crate) peers: Peers,
    pub(crate) health: Arc<Health>,
}

impl Imports {
    /// Validates up to [`MAX_IMPORT_ROWS`] rows and, unless this is a `dry_run`, computes their shortfalls.
    ///
    /// # Errors
    ///
    /// If `choice` names no limit that can be imported, or a region is unreachable or recovering.
    pub async fn plan(
        &self,
        choice: LimitChoice<'_>,
        rows: &[ImportRow],
        ImportOptions { dry_run, force }: ImportOptions,
    ) -> Result<ImportPlan, QueryError> {
        let policies = self.limiter.policies();
        let (policy, limit) = row::choose_limit(&policies, choice)?;
        self.check_ready_for_import().await?;
        self.wait_for_unwritten(limit).await?;

        let regions = self.peers.regions();
        let resolver = Resolver {
            policies: &policies,
            policy,
            limit,
            regions: &regions,
            directory: self.limiter.directory(),
            secret: self.limiter.hash_key(),
            now: self.limiter.cluster_time(),
        };
        let mut plan = ImportPlan {
            policy: policy.name.to_string(),
            limit: limit.name.to_string(),
            rows: Vec::new(),
            writes: BTreeMap::new(),
        };

        let rows: Vec<_> = rows.iter().map(|row| row.settled(&regions)).collect();
        let mut targets = Vec::new();
        let mut seen = HashSet::new();
        let mut resolved: Vec<_> = rows.iter().map(|row| resolver.resolve(row)).collect();
        if !force {
            self.reject_unlisted(&regions, limit, &mut resolved).await?;
        }
        for row in resolved {
            plan.rows.push(match row {
                Ok(target) if !seen.insert((target.record.caller, target.public_window_id)) => {
                    let error = "duplicate of an earlier row: keep one row per caller".into();
                    ImportOutcome::Invalid { error, unknown_caller: false }
                }
                Ok(target) => {
                    let status =
                        if target.has_ended { ImportStatus::Ended } else { ImportStatus::Pending };
                    let outcome = target.outcome(status, 0);
                    targets.push(target);
                    outcome
                }
                Err(error) => ImportOutcome::Invalid {
                    error: error.to_string(),
                    unknown_caller: error.is_unknown_caller(),
                },
            });
        }
        if dry_run || targets.len() < rows.len() {
            return Ok(plan);
        }

        let records = |targets: &[Target<'_>]| targets.iter().map(|target| target.record).collect();
        let mut responses = self.read_records(&regions, limit, records(&targets)).await?;
        if adopt_live_quotas(limit, &mut targets, &responses) && limit.is_strict() {
            // Debts depend on the quota.
            responses = self.read_records(&regions, limit, records(&targets)).await?;
        }
        for (index, target) in targets.iter().enumerate().filter(|(_, target)| !target.has_ended) {
            let readings = responses.iter().map(|(region, all)| (&**region, &all[index])).collect();
            plan.rows[index] = plan.add(limit, target, &readings, self.peers.own_region());
        }
        Ok(plan)
    }

    /// Writes a planned round.
    ///
    /// # Errors
    ///
    /// If a region fails. Part of the round may have been written; planning it again accounts for that.
    pub async fn apply(&self, plan: &ImportPlan) -> Result<(), QueryError> {
        let mut calls = Vec::new();
        for (region, writes) in &plan.writes {
            let regions = std::slice::from_ref(region);
            calls.push(
                async move { self.peers.gather(regions, writes, REGION_TIMEOUT).await.missing },
            );
        }

        let missing = join_all(calls).await.concat();
        if missing.is_empty() { Ok(()) } else { Err(QueryError::MissingRegions(missing)) }
    }

    /// Usage that is temporarily invisible would look like a shortfall, and count twice once it returns.
    async fn check_ready_for_import(&self) -> Result<(), QueryError> {
        let status = self.health.status().await;
        let blocker = status.problems.iter().find(|problem| {
            matches!(
                problem.kind,
                ProblemKind::UnreachableRegion
                    | ProblemKind::SilentRegion
                    | ProblemKind::Store
                    | ProblemKind::Starting
                    | ProblemKind::Recovering
                    | ProblemKind::LimitsClosed
                    | ProblemKind::Mismatch
            )
        });
        blocker.map_or(Ok(()), |problem| {
            Err(QueryError::NotReady {
                region: problem.region.clone(),
                reason: problem.text.clone(),
            })
        })
    }

    async fn wait_for_unwritten(&self, limit: &Limit) -> Result<(), QueryError> {
        let oldest = limit.window.oldest_running_at(self.limiter.cluster_time());
        let barrier = Barrier {
            limit: limit.id.0,
            window_ids: oldest.0..=u64::MAX,
            report_through: ClusterTime(0),
        };
        let query = barrier.on_every_node();
        let responses = self.peers.gather(&self.peers.regions(), &query, BARRIER_TIMEOUT).await;
        responses
            .require_all()?
            .iter()
            .try_for_each(|(_, outcomes)| barrier::require_all(&outcomes.results))
    }

    /// Rejects the rows that the directory lacks, unless a store knows their caller.
    async fn reject_unlisted(
        &self,
        regions: &[String],
        limit: &Limit,
        rows: &mut [Result<Target<'_>, RowError>],
    ) -> Result<(), QueryError> {
        let unlisted: Vec<_> =
            rows.iter_mut().filter(|row| row.as_ref().is_ok_and(|it| it.is_unlisted)).collect();
        let records: Vec<_> =
            unlisted.iter().flat_map(|row| row.as_ref()).map(|target| target.record).collect();
        if records.is_empty() {
            return Ok(());
        }

        let responses = self.read_records(regions, limit, records.clone()).await?;
        for (index, (row, record)) in unlisted.into_iter().zip(records).enumerate() {
            let knows = |reading: &Reading| {
                !reading.usage.counts.is_empty()
                    || reading.profile.as_ref().is_some_and(|it| it.anchor(limit) == record.anchor)
            };
            if !responses.iter().any(|(_, readings)| knows(&readings[index])) {
                *row = Err(RowError::Unlisted);
            }
        }
        Ok(())
    }

    /// Returns each region's readings, in the order of `records`.
    async fn read_records(
        &self,
        regions: &[String],
        limit: &Limit,
        records: Vec<CallerWindow>,
    ) -> Result<Vec<(String, Vec<Reading>)>, QueryError> {
        let count = records.len();
        let query = ImportReadQuery { limit: limit.id.0, records };
        let mut responses = self.peers.gather(regions, &query, REGION_TIMEOUT).await;

        for (region, readings) in &responses.responded {
            if readings.len() != count {
                responses.missing.push((region.clone(), "its response is incomplete".into()));
            }
        }
        responses.require_all()
    }
}

impl ImportPlan {
    /// Adds the writes that one row needs.
    fn add(
        &mut self,
        limit: &Limit,
        target: &Target<'_>,
        readings: &Readings<'_>,
        local: &str,
    ) -> ImportOutcome {
        if readings.values().any(|reading| reading.has_ended) {
            return target.outcome(ImportStatus::Ended, 0);
        }

        let shortfalls = shortfalls(limit.scope, target, readings, local);
        let added = shortfalls.values().sum();
        let covered = |reading: &Reading| reading.usage.covered(&target.exported, None);
        let is_replicated = limit.scope == Scope::Region
            || readings.values().all(|reading| covered(reading) >= target.row.used);
        let has_debt = readings.values().any(|reading| reading.usage.has_debt);
        let missing_credits = |region: &str, reading: &Reading| -> Vec<_> {
            let credits =
                target.credits.iter().filter(|one| one.region.is_none_or(|own| own == region));
            let missing =
                credits.filter(|credit| !reading.usage.credits.contains_key(&credit.number));
            missing.map(|credit| (credit.number, credit.units)).collect()
        };
        let has_credits =
            readings.iter().all(|(region, one)| missing_credits(region, one).is_empty());
        let is_complete = added == 0 && is_replicated && !has_debt && has_credits;

        let has_profile = readings.values().any(|reading| reading.profile.is_some());
        let mut profiles = readings.values().filter_map(|reading| reading.profile.as_ref());
        let is_correction =
            profiles.any(|profile| profile.is_imported() && target.corrects(limit, profile));
        for (&region, reading) in readings {
            let shortfall = shortfalls.get(region).copied().unwrap_or(0);
            let number = region_number(region);
            let imported = reading.usage.imported(number).saturating_add(shortfall);
            let has_usage =
                imported > 0 || reading.usage.counts.keys().any(|(of, _)| *of == number);
            let labels =
                target.labels.clone().filter(|_| added > 0 || !has_profile || is_correction);
            // A write without a shortfall restarts replication and debt collection, in case a node died halfway.
            let credits = missing_credits(region, reading);
            let is_involved = has_usage
                || reading.usage.has_debt
                || reading.profile.is_some()
                || !credits.is_empty();
            if is_involved && (!is_complete || labels.is_some()) {
                let query = self.writes.entry(region.to_owned()).or_default();
                query.limit = limit.id.0;
                query.writes.push(Write {
                    record: target.record,
                    imported,
                    credits,
                    labels,
                    included: target.included,
                });
            }
        }
        target.outcome(
            if is_complete { ImportStatus::Complete } else { ImportStatus::Pending },
            added,
        )
    }
}

/// Prefers the quota of each caller's latest request to the file's. Returns whether any quota changed.
fn adopt_live_quotas(
    limit: &Limit,
    targets: &mut [Target<'_>],
    responses: &[(String, Vec<Reading>)],
) -> bool {
    let mut has_changed = false;
    for (index, target) in targets.iter_mut().enumerate() {
        let profiles =
            responses.iter().filter_map(|(_, readings)| readings[index].profile.as_ref());
        // A request with another billing day says nothing about this period.
        let live =
            profiles.filter(|one| !one.is_imported() && one.anchor(limit) == target.record.anchor);
        if let Some(latest) = live.max_by_key(|profile| profile.version) {
            has_changed |= target.record.quota != latest.quota(limit);
            target.record.quota = latest.quota(limit);
        }
    }
    has_changed
}

/// The units to charge in each region. Usage returns to the region that the row names. If it names none, a
/// regional limit is charged in `local`.
fn shortfalls<'a>(
    scope: Scope,
    target: &Target<'a>,
    readings: &Readings<'a>,
    local: &'a str,
) -> BTreeMap<&'a str, u64> {
    let row = target.row;
    let mut known = WindowUsage::default();
    for reading in readings.values() {
        known.merge(&reading.usage);
    }

    let missing_in = |region: &str, used: u64| {
        used.saturating_sub(known.covered(&target.exported, Some(region_number(region))))
    };
    let named = row.regions.iter().filter(|(region, _)| readings.contains_key(region.as_str()));
    let mut shortfalls: BTreeMap<_, _> =
        named.map(|(region, used)| (region.as_str(), missing_in(region, *used))).collect();

    match scope {
        Scope::Region if row.regions.is_empty() => {
            shortfalls.insert(local, missing_in(local, row.used));
        }
        Scope::Region => {}
        Scope::Global => {
            // Only the total matters, so a surplus in one region offsets a shortfall in another.
            let mut remaining = row.used.saturating_sub(known.covered(&target.exported, None));
            for shortfall in shortfalls.values_mut() {
                *shortfall = remaining.min(*shortfall);
                remaining -= *shortfall;
            }
            // Overlapping imports must choose the same region, whichever nodes they reach.
            let first = readings.keys().next().copied().unwrap_or(local);
            *shortfalls.entry(first).or_default() += remaining;
        }
    }
    shortfalls
}
