//! Schedules the checks in a batch.
//!
//! Checks that share a caller are decided as if sent one by one. Those with the very same callers form a *pipeline*: they
//! are sent together, and the store keeps their order. Any others that share one wait for each other.

use std::{
    future::{Future, poll_fn},
    pin::Pin,
    task::Poll,
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use hashbrown::HashMap;
use tidegate_core::ids::Caller;

/// Maximum in-flight checks per batch.
pub(super) const MAX_IN_FLIGHT: usize = 64;
/// Maximum checks in a pipeline, which is about what one call to Redis holds.
const MAX_PIPELINE: usize = 32;
/// Yield to other tasks after this many checks that completed without waiting.
pub(super) const CHECKS_PER_YIELD: usize = 128;
/// Matching steps per unit of Tokio's cooperative budget. A task gets 128 units per poll.
const STEPS_PER_UNIT: u64 = 256;

/// Consumes cooperative budget in proportion to the work of matching a check.
///
/// The budget is per task, so unlike `yield_now` this also pauses the batch's other checks.
pub(super) async fn yield_for_steps(steps: u64) {
    for _ in 0..steps / STEPS_PER_UNIT {
        tokio::task::coop::consume_budget().await;
    }
}

/// Groups checks into pipelines, in the order of their first checks. `callers` has those that each one charges.
///
/// A pipeline is no longer than its caller's earlier ones together. So a first reply can reveal a credit, and a caller
/// that is over its limit is soon denied without the store.
pub(super) fn pipelines(
    callers: &[Vec<Caller>],
    may_share: impl Fn(usize) -> bool,
) -> Vec<Vec<usize>> {
    let mut latest: HashMap<Caller, usize> = HashMap::with_capacity(callers.len());
    let mut pipelines: Vec<Vec<usize>> = Vec::with_capacity(callers.len());
    let mut checks_before: Vec<usize> = Vec::with_capacity(callers.len());
    for (index, own) in callers.iter().enumerate() {
        let is_alike = |at: &usize| {
            let first = pipelines[*at][0];
            callers[first] == *own
                && own.iter().all(|caller| latest.get(caller) == Some(at))
                && may_share(first)
                && may_share(index)
        };
        let previous = own.first().and_then(|caller| latest.get(caller).copied()).filter(is_alike);

        let has_room = |at: &usize| pipelines[*at].len() < checks_before[*at].min(MAX_PIPELINE);
        if let Some(at) = previous.filter(has_room) {
            pipelines[at].push(index);
        } else {
            checks_before.push(previous.map_or(0, |at| checks_before[at] + pipelines[at].len()));
            latest.extend(own.iter().map(|caller| (*caller, pipelines.len())));
            pipelines.push(vec![index]);
        }
    }
    pipelines
}

/// Runs checks and returns their results in order. `check` runs the check at an index, and `callers` has those that each
/// one charges.
pub(super) async fn run_in_order<T, F: Future<Output = T>>(
    callers: &[&[Caller]],
    check: impl Fn(usize) -> F,
) -> Vec<T> {
    let mut results = Vec::with_capacity(callers.len());
    for index in 0..callers.len() {
        if index % CHECKS_PER_YIELD == CHECKS_PER_YIELD - 1 {
            tokio::task::yield_now().await;
        }
        let mut running = Box::pin(check(index));
        match poll_fn(|cx| Poll::Ready(running.as_mut().poll(cx))).await {
            Poll::Ready(result) => results.push(result),
            // The store did not respond immediately, so run the rest concurrently.
            Poll::Pending => {
                let order = BatchOrder::new(&callers[index..]);
                let rest = run_concurrently(order, running, |offset| check(index + offset));
                results.extend(rest.await);
                break;
            }
        }
    }
    results
}

/// Runs the checks in `order`. The first one has already started, as `first`.
async fn run_concurrently<T, F: Future<Output = T>>(
    mut order: BatchOrder,
    first: Pin<Box<F>>,
    check: impl Fn(usize) -> F,
) -> impl Iterator<Item = T> {
    let mut results: Vec<Option<T>> = order.checks.iter().map(|_| None).collect();
    let mut first = Some(first);
    let mut in_flight = FuturesUnordered::new();
    loop {
        while in_flight.len() < MAX_IN_FLIGHT
            && let Some(index) = order.ready.pop()
        {
            let begun = if index == 0 { first.take() } else { None };
            let check = &check;
            in_flight.push(async move {
                let result = match begun {
                    Some(begun) => begun.await,
                    None => check(index).await,
                };
                (index, result)
            });
        }
        let Some((index, result)) = in_flight.next().await else { break };
        results[index] = Some(result);
        order.finish(index);
    }
    drop(in_flight);
    results.into_iter().flatten()
}

/// A dependency graph in which each check waits for earlier checks that share a caller.
struct BatchOrder {
    checks: Vec<Dependencies>,
    /// Checks that may begin now; the earliest is last.
    ready: Vec<usize>,
}

/// How one check depends on others.
#[derive(Default)]
struct Dependencies {
    /// How many earlier checks it still waits for.
    unfinished: usize,
    /// The later checks that wait for it.
    followers: Vec<usize>,
}

impl BatchOrder {
    /// The order of checks, given the callers of each.
    fn new(callers: &[&[Caller]]) -> Self {
        let mut latest: HashMap<Caller, usize> = HashMap::with_capacity(callers.len());
        let mut checks: Vec<Dependencies> = Vec::with_capacity(callers.len());
        for (index, callers) in callers.iter().enumerate() {
            checks.push(Dependencies::default());
            for &caller in *callers {
                // A check may list the same caller twice.
                if let Some(before) = latest.insert(caller, index).filter(|before| *before != index)
                {
                    checks[before].followers.push(index);
                    checks[index].unfinished += 1;
                }
            }
        }
        let ready =
            (0..checks.len()).rev().filter(|index| checks[*index].unfinished == 0).collect();
        Self { checks, ready }
    }

    fn finish(&mut self, index: usize) {
        for follower in std::mem::take(&mut self.checks[index].followers) {
            let unfinished = &mut self.checks[follower].unfinished;
            *unfinished -= 1;
            if *unfinished == 0 {
                self.ready.push(follower);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, sync::Arc};

    use parking_lot::Mutex;
    use tokio::{sync::Notify, task::JoinHandle};

    use super::*;

    /// A store that responds only when the test tells it to.
    #[derive(Default)]
    struct SlowStore {
        /// Checks awaiting a response.
        waiting: Mutex<BTreeMap<usize, Arc<Notify>>>,
        /// All checks, in the order in which they began.
        begun: Mutex<Vec<usize>>,
    }

    impl SlowStore {
        async fn check(&self, index: usize, is_fast: bool) -> usize {
            self.begun.lock().push(index);
            if !is_fast {
                let completed = Arc::new(Notify::new());
                self.waiting.lock().insert(index, Arc::clone(&completed));
                completed.notified().await;
            }
            index
        }

        fn respond(&self, index: usize) {
            self.waiting.lock().remove(&index).expect("the check waits").notify_one();
        }

        /// Lets all other tasks run, then returns which checks wait.
        async fn waiting(&self) -> Vec<usize> {
            for _ in 0..16 {
                tokio::task::yield_now().await;
            }
            self.waiting.lock().keys().copied().collect()
        }
    }

    /// Starts a batch, given each check's callers. Checks for caller `f` complete immediately.
    fn begin(store: &Arc<SlowStore>, checks: &'static [&'static str]) -> JoinHandle<Vec<usize>> {
        let store = Arc::clone(store);
        let callers = |index: usize| -> Vec<Caller> {
            checks[index].bytes().map(|name| Caller([name.into(), 0])).collect()
        };
        tokio::spawn(async move {
            let check = |index: usize| store.check(index, checks[index] == "f");
            let callers: Vec<_> = (0..checks.len()).map(callers).collect();
            run_in_order(&callers.iter().map(Vec::as_slice).collect::<Vec<_>>(), check).await
        })
    }

    #[tokio::test]
    async fn serializes_only_checks_that_share_a_caller() {
        let store = Arc::new(SlowStore::default());
        let results = begin(&store, &["f", "a", "b", "a", "bu", "uc", "", ""]);
        assert_eq!(store.waiting().await, [1, 2, 6, 7]);
        store.respond(2);
        assert_eq!(store.waiting().await, [1, 4, 6, 7], "the next of `b` begins, not that of `a`");
        store.respond(7);
        store.respond(1);
        assert_eq!(store.waiting().await, [3, 4, 6]);
        store.respond(4);
        assert_eq!(store.waiting().await, [3, 5, 6], "5 shares `u` with 4");
        for index in [3, 6, 5] {
            store.respond(index);
        }
        assert_eq!(results.await.unwrap(), [0, 1, 2, 3, 4, 5, 6, 7]);
        assert_eq!(*store.begun.lock(), [0, 1, 2, 6, 7, 4, 3, 5]);
    }

    #[test]
    fn pipeline_never_overtakes_a_check_that_shares_a_caller() {
        let checks = ["a", "a", "a", "b", "a", "a", "ab", "a", "", "", "x", "x", "x", "x"];
        let callers = checks.map(|names| names.bytes().map(|it| Caller([it.into(), 0])).collect());
        let mut found = pipelines(&callers, |index| checks[index] != "x");
        assert_eq!(found.remove(2), [2, 4]);
        assert_eq!(found, [0, 1, 3, 5, 6, 7, 8, 9, 10, 11, 12, 13].map(|index| [index]));
    }

    #[tokio::test]
    async fn at_most_64_checks_wait_for_the_store() {
        let store = Arc::new(SlowStore::default());
        let results = begin(&store, &[""; 100]);
        assert_eq!(store.waiting().await.len(), 64);
        store.respond(63);
        let waiting = store.waiting().await;
        assert_eq!((waiting.len(), waiting[63]), (64, 64));
        while let Some(first) = store.waiting().await.first() {
            store.respond(*first);
        }
        assert_eq!(results.await.unwrap(), (0..100).collect::<Vec<_>>());
    }
}
