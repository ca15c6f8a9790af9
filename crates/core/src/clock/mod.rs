//! Cluster time: the hybrid clock that divides time into windows, and how it follows the stores' clocks.
//!
//! It runs on the node's monotonic clock and is slewed towards the *target*: the median of the regions' store clocks.
//! So a store clock that is set moves it only as far as it moves the median, and never at once if that is backwards.

use alloc::vec::Vec;

use bincode::{Decode, Encode};

use crate::time::{ClusterTime, Micros, MonoTime, StoreTime};

use slew::SlewedClock;

pub(crate) use estimate::{Estimate, MAX_TIME};

mod estimate;
mod slew;
#[cfg(test)]
mod tests;

/// Smaller changes of the own store's estimate, in µs, wait for the next adjustment of the clock, since every check
/// brings a reading.
const NUDGE: u64 = 100;
/// The furthest that times of other nodes may move a clock from what it would show by itself, in however many steps. A
/// clock that is off by more than an hour needs an operator.
const MAX_FOLLOW: Micros = Micros::from_secs(3_600);

/// The longest that a clock stays unsettled after the node's start, or after it connected to a peer. After 3 s without
/// a reading from its store, a node treats its own clock as settled.
pub(crate) const MAX_UNSETTLED: Micros = Micros::from_secs(3);

/// A larger step forward may end windows whose checks are still on their way to the store. Smaller steps are within the
/// time that ended windows are kept anyway.
const LEAP: Micros = Micros::from_secs(1);
/// Time after such a step until these checks are answered or given up.
const LEAP_SETTLES: Micros = Micros::from_secs(3);

/// The own store's clock compared to the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ClockStatus {
    /// The own store's clock minus the median of all regions', in µs. In a region without others, minus the clock of
    /// the node's machine. `None` until the store's clock was read, and when it was not read for an hour.
    pub error: Option<i64>,
    /// Whether that is more than
    /// [`EngineSettings::max_clock_skew`](crate::engine::EngineSettings::max_clock_skew), or cluster time is
    /// still so far ahead after the store's clock was set back. Ends below three quarters of it.
    pub alarm: bool,
    /// How far cluster time is ahead of its target, in µs: what slewing has still to do.
    pub ahead: i64,
    /// Regions whose clocks have weight, the own one included.
    pub regions: usize,
}

/// A node's clocks at some instant. Frames carry it, so its fields are a part of the wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub(crate) struct ClockSnapshot {
    pub(crate) cluster: ClusterTime,
    /// Whether the node is past the time in which it may still set its cluster time back.
    pub(crate) settled: bool,
    /// The store's clock and how wrong that may be; `None` if it was not read for an hour.
    pub(crate) store: Option<(StoreTime, Micros)>,
}

/// The store's clock relative to cluster time at one instant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StoreClockOffset {
    /// Store's clock minus cluster time.
    ahead: i64,
    /// The time that cluster time will lose by running at half speed, until it has met its target.
    pub(crate) to_lose: Micros,
}

impl StoreClockOffset {
    /// The store's time when cluster time shows `time`, by this offset.
    pub(crate) const fn store_time_of(self, time: ClusterTime) -> StoreTime {
        StoreTime(time.0.saturating_add_signed(self.ahead))
    }
}

/// One node's cluster time: a hybrid clock that combines its monotonic clock with the stores' clocks.
#[derive(Debug)]
pub(crate) struct HybridClock {
    shown: SlewedClock,
    /// What it would show if it had followed the stores' clocks only.
    alone: SlewedClock,
    /// The own store's clock, once it was read.
    local: Option<Estimate>,
    /// Its offset when the clock was last adjusted.
    aimed: i64,
    /// The other regions' store clocks minus monotonic time.
    others: Vec<i64>,
    /// The furthest cluster time, minus monotonic time, for which another region has reported windows.
    furthest: Option<i64>,
    /// Whether windows are in use: from then on it never runs backwards (INV-9). Before, it is a guess.
    settled: bool,
    started: MonoTime,
    /// When it last stepped far forward.
    leapt: Option<MonoTime>,
    /// Whether something was counted in a window that no store has confirmed.
    counted: bool,
    max_error: Micros,
    /// Whether the own store's clock is off from those of the other regions.
    alarm: bool,
    /// The clock of the node's machine minus monotonic time, once it was read.
    machine: Option<i64>,
    /// Whether the own store's clock is off from the machine's. That does not show which of the two is wrong, so no
    /// decision depends on it.
    machine_alarm: bool,
}

impl HybridClock {
    /// A clock that shows `guess` at `now`, until something better is known; `max_error` is how far the
    /// own store's clock may be off before that is an alarm.
    pub(crate) fn new(now: MonoTime, guess: ClusterTime, max_error: Micros) -> Self {
        let hand = SlewedClock::new(now, ClusterTime(guess.0.min(MAX_TIME)));
        Self {
            shown: hand,
            alone: hand,
            local: None,
            aimed: 0,
            others: Vec::new(),
            furthest: None,
            settled: false,
            started: now,
            leapt: None,
            counted: false,
            max_error,
            alarm: false,
            machine: None,
            machine_alarm: false,
        }
    }

