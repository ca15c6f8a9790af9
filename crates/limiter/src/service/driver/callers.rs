//! Records decisions in the caller tables, and reads usage for queries.

use std::{sync::Arc, time::Duration};

use tidegate_core::{
    check::{CheckOptions, CheckSubject, Decision, LimitVerdict, MatchedLimit, Purpose},
    time::{ClusterTime, MonoTime},
};
use tidegate_store::StoreError;
use tidegate_system::clock;
use tokio::time;

use super::{
    Limiter,
    check::{IncomingCheck, Outcome},
};
use crate::callers::{CallerTables, CustomerDirectory, DecidedRequest};

/// Maximum attempts for a peek, which is shed before checks under load.
const MAX_PEEKS: usize = 3;

impl Limiter {
    pub(crate) fn callers(&self) -> &CallerTables {
        &self.0.callers
    }

    /// Lets queries and imports use a customer directory. Only the first call has an effect.
    #[doc(hidden)]
    pub fn set_directory(&self, directory: Arc<dyn CustomerDirectory>) {
        self.0.directory.get_or_init(|| directory);
    }

    pub(crate) fn directory(&self) -> Option<&dyn CustomerDirectory> {
        self.0.directory.get().map(|directory| &**directory)
    }

    /// The cluster time, which determines the current windows.
    #[doc(hidden)]
    pub fn cluster_time(&self) -> ClusterTime {
        self.0.engine.cluster_time(self.0.clock.now())
    }

    /// Completes when this node has put events into the store's queue.
    #[doc(hidden)]
    pub async fn events_queued(&self) {
        self.0.callers.thresholds.has_queued.notified().await;
    }

    /// Records a decision's callers. `is_check` is false for reports and settlements.
    #[inline]
    pub(super) fn record_callers(
        &self,
        decision: &Decision,
        subjects: &[CheckSubject<'_>],
        is_check: bool,
        now: MonoTime,
    ) {
        self.record_attributes(decision, subjects, now);
        // The labels and the denial history of refused callers would take the space that refusing them has saved.
        if decision.degraded && decision.limits.iter().any(|verdict| verdict.is_refused) {
            return;
        }

        let cluster = || self.0.engine.cluster_time(now);
        let region = self.0.region;
        self.0.callers.observe(&DecidedRequest {
            decision,
            subjects,
            is_check,
            now,
            region,
            cluster,
        });
    }

    /// Applies back pressure to new callers of billed limits: while too many labels are unwritten, their responses wait
    /// until at most `deadline` after `since`. Shedding them would not help, since a shed check is normally admitted.
    #[inline]
    pub(super) async fn wait_for_labels<'a>(
        &self,
        decisions: impl IntoIterator<Item = &'a Decision>,
        since: MonoTime,
        deadline: Duration,
    ) {
        let names = &self.0.callers.names;
        // While the store is failing, a wait would only delay the fallback.
        if names.is_congested()
            && self.0.store.is_reachable()
            && names.flushed.lock().is_some()
            && decisions.into_iter().any(|decision| names.has_new_pinned_caller(decision))
        {
            let until = self.0.clock.timer_at(since + clock::span(deadline));
            // Boxed so that it doesn't inflate the future of every check.
            let _ = Box::pin(time::timeout_at(until, names.decongested())).await;
        }
    }

    /// Reads the current usage of these limits without charging them.
    pub(crate) async fn peek(
        &self,
        matched: &[MatchedLimit],
    ) -> Result<Vec<LimitVerdict>, StoreError> {
        let options = &CheckOptions { matched, ..CheckOptions::default() };
        let mut attempt = 1;
        loop {
            let now = self.0.clock.now();
            let mut check = IncomingCheck::new(now, self.0.deadline, &[], Purpose::Usage, options);
            let result = self.run_check(&mut check, None).await;
            let Outcome { decision, store_error } =
                result.expect("matched limits need no policy, and have no idempotency key");
            match (decision, store_error) {
                (decision, Some(failure)) if decision.degraded && attempt == MAX_PEEKS => {
                    return Err(failure);
                }
                (decision, Some(_)) if decision.degraded => attempt += 1,
                (Decision { mut limits, hidden, .. }, _) => {
                    limits.extend(hidden);
                    return Ok(limits);
                }
            }
        }
    }
}
