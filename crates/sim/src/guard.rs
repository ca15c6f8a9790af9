//! Guards a node's calls to its region's store with core's circuit breaker and bound on calls ([`CallAdmission`]).
//! Calls are numbered here for the checkers.

use tidegate_core::{
    breaker::{self, BreakerTransition},
    engine::StoreResult,
    store_guard::{CallAdmission, CallAdmissionSettings, CallPermit, CallPriority, StoreFailure},
    time::{Micros, MonoTime},
};

use crate::{rng::RandomStream, scenario::StoreSettings};

/// One life's guard of its store.
pub struct SimStoreGuard {
    calls: CallAdmission,
    /// Calls admitted so far.
    through: u64,
}

/// A call that may be made; it ends when this is returned to the guard.
#[derive(Debug)]
#[must_use = "a call that is let through is made"]
pub struct SimCallPermit {
    number: u64,
    call: CallPermit,
}

impl SimCallPermit {
    /// Records an answer, and how long it took. If a call was repeated, the second answer counts.
    pub fn note(&mut self, took: Micros, answer: &StoreResult) {
        self.call.note(took, answer.as_ref().map(drop).map_err(|failure| *failure));
    }

    /// Its number among the calls of its node's life, from 1.
    pub const fn number(&self) -> u64 {
        self.number
    }

    /// Its outcome, if it was made.
    pub const fn outcome(&self) -> breaker::CallOutcome {
        self.call.outcome()
    }
}

impl SimStoreGuard {
    /// A guard of a store that has not been reached yet.
    pub fn new(settings: &StoreSettings, random: RandomStream) -> Self {
        let StoreSettings { breaker, calls_max, timeout, .. } = *settings;
        // A simulated store carries out one command in a call, so it takes fewer at first.
        let calls = CallAdmission::new(
            CallAdmissionSettings { breaker, calls_initial: 64, calls_max, timeout },
            Box::new(random.into_rng()),
        );
        Self { calls, through: 0 }
    }

    /// The state of core's call admission.
    pub const fn calls(&self) -> &CallAdmission {
        &self.calls
    }

    /// Records whether there is a connection.
    pub fn set_reachable(&mut self, now: MonoTime, reachable: bool) -> Option<BreakerTransition> {
        self.calls.set_reachable(now, reachable)
    }

    /// Admits a call, or returns why it is rejected.
    pub fn admit(&mut self, now: MonoTime) -> Result<SimCallPermit, StoreFailure> {
        let call = self.calls.admit(now, CallPriority::FailsClosed)?;
        self.through += 1;
        Ok(SimCallPermit { number: self.through, call })
    }

    /// Ends a call.
    pub fn end(&mut self, now: MonoTime, permit: &SimCallPermit) -> Option<BreakerTransition> {
        self.calls.end(now, permit.call)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_calls_that_are_let_through_are_numbered() {
        let settings = StoreSettings { calls_max: 1, ..StoreSettings::default() };
        let mut guard = SimStoreGuard::new(&settings, RandomStream::new(1, "breaker", 0));
        let number = |admitted: Result<SimCallPermit, _>| admitted.map(|permit| permit.number());
        assert_eq!(number(guard.admit(MonoTime(0))), Err(StoreFailure::Unreachable));
        guard.set_reachable(MonoTime(0), true);
        let first = guard.admit(MonoTime(0)).expect("it is closed");
        assert_eq!(first.number(), 1);
        assert_eq!(number(guard.admit(MonoTime(0))), Err(StoreFailure::Overload));
        assert_eq!(guard.end(MonoTime(1), &first), None);
        assert_eq!(number(guard.admit(MonoTime(1))), Ok(2));
    }
}
