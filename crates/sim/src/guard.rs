//! Guards a node's calls to its region's store with core's circuit breaker and bound on calls ([`CallAdmission`]).
//! Calls are numbered here for the checkers.

use tidegate_core::{
    engine::StoreResult,
    store_guard::{CallAdmission, CallAdmissionSettings, CallPermit, CallPriority, StoreFailure},
    time::{Micros, MonoTime},
};

use crate::{rng::RandomStream, scenario::StoreSettings};

/// One incarnation's store guard.
pub(crate) struct SimStoreGuard {
    pub calls: CallAdmission,
    /// Calls admitted so far.
    through: u64,
}

/// Permission to make one call. Return it to the guard when the call ends.
#[derive(Debug)]
#[must_use = "return the permit when the call ends"]
pub(crate) struct SimCallPermit {
    /// The call's number within the incarnation, starting at 1.
    pub number: u64,
    pub call: CallPermit,
}

impl SimCallPermit {
    /// Records a reply and its latency. A retry overwrites the earlier result.
    pub(crate) fn record(&mut self, took: Micros, response: &StoreResult) {
        self.call.record(took, response.as_ref().map(drop).map_err(|failure| *failure));
    }
}

impl SimStoreGuard {
    /// Creates a guard for a store that is not yet connected.
    pub(crate) fn new(settings: &StoreSettings, random: RandomStream) -> Self {
        let StoreSettings { breaker, max_calls, timeout, .. } = *settings;
        // A simulated store executes one command per call, so start with a lower limit.
        let calls = CallAdmission::new(
            CallAdmissionSettings { breaker, calls_initial: 64, max_calls, timeout },
            Box::new(random.into_rng()),
        );
        Self { calls, through: 0 }
    }

    /// Admits a call, or returns why it is rejected.
    pub(crate) fn admit(&mut self, now: MonoTime) -> Result<SimCallPermit, StoreFailure> {
        let call = self.calls.admit(now, CallPriority::FailsClosed)?;
        self.through += 1;
        Ok(SimCallPermit { number: self.through, call })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_only_admitted_calls() {
        let settings = StoreSettings { max_calls: 1, ..StoreSettings::default() };
        let mut guard = SimStoreGuard::new(&settings, RandomStream::new(1, "breaker", 0));
        let number = |admitted: Result<SimCallPermit, _>| admitted.map(|permit| permit.number);
        assert_eq!(number(guard.admit(MonoTime(0))), Err(StoreFailure::Unreachable));
        guard.calls.set_reachable(MonoTime(0), true);
        let first = guard.admit(MonoTime(0)).expect("it is closed");
        assert_eq!(first.number, 1);
        assert_eq!(number(guard.admit(MonoTime(0))), Err(StoreFailure::Overload));
        assert_eq!(guard.calls.end(MonoTime(1), first.call), None);
        assert_eq!(number(guard.admit(MonoTime(1))), Ok(2));
    }
}
