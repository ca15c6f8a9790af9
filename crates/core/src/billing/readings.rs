//! The readings of one caller's window, and how they merge.

use alloc::{collections::BTreeMap, vec::Vec};

use super::{Mark, Stream, Terms};
use crate::{gcounter::Counts, ids::RegionNumber};

/// The most changes of terms in a stream. Beyond that, the shortest runs get the terms of a more lenient neighbor.
pub(super) const MAX_CHANGES: usize = 32;
/// The most unplaced readings. Further ones extend the last.
const MAX_UNPLACED: usize = 64;

/// The readings of one caller's window. Times are in milliseconds of cluster time.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Readings {
    /// Each stream's runs, in order.
    pub(super) runs: BTreeMap<Stream, Vec<Run>>,
    /// In order.
    pub(super) unplaced: Vec<Unplaced>,
    /// The time and the terms of the latest import.
    pub(super) import: Option<(u64, Terms)>,
    /// The terms of the usage from before the first reading, if a release without readings has admitted any.
    pub(super) before_upgrade: Option<Terms>,
}

/// The units from one reading of a stream to the next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Run {
    /// The stream's counts before its first check. `refunded` grows if later refunds go below their difference.
    pub(super) from: Counts,
    pub(super) at: u64,
    /// The net usage of all regions that the store knew of by then.
    pub(super) known: u64,
    /// The stream's gross count after the last check that is known to have had these terms, and that check's time. It
    /// lies within the next run if nodes have briefly disagreed.
    pub(super) through: Option<(u64, u64)>,
    pub(super) mark: Mark,
}

/// Says that a region has admitted units without knowing their position, as in an outage.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Unplaced {
    pub(super) region: RegionNumber,
    pub(super) at: u64,
    pub(super) until: u64,
    pub(super) mark: Mark,
}

impl Readings {
    /// The reading of an import at `at`.
    pub fn of_import(at: u64, terms: Terms) -> Self {
        Self { import: Some((at, terms)), ..Self::default() }
    }

    /// Stands for the usage that a release without readings has admitted.
    pub fn of_earlier_release(terms: Terms) -> Self {
        Self { before_upgrade: Some(terms), ..Self::default() }
    }

    /// Adds the readings of another node or region, and drops those that say nothing new.
    pub fn merge(&mut self, other: Self) {
        for (stream, runs) in other.runs {
            self.runs.entry(stream).or_default().extend(runs);
        }
        self.unplaced.extend(other.unplaced);
        self.import = self.import.take().max(other.import);
        self.before_upgrade = self.before_upgrade.take().max(other.before_upgrade);
        self.normalize();
    }

    /// Whether the terms may have changed. The region's other nodes must then end their open runs.
    pub fn has_several_terms(&self) -> bool {
        let mut terms = self.terms();
        terms.next().is_some_and(|first| terms.any(|other| other != first))
            || !self.unplaced.is_empty()
    }

    /// Whether they differ only in how far the last runs are known to reach, which is not worth a write.
    pub fn is_like(&self, other: &Self) -> bool {
        let outline = |readings: &Self| {
            let mut outline = readings.clone();
            for (stream, runs) in &mut outline.runs {
                let is_settled = |run: &&mut Run| !readings.has_unplaced_since(stream, run.at);
                runs.last_mut().filter(is_settled).into_iter().for_each(|run| run.through = None);
            }
            outline
        };
        self == other || outline(self) == outline(other)
    }

    /// Forgets the days, to save space. Returns whether there were any.
    pub fn forget_days(&mut self) -> bool {
        let runs = self.runs.values_mut().flatten().map(|run| &mut run.mark);
        let marks = runs.chain(self.unplaced.iter_mut().map(|it| &mut it.mark));
        let forgotten = marks.filter_map(|mark| mark.day.take()).count();
        self.normalize();
        forgotten > 0
    }

    /// The terms of the latest reading that states any.
    pub fn last_terms(&self) -> Option<&Terms> {
        let stated = self.marks().filter_map(|(_, at, mark)| Some((at, mark.terms.as_ref()?)));
        stated.max().map(|(_, terms)| terms)
    }

    /// The region, the time and the mark of each reading of checks.
    pub(super) fn marks(&self) -> impl Iterator<Item = (RegionNumber, u64, &Mark)> + Clone {
        let runs = self
            .runs
            .iter()
            .flat_map(|(stream, runs)| runs.iter().map(|run| (stream.region, run.at, &run.mark)));
        runs.chain(self.unplaced.iter().map(|it| (it.region, it.at, &it.mark)))
    }

    fn terms(&self) -> impl Iterator<Item = &Terms> {
        self.marks().filter_map(|(.., mark)| mark.terms.as_ref())
    }

    fn has_unplaced_since(&self, stream: &Stream, at: u64) -> bool {
        self.unplaced.iter().any(|it| it.region == stream.region && it.until >= at)
    }

    /// Whether the first reading came after other usage, as when a trial gets its `labels` only as it ends.
    pub(super) fn begins_late(&self) -> bool {
        let first = self.runs.values().filter_map(|runs| runs.first()).min_by_key(|run| run.at);
        first.is_some_and(|run| run.from.used > 0 && self.unplaced.iter().all(|it| it.at > run.at))
    }

