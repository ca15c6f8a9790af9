//! Store calls other than checks: the engine's background tasks and clock reads.

use tidegate_core::{
    engine::{StoreRequest, StoreResponse, StoreResult, StoreTask},
    store::{RecordTable, Records, StoreCommand, StoreShard},
    store_guard::StoreFailure,
    time::{Micros, MonoTime},
};

use super::Simulation;
use crate::{
    checker::{Charge, Observation},
    queue::SimTime,
};

/// The interval between store clock reads, and the retry delay after a failed one.
const READ_INTERVAL: Micros = Micros::from_secs(1);
const READ_RETRY_DELAY: Micros = Micros::from_millis(50);

impl Simulation<'_> {
    /// Reads the store's clock and epoch for a node, if it is due.
    pub(super) fn read_clock(&mut self, now: SimTime, node: usize) {
        let region = self.nodes[node].region;
        if self.nodes[node]
            .incarnation
            .as_ref()
            .is_none_or(|incarnation| now < incarnation.read_clock_at)
        {
            return;
        }
        let fate = self.stores[region].draw_timing(now);
        if fate.step.is_some() {
            self.count_store_call(now, &[]);
        }
        let reading = self.store_time(region, now);
        let server = self.server_of(now, node);
        let epoch = self.stores[region].table(server).epoch();
        let response = fate.responses[0].filter(|after| *after <= self.scenario.store.timeout);
        let Some(incarnation) = &mut self.nodes[node].incarnation else { return };
        let took = response.filter(|_| fate.step.is_some());
        incarnation.read_clock_at =
            now + if took.is_some() { READ_INTERVAL } else { READ_RETRY_DELAY };
        if let Some(took) = took {
            let mono = incarnation.mono(now);
            // Backdate the call instead of delaying the reply, which is equivalent.
            incarnation.engine.handle_store_clock(MonoTime(mono.0 - took.0), mono, reading);
            incarnation.engine.handle_epoch(mono, StoreShard::ALL, epoch);
        }
    }

    /// Runs a node's background calls immediately if a frame or reply has made one due.
    pub(super) fn serve_store(&mut self, now: SimTime, node: usize) {
        if self.nodes[node]
            .incarnation
            .as_ref()
            .is_some_and(|incarnation| incarnation.engine.wants_store())
        {
            self.call_store(now, node);
        }
    }

    /// Runs the engine's due background calls. They take no simulated time, but are subject to the same guard and store
    /// faults as checks.
    pub(super) fn call_store(&mut self, now: SimTime, node: usize) {
        let region = self.nodes[node].region;
        let policies = self.policies(now, node);
        while let Some(incarnation) = &self.nodes[node].incarnation {
            if !self.stores[region].is_reachable(now) {
                // Calls would only count as failures.
                return incarnation.engine.drop_received();
            }
            let Some(call) = incarnation.engine.poll_store(policies, incarnation.mono(now)) else {
                return;
            };
            let task = call.task();
            let number = incarnation.number;
            self.trace_event(20, node as u64, task as u64);
            self.steps.clear();
            let time = self.store_time(region, now);
            let response = match &call.request {
                StoreRequest::Command(command) => {
                    self.run_command(now, node, command).map(StoreResponse::Command)
                }
                StoreRequest::Shard(_, call) => self.call_shard(now, node, call),
                StoreRequest::Page(page) => self.call_unguarded(now, node, |table| {
                    StoreResponse::Page(table.read_page(*page, time))
                }),
            };
            for step in self.steps.iter().filter(|_| task == StoreTask::Sums) {
                let charge = Charge { key: step.key, window_id: step.window_id, cost: step.cost };
                let has_response = response.is_ok();
                self.checkers.observe(
                    now,
                    &Observation::WriteBackApplied { incarnation: number, charge, has_response },
                );
            }
            if response.is_ok() {
                self.show_cached_transfers(now, number);
            } else if self.steps.iter().any(|step| step.id.recipient.is_some()) {
                self.checkers
                    .observe(now, &Observation::TransferUnacknowledged { incarnation: number });
            }
            let Some(incarnation) = &self.nodes[node].incarnation else { return };
            incarnation.engine.handle_store(
                policies,
                incarnation.mono(now),
                call.pending,
                response,
            );
        }
    }

    /// Makes a store call that bypasses the guard.
    pub(super) fn call_unguarded(
        &mut self,
        now: SimTime,
        node: usize,
        call: impl FnOnce(&mut RecordTable) -> StoreResponse,
    ) -> Result<StoreResponse, StoreFailure> {
        let region = self.nodes[node].region;
        let server = self.server_of(now, node);
        let fate = self.stores[region].draw_timing(now);
        if fate.step.is_some() {
            self.count_store_call(now, &[]);
        }
        let reply = fate.step.map(|_| call(self.stores[region].table(server)));
        let in_time = fate.responses[0].is_some_and(|after| after <= self.scenario.store.timeout);
        reply.filter(|_| in_time).ok_or(StoreFailure::Timeout)
    }

    /// Runs a command synchronously through the guard.
    pub(super) fn run_command(
        &mut self,
        now: SimTime,
        node: usize,
        command: &StoreCommand,
    ) -> StoreResult {
        let mut permit = self.admit(now, node)?;
        let (took, response) = self.execute(now, node, command);
        permit.record(took, &response);
        self.end_call(now, node, &permit);
        response
    }

    /// Executes a command synchronously and returns its latency and result.
    fn execute(
        &mut self,
        now: SimTime,
        node: usize,
        command: &StoreCommand,
    ) -> (Micros, StoreResult) {
        let fate = self.stores[self.nodes[node].region].draw_timing(now);
        let incarnation =
            self.nodes[node].incarnation.as_ref().map(|incarnation| incarnation.number);
        let reply =
            fate.step.and(incarnation).map(|incarnation| self.run_step(now, incarnation, command));
        let timeout = self.scenario.store.timeout;
        let took = fate.responses[0].filter(|after| *after <= timeout);
        match (reply, fate.rejected) {
            (Some(Ok(reply)), _) if took.is_some() => (took.unwrap_or(timeout), Ok(reply)),
            (Some(Err(_)), _) => (took.unwrap_or(timeout), Err(StoreFailure::Full)),
            (None, Some(Micros::ZERO)) => (Micros::ZERO, Err(StoreFailure::Unreachable)),
            (None, Some(after)) => (after, Err(StoreFailure::Rejected)),
            _ => (timeout, Err(StoreFailure::Timeout)),
        }
    }
}
