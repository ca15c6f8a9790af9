//! Rate limiting algorithms, which determine how past usage counts against the next request. Each module gives its
//! formula.
//!
//! Every record counts usage in the current and previous window, which is all that fixed and sliding windows need.
//! Buckets and logs also keep a [`Meter`], which the store updates according to each command's [`Rule`]. Regions
//! therefore exchange the same counts for every algorithm, plus the level for buckets.
//!
//! All times use the store's clock. A meter records when it was last read and adjusts if the clock steps back. Windows
//! need no adjustment, since their IDs only increase.
//!
//! All values are integers below 2^53, so that the Redis Lua script represents them exactly.

use crate::time::{Micros, StoreTime};

pub use bucket::{Bucket, Level, MAX_DRAINS};
pub use sliding_log::{MAX_QUOTA as MAX_LOG_QUOTA, SlidingLog};

pub mod bucket;
pub mod sliding_log;
pub mod sliding_window;

/// The algorithm and parameters of a limit that needs more than the current window's count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Rule {
    /// Usage in the current window, plus a weighted share of the previous one.
    SlidingWindow(WindowBounds),
    /// Usage within one window's length.
    SlidingLog(WindowBounds),
    /// Usage that has not drained yet.
    Bucket(WindowBounds, Bucket),
}

/// An operation's window in the store's time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct WindowBounds {
    /// The start of the window, inclusive.
    pub starts: StoreTime,
    /// How long a window is.
    pub length: Micros,
}

impl WindowBounds {
    /// The end of the window, exclusive.
    pub fn ends(self) -> StoreTime {
        self.starts + self.length
    }
}

/// Per-key algorithm state that a record stores alongside its counts.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Meter {
    /// When it was last read, by the store's clock.
    pub at: StoreTime,
    /// The state as of `at`.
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
    /// The effective usage, rounded up.
    pub used: u64,
    /// For a denied operation, the time until it would pass given no other requests (meaningless if it never can). For
    /// an allowed one, the shaping delay or zero.
    pub wait: Micros,
    /// The time until usage falls to zero, given no further requests.
    pub reset: Micros,
}

/// A limit's state at one instant, as evaluated by a store transaction.
pub struct MeterReading<'a> {
    state: State<'a>,
    /// The store's clock.
    now: StoreTime,
    /// Net usage across all entries, in the record's newest and previous windows.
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

    /// Advances the meter from its last reading to `now`.
    ///
    /// If the store's clock stepped back, the real elapsed time is unknown. The size of the step is treated as elapsed,
    /// so that callers do not have to wait for the clock to catch up. An oscillating clock therefore drains a bucket in
    /// both directions.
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

    /// Heap usage in bytes.
    pub fn memory_bytes(&self) -> usize {
        match &self.held {
            MeterState::Level(_) => 0,
            MeterState::Log(log) => log.memory_bytes(),
        }
    }
}

impl<'a> MeterReading<'a> {
    /// Advances the meter to `now` and returns its state.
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

    /// Applies `growth` units that a merge added to the counts, used no later than `used_by`. `sent` and `is_recent`
    /// come from the store's `Merge`.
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
                    // If the store lost the entry, all of it looks new, so cap the growth at the sender's remaining
                    // level.
                    level.report(bucket, growth.min(sent.used(bucket)));
                } else if (sent.debt, sent.units) > (level.debt, level.units) {
                    **level = sent;
                }
            }
            State::Log(..) | State::SlidingWindow(_) | State::Missing => {}
        }
    }

    /// Resets the meter, leaving the counts unchanged.
    pub fn clear(&mut self) {
        match &mut self.state {
            State::Bucket(_, level) => (level.units, level.debt) = (0, 0),
            State::Log(_, log) => **log = SlidingLog::default(),
            State::SlidingWindow(_) | State::Missing => {}
        }
    }

    /// The effective usage, rounded up.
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

    /// Charges `cost` to the meter even if it exceeds the limit. The caller updates the counts.
    pub fn report(&mut self, cost: u64) {
        let now = self.now;
        match &mut self.state {
            State::Log(_, log) if cost > 0 => log.report(now, cost),
            State::Bucket(bucket, level) => level.report(bucket, cost),
            State::Log(..) | State::SlidingWindow(_) | State::Missing => {}
        }
    }

    /// Refunds `amount`, which was used no later than `used_by`. A log refunds its oldest entries, and a bucket refunds
    /// at most what may not have drained yet.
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

    /// The time until usage falls to zero, given no further requests.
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
