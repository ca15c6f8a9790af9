//! Translates a limit's window to the store's clock.

use crate::{
    clock::StoreClockOffset,
    ids::Key,
    policy::{Algorithm, Limit},
    store::{LimitKind, OpKind, Operation},
    time::{Micros, StoreTime, Window, WindowId},
};

/// Extra retention for records of `strict` limits. The record is the only full account of spending and transfers, so it
/// must survive the store's clock jumping ahead by up to this much.
const STRICT_RETENTION: Micros = Micros::from_secs(600);

/// How far a store's clock may be outside the planned window before the store requests another one.
const WINDOW_TOLERANCE: Micros = Micros::from_millis(500);

/// When an operation's window is valid, and when its record expires, by the store's clock.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WindowValidity {
    window_id: WindowId,
    pub(crate) starts: StoreTime,
    pub(crate) not_before: StoreTime,
    pub(crate) not_after: StoreTime,
    pub(crate) expires: StoreTime,
}

impl WindowValidity {
    pub(crate) fn of(window: Window, window_id: WindowId, clock: StoreClockOffset) -> Self {
        let (start, end) = (window.start(window_id), window.end(window_id));
        let starts = clock.store_time_of(start);
        let kept_until = window.kept_until(end);
        // After a clock was set back, windows take up to twice as long by the store's clock.
        let delay = clock.to_lose.min(kept_until.since(start));
        Self {
            window_id,
            starts,
            not_before: starts - WINDOW_TOLERANCE,
            not_after: clock.store_time_of(end) + WINDOW_TOLERANCE,
            // Redis rounds this up to seconds. Halfway between two, all nodes get the same result despite their offsets.
            expires: clock.store_time_of(kept_until) + delay + WINDOW_TOLERANCE.times(3),
        }
    }

    /// Extends the expiry for a limit whose records are kept longer.
    pub(crate) fn with_retention(self, is_strict: bool) -> Self {
        let kept = if is_strict { STRICT_RETENTION } else { Micros::ZERO };
        Self { expires: self.expires + kept, ..self }
    }

    /// Caps the validity at `deadline`.
    pub(crate) fn until(self, deadline: StoreTime) -> Self {
        Self { not_after: self.not_after.min(deadline), ..self }
    }

    /// Returns the limit's kind in this window, ignoring allocations.
    pub(crate) fn limit_kind(self, limit: &Limit) -> LimitKind {
        match limit.rule(self.starts) {
            Some(rule) => LimitKind::Meter(rule),
            None if limit.algorithm == Algorithm::Concurrency => LimitKind::Concurrency,
            None => LimitKind::Count,
        }
    }

    /// Builds an unenforced operation in this window.
    pub(crate) fn operation(self, key: Key, limit_kind: LimitKind, op_kind: OpKind) -> Operation {
        let Self { window_id, not_before, not_after, expires, .. } = self;
        let always_valid = Operation::new(key, window_id, limit_kind, op_kind);
        Operation { not_before, not_after, expires, enforce: false, ..always_valid }
    }
}
