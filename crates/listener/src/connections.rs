//! The connections of one listener: how many there may be, and how long one may stay open without progress.
//!
//! A client that sends a request's head byte by byte, sends no request or reads no answers takes a connection from
//! others. So the listener inspects its connections every few seconds. That costs a request a few increments; a timer
//! for each connection would be polled with each request.
//!
//! When the bound is reached, an idle connection is closed to make room for a new one.

use std::{
    collections::VecDeque,
    future::{Future, poll_fn},
    io::{
        self,
        ErrorKind::{ConnectionAborted, ConnectionReset},
    },
    net::IpAddr,
    pin::pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    task::Poll,
    time::Duration,
};

use bytes::Bytes;
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
};
use parking_lot::Mutex;
use tidegate_system::{clock::SystemClock, log_throttle::LogThrottle};
use tokio::{
    io::AsyncWriteExt as _,
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    time::{self, Instant, MissedTickBehavior},
};

use super::{
    activity::{ActivityTracker, ConnectionHealth, CountingService, CountingStream, Progress},
    direct::{self, DirectEndpoints},
    front::HttpService,
    outgoing::{MAX_WAITING_BYTES, OutboxHandle, PendingResponses},
    reject::OverflowResponder,
    socket::{AcceptedStream, ByteStream, Listener},
    tls::ServerTls,
};

/// How often a connection is inspected.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How many connections are compared to find the idlest one (approximated LRU). The next search begins behind them.
const MAX_COMPARED: usize = 256;
/// How long a new connection waits for the permit of one that was closed for it.
const MAX_PERMIT_WAIT: Duration = Duration::from_secs(2);
/// How many bytes a connection in HTTP/1 may buffer, each of unread requests and of unwritten answers. A request's head
/// that does not fit is answered with 431.
const MAX_BUFFER_BYTES: usize = 64 << 10;
/// How many requests may be under way on a connection in HTTP/2. RFC 9113, 5.1.2, recommends no fewer.
const MAX_STREAMS: u32 = 100;
/// The longest head of a request in HTTP/2, in bytes, 32 more for each of its fields; beyond it, 431. It is
/// less than in HTTP/1, since each of a connection's requests has one.
const MAX_HEAD_BYTES: u32 = 16 << 10;
/// The longest accepted frame in HTTP/2, in bytes: the lowest bound that the protocol allows.
const MAX_FRAME_BYTES: u32 = 16 << 10;
/// How many unread bytes of bodies a connection in HTTP/2 may hold; then the client waits (backpressure).
const CONNECTION_WINDOW: u32 = 256 << 10;
/// How many of these may belong to one request.
const STREAM_WINDOW: u32 = 64 << 10;
/// How many bytes of one answer a connection in HTTP/2 buffers before its client has room for them.
const MAX_SEND_BYTES: usize = 64 << 10;
/// The pause after the system could not accept a connection, for want of file descriptors mostly.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The connections of one listener: their bound, and their counters.
#[derive(Debug)]
pub struct Connections {
    permits: Arc<Semaphore>,
    max: usize,
    /// For how many inspections a connection must have been idle before it makes room. A gateway may be about to use
    /// its connection again, and would lose that check.
    min_idle_ticks: u32,
    /// After about this time, a client is asked to use a new connection.
    max_age: Option<Duration>,
    tick_interval: Duration,
    outgoing: Arc<PendingResponses>,
    rejections: OverflowResponder,
    rejected: AtomicU64,
    stalled: AtomicU64,
    draining: Arc<AtomicBool>,
    /// The connections that are inspected, and some that have ended: twice `max` at most.
    watched: Mutex<VecDeque<WatchedConnection>>,
}

/// A connection, and what its last inspection saw: nothing before the first one.
#[derive(Debug)]
struct WatchedConnection {
    progress: Weak<Progress>,
    last: Option<ActivityTracker>,
    ends_at: Option<Instant>,
}

