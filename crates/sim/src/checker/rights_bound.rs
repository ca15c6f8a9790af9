//! The bound of limits under rights: no window admits more than its quantity and the overdraft.
//!
//! > strict: Σ admitted ≤ L;   bounded: Σ admitted ≤ L + Σ over regions of ⌊ε · wᵢ · L⌋
//!
//! whatever fails: links, stores, nodes, clocks. The bound holds for each window, as the guarantee does. It counts
//! units that clients were admitted for and had not refunded, at every instant. A charge whose answer was lost admitted
//! no client.
//!
//! The bound follows from INV-12 to INV-15: a region that breaks one of them, and spends the result, exceeds it.
//!
//! Under rights, nothing may be admitted without the store: each such unit is beyond the bound.
//!
//! One case is excluded, as in the guarantee: all regions have lost their stores together with all sessions that had
//! spent. Then the cluster is new, and the quota of running windows may be spent once more.

use std::{collections::BTreeMap, ops::Range};

use tidegate_core::time::{Micros, WindowId};

use super::{Book, Charge, Checker, LifeFacts, Observation, Violations, WindowBook};
use crate::{queue::SimTime, store::ServerChoice, subjects::CountedKey};

/// How long running sessions may take to report to their store after a loss.
const REPORTED: Micros = Micros::from_secs(2);

/// How long a session that starts may take to be admitted to its store's roster.
const ADMITTED: Micros = Micros::from_secs(2);

/// Checks that no `strict` or `bounded` limit exceeds its bound.
#[derive(Debug, Default)]
pub(crate) struct RightsBound {
    violations: Violations,
    /// Units admitted beyond the bound, over all windows.
    pub(super) excess: u64,
    memory: ClusterMemory,
    /// The net use of keys that the book does not follow, in their newest even and odd window.
    unfollowed: Vec<[(WindowId, u64); 2]>,
}

/// Which regions can prove that a cluster exists, and when none could.
#[derive(Debug, Default)]
pub(super) struct ClusterMemory {
    /// By region: when its store was lost, and whether a session was alive that had reported to it.
    lost: Vec<Option<(SimTime, bool)>>,
    forgotten: Vec<SimTime>,
    /// The lives that have begun to leave their roster, and still run.
    leaving: Vec<usize>,
    /// The last pause of each life that has had one.
    pauses: BTreeMap<usize, Range<SimTime>>,
}

impl ClusterMemory {
    pub(super) fn see(&mut self, book: &Book, at: SimTime, seen: &Observation<'_>) {
        self.lost.resize(book.regions, None);
        match *seen {
            Observation::Leaving { life } => self.leaving.push(life),
            Observation::Stopped { life } => self.leaving.retain(|leaving| *leaving != life),
            Observation::Paused { life, until } => _ = self.pauses.insert(life, at..until),
            _ => {}
        }
        match *seen {
            Observation::StoreLost { region } => {
                let before = self.lost[region].is_none_or(|(_, is_known)| is_known);
                // A session that has just started may not be admitted yet, and then lacks the region's use.
                let survives = |(number, life): (usize, &LifeFacts)| {
                    let may_report = book.alive[number] && !self.leaving.contains(&number);
                    may_report && life.region == region && at.since(life.since) > ADMITTED
                };
                let is_known = before && book.lives.iter().enumerate().any(survives);
                self.lost[region] = Some((at, is_known));
            }
            Observation::Leaving { life } | Observation::Stopped { life } => {
                let region = book.lives[life].region;
                let is_sibling = |other: usize| other != life && book.lives[other].region == region;
                let is_last = !(0..book.lives.len()).any(|it| book.alive[it] && is_sibling(it));
                // It may not have reported yet. If a region's last node is killed in a pause, none has since that began.
                let pause = self.pauses.get(&life).filter(|pause| is_last && pause.contains(&at));
                let ran_until = pause.map_or(at, |pause| pause.start);
                if let Some((lost_at, is_known)) = &mut self.lost[region] {
                    *is_known &= ran_until.since(*lost_at) > REPORTED;
                }
            }
            // The region spends, so all others have answered it. A replaced server may still spend after the loss.
            Observation::StoreExecuted { life, server: ServerChoice::Current, steps, .. }
                if steps.iter().any(|step| step.cost > 0 && book.keys[step.key].has_rights()) =>
            {
                self.lost[book.lives[life].region] = None;
            }
            _ => return,
        }
        let has_forgotten = |(region, lost): (usize, &_)| {
            matches!(lost, Some((_, false))) || has_left(book, region)
        };
        // A leaving node writes to no store, but its messages still show peers which regions have spent.
        if self.leaving.is_empty() && self.lost.iter().enumerate().all(has_forgotten) {
            self.forgotten.push(at);
        }
    }

    /// Whether all regions have lost everything before a time.
    pub(super) fn was_lost_before(&self, at: SimTime) -> bool {
        self.forgotten.first().is_some_and(|lost| *lost <= at)
    }

    /// Whether all regions had lost everything while a window was used.
    fn excuses(&self, window: &WindowBook) -> bool {
        let Some((first, last)) = window.used else { return false };
        self.forgotten.iter().any(|at| first <= *at && *at <= last)
    }
}

