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

pub use bucket::{Bucket, Level, MAX_DRAINS};
pub use sliding_log::{MAX_QUOTA as MAX_LOG_QUOTA, SlidingLog};

pub mod bucket;
pub mod sliding_log;
pub mod sliding_window;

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
    pub const fn window(&self) -> &WindowBounds {
        match self {
            Self::SlidingWindow(window) | Self::SlidingLog(window) | Self::Bucket(window, _) => {
                window
            }
        }
    }

    /// Whether a record keeps a [`Meter`] for it, which merges must update too.
    pub const fn has_meter(&self) -> bool {
        match self {
            Self::SlidingLog(_) | Self::Bucket(..) => true,
            Self::SlidingWindow(_) => false,
        }
    }

    /// Whether it reads the previous window's total. If so, only a record's newest window can be charged.
    pub const fn needs_previous_window(&self) -> bool {
        match self {
            Self::SlidingWindow(_) => true,
            Self::SlidingLog(_) | Self::Bucket(..) => false,
        }
    }

    /// Whether usage can still count after the next window ends. If so, the record is kept until it resets.
    pub const fn outlasts_windows(&self) -> bool {
        match self {
            Self::Bucket(..) => true,
            Self::SlidingWindow(_) | Self::SlidingLog(_) => false,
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
pub struct MeterReading<'a> {
    state: State<'a>,
    /// The store's clock.
    now: StoreTime,
    /// Net use of all entries in the record's newest window and in the one before it.
    totals: [u64; 2],
}

/// A rule paired with its state. Match it without wildcards, so that a new algorithm must define every operation.
enum State<'a> {
    SlidingWindow(&'a WindowBounds),
    Log(&'a WindowBounds, &'a mut SlidingLog),
    Bucket(&'a Bucket, &'a mut Level),
    /// The record has no meter of the rule's kind, so only the current window's total counts.
    Missing,
}

impl<'a> State<'a> {
    fn new(rule: &'a Rule, held: Option<&'a mut MeterState>) -> Self {
        match (rule, held) {
            (Rule::SlidingWindow(window), _) => Self::SlidingWindow(window),
            (Rule::SlidingLog(window), Some(MeterState::Log(log))) => Self::Log(window, log),
            (Rule::Bucket(_, bucket), Some(MeterState::Level(level))) => {
                Self::Bucket(bucket, level)
            }
            (Rule::SlidingLog(_) | Rule::Bucket(..), _) => Self::Missing,
        }
    }
}

impl Meter {
    /// The meter of an unused key; `None` for sliding windows, which need counts only.
    pub fn new(rule: &Rule, at: StoreTime) -> Option<Self> {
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
    pub fn move_to(&mut self, rule: &Rule, now: StoreTime) {
        let earlier = self.at.min(now);
        let later = self.at.max(now);
        match State::new(rule, Some(&mut self.held)) {
            State::Log(window, log) => {
                if now < self.at {
                    // Once to keep the entries' ages, and once more to age them by the step.
                    log.move_back(self.at.since(now).times(2));
                }
                log.forget(now, window.length);
            }
            State::Bucket(bucket, level) => {
                level.drain(bucket, earlier, later);
            }
            State::SlidingWindow(_) | State::Missing => {}
        }
        self.at = now;
    }

    /// Heap bytes that it owns.
    pub fn memory_bytes(&self) -> usize {
        match &self.held {
            MeterState::Level(_) => 0,
            MeterState::Log(log) => log.memory_bytes(),
        }
    }
}

impl<'a> MeterReading<'a> {
    /// The state at `now`, to which the meter is moved.
    pub fn new(
        rule: &'a Rule,
        now: StoreTime,
        meter: Option<&'a mut Meter>,
        totals: [u64; 2],
    ) -> Self {
        let held = meter.map(|meter| {
            meter.move_to(rule, now);
            &mut meter.held
        });
        Self { state: State::new(rule, held), now, totals }
    }

    /// Takes `growth` units by which a merge has raised the counts; they were used at `used_by` or before. `sent` and
    /// `is_recent` are those of the store's `Merge`.
    pub fn merge(&mut self, growth: u64, used_by: StoreTime, sent: Option<Level>, is_recent: bool) {
        let now = self.now;
        match &mut self.state {
            State::Log(window, log) if growth > 0 => {
                log.report(used_by, growth);
                log.forget(now, window.length);
            }
            State::Bucket(bucket, level) => {
                let Some(sent) = sent else { return };
                if is_recent {
                    // A store that has lost the entry takes all of it for new. The sender's level has what is left.
                    level.report(bucket, growth.min(sent.used(bucket)));
                } else if (sent.debt, sent.units) > (level.debt, level.units) {
                    **level = sent;
                }
            }
            State::Log(..) | State::SlidingWindow(_) | State::Missing => {}
        }
    }

    /// Forgets all that the meter holds. Counts are not part of it.
    pub fn clear(&mut self) {
        match &mut self.state {
            State::Bucket(_, level) => (level.units, level.debt) = (0, 0),
            State::Log(_, log) => **log = SlidingLog::default(),
            State::SlidingWindow(_) | State::Missing => {}
        }
    }

    /// What counts as used, rounded up.
    pub fn used(&self) -> u64 {
        let [current, previous] = self.totals;
        match &self.state {
            State::SlidingWindow(window) => {
                let weight = sliding_window::weight(previous, **window, self.now);
                current.saturating_add(weight)
            }
            State::Log(_, log) => log.sum(),
            State::Bucket(bucket, level) => level.used(bucket),
            State::Missing => current,
        }
    }

    /// Whether there is room for `cost` under `ceiling`.
    pub fn has_capacity(&self, cost: u64, ceiling: u64) -> bool {
        match &self.state {
            State::Bucket(bucket, level) => level
                .has_capacity(bucket, cost.saturating_add(bucket.capacity.saturating_sub(ceiling))),
            State::Log(..) | State::SlidingWindow(_) | State::Missing => {
                self.used().saturating_add(cost) <= ceiling
            }
        }
    }

    /// Charges `cost` to the meter; the caller updates the counts.
    pub fn charge(&mut self, cost: u64) {
        let now = self.now;
        match &mut self.state {
            State::Log(_, log) if cost > 0 => log.add(now, cost),
            State::Bucket(bucket, level) => level.charge(bucket, cost),
            State::Log(..) | State::SlidingWindow(_) | State::Missing => {}
        }
    }

    /// Charges `cost` to the meter, with or without room; the caller updates the counts.
    pub fn report(&mut self, cost: u64) {
        let now = self.now;
        match &mut self.state {
            State::Log(_, log) if cost > 0 => log.report(now, cost),
            State::Bucket(bucket, level) => level.report(bucket, cost),
            State::Log(..) | State::SlidingWindow(_) | State::Missing => {}
        }
    }

    /// Refunds `amount`, which was used at `used_by` or before: of a log the oldest entries, of a bucket what can
    /// still be in it.
    pub fn refund(&mut self, amount: u64, used_by: StoreTime) {
        let now = self.now;
        match &mut self.state {
            State::Log(_, log) => log.refund(amount),
            State::Bucket(bucket, level) => {
                level.refund(bucket, amount, used_by, now);
            }
            State::SlidingWindow(_) | State::Missing => {}
        }
    }

    /// Refunds `amount` of a hold that was made at `made`.
    pub fn refund_hold(&mut self, amount: u64, made: StoreTime) {
        match &mut self.state {
            State::Log(_, log) => log.refund_at(amount, made),
            State::Bucket(..) | State::SlidingWindow(_) | State::Missing => {
                self.refund(amount, made);
            }
        }
    }

    /// The delay of a request that is admitted now.
    pub fn delay(&self) -> Micros {
        match &self.state {
            State::Bucket(bucket, _) if bucket.shapes => self.reset(),
            State::Bucket(..) | State::Log(..) | State::SlidingWindow(_) | State::Missing => {
                Micros::ZERO
            }
        }
    }

    /// Time until there is room for `cost`, without other requests.
    pub fn wait(&self, cost: u64, ceiling: u64) -> Micros {
        let counts = self.totals;
        match &self.state {
            State::SlidingWindow(window) => {
                sliding_window::wait(counts, **window, self.now, cost, ceiling)
            }
            State::Log(window, log) => log.wait(self.now, window.length, cost, ceiling),
            State::Bucket(bucket, level) => {
                let kept = bucket.capacity.saturating_sub(ceiling);
                level.wait(bucket, self.now, cost.saturating_add(kept))
            }
            State::Missing => Micros::ZERO,
        }
    }

    /// Time until nothing counts as used any more, without further requests.
    pub fn reset(&self) -> Micros {
        let counts = self.totals;
        match &self.state {
            State::SlidingWindow(window) => sliding_window::reset(counts, **window, self.now),
            State::Log(window, log) => log.reset(self.now, window.length),
            State::Bucket(bucket, level) => level.reset(bucket, self.now),
            State::Missing => Micros::ZERO,
        }
    }
}
