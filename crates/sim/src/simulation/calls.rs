//! The lifecycle of a check's store command: submission, execution, and reply or timeout.

use tidegate_core::{
    check::{Decision, PendingCheck, TimeoutRace},
    engine::{Completion, StoreResult},
    store::{EpochTag, LimitKind, OpKind, StoreCommand, StoreReply, StoreShard},
    store_guard::{CallTerms, Job, StoreFailure},
};

use super::{Request, Simulation, scheduling::Work};
use crate::{
    checker::{Charge, EntryId, Observation, StoredEntry},
    queue::SimTime,
};

/// A check awaiting the store's reply.
pub(super) struct CheckJob {
    request: Request,
    command: StoreCommand,
    terms: CallTerms,
    /// Taken when the engine gets a result.
    pending: Option<PendingCheck>,
    /// The decision that the client got at the deadline.
    early_decision: Option<Box<Decision>>,
    response: Option<StoreResult>,
}

impl Simulation<'_> {
    /// Sends a check's command to the region's store.
    pub(super) fn submit_check(
        &mut self,
        now: SimTime,
        request: Request,
        command: StoreCommand,
        terms: CallTerms,
        pending: PendingCheck,
    ) {
        let pending = Some(pending);
        let mut check =
            CheckJob { request, command, terms, pending, early_decision: None, response: None };
        if self.stores[request.region].is_ideal() {
            self.step_check(now, &mut check);
            return self.respond(now, &mut check, None);
        }

        let job = Job::command(StoreShard::ALL, &check.command, terms);
        let submitted = self.submit(now, request.node, job, Work::Check(Box::new(check)));
        if let Err((Work::Check(mut check), failure)) = submitted {
            self.respond(now, &mut check, Some(failure));
        }
    }

    /// Executes a check's command when it reaches the store.
    fn apply(&mut self, now: SimTime, request: Request, command: &StoreCommand) -> StoreResult {
        let reply =
            self.run_step(now, request.incarnation, command).map_err(|_| StoreFailure::Full)?;
        if let StoreReply::Done { admitted, .. } = reply {
            self.trace_event(2, request.spec.subject() as u64, u64::from(admitted));
            let mut counted = command
                .operations
                .iter()
                .filter(|operation| operation.limit_kind != LimitKind::Concurrency);
            let hold = counted.find_map(|operation| match operation.op_kind {
                OpKind::Charge { hold, .. } => hold,
                _ => None,
            });
            if let Some(hold) = hold.filter(|_| admitted) {
                let charged = self.steps.iter().map(|step| Charge {
                    key: step.key,
                    window_id: step.window_id,
                    cost: step.cost,
                });
                self.track_hold(now, request.incarnation, hold, charged.collect());
            }
        }
        Ok(reply)
    }

    pub(super) fn step_check(&mut self, now: SimTime, check: &mut CheckJob) {
        check.response = Some(self.apply(now, check.request, &check.command));
    }

    /// Delivers a failure or, if there is none, the store's reply. Duplicates are ignored.
    pub(super) fn respond(
        &mut self,
        now: SimTime,
        check: &mut CheckJob,
        failure: Option<StoreFailure>,
    ) {
        let Some(result) = failure.map(Err).or_else(|| check.response.take()) else { return };
        let Some(pending) = check.pending.take() else { return };
        match &check.early_decision {
            Some(decision) => self.complete_late(now, check.request, pending, decision, result),
            None => self.complete(now, check, pending, result),
        }
    }

    /// Responds to the client without the store. The check stays pending if a reply is still to come.
    pub(super) fn time_out(&mut self, now: SimTime, check: &mut CheckJob, gets_reply: bool) {
        let request = check.request;
        let living = self.nodes[request.node].living(request.incarnation);
        let Some(incarnation) = living.filter(|_| gets_reply) else {
            return self.respond(now, check, Some(StoreFailure::Timeout));
        };
        let Some(pending) = &mut check.pending else { return };

        let early = TimeoutRace::default();
        pending.allow_early_decision(early.clone());
        let mono = incarnation.mono(now);
        let Some(decision) = incarnation.engine.decide_early(mono, pending, &early) else {
            unreachable!("the store has not replied")
        };
        self.decide(now, request, None, true, &decision);
        check.early_decision = Some(Box::new(decision));
    }

    /// Passes a reply to a node that has already sent `decision` to the client.
    fn complete_late(
        &mut self,
        now: SimTime,
        request: Request,
        pending_check: PendingCheck,
        decision: &Decision,
        result: StoreResult,
    ) {
        let Some(incarnation) = self.nodes[request.node].living(request.incarnation) else {
            return;
        };
        let is_charged = matches!(result, Ok(StoreReply::Done { admitted: true, .. }));
        incarnation.engine.complete(incarnation.mono(now), pending_check, result, &[]);
        if is_charged {
            self.show_late_charge(now, &request, decision);
        }
        self.schedule_wake(now, request.node);
    }

    /// Tells the checkers that the node must treat a check as charged, although the store did not decide it.
    fn show_late_charge(&mut self, now: SimTime, request: &Request, decision: &Decision) {
        // The store itself deduplicates keyed checks, and the estimate of a reservation is never written back.
        if request.spec.idempotency_key > 0
            || decision.reservation.as_ref().is_some_and(|open| open.degraded_in.is_some())
        {
            return;
        }
        let allowed = decision.allowed;
        let keys = self.subjects.keys_of(request.spec.subject(), request.region);
        for (key, verdict) in keys.zip(&decision.limits) {
            if self.subjects.keys[key].has_counts() && (verdict.allowed || !allowed) {
                let charge = Charge { key, window_id: verdict.window_id, cost: verdict.cost };
                self.checkers.observe(
                    now,
                    &Observation::ChargedLate { incarnation: request.incarnation, allowed, charge },
                );
            }
        }
    }

    /// Shows the checkers the counts that a node has cached from the reply to an admitted request.
    fn show_cached(&mut self, now: SimTime, request: &Request, decision: &Decision) {
        let incarnation = request.incarnation;
        let region = request.region;
        let is_admitted = decision.allowed && !decision.degraded;
        let keys = self.subjects.keys_of(request.spec.subject(), region).zip(&decision.limits);
        for ((key, verdict), &(epoch, counts, total)) in keys.zip(&self.replies) {
            let limit = &self.subjects.keys[key];
            // A node ignores a `strict` reply from an ended epoch. Only an enforced limit then denies the request.
            let is_ignored = limit.is_strict()
                && !limit.enforced
                && self.known_epoch(now, request) != Some(epoch);
            if is_admitted && verdict.allowed && limit.has_counts() && !is_ignored {
                let entry = StoredEntry {
                    window_id: verdict.window_id,
                    id: EntryId::usage(region, epoch),
                    counts,
                };
                self.checkers.observe(now, &Observation::Cached { incarnation, key, entry, total });
            }
        }
    }

    /// The newest epoch that a request's node has seen.
    fn known_epoch(&self, now: SimTime, request: &Request) -> Option<EpochTag> {
        let living = self.nodes[request.node].living(request.incarnation)?;
        living.engine.status(living.mono(now)).restore.epoch.map(EpochTag::of)
    }

    /// Passes a result to the engine. A command with a mismatched window is retried once within the same deadline.
    fn complete(
        &mut self,
        now: SimTime,
        check: &CheckJob,
        mut pending_check: PendingCheck,
        response: StoreResult,
    ) {
        let CheckJob { request, terms, .. } = *check;
        let Some(incarnation) = self.nodes[request.node].living(request.incarnation) else {
            // The node died during the call, so the client gets no response.
            return self.drop_request(now, &request);
        };
        let mono = incarnation.mono(now);
        let is_named = request.spec.idempotency_key > 0;
        let nonce = check.command.idempotency.filter(|_| is_named).map(|key| key.nonce);
        // A real node resends an idempotent check when its connection breaks. Here a lost reply stands for that, and
        // since it shows only at the deadline, the second attempt needs a new one.
        let is_unknown = response.as_ref().is_err_and(|failure| !failure.was_not_applied());
        if is_named && is_unknown && pending_check.try_resend() {
            let terms = self.scenario.store.terms(mono, terms.flow);
            return self.submit_check(now, request, check.command.clone(), terms, pending_check);
        }

        let is_shed = matches!(response, Err(StoreFailure::Overload));
        self.counts[request.region].shed += u64::from(is_shed);
        let (store, is_charged) = match &response {
            Ok(StoreReply::Done { admitted, .. }) => (Some(*admitted), true),
            // The first attempt was already counted, unless it was this same command and its reply was lost.
            Ok(StoreReply::Repeated { first, .. }) => {
                (Some(first.response.admitted), nonce == Some(first.nonce))
            }
            _ => (None, true),
        };
        self.replies.clear();
        if let Ok(StoreReply::Done { operations, .. }) = &response {
            self.replies
                .extend(operations.iter().map(|reply| (reply.epoch, reply.counts, reply.total())));
        }
        let is_uncertain = is_unknown && !pending_check.is_refunded_on_expiry();
        match incarnation.engine.complete(mono, pending_check, response, &[]) {
            Completion::Decided(decision) => {
                self.show_cached(now, &request, &decision);
                self.decide(now, request, store, is_charged, &decision);
                if is_uncertain && decision.allowed {
                    self.show_late_charge(now, &request, &decision);
                }
            }
            Completion::Retry(command, pending_check) => {
                self.submit_check(now, request, command, terms, pending_check);
            }
            Completion::IdempotencyMismatch => unreachable!("a key is used for one request"),
        }
    }
}