    // -- getters

    /// The time that is divided into windows. It grows with `now`, at half to one and a half times its speed.
    pub(crate) fn cluster_time(&self, now: MonoTime) -> ClusterTime {
        self.shown.time(now)
    }

    /// The store's clock relative to cluster time. A store clock that was never read is taken to be equal.
    pub(crate) fn store_offset(&self, now: MonoTime) -> StoreClockOffset {
        self.store_offset_at(now, self.cluster_time(now))
    }

    /// The store's clock relative to `cluster`, the cluster time at `now`.
    pub(crate) fn store_offset_at(&self, now: MonoTime, cluster: ClusterTime) -> StoreClockOffset {
        let cluster = offset(cluster, now);
        let to_lose = Micros(cluster.saturating_sub(self.shown.target()).max(0) as u64);
        StoreClockOffset { ahead: self.local.map_or(0, |local| local.offset() - cluster), to_lose }
    }

    /// What the store's clock shows; `None` until it was read.
    pub(crate) fn store_time(&self, now: MonoTime) -> Option<StoreTime> {
        self.local.map(|local| StoreTime(now.0.saturating_add_signed(local.offset())))
    }

    /// Whether ended windows are over for good, so that their counts may be dropped. They are not while the clock is a
    /// guess that may still be set back. Then the cache would lack windows that begin again. That lasts for
    /// [`MAX_UNSETTLED`] at most. Nor are they just after the clock has stepped far forward, since checks in such windows
    /// are still to be answered and counted.
    pub(crate) fn may_forget(&self, now: MonoTime) -> bool {
        let sure = self.settled || (!self.counted && now.since(self.started) > MAX_UNSETTLED);
        sure && self.leapt.is_none_or(|at| now.since(at) > LEAP_SETTLES)
    }

    /// Whether it may divide time into windows of `strict` limits. The own store's clock must be within the allowed
    /// error of the others, and this clock within it of its target. Without other clocks a node cannot detect that its
    /// own is wrong.
    pub(crate) fn is_trusted(&self, now: MonoTime) -> bool {
        let ahead = offset(self.cluster_time(now), now).saturating_sub(self.shown.target());
        !self.alarm && ahead <= self.max_error.0 as i64
    }

    /// A time from which on no window is in use yet, in any known region; `None` while that is unknown. `alone`:
    /// whether there is no other region.
    ///
    /// A node that is new in its region can only infer from other clocks how far its region has been: trusted clocks of
    /// regions do not differ by much.
    pub(crate) fn furthest(&self, now: MonoTime, alone: bool) -> Option<ClusterTime> {
        let shown =
            (self.settled && (alone || !self.others.is_empty())).then(|| self.cluster_time(now))?;
        let received = self.furthest.map(|offset| ClusterTime(now.0.saturating_add_signed(offset)));
        // A peer that reports an impossible time delays new weights by an hour at most.
        let received = received.filter(|received| received.since(shown) <= MAX_FOLLOW);
        Some(received.map_or(shown, |received| received.max(shown)))
    }

    /// The clock reading to send to peers.
    pub(crate) fn reading(&self, now: MonoTime) -> ClockSnapshot {
        let store = self.store_time(now).zip(self.fresh_local(now).map(|local| local.error(now)));
        ClockSnapshot { cluster: self.cluster_time(now), settled: self.settled, store }
    }

    pub(crate) fn status(&self, now: MonoTime) -> ClockStatus {
        ClockStatus {
            error: self.machine_error(now).or_else(|| self.local_error(now)),
            alarm: self.machine_alarm || !self.is_trusted(now),
            ahead: offset(self.cluster_time(now), now) - self.shown.target(),
            regions: self.others.len() + usize::from(self.local_error(now).is_some()),
        }
    }

    /// The own store's clock, unless its last reading is too old to count.
    fn fresh_local(&self, now: MonoTime) -> Option<Estimate> {
        self.local.filter(|local| !local.is_old(now))
    }

    fn local_error(&self, now: MonoTime) -> Option<i64> {
        Some(self.fresh_local(now)?.offset() - self.shown.target())
    }

    /// The own store's clock minus the machine's; `None` where the clocks of other regions are known, which are
    /// better witnesses.
    fn machine_error(&self, now: MonoTime) -> Option<i64> {
        let local = self.local.filter(|local| self.others.is_empty() && !local.is_old(now))?;
        Some(local.offset() - self.machine?)
    }

    /// Whether an error is an alarm, which `ttl` until the error is below three quarters of the bound.
    fn is_alarm(&self, error: Option<i64>, ttl: bool) -> bool {
        let bound = if ttl { self.max_error.0 / 4 * 3 } else { self.max_error.0 };
        error.is_some_and(|error| error.unsigned_abs() > bound)
    }

    // -- inputs

