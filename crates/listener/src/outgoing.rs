//! Bounds the memory held by unwritten responses.
//!
//! An HTTP/2 client can send many requests and read none of the responses, so each response is counted until its last
//! byte is written. When the total exceeds the limit, the connections with the oldest pending responses are closed. A
//! client that keeps reading is never among them.

use std::{
    collections::HashMap,
    pin::Pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
};

use axum::{body::Body, http::Version};
use bytes::{Buf, Bytes};
use hyper::body::{Body as _, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::task::AbortHandle;

/// The maximum size of all pending responses on one listener.
pub(super) const MAX_WAITING_BYTES: u64 = 64 << 20;
/// The approximate memory overhead of a response: its head, stream and task.
const OVERHEAD_BYTES: u64 = 3 << 10;

/// A listener's unwritten responses. Sheds connections when they exceed the limit.
#[derive(Debug, Default)]
pub(super) struct PendingResponses {
    max_waiting: u64,
    /// Total response bytes produced. Doubles as the logical clock that measures a response's age.
    made: AtomicU64,
    /// Total response bytes written or discarded.
    gone: AtomicU64,
    /// No more connections are closed until `made` reaches this value.
    next_closing: AtomicU64,
    outboxes: Mutex<HashMap<u64, Arc<Outbox>>>,
    connections: AtomicU64,
    closed: AtomicU64,
}

impl PendingResponses {
    pub(super) fn new(max_waiting: u64) -> Arc<Self> {
        Arc::new(Self { max_waiting, ..Self::default() })
    }

    /// The outbox of a new connection.
    pub(super) fn connect(self: &Arc<Self>) -> OutboxHandle {
        let id = self.connections.fetch_add(1, Relaxed);
        let outbox = Arc::new(Outbox {
            outgoing: Arc::clone(self),
            waiting: Mutex::default(),
            writes: AtomicU32::new(0),
            task: OnceLock::new(),
        });
        self.outboxes.lock().insert(id, Arc::clone(&outbox));
        OutboxHandle { id, outbox }
    }

    /// Returns the number of connections closed to free memory.
    pub(super) fn closed(&self) -> u64 {
        self.closed.load(Relaxed)
    }

    /// Closes connections with pending responses older than the most recent `7/8 * max_waiting` bytes. This frees at
    /// least an eighth of the budget, so it need not run again until that much more has been produced.
    fn close_longest_waiting(&self, made: u64) {
        let eighth = self.max_waiting / 8;
        let next = self.next_closing.load(Relaxed);
        let is_ours = made >= next
            && self.next_closing.compare_exchange(next, made + eighth, Relaxed, Relaxed).is_ok();
        if !is_ours {
            return;
        }
        let oldest_kept = made.saturating_sub(self.max_waiting - eighth);
        self.outboxes.lock().retain(|_, outbox| {
            let is_late = outbox.waiting.lock().since().is_some_and(|since| since < oldest_kept);
            let Some(task) = outbox.task.get().filter(|_| is_late) else { return true };
            task.abort();
            self.closed.fetch_add(1, Relaxed);
            false
        });
    }
}

/// One connection's pending responses.
#[derive(Debug)]
pub(super) struct Outbox {
    outgoing: Arc<PendingResponses>,
    waiting: Mutex<PendingGroups>,
    /// The number of full or partial writes.
    writes: AtomicU32,
    task: OnceLock<AbortHandle>,
}

impl Outbox {
    /// Closes the connection.
    pub(super) fn close(&self) {
        if let Some(task) = self.task.get() {
            task.abort();
        }
    }

    /// Sets the task to abort when closing the connection.
    pub(super) fn set_task(&self, task: AbortHandle) {
        let _ = self.task.set(task);
    }

    /// Whether any responses are pending.
    pub(super) fn is_waiting(&self) -> bool {
        self.waiting.lock().since().is_some()
    }

    /// Returns the number of full or partial writes so far.
    pub(super) fn writes(&self) -> u32 {
        self.writes.load(Relaxed)
    }

    /// Registers a pending response and returns its group.
    fn add(&self, bytes: u64) -> usize {
        let outgoing = &*self.outgoing;
        let made = outgoing.made.fetch_add(bytes, Relaxed) + bytes;
        let group = self.waiting.lock().add(bytes, made);
        if made.saturating_sub(outgoing.gone.load(Relaxed)) > outgoing.max_waiting {
            outgoing.close_longest_waiting(made);
        }
        group
    }

    fn remove(&self, bytes: u64, group: usize) {
        self.writes.fetch_add(1, Relaxed);
        self.waiting.lock().groups[group].bytes -= bytes;
        self.outgoing.gone.fetch_add(bytes, Relaxed);
    }
}

/// A connection's pending responses in two generations. New responses join the newer group until the older one is fully
/// written.
///
/// A busy gateway always has responses pending, but each only briefly, so its groups rotate quickly. The older group's
/// age is at most twice that of the oldest pending response.
#[derive(Debug, Default)]
struct PendingGroups {
    groups: [PendingGroup; 2],
    newer: usize,
}

#[derive(Debug, Default)]
struct PendingGroup {
    bytes: u64,
    /// The value of [`PendingResponses::made`] when the group started.
    since: u64,
}

impl PendingGroups {
    fn add(&mut self, bytes: u64, made: u64) -> usize {
        let older = 1 - self.newer;
        if self.groups[older].bytes == 0 {
            self.groups[older].since = made;
            self.newer = older;
        }
        self.groups[self.newer].bytes += bytes;
        self.newer
    }

    /// Returns the start of the oldest non-empty group.
    fn since(&self) -> Option<u64> {
        self.groups.iter().filter(|group| group.bytes > 0).map(|group| group.since).min()
    }
}

/// Keeps a connection's outbox registered until dropped.
pub(super) struct OutboxHandle {
    id: u64,
    outbox: Arc<Outbox>,
}

impl OutboxHandle {
    pub(super) fn outbox(&self) -> Arc<Outbox> {
        Arc::clone(&self.outbox)
    }
}

impl Drop for OutboxHandle {
    fn drop(&mut self) {
        self.outbox.outgoing.outboxes.lock().remove(&self.id);
    }
}

/// A response body that counts against the budget until it is written.
pub(super) struct ResponseBody {
    body: Body,
    outbox: Arc<Outbox>,
    /// Whether to emit an empty chunk that accounts for the head.
    marks_head: bool,
}

impl ResponseBody {
    /// Bodiless HTTP/2 responses are counted too, since many can queue on one connection.
    pub(super) fn new(body: Body, outbox: Arc<Outbox>, version: Version) -> Self {
        let marks_head = version == Version::HTTP_2 && body.is_end_stream();
        Self { body, outbox, marks_head }
    }

    /// Skips accounting for a bodiless response. A gRPC error must be a single frame ("Trailers-Only").
    pub(super) fn end_with_head(&mut self) {
        self.marks_head = false;
    }
}

impl hyper::body::Body for ResponseBody {
    type Data = ResponseChunk;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<ResponseChunk>, axum::Error>>> {
        if std::mem::take(&mut self.marks_head) {
            let mark = ResponseChunk::new(Bytes::new(), &self.outbox);
            return Poll::Ready(Some(Ok(Frame::data(mark))));
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let counted =
            |frame: Frame<Bytes>| frame.map_data(|bytes| ResponseChunk::new(bytes, &self.outbox));
        Poll::Ready(frame.map(|frame| frame.map(counted)))
    }

    fn is_end_stream(&self) -> bool {
        !self.marks_head && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Response bytes that count against the budget until dropped.
pub(super) struct ResponseChunk {
    bytes: Bytes,
    counted: u64,
    group: usize,
    outbox: Arc<Outbox>,
}

impl ResponseChunk {
    pub(super) fn new(bytes: Bytes, outbox: &Arc<Outbox>) -> Self {
        let counted = OVERHEAD_BYTES + bytes.len() as u64;
        let group = outbox.add(counted);
        Self { bytes, counted, group, outbox: Arc::clone(outbox) }
    }
}

impl Buf for ResponseChunk {
    fn remaining(&self) -> usize {
        self.bytes.remaining()
    }

    fn chunk(&self) -> &[u8] {
        self.bytes.chunk()
    }

    fn advance(&mut self, written: usize) {
        self.outbox.writes.fetch_add(1, Relaxed);
        self.bytes.advance(written);
    }
}

impl Drop for ResponseChunk {
    fn drop(&mut self) {
        self.outbox.remove(self.counted, self.group);
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use http_body_util::BodyExt as _;
    use tokio::task::JoinHandle;

    use super::*;

    const RESPONSE: usize = 10_000 - OVERHEAD_BYTES as usize;

    fn open(outgoing: &Arc<PendingResponses>) -> (OutboxHandle, JoinHandle<()>) {
        let connected = outgoing.connect();
        let task = tokio::spawn(pending());
        connected.outbox().set_task(task.abort_handle());
        (connected, task)
    }

    fn queue_response(connected: &OutboxHandle) -> ResponseChunk {
        ResponseChunk::new(vec![0; RESPONSE].into(), &connected.outbox())
    }

    #[tokio::test]
    async fn closes_connections_with_oldest_pending_responses() {
        // Capacity for eight responses.
        let outgoing = PendingResponses::new(80_000);
        let (honest, honest_task) = open(&outgoing);
        let mut untrusted: Vec<_> = (0..7).map(|_| open(&outgoing)).collect();
        let mut waiting = Vec::new();
        for (outsider, _) in &untrusted {
            waiting.push(queue_response(outsider));
            // This client has the most traffic, but reads every response.
            for _ in 0..100 {
                drop(queue_response(&honest));
            }
        }
        assert_eq!(outgoing.closed(), 0, "all have room");
        let last = [queue_response(&honest), queue_response(&honest)];
        assert_eq!(outgoing.closed(), 7);
        for (_, task) in &mut untrusted {
            assert!(task.await.unwrap_err().is_cancelled());
        }
        assert!(!honest_task.is_finished());

        drop((waiting, last, untrusted));
        assert_eq!(outgoing.made.load(Relaxed), outgoing.gone.load(Relaxed));
        assert_eq!(outgoing.outboxes.lock().len(), 1);
    }

    #[tokio::test]
    async fn keeps_busy_gateway_that_reads_responses() {
        // Capacity for eight responses.
        let outgoing = PendingResponses::new(80_000);
        let (gateway, gateway_task) = open(&outgoing);
        let (outsider, outsider_task) = open(&outgoing);
        let mut on_their_way = queue_response(&gateway);
        let mut unread = Vec::new();
        while outgoing.closed() == 0 {
            unread.push(queue_response(&outsider));
            for _ in 0..20 {
                // Queue the next response before the previous one is written.
                on_their_way = queue_response(&gateway);
            }
        }
        assert!(outsider_task.await.unwrap_err().is_cancelled());
        assert!(!gateway_task.is_finished());
        drop((on_their_way, unread));
    }

    #[tokio::test]
    async fn counts_bodiless_http2_responses() {
        let connected = PendingResponses::new(u64::MAX).connect();
        let response = |version| ResponseBody::new(Body::empty(), connected.outbox(), version);
        let mut head = response(Version::HTTP_2);
        assert!(!head.is_end_stream());
        let mark = head.frame().await.unwrap().unwrap().into_data().ok().unwrap();
        assert!(head.is_end_stream() && connected.outbox().is_waiting());
        assert!(!mark.has_remaining());
        drop(mark);
        assert!(!connected.outbox().is_waiting());
        // HTTP/1 has only one pending response at a time.
        assert!(response(Version::HTTP_11).is_end_stream());
    }
}
