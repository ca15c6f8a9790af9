//! Applies policies to an access log, as one node with no faults would, to show whom they would deny.
//!
//! The engine's clock jumps from one request to the next, so idle time costs nothing.

use std::{
    io::{self, BufRead},
    path::Path,
};

use rand::{SeedableRng as _, rngs::Xoshiro256PlusPlus};
use tidegate_access_log::LogError;
use tidegate_core::{
    check::{CheckLimits, CheckOptions, CheckSubject, Decision, PlanError, Purpose},
    engine::{
        CheckPlan, Completion, Engine, EngineSettings, StoreCall, StoreRequest, StoreResponse,
    },
    ids::{Boot, Incarnation, NodeId, Secret, StoreEpoch},
    lock::OneThread,
    policy::{Attributes, PolicySet},
    store::{RecordTable, TableFull},
    time::{ClusterTime, MonoTime, StoreTime},
};

use crate::workload::access_log::MAX_LOG_BYTES;
use log::MAX_REQUESTS;
use tally::Tally;

pub use summary::{CallerDenials, PolicyDenials, ReplaySummary};

mod log;
mod summary;
mod tally;

const SECRET: Secret = Secret([0; 16]);
/// The maximum number of counts that have not expired.
const MAX_RECORDS: usize = 10_000_000;
/// The records that are examined for expiry after each request.
const SWEEP_BUDGET: usize = 32;

/// A log cannot be replayed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ReplayError {
    #[error("the log contains no requests")]
    Empty,
    #[error("the log has more than {MAX_REQUESTS} requests: use a shorter excerpt")]
    TooManyRequests,
    #[error("the policies keep more than {MAX_RECORDS} counts at once: use a shorter excerpt")]
    TooManyRecords(#[from] TableFull),
    #[error("no method and path")]
    NotARequest,
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Replays a log in the common or combined format. The summary names the `top` most denied callers.
pub fn replay(policies: &PolicySet, log: &Path, top: usize) -> Result<ReplaySummary, ReplayError> {
    replay_text(policies, tidegate_text::open(log, MAX_LOG_BYTES)?, top)
}

fn replay_text(
    policies: &PolicySet,
    text: impl BufRead,
    top: usize,
) -> Result<ReplaySummary, ReplayError> {
    let (requests, skipped) = log::read(text)?;
    let (first, last) = requests.first().zip(requests.last()).ok_or(ReplayError::Empty)?;

    // A policy that cannot tell the log's callers apart would deny them all, or have their checks rejected.
    let (testable, untested): (Vec<_>, Vec<_>) =
        policies.policies.iter().cloned().partition(|policy| log::can_test(policy));
    let policies = &PolicySet::new(testable);

    let mut node = LoneNode::new(first.at);
    let mut tally = Tally::default();
    for request in &requests {
        let attributes = request.attributes();
        policies.set_time(ClusterTime(request.at));
        let decision = node.check(policies, request.at, &attributes)?;
        tally.count(policies, request.at, &attributes, decision);
    }

    let mut summary = tally.summary(policies, (first.at, last.at), top);
    summary.untested = untested.iter().map(|policy| policy.name.to_string()).collect();
    summary.warnings.extend(skipped);
    Ok(summary)
}

/// An engine and its store.
struct LoneNode {
    engine: Engine<OneThread>,
    store: RecordTable,
    /// The Unix time of its start, in microseconds.
    start: u64,
}

impl LoneNode {
    fn new(start: u64) -> Self {
        let id = NodeId::new("replay", "replay").expect("the names are valid");
        let settings = EngineSettings::new(Incarnation { id, boot: Boot(1) });
        let random = Box::new(Xoshiro256PlusPlus::seed_from_u64(1));
        let engine = Engine::new(settings, MonoTime(0), ClusterTime(start), random);
        let store = RecordTable::new(MAX_RECORDS, StoreEpoch(1));
        Self { engine: engine.expect("the default settings are valid"), store, start }
    }

    /// Performs the store calls that earlier checks have left, such as those that write bans.
    fn run_background_calls(
        &mut self,
        policies: &PolicySet,
        now: MonoTime,
        at: StoreTime,
    ) -> Result<(), ReplayError> {
        while let Some(StoreCall { request, pending }) = self.engine.poll_store(policies, now) {
            let response = match request {
                StoreRequest::Command(command) => {
                    StoreResponse::Command(self.store.apply(&command, at)?)
                }
                StoreRequest::Shard(_, call) => {
                    StoreResponse::Shard(self.store.call_shard(&call, at))
                }
                StoreRequest::Page(page) => StoreResponse::Page(self.store.read_page(page, at)),
            };
            self.engine.handle_store(policies, now, pending, Ok(response));
        }
        self.store.sweep_lazily(at, SWEEP_BUDGET);
        Ok(())
    }

    /// Decides a request at Unix time `at`. The inner error is one that a node would respond with.
    fn check(
        &mut self,
        policies: &PolicySet,
        at: u64,
        attributes: &Attributes<'_>,
    ) -> Result<Result<Decision, PlanError>, ReplayError> {
        let now = MonoTime(at - self.start);
        self.run_background_calls(policies, now, StoreTime(at))?;

        let subjects = [CheckSubject { attributes, cost: 1 }];
        // A log does not say how long a request took.
        let options = CheckOptions { takes_no_slots: true, ..CheckOptions::default() };
        let limits = match CheckLimits::find(policies, &SECRET, &subjects, &options) {
            Ok(limits) => limits,
            Err(error) => return Ok(Err(error)),
        };

        let (mut command, mut pending) =
            match self.engine.plan(limits, &SECRET, now, &subjects, Purpose::Charge, &options) {
                CheckPlan::Send(command, pending) => (command, pending),
                CheckPlan::Replayed(decision) => return Ok(Ok(*decision)),
                CheckPlan::Unmatched | CheckPlan::Unlimited => {
                    return Ok(Ok(Decision::unlimited()));
                }
                CheckPlan::IdempotencyMismatch => unreachable!("the check has no idempotency key"),
            };
        loop {
            let reply = self.store.apply(&command, StoreTime(at))?;
            match self.engine.complete(now, pending, Ok(reply), &[]) {
                Completion::Decided(decision) => return Ok(Ok(decision)),
                Completion::Retry(next, still) => (command, pending) = (next, still),
                Completion::IdempotencyMismatch => unreachable!("the check has no idempotency key"),
            }
        }
    }
}

#[cfg(test)]
mod tests;
