//! A node's access to its region's store: core's [`Scheduler`], and the state needed to drive it.

use tidegate_core::store_guard::{KnownCallers, Scheduler, SchedulerSettings};

use crate::{queue::SimTime, rng::RandomStream, scenario::StoreSettings};

/// The size of the table of known callers. It is smaller than a real node's, so that a short flood overruns it.
const KNOWN_CALLER_SETS: usize = 1_024;

/// One incarnation's store guard.
pub(crate) struct SimStoreGuard {
    /// Its payloads are keys into the simulation's table of jobs.
    pub scheduler: Scheduler<usize>,
    pub known_callers: KnownCallers,
    /// Whether the scheduler was last told that the store is reachable.
    pub is_reachable: bool,
    /// When the timer for the next expiring job fires.
    pub poll_at: Option<SimTime>,
    /// The jobs with a deadline that the scheduler has accepted.
    pub accepted: u64,
}

impl SimStoreGuard {
    /// Creates a guard for a store that is not yet connected.
    pub(crate) fn new(settings: &StoreSettings, random: RandomStream) -> Self {
        let StoreSettings { breaker, max_calls, timeout, .. } = *settings;
        let settings = SchedulerSettings { breaker, max_calls, timeout };
        Self {
            scheduler: Scheduler::new(settings, Box::new(random.into_rng())),
            known_callers: KnownCallers::new(KNOWN_CALLER_SETS),
            is_reachable: false,
            poll_at: None,
            accepted: 0,
        }
    }
}
