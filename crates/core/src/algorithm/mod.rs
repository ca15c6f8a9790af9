//! Rate limiting algorithms: how earlier usage counts against the next request. One file each, with its formula.
//!
//! Every record counts the usage of a window and of the one before. Fixed and sliding windows need no more. Buckets and
//! logs also keep a [`Meter`], which the store's step reads and writes by the [`Rule`] in each command. So for all
//! algorithms, regions exchange the same counts. A bucket's level travels beside them.
//!
//! Times are the store's. A meter keeps the time when it was last read, and follows a clock that is set back. Windows
//! do not need that, since their numbers only grow.
//!
//! All numbers are whole and stay below 2^53, where the script in Redis counts exactly.

use crate::time::{Micros, StoreTime};

pub use bucket::{Bucket, DRAINS_MAX, Level};
pub use sliding_log::{QUANTITY_MAX as LOG_QUANTITY_MAX, SlidingLog};

pub(crate) mod bucket;
pub(crate) mod sliding_log;
pub(crate) mod sliding_window;

/// The algorithm of a limit whose counts in a window do not decide alone, and the parameters that the store needs for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Rule {
    /// Usage in the window, and a part of the usage in the one before.
    SlidingWindow(WindowBounds),
    /// Usage within one window's length.
    SlidingLog(WindowBounds),
    /// Usage that has not drained yet.
    Bucket(WindowBounds, Bucket),
}

/// An operation's window in the store's time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct WindowBounds {
    /// Its first instant.
    pub starts: StoreTime,
    /// How long a window is.
    pub length: Micros,
}

impl WindowBounds {
    /// The first instant after it.
    pub fn ends(self) -> StoreTime {
        self.starts + self.length
    }
}

/// State that a record holds for a key beside its counts.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Meter {
    /// When it was last read, by the store's clock.
    pub at: StoreTime,
    /// Its state as of then.
    pub held: MeterState,
}

/// A meter's state, by algorithm.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum MeterState {
    /// A level that drains.
    Level(Level),
    /// Times and amounts of usage.
    Log(SlidingLog),
}

impl Rule {
    /// The operation's window.
    pub(crate) const fn window(&self) -> &WindowBounds {
        match self {
            Self::SlidingWindow(window) | Self::SlidingLog(window) | Self::Bucket(window, _) => {
                window
            }
        }
    }
}

/// The state of a limit after an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct LimitStatus {
    /// What counts as used, rounded up.
    pub used: u64,
    /// Time until a refused operation would pass without other requests; meaningless if it never will. If it passes:
    /// the delay that a shaping bucket imposes, else zero.
    pub wait: Micros,
    /// Time until nothing counts as used any more, without further requests.
    pub reset: Micros,
}

/// The state of a limit at an instant, by its rule, for the store's step.
pub(crate) struct MeterReading<'a> {
    rule: &'a Rule,
    /// The store's clock.
    now: StoreTime,
    held: Option<&'a mut MeterState>,
    /// Net use of all entries in the record's newest window and in the one before it.
    totals: [u64; 2],
}

impl Meter {
    /// The meter of an unused key; `None` for sliding windows, which need counts only.
    pub(crate) fn new(rule: &Rule, at: StoreTime) -> Option<Self> {
        let held = match rule {
            Rule::SlidingWindow(_) => return None,
            Rule::SlidingLog(_) => MeterState::Log(SlidingLog::default()),
            Rule::Bucket(_, bucket) => MeterState::Level(Level::empty(bucket)),
        };
        Some(Self { at, held })
    }

    /// Moves the meter from the time when it was last read to `now`.
    ///
    /// If the store's clock was set back, the time that has really passed is unknown. The size of the step counts as
    /// passed, so that no caller waits until the clock is where it was. A clock that moves back and forth therefore
    /// drains a bucket by the length of its whole way, in both directions.
    pub(crate) fn move_to(&mut self, rule: &Rule, now: StoreTime) {
        let (earlier, later) = (self.at.min(now), self.at.max(now));
        match (rule, &mut self.held) {
            (Rule::SlidingLog(window), MeterState::Log(log)) => {
                if now < self.at {
                    // Once to keep the entries' ages, and once more to age them by the step.
                    log.move_back(self.at.since(now).times(2));
                }
                log.forget(now, window.length);
            }
            (Rule::Bucket(_, bucket), MeterState::Level(level)) => {
                level.drain(bucket, earlier, later);
            }
            _ => {}
        }
        self.at = now;
    }

    /// Heap bytes that it owns.
    pub(crate) fn memory_bytes(&self) -> usize {
        match &self.held {
            MeterState::Level(_) => 0,
            MeterState::Log(log) => log.memory_bytes(),
        }
    }
}

impl<'a> MeterReading<'a> {
    /// The state at `now`, to which the meter is moved.
    pub(crate) fn new(
        rule: &'a Rule,
        now: StoreTime,
        meter: Option<&'a mut Meter>,
        totals: [u64; 2],
    ) -> Self {
        let held = meter.map(|meter| {
            meter.move_to(rule, now);
            &mut meter.held
        });
        Self { rule, now, held, totals }
    }

