//! Windows: the aligned, numbered periods of time that a quantity is counted in.

use alloc::{format, string::String};

use super::{CalendarUnit, ClusterTime, Micros, WindowId, Zone, calendar::WINDOW_ID_MAX};

/// How time is divided into windows: by a length, or by a unit of the calendar in a time zone.
///
/// Windows cover time without gap or overlap. By a length, window *n* is the time from `n * length` to `(n + 1) *
/// length` since 1970. By a unit, it is the *n*th day, week or month of local dates, and begins with the first instant
/// whose date is in it. Window 0 begins with 1970, wherever that falls. If a zone has skipped a date, the window of
/// that day is empty: it begins when the next one does, and holds no instant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Window(WindowKind);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum WindowKind {
    /// Never zero.
    Length(Micros),
    Calendar(CalendarUnit, Zone),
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
        Self(WindowKind::Calendar(unit, zone))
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
            WindowKind::Calendar(unit, zone) => Some((unit, zone)),
        }
    }

    /// The approximate length of its windows, never zero, for estimates in which an hour does not matter.
    pub const fn usual_length(self) -> Micros {
        match self.0 {
            WindowKind::Length(length) => length,
            WindowKind::Calendar(unit, _) => unit.usual_length(),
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
            WindowKind::Calendar(unit, zone) => WindowId(unit.number_of(zone.day_at(now))),
        }
    }

    /// The first instant of a window.
    pub fn start(self, window_id: WindowId) -> ClusterTime {
        match self.0 {
            WindowKind::Length(length) => ClusterTime(window_id.0.saturating_mul(length.0)),
            WindowKind::Calendar(..) if window_id.0 == 0 => ClusterTime(0),
            WindowKind::Calendar(..) if window_id.0 > WINDOW_ID_MAX => ClusterTime(u64::MAX),
            WindowKind::Calendar(unit, zone) => zone.day_start(unit.first_day(window_id.0)),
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
    pub(crate) fn shape(self) -> String {
        match self.0 {
            WindowKind::Length(length) => format!("{}", length.0),
            WindowKind::Calendar(unit, zone) => format!("{} {}", unit.as_str(), zone.name()),
        }
    }
}

#[cfg(test)]
mod tests;
