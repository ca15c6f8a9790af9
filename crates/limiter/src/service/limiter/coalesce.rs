//! Request coalescing (single-flight): checks whose records other checks are using at the store wait until one of those
//! returns. Then they share one call ([`CoalescedCommands`]).
//!
//! So a hot key costs the store a call or two at a time, however many checks there are. Each check is decided as if it
//! were alone. It waits for one call of others, and then for its own.

use std::{collections::VecDeque, sync::Arc};

use hashbrown::{HashMap, hash_map::Entry};
use parking_lot::Mutex;
use tidegate_core::{
    check::PendingCheck,
    engine::{Completion, StoreResult},
    ids::Key,
    policy::PolicySet,
    store::{CoalescedCommands, StoreCommand, StoreReply},
    store_guard::CallPriority,
};
use tidegate_store::{CallStatus, LateReply, Permit, StoreError};
use tokio::{runtime::Handle, sync::oneshot, task::yield_now};

use super::{
    LimiterInner,
    decide::{CheckOutcome, NOT_CHARGED},
};
use crate::service::CheckError;

/// The number of locks.
const SHARDS: usize = 64;
/// Concurrent calls for the same records: while one answer is on its way back, another call is carried out.
const MAX_CONCURRENT_CALLS: u32 = 2;
/// Kinds of checks of the same records that wait separately. Where a window begins or policies are replaced, some
/// checks still use the previous ones.
const MAX_KINDS: usize = 4;

/// Coalesces checks by their first record (single-flight).
pub(super) struct CheckCoalescer {
    /// A fast hash is enough: clients cannot choose the fingerprints in the keys.
    shards: Box<[Mutex<HashMap<Key, KeyQueue>>]>,
}

/// The checks whose first record is the same.
#[derive(Default)]
struct KeyQueue {
    calls: u32,
    /// Whether the last of them was refused.
    denied: bool,
    /// One batch for each kind, the longest waiting first.
    waiting: VecDeque<CheckBatch>,
}

/// Checks that will share a call.
struct CheckBatch {
    commands: CoalescedCommands<BatchedCheck>,
    /// The policies that they were planned with.
    policies: Arc<PolicySet>,
    priority: CallPriority,
}

struct BatchedCheck {
    pending: PendingCheck,
    client: Client,
}

/// The client of a batched check, until its wait has ended.
struct Client(Option<oneshot::Sender<CheckOutcome>>);

impl Client {
    fn respond(self, outcome: CheckOutcome) {
        // If the client has gone away, its check is counted all the same.
        if let Some(sender) = self.0 {
            let _ = sender.send(outcome);
        }
    }
}

/// The role of a check in coalescing.
pub(super) enum CoalesceRole {
    /// It goes to the store now; others wait until its slot is dropped.
    Leader(CallSlot, StoreCommand, PendingCheck),
    /// It shares a call with others, and receives its result here.
    Follower(oneshot::Receiver<CheckOutcome>),
    /// It goes to the store now, and no other check waits for it.
    Alone(StoreCommand, PendingCheck),
}

/// One of the concurrent calls for the same records. Dropping it sends the checks that wait meanwhile.
pub(super) struct CallSlot {
    inner: Arc<LimiterInner>,
    key: Key,
    /// Reused from one call to the next.
    pub(super) permit: Option<Permit>,
    /// Whether the last check was refused.
    denied: bool,
}

impl Default for CheckCoalescer {
    fn default() -> Self {
        Self { shards: (0..SHARDS).map(|_| Mutex::default()).collect() }
    }
}

impl CheckCoalescer {
    fn shard(&self, key: &Key) -> &Mutex<HashMap<Key, KeyQueue>> {
        &self.shards[key.caller.0[1] as usize % SHARDS]
    }
}

