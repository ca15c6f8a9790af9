//! Tracks activity on a connection and classifies it as alive, idle or stalled.

use std::{
    convert::Infallible,
    io, mem,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    },
    task::{Context, Poll, Waker, ready},
    thread,
};

use axum::{
    body::Body,
    http::{HeaderValue, Request, Response, Version, header},
    response::IntoResponse as _,
};
use bytes::Bytes;
use hyper::{
    body::Incoming,
    rt::{Read, ReadBufCursor, Write},
};
use hyper_util::rt::TokioIo;
use tidegate_system::clock;
use tonic::Status;
use tower::Service as _;

use super::{
    abandoned,
    freeze::recent_freeze,
    front::{HttpService, REQUEST_ID, WithRequestId},
    grouping::WriteTurn,
    linger::Linger,
    outgoing::{Outbox, ResponseBody},
    reset::{Http2Client, ResetCheck},
    response::Rollback,
    socket::ByteStream,
};

/// Ticks allowed for a request head, or a connection's first request, to arrive. Includes the TLS handshake.
const HEAD_TICKS: u32 = 2;
/// Consecutive ticks for which a client may leave pending responses unread.
const UNREAD_TICKS: u32 = 3;
/// Consecutive ticks without activity before a connection is considered idle.
const IDLE_TICKS: u32 = 15;

/// Activity counters for one connection.
#[derive(Debug)]
pub(super) struct ConnectionActivity {
    /// Responses waiting to be written.
    pub(super) outbox: Arc<Outbox>,
    /// The number of completed reads.
    reads: AtomicU32,
    /// The value of `reads` when the latest response became ready.
    reads_at_last_response: AtomicU32,
    /// Requests whose head has arrived.
    requests: AtomicU32,
    /// Requests that were completed or cancelled.
    responses: AtomicU32,
    /// Whether the client uses HTTP/2, where frames also arrive between requests. Set by its first request.
    multiplexed: AtomicBool,
    /// Whether the listener is draining. Shared by all its connections.
    draining: Arc<AtomicBool>,
    /// Whether to close the connection once in-flight requests complete.
    ending: AtomicBool,
    /// Whether the client had closed or half-closed the connection as of the latest read or refresh.
    read_closed: AtomicBool,
    /// Asks the stream to refresh `read_closed`. While a handler is pending, hyper flushes but does not read.
    refresh_on_flush: AtomicBool,
    /// Wakes the connection's task.
    waker: Waker,
}

impl ConnectionActivity {
    pub(super) fn new(outbox: Arc<Outbox>, draining: Arc<AtomicBool>, waker: Waker) -> Self {
        Self {
            outbox,
            reads: AtomicU32::new(0),
            reads_at_last_response: AtomicU32::new(0),
            requests: AtomicU32::new(0),
            responses: AtomicU32::new(0),
            multiplexed: AtomicBool::new(false),
            draining,
            ending: AtomicBool::new(false),
            read_closed: AtomicBool::new(false),
            refresh_on_flush: AtomicBool::new(false),
            waker,
        }
    }

    /// Whether to send an HTTP/2 GOAWAY. Requests already in flight are still served. A new connection gets one request
    /// first, because the client would otherwise just reconnect.
    pub(super) fn needs_goaway(&self) -> bool {
        self.draining.load(Relaxed) && self.multiplexed.load(Relaxed)
    }

    /// Closes the connection once in-flight requests complete.
    pub(super) fn end(&self) {
        self.ending.store(true, Relaxed);
        self.waker.wake_by_ref();
    }

    pub(super) fn is_ending(&self) -> bool {
        self.ending.load(Relaxed)
    }

    /// Whether to close an HTTP/1 connection after the current response.
    pub(super) fn is_last_response(&self) -> bool {
        self.is_ending() || self.draining.load(Relaxed)
    }

    /// Whether a response has been written for every request received.
    pub(super) fn is_between_requests(&self) -> bool {
        self.requests.load(Relaxed) == self.responses.load(Relaxed) && !self.outbox.is_waiting()
    }

    /// Counts a request that has arrived completely.
    pub(super) fn begin_request(&self) {
        self.requests.fetch_add(1, Relaxed);
    }

    /// Counts a completed request.
    pub(super) fn end_request(&self) {
        self.responses.fetch_add(1, Relaxed);
    }
}

