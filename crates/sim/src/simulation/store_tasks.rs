//! A node's store calls besides checks: the background calls of its engine, and the clock.

use tidegate_core::{
    engine::{StoreAnswer, StoreRequest, StoreResult, StoreTask},
    store::{CallerBucket, RosterCall, RosterReply, StoreCommand},
    store_guard::StoreFailure,
    time::{Micros, MonoTime},
};

use super::Simulation;
use crate::queue::SimTime;

/// How often a node reads its store's clock, and how soon again if the store does not answer.
const READ_EVERY: Micros = Micros::from_secs(1);
const READ_AGAIN: Micros = Micros::from_millis(50);

impl Simulation<'_> {
    /// Reads the store's clock and epoch for a node, if it is due.
    pub(super) fn read_clock(&mut self, now: SimTime, node: usize) {
        let region = self.nodes[node].region;
        if self.nodes[node].life.as_ref().is_none_or(|life| now < life.read_clock_at) {
            return;
        }
        let fate = self.stores[region].draw_timing(now);
        let reading = self.store_time(region, now);
        let epoch = self.stores[region].epoch_of(self.server_of(now, node));
        let answer = fate.answers[0].filter(|after| *after <= self.scenario.store.timeout);
        let Some(life) = &mut self.nodes[node].life else { return };
        let took = answer.filter(|_| fate.step.is_some());
        life.read_clock_at = now + if took.is_some() { READ_EVERY } else { READ_AGAIN };
        if let Some(took) = took {
            let mono = life.mono(now);
            // As if the call had been made earlier: a later answer would have the same time.
            life.engine.handle_store_clock(MonoTime(mono.0 - took.0), mono, reading);
            life.engine.handle_epoch(mono, CallerBucket::ALL, epoch);
        }
    }

    /// Carries out the background calls of a node's engine that are due. They take no time of their own, but are subject
    /// to the guard and the store's faults as a check is.
    pub(super) fn call_store(&mut self, now: SimTime, node: usize) {
        let region = self.nodes[node].region;
        // Calls to an unreachable store would only count as failures.
        while self.stores[region].is_reachable(now)
            && let Some(life) = &self.nodes[node].life
            && let Some(call) = life.engine.poll_store(self.policies(now, node), life.mono(now))
        {
            let kind = match call.task() {
                StoreTask::Heal => 20,
                StoreTask::Roster => 21,
                StoreTask::Transfer => 23,
                StoreTask::Places => 24,
                StoreTask::Settle => 25,
                StoreTask::Reset => 26,
                StoreTask::Update => 28,
            };
            // The node learns how reservations have ended, and counts their refunds.
            let (mut settled, mut reported) = (Vec::new(), Vec::new());
            if let (StoreTask::Settle | StoreTask::Update, StoreRequest::Command(command)) =
                (call.task(), &call.request)
            {
                let holds =
                    command.operations.iter().filter(|operation| operation.work.hold().is_some());
                settled.extend(holds.map(|operation| (operation.key, operation.label)));
                reported = self.reported_slots(node, command);
            }
            let refunds_before = self.refunds_in_slots(node, &settled);
            let answer = match &call.request {
                StoreRequest::Command(command) => {
                    self.trace_event(kind, node as u64, command.operations.len() as u64);
                    self.run_command(now, node, command).map(StoreAnswer::Command)
                }
                StoreRequest::Roster(_, call) => {
                    self.trace_event(kind, node as u64, 0);
                    self.answer_roster(now, node, call).map(StoreAnswer::Roster)
                }
            };
            let Some(life) = &self.nodes[node].life else { return };
            let policies = self.policies(now, node);
            life.engine.handle_store(policies, life.mono(now), call.ticket, answer);
            self.record_late_charges(now, node, &reported);
            self.record_counted_refunds(now, node, &settled, &refunds_before);
        }
    }

    /// The result of a call about the roster, which no guard holds back.
    fn answer_roster(
        &mut self,
        now: SimTime,
        node: usize,
        call: &RosterCall,
    ) -> Result<RosterReply, StoreFailure> {
        let (region, server) = (self.nodes[node].region, self.server_of(now, node));
        let fate = self.stores[region].draw_timing(now);
        let reply = fate.step.map(|_| self.stores[region].answer_roster(server, call));
        let in_time = fate.answers[0].is_some_and(|after| after <= self.scenario.store.timeout);
        reply.filter(|_| in_time).ok_or(StoreFailure::Timeout)
    }

    /// The result of a command that is no check.
    pub(super) fn run_command(
        &mut self,
        now: SimTime,
        node: usize,
        command: &StoreCommand,
    ) -> StoreResult {
        match self.admit(now, node) {
            Ok(mut permit) => {
                let (took, answer) = self.execute(now, node, command);
                permit.note(took, &answer);
                self.end_call(now, node, &permit);
                answer
            }
            Err(why) => Err(why),
        }
    }

    /// The store's answer to a command that is no check, and how long it takes.
    fn execute(
        &mut self,
        now: SimTime,
        node: usize,
        command: &StoreCommand,
    ) -> (Micros, StoreResult) {
        let (region, server) = (self.nodes[node].region, self.server_of(now, node));
        let fate = self.stores[region].draw_timing(now);
        let time = self.store_time(region, now);
        let reply = fate.step.map(|_| self.stores[region].apply(server, command, time));
        if let Some(Ok(reply)) = &reply {
            self.show_renewals(now, (command, reply), 0);
        }
        let timeout = self.scenario.store.timeout;
        let took = fate.answers[0].filter(|after| *after <= timeout);
        match (reply, fate.refused) {
            (Some(Ok(reply)), _) if took.is_some() => (took.unwrap_or(timeout), Ok(reply)),
            (Some(Err(_)), _) => (took.unwrap_or(timeout), Err(StoreFailure::Full)),
            (None, Some(Micros::ZERO)) => (Micros::ZERO, Err(StoreFailure::Unreachable)),
            (None, Some(after)) => (after, Err(StoreFailure::Refused)),
            _ => (timeout, Err(StoreFailure::Timeout)),
        }
    }
}
