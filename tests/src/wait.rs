//! Waits for conditions by polling.

use std::time::Duration;

use tokio::time::{self, Instant};

/// How long a test waits for an event before it fails. This only ends a test that hangs, and proves no latency.
pub const SOON: Duration = Duration::from_secs(60);
/// The polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Polls `probe` until it returns `Ok`, and returns that value.
///
/// # Panics
///
/// If that has not happened after `within`. The message has `what` was expected, and the last `Err`.
pub async fn eventually<T>(
    within: Duration,
    what: &str,
    mut probe: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    let deadline = Instant::now() + within;
    loop {
        // A poll that began in time counts.
        let is_last = Instant::now() >= deadline;
        match probe().await {
            Ok(found) => return found,
            Err(state) if is_last => panic!("not within {within:?}: {what}; at last: {state}"),
            Err(_) => time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// `Ok` if the condition holds, else the actual state.
pub fn ensure(holds: bool, state: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(state()) }
}
