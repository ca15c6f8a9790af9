//! Gossip pacing: how soon changes are sent to peers. Checks set it without a lock, and it is read when frames are due.

use core::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::{
    forecast::GossipUrgency,
    replication::GossipInterval,
    time::{Micros, MonoTime},
};

/// How long after a request for a watched key frames are sent in every period, even without changes. Otherwise peers
/// would expect the demand to go on.
const LIVELY: Micros = Micros::from_secs(1);
/// The least step by which a deadline moves. Otherwise every check of a busy node would write it.
const RAISE_MIN: Micros = Micros(50);

/// The pace of frames to peers, by recent demand.
#[derive(Debug, Default)]
pub(super) struct GossipPacing {
    urgent: AtomicBool,
    lively_until: AtomicU64,
    quick_until: AtomicU64,
    usual_until: AtomicU64,
    transfers_wanted: AtomicBool,
    frames_wanted: AtomicBool,
    /// Whether the task that sends frames may sleep for longer than the gossip period.
    idle: AtomicBool,
}

impl GossipPacing {
    /// Records a change that is sent at the usual pace.
    pub(super) fn note_change(&self, now: MonoTime, gossip: Micros) {
        self.raise(&self.usual_until, now + gossip.times(2));
    }

    /// Records a request for a watched key.
    pub(super) fn note_demand(&self, now: MonoTime, gossip: Micros, urgency: GossipUrgency) {
        self.raise(&self.lively_until, now + LIVELY);
        match urgency {
            GossipUrgency::Later => {}
            GossipUrgency::Normal => self.note_change(now, gossip),
            GossipUrgency::Soon => self.raise(&self.quick_until, now + gossip),
            GossipUrgency::Now => self.urgent.store(true, Ordering::Relaxed),
        }
    }

    /// Whether frames are to be sent at once. Clears the mark.
    pub(super) fn take_urgent(&self) -> bool {
        take(&self.urgent)
    }

    /// Records that another region has requested rights.
    pub(super) fn want_transfers(&self) {
        self.transfers_wanted.store(true, Ordering::Relaxed);
    }

    /// Whether another region has requested rights. Clears the mark.
    pub(super) fn take_transfers_wanted(&self) -> bool {
        take(&self.transfers_wanted)
    }

    /// Whether another region has requested rights.
    pub(super) fn are_transfers_wanted(&self) -> bool {
        self.transfers_wanted.load(Ordering::Relaxed)
    }

    /// Marks a frame as due now: the task that sends frames is to be woken.
    pub(super) fn want_frames(&self) {
        self.frames_wanted.store(true, Ordering::Relaxed);
    }

    /// Whether frames should be sent to peers at once.
    pub(super) fn is_urgent(&self) -> bool {
        self.urgent.load(Ordering::Relaxed) || take(&self.frames_wanted)
    }

    /// Whether the node is idle. The next change or demand ends that, and requests a wake-up.
    pub(super) fn is_idle(&self) -> bool {
        self.idle.load(Ordering::Relaxed)
    }

    /// Marks the node as idle, unless it has other work, a recent change or recent demand.
    pub(super) fn update_idle(&self, now: MonoTime, has_other_work: bool) {
        let is_active = || {
            let deadlines = [&self.usual_until, &self.lively_until];
            deadlines.iter().any(|until| now.0 < until.load(Ordering::SeqCst))
        };
        self.idle.store(!has_other_work && !is_active(), Ordering::SeqCst);
        // A concurrent check has either seen the mark, or shows here.
        if is_active() {
            self.idle.store(false, Ordering::Relaxed);
        }
    }

    /// Moves a deadline later, and wakes an idle node.
    fn raise(&self, deadline: &AtomicU64, to: MonoTime) {
        if to.since(MonoTime(deadline.load(Ordering::Relaxed))) >= RAISE_MIN {
            deadline.fetch_max(to.0, Ordering::SeqCst);
            if self.idle.swap(false, Ordering::SeqCst) {
                self.want_frames();
            }
        }
    }

    /// The interval between frames now.
    pub(super) fn interval(&self, now: MonoTime, gossip: Micros) -> GossipInterval {
        let until = |instant: &AtomicU64| now.0 < instant.load(Ordering::Relaxed);
        let lively = until(&self.lively_until);
        let period = if until(&self.quick_until) {
            Micros(gossip.0 * 2 / 5)
        } else if lively && !until(&self.usual_until) {
            gossip.times(2)
        } else {
            gossip
        };
        GossipInterval { period: period.max(Micros::from_millis(1)), heartbeats: lively }
    }
}

/// Clears a mark, and returns whether it was set. It writes only then, since a write slows the other threads' checks.
fn take(mark: &AtomicBool) -> bool {
    mark.load(Ordering::Relaxed) && mark.swap(false, Ordering::Relaxed)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOSSIP: Micros = Micros::from_millis(50);

    #[test]
    fn frames_are_quick_where_it_matters_and_frugal_where_not() {
        let pace = GossipPacing::default();
        let at = |millis: u64| MonoTime(millis * 1_000);
        let tempo = |now| {
            let GossipInterval { period, heartbeats: lively } = pace.interval(at(now), GOSSIP);
            (period.as_millis(), lively)
        };
        assert_eq!(tempo(0), (50, false), "nobody asks");
        pace.note_demand(at(0), GOSSIP, GossipUrgency::Later);
        assert_eq!(tempo(1), (100, true));
        pace.note_demand(at(1), GOSSIP, GossipUrgency::Normal);
        assert_eq!(tempo(2), (50, true));
        pace.note_demand(at(2), GOSSIP, GossipUrgency::Soon);
        assert_eq!(tempo(3), (20, true));
        assert_eq!(tempo(60), (50, true));
        assert_eq!(tempo(900), (100, true));
        assert_eq!(tempo(1_100), (50, false));
        assert!(!pace.is_urgent());
        pace.note_demand(at(3), GOSSIP, GossipUrgency::Now);
        assert!(pace.is_urgent() && pace.take_urgent() && !pace.take_urgent());
    }
}
