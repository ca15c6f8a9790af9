//! The order in which the checks of a batch run.
//!
//! Checks of one caller run one after the other, as if sent one by one. Others run concurrently.

use std::{
    collections::HashMap,
    future::{Future, poll_fn},
    pin::Pin,
    task::Poll,
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tidegate_core::ids::Caller;

/// The most checks of one batch that wait for the store at one time.
const MAX_IN_FLIGHT: usize = 64;
/// After this many checks that did not wait, other tasks get their turn.
pub(super) const CHECKS_PER_YIELD: usize = 128;
/// The steps of matching that count as one unit of Tokio's cooperative budget. A task has 128 units in each turn.
const STEPS_PER_UNIT: u64 = 256;

/// Gives other tasks their turns, in proportion to the steps that matching a check takes.
///
/// Tokio's budget belongs to the task. So unlike `yield_now`, this also holds up the concurrent checks of the batch.
pub(super) async fn yield_for_steps(steps: u64) {
    for _ in 0..steps / STEPS_PER_UNIT {
        tokio::task::coop::consume_budget().await;
    }
}

/// Runs `count` checks, and returns their results in order. `check` runs the check with an index, and `callers` returns
/// the callers that it counts for.
pub(super) async fn run_in_order<T, F: Future<Output = T>>(
    count: usize,
    callers: impl Fn(usize) -> Vec<Caller>,
    check: impl Fn(usize) -> F,
) -> Vec<T> {
    let mut results = Vec::with_capacity(count);
    for index in 0..count {
        if index % CHECKS_PER_YIELD == CHECKS_PER_YIELD - 1 {
            tokio::task::yield_now().await;
        }
        let mut running = Box::pin(check(index));
        match poll_fn(|cx| Poll::Ready(running.as_mut().poll(cx))).await {
            Poll::Ready(result) => results.push(result),
            // The store does not answer at once: from here on, waits overlap.
            Poll::Pending => {
                let order = BatchOrder::new((index..count).map(callers));
                let rest = run_concurrently(order, running, |offset| check(index + offset));
                results.extend(rest.await);
                break;
            }
        }
    }
    results
}

/// Runs the checks of `order`; `first`, the first of them, waits already.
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

/// Which checks may begin: those whose callers' earlier checks have finished.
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
    fn new(callers: impl Iterator<Item = Vec<Caller>>) -> Self {
        let mut latest: HashMap<Caller, usize> = HashMap::new();
        let mut checks: Vec<Dependencies> = Vec::new();
        for (index, callers) in callers.enumerate() {
            checks.push(Dependencies::default());
            for caller in callers {
                // A check may count twice for one caller.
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

    /// Answers a check only when the test allows it.
    #[derive(Default)]
    struct SlowStore {
        /// Checks that have begun and have no answer.
        waiting: Mutex<BTreeMap<usize, Arc<Notify>>>,
        /// All checks, in the order in which they began.
        begun: Mutex<Vec<usize>>,
    }

    impl SlowStore {
        async fn check(&self, index: usize, is_fast: bool) -> usize {
            self.begun.lock().push(index);
            if !is_fast {
                let answered = Arc::new(Notify::new());
                self.waiting.lock().insert(index, Arc::clone(&answered));
                answered.notified().await;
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

    /// Begins a batch, given the callers of each check; the store answers those of caller `f` at once.
    fn begin(store: &Arc<SlowStore>, checks: &'static [&'static str]) -> JoinHandle<Vec<usize>> {
        let store = Arc::clone(store);
        let callers = |index: usize| -> Vec<Caller> {
            checks[index].bytes().map(|name| Caller([name.into(), 0])).collect()
        };
        tokio::spawn(async move {
            let check = |index: usize| store.check(index, checks[index] == "f");
            run_in_order(checks.len(), callers, check).await
        })
    }

    #[tokio::test]
    async fn checks_of_one_caller_run_one_after_the_other_and_others_concurrently() {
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
