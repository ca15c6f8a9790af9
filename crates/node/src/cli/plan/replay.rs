//! Replays a trace through the engine and store in virtual time, once per policy set.
//!
//! All requests go to one region, and all counters start at zero.

use std::{
    cmp::Reverse,
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use anyhow::anyhow;
use rand::{SeedableRng as _, rngs::StdRng};
use serde::Serialize;
use tidegate_core::{
    check::{CheckSubject, Decision, Purpose},
    engine::{CheckPlan, Completion, Engine, EngineSettings},
    guard::OneThread,
    ids::{Boot, Incarnation, NodeId, Secret, StoreEpoch},
    policy::{Attributes, Policy, PolicySet},
    store::RecordTable,
    time::{ClusterTime, MonoTime, StoreTime},
};

use super::trace::{Trace, TraceRequest};

/// The maximum number of live records, one per caller and limit.
const MAX_RECORDS: usize = 50_000_000;
/// The number of records scanned for expiry per request.
const SWEEP_BUDGET: usize = 4;

/// How two policy sets' decisions differ over a trace.
#[derive(Debug, Default, Serialize)]
pub(super) struct TraceComparison {
    pub(super) requests: usize,
    pub(super) denied_old: u64,
    pub(super) denied_new: u64,
    pub(super) newly_denied: u64,
    pub(super) newly_admitted: u64,
    /// Affected callers, sorted by new denials in descending order.
    pub(super) callers: Vec<CallerChange>,
}

/// How the decisions differ for one caller.
#[derive(Debug, Default, Serialize)]
pub(super) struct CallerChange {
    /// The caller's key attributes under the denying policy.
    pub(super) caller: String,
    /// The number of this caller's requests that match a denying policy.
    pub(super) requests: u64,
    pub(super) newly_denied: u64,
    pub(super) newly_admitted: u64,
    /// The denying limits, as `policy/limit`.
    pub(super) limits: BTreeSet<String>,
}

/// A node of one region, with virtual time.
struct ReplayNode {
    policies: PolicySet,
    engine: Engine<OneThread>,
    store: RecordTable,
    /// The time of the first request, in microseconds since 1970.
    start: u64,
    next_upkeep: MonoTime,
}

impl ReplayNode {
    fn new(policies: PolicySet, start: u64) -> Self {
        let id = NodeId::new("plan", "plan-0").expect("the names are valid");
        let mut settings = EngineSettings::new(Incarnation { id, boot: Boot(1) });
        settings.max_cached = 0;
        let random = Box::new(StdRng::seed_from_u64(0));
        Self {
            policies: policies.for_replay(),
            engine: Engine::new(settings, MonoTime(0), ClusterTime(start), random)
                .expect("its settings are constants"),
            store: RecordTable::new(MAX_RECORDS, StoreEpoch(1)),
            start,
            next_upkeep: MonoTime(0),
        }
    }

    /// Decides a request. `None` if no limit applies.
    fn check(
        &mut self,
        request: &TraceRequest,
        attributes: &Attributes<'_>,
    ) -> anyhow::Result<Option<Decision>> {
        let full = || {
            anyhow!(
                "the trace has more than {MAX_RECORDS} callers and limits at a time: use a shorter one"
            )
        };
        let now = MonoTime(request.time - self.start);
        let clock = StoreTime(request.time);
        if now >= self.next_upkeep {
            self.engine.handle_store_clock(now, now, clock);
            self.engine.handle_timeout(now);
            self.next_upkeep = self.engine.next_deadline(now);
        }
        self.policies.set_time(ClusterTime(request.time));
        self.store.sweep(clock, SWEEP_BUDGET);
        let subject = CheckSubject { attributes, cost: request.cost };
        let plan =
            self.engine.plan(&self.policies, &Secret([0; 16]), now, &[subject], Purpose::Charge);
        let (mut command, mut pending) = match plan? {
            CheckPlan::Send(command, pending) => (command, pending),
            _ => return Ok(None),
        };
        // The engine retries a command at most once.
        loop {
            let reply = self.store.apply(&command, clock).map_err(|_| full())?;
            match self.engine.complete(now, pending, Ok(reply)) {
                Completion::Decided(decision) => return Ok(Some(decision)),
                Completion::Retry(again, same) => (command, pending) = (again, same),
                Completion::IdempotencyMismatch => unreachable!("it has no idempotency key"),
            }
        }
    }
}

/// Evaluates every request against both policy sets. The trace must not be empty.
pub(super) fn compare(
    trace: &Trace,
    old: PolicySet,
    new: PolicySet,
) -> anyhow::Result<TraceComparison> {
    let mut nodes = [old, new].map(|policies| ReplayNode::new(policies, trace.requests[0].time));
    let mut all = TraceComparison { requests: trace.requests.len(), ..TraceComparison::default() };
    let mut callers = HashMap::<String, CallerChange>::new();
    let mut denying = Vec::<Arc<Policy>>::new();
    for request in &trace.requests {
        let attributes = trace.attributes(request);
        let [old, new] = nodes.each_mut().map(|node| node.check(request, &attributes));
        let [old, new] = [old?, new?].map(|decision| decision.filter(|decision| !decision.allowed));
        all.denied_old += u64::from(old.is_some());
        all.denied_new += u64::from(new.is_some());
        let is_newly_denied = new.is_some();
        let Some(denial) = old.xor(new) else { continue };
        let verdict = &denial.limits[denial.binding.unwrap_or(0)];
        let identity = verdict.policy.identity(&attributes);
        if !denying.iter().any(|known| Arc::ptr_eq(known, &verdict.policy)) {
            denying.push(Arc::clone(&verdict.policy));
        }
        let caller = callers.entry(name_of(&identity)).or_default();
        caller.limits.insert(format!("{}/{}", verdict.policy.name, verdict.limit().name));
        caller.newly_denied += u64::from(is_newly_denied);
        caller.newly_admitted += u64::from(!is_newly_denied);
    }
    count_requests(trace, &denying, &mut callers);
    all.callers =
        callers.into_iter().map(|(caller, change)| CallerChange { caller, ..change }).collect();
    all.callers.sort_by_cached_key(|one| {
        (Reverse((one.newly_denied, one.newly_admitted)), one.caller.clone())
    });
    all.newly_denied = all.callers.iter().map(|caller| caller.newly_denied).sum();
    all.newly_admitted = all.callers.iter().map(|caller| caller.newly_admitted).sum();
    Ok(all)
}

fn count_requests(
    trace: &Trace,
    denying: &[Arc<Policy>],
    callers: &mut HashMap<String, CallerChange>,
) {
    for request in &trace.requests {
        let attributes = trace.attributes(request);
        let applying = denying.iter().filter(|policy| policy.applies_to(&attributes));
        let names: BTreeSet<_> =
            applying.map(|policy| name_of(&policy.identity(&attributes))).collect();
        for name in names {
            callers.entry(name).and_modify(|caller| caller.requests += 1);
        }
    }
}

fn name_of(identity: &Attributes<'_>) -> String {
    identity.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
}