/// The result of inspecting a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ConnectionHealth {
    Alive,
    /// A request head is overdue, or the client is not reading its responses.
    Stalled,
    /// Nothing has happened for a long time.
    Idle,
}

/// The counters seen at the last tick, and the duration in ticks of each kind of inactivity.
#[derive(Debug, Default)]
pub(super) struct ActivityTracker {
    requests: u32,
    responses: u32,
    writes: u32,
    idle: u32,
    stalled: u32,
    unread: u32,
}

impl ActivityTracker {
    /// Returns the number of consecutive ticks without a new request, or 0 if one has arrived since the last tick.
    pub(super) fn idle_ticks(&self, progress: &ConnectionActivity) -> u32 {
        if progress.requests.load(Relaxed) == self.requests { self.idle } else { 0 }
    }

    pub(super) fn look(&mut self, progress: &ConnectionActivity) -> ConnectionHealth {
        let load = |counter: &AtomicU32| counter.load(Relaxed);
        // A client that reads nothing may still send requests, so this comes first.
        let writes = progress.outbox.writes();
        let is_unread = progress.outbox.is_waiting() && writes == self.writes;
        self.unread = if is_unread { self.unread + 1 } else { 0 };
        // A streaming response, such as an export, counts as complete once its head is sent, so writes are activity
        // too.
        if writes != self.writes {
            self.idle = 0;
        }
        self.writes = writes;
        if self.unread >= UNREAD_TICKS {
            return ConnectionHealth::Stalled;
        }
        let requests = load(&progress.requests);
        let responses = load(&progress.responses);
        if (requests, responses) != (self.requests, self.responses) {
            (self.requests, self.responses) = (requests, responses);
            (self.idle, self.stalled) = (0, 0);
            return ConnectionHealth::Alive;
        }
        self.idle += 1;
        let waits_for_us = requests != responses;
        let came = load(&progress.reads) != load(&progress.reads_at_last_response);
        let begun = came && !progress.multiplexed.load(Relaxed);
        if !waits_for_us && (requests == 0 || begun) {
            self.stalled += 1;
        }
        if self.stalled >= HEAD_TICKS {
            ConnectionHealth::Stalled
        } else if self.idle >= IDLE_TICKS {
            self.idle = 0;
            ConnectionHealth::Idle
        } else {
            ConnectionHealth::Alive
        }
    }
}

/// A connection's service, which counts its requests.
pub(super) struct CountingService {
    pub(super) front: HttpService,
    pub(super) progress: Arc<ConnectionActivity>,
    /// Used only if the connection turns out to be HTTP/2.
    pub(super) client: Http2Client,
}

impl hyper::service::Service<Request<Incoming>> for CountingService {
    type Response = Response<ResponseBody>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn call(&self, request: Request<Incoming>) -> ResponseFuture {
        let version = request.version();
        self.progress.requests.fetch_add(1, Relaxed);
        if version == Version::HTTP_2 {
            self.progress.multiplexed.store(true, Relaxed);
        }

        let mut request = request.map(Body::new);
        let is_skippable = self.front.skips_if_abandoned(request.uri().path());
        let can_roll_back = self.front.can_roll_back(request.uri().path());
        let stage = if is_skippable {
            let check = match version {
                Version::HTTP_2 => ClientCheck::Stream(self.client.clone(), ResetCheck::default()),
                _ => ClientCheck::Connection { freeze: None },
            };
            Stage::Queued(self.front.clone().call(request), check)
        } else {
            if version == Version::HTTP_2 {
                request.extensions_mut().insert(self.client.clone());
            }
            Stage::Running(self.front.clone().call(request))
        };
        ResponseFuture { stage, version, can_roll_back, progress: self.progress.clone() }
    }
}

/// An in-flight request.
pub(super) struct ResponseFuture {
    stage: Stage,
    version: Version,
    can_roll_back: bool,
    progress: Arc<ConnectionActivity>,
}

enum Stage {
    /// Waits before starting the handler, until it is known whether the client is still there.
    Queued(WithRequestId, ClientCheck),
    Running(WithRequestId),
    /// Yields before sending a response that grants something, to learn whether the client is still there.
    Granted(Response<Body>, Vec<Rollback>),
    Done,
}