/// Numbers about a listener's connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ConnectionStats {
    /// Open now.
    pub open: u64,
    /// Refused since the start, at the bound on open connections.
    pub rejected: u64,
    /// Closed since the start, since a request's head did not arrive in time, answers were not read, or a new
    /// connection has replaced an idle one.
    pub stalled: u64,
}

impl Connections {
    /// A bound of `max` connections, 1 or more.
    pub fn new(max: usize) -> Arc<Self> {
        Self::with(POLL_INTERVAL, MAX_WAITING_BYTES, max)
    }

    /// Like [`new`](Self::new), with another time between inspections and another bound on bytes of waiting answers.
    pub fn with(tick_interval: Duration, max_waiting: u64, max: usize) -> Arc<Self> {
        Arc::new(Self::unshared(tick_interval, max_waiting, max))
    }

    /// The connections of another listener, which have as many permits of their own and drain at the same time. They
    /// end after `max_age`, so that load balancers of connections use new nodes too.
    pub fn beside(&self, max_age: Duration) -> Arc<Self> {
        Arc::new(Self {
            min_idle_ticks: self.min_idle_ticks,
            rejections: self.rejections.clone(),
            draining: Arc::clone(&self.draining),
            max_age: Some(max_age),
            ..Self::unshared(self.tick_interval, MAX_WAITING_BYTES, self.max)
        })
    }

    /// Lets every connection without a request under way make room. Otherwise a stranger could keep all permits by a
    /// request every few seconds.
    pub fn allow_untrusted(mut self: Arc<Self>) -> Arc<Self> {
        Arc::get_mut(&mut self).expect("no listener uses them yet").min_idle_ticks = 0;
        self
    }

    fn unshared(tick_interval: Duration, max_waiting: u64, max: usize) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(max)),
            max,
            min_idle_ticks: 1,
            max_age: None,
            tick_interval,
            outgoing: PendingResponses::new(max_waiting),
            rejections: OverflowResponder::new(),
            rejected: AtomicU64::new(0),
            stalled: AtomicU64::new(0),
            draining: Arc::default(),
            watched: Mutex::default(),
        }
    }

    /// Room for a connection: a free permit, or that of an idle connection.
    async fn take_permit(&self) -> Option<OwnedSemaphorePermit> {
        if let Ok(permit) = self.permits.clone().try_acquire_owned() {
            return Some(permit);
        }
        self.idlest()?.outbox.close();
        self.stalled.fetch_add(1, Relaxed);
        // The permit is free once the aborted task is dropped, and its file descriptor with it.
        time::timeout(MAX_PERMIT_WAIT, self.permits.clone().acquire_owned()).await.ok()?.ok()
    }

    /// The connection that should make room, if any may. A tie goes to the first, usually the oldest.
    fn idlest(&self) -> Option<Arc<Progress>> {
        let mut watched = self.watched.lock();
        let mut idlest: Option<(u32, Arc<Progress>)> = None;
        let mut compared = Vec::new();
        while compared.len() < MAX_COMPARED
            && let Some(connection) = watched.pop_front()
        {
            let Some(progress) = connection.progress.upgrade() else { continue };
            let looks = connection.last.as_ref().map_or(0, |last| last.idle_ticks(&progress));
            if progress.is_between_requests()
                && looks >= self.min_idle_ticks
                && idlest.as_ref().is_none_or(|(max, _)| looks > *max)
            {
                idlest = Some((looks, progress));
            }
            compared.push(connection);
        }
        watched.extend(compared);
        idlest.map(|(_, progress)| progress)
    }

    /// Inspects a connection from now on.
    fn watch(&self, progress: &Arc<Progress>) {
        let mut watched = self.watched.lock();
        // Many may have ended since the last inspection.
        if watched.len() >= 2 * self.max {
            watched.retain(|connection| connection.progress.strong_count() > 0);
        }
        // Connections that began together do not end together.
        let age = self.max_age.map(|age| age.mul_f64(rand::random_range(0.9..1.0)));
        let ends_at = age.map(|age| Instant::now() + age);
        watched.push_back(WatchedConnection {
            progress: Arc::downgrade(progress),
            last: None,
            ends_at,
        });
    }

    /// Closes connections that have stalled, and ends those that are idle or old.
    fn inspect(&self) {
        let now = Instant::now();
        self.watched.lock().retain_mut(|WatchedConnection { progress, last, ends_at }| {
            let Some(progress) = progress.upgrade() else { return false };
            if ends_at.take_if(|at| *at <= now).is_some() {
                progress.end();
            }
            let Some(last) = last else {
                // It may have begun just now.
                *last = Some(ActivityTracker::default());
                return true;
            };
            let health = last.look(&progress);
            match health {
                ConnectionHealth::Alive => {}
                ConnectionHealth::Stalled => {
                    self.stalled.fetch_add(1, Relaxed);
                    progress.outbox.close();
                }
                ConnectionHealth::Idle if !progress.is_ending() => progress.end(),
                // The shutdown was requested, and then nothing happened for as long again.
                ConnectionHealth::Idle => progress.outbox.close(),
            }
            health != ConnectionHealth::Stalled
        });
    }

    /// Ends all connections once their requests are answered.
    fn end_all(&self) {
        for watched in &*self.watched.lock() {
            if let Some(progress) = watched.progress.upgrade() {
                progress.end();
            }
        }
    }

    /// From now on, the answer to each request asks the client to use another connection. New connections are still
    /// accepted.
    pub fn drain(&self) {
        self.draining.store(true, Relaxed);
    }

    /// The number of open, refused and stalled connections.
    pub fn stats(&self) -> ConnectionStats {
        ConnectionStats {
            open: (self.max - self.permits.available_permits()) as u64,
            rejected: self.rejected.load(Relaxed),
            stalled: self.stalled.load(Relaxed) + self.outgoing.closed(),
        }
    }
}

