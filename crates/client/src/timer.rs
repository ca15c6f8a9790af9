//! A timer for timeouts that measure the peer rather than this process.
//!
//! With a plain timer, a burst of requests that blocks the runtime would make its own checks time
//! out, and would then pass by failing open.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// A timeout is split into this many ticks. The runtime polls for I/O between any two of them, and
/// a stall of any length affects only one.
const TICKS: u32 = 10;
/// A tick that fires later than this shows that the runtime was stalled.
const MAX_LATENESS: Duration = Duration::from_millis(50);
/// Lets a permanently overloaded process still detect a frozen node. A call to a healthy node needs
/// far fewer turns of the runtime.
const MAX_REPEATED_TICKS: u32 = 20;

/// Completes when the runtime has been responsive for `duration`.
pub(crate) async fn sleep_excluding_stalls(duration: Duration) {
    let mut counted = 0;
    let mut repeated = 0;
    while counted < TICKS {
        let due = Instant::now() + duration / TICKS;
        sleep_until(due).await;
        if due.elapsed() > MAX_LATENESS && repeated < MAX_REPEATED_TICKS {
            repeated += 1;
        } else {
            counted += 1;
        }
    }
}
