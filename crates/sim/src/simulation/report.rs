//! Sums up a run that has ended, and compares it with the scenario's expectations.

use tidegate_core::{breaker::TripReason, time::Micros};

use super::Simulation;
use crate::{
    ledger::{Accuracy, WindowDeviation},
    outcomes::honest_requests,
    report::{CheckerReport, MissedExpectation, RunReport},
    story::StoryEnd,
    table::percent,
};

/// Seconds of a month of 30 days.
const MONTH_S: f64 = 30.0 * 86_400.0;

impl Simulation<'_> {
    /// Every measured window of the enforced limits, in the order of keys and time.
    pub fn windows(&self) -> Vec<WindowDeviation> {
        self.ledger.windows(&self.subjects, |key| self.subjects.keys[key].enforced)
    }

    /// From the end of the last fault until every region had received changes of every other again; `None` if there was
    /// no fault, or some had not.
    pub fn heal_time(&self) -> Option<Micros> {
        self.panel.heal_time.after(&self.panel.book)
    }

    pub(super) fn report(&mut self) -> RunReport {
        let checkers = self.panel.all().1.map(|(name, checker)| {
            let found = checker.violations();
            CheckerReport { name, violations: found.count, messages: found.messages.clone() }
        });
        let (timeline, answers) = (self.timeline.take(), std::mem::take(&mut self.answers));
        let Self { scenario, subjects, ledger, panel, .. } = &*self;
        let (keys, expect) = (&subjects.keys, scenario.expect);
        let mut limits: Vec<(String, Accuracy)> = Vec::new();
        for facts in keys {
            if limits.iter().all(|(limit, _)| *limit != facts.limit) {
                let accuracy = ledger.accuracy(subjects, |key| keys[key].limit == facts.limit);
                limits.push((facts.limit.clone(), accuracy));
            }
        }
        let Accuracy { over, under, .. } = ledger.accuracy(subjects, |key| keys[key].enforced);
        let groups = self.outcomes.groups(scenario, subjects);
        let honest_refused_pct = honest_requests(&groups, None).falsely_refused_pct();
        let admitted: u64 = self.counts.iter().map(|count| count.admitted).sum();
        let (bytes, losses) = (self.bytes_under_load as f64, panel.convergence.losses);
        let bytes_per_admitted = if admitted == 0 { 0.0 } else { bytes / admitted as f64 };
        let missed = [
            missed_amount("lost", losses.lost as f64, expect.lost),
            missed_amount("bytes_per_admitted", bytes_per_admitted, expect.bytes_per_admitted),
            expect.over_worst.and_then(|most| self.missed_over_worst(over.worst_pct, most)),
            expect.honest_refused.and_then(|most| self.missed_honest(honest_refused_pct, most)),
        ];
        let load_s = scenario.schedule.seconds_of_load(scenario.schedule.load_end);
        let (order, causes) = (scenario.topology.region_names(), TripReason::ALL);
        let millis = |span: Micros| span.0 as f64 / 1e3;
        RunReport {
            name: scenario.name.clone(),
            seed: self.seed,
            trace_hash: format!("{:016x}", self.trace.value()),
            events: self.events,
            offered: self.counts.iter().map(|count| count.offered).sum(),
            admitted,
            over,
            under,
            honest_refused_pct,
            timeline: timeline.map(|timeline| timeline.finish(scenario, subjects, &groups)),
            groups,
            gb_per_month: bytes / load_s * MONTH_S / 1e9,
            missed: missed.into_iter().flatten().collect(),
            answers,
            fairness_points: ledger.spread(),
            latency: ledger.latency(),
            followed: Some(panel.book.facts.followed).filter(|followed| *followed < keys.len()),
            regions: order.iter().cloned().zip(self.counts.iter().copied()).collect(),
            breaker_opened: causes.map(TripReason::name).into_iter().zip(self.opened).collect(),
            rare_states: self.rare_states.clone(),
            convergence_ms: panel.convergence.after().map(millis),
            normal_ms: panel.liveness.normal_after(&panel.book).map(millis),
            wrong_admits: panel.wrongly_admitted(),
            refunded: self.refunded,
            leased: self.clients.admitted,
            by_replaced: self.by_replaced,
            lost: losses.lost,
            lost_though_known: losses.though_known,
            held_back: losses.held_back,
            bytes_per_admitted,
            checkers: checkers.into(),
            limits,
            order,
        }
    }

    fn missed_over_worst(&self, measured: f64, most: f64) -> Option<MissedExpectation> {
        let (key, window_id) =
            (measured > most).then(|| self.ledger.worst_window(&self.subjects))??;
        let facts = &self.subjects.keys[key];
        let caller = format!("{} under {}", facts.caller, facts.limit);
        let end = StoryEnd::Admission { key, window_id };
        Some(exceeded("over_worst", [measured, most], &caller, end))
    }

    fn missed_honest(&self, measured: Option<f64>, most: f64) -> Option<MissedExpectation> {
        let key = "honest_refused";
        let Some(measured) = measured else {
            // Otherwise a limit that is far too low would pass.
            let message = format!("`{key}` cannot be measured: no caller stays within its limit.");
            return Some(MissedExpectation { key, message, story: Vec::new(), end: None });
        };
        let subject = (measured > most).then(|| self.outcomes.most_refused())??;
        let attributes = self.subjects.all[subject].attributes.iter();
        let caller: Vec<_> = attributes.map(|(name, value)| format!("{name}={value}")).collect();
        Some(exceeded(key, [measured, most], &caller.join(" "), StoryEnd::Refusal { subject }))
    }
}

fn exceeded(
    key: &'static str,
    [measured, most]: [f64; 2],
    caller: &str,
    end: StoryEnd,
) -> MissedExpectation {
    let measured = percent(measured);
    let message = format!(
        "`{key}` is {measured}, and {most} % at most is expected. Most affected: {caller}."
    );
    MissedExpectation { key, message, story: Vec::new(), end: Some(end) }
}

fn missed_amount(key: &'static str, measured: f64, most: Option<u64>) -> Option<MissedExpectation> {
    let most = most.filter(|most| measured > *most as f64)?;
    let message = format!("`{key}` is {}, and {most} at most is expected.", libm::ceil(measured));
    Some(MissedExpectation { key, message, story: Vec::new(), end: None })
}
