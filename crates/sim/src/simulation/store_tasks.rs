//! A node's store calls besides checks: the background calls of its engine, and the clock.

use tidegate_core::{
    engine::{StoreAnswer, StoreRequest, StoreResult, StoreTask},
    store::{CallerBucket, RecordTable, Records, StoreCommand},
    store_guard::StoreFailure,
    time::{Micros, MonoTime},
};

use super::Simulation;
use crate::{
    checker::{Charge, Observation},
    queue::SimTime,
};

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
        if fate.step.is_some() {
            self.count_store_call(now, &[]);
        }
        let reading = self.store_time(region, now);
        let server = self.server_of(now, node);
        let epoch = self.stores[region].table(server).epoch();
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

    /// Carries out the background calls of a node at once, if a frame or a reply has made one due.
    pub(super) fn serve_store(&mut self, now: SimTime, node: usize) {
        if self.nodes[node].life.as_ref().is_some_and(|life| life.engine.wants_store()) {
            self.call_store(now, node);
        }
    }

    /// Carries out the background calls of a node's engine that are due. They take no time of their own, but are subject
    /// to the guard and the store's faults as a check is.
    pub(super) fn call_store(&mut self, now: SimTime, node: usize) {
        let (region, policies) = (self.nodes[node].region, self.policies(now, node));
        while let Some(life) = &self.nodes[node].life {
            if !self.stores[region].is_reachable(now) {
                // Calls would only count as failures.
                return life.engine.drop_received();
            }
            let Some(call) = life.engine.poll_store(policies, life.mono(now)) else { return };
            let (task, number) = (call.task(), life.number);
            self.trace_event(20, node as u64, task as u64);
            self.steps.clear();
            let time = self.store_time(region, now);
            let answer = match &call.request {
                StoreRequest::Command(command) => {
                    self.run_command(now, node, command).map(StoreAnswer::Command)
                }
                StoreRequest::Shard(_, call) => self.call_shard(now, node, call),
                StoreRequest::Page(page) => self.call_unguarded(now, node, |table| {
                    StoreAnswer::Page(table.read_page(*page, time))
                }),
            };
            for step in self.steps.iter().filter(|_| task == StoreTask::Sums) {
                let charge = Charge { key: step.key, window_id: step.window_id, cost: step.cost };
                let is_answered = answer.is_ok();
                self.panel
                    .observe(now, &Observation::SumWritten { life: number, charge, is_answered });
            }
            if answer.is_ok() {
                self.show_cached_transfers(now, number);
            } else if self.steps.iter().any(|step| step.id.recipient.is_some()) {
                self.panel.observe(now, &Observation::TransferUnacknowledged { life: number });
            }
            let Some(life) = &self.nodes[node].life else { return };
            life.engine.handle_store(policies, life.mono(now), call.ticket, answer);
        }
    }

    /// The result of a call that no guard holds back.
    pub(super) fn call_unguarded(
        &mut self,
        now: SimTime,
        node: usize,
        call: impl FnOnce(&mut RecordTable) -> StoreAnswer,
    ) -> Result<StoreAnswer, StoreFailure> {
        let (region, server) = (self.nodes[node].region, self.server_of(now, node));
        let fate = self.stores[region].draw_timing(now);
        if fate.step.is_some() {
            self.count_store_call(now, &[]);
        }
        let reply = fate.step.map(|_| call(self.stores[region].table(server)));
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
        let mut permit = self.admit(now, node)?;
        let (took, answer) = self.execute(now, node, command);
        permit.note(took, &answer);
        self.end_call(now, node, &permit);
        answer
    }

    /// The store's answer to a command that is no check, and how long it takes.
    fn execute(
        &mut self,
        now: SimTime,
        node: usize,
        command: &StoreCommand,
    ) -> (Micros, StoreResult) {
        let fate = self.stores[self.nodes[node].region].draw_timing(now);
        let life = self.nodes[node].life.as_ref().map(|life| life.number);
        let reply = fate.step.and(life).map(|life| self.run_step(now, life, command));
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
