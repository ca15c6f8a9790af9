//! Request coalescing (single-flight). Checks for records that already have calls in flight queue up and share the next
//! call ([`CoalescedCommands`]).
//!
//! A hot key therefore costs only one or two concurrent store calls, whatever its request rate. Each check is decided
//! as if it had been sent alone, at the cost of waiting for one extra call.

use std::{collections::VecDeque, sync::Arc};

use hashbrown::{HashMap, hash_map::Entry};
use parking_lot::Mutex;
use tidegate_core::{
    check::PendingCheck,
    engine::StoreResult,
    ids::Key,
    policy::PolicySet,
    store::{CoalescedCommands, StoreCommand, StoreReply, can_coalesce},
    store_guard::{CallTerms, Flow},
};
use tidegate_store::{CallStatus, LateReply, StoreError};
use tokio::{runtime::Handle, sync::oneshot, task::yield_now};

use super::{
    LimiterInner,
    check::EndedCall,
    late::{CallEnd, Handback, NOT_APPLIED},
};

/// Number of lock shards.
const SHARDS: usize = 64;
/// Concurrent calls per key. With two, the store can execute one while the other's reply is in transit.
const MAX_CONCURRENT_CALLS: u32 = 2;
/// Maximum separate batches per key. Around a window boundary or policy change, old and new checks cannot share a call.
const MAX_KINDS: usize = 4;

/// A first record and a flow. Checks of different flows must not queue behind each other, even if they share a record.
type GroupKey = (Key, Flow);

/// Tells sets of policies apart, since a call applies the lowest quota of its checks.
///
/// It is the set's address, which costs no reference count. A later set can reuse it only after two more changes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct PolicyVersion(usize);

impl PolicyVersion {
    pub(super) fn of(policies: &Arc<PolicySet>) -> Self {
        Self(Arc::as_ptr(policies).addr())
    }
}

/// Coalesces checks by their first record (single-flight).
pub(super) struct CheckCoalescer {
    /// A fast hash is enough: clients cannot choose the fingerprints in the keys.
    shards: Box<[Mutex<HashMap<GroupKey, KeyQueue>>]>,
}

/// Checks that share a first record.
#[derive(Default)]
struct KeyQueue {
    calls: u32,
    /// Whether the most recent check was denied.
    denied: bool,
    /// One batch per kind of check, oldest first.
    waiting: VecDeque<CheckBatch>,
}

/// Checks that will share a call.
struct CheckBatch {
    commands: CoalescedCommands<BatchedCheck>,
    /// The policies that they were planned with.
    policies: PolicyVersion,
}

struct BatchedCheck {
    pending: PendingCheck,
    terms: CallTerms,
    client: Client,
}

/// The response channel for a batched check, or `None` after it has timed out.
struct Client(Option<oneshot::Sender<CallEnd>>);

impl Client {
    fn respond(self, outcome: CallEnd) {
        // The check still counts if the client has gone away.
        if let Some(sender) = self.0 {
            let _ = sender.send(outcome);
        }
    }
}

/// The role of a check in coalescing.
pub(super) enum CoalesceRole {
    /// Calls the store now. Other checks queue until its slot is dropped.
    Leader(CallSlot, StoreCommand, PendingCheck),
    /// Shares a call with other checks, and receives its result on this channel.
    Follower(oneshot::Receiver<CallEnd>),
    /// Calls the store now, without coalescing.
    Alone(StoreCommand, PendingCheck),
}

/// A slot for one in-flight call on a key. Dropping it dispatches the next queued batch.
pub(super) struct CallSlot {
    inner: Arc<LimiterInner>,
    key: GroupKey,
    /// Whether the last check was denied.
    denied: bool,
}

impl Default for CheckCoalescer {
    fn default() -> Self {
        Self { shards: (0..SHARDS).map(|_| Mutex::default()).collect() }
    }
}

impl CheckCoalescer {
    fn shard(&self, (key, _): &GroupKey) -> &Mutex<HashMap<GroupKey, KeyQueue>> {
        &self.shards[key.caller.0[1] as usize % SHARDS]
    }
}

