//! Availability of limits under rights: no client is refused for long while all regions together have enough quota left
//! for it.
//!
//! Stores may lose their memory, in any order and as often as they like. The checker pauses while anything else is
//! wrong: a dead node takes along counts that only it had, and an unreachable region cannot transfer rights.

use std::collections::{BTreeMap, BTreeSet};

use tidegate_core::time::{Micros, WindowId};

use super::{Book, Checker, Observation, Violations};
use crate::{meter::MeterKind, queue::SimTime};

/// How long requests may be refused without a violation.
const LONG: Micros = Micros::from_secs(5);

/// After a longer gap between requests, the time of refusals starts anew.
const REQUEST_GAP_MAX: Micros = Micros::from_millis(500);

/// Requests of one cost, of one key, in one region: region, key and cost.
type RequestClass = (usize, usize, u64);

/// Checks that no client is refused for long while all regions together have enough quota left.
#[derive(Debug, Default)]
pub(crate) struct Availability {
    /// When requests of a class were first and last refused in a window, although there was room.
    refused: BTreeMap<RequestClass, (WindowId, SimTime, SimTime)>,
    /// When a node last died or came back: windows that began until then may stay closed.
    stopped: Option<SimTime>,
    /// When another fault was last active.
    disturbed: Option<SimTime>,
    /// When a store last lost its memory.
    lost: Option<SimTime>,
    /// Lives that cannot reach their store.
    unreachable: BTreeSet<usize>,
    /// Regions that have admitted a client.
    open: BTreeSet<usize>,
    violations: Violations,
}

impl Checker for Availability {
    fn observe(&mut self, book: &Book, at: SimTime, seen: &Observation<'_>) {
        match *seen {
            Observation::Stopped { life } => {
                self.unreachable.remove(&life);
                self.stopped = Some(at);
            }
            Observation::Started(_) if self.stopped.is_some() => self.stopped = Some(at),
            // A region that is not open yet cannot prove that it has spent nothing.
            Observation::StoreLost { region } if !self.open.contains(&region) => {
                self.stopped = Some(at);
            }
            Observation::StoreLost { .. } => self.lost = Some(at),
            Observation::Connection { life, reachable } => {
                self.disturbed = Some(at);
                if reachable {
                    self.unreachable.remove(&life);
                } else {
                    self.unreachable.insert(life);
                }
            }
            Observation::StoreExpired { .. }
            | Observation::BreakerChanged { .. }
            | Observation::Answered { store: None, .. } => {
                self.disturbed = Some(at);
            }
            Observation::Answered { life, allowed: true, charges, .. } => {
                let region = book.lives[life].region;
                self.open.insert(region);
                for charge in charges {
                    self.refused.remove(&(region, charge.key, charge.cost));
                }
            }
            Observation::NeedlessRefusal { life, charges } => {
                let region = book.lives[life].region;
                for charge in charges.iter().filter(|charge| charge.key < book.facts.followed) {
                    let begun = (charge.window_id, at, at);
                    let alike = (region, charge.key, charge.cost);
                    let refused = self.refused.entry(alike).or_insert(begun);
                    // There may have been no requests in between.
                    if refused.0 != charge.window_id || at.since(refused.2) > REQUEST_GAP_MAX {
                        *refused = begun;
                    }
                    refused.2 = at;
                    let since = refused.1;
                    let facts = &book.keys[charge.key];
                    let is_calm = |wrong: Option<SimTime>, for_long: Micros| {
                        wrong.is_none_or(|wrong| at.since(wrong) > for_long)
                    };
                    // Windows that have begun by then may stay closed until they end.
                    let terms = 1 + u64::from(facts.renews());
                    let closed_for =
                        facts.window.usual_length().times(terms) + book.facts.reclaim_after + LONG;
                    // Healing takes all use as recent. A sliding window frees none of that until its window ends.
                    let slides = facts.meters.iter().find(|it| it.kind == MeterKind::SlidingWindow);
                    let is_renewing = slides
                        .is_none_or(|meter| is_calm(self.lost, meter.window.usual_length() + LONG));
                    let window = book.window(charge.key, charge.window_id);
                    let is_violation = at.since(since) > LONG
                        && is_renewing
                        && book.facts.steady
                        && self.unreachable.is_empty()
                        && is_calm(self.disturbed, LONG)
                        && is_calm(self.stopped, closed_for)
                        && window.is_none_or(|window| book.undisturbed(window));
                    if is_violation {
                        let for_ms = at.since(since).as_millis();
                        let of = facts.show(charge.window_id);
                        let what = format_args!(
                            "{of}: {} units fit, but were refused for {for_ms} ms",
                            charge.cost
                        );
                        self.violations.record(at, what);
                    }
                }
            }
            _ => {}
        }
    }

    fn violations(&self) -> &Violations {
        &self.violations
    }
}

#[cfg(test)]
mod tests {
    use super::{super::testing::*, *};
    use crate::checker::Charge;

    #[test]
    fn a_client_that_is_refused_for_long_without_need_is_reported() {
        let refuse = |bench: &mut CheckerBench<Availability>, ms| {
            let charges = [Charge { key: 0, window_id: WINDOW_ID, cost: 3 }];
            bench.observe_at(
                AT + Micros::from_millis(ms),
                Observation::NeedlessRefusal { life: 0, charges: &charges },
            );
        };
        let mut bench = CheckerBench::new(book(), Availability::default());
        (0..12).for_each(|n| refuse(&mut bench, n * 400));
        bench.admit(0, 3);
        (12..25).for_each(|n| refuse(&mut bench, n * 400));
        assert_eq!(bench.checker.violations().count, 0, "one passed meanwhile");
        refuse(&mut bench, 10_000);
        assert_eq!(bench.checker.violations().count, 1);
        refuse(&mut bench, 20_000);
        assert_eq!(bench.checker.violations().count, 1, "nobody asked for long");
    }
}