/// Whether a region has no part in the last two configurations. Then no other region queries what it remembers.
fn has_left(book: &Book, region: usize) -> bool {
    let last = book.facts.weights.iter().rev().take(2);
    book.facts.weights.len() > 2 && last.into_iter().all(|weights| weights[region] == 0)
}

impl RightsBound {
    /// The net use in the window of a charge, if its key has rights and the book does not follow it.
    fn unfollowed_use(&mut self, book: &Book, charge: &Charge) -> Option<&mut u64> {
        if charge.key < book.facts.followed || !book.keys[charge.key].has_rights() {
            return None;
        }
        self.unfollowed.resize(book.keys.len(), Default::default());
        let entry = &mut self.unfollowed[charge.key][charge.window_id.0 as usize % 2];
        if entry.0 < charge.window_id {
            *entry = (charge.window_id, 0);
        }
        (entry.0 == charge.window_id).then_some(&mut entry.1)
    }

    fn admit_unfollowed(&mut self, book: &Book, at: SimTime, charge: &Charge) {
        let Some(used) = self.unfollowed_use(book, charge) else { return };
        *used += charge.cost;
        let (admitted, facts) = (*used, &book.keys[charge.key]);
        let exceeded = bound(book, facts, charge.window_id).filter(|bound| admitted > *bound);
        if let Some(bound) = exceeded.filter(|_| !self.memory.was_lost_before(at)) {
            let of = facts.show(charge.window_id);
            self.excess += charge.cost.min(admitted - bound);
            self.violations
                .record(at, format_args!("{of}: {admitted} admitted; the bound is {bound}"));
        }
    }
}

/// The most that a window may admit; `None` unless its limit is enforced, and has fixed windows under rights.
pub(super) fn bound(book: &Book, facts: &CountedKey, window_id: WindowId) -> Option<u64> {
    if !(facts.enforced && facts.is_fixed() && facts.has_rights()) {
        return None;
    }
    // An existing account keeps its base until its window ends.
    let quantity = facts.max_quantity(window_id);
    // The shares of two quantities are rounded separately.
    let rounded =
        if facts.min_quantity(window_id) == quantity { 0 } else { book.regions as u64 - 1 };
    let overdraft = overdrafts(book, quantity, facts.consistency.overdraft());
    Some(quantity + overdraft + rounded)
}

/// What all regions together may overdraw: each its share of the quantity, rounded down by itself. If they were
/// reconfigured, the configuration that allows most counts.
pub(super) fn overdrafts(book: &Book, quantity: u64, per_million: u32) -> u64 {
    let of = |weights: &Vec<u32>| -> u64 {
        let total: u128 = weights.iter().map(|weight| u128::from(*weight)).sum();
        let of = |weight: &u32| {
            let part = u128::from(quantity) * u128::from(per_million) * u128::from(*weight);
            (part / (total * 1_000_000).max(1)) as u64
        };
        weights.iter().map(of).sum()
    };
    book.facts.weights.iter().map(of).max().unwrap_or_default()
}

impl Checker for RightsBound {
    fn observe(&mut self, book: &Book, at: SimTime, seen: &Observation<'_>) {
        self.memory.see(book, at, seen);
        match *seen {
            Observation::Answered { store: Some(true), charges, .. } => {
                charges.iter().for_each(|charge| self.admit_unfollowed(book, at, charge));
            }
            Observation::Answered { store: None, allowed: true, charges, .. } => {
                for charge in charges {
                    let facts = &book.keys[charge.key];
                    if facts.enforced && facts.has_rights() {
                        self.excess += charge.cost;
                        let of = facts.show(charge.window_id);
                        let what = format_args!("{of}: {} admitted without the store", charge.cost);
                        self.violations.record(at, what);
                    }
                }
            }
            Observation::Refunded { charges } => {
                for charge in charges {
                    if let Some(used) = self.unfollowed_use(book, charge) {
                        *used = used.saturating_sub(charge.cost);
                    }
                }
            }
            _ => {}
        }
    }

    fn close(&mut self, book: &Book, at: SimTime, window: &WindowBook) {
        let facts = &book.keys[window.key];
        let Some(bound) = bound(book, facts, window.window_id) else { return };
        // Units admitted without a store are reported already.
        let admitted = window.peak.saturating_sub(window.without_store());
        if admitted > bound && !self.memory.excuses(window) {
            let of = facts.show(window.window_id);
            self.excess += admitted - bound;
            self.violations
                .record(at, format_args!("{of}: {admitted} admitted; the bound is {bound}"));
        }
    }

    fn violations(&self) -> &Violations {
        &self.violations
    }
}

#[cfg(test)]
mod tests {
    use tidegate_core::policy::Consistency;

    use super::{super::testing::*, *};

    fn bench(consistency: Consistency) -> CheckerBench<RightsBound> {
        let mut book = book();
        book.keys[0].consistency = consistency;
        CheckerBench::new(book, RightsBound::default())
    }