    /// The latest run that a region had begun by `at`.
    pub(super) fn run_at(&self, region: RegionNumber, at: u64) -> Option<&Run> {
        let own = self.runs.iter().filter(|(stream, _)| stream.region == region);
        own.flat_map(|(_, runs)| runs).filter(|run| run.at <= at).max_by_key(|run| run.at)
    }

    pub(super) fn normalize(&mut self) {
        for runs in self.runs.values_mut() {
            runs.sort_by(|a, b| {
                let key = |run: &Run| (run.from.used, run.at, run.from.refunded, run.known);
                (key(a), &a.mark).cmp(&(key(b), &b.mark))
            });
            join_equal_runs(runs);
            while let Some(at) = shortest_change(runs) {
                let terms = runs[at].mark.terms.clone().unwrap_or_default();
                let next = runs[at + 1].mark.terms.clone().unwrap_or_default();
                let merged = terms.or_more_lenient(&next);
                let lenient = if merged == terms { terms } else { next };
                runs[at].mark.terms = Some(lenient.clone());
                runs[at + 1].mark.terms = Some(lenient);
                join_equal_runs(runs);
            }
        }
        self.normalize_unplaced();
    }

    /// Forgets the extents of runs that are only followed by another day or a clean change of terms.
    ///
    /// This is for the store's copy. A node's may lack a sibling's run, which its own would then seem not to overlap.
    pub fn compact(&mut self) {
        let Self { runs, unplaced, .. } = self;
        for (stream, runs) in runs {
            for at in 1..runs.len() {
                let (run, next) = (&runs[at - 1], &runs[at]);
                let is_interrupted = unplaced
                    .iter()
                    .any(|it| it.region == stream.region && it.until >= run.at && it.at <= next.at);
                let overlaps = run.through.is_some_and(|(through, _)| {
                    let later = runs[at..].iter().take_while(|it| it.from.used < through);
                    later.into_iter().any(|it| it.mark.terms != run.mark.terms)
                });
                if !is_interrupted && !overlaps {
                    runs[at - 1].through = None;
                }
            }
        }
    }

    /// Keeps one unplaced reading for each mark that differs from that of the run which it interrupts.
    fn normalize_unplaced(&mut self) {
        let mut all = core::mem::take(&mut self.unplaced);
        all.sort_unstable();
        let mut kept: Vec<Unplaced> = Vec::new();
        for reading in all {
            let run = self.run_at(reading.region, reading.at);
            let since = run.map_or(0, |run| run.at);
            let repeats = |other: &Unplaced| {
                other.region == reading.region && other.at >= since && other.mark == reading.mark
            };
            let says_nothing = run.is_some_and(|run| continues(&run.mark, &reading.mark))
                || kept.iter().any(repeats);
            if says_nothing && reading.at == reading.until {
                continue;
            }

            let is_full = kept.len() >= MAX_UNPLACED;
            match kept.last_mut().filter(|last| is_full && last.region == reading.region) {
                Some(last) => {
                    last.until = last.until.max(reading.until);
                    let both = last.mark.terms.as_ref().zip(reading.mark.terms.as_ref());
                    let lenient = both.map(|(own, other)| own.or_more_lenient(other));
                    last.mark.terms = lenient.or(last.mark.terms.take()).or(reading.mark.terms);
                }
                None => kept.push(reading),
            }
        }
        self.unplaced = kept;
    }
}

/// Whether `next` has the same terms as `mark`, and no later day.
fn continues(mark: &Mark, next: &Mark) -> bool {
    next.day <= mark.day && (next.terms.is_none() || next.terms == mark.terms)
}

fn join_equal_runs(runs: &mut Vec<Run>) {
    runs.dedup_by(|next, run| {
        let is_same = continues(&run.mark, &next.mark);
        if is_same {
            run.from.refunded =
                run.from.refunded.max(run.from.used.saturating_sub(next.from.net()));
            run.through = run.through.max(next.through.or(Some((next.from.used, next.at))));
        } else if next.mark.terms.is_none() {
            next.mark.terms.clone_from(&run.mark.terms);
        }
        is_same
    });
}

/// If there are too many changes of terms, finds the run before the one that costs the fewest units to undo.
fn shortest_change(runs: &[Run]) -> Option<usize> {
    let changes = (1..runs.len()).filter(|at| runs[at - 1].mark.terms != runs[*at].mark.terms);
    changes.clone().nth(MAX_CHANGES)?;

    let end = |at: usize| runs.get(at + 1).map_or(u64::MAX, |next| next.from.used);
    let length = |at: usize| end(at) - runs[at].from.used;
    let included = |at: usize| runs[at].mark.terms.as_ref()?.included;
    let stricter = |at: usize| {
        let [before, after] = [at - 1, at].map(|at| included(at).unwrap_or(u64::MAX));
        if before < after { at - 1 } else { at }
    };
    changes.min_by_key(|at| length(stricter(*at))).map(|at| at - 1)
}