/// Chooses the role of a check. Its command must allow coalescing, and its records must be on one server.
pub(super) fn join(
    inner: &Arc<LimiterInner>,
    policies: &Arc<PolicySet>,
    command: StoreCommand,
    pending: PendingCheck,
) -> CoalesceRole {
    let Some(key) = command.operations.first().map(|operation| operation.key) else {
        return CoalesceRole::Alone(command, pending);
    };
    let mut groups = inner.coalescer.shard(&key).lock();
    let group = groups.entry(key).or_default();
    if group.calls < MAX_CONCURRENT_CALLS {
        group.calls += 1;
        drop(groups);
        let slot = CallSlot { inner: Arc::clone(inner), key, permit: None, denied: false };
        return CoalesceRole::Leader(slot, command, pending);
    }
    let (sender, waits) = oneshot::channel();
    let client = Client(Some(sender));
    match group.enqueue(policies, command, BatchedCheck { pending, client }) {
        Ok(()) => CoalesceRole::Follower(waits),
        Err(apart) => {
            let (command, member) = *apart;
            CoalesceRole::Alone(command, member.pending)
        }
    }
}

impl KeyQueue {
    /// Adds a check to the batch of its kind, unless there are too many kinds or checks.
    fn enqueue(
        &mut self,
        policies: &Arc<PolicySet>,
        command: StoreCommand,
        member: BatchedCheck,
    ) -> Result<(), Box<(StoreCommand, BatchedCheck)>> {
        let mut next = Box::new((command, member));
        for waiting in &mut self.waiting {
            if Arc::ptr_eq(&waiting.policies, policies) {
                let (command, member) = *next;
                match waiting.commands.join(command, member) {
                    Ok(()) => return Ok(()),
                    Err(other) => next = other,
                }
            }
        }
        if self.waiting.len() >= MAX_KINDS {
            return Err(next);
        }
        let (command, member) = *next;
        let priority = member.pending.priority();
        let commands = CoalescedCommands::new(command, member, self.denied);
        self.waiting.push_back(CheckBatch { commands, policies: Arc::clone(policies), priority });
        Ok(())
    }
}

impl Drop for CallSlot {
    fn drop(&mut self) {
        // Without a runtime no check waits any more.
        let runtime = Handle::try_current().ok();
        let waiting = {
            let mut groups = self.inner.coalescer.shard(&self.key).lock();
            let Entry::Occupied(mut group) = groups.entry(self.key) else { return };
            group.get_mut().denied = self.denied;
            let waiting = group.get_mut().waiting.pop_front();
            if waiting.is_none() || runtime.is_none() {
                group.get_mut().calls -= 1;
                if group.get().calls == 0 {
                    group.remove();
                }
            }
            waiting
        };
        // A runtime that shuts down drops the new task, and this slot with it. So no lock may be held here.
        if let Some((waiting, runtime)) = waiting.zip(runtime) {
            let inner = Arc::clone(&self.inner);
            let permit = self.permit.take();
            let slot = Self { inner, permit, key: self.key, denied: self.denied };
            runtime.spawn(slot.run_waiting(waiting));
        }
    }
}

impl CallSlot {
    /// Gets a permit for the next call, in place of the previous one.
    pub(super) fn acquire_permit(
        &mut self,
        command: &StoreCommand,
        priority: CallPriority,
    ) -> Result<(), StoreError> {
        self.permit = self.inner.store.admit(command, priority, self.permit.take())?;
        Ok(())
    }

    /// Runs the leader's own check at the store.
    pub(super) async fn run_one(
        mut self,
        op: &'static str,
        command: StoreCommand,
        pending: PendingCheck,
    ) -> CheckOutcome {
        let inner = Arc::clone(&self.inner);
        let outcome = inner.run_check(op, command, pending, &mut self.permit).await;
        self.denied =
            matches!(&outcome, CheckOutcome::Decided(Ok((decision, _))) if !decision.allowed);
        outcome
    }

    /// Sends batches until no check waits any more.
    async fn run_waiting(mut self, waiting: CheckBatch) {
        let mut next = Some(waiting);
        while let Some(waiting) = next {
            self.run_batch(waiting).await;
            // A client that was answered and sends another check waits with the others, and does not go ahead alone.
            yield_now().await;
            let mut groups = self.inner.coalescer.shard(&self.key).lock();
            next = groups.get_mut(&self.key).and_then(|group| {
                group.denied = self.denied;
                group.waiting.pop_front()
            });
        }
    }

