//! The lifecycle of a store call: admission by the node's guard, execution, and reply or timeout.

use tidegate_core::{
    check::{Decision, PendingCheck, TimeoutRace},
    engine::{Completion, StoreResult},
    store::{LimitKind, OpKind, StoreCommand, StoreReply},
    store_guard::StoreFailure,
    time::Micros,
};

use super::{CallInFlight, InFlightCheck, Request, SimEvent, Simulation};
use crate::{
    checker::{Charge, EntryId, Observation, StoredEntry},
    guard::SimCallPermit,
    queue::SimTime,
};

/// How long a node waits for a late reply.
const MAX_REPLY_DELAY: Micros = Micros::from_secs(5);

impl Simulation<'_> {
    /// Requests a permit for a store call from a node's guard.
    pub(super) fn admit(
        &mut self,
        now: SimTime,
        node: usize,
    ) -> Result<SimCallPermit, StoreFailure> {
        let region = self.nodes[node].region;
        let reachable = self.stores[region].is_reachable(now);
        let Some(incarnation) = &mut self.nodes[node].incarnation else {
            return Err(StoreFailure::Unreachable);
        };
        let mono = incarnation.mono(now);
        let number = incarnation.number;
        let has_changed = incarnation.guard.calls.is_reachable() != reachable;
        let change = incarnation.guard.calls.set_reachable(mono, reachable);
        let admitted = incarnation.guard.admit(mono);
        if has_changed {
            self.checkers.observe(now, &Observation::Connection { incarnation: number, reachable });
        }
        if let Some(change) = change {
            self.checkers
                .observe(now, &Observation::BreakerChanged { incarnation: number, change });
        }
        match &admitted {
            Ok(_) => self.checkers.observe(now, &Observation::CallStarted { incarnation: number }),
            Err(StoreFailure::Overload) => {
                self.checkers.observe(now, &Observation::Shed { incarnation: number });
            }
            Err(_) => {}
        }
        self.trace_event(15, node as u64, u64::from(admitted.is_ok()));
        admitted
    }

    /// Returns a permit to a node's guard.
    pub(super) fn end_call(&mut self, now: SimTime, node: usize, permit: &SimCallPermit) {
        let Some(incarnation) = &mut self.nodes[node].incarnation else { return };
        let number = incarnation.number;
        let change = incarnation.guard.calls.end(incarnation.mono(now), permit.call);
        let call = permit.number;
        let outcome = permit.call.outcome();
        self.checkers.observe(now, &Observation::CallEnded { incarnation: number, call, outcome });
        if let Some(change) = change {
            self.trace_event(16, node as u64, number as u64);
            self.checkers
                .observe(now, &Observation::BreakerChanged { incarnation: number, change });
        }
    }

    /// Sends a command to the region's store.
    pub(super) fn submit(
        &mut self,
        now: SimTime,
        request: Request,
        command: StoreCommand,
        pending: InFlightCheck,
    ) {
        let again = (request.spec.idempotency_key > 0).then(|| command.clone());
        let pending = InFlightCheck { called_at: now, again, ..pending };
        let fate = self.stores[request.region].draw_timing(now);
        if fate.rejected == Some(Micros::ZERO) {
            return self.complete(now, request, pending, Err(StoreFailure::Unreachable));
        }
        if fate.responses == [Some(Micros::ZERO), None] && fate.step == Some(Micros::ZERO) {
            let response = self.apply(now, request, &command);
            return self.complete(now, request, pending, response);
        }
        let timeout = self.scenario.store.timeout;
        // A rejection is the reply to a call that was not executed.
        let first = fate.responses[0].or(fate.rejected);
        let in_time = first.is_some_and(|after| after <= timeout);
        let call = self.calls.vacant_key();
        let due = [
            fate.step.map(|after| (after, SimEvent::Step { call })),
            first.map(|after| (after, SimEvent::StoreReply { call })),
            fate.responses[1].map(|after| (after, SimEvent::StoreReply { call })),
            (!in_time).then_some((timeout, SimEvent::Deadline { call })),
        ];
        let events = due.iter().flatten().count() as u8;
        let response = fate.rejected.map(|_| Err(StoreFailure::Rejected));
        let gets_reply = first.is_some_and(|after| after <= MAX_REPLY_DELAY);
        let pending = Some(pending);
        let call =
            CallInFlight { request, command, pending, gets_reply, late: None, response, events };
        self.calls.insert(call);
        for (after, event) in due.into_iter().flatten() {
            self.queue.push(now + after, event);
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

    /// Releases one event's reference to the call; frees the call after the last.
    fn release(&mut self, call: usize) {
        if let Some(named) = self.calls.get_mut(call) {
            named.events -= 1;
            if named.events == 0 {
                self.calls.try_remove(call);
            }
        }
    }

    pub(super) fn step(&mut self, now: SimTime, call: usize) {
        if let Some(CallInFlight { request, command, .. }) = self.calls.get_mut(call) {
            let request = *request;
            let command = std::mem::take(command);
            let response = self.apply(now, request, &command);
            if let Some(call) = self.calls.get_mut(call) {
                call.response = Some(response);
            }
        }
        self.release(call);
    }

    pub(super) fn respond(&mut self, now: SimTime, call: usize) {
        // Duplicate replies and replies to abandoned calls are ignored.
        if let Some(call) = self.calls.get_mut(call)
            && let Some(result) = call.response.take()
        {
            let request = call.request;
            if let Some(pending) = call.pending.take() {
                self.complete(now, request, pending, result);
            } else if let Some(late) = call.late.take() {
                let (pending_check, decision) = *late;
                self.complete_late(now, request, pending_check, &decision, result);
            }
        }
        self.release(call);
    }

    pub(super) fn time_out(&mut self, now: SimTime, id: usize) {
        if let Some(call) = self.calls.get_mut(id)
            && let Some(pending) = call.pending.take()
        {
            let request = call.request;
            if call.gets_reply {
                self.decide_early(now, id, request, pending);
            } else {
                self.complete(now, request, pending, Err(StoreFailure::Timeout));
            }
        }
        self.release(id);
    }

    /// Responds to the client without the store, and leaves the call pending.
    fn decide_early(
        &mut self,
        now: SimTime,
        call: usize,
        request: Request,
        pending: InFlightCheck,
    ) {
        let InFlightCheck { mut pending_check, mut permit, called_at, .. } = pending;
        let Some(incarnation) = self.nodes[request.node].living(request.incarnation) else {
            return self.drop_request(now, &request);
        };
        let mono = incarnation.mono(now);
        permit.record(mono.since(incarnation.mono(called_at)), &Err(StoreFailure::Timeout));

        let early = TimeoutRace::default();
        pending_check.allow_early_decision(early.clone());
        let Some(decision) = incarnation.engine.decide_early(mono, &pending_check, &early) else {
            unreachable!("the store has not replied")
        };
        self.decide(now, request, None, true, &decision);
        self.end_call(now, request.node, &permit);
        if let Some(call) = self.calls.get_mut(call) {
            call.late = Some(Box::new((pending_check, decision)));
        }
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
        incarnation.engine.complete(incarnation.mono(now), pending_check, result);
        if is_charged {
            self.show_late_charge(now, &request, decision);
        }
        self.schedule_wake(now, request.node);
    }

    /// Tells the checkers that the node must treat a check as charged, although the store did not decide it.
    fn show_late_charge(&mut self, now: SimTime, request: &Request, decision: &Decision) {
        // The store itself deduplicates these.
        if request.spec.idempotency_key > 0 {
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
            if is_admitted && verdict.allowed && self.subjects.keys[key].has_counts() {
                let entry = StoredEntry {
                    window_id: verdict.window_id,
                    id: EntryId::usage(region, epoch),
                    counts,
                };
                self.checkers.observe(now, &Observation::Cached { incarnation, key, entry, total });
            }
        }
    }

    /// Reports a call's outcome to the guard and its reply to the engine. A command with a mismatched window is retried
    /// once under the same permit.
    fn complete(
        &mut self,
        now: SimTime,
        request: Request,
        pending: InFlightCheck,
        response: StoreResult,
    ) {
        let InFlightCheck { mut pending_check, mut permit, called_at, again } = pending;
        let Some(incarnation) = self.nodes[request.node].living(request.incarnation) else {
            // The node died during the call, so the client gets no response.
            return self.drop_request(now, &request);
        };
        let mono = incarnation.mono(now);
        permit.record(mono.since(incarnation.mono(called_at)), &response);
        let nonce = again.as_ref().and_then(|command| Some(command.idempotency?.nonce));
        // Like a real node, retry an idempotent check once if its outcome is unknown.
        let is_unknown = response.as_ref().is_err_and(|failure| !failure.was_not_applied());
        if let Some(command) = again.filter(|_| is_unknown)
            && pending_check.try_resend()
        {
            let pending = InFlightCheck { pending_check, permit, called_at, again: None };
            return self.submit(now, request, command, pending);
        }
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
        match incarnation.engine.complete(mono, pending_check, response) {
            Completion::Decided(decision) => {
                self.show_cached(now, &request, &decision);
                self.decide(now, request, store, is_charged, &decision);
                if is_uncertain && decision.allowed {
                    self.show_late_charge(now, &request, &decision);
                }
                self.end_call(now, request.node, &permit);
            }
            Completion::Retry(command, pending_check) => {
                let pending = InFlightCheck { pending_check, permit, called_at, again: None };
                self.submit(now, request, command, pending);
            }
            Completion::IdempotencyMismatch => unreachable!("a key is used for one request"),
        }
    }
}