/// How a request learns whether its client has left.
enum ClientCheck {
    /// An HTTP/1 client closes its connection. `freeze` is the latest one after which that was checked.
    Connection { freeze: Option<u64> },
    /// An HTTP/2 client resets its stream.
    Stream(Http2Client, ResetCheck),
}

impl ClientCheck {
    /// Ready once `read_closed` is up to date, and hyper has had its chance to drop a reset stream.
    fn poll(&mut self, progress: &ConnectionActivity, cx: &mut Context<'_>) -> Poll<()> {
        match self {
            Self::Stream(client, check) => check.poll(client, cx),
            Self::Connection { freeze } => {
                let latest = recent_freeze();
                if latest <= *freeze {
                    return Poll::Ready(());
                }
                // The freeze may have come after the request was read.
                *freeze = latest;
                progress.refresh_on_flush.store(true, Relaxed);
                cx.waker().wake_by_ref();
                Poll::Pending
            }
        }
    }
}

impl ResponseFuture {
    fn poll_response(&mut self, cx: &mut Context<'_>) -> Poll<Response<Body>> {
        if let Stage::Running(handler) = &mut self.stage {
            let Ok(mut response) = ready!(Pin::new(handler).poll(cx));
            let Some(rollbacks) = abandoned::take_rollbacks(&mut response) else {
                self.stage = Stage::Done;
                return Poll::Ready(response);
            };
            self.progress.refresh_on_flush.store(true, Relaxed);
            self.stage = Stage::Granted(response, rollbacks);
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        match mem::replace(&mut self.stage, Stage::Done) {
            Stage::Queued(handler, mut check) => {
                let arrival = clock::instant();
                if check.poll(&self.progress, cx).is_pending() {
                    self.stage = Stage::Queued(handler, check);
                    return Poll::Pending;
                }
                let has_left = self.progress.read_closed.load(Relaxed);
                self.stage = Stage::Running(if has_left { handler.abandon() } else { handler });
                clock::start_request(arrival, || self.poll_response(cx))
            }
            Stage::Granted(response, rollbacks) if self.progress.read_closed.load(Relaxed) => {
                abandoned::roll_back(rollbacks);
                let id = [(REQUEST_ID, response.headers()[REQUEST_ID].clone())];
                Poll::Ready((id, abandoned::rolled_back_problem()).into_response())
            }
            Stage::Granted(response, _) => Poll::Ready(response),
            Stage::Running(_) | Stage::Done => unreachable!("polled after completion"),
        }
    }
}

impl Future for ResponseFuture {
    type Output = Result<Response<ResponseBody>, Infallible>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let response = ready!(self.poll_response(cx));
        let is_grpc_error = response.headers().contains_key(Status::GRPC_STATUS);
        let counted =
            |body| ResponseBody::new(body, Arc::clone(&self.progress.outbox), self.version);
        let mut response = response.map(counted);
        if is_grpc_error {
            response.body_mut().end_with_head();
        }
        // HTTP/2 has no such header, see `needs_goaway`.
        if self.version < Version::HTTP_2 && self.progress.draining.load(Relaxed) {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        Poll::Ready(Ok(response))
    }
}

impl Drop for ResponseFuture {
    fn drop(&mut self) {
        match mem::replace(&mut self.stage, Stage::Done) {
            Stage::Queued(..) => abandoned::count_skipped(),
            Stage::Running(handler) if self.can_roll_back && !thread::panicking() => {
                abandoned::finish_and_roll_back(handler);
            }
            Stage::Granted(_, rollbacks) => abandoned::roll_back(rollbacks),
            Stage::Running(_) | Stage::Done => {}
        }

        self.progress.reads_at_last_response.store(self.progress.reads.load(Relaxed), Relaxed);
        self.progress.responses.fetch_add(1, Relaxed);
    }
}

/// A stream that counts its reads.
pub(super) struct CountingStream {
    /// Bytes that were already read, replayed before reading from `io`.
    pub(super) buffered: Bytes,
    pub(super) io: TokioIo<Box<dyn ByteStream>>,
    pub(super) progress: Arc<ConnectionActivity>,
    /// Set once the write side is shut down.
    pub(super) linger: Option<Linger>,
    /// Only for HTTP/2, where one write can have many responses.
    pub(super) turn: Option<WriteTurn>,
    /// Only HTTP/2 requests wait on it.
    pub(super) client: Http2Client,
}

impl CountingStream {
    fn refresh_read_closed(&mut self) {
        if self.io.inner_mut().is_read_closed() {
            self.progress.read_closed.store(true, Relaxed);
        }
    }
}

impl Read for CountingStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        mut buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        // Hyper reads whenever it is polled, and then writes all that is ready.
        self.turn.iter_mut().for_each(WriteTurn::end);
        let read = if self.buffered.is_empty() {
            Pin::new(&mut self.io).poll_read(cx, buffer)
        } else {
            let length = self.buffered.len().min(buffer.remaining());
            buffer.put_slice(&self.buffered.split_to(length));
            Poll::Ready(Ok(()))
        };
        if read.is_ready() {
            self.progress.reads.fetch_add(1, Relaxed);
            self.refresh_read_closed();
        } else {
            self.client.resume_if_caught_up(&**self.io.inner());
        }
        read
    }
}

