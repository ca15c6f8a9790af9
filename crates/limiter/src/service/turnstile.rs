//! Lets the checks of batches start only as fast as the node can finish them.
//!
//! Tokio runs tasks in the order in which they became ready. If a few hundred batches each started all their checks, the
//! calls to Redis and their replies would wait for all that work, and the checks would be shed while Redis is idle. So only
//! a few checks start in each round of the runtime's queue. The others wait, unparsed and at no cost.
//!
//! A turn does not depend on Redis. If that is the bottleneck, rounds are short, and its scheduler sheds checks fairly.
//! But shedding takes as much CPU as deciding, and would starve a Redis that shares the node's cores. So a node that has
//! just shed a check pauses between rounds.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    runtime::Handle,
    sync::Semaphore,
    task,
    time::{self, Instant},
};

/// The checks that use up a round, which is about what two calls to Redis hold.
const ROUND: u32 = 64;
/// A yield that returns this soon has found no other work.
const IDLE_YIELD: Duration = Duration::from_micros(100);
/// Keeps a node that is saturated by single checks from starving batches.
const MAX_YIELDS: usize = 8;
/// How many rounds are paced after a check was shed.
const PACED_ROUNDS: u32 = 64;
/// The shortest time that Tokio can wait. A pair of workers takes about as long for a round.
const PAUSE: Duration = Duration::from_millis(1);

/// Admits up to two rounds of checks ahead of the tasks that are ready, in arrival order.
#[derive(Debug)]
pub(super) struct Turnstile {
    turns: Arc<Semaphore>,
    /// The turns that have been taken, and are not yet on their way back.
    taken: AtomicU32,
    /// The rounds that are still to be paced.
    paced: AtomicU32,
}

impl Default for Turnstile {
    fn default() -> Self {
        Self {
            turns: Arc::new(Semaphore::new(2 * ROUND as usize)),
            taken: AtomicU32::new(0),
            paced: AtomicU32::new(0),
        }
    }
}

impl Turnstile {
    /// Waits until this many checks may start.
    pub(super) async fn pass(&self, checks: usize) {
        let count = checks.min(ROUND as usize) as u32;
        self.turns.acquire_many(count).await.expect("it is never closed").forget();
        if self.taken.fetch_add(count, Relaxed) + count < ROUND {
            return;
        }

        let (turns, taken) = (Arc::clone(&self.turns), self.taken.swap(0, Relaxed));
        // A node with more workers pauses less often, so that it can still shed a larger flood.
        let pairs = Handle::current().metrics().num_workers().div_ceil(2);
        let paced = self.paced.try_update(Relaxed, Relaxed, |rounds| rounds.checked_sub(1));
        let pauses = paced.is_ok() && rand::random_range(0..pairs) == 0;
        tokio::spawn(async move {
            yield_to_others().await;
            if pauses {
                time::sleep(PAUSE).await;
            }
            turns.add_permits(taken as usize);
        });
    }

    /// Records that a check was shed.
    pub(super) fn handle_overload(&self) {
        self.paced.store(PACED_ROUNDS, Relaxed);
    }
}

/// Waits until this worker has nothing else to do, or has been through its queue a few times.
async fn yield_to_others() {
    for _ in 0..MAX_YIELDS {
        let started = Instant::now();
        task::yield_now().await;
        if started.elapsed() < IDLE_YIELD {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::try_join_all;

    use super::*;

    #[tokio::test]
    async fn other_tasks_run_between_rounds() {
        let turnstile = Arc::new(Turnstile::default());
        let started = Arc::new(AtomicU32::new(0));
        let batches = (0..200).map(|index| {
            let (turnstile, started) = (Arc::clone(&turnstile), Arc::clone(&started));
            let checks = 1 + index % ROUND;
            tokio::spawn(async move {
                turnstile.pass(checks as usize).await;
                started.fetch_add(checks, Relaxed);
            })
        });
        let batches: Vec<_> = batches.collect();

        while !batches.iter().all(task::JoinHandle::is_finished) {
            task::yield_now().await;
            assert!(started.swap(0, Relaxed) <= 4 * ROUND);
        }
        try_join_all(batches).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn rounds_are_paced_only_for_a_while_after_a_check_was_shed() {
        let turnstile = Turnstile::default();
        let time_of_rounds = async || {
            let began = Instant::now();
            for _ in 0..4 * PACED_ROUNDS {
                turnstile.pass(ROUND as usize).await;
            }
            began.elapsed()
        };

        assert_eq!(time_of_rounds().await, Duration::ZERO);
        turnstile.handle_overload();
        // Two rounds pause at a time.
        assert!(time_of_rounds().await >= PAUSE * (PACED_ROUNDS / 2 - 1));
        assert_eq!(time_of_rounds().await, Duration::ZERO);
    }
}