/// Accepts connections until `shutdown` completes, then ends once all requests are answered.
///
/// `direct` answers what it can. All other requests go to `front`.
pub async fn serve(
    listener: Listener,
    front: HttpService,
    direct: impl DirectEndpoints,
    connections: Arc<Connections>,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    // Every connection holds a receiver: it signals the end, and `serve` waits until all are dropped.
    let (stopping, _) = watch::channel(false);
    let mut shutdown = pin!(shutdown);
    let clock = SystemClock::start();
    let errors = LogThrottle::default();
    let mut inspection = time::interval(connections.tick_interval);
    inspection.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let (stream, peer) = tokio::select! {
            biased;
            () = &mut shutdown => break,
            _ = inspection.tick() => {
                connections.inspect();
                continue;
            }
            accepted = accept(&listener, clock, &errors) => accepted,
        };
        let Some(permit) = connections.take_permit().await else {
            connections.rejected.fetch_add(1, Relaxed);
            // Over TLS the reason would cost a handshake: the client only sees the end.
            if listener.tls.is_none() {
                connections.rejections.reject(stream);
            }
            continue;
        };
        let connected = connections.outgoing.connect();
        let outbox = connected.outbox();
        let connection = serve_connection(
            stream,
            listener.tls.clone(),
            direct.clone(),
            front.for_peer(peer),
            connections.clone(),
            connected,
            stopping.subscribe(),
        );
        let task = tokio::spawn(async move {
            connection.await;
            drop(permit);
        });
        outbox.belongs_to(task.abort_handle());
    }
    drop(listener);
    stopping.send_replace(true);
    connections.end_all();
    loop {
        tokio::select! {
            () = stopping.closed() => return Ok(()),
            _ = inspection.tick() => connections.inspect(),
        }
    }
}

