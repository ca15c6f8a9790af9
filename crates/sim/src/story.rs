//! The last decisions on one caller before a missed expectation, for people.

use std::collections::VecDeque;

use tidegate_core::{check::Decision, time::WindowId};

use crate::{queue::SimTime, scenario::Scenario, subjects::Subjects, workload::Arrival};

/// The decisions that a story has, at most.
const DECISIONS_MAX: usize = 10;

/// The event with which a story ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StoryEnd {
    /// The last admission of a key in a window.
    Admission { key: usize, window_id: WindowId },
    /// The last refusal of a subject.
    Refusal { subject: usize },
}

/// Collects a story during a run.
#[derive(Debug)]
pub(crate) struct StoryRecorder {
    end: StoryEnd,
    recent: VecDeque<String>,
    story: VecDeque<String>,
}

impl StoryRecorder {
    /// A recorder of the story that ends with this event.
    pub(crate) const fn new(end: StoryEnd) -> Self {
        Self { end, recent: VecDeque::new(), story: VecDeque::new() }
    }

    /// Records a decision, if it is about the story's caller.
    pub(crate) fn record(
        &mut self,
        subjects: &Subjects,
        scenario: &Scenario,
        now: SimTime,
        request: Arrival,
        decision: &Decision,
    ) {
        let mut verdicts = subjects.keys_of(request.subject, request.region).zip(&decision.limits);
        let found = match self.end {
            StoryEnd::Admission { key, .. } => verdicts.find(|(of, _)| *of == key),
            // The limit that refused, or else the first.
            StoryEnd::Refusal { subject } if subject == request.subject => {
                verdicts.min_by_key(|(_, verdict)| verdict.allowed)
            }
            StoryEnd::Refusal { .. } => None,
        };
        let Some((_, verdict)) = found else { return };
        let mut parts = vec![format!(
            "{:.3} s: {} {} a cost of {}",
            scenario.schedule.seconds_of_load(now),
            scenario.topology.regions[request.region].name.as_str(),
            if decision.allowed { "admitted" } else { "refused" },
            request.cost,
        )];
        let capacity = verdict.limit().capacity();
        parts.push(format!("counted {} of {capacity}", verdict.used));
        parts.extend(
            verdict
                .staleness
                .map(|age| format!("with counts of other regions {} ms old", age.as_millis())),
        );
        parts.extend(decision.degraded.then(|| "without its store".to_owned()));
        if self.recent.len() == DECISIONS_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(parts.join(", "));
        let is_end = match self.end {
            StoryEnd::Admission { window_id, .. } => {
                decision.allowed && verdict.window_id == window_id
            }
            StoryEnd::Refusal { .. } => !decision.allowed,
        };
        if is_end {
            self.story.clone_from(&self.recent);
        }
    }

    /// The decisions, the oldest first.
    pub(crate) fn finish(self) -> Vec<String> {
        self.story.into()
    }
}
