//! Convergence: once the load has ended and no fault is active, every node soon has the same exact sums.
//!
//! Exact means: for every region what its nodes admitted. Counts that only a dead node had may be missing, but then
//! they are missing on every node alike.

use tidegate_core::{
    store::Counts,
    time::{Micros, WindowId},
};

use super::{Book, Checker, Observation, Violations};
use crate::queue::SimTime;

/// A window, and a node's view of it, region by region.
type ObservedWindow = (WindowId, Vec<Counts>);

/// Counts that living nodes lack at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Losses {
    /// Admitted units that some node lacks.
    pub lost: u64,
    /// The part of it that a living node has.
    pub though_known: u64,
}

/// Checks that all nodes have the same exact sums soon after the load and the last fault have ended.
#[derive(Debug)]
pub struct Convergence {
    /// The newest view, by key and life.
    views: Vec<Vec<Option<ObservedWindow>>>,
    quiet: Option<SimTime>,
    /// Since when all views are right.
    since: Option<SimTime>,
    losses: Losses,
    violations: Violations,
}

impl Convergence {
    /// A checker of these keys.
    pub fn new(book: &Book) -> Self {
        let views = vec![Vec::new(); book.keys.len()];
        Self {
            views,
            quiet: None,
            since: None,
            losses: Losses::default(),
            violations: Violations::default(),
        }
    }

    /// From quiet to convergence, if it came.
    pub fn after(&self) -> Option<Micros> {
        Some(self.since?.since(self.quiet?))
    }

    /// Counts that living nodes lack at the end of the run.
    pub const fn losses(&self) -> Losses {
        self.losses
    }

    /// Adds up what the views of a key lack, by the node that lacks most.
    fn count_losses(&mut self, book: &Book, key: usize) {
        let views = self.views[key].iter().enumerate();
        let living = views.filter(|(life, _)| book.alive[*life]).filter_map(|(_, v)| v.as_ref());
        let living: Vec<&ObservedWindow> = living.collect();
        for region in 0..book.regions {
            let missing = |(window_id, counts): &&ObservedWindow| {
                let (least, most) = truth(book, key, *window_id, region);
                let known = counts[region].used;
                (most.used.saturating_sub(known), least.used.saturating_sub(known))
            };
            let (lost, though_known) = living.iter().map(missing).max().unwrap_or_default();
            self.losses.lost += lost;
            self.losses.though_known += though_known;
        }
    }

    /// The keys that are viewed at all.
    fn watched(&self) -> impl Iterator<Item = usize> {
        (0..self.views.len()).filter(|key| !self.views[*key].is_empty())
    }

    /// What is wrong with the views of a key, if anything.
    fn wrong(&self, book: &Book, key: usize) -> Option<String> {
        let views = &self.views[key];
        let live = (0..book.lives.len()).filter(|life| book.alive[*life]);
        // The nodes of another region receive nothing of a regional key.
        let concerned = live.filter(|life| {
            book.keys[key].region.is_none_or(|region| book.lives[*life].region == region)
        });
        let mut first: Option<&ObservedWindow> = None;
        for life in concerned {
            let Some(view) = views.get(life).and_then(Option::as_ref) else {
                return Some(format!("the counts of session {life} were never read"));
            };
            let (window_id, counts) = view;
            for (region, known) in counts.iter().enumerate() {
                if book.keys[key].region.is_some_and(|only| only != region) {
                    continue;
                }
                let (least, most) = truth(book, key, *window_id, region);
                if known.max(least) != *known || known.max(most) != most {
                    let of = book.keys[key].show(*window_id);
                    return Some(format!(
                        "{of}: region {region} has {most:?}, but session {life} counts {known:?}"
                    ));
                }
            }
            match first {
                Some(other) if other != view => {
                    let of = book.keys[key].show(*window_id);
                    return Some(format!(
                        "{of}: two nodes have different counts, {other:?} and {view:?}"
                    ));
                }
                _ => first = Some(view),
            }
        }
        None
    }
}

/// A region's admissions and refunds in a window: the least, which some living node has, and the most, which is all of
/// it.
fn truth(book: &Book, key: usize, window_id: WindowId, region: usize) -> (Counts, Counts) {
    let Some(window) = book.window(key, window_id) else { return Default::default() };
    let known = |life: usize| book.known_of(window, life);
    let least = book.lives_of(region).map(known).fold(Counts::default(), Counts::plus);
    (least, book.counts_in(window, region))
}

