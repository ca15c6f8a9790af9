//! The unit of work that the scheduler queues.

use super::Flow;
use crate::{
    store::{OpKind, StoreCommand, StoreShard},
    time::{Micros, MonoTime},
};

/// The times by which a job that a client is waiting for must be sent and answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Deadline {
    /// The job is shed if it is still queued at this time.
    pub send_by: MonoTime,
    /// When the client stops waiting.
    pub reply_by: MonoTime,
}

impl Deadline {
    /// The deadline of a request that arrived at `arrival` and may take `budget`. The last `timeout` of that is
    /// reserved for the store, but at most half, so that a request with a short budget can queue too.
    pub fn new(arrival: MonoTime, budget: Micros, timeout: Micros) -> Self {
        let reserved = timeout.min(budget.divided_by(2));
        Self { send_by: arrival + Micros(budget.0 - reserved.0), reply_by: arrival + budget }
    }
}

/// How a command is scheduled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CallTerms {
    /// The queue that it waits in.
    pub flow: Flow,
    /// `None` for background work, which is never shed and which the circuit breaker ignores.
    pub deadline: Option<Deadline>,
}

impl CallTerms {
    /// The terms of a command that no client is waiting for.
    pub const fn background(flow: Flow) -> Self {
        Self { flow, deadline: None }
    }
}

/// The jobs that a job may share a call with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Batching {
    /// None.
    Alone,
    /// Other commands without merges.
    Commands,
    /// The merges of this flow, since one that a full server rejects fails its whole call.
    Merges(Flow),
}

/// A command or script call for one shard. `T` is whatever the driver needs to run it.
#[derive(Debug)]
pub struct Job<T> {
    /// The shard that it addresses.
    pub shard: StoreShard,
    /// The queue that it waits in.
    pub flow: Flow,
    /// See [`CallTerms::deadline`].
    pub deadline: Option<Deadline>,
    /// Its estimated [cost](StoreCommand::cost).
    pub cost: u32,
    /// The jobs that it may share a call with.
    pub batching: Batching,
    /// The driver's state.
    pub payload: T,
}

impl Job<()> {
    /// Describes a command whose records are all in `shard`.
    pub fn command(shard: StoreShard, command: &StoreCommand, terms: CallTerms) -> Self {
        let CallTerms { flow, deadline } = terms;
        let batching = match command.operations.first().map(|first| first.op_kind) {
            None => Batching::Alone,
            Some(OpKind::Merge) => Batching::Merges(flow),
            Some(_) => Batching::Commands,
        };
        Self { shard, flow, deadline, cost: command.cost(), batching, payload: () }
    }

    /// Describes a background call that is not a command, such as the read of a page.
    pub const fn script(shard: StoreShard, flow: Flow, cost: u32) -> Self {
        Self { shard, flow, deadline: None, cost, batching: Batching::Alone, payload: () }
    }

    /// Attaches the driver's state.
    pub const fn with<T>(self, payload: T) -> Job<T> {
        let Self { shard, flow, deadline, cost, batching, payload: () } = self;
        Job { shard, flow, deadline, cost, batching, payload }
    }
}

impl<T> Job<T> {
    pub(super) fn virtual_duration(&self) -> u64 {
        u64::from(self.cost) * self.flow.stride()
    }

    pub(super) fn is_expired(&self, now: MonoTime) -> bool {
        self.deadline.is_some_and(|deadline| deadline.send_by <= now)
    }
}
