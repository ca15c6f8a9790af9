//! Sums up a run that has ended, and compares it with the scenario's expectations.

use std::sync::Arc;

use tidegate_core::{
    policy::{Limit, Policy, Scope},
    store_guard::breaker::TripReason,
    time::Micros,
};

use super::Simulation;
use crate::{
    central::CentralLimiter,
    explain::subject_name,
    ledger::{Accuracy, AdmissionLedger, WindowDeviation},
    outcomes::{CallerOutcomes, honest_requests},
    report::{CheckerReport, LimitReport, RunReport},
    scenario::Scenario,
    subjects::Subjects,
};

impl Simulation<'_> {
    /// Every measured window of the enforced limits, in the order of keys and time.
    pub fn windows(&self) -> Vec<WindowDeviation> {
        self.ledger.windows(&self.subjects, |key| self.subjects.keys[key].enforced)
    }

    /// Returns the time from the end of the last fault until all regions exchanged changes again, or `None` if there
    /// was no fault or some never did.
    pub fn heal_time(&self) -> Option<Micros> {
        self.checkers.heal_time.after(&self.checkers.history)
    }

    pub(super) fn report(&mut self) -> RunReport {
        let checker_reports = self.checkers.all().1.map(|(name, checker)| {
            let found = checker.violations();
            CheckerReport { name, violations: found.count, messages: found.messages.clone() }
        });
        let responses = std::mem::take(&mut self.responses);
        let Self { scenario, subjects, ledger, checkers, .. } = &*self;
        let keys = &subjects.keys;
        let limits = limit_reports(scenario, subjects, ledger, &self.central, &self.outcomes);
        let mut warnings = scenario.warnings();
        let untested = limits.iter().filter(|limit| limit.charged > 0 && !limit.reached_quota);
        warnings.extend(untested.map(|limit| {
            format!(
                "{}: no caller reached the quota, so this traffic could not exceed it",
                limit.name
            )
        }));

        let Accuracy { over, under, .. } = ledger.accuracy(subjects, |key| keys[key].enforced);
        let groups = self.outcomes.groups(scenario, subjects);
        let wrongful_denials_pct = honest_requests(&groups).falsely_denied_pct();
        let offered = self.counts.iter().map(|count| count.offered).sum();
        let admitted: u64 = self.counts.iter().map(|count| count.admitted).sum();
        let bytes = self.bytes_under_load as f64;
        let losses = checkers.convergence.losses;
        let bytes_per_admitted = if admitted == 0 { 0.0 } else { bytes / admitted as f64 };
        let order = scenario.topology.region_names();
        let causes = TripReason::ALL;
        let millis = |span: Micros| span.0 as f64 / 1e3;
        let report = RunReport {
            name: scenario.name.clone(),
            seed: self.seed,
            trace_hash: format!("{:016x}", self.trace.value()),
            events: self.events,
            offered,
            admitted,
            over,
            under,
            wrongful_denials_pct,
            expect: scenario.expect,
            groups,
            missed: Vec::new(),
            warnings,
            responses,
            fairness_points: ledger.spread(),
            latency: ledger.latency(),
            followed: Some(checkers.history.metadata.followed)
                .filter(|followed| *followed < keys.len()),
            regions: order.iter().cloned().zip(self.counts.iter().copied()).collect(),
            breaker_opened: causes.map(TripReason::name).into_iter().zip(self.opened).collect(),
            flood: self.flood.as_ref().map(|flood| flood.report(scenario)),
            rare_states: self.rare_states.clone(),
            convergence_ms: checkers.convergence.after().map(millis),
            normal_ms: checkers.liveness.normal_after(&checkers.history).map(millis),
            wrong_admits: checkers.wrongly_admitted(),
            refunded: self.refunded,
            leased: self.clients.admitted,
            by_replaced: self.by_replaced,
            lost: losses.lost,
            lost_though_known: losses.though_known,
            held_back: losses.held_back,
            bytes_per_admitted,
            cost: self.store_work.per_check(self.bytes_under_load, offered),
            checkers: checker_reports.into(),
            limits,
            order,
        };
        RunReport { missed: scenario.expect.missed_by(&report), ..report }
    }
}

/// Measures each limit of a scenario, whichever limiter has decided its requests.
pub(crate) fn limit_reports(
    scenario: &Scenario,
    subjects: &Subjects,
    ledger: &AdmissionLedger,
    central: &CentralLimiter,
    outcomes: &CallerOutcomes,
) -> Vec<LimitReport> {
    let report = |(policy, limit): (&Arc<Policy>, &Limit)| {
        let accuracy = ledger.accuracy(subjects, |key| subjects.keys[key].key.limit == limit.id);
        let worst_key = ledger
            .worst_key(subjects, |key| accuracy.over.worst_pct > 0.0 && key.key.limit == limit.id);
        let reached_quota = central.reached_quota(subjects, limit.id);
        let (honest, most_denied) = outcomes.honest_under(subjects, limit.id);
        let is_charged = accuracy.charged > 0;
        let is_tested = is_charged || honest.falsely_denied > 0;
        LimitReport {
            name: format!("{}/{}", policy.name, limit.name),
            unit: limit.unit.as_deref().map(str::to_owned),
            consistency: (limit.scope == Scope::Global).then(|| limit.consistency.as_str()),
            shadow: policy.shadow,
            charged: accuracy.charged,
            reached_quota,
            misses_partitions: limit.scope == Scope::Global
                && reached_quota
                && central.misses_partitions(subjects, limit.id),
            hidden: !reached_quota && central.denied_heaviest_caller(subjects, limit.id),
            most_over_admitted: worst_key.map(|key| subjects.keys[key].caller.clone()),
            most_denied: most_denied.map(|subject| subject_name(subjects, subject)),
            over_admission_pct: is_charged.then_some(accuracy.over.worst_pct),
            honest_requests: honest.offered,
            wrongful_denials: honest.falsely_denied,
            wrongful_denials_pct: honest.falsely_denied_pct().filter(|_| is_tested),
            accuracy,
        }
    };
    let policies = scenario.policies.policies.iter();
    policies
        .flat_map(|policy| policy.limits.iter().map(move |limit| (policy, limit)))
        .map(report)
        .collect()
}
