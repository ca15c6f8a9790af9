//! The list of gaps that a region's store keeps, and how verdicts change it.

use bincode::{Decode, Encode};
use tidegate_core::{
    ids::Incarnation,
    time::{ClusterTime, Micros},
};

use crate::{
    codec,
    fleet::peers::messages::{Ending, Process, Verdict},
};

const VERSION: u8 = 1;
/// A yearly window can be exported until two years after it began.
pub(super) const RETENTION: Micros = Micros::from_secs(732 * 86_400);
/// The number of closed gaps beyond which the oldest two are merged.
const MAX_CLOSED: usize = 128;

impl From<&Incarnation> for Process {
    fn from(incarnation: &Incarnation) -> Self {
        Self { node: incarnation.id.to_string(), boot: incarnation.boot.0 }
    }
}

/// A period in which a process may have admitted usage that the store lacks.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Gap {
    pub(crate) process: Process,
    /// The store has everything that it admitted before this time.
    pub(crate) from: ClusterTime,
    /// `None` while the process may be running.
    pub(crate) until: Option<ClusterTime>,
    /// The store's identity when the process last reached it, unless the process is known to have been behind.
    pub(crate) store: Option<String>,
    /// Whether the store had another identity when the gap was closed.
    pub(crate) has_store_changed: bool,
}

impl Gap {
    /// Whether the store, whose identity is now `store`, may have restarted while the process was running.
    pub(crate) fn spans_restart(&self, store: &str) -> bool {
        self.has_store_changed || self.until.is_none() && self.store.as_deref() != Some(store)
    }

    fn close(&mut self, until: ClusterTime, store: &str) {
        self.has_store_changed = self.spans_restart(store);
        self.until.get_or_insert(until);
    }

    pub(crate) fn overlaps(&self, start: ClusterTime, end: ClusterTime) -> bool {
        self.from < end && self.until.is_none_or(|until| start <= until)
    }
}

/// A region's gaps, in the order in which they were opened.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Ledger(pub(super) Vec<Gap>);

impl Ledger {
    /// Returns `None` if the bytes are damaged, or of a later version.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        match bytes {
            [] => Some(Self::default()),
            [VERSION, body @ ..] => codec::decode(body).map(Self),
            _ => None,
        }
    }

    pub(super) fn is_readable(bytes: &[u8]) -> bool {
        Self::decode(bytes).is_some()
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        [&[VERSION], &*codec::encode(&self.0)].concat()
    }

    fn take(&mut self, process: &Process) -> Option<Gap> {
        let index = self.0.iter().position(|gap| gap.process == *process)?;
        Some(self.0.remove(index))
    }

    /// Adds a gap, in place of any that its process has.
    pub(super) fn put(&mut self, gap: Gap) {
        self.take(&gap.process);
        self.0.push(gap);
    }

    /// Records a verdict in the store with the identity `store`. Returns the start of a gap that was handed over.
    pub(super) fn apply(&mut self, verdict: &Verdict, store: &str) -> Option<ClusterTime> {
        let Verdict { process, ending, from, until } = verdict.clone();
        let gap = self.take(&process);
        match (ending, gap) {
            (Ending::HandedOver, gap) => return gap.map(|gap| gap.from),
            (Ending::CrashedInSync, None) => {}
            (Ending::CrashedInSync, Some(gap)) if gap.store.as_deref() == Some(store) => {}
            // If the store has restarted too, the crash may have come before anybody noticed the outage.
            (Ending::CrashedInSync, Some(mut gap)) => {
                gap.close(until, store);
                self.0.push(gap);
            }
            (Ending::CrashedBehind, gap) => {
                let from = gap.map_or(from, |gap| gap.from);
                self.0.push(Gap {
                    process,
                    from,
                    until: Some(until),
                    store: None,
                    has_store_changed: false,
                });
            }
        }
        None
    }

    /// Ends the gaps of processes that have vanished, so that later windows can become final, and bounds the list.
    pub(super) fn close_vanished(
        &mut self,
        now: ClusterTime,
        store: &str,
        is_running: impl Fn(&Process) -> bool,
    ) {
        for gap in self.0.iter_mut().filter(|gap| !is_running(&gap.process)) {
            gap.close(now, store);
        }
        self.0.retain(|gap| gap.until.is_none_or(|until| now < until + RETENTION));

        let mut closed: Vec<_> = self.0.extract_if(.., |gap| gap.until.is_some()).collect();
        closed.sort_by_key(|gap| gap.from);
        while closed.len() > MAX_CLOSED {
            // No verdict may remove the merged gap, so it belongs to no incarnation.
            let Gap { from, until, store, has_store_changed, .. } = closed.remove(0);
            let next = &mut closed[0];
            next.process.boot = 0;
            next.from = from;
            next.until = next.until.max(until);
            next.store = next.store.take().and(store);
            next.has_store_changed |= has_store_changed;
        }
        self.0.splice(..0, closed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(boot: u64) -> Process {
        Process { node: "eu/eu-0".into(), boot }
    }

    fn running(boot: u64, from: u64) -> Gap {
        let store = Some("redis".into());
        Gap {
            process: process(boot),
            from: ClusterTime(from),
            until: None,
            store,
            has_store_changed: false,
        }
    }

    fn after(endings: &[Ending], store: &str) -> Vec<(u64, Option<u64>)> {
        let mut ledger = Ledger(vec![running(1, 10)]);
        for &ending in endings {
            let verdict = Verdict {
                process: process(1),
                ending,
                from: ClusterTime(5),
                until: ClusterTime(20),
            };
            ledger.apply(&verdict, store);
        }
        ledger.0.iter().map(|gap| (gap.from.0, gap.until.map(|until| until.0))).collect()
    }

    #[test]
    fn only_a_crash_during_an_outage_leaves_a_gap() {
        use Ending::{CrashedBehind, CrashedInSync, HandedOver};
        assert_eq!(after(&[HandedOver], "restarted"), []);
        assert_eq!(after(&[CrashedInSync], "redis"), []);
        assert_eq!(after(&[CrashedInSync], "restarted"), [(10, Some(20))]);
        assert_eq!(after(&[CrashedBehind], "redis"), [(10, Some(20))]);
        // A sibling that saw nothing wrong does not overrule the node's own checkpoint, in either order.
        assert_eq!(after(&[CrashedBehind, CrashedInSync], "redis"), [(10, Some(20))]);
        assert_eq!(after(&[CrashedInSync, CrashedBehind], "redis"), [(5, Some(20))]);
    }

    #[test]
    fn only_a_restart_before_a_gap_is_closed_counts() {
        for (closed_in, expected) in [("redis", false), ("restarted", true)] {
            let mut ledger = Ledger(vec![running(1, 10)]);
            ledger.close_vanished(ClusterTime(20), closed_in, |_| false);
            ledger.close_vanished(ClusterTime(30), "restarted", |_| false);
            assert_eq!(ledger.0[0].spans_restart("restarted"), expected);
        }
    }

    #[test]
    fn a_crash_loop_stays_bounded_and_covered() {
        let mut ledger = Ledger::default();
        for boot in 1..1_000 {
            ledger.put(running(boot, boot * 10));
            ledger.close_vanished(ClusterTime(boot * 10), "redis", |it| it.boot == boot);
        }

        assert_eq!(ledger.0.len(), MAX_CLOSED + 1);
        for time in (10..10_000).map(ClusterTime) {
            assert!(ledger.0.iter().any(|gap| gap.overlaps(time, time + Micros(1))));
        }
        assert_eq!(Ledger::decode(&ledger.encode()), Some(ledger));
    }
}
