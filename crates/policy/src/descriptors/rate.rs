//! Rates as Envoy states them: a number of requests, and a unit of time.

use alloc::{format, string::String};

use tidegate_model::time::{Micros, Window};

/// A unit of time of Envoy's API. Each has a fixed length, and its windows are aligned to 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TimeUnit {
    /// One second.
    Second,
    /// 60 seconds.
    Minute,
    /// 60 minutes.
    Hour,
    /// 24 hours.
    Day,
    /// 7 days, starting on Thursday.
    Week,
    /// 30 days.
    Month,
    /// 365 days.
    Year,
}

impl TimeUnit {
    /// All units, the shortest first.
    pub const ALL: [Self; 7] =
        [Self::Second, Self::Minute, Self::Hour, Self::Day, Self::Week, Self::Month, Self::Year];

    /// The name used in descriptor files.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Second => "second",
            Self::Minute => "minute",
            Self::Hour => "hour",
            Self::Day => "day",
            Self::Week => "week",
            Self::Month => "month",
            Self::Year => "year",
        }
    }

    /// The length of the unit.
    pub const fn length(self) -> Micros {
        const DAY_SECONDS: u64 = 86_400;
        Micros::from_secs(match self {
            Self::Second => 1,
            Self::Minute => 60,
            Self::Hour => 3_600,
            Self::Day => DAY_SECONDS,
            Self::Week => 7 * DAY_SECONDS,
            Self::Month => 30 * DAY_SECONDS,
            Self::Year => 365 * DAY_SECONDS,
        })
    }
}

/// A quota for each fixed window, such as 10 in 5 minutes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Rate {
    /// The unit of the window.
    pub unit: TimeUnit,
    /// The window length in units. Always 1 in files.
    pub multiplier: u32,
    /// The units allowed per window. 0 denies every request.
    pub quota: u32,
}

impl Rate {
    /// Returns the window, or `None` if it would be empty or longer than [`Window::MAX`].
    pub(super) fn window(self) -> Option<Window> {
        Window::new(Micros(self.unit.length().0.checked_mul(self.multiplier.into())?))
    }

    /// `minute`, or `5-minute`.
    pub(super) fn window_name(self) -> String {
        match self.multiplier {
            1 => self.unit.as_str().into(),
            several => format!("{several}-{}", self.unit.as_str()),
        }
    }
}