/// Chooses the role of a check. Its command must allow coalescing, and its records must be on one server.
pub(super) fn join(
    inner: &Arc<LimiterInner>,
    policies: PolicyVersion,
    command: StoreCommand,
    pending: PendingCheck,
    terms: CallTerms,
) -> CoalesceRole {
    let Some(key) = command.operations.first().map(|operation| (operation.key, terms.flow)) else {
        return CoalesceRole::Alone(command, pending);
    };
    let mut groups = inner.coalescer.shard(&key).lock();
    let group = groups.entry(key).or_default();
    if group.calls < MAX_CONCURRENT_CALLS {
        group.calls += 1;
        drop(groups);
        let slot = CallSlot { inner: Arc::clone(inner), key, denied: false };
        return CoalesceRole::Leader(slot, command, pending);
    }
    let (sender, waits) = oneshot::channel();
    let client = Client(Some(sender));
    match group.enqueue(policies, command, BatchedCheck { pending, terms, client }) {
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
        policies: PolicyVersion,
        command: StoreCommand,
        member: BatchedCheck,
    ) -> Result<(), Box<(StoreCommand, BatchedCheck)>> {
        let mut next = Box::new((command, member));
        // A retry can differ from the command that joined the group.
        if !can_coalesce(&next.0) {
            return Err(next);
        }
        for waiting in &mut self.waiting {
            if waiting.policies == policies {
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
        let commands = CoalescedCommands::new(command, member, self.denied);
        self.waiting.push_back(CheckBatch { commands, policies });
        Ok(())
    }
}

impl Drop for CallSlot {
    fn drop(&mut self) {
        // Without a runtime, nothing can still be waiting.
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
        // No lock may be held here: during runtime shutdown, `spawn` drops the task and its slot, which re-enters this
        // method.
        if let Some((waiting, runtime)) = waiting.zip(runtime) {
            let inner = Arc::clone(&self.inner);
            let slot = Self { inner, key: self.key, denied: self.denied };
            runtime.spawn(slot.run_waiting(waiting));
        }
    }
}

impl CallSlot {
    /// Runs the leader's own check at the store.
    pub(super) async fn run_one(
        mut self,
        command: StoreCommand,
        pending: PendingCheck,
        terms: CallTerms,
    ) -> CallEnd {
        let end = Arc::clone(&self.inner).send_alone("check", command, pending, terms).await;
        self.denied = matches!(&end, CallEnd::Ended(call) if call.is_denied());
        end
    }

    /// Sends batches until the queue is empty.
    async fn run_waiting(mut self, waiting: CheckBatch) {
        let mut next = Some(waiting);
        while let Some(waiting) = next {
            self.run_batch(waiting).await;
            // Let the clients that just got a response join the next batch, rather than each calling the store alone.
            yield_now().await;
            let mut groups = self.inner.coalescer.shard(&self.key).lock();
            next = groups.get_mut(&self.key).and_then(|group| {
                group.denied = self.denied;
                group.waiting.pop_front()
            });
        }
    }

    /// Sends calls until every check in the batch is decided or requeued.
    async fn run_batch(&mut self, CheckBatch { mut commands, policies }: CheckBatch) {
        if commands.len() > 1 {
            self.inner.metrics.events.coalesced.inc_by(commands.len() as u64);
        }
        while !commands.is_empty() {
            // Checks that got a fallback decision are already counted, and must not be charged again.
            for member in commands.remove_if(|member| member.pending.has_response()) {
                self.hand_back(member, Err(NOT_APPLIED.into()));
            }
            let Some(command) = commands.next_command() else { break };
            // The call is worth making for as long as any client waits.
            let deadline = commands.tags_mut().filter_map(|member| member.terms.deadline).max();
            let (_, flow) = self.key;
            let (status, _) =
                self.inner.call("check", &command, CallTerms { flow, deadline }).await;

            // Only the checks that the call included are in doubt.
            if status.error().is_some_and(|error| !error.kind.was_not_applied()) {
                for member in commands.take_unsent() {
                    self.hand_back(member, Err(NOT_APPLIED.into()));
                }
            }
            match status {
                CallStatus::Finished(Ok(reply)) => {
                    for (member, reply) in split_reply(&mut commands, &reply) {
                        self.hand_back(member, Ok(reply));
                    }
                }
                CallStatus::Finished(Err(failure)) => {
                    for member in commands.abandon() {
                        self.hand_back(member, Err(failure.clone()));
                    }
                }
                CallStatus::TimedOut(reply) => return self.time_out(commands, reply),
            }
        }
        self.denied = commands.was_denied();
        for (command, member) in commands.rest() {
            self.requeue(policies, command, member);
        }
    }

    /// Times out a call's clients, and leaves their pending checks to be completed by the late reply.
    fn time_out(&self, mut commands: CoalescedCommands<BatchedCheck>, reply: LateReply) {
        let clients: Vec<_> =
            commands.tags_mut().map(|member| Client(member.client.0.take())).collect();
        let guard = self.inner.on_late_reply(reply, move |inner, result| {
            complete_late_batch(inner, commands, result);
        });
        for client in clients {
            client.respond(CallEnd::TimedOut(guard.clone()));
        }
    }

    /// Hands one batched check back to its client, with its part of the reply.
    fn hand_back(&self, member: BatchedCheck, result: Result<StoreReply, StoreError>) {
        let call = EndedCall { pending: member.pending, result, at: self.inner.clock.now() };
        member.client.respond(CallEnd::Ended(Handback::new(Arc::clone(&self.inner), call)));
    }

    /// Queues a check for the next call, or runs it alone if no batch can take it.
    fn requeue(&self, policies: PolicyVersion, command: StoreCommand, member: BatchedCheck) {
        let waits = {
            let mut groups = self.inner.coalescer.shard(&self.key).lock();
            groups.entry(self.key).or_default().enqueue(policies, command, member)
        };
        if let Err(apart) = waits {
            let (command, BatchedCheck { pending, terms, client }) = *apart;
            let inner = Arc::clone(&self.inner);
            tokio::spawn(async move {
                client.respond(inner.send_alone("check", command, pending, terms).await);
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
    let failure = result.err().unwrap_or(NOT_APPLIED);
    for member in commands.abandon() {
        inner.complete_late(member.pending, Err(failure));
    }
}
