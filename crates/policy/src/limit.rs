//! A limit: a quota per window, and how it is counted.

use alloc::boxed::Box;

use tidegate_model::{
    algorithm::{Bucket, Rule, WindowBounds},
    amount::MAX_COUNT,
    ids::LimitId,
    time::{CalendarUnit, Micros, StoreTime, Window, Zone},
};

use super::{Algorithm, Enforcement, StatusPattern};

/// The maximum quota: the largest count that every store represents exactly.
pub const MAX_QUOTA: u64 = MAX_COUNT;

/// Whether a limit counts usage per region or globally.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Scope {
    /// Each region counts separately.
    Region,
    /// All regions share one count.
    Global,
}

impl Scope {
    /// The name used in policy files and responses.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Region => "region",
            Self::Global => "global",
        }
    }
}

/// How a global limit treats usage in other regions that has not been replicated yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Consistency {
    /// Admit while the known usage, plus what others are expected to have admitted since, leaves room.
    Eventual,
    /// Admit only from the local region's share of the quota. Requires a fixed window.
    Strict,
}

impl Consistency {
    /// The name used in policy files and responses.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Eventual => "eventual",
            Self::Strict => "strict",
        }
    }

    /// Whether the quota is split among the regions.
    pub const fn is_strict(self) -> bool {
        matches!(self, Self::Strict)
    }
}

/// A quota per window.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limit {
    /// Unique within its policy.
    pub name: Box<str>,
    /// Its `id` setting, if that differs from the name. See [`stable_id`](Self::stable_id).
    pub explicit_id: Option<Box<str>>,
    /// The units allowed per window, up to [`MAX_QUOTA`]. Tiers and overrides can set it to 0, which denies every
    /// request.
    pub quota: u64,
    /// Which of a request's [`Costs`](super::Costs) it is charged. Without a unit, it is charged the request's cost.
    pub unit: Option<Box<str>>,
    /// A fixed length or a calendar unit.
    pub window: Window,
    /// The attribute with the date on which a caller's months or years begin. Its window is then anchored.
    pub anchor: Option<Box<str>>,
    /// How usage is counted.
    pub algorithm: Algorithm,
    /// Whether usage is counted per region or globally.
    pub scope: Scope,
    /// The consistency mode of a global limit. Regional limits are exact, and leave this at `Eventual`.
    pub consistency: Consistency,
    /// How long a check may wait for units that another region holds, up to [`MAX_WAIT`](super::MAX_WAIT).
    pub wait: Micros,
    /// How long to ban a caller who exceeds the limit. Always a fixed length.
    pub ban: Option<Window>,
    /// The usage thresholds that trigger an event, in millionths of the capacity and in ascending order.
    pub notify: Box<[u32]>,
    /// Whether its usage is money, which only a credential and an explicit request may lower or discard.
    pub billed: bool,
    /// Whether its usage can be split by day.
    pub keeps_days: bool,
    /// The response statuses for which its charge is refunded, in ascending order.
    pub free_statuses: Box<[StatusPattern]>,
    /// Whether rate limit headers may show it.
    pub headers: bool,
    /// How it handles usage beyond the quota. Only tiers and overrides change this from `Deny`.
    pub enforcement: Enforcement,
    /// The hash of the limit's identity and spec. See [`LimitId`].
    pub id: LimitId,
}

impl Limit {
    /// Returns the bucket parameters, if the algorithm has any.
    pub const fn bucket(&self) -> Option<Bucket> {
        match self.algorithm {
            Algorithm::TokenBucket(bucket) | Algorithm::LeakyBucket(bucket) => Some(bucket),
            Algorithm::FixedWindow
            | Algorithm::SlidingWindow
            | Algorithm::SlidingLog
            | Algorithm::Concurrency => None,
        }
    }

    /// The days into which its usage is split, if it keeps any. Without a time zone, they are in UTC.
    pub fn days(&self) -> Option<Window> {
        if !self.keeps_days {
            return None;
        }
        let zone = self.window.unit().map(|(_, zone)| zone).or_else(|| Zone::named("UTC"))?;
        Some(Window::calendar(CalendarUnit::Day, zone))
    }

    /// Whether it shapes traffic: admitted requests get a delay.
    pub fn shapes(&self) -> bool {
        self.bucket().is_some_and(|bucket| bucket.shapes)
    }

    /// The most that can be used at a time: the burst of a bucket, else the quota.
    pub const fn capacity(&self) -> u64 {
        match self.bucket() {
            Some(bucket) => bucket.capacity,
            None => self.quota,
        }
    }

    /// The most that can be used in one window.
    pub const fn max_per_window(&self) -> u64 {
        match self.algorithm {
            Algorithm::TokenBucket(bucket) | Algorithm::LeakyBucket(bucket) => {
                self.quota.saturating_add(bucket.capacity)
            }
            Algorithm::FixedWindow
            | Algorithm::SlidingWindow
            | Algorithm::SlidingLog
            | Algorithm::Concurrency => self.quota,
        }
    }

    /// The store's rule for a window that starts at `starts` by the store's clock. `None` for fixed windows and
    /// concurrency limits, which need no more than counts and holds.
    pub const fn rule(&self, starts: StoreTime) -> Option<Rule> {
        let window = WindowBounds { starts, length: self.window.nominal_length() };
        match self.algorithm {
            Algorithm::FixedWindow | Algorithm::Concurrency => None,
            Algorithm::SlidingWindow => Some(Rule::SlidingWindow(window)),
            Algorithm::SlidingLog => Some(Rule::SlidingLog(window)),
            Algorithm::TokenBucket(bucket) | Algorithm::LeakyBucket(bucket) => {
                Some(Rule::Bucket(window, bucket))
            }
        }
    }

    /// The time it takes for the whole capacity to become available again, rounded up: a bucket's drain time, or else
    /// the window length.
    pub fn refill_time(&self) -> Micros {
        let length = self.window.nominal_length();
        match self.bucket() {
            // A blocked caller has no rate to divide by.
            Some(bucket) if self.quota > 0 => {
                let time = u128::from(length.0) * u128::from(bucket.capacity);
                Micros(time.div_ceil(u128::from(self.quota)) as u64)
            }
            _ => length,
        }
    }

    /// Whether this is a global `eventual` limit, whose decisions include a forecast of other regions' usage.
    pub const fn is_eventual(&self) -> bool {
        matches!((self.scope, self.consistency), (Scope::Global, Consistency::Eventual))
    }

    /// Whether the quota is split among the regions. A strict limit is always a global fixed window.
    pub const fn is_strict(&self) -> bool {
        self.consistency.is_strict()
    }
}