impl Write for CountingStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if let Some(turn) = &mut self.turn {
            ready!(turn.poll(cx));
        }
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.progress.refresh_on_flush.load(Relaxed) {
            self.progress.refresh_on_flush.store(false, Relaxed);
            self.refresh_read_closed();
        }
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { io, linger, progress, .. } = &mut *self;
        if linger.is_none() {
            ready!(Pin::new(&mut *io).poll_shutdown(cx))?;
        }
        let linger = linger.get_or_insert_with(Linger::start);
        // An idle client may not notice the close, and must not delay the node's shutdown.
        if progress.is_ending() {
            return Poll::Ready(Ok(()));
        }
        linger.poll_discard(io.inner_mut(), cx)
    }

    fn is_write_vectored(&self) -> bool {
        // With vectored writes, h2 would flush after each body of more than 256 bytes.
        self.turn.is_none() && self.io.is_write_vectored()
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, slices)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Buf as _;

    use super::{
        super::outgoing::{PendingResponses, ResponseChunk},
        *,
    };

    #[test]
    fn client_that_stops_reading_is_stalled() {
        let connected = PendingResponses::new(u64::MAX).connect();
        let progress =
            ConnectionActivity::new(connected.outbox(), Arc::default(), Waker::noop().clone());
        let mut watched = ActivityTracker::default();
        let mut response = ResponseChunk::new(vec![0; 100].into(), &connected.outbox());
        for _ in 0..50 {
            // It also sends requests all the time.
            progress.requests.fetch_add(1, Relaxed);
            progress.responses.fetch_add(1, Relaxed);
            response.advance(1);
            for _ in 0..UNREAD_TICKS {
                assert_eq!(watched.look(&progress), ConnectionHealth::Alive);
            }
        }
        assert_eq!(watched.look(&progress), ConnectionHealth::Stalled);
        drop(response);
        assert_eq!(
            ActivityTracker::default().look(&progress),
            ConnectionHealth::Alive,
            "nothing waits"
        );
    }

    #[test]
    fn distinguishes_stalled_idle_and_busy() {
        let connected = PendingResponses::new(0).connect();
        let progress =
            ConnectionActivity::new(connected.outbox(), Arc::default(), Waker::noop().clone());
        let looks = |watched: &mut ActivityTracker, n: u32| {
            (0..n)
                .map(|_| watched.look(&progress))
                .find(|finding| *finding != ConnectionHealth::Alive)
        };
        // No request was ever sent.
        assert_eq!(
            looks(&mut ActivityTracker::default(), HEAD_TICKS),
            Some(ConnectionHealth::Stalled)
        );

        let mut watched = ActivityTracker::default();
        progress.requests.store(1, Relaxed);
        assert_eq!(looks(&mut watched, IDLE_TICKS), None, "we owe an answer");
        progress.responses.store(1, Relaxed);
        assert_eq!(looks(&mut watched, IDLE_TICKS), None);
        assert_eq!(looks(&mut watched, 1), Some(ConnectionHealth::Idle));

        progress.reads.store(7, Relaxed);
        assert_eq!(looks(&mut watched, HEAD_TICKS), Some(ConnectionHealth::Stalled));
        progress.multiplexed.store(true, Relaxed);
        let mut watched =
            ActivityTracker { requests: 1, responses: 1, ..ActivityTracker::default() };
        assert_eq!(looks(&mut watched, HEAD_TICKS), None, "HTTP/2 speaks between requests");
    }
}