/// Accepts the next connection. Errors are logged, and followed by a pause: the listener itself does not break.
async fn accept(
    listener: &Listener,
    clock: SystemClock,
    errors: &LogThrottle,
) -> (AcceptedStream, IpAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            // One client that went away before it was accepted.
            Err(error) if matches!(error.kind(), ConnectionAborted | ConnectionReset) => {}
            Err(error) => {
                if errors.take_count(clock.now()).is_some() {
                    tracing::error!(%error, "cannot accept connections: does `ulimit -n` allow enough?");
                }
                time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// The HTTP server, with explicit bounds: its defaults change with its releases. HTTP/1 keeps its default of 100 header
/// fields, which need no allocation.
fn builder() -> auto::Builder<TokioExecutor> {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().max_buf_size(MAX_BUFFER_BYTES);
    builder
        .http2()
        .max_concurrent_streams(MAX_STREAMS)
        .max_header_list_size(MAX_HEAD_BYTES)
        .max_frame_size(MAX_FRAME_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .initial_stream_window_size(STREAM_WINDOW)
        .max_send_buf_size(MAX_SEND_BYTES);
    builder
}

/// Makes the TLS handshake, if the listener has TLS. Returns `None` if the client failed, or if the node stops.
async fn open(
    stream: AcceptedStream,
    tls: Option<Arc<ServerTls>>,
    stopping: &mut watch::Receiver<bool>,
) -> Option<Box<dyn ByteStream>> {
    let (stream, tls) = match (stream, tls) {
        (AcceptedStream::Tcp(stream), Some(tls)) => (stream, tls),
        (stream, _) => return Some(stream.into_bytes()),
    };
    tokio::select! {
        opened = tls.accept(stream) => match opened {
            Ok(stream) => Some(Box::new(stream)),
            // The client sees an error too, and can explain it.
            Err(error) => {
                tracing::debug!(%error, "a TLS handshake failed");
                None
            }
        },
        _ = stopping.wait_for(|stopping| *stopping) => None,
    }
}

/// Serves one connection's requests until it ends, stalls or has to stop.
async fn serve_connection(
    stream: AcceptedStream,
    tls: Option<Arc<ServerTls>>,
    direct: impl DirectEndpoints,
    front: HttpService,
    connections: Arc<Connections>,
    connected: OutboxHandle,
    mut stopping: watch::Receiver<bool>,
) {
    let waker = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
    let draining = connections.draining.clone();
    let progress = Arc::new(Progress::new(connected.outbox(), draining, waker));
    // Before the handshake, so that one which never ends stalls, or makes room.
    connections.watch(&progress);

    let Some(mut stream) = open(stream, tls, &mut stopping).await else { return };
    // The listener may have ended all connections just before.
    if *stopping.borrow() {
        progress.end();
    }
    let served = direct::serve(&mut stream, &direct, front.peer(), &progress);
    match served.await {
        Some(unanswered) => serve_by_hyper(stream, unanswered, front, &progress).await,
        // Errors are ignored: the client may have left.
        None => drop(stream.shutdown().await),
    }
}

/// Serves the requests that need hyper. It has to read `unanswered` first.
async fn serve_by_hyper(
    stream: Box<dyn ByteStream>,
    unanswered: Vec<u8>,
    front: HttpService,
    progress: &Arc<Progress>,
) {
    let unanswered = Bytes::from(unanswered);
    let io = CountingStream { unanswered, io: TokioIo::new(stream), progress: progress.clone() };
    let service = CountingService { front, progress: progress.clone() };
    let builder = builder();
    let mut connection = pin!(builder.serve_connection(io, service));
    let mut is_shut_down = false;
    poll_fn(|cx| {
        loop {
            // Errors are ignored: only the client could explain them.
            if connection.as_mut().poll(cx).is_ready() {
                return Poll::Ready(());
            }
            if is_shut_down || !(progress.is_ending() || progress.needs_goodbye()) {
                return Poll::Pending;
            }
            is_shut_down = true;
            connection.as_mut().graceful_shutdown();
        }
    })
    .await;
}