    /// Takes `growth` units by which a merge has raised the counts; they were used at `used_by` or before. `sent` and
    /// `is_recent` are those of a [`Merge`](crate::store::Merge).
    pub(crate) fn merge(
        &mut self,
        growth: u64,
        used_by: StoreTime,
        sent: Option<Level>,
        is_recent: bool,
    ) {
        let now = self.now;
        match (self.rule, self.held.as_deref_mut(), sent) {
            (Rule::SlidingLog(window), Some(MeterState::Log(log)), _) if growth > 0 => {
                log.report(used_by, growth);
                log.forget(now, window.length);
            }
            (Rule::Bucket(_, bucket), Some(MeterState::Level(level)), Some(sent)) => {
                if is_recent {
                    // A store that has lost the entry takes all of it for new. The sender's level has what is left.
                    level.report(bucket, growth.min(sent.used(bucket)));
                } else if (sent.debt, sent.units) > (level.debt, level.units) {
                    *level = sent;
                }
            }
            _ => {}
        }
    }

    /// Forgets all that the meter holds. Counts are not part of it.
    pub(crate) fn clear(&mut self) {
        match self.held.as_deref_mut() {
            Some(MeterState::Level(level)) => (level.units, level.debt) = (0, 0),
            Some(MeterState::Log(log)) => *log = SlidingLog::default(),
            None => {}
        }
    }

    /// What counts as used, rounded up.
    pub(crate) fn used(&self) -> u64 {
        let [current, previous] = self.totals;
        match (self.rule, self.held.as_deref()) {
            (Rule::SlidingWindow(window), _) => {
                let weight = sliding_window::weight(previous, *window, self.now);
                current.saturating_add(weight)
            }
            (Rule::SlidingLog(_), Some(MeterState::Log(log))) => log.sum(),
            (Rule::Bucket(_, bucket), Some(MeterState::Level(level))) => level.used(bucket),
            _ => current,
        }
    }

    /// Whether there is room for `cost` under `ceiling`.
    pub(crate) fn has_room(&self, cost: u64, ceiling: u64) -> bool {
        match (self.rule, self.held.as_deref()) {
            (Rule::Bucket(_, bucket), Some(MeterState::Level(level))) => {
                level.has_room(bucket, cost.saturating_add(bucket.capacity.saturating_sub(ceiling)))
            }
            _ => self.used().saturating_add(cost) <= ceiling,
        }
    }

    /// Charges `cost` to the meter; the caller updates the counts.
    pub(crate) fn charge(&mut self, cost: u64) {
        let now = self.now;
        match (self.rule, self.held.as_deref_mut()) {
            (_, Some(MeterState::Log(log))) if cost > 0 => log.add(now, cost),
            (Rule::Bucket(_, bucket), Some(MeterState::Level(level))) => level.charge(bucket, cost),
            _ => {}
        }
    }

    /// Charges `cost` to the meter, with or without room; the caller updates the counts.
    pub(crate) fn report(&mut self, cost: u64) {
        let now = self.now;
        match (self.rule, self.held.as_deref_mut()) {
            (_, Some(MeterState::Log(log))) if cost > 0 => log.report(now, cost),
            (Rule::Bucket(_, bucket), Some(MeterState::Level(level))) => level.report(bucket, cost),
            _ => {}
        }
    }

    /// Refunds `amount`, which was used at `used_by` or before: of a log the oldest entries, of a bucket what can
    /// still be in it.
    pub(crate) fn refund(&mut self, amount: u64, used_by: StoreTime) {
        let now = self.now;
        match (self.rule, self.held.as_deref_mut()) {
            (_, Some(MeterState::Log(log))) => log.refund(amount),
            (Rule::Bucket(_, bucket), Some(MeterState::Level(level))) => {
                level.refund(bucket, amount, used_by, now);
            }
            _ => {}
        }
    }

    /// Refunds `amount` of a hold that was made at `made`.
    pub(crate) fn refund_hold(&mut self, amount: u64, made: StoreTime) {
        match self.held.as_deref_mut() {
            Some(MeterState::Log(log)) => log.refund_at(amount, made),
            _ => self.refund(amount, made),
        }
    }

    /// The delay of a request that is admitted now.
    pub(crate) fn delay(&self) -> Micros {
        match self.rule {
            Rule::Bucket(_, bucket) if bucket.shapes => self.reset(),
            _ => Micros::ZERO,
        }
    }

    /// Time until there is room for `cost`, without other requests.
    pub(crate) fn wait(&self, cost: u64, ceiling: u64) -> Micros {
        let counts = self.totals;
        match (self.rule, self.held.as_deref()) {
            (Rule::SlidingWindow(window), _) => {
                sliding_window::wait(counts, *window, self.now, cost, ceiling)
            }
            (Rule::SlidingLog(window), Some(MeterState::Log(log))) => {
                log.wait(self.now, window.length, cost, ceiling)
            }
            (Rule::Bucket(_, bucket), Some(MeterState::Level(level))) => {
                let kept = bucket.capacity.saturating_sub(ceiling);
                level.wait(bucket, self.now, cost.saturating_add(kept))
            }
            _ => Micros::ZERO,
        }
    }

    /// Time until nothing counts as used any more, without further requests.
    pub(crate) fn reset(&self) -> Micros {
        let counts = self.totals;
        match (self.rule, self.held.as_deref()) {
            (Rule::SlidingWindow(window), _) => sliding_window::reset(counts, *window, self.now),
            (Rule::SlidingLog(window), Some(MeterState::Log(log))) => {
                log.reset(self.now, window.length)
            }
            (Rule::Bucket(_, bucket), Some(MeterState::Level(level))) => {
                level.reset(bucket, self.now)
            }
            _ => Micros::ZERO,
        }
    }
}
