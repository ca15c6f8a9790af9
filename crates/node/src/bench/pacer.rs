//! Wakes the load at the instants at which requests are due.
//!
//! A thread that sleeps wakes within some 50 µs. The runtime's timers count whole milliseconds: longer than many an
//! answer takes, and it would be counted as the node's latency.

use std::{
    io,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use tokio::sync::Notify;

/// More wake-ups than this would cost more than they gain.
const SHORTEST: Duration = Duration::from_micros(100);
/// So that the pacer ends in time.
const LONGEST: Duration = Duration::from_millis(100);

/// Starts a thread that notifies every `period` from `start` on, or often enough. It ends when the result is dropped.
#[expect(clippy::disallowed_methods, reason = "the thread is its own and serves no task")]
pub(super) fn start(start: Instant, period: Duration) -> io::Result<Arc<Notify>> {
    let period = period.clamp(SHORTEST, LONGEST);
    let wake = Arc::new(Notify::new());
    let weak = Arc::downgrade(&wake);
    thread::Builder::new().name("pacer".into()).spawn(move || {
        let mut next = start;
        while let Some(wake) = weak.upgrade() {
            wake.notify_one();
            next += period;
            match next.checked_duration_since(Instant::now()) {
                Some(rest) => thread::sleep(rest),
                // Behind schedule: one wake-up serves all that is due.
                None => next = Instant::now(),
            }
        }
    })?;
    Ok(wake)
}
