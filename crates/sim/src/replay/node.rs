//! One node without faults. Its clock jumps from one request to the next, so idle time costs nothing.

use rand::{SeedableRng as _, rngs::Xoshiro256PlusPlus};
use tidegate_core::{
    check::{CheckLimits, CheckOptions, CheckSubject, Decision, PlanError, Purpose, Receipt},
    engine::{
        CheckPlan, Completion, Engine, EngineSettings, StoreCall, StoreRequest, StoreResponse,
        UpdateStep,
    },
    ids::{Boot, Incarnation, NodeId, RegionNumber, Secret, StoreEpoch},
    lock::OneThread,
    policy::{Attributes, PolicySet},
    store::RecordTable,
    time::{ClusterTime, MonoTime, StoreTime},
};

use super::ReplayError;

pub(super) const SECRET: Secret = Secret([0; 16]);
/// The maximum number of counts that have not expired.
pub(super) const MAX_RECORDS: usize = 20_000_000;
/// The records that are examined for expiry after each request.
const SWEEP_BUDGET: usize = 32;

/// An engine and its store.
pub(super) struct LoneNode {
    engine: Engine<OneThread>,
    store: RecordTable,
    /// The Unix time of its start, in microseconds.
    start: u64,
    region: RegionNumber,
    /// How many receipts it has issued.
    receipts: u64,
}

impl LoneNode {
    pub(super) fn new(start: u64) -> Self {
        let id = NodeId::new("replay", "replay").expect("the names are valid");
        let region = RegionNumber::of(&id.region);
        let mut settings = EngineSettings::new(Incarnation { id, boot: Boot(1) });
        // The store never fails, so nothing would read the cache.
        settings.max_cached = 0;
        let random = Box::new(Xoshiro256PlusPlus::seed_from_u64(1));
        let engine = Engine::new(settings, MonoTime(0), ClusterTime(start), random);
        let store = RecordTable::new(MAX_RECORDS, StoreEpoch(1));
        Self {
            engine: engine.expect("the default settings are valid"),
            store,
            start,
            region,
            receipts: 0,
        }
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
    pub(super) fn check(
        &mut self,
        policies: &PolicySet,
        at: u64,
        attributes: &Attributes<'_>,
    ) -> Result<Result<Decision, PlanError>, ReplayError> {
        let now = MonoTime(at - self.start);
        policies.set_time(ClusterTime(at));
        self.run_background_calls(policies, now, StoreTime(at))?;

        let subjects = [CheckSubject { attributes, cost: 1 }];
        if let Some(denial) = Decision::before_limits(policies, &subjects, || ClusterTime(at)) {
            return Ok(Ok(denial));
        }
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

    /// Refunds the charges of an admitted request that are free for its response's status, as its receipt would.
    pub(super) fn refund(
        &mut self,
        policies: &PolicySet,
        at: u64,
        decision: &Decision,
        status: u16,
    ) -> Result<(), ReplayError> {
        let charges = decision.free_charges();
        if charges.is_empty() {
            return Ok(());
        }
        self.receipts += 1;
        let receipt = Receipt {
            id: self.receipts,
            is_repeatable: false,
            region: self.region,
            issued: ClusterTime(at),
            charges,
        };

        let now = MonoTime(at - self.start);
        let mut step = self.engine.redeem(policies, now, &receipt, status, Receipt::LIFETIME);
        while let UpdateStep::Send(command, pending) = step {
            let reply = self.store.apply(&command, StoreTime(at))?;
            step = self.engine.handle_update(now, pending, &Ok(reply));
        }
        Ok(())
    }
}
