//! Selects the caller to explain, and feeds its timeline.

use tidegate_core::{
    check::{Decision, LimitVerdict},
    time::Micros,
};

use super::Simulation;
use crate::{
    explain::{CallerRecorder, Cause, Explanation, LimitState, subject_name},
    queue::SimTime,
    workload::Arrival,
};

impl<'a> Simulation<'a> {
    /// Runs to the end, and names the caller with the worst over-admission or the most wrongful denials.
    pub(crate) fn most_affected_caller(mut self) -> String {
        let report = self.run();
        let denied = report.limits.iter().filter_map(|limit| limit.wrongful_denials_pct);

        // A missed expectation outranks a larger error that the user tolerates.
        let rank = |pct: f64, max_pct: Option<f64>| (max_pct.is_some_and(|max| pct > max), pct);
        let over = rank(report.over.worst_pct, report.expect.over_admission);
        let denied = rank(denied.fold(0.0, f64::max), report.expect.wrongful_denials);

        match self.ledger.worst_key(&self.subjects, |key| key.enforced) {
            Some(key) if over > denied => self.subjects.keys[key].caller.clone(),
            _ => subject_name(&self.subjects, self.outcomes.most_denied().unwrap_or(0)),
        }
    }

    /// Runs to the end, and returns the timeline of the recorder's caller.
    pub(crate) fn explain(&mut self, recorder: CallerRecorder<'a>) -> Explanation {
        let subjects = recorder.subjects.clone();
        self.explained = Some(recorder);
        let timeline = self.record_timeline(&subjects);
        let decisions = self.explained.take().map(CallerRecorder::finish).unwrap_or_default();
        Explanation { timeline, ..decisions }
    }

    /// Adds a decision to the timeline. Its charges must already be recorded.
    pub(super) fn explain_decision(&mut self, now: SimTime, request: Arrival, decision: &Decision) {
        let Arrival { region, subject, .. } = request;
        let Some(recorder) = self.explained.as_mut().filter(|it| it.follows(subject)) else {
            return;
        };

        let true_time = self.scenario.schedule.cluster_time(now);
        let state = |(key, verdict): (usize, &LimitVerdict)| {
            recorder.last_known.insert((key, region), verdict.used);
            let counted = &self.subjects.keys[key];
            let level = self.ledger.meter_level(key, counted, true_time);
            let in_window = recorder.totals.get(&(key, verdict.window_id)).copied();
            LimitState {
                limit: counted.limit.clone(),
                cost: verdict.cost,
                quota: verdict.limit().capacity(),
                known: verdict.used,
                true_total: level.or(in_window).unwrap_or(0.0),
                staleness_ms: verdict.staleness.map(Micros::as_millis),
            }
        };
        let limits =
            self.subjects.keys_of(subject, region).zip(&decision.limits).map(state).collect();
        recorder.record_decision(now, region, decision, limits);
    }

    /// Adds a request to the timeline for which no node checked a limit.
    pub(super) fn explain_unchecked(
        &mut self,
        now: SimTime,
        region: usize,
        subject: usize,
        cause: Cause,
    ) {
        if let Some(recorder) = self.explained.as_mut().filter(|it| it.follows(subject)) {
            recorder.record_unchecked(now, region, cause);
        }
    }
}
