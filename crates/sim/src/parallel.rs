//! Runs simulations on several threads.

use std::{
    ops::Range,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        atomic::{AtomicU64, Ordering},
        mpsc,
    },
    thread,
};

/// The capacity of the result channel.
const MAX_RESULTS: usize = 64;

/// Runs a job for each number on `threads` threads, and passes the results to `collect` in completion order.
pub fn for_each<T: Send>(
    numbers: Range<u64>,
    threads: usize,
    job: impl Fn(u64) -> T + Sync,
    mut collect: impl FnMut(u64, T),
) {
    let next = AtomicU64::new(numbers.start);
    let take = || Some(next.fetch_add(1, Ordering::Relaxed)).filter(|n| *n < numbers.end);
    let (sender, results) = mpsc::sync_channel(MAX_RESULTS);
    thread::scope(|scope| {
        for _ in 0..threads.max(1) {
            let sender = sender.clone();
            let take = &take;
            let job = &job;
            scope.spawn(move || {
                while let Some(number) = take() {
                    if sender.send((number, job(number))).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        results.into_iter().for_each(|(number, result)| collect(number, result));
    });
}

/// A caught panic.
#[derive(Debug, thiserror::Error)]
#[error("panicked: {}", payload.as_deref().unwrap_or("without a message"))]
pub struct Panic {
    payload: Option<String>,
}

/// Runs a function; a panic in it becomes an error with its message.
pub fn catch_panic<T>(run: impl FnOnce() -> T) -> Result<T, Panic> {
    // Unwind safety: any state that a panic leaves inconsistent is dropped.
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
        Panic { payload: text.map(String::from) }
    })
}
