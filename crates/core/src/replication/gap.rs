//! The time for which a node and one peer may lack each other's counts.
//!
//! Each peer has its own gap. With one gap for all, links that fail in turns would keep it open for ever.

use crate::time::{Micros, MonoTime};

/// Time until missing counts have arrived, once a peer is in touch again.
const EXCHANGE_TAKES: Micros = Micros::from_secs(10);

/// Opens when a peer is out of touch, and closes when it has been in touch for [`EXCHANGE_TAKES`].
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Gap(Option<Outage>);

#[derive(Debug, Clone, Copy)]
struct Outage {
    began: MonoTime,
    last_missed: MonoTime,
}

impl Gap {
    /// Records that the peer is out of touch. `since` is the last contact, which is long ago if this node was paused.
    pub(super) fn handle_missed(&mut self, now: MonoTime, since: MonoTime) {
        self.0.get_or_insert(Outage { began: since, last_missed: now }).last_missed = now;
    }

    /// Records that the peer is not missed now.
    pub(super) fn handle_not_missed(&mut self, now: MonoTime) {
        self.0 = self.0.filter(|outage| now.since(outage.last_missed) < EXCHANGE_TAKES);
    }

    /// The age of the oldest counts that may be missing. `None` if the gap is closed.
    pub(super) fn length(self, now: MonoTime) -> Option<Micros> {
        // Counts from just before the outage were still on their way.
        self.0.map(|outage| now.since(outage.began) + EXCHANGE_TAKES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: u64) -> MonoTime {
        MonoTime::default() + Micros::from_secs(second)
    }

    #[test]
    fn a_gap_spans_outages_that_follow_each_other_closely() {
        let mut gap = Gap::default();
        gap.handle_missed(at(100), at(98));
        gap.handle_not_missed(at(105));
        gap.handle_missed(at(109), at(107));
        gap.handle_not_missed(at(118));
        assert_eq!(gap.length(at(118)), Some(Micros::from_secs(30)));
        gap.handle_not_missed(at(119));
        assert_eq!(gap.length(at(119)), None);
    }

    #[test]
    fn a_pause_of_this_node_does_not_shorten_a_gap() {
        let mut gap = Gap::default();
        gap.handle_missed(at(100), at(40));
        gap.handle_missed(at(130), at(129));
        assert_eq!(gap.length(at(130)), Some(Micros::from_secs(100)));
    }
}
