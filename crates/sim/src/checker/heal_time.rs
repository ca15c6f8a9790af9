//! Measures how soon replication resumes after the last fault. It never reports violations.
//!
//! For each pair of regions, this is the time until the first frame with changes arrives. A partition drops frames, so
//! that frame was built after it healed. Timing starts when the fault ends or, if the connection was dropped, when it
//! is re-established, which excludes the redial interval.

use std::collections::BTreeMap;

use tidegate_core::time::Micros;

use super::{History, Observation};
use crate::queue::SimTime;

/// Measures how soon regions exchange counts again after the last fault.
#[derive(Debug, Default)]
pub(crate) struct HealTime {
    /// When the last fault ended.
    since: Option<SimTime>,
    /// When two regions were first connected again after that.
    linked: BTreeMap<(usize, usize), SimTime>,
    /// Time until the first changes arrived, by `(sender, receiver)` region.
    received: BTreeMap<(usize, usize), Micros>,
}

impl HealTime {
    pub(super) fn observe(&mut self, history: &History, at: SimTime, seen: &Observation<'_>) {
        let region = |incarnation: usize| history.incarnations[incarnation].region;
        match (*seen, self.since) {
            (Observation::Healed, _) if history.metadata.faulty => self.since = Some(at),
            (Observation::PeersConnected { incarnations: [a, b] }, Some(_)) => {
                for pair in [(region(a), region(b)), (region(b), region(a))] {
                    self.linked.entry(pair).or_insert(at);
                }
            }
            (Observation::Delivered { from, to }, Some(since)) => {
                let pair = (region(from), region(to));
                self.received
                    .entry(pair)
                    .or_insert_with(|| at.since(self.linked.get(&pair).copied().unwrap_or(since)));
            }
            _ => {}
        }
    }

    /// Returns the slowest pair's time, or `None` if nothing has healed or a pair has not yet exchanged counts.
    pub(crate) fn after(&self, history: &History) -> Option<Micros> {
        self.since?;
        let regions = || history.living_regions();
        let mut pairs =
            regions().flat_map(|a| regions().map(move |b| (a, b))).filter(|(a, b)| a != b);
        pairs.try_fold(Micros::ZERO, |longest, pair| Some(longest.max(*self.received.get(&pair)?)))
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{IncarnationMetadata, testing::*},
        *,
    };

    #[test]
    fn measures_both_directions_from_reconnect() {
        let mut history = history();
        let mut heal = HealTime::default();
        history.metadata.faulty = true;
        for region in 0..2 {
            history.record(AT, &Observation::Started(IncarnationMetadata { node: region, region }));
        }
        let mut after = |ms, seen| {
            heal.observe(&history, AT + Micros::from_millis(ms), &seen);
            heal.after(&history).map(Micros::as_millis)
        };
        assert_eq!(after(0, Observation::Healed), None);
        assert_eq!(after(500, Observation::PeersConnected { incarnations: [0, 1] }), None);
        assert_eq!(after(520, Observation::Delivered { from: 1, to: 0 }), None);
        assert_eq!(after(540, Observation::Delivered { from: 0, to: 1 }), Some(40));
        assert_eq!(after(590, Observation::Delivered { from: 0, to: 1 }), Some(40));
    }
}
