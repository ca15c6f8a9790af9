//! Connection limits and stall detection.
//!
//! A client that trickles in a request head, sends nothing or never reads its responses ties up a connection. The
//! listener therefore inspects all connections every few seconds. This costs a few increments per request, whereas a
//! per-connection timer would be polled on every request.
//!
//! At the limit, an idle connection is evicted to admit a new one.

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
use tidegate_system::{
    clock::{SystemClock, ticks},
    log_throttle::LogThrottle,
};
use tokio::{
    io::AsyncWriteExt as _,
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    time::{self, Instant, MissedTickBehavior},
};

use super::{
    activity::{
        ActivityTracker, ConnectionActivity, ConnectionHealth, CountingService, CountingStream,
    },
    direct::{self, DirectEndpoints},
    freeze,
    front::HttpService,
    grouping::WriteTurn,
    outgoing::{MAX_WAITING_BYTES, OutboxHandle, PendingResponses},
    reject::OverflowResponder,
    reset::Http2Client,
    socket::{AcceptedStream, ByteStream, Listener},
    tls::ServerTls,
};

/// How often a connection is inspected.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The number of connections sampled for eviction (approximate LRU). The next search resumes after them.
const MAX_COMPARED: usize = 256;
/// How long a new connection waits for an evicted connection's permit.
const MAX_PERMIT_WAIT: Duration = Duration::from_secs(2);
/// The maximum size of an HTTP/1 connection's read and write buffers. A larger request head gets 431.
const MAX_BUFFER_BYTES: usize = 64 << 10;
/// The maximum number of concurrent HTTP/2 streams. RFC 9113, section 5.1.2, recommends at least this many.
const MAX_STREAMS: u32 = 100;
/// The maximum HTTP/2 header list size, counting 32 extra bytes per field. Larger heads get 431. This is lower than for
/// HTTP/1 because it applies to every stream.
const MAX_HEAD_BYTES: u32 = 16 << 10;
/// The maximum HTTP/2 frame size, set to the smallest value that the protocol allows.
const MAX_FRAME_BYTES: u32 = 16 << 10;
/// The HTTP/2 flow control window per connection.
const CONNECTION_WINDOW: u32 = 256 << 10;
/// The HTTP/2 flow control window per stream.
const STREAM_WINDOW: u32 = 64 << 10;
/// The HTTP/2 send buffer size per stream.
const MAX_SEND_BYTES: usize = 64 << 10;
/// The delay after a failed `accept`, which usually means that file descriptors ran out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A listener's connection limit and counters.
#[derive(Debug)]
pub struct Connections {
    permits: Arc<Semaphore>,
    max: usize,
    /// Ticks that a connection must be idle before it can be evicted. A gateway may be about to reuse its connection,
    /// and would lose that check.
    min_idle_ticks: u32,
    /// After about this time, a client is asked to use a new connection.
    max_age: Option<Duration>,
    tick_interval: Duration,
    outgoing: Arc<PendingResponses>,
    rejections: OverflowResponder,
    rejected: AtomicU64,
    stalled: AtomicU64,
    draining: Arc<AtomicBool>,
    /// The connections to inspect, including some already closed. At most `2 * max` entries.
    watched: Mutex<VecDeque<WatchedConnection>>,
}

/// A connection and its state at the last inspection, if any.
#[derive(Debug)]
struct WatchedConnection {
    progress: Weak<ConnectionActivity>,
    last: Option<ActivityTracker>,
    ends_at: Option<Instant>,
}

/// A listener's connection statistics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ConnectionStats {
    /// Connections currently open.
    pub open: u64,
    /// Total connections rejected at the limit on connections or open files.
    pub rejected: u64,
    /// Total connections closed because of a slow request head, unread responses or idle eviction.
    pub stalled: u64,
}

impl Connections {
    /// Creates a limit of `max` connections. `max` must be at least 1.
    pub fn new(max: usize) -> Arc<Self> {
        Self::with(POLL_INTERVAL, MAX_WAITING_BYTES, max)
    }

    /// Like [`new`](Self::new), with a custom inspection interval and limit on pending response bytes.
    pub fn with(tick_interval: Duration, max_waiting: u64, max: usize) -> Arc<Self> {
        Arc::new(Self::unshared(tick_interval, max_waiting, max))
    }

    /// Creates a separate limit of the same size for another listener that drains with this one. Its connections close
    /// after `max_age`, so that L4 load balancers pick up new nodes.
    pub fn beside(&self, max_age: Duration) -> Arc<Self> {
        Arc::new(Self {
            min_idle_ticks: self.min_idle_ticks,
            rejections: self.rejections.clone(),
            draining: Arc::clone(&self.draining),
            max_age: Some(max_age),
            ..Self::unshared(self.tick_interval, MAX_WAITING_BYTES, self.max)
        })
    }

    /// Makes every connection without an in-flight request evictable. Otherwise, an attacker could hold all permits by
    /// sending a request every few seconds.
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

    /// Acquires a connection permit, evicting an idle connection if necessary.
    async fn take_permit(&self) -> Option<OwnedSemaphorePermit> {
        if let Ok(permit) = self.permits.clone().try_acquire_owned() {
            return Some(permit);
        }
        self.idlest()?.outbox.close();
        self.stalled.fetch_add(1, Relaxed);
        // The permit is free once the aborted task is dropped, and its file descriptor with it.
        time::timeout(MAX_PERMIT_WAIT, self.permits.clone().acquire_owned()).await.ok()?.ok()
    }

