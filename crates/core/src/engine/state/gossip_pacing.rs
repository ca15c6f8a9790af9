//! Controls how soon changes are sent to peers. Checks update this state without locking, and the sender reads it when
//! frames are due.

use core::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::time::{Micros, MonoTime};

/// The smallest amount by which a deadline is extended, so that a busy node does not write it on every check.
const MIN_RAISE: Micros = Micros(50);

/// Paces frames to peers according to recent demand.
#[derive(Debug, Default)]
pub(crate) struct GossipPacing {
    /// Whether the cache may hold changes that are not in an outbox yet.
    has_changed: AtomicBool,
    store_wanted: AtomicBool,
    quick_until: AtomicU64,
    normal_until: AtomicU64,
    transfers_wanted: AtomicBool,
    frames_wanted: AtomicBool,
    /// Whether the task that sends frames may sleep for longer than the gossip period.
    idle: AtomicBool,
}

impl GossipPacing {
    /// Records a change to be sent at the normal pace.
    pub(crate) fn track_change(&self, now: MonoTime, gossip_interval: Micros) {
        if !self.has_changed.load(Ordering::Relaxed) {
            self.has_changed.store(true, Ordering::SeqCst);
        }
        self.raise(&self.normal_until, now + gossip_interval.times(2));
    }

    /// Records that a hot key will soon be used up, so that frames are sent more often.
    pub(crate) fn track_urgency(&self, now: MonoTime, gossip_interval: Micros) {
        self.raise(&self.quick_until, now + gossip_interval);
    }

    /// Returns and clears the change flag.
    pub(crate) fn take_changed(&self) -> bool {
        take(&self.has_changed)
    }

    /// Flags a store call as due immediately.
    pub(crate) fn want_store(&self) {
        self.store_wanted.store(true, Ordering::Relaxed);
    }

    /// Whether a store call has become due. Clears the flag.
    pub(crate) fn take_store_wanted(&self) -> bool {
        take(&self.store_wanted) || self.are_transfers_wanted()
    }

    /// Records that another region has requested a transfer.
    pub(crate) fn want_transfers(&self) {
        self.transfers_wanted.store(true, Ordering::Relaxed);
    }

    /// Whether another region has requested a transfer. Clears the flag.
    pub(crate) fn take_transfers_wanted(&self) -> bool {
        take(&self.transfers_wanted)
    }

    /// Whether another region has requested a transfer.
    pub(crate) fn are_transfers_wanted(&self) -> bool {
        self.transfers_wanted.load(Ordering::Relaxed)
    }

    /// Flags a frame as due immediately, so that the sender task is woken.
    pub(crate) fn want_frames(&self) {
        self.frames_wanted.store(true, Ordering::Relaxed);
    }

    /// Whether frames should be sent to peers at once.
    pub(crate) fn is_urgent(&self) -> bool {
        take(&self.frames_wanted)
    }

    /// Whether the node is idle. The next change ends that, and requests a wake-up.
    pub(crate) fn is_idle(&self) -> bool {
        self.idle.load(Ordering::Relaxed)
    }

    /// Marks the node as idle, unless it has other work or a recent change.
    pub(crate) fn update_idle(&self, now: MonoTime, has_other_work: bool) {
        let is_active = || now.0 < self.normal_until.load(Ordering::SeqCst);
        self.idle.store(!has_other_work && !is_active(), Ordering::SeqCst);
        // A concurrent check either saw the idle flag or is visible here.
        if is_active() {
            self.idle.store(false, Ordering::Relaxed);
        }
    }

    /// Moves a deadline later, and wakes an idle node.
    fn raise(&self, deadline: &AtomicU64, to: MonoTime) {
        if to.since(MonoTime(deadline.load(Ordering::Relaxed))) >= MIN_RAISE {
            deadline.fetch_max(to.0, Ordering::SeqCst);
            if self.idle.swap(false, Ordering::SeqCst) {
                self.want_frames();
            }
        }
    }

    /// The current interval between frames to a peer.
    pub(crate) fn interval(&self, now: MonoTime, gossip_interval: Micros) -> Micros {
        let is_quick = now.0 < self.quick_until.load(Ordering::Relaxed);
        (if is_quick { Micros(gossip_interval.0 * 2 / 5) } else { gossip_interval })
            .max(Micros::from_millis(1))
    }
}

/// Clears a flag and returns whether it was set. Loads first, to avoid contended writes that would slow other threads.
fn take(mark: &AtomicBool) -> bool {
    mark.load(Ordering::Relaxed) && mark.swap(false, Ordering::Relaxed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urgency_speeds_up_frames_for_one_interval() {
        let pacing = GossipPacing::default();
        let gossip_interval = Micros::from_millis(50);
        pacing.track_urgency(MonoTime(0), gossip_interval);
        assert_eq!(
            [1, 50_000].map(|now| pacing.interval(MonoTime(now), gossip_interval).as_millis()),
            [20, 50]
        );
    }
}
