//! Wakes the load generator when requests are due.
//!
//! A sleeping thread wakes within about 50 µs. Tokio's timers have millisecond resolution, which is longer than many
//! responses take and would inflate the measured latency.

use std::{
    io,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use tokio::sync::Notify;

/// Waking more often would cost more than it gains.
const MIN_PERIOD: Duration = Duration::from_micros(100);
/// Bounds how long the pacer takes to stop.
const MAX_PERIOD: Duration = Duration::from_millis(100);

/// Spawns a thread that notifies once per (clamped) `period` from `start`, until the returned handle is dropped.
#[expect(clippy::disallowed_methods, reason = "the thread is its own and serves no task")]
pub(super) fn start(start: Instant, period: Duration) -> io::Result<Arc<Notify>> {
    let period = period.clamp(MIN_PERIOD, MAX_PERIOD);
    let wake = Arc::new(Notify::new());
    let weak = Arc::downgrade(&wake);
    thread::Builder::new().name("pacer".into()).spawn(move || {
        let mut next = start;
        while let Some(wake) = weak.upgrade() {
            wake.notify_one();
            next += period;
            match next.checked_duration_since(Instant::now()) {
                Some(rest) => thread::sleep(rest),
                // Behind schedule. One wake-up covers all overdue requests.
                None => next = Instant::now(),
            }
        }
    })?;
    Ok(wake)
}
