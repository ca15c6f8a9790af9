//! Windows: the aligned, numbered periods of time that a quota is counted in.

use alloc::{format, string::String};

use super::{Anchor, CalendarUnit, ClusterTime, Micros, WindowId, Zone, calendar::MAX_WINDOW_ID};

/// How time is divided into windows: by a length, or by a unit of the calendar in a time zone.
///
/// Windows cover time without gap or overlap. By a length, window *n* is the time from `n * length` to `(n + 1) *
/// length` since 1970. By a unit, it is the *n*th day, week or month of local dates, and begins with the first instant
/// whose date is in it. Window 0 begins with 1970, wherever that falls. If a zone has skipped a date, the window of
/// that day is empty: it begins when the next one does, and holds no instant.
///
/// An [anchored](Self::anchored) month or year begins on each caller's own day, and has the number of the month or year
/// in which it begins. So every caller is in the calendar's window or in the one before, whatever its anchor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Window(WindowKind);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum WindowKind {
    /// Never zero.
    Length(Micros),
    Calendar(CalendarUnit, Zone, FirstDay),
}

/// The day on which a unit of the calendar begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum FirstDay {
    /// The calendar's, for all callers.
    Fixed,
    /// Each caller's own, which is not known here. Numbers and bounds are the calendar's.
    AnyAnchor,
    /// One caller's own.
    Anchor(Anchor),
}

impl Window {
    /// The shortest window that may be configured.
    pub const MIN: Micros = Micros::from_millis(1);
    /// The longest window that may be configured: 400 days.
    pub const MAX: Micros = Micros::from_secs(400 * 86_400);

    /// A window of this length, if it is within [`MIN`](Self::MIN) and [`MAX`](Self::MAX).
    pub fn new(length: Micros) -> Option<Self> {
        (Self::MIN..=Self::MAX).contains(&length).then_some(Self(WindowKind::Length(length)))
    }

    /// A window that is a unit of the calendar, by the dates of a zone.
    pub const fn calendar(unit: CalendarUnit, zone: Zone) -> Self {
        Self(WindowKind::Calendar(unit, zone, FirstDay::Fixed))
    }

    /// These windows, begun on each caller's own day. `None` unless they are months or years.
    pub const fn anchored(self) -> Option<Self> {
        match self.0 {
            WindowKind::Calendar(unit @ (CalendarUnit::Month | CalendarUnit::Year), zone, _) => {
                Some(Self(WindowKind::Calendar(unit, zone, FirstDay::AnyAnchor)))
            }
            _ => None,
        }
    }

    /// Whether its windows begin on each caller's own day.
    pub const fn is_anchored(self) -> bool {
        matches!(self.0, WindowKind::Calendar(.., FirstDay::AnyAnchor | FirstDay::Anchor(_)))
    }

    /// The windows of a caller with this anchor. Without one, or if they are not anchored, they stay as they are.
    #[must_use]
    #[inline]
    pub const fn at_anchor(self, anchor: Option<Anchor>) -> Self {
        match (anchor, self.0) {
            (Some(anchor), WindowKind::Calendar(unit, zone, FirstDay::AnyAnchor)) => {
                Self(WindowKind::Calendar(unit, zone, FirstDay::Anchor(anchor)))
            }
            _ => self,
        }
    }

    /// The windows as their limit has them, without a caller's anchor.
    #[inline]
    pub const fn for_any_anchor(self) -> Self {
        match self.0 {
            WindowKind::Calendar(unit, zone, FirstDay::Anchor(_)) => {
                Self(WindowKind::Calendar(unit, zone, FirstDay::AnyAnchor))
            }
            _ => self,
        }
    }

    /// The latest that these windows can be. That differs only if they are anchored, and the anchor is not known.
    #[must_use]
    #[inline]
    pub const fn latest(self) -> Self {
        self.at_anchor(Some(Anchor::LATEST))
    }

    /// The length of all its windows; `None` for units of the calendar, which differ.
    pub const fn length(self) -> Option<Micros> {
        match self.0 {
            WindowKind::Length(length) => Some(length),
            WindowKind::Calendar(..) => None,
        }
    }

    /// The unit and the zone, if it is a calendar's.
    pub const fn unit(self) -> Option<(CalendarUnit, Zone)> {
        match self.0 {
            WindowKind::Length(_) => None,
            WindowKind::Calendar(unit, zone, _) => Some((unit, zone)),
        }
    }

    /// The approximate length of its windows, never zero, for estimates in which an hour does not matter.
    pub const fn nominal_length(self) -> Micros {
        match self.0 {
            WindowKind::Length(length) => length,
            WindowKind::Calendar(unit, ..) => unit.nominal_length(),
        }
    }

    /// The length of one window. Zero only for a date that its zone has skipped.
    pub fn length_of(self, window_id: WindowId) -> Micros {
        match self.0 {
            WindowKind::Length(length) => length,
            WindowKind::Calendar(..) => self.end(window_id).since(self.start(window_id)),
        }
    }

    /// The number of the window that holds `now`.
    pub fn id_at(self, now: ClusterTime) -> WindowId {
        match self.0 {
            WindowKind::Length(length) => WindowId(now.0 / length.0),
            WindowKind::Calendar(unit, zone, first) => {
                let day = zone.day_at(now);
                let id = WindowId(unit.number_of(day));
                match first {
                    FirstDay::Anchor(anchor) if day < unit.anchor_day(id.0, anchor) => {
                        id.previous()
                    }
                    _ => id,
                }
            }
        }
    }

    /// The first instant of a window.
    pub fn start(self, window_id: WindowId) -> ClusterTime {
        match self.0 {
            WindowKind::Length(length) => ClusterTime(window_id.0.saturating_mul(length.0)),
            WindowKind::Calendar(..) if window_id.0 == 0 => ClusterTime(0),
            WindowKind::Calendar(..) if window_id.0 > MAX_WINDOW_ID => ClusterTime(u64::MAX),
            WindowKind::Calendar(unit, zone, FirstDay::Anchor(anchor)) => {
                zone.day_start(unit.anchor_day(window_id.0, anchor))
            }
            WindowKind::Calendar(unit, zone, _) => zone.day_start(unit.first_day(window_id.0)),
        }
    }

    /// The first instant after a window.
    pub fn end(self, window_id: WindowId) -> ClusterTime {
        self.start(window_id.next())
    }

    /// Until when counts of the window that ends at `end` are kept: as long as the window that begins there.
    pub fn kept_until(self, end: ClusterTime) -> ClusterTime {
        match self.0 {
            WindowKind::Length(length) => end + length,
            WindowKind::Calendar(..) => self.end(self.id_at(end)),
        }
    }

    /// Its part in the number of a limit's shape: a length in µs, or unit and zone.
    pub fn spec(self) -> String {
        match self.0 {
            WindowKind::Length(length) => format!("{}", length.0),
            WindowKind::Calendar(unit, zone, _) => {
                // With the calendar's counts, a new anchor would make last month a caller's running period.
                let anchored = if self.is_anchored() { " anchored" } else { "" };
                format!("{} {}{anchored}", unit.as_str(), zone.name())
            }
        }
    }
}

#[cfg(test)]
mod tests;
