//! Logs the start and the end of each problem.

use std::{collections::BTreeMap, time::Duration};

use tidegate_system::clock;
use tokio::time::Instant;
use tracing::{info, warn};

use super::LimiterControl;
use crate::telemetry::{NodeProblem, ProblemKind, Severity};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a problem that every start or rollout causes must last to be logged.
const GRACE: Duration = Duration::from_secs(3);
/// The pause between the lines of one kind, whose text may change with every failed call.
const PAUSE: Duration = Duration::from_secs(3);
/// How many problems of one kind are logged. `/readyz` lists them all.
const MAX_LINES: usize = 8;

/// The kinds that the node has now.
#[derive(Default)]
struct ProblemLog(BTreeMap<ProblemKind, Episode>);

struct Episode {
    next_line_at: Instant,
    logged: Vec<NodeProblem>,
}

#[derive(Debug, PartialEq, Eq)]
enum Line {
    Started(NodeProblem),
    Ended(ProblemKind),
}

impl LimiterControl {
    /// Never returns.
    pub(crate) async fn log_problems(&self) {
        let mut log = ProblemLog::default();
        let mut ticks = clock::ticks(POLL_INTERVAL);
        loop {
            ticks.tick().await;
            log.update(&self.diagnose(), Instant::now()).iter().for_each(Line::write);
        }
    }
}

impl ProblemLog {
    /// Returns the lines that are due. `problems` is sorted.
    fn update(&mut self, problems: &[NodeProblem], now: Instant) -> Vec<Line> {
        let has_ended = |kind: &ProblemKind| problems.iter().all(|problem| problem.kind != *kind);
        let mut lines = Vec::new();
        self.0.retain(|kind, episode| {
            if has_ended(kind) && !episode.logged.is_empty() {
                lines.push(Line::Ended(*kind));
            }
            !has_ended(kind)
        });

        for of_kind in problems.chunk_by(|a, b| a.kind == b.kind) {
            let kind = of_kind[0].kind;
            let begin = || Episode { next_line_at: now + grace_of(kind), logged: Vec::new() };
            let episode = self.0.entry(kind).or_insert_with(begin);
            let shown = &of_kind[..of_kind.len().min(MAX_LINES)];
            if now >= episode.next_line_at && episode.logged != shown {
                let new = shown.iter().filter(|problem| !episode.logged.contains(problem));
                lines.extend(new.cloned().map(Line::Started));
                *episode = Episode { next_line_at: now + PAUSE, logged: shown.to_vec() };
            }
        }
        lines
    }
}

const fn grace_of(kind: ProblemKind) -> Duration {
    match kind {
        ProblemKind::Store
        | ProblemKind::Starting
        | ProblemKind::Stopping
        | ProblemKind::SilentRegion
        | ProblemKind::LimitsClosed
        | ProblemKind::PolicyDrift
        | ProblemKind::ClusterSettings
        | ProblemKind::IneffectivePolicy => GRACE,
        _ => Duration::ZERO,
    }
}

impl Line {
    fn write(&self) {
        match self {
            Self::Ended(kind) => info!(kind = kind.name(), "problem ended"),
            Self::Started(problem) => {
                let (kind, severity) = (problem.kind.name(), problem.severity.name());
                let (symptom, remedy) = (problem.symptom(), &problem.remedy);
                if problem.severity == Severity::Transient {
                    info!(kind, severity, "problem started: {symptom}");
                } else {
                    warn!(kind, severity, "problem started: {symptom}: {remedy}");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_each_start_and_end_once_and_no_passing_drift() {
        let (mut log, start) = (ProblemLog::default(), Instant::now());
        let mut at = |seconds, problems: &[&NodeProblem]| {
            let problems: Vec<_> = problems.iter().copied().cloned().collect();
            log.update(&problems, start + Duration::from_secs(seconds))
        };
        let drift = NodeProblem::new(ProblemKind::PolicyDrift, "drift");
        let [full, denied] = ["full", "denied"].map(|it| NodeProblem::new(ProblemKind::Disk, it));

        assert_eq!(at(0, &[&drift, &full]), [Line::Started(full.clone())]);
        assert_eq!(at(1, &[&drift, &denied]), []);
        assert_eq!(at(3, &[&denied]), [Line::Started(denied.clone())]);
        assert_eq!(at(60, &[&drift, &denied]), []);
        assert_eq!(
            at(63, &[&drift]),
            [Line::Ended(ProblemKind::Disk), Line::Started(drift.clone())]
        );
        assert_eq!(at(64, &[]), [Line::Ended(ProblemKind::PolicyDrift)]);
    }
}