    /// Picks a connection to evict. Ties go to the first, which is usually the oldest.
    fn idlest(&self) -> Option<Arc<ConnectionActivity>> {
        let mut watched = self.watched.lock();
        let mut idlest: Option<(u32, Arc<ConnectionActivity>)> = None;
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

    /// Registers a connection for inspection.
    fn watch(&self, progress: &Arc<ConnectionActivity>) {
        let mut watched = self.watched.lock();
        // Many may have ended since the last inspection.
        if watched.len() >= 2 * self.max {
            watched.retain(|connection| connection.progress.strong_count() > 0);
        }
        // Add jitter so that connections opened together do not close together.
        let age = self.max_age.map(|age| age.mul_f64(rand::random_range(0.9..1.0)));
        let ends_at = age.map(|age| Instant::now() + age);
        watched.push_back(WatchedConnection {
            progress: Arc::downgrade(progress),
            last: None,
            ends_at,
        });
    }

    /// Aborts stalled connections and gracefully closes idle or expired ones.
    fn inspect(&self) {
        let now = Instant::now();
        self.watched.lock().retain_mut(|WatchedConnection { progress, last, ends_at }| {
            let Some(progress) = progress.upgrade() else { return false };
            if ends_at.take_if(|at| *at <= now).is_some() {
                progress.end();
            }
            let Some(last) = last else {
                // The connection may have only just opened.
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
                // Still open a full idle period after graceful shutdown began.
                ConnectionHealth::Idle => progress.outbox.close(),
            }
            health != ConnectionHealth::Stalled
        });
    }

    /// Gracefully closes all connections.
    fn end_all(&self) {
        for watched in &*self.watched.lock() {
            if let Some(progress) = watched.progress.upgrade() {
                progress.end();
            }
        }
    }

    /// Starts draining: every response asks the client to reconnect. New connections are still accepted.
    pub fn drain(&self) {
        self.draining.store(true, Relaxed);
    }

    /// Returns the number of open, rejected and stalled connections.
    pub fn stats(&self) -> ConnectionStats {
        ConnectionStats {
            open: (self.max - self.permits.available_permits()) as u64,
            rejected: self.rejected.load(Relaxed),
            stalled: self.stalled.load(Relaxed) + self.outgoing.closed(),
        }
    }
}

/// Accepts connections until `shutdown` completes, then waits for in-flight requests.
///
/// `direct` serves the fast path. All other requests go to `front`.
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
    let mut heartbeat = ticks(freeze::HEARTBEAT_INTERVAL);
    loop {
        let (stream, peer) = tokio::select! {
            biased;
            () = &mut shutdown => break,
            _ = inspection.tick() => {
                connections.inspect();
                continue;
            }
            _ = heartbeat.tick() => {
                freeze::beat();
                continue;
            }
            accepted = accept(&listener, clock, &errors, &connections.rejected) => accepted,
        };
        let Some(permit) = connections.take_permit().await else {
            connections.rejected.fetch_add(1, Relaxed);
            // A 503 over TLS would cost a handshake, so just close the connection.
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
        outbox.set_task(task.abort_handle());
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

/// Accepts the next connection, logging errors and retrying after a delay.
async fn accept(
    listener: &Listener,
    clock: SystemClock,
    errors: &LogThrottle,
    rejected: &AtomicU64,
) -> (AcceptedStream, IpAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            // One client that went away before it was accepted.
            Err(error) if matches!(error.kind(), ConnectionAborted | ConnectionReset) => {}
            Err(error) => {
                rejected.fetch_add(1, Relaxed);
                if errors.take_count(clock.now()).is_some() {
                    tracing::error!(%error, "cannot accept connections: check the file descriptor limit (`ulimit -n`)");
                }
                time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Configures hyper with explicit limits, since its defaults change between releases. HTTP/1 keeps the default of 100
/// header fields, which avoids an allocation.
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

/// Performs the TLS handshake, if enabled. Returns `None` on failure or shutdown.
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
    let progress = Arc::new(ConnectionActivity::new(connected.outbox(), draining, waker));
    // Register before the handshake, so that a stuck handshake can time out or be evicted.
    connections.watch(&progress);

    let Some(mut stream) = open(stream, tls, &mut stopping).await else { return };
    // Shutdown may have begun just before this connection was registered.
    if *stopping.borrow() {
        progress.end();
    }
    let served = direct::serve(&mut stream, &direct, front.peer(), &progress);
    match served.await {
        Some(buffered) => serve_with_hyper(stream, buffered, front, &progress).await,
        // Errors are ignored: the client may have left.
        None => drop(stream.shutdown().await),
    }
}

/// Hands the connection to hyper, replaying the bytes in `buffered` first.
async fn serve_with_hyper(
    stream: Box<dyn ByteStream>,
    buffered: Vec<u8>,
    front: HttpService,
    progress: &Arc<ConnectionActivity>,
) {
    let is_http2 = buffered.starts_with(b"PRI * HTTP/2");
    let client = Http2Client::new(poll_fn(|cx| Poll::Ready(cx.waker().clone())).await);
    let io = CountingStream {
        buffered: Bytes::from(buffered),
        turn: is_http2.then(WriteTurn::default),
        io: TokioIo::new(stream),
        progress: progress.clone(),
        linger: None,
        client: client.clone(),
    };
    let mut builder = builder();
    builder.http1().half_close(front.allows_half_close());
    let service = CountingService { front, progress: progress.clone(), client };
    let mut connection = pin!(builder.serve_connection(io, service));
    let mut is_shut_down = false;
    poll_fn(|cx| {
        loop {
            // Client connection errors are not actionable here.
            if connection.as_mut().poll(cx).is_ready() {
                return Poll::Ready(());
            }
            if is_shut_down || !(progress.is_ending() || progress.needs_goaway()) {
                return Poll::Pending;
            }
            is_shut_down = true;
            connection.as_mut().graceful_shutdown();
        }
    })
    .await;
}