    /// In the book's two regions of one weight: 2 of 10 for each.
    const BOUNDED: Consistency = Consistency::Bounded { overdraft_per_million: 450_000 };

    #[test]
    fn strict_is_the_quantity_and_not_one_more() {
        let admitted = |second: u64| {
            let mut bench = bench(Consistency::Strict);
            bench.admit(0, 6);
            // Region 1 has received no counts: that is no excuse here.
            bench.admit(1, second);
            bench.finish()
        };
        assert_eq!((admitted(4), admitted(5)), (0, 1));
    }

    #[test]
    fn bounded_may_overdraw_what_is_left_of_each_part_rounded_down() {
        let admitted = |second: u64| {
            let mut bench = bench(BOUNDED);
            bench.admit(0, 6);
            bench.admit(1, second);
            bench.finish()
        };
        // 0.45 of half of 10 is 2.25.
        assert_eq!((admitted(8), admitted(9)), (0, 1));
    }

    #[test]
    fn parts_follow_the_weights() {
        let mut book = book();
        book.facts.weights = vec![vec![9, 1]];
        assert_eq!(overdrafts(&book, 10, 450_000), 4, "4.05 and 0.45");
        book.facts.weights = vec![vec![1, 0]];
        assert_eq!(overdrafts(&book, 10, 450_000), 4);
        assert_eq!(overdrafts(&book, u64::MAX, 1_000_000), u64::MAX);
    }

    #[test]
    fn a_step_whose_answer_was_lost_admits_nothing() {
        let mut bench = bench(Consistency::Strict);
        bench.admit(0, 6);
        bench.step(1, 5);
        assert_eq!(bench.finish(), 0);
    }

    /// INV-15 broken: a store goes on spending in a window whose spending it has lost.
    #[test]
    fn a_store_that_forgets_gives_nothing_again() {
        let mut bench = bench(Consistency::Strict);
        bench.admit(0, 10);
        bench.observe(Observation::StoreLost { region: 0 });
        bench.admit(0, 1);
        assert_eq!(bench.finish(), 1);
    }

    /// The quota of a running window may be spent again once all configured regions have forgotten it.
    #[test]
    fn a_region_that_has_left_is_asked_for_nothing() {
        let over = |weights: [u32; 2]| {
            let mut bench = bench(Consistency::Strict);
            bench.book.facts.weights = vec![vec![1, 1], weights.to_vec(), weights.to_vec()];
            bench.admit(1, 10);
            bench.observe(Observation::StoreLost { region: 1 });
            bench.observe(Observation::Stopped { life: 1 });
            bench.admit(1, 10);
            bench.finish()
        };
        assert_eq!((over([0, 1]), over([1, 1])), (0, 1));
    }

    #[test]
    fn a_leaving_node_remembers_the_cluster_until_it_stops() {
        let over = |has_stopped: bool| {
            let mut bench = bench(Consistency::Strict);
            bench.admit(1, 10);
            bench.observe(Observation::Leaving { life: 0 });
            (0..2).for_each(|region| bench.observe(Observation::StoreLost { region }));
            bench.observe(Observation::Stopped { life: 1 });
            if has_stopped {
                bench.observe(Observation::Stopped { life: 0 });
            }
            bench.admit(1, 10);
            bench.finish()
        };
        assert_eq!((over(true), over(false)), (0, 1));
    }

    #[test]
    fn a_node_that_is_paused_from_a_loss_until_its_end_has_reported_nothing() {
        let at = |seconds| SimTime(Micros::from_secs(seconds).0);
        let is_forgotten = |until, has_sibling: bool| {
            let mut bench = bench(Consistency::Strict);
            if has_sibling {
                bench.book.lives.push(bench.book.lives[0]);
                bench.book.alive.push(true);
            }
            bench.observe_at(at(10), Observation::Paused { life: 0, until });
            (0..2).for_each(|region| bench.observe_at(at(11), Observation::StoreLost { region }));
            bench.observe_at(at(11), Observation::Stopped { life: 1 });
            bench.observe_at(at(20), Observation::Stopped { life: 0 });
            bench.checker.memory.was_lost_before(at(20))
        };
        assert!(is_forgotten(at(21), false));
        assert!(!is_forgotten(at(15), false), "it ran again");
        assert!(!is_forgotten(at(21), true), "its sibling runs");
    }

    #[test]
    fn nothing_is_admitted_without_the_store() {
        let mut bench = bench(BOUNDED);
        bench.admit_without_store(0, 1);
        assert_eq!(bench.checker.excess, 1);
        assert_eq!(bench.finish(), 1);
    }

    #[test]
    fn limits_without_rights_and_in_shadow_are_not_asked() {
        for consistency in [Consistency::Plain, Consistency::Eventual] {
            let mut bench = bench(consistency);
            bench.admit(0, 11);
            bench.admit_without_store(0, 5);
            assert_eq!(bench.finish(), 0);
        }
        let mut bench = bench(Consistency::Strict);
        bench.book.keys[0].enforced = false;
        bench.admit(0, 11);
        bench.admit_without_store(0, 5);
        assert_eq!(bench.finish(), 0);
    }
}
