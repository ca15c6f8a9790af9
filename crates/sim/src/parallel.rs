//! Runs several scenarios with one seed, on several threads.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
};

use crate::{
    ledger::TooManyWindowsError, report::RunReport, run_with_progress, scenario::Scenario,
};

/// Returns the reports in the order of the scenarios. `progress` receives how much of all is done, in percent.
pub(crate) fn run_all(
    scenarios: &[&Scenario],
    seed: u64,
    threads: usize,
    progress: impl Fn(usize) + Sync,
) -> Result<Vec<RunReport>, TooManyWindowsError> {
    let results: Vec<_> = scenarios.iter().map(|_| OnceLock::new()).collect();
    let (next, steps) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let step = || {
        let steps = steps.fetch_add(1, Ordering::Relaxed) + 1;
        if steps % results.len() == 0 {
            progress(steps / results.len());
        }
    };
    let take = || scenarios.iter().zip(&results).nth(next.fetch_add(1, Ordering::Relaxed));
    thread::scope(|scope| {
        for _ in 0..threads.max(1).min(results.len()) {
            scope.spawn(|| {
                while let Some((scenario, result)) = take() {
                    result.get_or_init(|| run_with_progress(scenario, seed, step));
                }
            });
        }
    });
    results.into_iter().filter_map(OnceLock::into_inner).collect()
}
