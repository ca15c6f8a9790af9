//! Opportunistic batching of concurrent checks.
//!
//! The first check spawns a sender, which runs after the tasks that are already runnable. A busy process therefore
//! sends many checks at once, while an idle one adds no latency.

use std::{collections::HashMap, mem, sync::Arc};

use bytes::Bytes;
use hyper::StatusCode;
use tokio::{
    runtime::{self, Handle},
    sync::oneshot,
    task::yield_now,
};

use crate::{
    admission::DecisionSource,
    call::{Attempt, Call, Endpoint, MAX_BODY_BYTES},
    error::Error,
    lines::{ResponseLine, ResponseLines},
    nodes::{MAX_QUEUED, Node, Nodes},
    response::{FromHttp as _, Response},
    slot::{Slot, SlotGuard},
    sync::{Mutex, lock},
};

/// The maximum number of checks per request. Larger batches would leave this process and the node waiting on each other
/// more often.
const MAX_LINES: usize = 16;
/// The maximum number of times a sender yields to collect more checks.
const MAX_TURNS: usize = 4;

/// Checks that are waiting to be sent.
pub(crate) struct SharedChecks {
    nodes: Arc<Nodes>,
    /// One queue per runtime, so that no check waits for a runtime that is blocked or idle.
    queues: Mutex<HashMap<runtime::Id, Vec<QueuedCheck>>>,
}

struct QueuedCheck {
    body: Bytes,
    reply: oneshot::Sender<Reply>,
}

enum Reply {
    /// The guard releases the slot if the caller has been cancelled.
    Decision(DecisionSource, SlotGuard),
    /// With the attempt that would retry the check, if a node may have started it.
    Failure(Error, Option<Attempt>),
    SendAlone,
}

/// Sends the queue of one runtime. If the runtime shuts down first, dropping it removes the queue.
struct QueueSender {
    shared: Option<Arc<SharedChecks>>,
    runtime: runtime::Id,
}

impl SharedChecks {
    pub(crate) fn new(nodes: Arc<Nodes>) -> Arc<Self> {
        Arc::new(Self { nodes, queues: Mutex::default() })
    }

    /// Sends a check to a node, batching it if possible.
    ///
    /// After an error, `call.attempt` is a retry if a node may have started the check.
    pub(crate) async fn decide(self: &Arc<Self>, call: &mut Call) -> Result<DecisionSource, Error> {
        if call.idempotency_key.is_none() && call.attempt.is_none() && !call.is_sampled() {
            let reply = self.enqueue(call.body.clone())?;
            match reply.await.map_err(|_| Error::runtime_shut_down())? {
                Reply::Decision(source, guard) => {
                    guard.disarm();
                    return Ok(source);
                }
                Reply::Failure(error, retry) => {
                    call.attempt = retry;
                    return Err(error);
                }
                Reply::SendAlone => {}
            }
        } else {
            // Like the queue, this lets the runtime notice the idle connections that a node has closed.
            yield_now().await;
        }
        let attempt = *call.attempt.get_or_insert_with(Attempt::first);
        let result = Box::pin(self.nodes.decide::<Response>(call)).await;
        if result.as_ref().is_err_and(Error::was_sent) {
            call.attempt = Some(attempt.retried_from(0));
        }
        let (response, node) = result?;
        Ok(decision_source(response, &self.nodes, &node))
    }

    fn enqueue(self: &Arc<Self>, body: Bytes) -> Result<oneshot::Receiver<Reply>, Error> {
        let runtime = Handle::current().id();
        let (reply, receiver) = oneshot::channel();
        let is_first = {
            let mut queues = lock(&self.queues);
            let queue = queues.entry(runtime).or_default();
            if queue.len() >= MAX_QUEUED {
                return Err(Error::queue_full());
            }
            queue.push(QueuedCheck { body, reply });
            queue.len() == 1
        };
        if is_first {
            tokio::spawn(QueueSender { shared: Some(Arc::clone(self)), runtime }.run());
        }
        Ok(receiver)
    }
}