impl Checker for Convergence {
    fn name(&self) -> &'static str {
        "convergence"
    }

    fn observe(&mut self, book: &Book, at: SimTime, seen: &Observation<'_>) {
        match *seen {
            Observation::Quiet => self.quiet = Some(at),
            Observation::Viewed { life, key, window_id, regions } if self.quiet.is_some() => {
                let views = &mut self.views[key];
                if views.len() <= life {
                    views.resize(life + 1, None);
                }
                views[life] = Some((window_id, regions.to_vec()));
            }
            Observation::Sampled { .. } if self.quiet.is_some() => {
                let right = self.watched().next().is_some()
                    && self.watched().all(|key| self.wrong(book, key).is_none());
                self.since = if right { self.since.or(Some(at)) } else { None };
            }
            _ => {}
        }
    }

    fn finish(&mut self, book: &Book, at: SimTime) {
        let watched: Vec<usize> = self.watched().collect();
        watched.into_iter().for_each(|key| self.count_losses(book, key));
        // Nodes whose clocks differ count in other windows, and a run of streams follows no key: there is nothing to
        // compare.
        let has_reason = book.clocks.were_apart() || book.facts.followed == 0;
        let incomparable = self.watched().next().is_none() && has_reason;
        if self.since.is_some() || incomparable {
            return;
        }
        let wrong: Vec<_> = self.watched().filter_map(|key| self.wrong(book, key)).collect();
        wrong.into_iter().for_each(|what| self.violations.record(at, what));
        if self.violations.count == 0 {
            self.violations.record(
                at,
                "the nodes' counts were never read after the load, or did not stay equal",
            );
        }
    }

    fn violations(&self) -> &Violations {
        &self.violations
    }
}

#[cfg(test)]
mod tests {
    use super::{super::testing::*, *};

    const QUIET: SimTime = SimTime(3_500_000);

    fn bench() -> CheckerBench<Convergence> {
        let book = book();
        let checker = Convergence::new(&book);
        let mut bench = CheckerBench::new(book, checker);
        bench.admit(0, 3);
        bench.admit(1, 4);
        bench.observe_at(QUIET, Observation::Quiet);
        bench
    }

    fn sample(bench: &mut CheckerBench<Convergence>, ms: u64, first: [u64; 2], second: [u64; 2]) {
        let at = QUIET + Micros::from_millis(ms);
        bench.view(at, 0, first);
        bench.view(at, 1, second);
        bench.observe_at(at, Observation::Sampled { unfit: 0 });
    }

    #[test]
    fn the_time_until_all_know_the_exact_sums_is_measured() {
        let mut bench = bench();
        sample(&mut bench, 0, [3, 0], [3, 4]);
        sample(&mut bench, 10, [3, 4], [3, 4]);
        sample(&mut bench, 20, [3, 4], [3, 4]);
        assert_eq!(bench.checker.after(), Some(Micros::from_millis(10)));
        assert_eq!(bench.finish(), 0);
    }

    #[test]
    fn an_accord_that_does_not_last_is_none() {
        let mut bench = bench();
        sample(&mut bench, 0, [3, 4], [3, 4]);
        bench.admit(0, 1);
        sample(&mut bench, 10, [4, 4], [3, 4]);
        assert_eq!(bench.checker.after(), None);
        assert!(bench.finish() > 0);
    }

    #[test]
    fn one_node_that_knows_too_little_is_found() {
        let mut bench = bench();
        sample(&mut bench, 0, [3, 4], [2, 4]);
        assert!(bench.finish() > 0);
    }

    #[test]
    fn a_node_that_is_not_viewed_is_no_accord() {
        let mut bench = bench();
        bench.view(QUIET, 0, [3, 4]);
        bench.observe_at(QUIET, Observation::Sampled { unfit: 0 });
        assert_eq!(bench.checker.after(), None);
        assert!(bench.finish() > 0);
    }

    #[test]
    fn without_any_view_nothing_has_converged() {
        let mut bench = bench();
        bench.observe_at(QUIET, Observation::Sampled { unfit: 0 });
        assert!(bench.finish() > 0);
    }

    #[test]
    fn what_only_the_dead_had_known_may_be_missing_but_alike() {
        let start = |second: [u64; 2]| {
            let mut bench = bench();
            bench.replicate(1, 0, 2);
            bench.observe(Observation::Stopped { life: 1 });
            bench.observe(Observation::Started(super::super::LifeFacts {
                node: 1,
                region: 1,
                since: SimTime(0),
            }));
            let at = QUIET + Micros::from_millis(5);
            bench.view(at, 0, [3, 2]);
            bench.view(at, 2, second);
            bench.observe_at(at, Observation::Sampled { unfit: 0 });
            bench.finish()
        };
        assert_eq!(start([3, 2]), 0);
        assert!(start([3, 3]) > 0, "two nodes know different sums");
        assert!(start([3, 1]) > 0, "one forgot what the other knows");
    }
}