    /// Takes a reading that the own store made between `sent_at` and `now`.
    pub(crate) fn handle_store(&mut self, sent_at: MonoTime, now: MonoTime, reading: StoreTime) {
        let latest = reading + now.since(sent_at);
        let Some(new) = Estimate::new(sent_at, now, reading.0, latest.0) else { return };
        match &mut self.local {
            Some(local) => {
                local.update(new);
                if local.offset().abs_diff(self.aimed) < NUDGE {
                    return;
                }
            }
            None => self.local = Some(new),
        }
        self.aim(now);
    }

    /// Takes the offsets of the other regions' store clocks.
    pub(crate) fn handle_others(&mut self, now: MonoTime, others: Vec<i64>) {
        self.others = others;
        self.aim(now);
    }

    /// Takes what the clock of the node's machine shows.
    pub(crate) fn handle_machine(&mut self, now: MonoTime, shows: ClusterTime) {
        self.machine = Some(offset(shows, now));
        self.machine_alarm = self.is_alarm(self.machine_error(now), self.machine_alarm);
    }

    /// Takes the furthest cluster time that other regions have reported, minus monotonic time.
    pub(crate) fn handle_furthest(&mut self, furthest: Option<i64>) {
        self.furthest = furthest;
    }

    /// Takes the time of a node of this region whose windows are in use. This clock is not behind it from then on
    /// (INV-10), and joins it if its own windows are not in use yet.
    pub(crate) fn handle_sibling(&mut self, now: MonoTime, time: ClusterTime) {
        // Without any store's clock there is nothing to check a sibling's time against.
        let ignorant = self.local.is_none() && self.others.is_empty();
        if self.settled {
            self.handle_record_time(now, time);
        } else if ignorant || self.is_in_reach(now, time) {
            self.follow(now, time);
        }
    }

    /// Takes a time that the region has reached already: a record in its store is of a window that began then.
    pub(crate) fn handle_record_time(&mut self, now: MonoTime, time: ClusterTime) {
        if time > self.cluster_time(now) && self.is_in_reach(now, time) {
            self.follow(now, time);
        }
    }

    fn is_in_reach(&self, now: MonoTime, time: ClusterTime) -> bool {
        self.alone.time(now).0.abs_diff(time.0) <= MAX_FOLLOW.0
    }

    /// Records that a window of this clock is in use from now on.
    pub(crate) fn settle(&mut self) {
        self.settled = true;
    }

    /// Settles the clock for a caller that needs the windows in use. The clock must go by a store's, and all `others`
    /// regions must have reported theirs, or have had the time to.
    pub(crate) fn settle_by_store(&mut self, now: MonoTime, others: usize) {
        let is_sure = self.others.len() >= others || now.since(self.started) > MAX_UNSETTLED;
        self.settled |= is_sure && self.local.is_some();
    }

    /// Records that usage is about to be counted without the store's confirmation.
    pub(crate) fn handle_count(&mut self, now: MonoTime) {
        self.counted = true;
        self.handle_timeout(now);
    }

    /// Settles the clock if something was counted and the time to set it back is over.
    pub(crate) fn handle_timeout(&mut self, now: MonoTime) {
        if self.counted && now.since(self.started) > MAX_UNSETTLED {
            self.settle();
        }
    }

    /// Slews the clock towards the median of the known store clocks.
    fn aim(&mut self, now: MonoTime) {
        let local = self.fresh_local(now).map(|local| local.offset());
        self.aimed = local.unwrap_or(self.aimed);
        let mut all: Vec<i64> = self.others.iter().copied().chain(local).collect();
        let target = median(&mut all);
        let before = self.cluster_time(now);
        self.shown.aim(now, target, self.settled);
        debug_assert!(!self.settled || self.cluster_time(now) >= before, "INV-9");
        if self.settled {
            self.track_leap(now, before);
        }
        self.alone.aim(now, target, self.settled);
        self.alarm = self.is_alarm(self.local_error(now), self.alarm);
    }

    /// Sets the clock to another node's time, which is better than a guess.
    fn follow(&mut self, now: MonoTime, time: ClusterTime) {
        debug_assert!(!self.settled || time >= self.cluster_time(now), "INV-9");
        let before = self.cluster_time(now);
        let in_use = self.settled;
        self.settled = true;
        if self.local.is_none() && self.others.is_empty() {
            self.shown.rest_at(now, time);
        } else {
            self.shown.set(now, time);
        }
        // Under a guess nothing was counted yet that a store had charged.
        if in_use {
            self.track_leap(now, before);
        }
    }

    fn track_leap(&mut self, now: MonoTime, before: ClusterTime) {
        if self.cluster_time(now).since(before) > LEAP {
            self.leapt = Some(now);
        }
    }
}

/// A time minus monotonic time.
fn offset(time: ClusterTime, now: MonoTime) -> i64 {
    let time = i64::try_from(time.0).unwrap_or(i64::MAX);
    time.saturating_sub_unsigned(now.0)
}

/// The middle one, or the mean of the two in the middle.
fn median(values: &mut [i64]) -> Option<i64> {
    values.sort_unstable();
    let low = values.get(values.len().checked_sub(1)? / 2)?;
    let high = values.get(values.len() / 2)?;
    Some(low + (high - low) / 2)
}