impl QueueSender {
    fn queued(&self) -> usize {
        let Some(shared) = &self.shared else { return 0 };
        lock(&shared.queues).get(&self.runtime).map_or(0, Vec::len)
    }

    async fn run(mut self) {
        let mut seen = 1;
        // If checks keep arriving, the process is busy and gains more from a fuller batch than from an earlier one.
        for _ in 0..MAX_TURNS {
            yield_now().await;
            let queued = self.queued();
            if mem::replace(&mut seen, queued) == queued || queued >= MAX_LINES {
                break;
            }
        }
        let Some(shared) = self.shared.take() else { return };
        let queue = lock(&shared.queues).remove(&self.runtime).unwrap_or_default();
        let mut queue = queue.into_iter().filter(|check| !check.reply.is_closed()).peekable();
        let max_lines = MAX_LINES.min(shared.nodes.max_checks());
        while let Some(first) = queue.next() {
            let mut bytes = first.body.len();
            let mut group = Vec::with_capacity(max_lines);
            group.push(first);
            while group.len() < max_lines
                && let Some(next) = queue.next_if(|next| bytes + next.body.len() < MAX_BODY_BYTES)
            {
                bytes += 1 + next.body.len();
                group.push(next);
            }
            if group.len() > 1 {
                tokio::spawn(send(Arc::clone(&shared.nodes), group));
            } else if let Some(lone) = group.pop() {
                let _ = lone.reply.send(Reply::SendAlone);
            }
        }
    }
}

impl Drop for QueueSender {
    fn drop(&mut self) {
        if let Some(shared) = &self.shared {
            let _queue = lock(&shared.queues).remove(&self.runtime);
        }
    }
}

/// Sends checks in one request. If that fails, all of them fail.
async fn send(nodes: Arc<Nodes>, group: Vec<QueuedCheck>) {
    let bodies: Vec<&[u8]> = group.iter().map(|check| &*check.body).collect();
    let endpoint = Endpoint::Lines(group.len() as u32);
    let attempt = Attempt::first();
    let call = Call { attempt: Some(attempt), ..Call::new(endpoint, bodies.join(&b'\n').into()) };
    let error = match nodes.decide(&call).await {
        Ok((ResponseLines(lines), node)) if lines.len() == group.len() => {
            for ((check, line), index) in group.into_iter().zip(lines).zip(0..) {
                let _ =
                    check.reply.send(reply_to(line, attempt.retried_from(index), &nodes, &node));
            }
            return;
        }
        Ok((ResponseLines(lines), node)) => {
            let excerpt = format!("{} lines for {} checks", lines.len(), group.len());
            Error::InvalidResponse { url: node.name.clone(), status: 200, excerpt }
        }
        Err(error) => error,
    };
    for (check, index) in group.into_iter().zip(0..) {
        let retry = error.was_sent().then(|| attempt.retried_from(index));
        let _ = check.reply.send(Reply::Failure(error.clone(), retry));
    }
}

fn reply_to(line: ResponseLine, retry: Attempt, nodes: &Arc<Nodes>, node: &Arc<Node>) -> Reply {
    if line.passes_at_once {
        return Reply::Decision(DecisionSource::Line(line.into()), SlotGuard::default());
    }
    // The check has to wait for units from another region, which would hold up the others.
    if line.status == StatusCode::TOO_EARLY {
        return Reply::SendAlone;
    }
    match Response::read_or_error(&node.name, line.to_response()) {
        Ok(response) => {
            let source = decision_source(response, nodes, node);
            let guard = source.slot_guard();
            Reply::Decision(source, guard)
        }
        Err(error) => Reply::Failure(error, Some(retry)),
    }
}

fn decision_source(response: Response, nodes: &Arc<Nodes>, node: &Arc<Node>) -> DecisionSource {
    let slot = response.decision.reservation.clone().map(|token| Slot::new(nodes, node, token));
    DecisionSource::Node(response.into(), slot)
}