    /// Sends calls until all checks of a batch are answered, or wait again.
    async fn run_batch(&mut self, CheckBatch { mut commands, policies, priority }: CheckBatch) {
        if commands.len() > 1 {
            self.inner.metrics.events.coalesced.inc_by(commands.len() as u64);
        }
        while !commands.is_empty() {
            // Checks that were answered without the store are counted already, and must not be charged there.
            for member in commands.remove_if(|member| member.pending.is_answered()) {
                self.conclude(&policies, member, Err(NOT_CHARGED.into()));
            }
            let Some(command) = commands.next_command() else { break };
            let status = match self.acquire_permit(&command, priority) {
                Ok(()) => self.inner.call_with("check", &command, &mut self.permit).await.0,
                Err(error) => self.inner.reject_call(error),
            };

            // Only the checks that the call included are in doubt.
            if status.error().is_some_and(|error| !error.kind.was_not_applied()) {
                for member in commands.take_unsent() {
                    self.conclude(&policies, member, Err(NOT_CHARGED.into()));
                }
            }
            match status {
                CallStatus::Finished(Ok(reply)) => {
                    for (member, reply) in split_reply(&mut commands, &reply) {
                        self.conclude(&policies, member, Ok(reply));
                    }
                }
                CallStatus::Finished(Err(failure)) => {
                    for member in commands.abandon() {
                        self.conclude(&policies, member, Err(failure.clone()));
                    }
                }
                CallStatus::TimedOut(reply) => return self.time_out(commands, reply),
            }
        }
        self.denied = commands.was_denied();
        for (command, member) in commands.rest() {
            self.requeue(&policies, command, member);
        }
    }

    /// Ends the wait of a call's clients, and leaves their tickets to its late reply.
    fn time_out(&self, mut commands: CoalescedCommands<BatchedCheck>, reply: LateReply) {
        let clients: Vec<_> =
            commands.tags_mut().map(|member| Client(member.client.0.take())).collect();
        let guard = self.inner.on_late_reply(reply, clients.len(), move |inner, result| {
            complete_late_batch(inner, commands, result);
        });
        for client in clients {
            client.respond(CheckOutcome::TimedOut(guard.clone()));
        }
    }

    /// Completes one check of a batch. If its window did not fit, it is sent once more.
    fn conclude(
        &self,
        policies: &Arc<PolicySet>,
        BatchedCheck { pending, client }: BatchedCheck,
        reply: Result<StoreReply, StoreError>,
    ) {
        match self.inner.conclude(self.inner.clock.now(), pending, reply) {
            (Completion::Decided(decision), failure) => {
                client.respond(CheckOutcome::Decided(Ok((decision, failure))));
            }
            (Completion::Retry(command, pending), _) => {
                self.requeue(policies, command, BatchedCheck { pending, client });
            }
            (Completion::IdempotencyMismatch, _) => {
                client.respond(CheckOutcome::Decided(Err(CheckError::IdempotencyMismatch)));
            }
        }
    }

    /// Has a check wait for the next call; one of a further kind runs alone.
    fn requeue(&self, policies: &Arc<PolicySet>, command: StoreCommand, member: BatchedCheck) {
        let waits = {
            let mut groups = self.inner.coalescer.shard(&self.key).lock();
            groups.entry(self.key).or_default().enqueue(policies, command, member)
        };
        if let Err(apart) = waits {
            let (command, BatchedCheck { pending, client }) = *apart;
            let inner = Arc::clone(&self.inner);
            tokio::spawn(async move {
                client.respond(inner.run_if_admitted("check", command, pending, None).await);
            });
        }
    }
}

/// Removes the checks that a reply decides, and returns each with its own part of the reply.
fn split_reply(
    commands: &mut CoalescedCommands<BatchedCheck>,
    reply: &StoreReply,
) -> Vec<(BatchedCheck, StoreReply)> {
    let mut decided = commands.handle(reply);
    if matches!(reply, StoreReply::Done { admitted: true, .. }) {
        for (member, _) in &mut decided {
            member.pending.track_derived_reply();
        }
    }
    decided
}

fn complete_late_batch(
    inner: &LimiterInner,
    mut commands: CoalescedCommands<BatchedCheck>,
    result: StoreResult,
) {
    if let Ok(reply) = &result {
        for (member, reply) in split_reply(&mut commands, reply) {
            inner.complete_late(member.pending, Ok(reply));
        }
    }

    // A reply leaves checks undecided only if it denied their total cost.
    let failure = result.err().unwrap_or(NOT_CHARGED);
    for member in commands.abandon() {
        inner.complete_late(member.pending, Err(failure));
    }
}
