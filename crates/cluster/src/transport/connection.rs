//! A connection to one incarnation of a peer, with its send queue and receive loop.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use quinn::{Connection, ReadError, RecvStream, SendStream};
use tidegate_core::ids::Incarnation;
use tidegate_system::sanitize::sanitize;
use tokio::{sync::mpsc, task::JoinSet, time::Instant};

use super::{
    MAX_FRAME_BYTES, MAX_STREAMS, SendError, TransportEvent, TransportInner,
    border::{self, Introduction},
    credentials, hello,
    received::{MAX_MESSAGE_BYTES, PeerReserve, ReceivePermit},
    registry::{PeerSlot, Predecessor},
    rejection::{CODE_PROTOCOL, CODE_SUPERSEDED},
    request,
};

/// Maximum number of queued messages per peer.
pub(super) const MAX_QUEUE_MESSAGES: usize = 1024;
/// Maximum queued bytes per peer.
const MAX_QUEUE_BYTES: usize = 8 * 1024 * 1024;
/// A message that does not arrive whole in this time is dropped.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of consecutive read timeouts after which the connection is closed.
const MAX_CONSECUTIVE_TIMEOUTS: usize = 256;
/// How long to wait for the peer to accept our confirmation.
const ACCEPTED_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a connection is checked for silence.
const SILENCE_CHECK: Duration = tidegate_system::clock::IDLE_TICK;
/// A connection that has been silent for this time is replaced as soon as another can be made. Keep-alives are sent
/// twice in this time, and QUIC repeats lost ones.
const SILENT_AFTER: Duration = Duration::from_millis(1200);

/// How long the peer may take to close a connection that is not needed.
const CLOSE_GRACE: Duration = Duration::from_secs(2);

/// The message type, sent as the first byte of each stream or datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Channel {
    Frame = 1,
    Membership = 2,
    /// Only sent as a datagram.
    StoreReport = 3,
}

impl Channel {
    fn from_byte(byte: u8) -> Option<Self> {
        [Self::Frame, Self::Membership, Self::StoreReport]
            .into_iter()
            .find(|channel| *channel as u8 == byte)
    }
}

/// A connection with an authenticated peer.
pub(super) struct PeerConnection {
    pub(super) incarnation: Incarnation,
    pub(super) connection: Connection,
    /// Whether this node dialled.
    pub(super) ours: bool,
    /// The address that the peer advertises.
    pub(super) advertise: SocketAddr,
    /// The address that the peer's packets come from.
    pub(super) remote: SocketAddr,
    pub(super) terms: Introduction,
    queue: mpsc::Sender<(Channel, Bytes)>,
    queued_bytes: AtomicUsize,
    peer_reserve: PeerReserve,
}

/// Both halves of the handshake stream.
pub(super) type HelloStream = (SendStream, RecvStream);

/// State owned by the connection's task.
pub(super) struct ConnectionParts {
    queue: mpsc::Receiver<(Channel, Bytes)>,
    hello: HelloStream,
}

impl PeerConnection {
    pub(super) fn new(
        terms: Introduction,
        connection: Connection,
        ours: bool,
        hello: HelloStream,
    ) -> (Arc<Self>, ConnectionParts) {
        let (sender, queue) = mpsc::channel(MAX_QUEUE_MESSAGES);
        let link = Self {
            incarnation: terms.theirs.incarnation.clone(),
            advertise: terms.theirs.advertise,
            terms,
            remote: connection.remote_address(),
            connection,
            ours,
            queue: sender,
            queued_bytes: AtomicUsize::new(0),
            peer_reserve: PeerReserve::default(),
        };
        (Arc::new(link), ConnectionParts { queue, hello })
    }

    /// Whether both are the same connection.
    pub(super) fn is(&self, other: &Self) -> bool {
        self.connection.stable_id() == other.connection.stable_id()
    }

    /// Bytes of messages that wait to be sent.
    pub(super) fn queued_bytes(&self) -> usize {
        self.queued_bytes.load(Ordering::Relaxed)
    }

    /// Puts a message into the queue; never waits.
    pub(super) fn enqueue(&self, channel: Channel, message: Bytes) -> Result<(), SendError> {
        let length = message.len();
        if length > MAX_FRAME_BYTES {
            return Err(SendError::TooLong { length });
        }
        // This check is racy: concurrent senders may each exceed the limit by one frame.
        if self.queued_bytes() + length > MAX_QUEUE_BYTES {
            return Err(SendError::QueueFull);
        }
        self.queued_bytes.fetch_add(length, Ordering::Relaxed);
        self.queue.try_send((channel, message)).map_err(|error| {
            self.queued_bytes.fetch_sub(length, Ordering::Relaxed);
            match error {
                mpsc::error::TrySendError::Full(_) => SendError::QueueFull,
                mpsc::error::TrySendError::Closed(_) => SendError::NotConnected,
            }
        })
    }

    /// Sends a membership message: as a datagram if it fits, through the queue otherwise.
    pub(super) fn send_membership(&self, message: Bytes) -> Result<(), SendError> {
        let fits = self.connection.max_datagram_size().is_some_and(|max| message.len() < max);
        if !fits {
            return self.enqueue(Channel::Membership, message);
        }
        let datagram = [&[Channel::Membership as u8], &message[..]].concat();
        self.connection.send_datagram(datagram.into()).map_err(|_| SendError::NotConnected)
    }

    pub(super) fn close(&self, code: u32, reason: &str) {
        self.connection.close(code.into(), reason.as_bytes());
    }
}

/// Serves an admitted connection until it ends.
pub(super) async fn serve(
    inner: Arc<TransportInner>,
    link: Arc<PeerConnection>,
    ends: ConnectionParts,
    seat: PeerSlot,
) {
    let PeerSlot { events_sent, predecessor } = seat;
    let converse = run_connection(inner.clone(), link.clone(), ends, predecessor);
    supervise(&inner, &link, converse).await;
    events_sent.send_replace(true);
}

/// Runs a connection's task, and closes and unregisters the connection if it panics. Otherwise it would stay open with
/// nobody reading it, and never be replaced.
pub(super) async fn supervise(
    inner: &TransportInner,
    link: &PeerConnection,
    converse: impl Future<Output = ()> + Send + 'static,
) {
    if let Err(broken) = tokio::spawn(converse).await {
        tracing::error!(
            peer = %link.incarnation, %broken,
            "connection task failed; reconnecting: this is a bug"
        );
        link.close(CODE_PROTOCOL, "an internal error ended this connection");
        inner.registry.remove(link);
        inner.emit(TransportEvent::Disconnected(link.incarnation.clone())).await;
    }
}

/// Drives a connection: emits `Connected`, sends and receives messages, then emits `Disconnected`.
async fn run_connection(
    inner: Arc<TransportInner>,
    link: Arc<PeerConnection>,
    ends: ConnectionParts,
    predecessor: Option<Predecessor>,
) {
    let ConnectionParts { queue, mut hello } = ends;
    let mut helpers = JoinSet::new();
    let outgoing = SendQueue { inner: inner.clone(), queue, current: None };
    helpers.spawn(write_queue(outgoing, link.clone()));
    helpers.spawn(watch_silence(inner.clone(), link.clone()));
    helpers.spawn(credentials::watch(inner.clone(), link.clone()));
    helpers.spawn(border::watch(inner.clone(), link.clone()));

    if let Some(mut predecessor) = predecessor {
        predecessor.link.close(CODE_SUPERSEDED, "another connection replaces this one");
        // An error means that its task is gone, and sends no more events.
        let _ = predecessor.events_sent.wait_for(|sent| *sent).await;
    }
    let begun = finish_hello(&inner, &link, &mut hello).await;
    if begun {
        tracing::debug!(peer = %link.incarnation, address = %link.remote, dialled = link.ours, "connected");
        inner.emit(TransportEvent::Connected(link.incarnation.clone())).await;
        receive(&inner, &link).await;
    }

    let reason = link.connection.closed().await;
    if begun {
        inner.departures.lock().record(&link.incarnation, &reason);
    }
    helpers.shutdown().await;
    inner.registry.remove(&link);
    if begun {
        let reason = sanitize(&reason.to_string());
        tracing::debug!(peer = %link.incarnation, %reason, "disconnected");
        inner.emit(TransportEvent::Disconnected(link.incarnation.clone())).await;
    }
}

/// Completes the handshake, and returns whether both sides chose this connection.
///
/// After a simultaneous dial, the losing connection is never used, so no frames are lost with it.
async fn finish_hello(
    inner: &TransportInner,
    link: &PeerConnection,
    stream: &mut HelloStream,
) -> bool {
    let (send, recv) = stream;
    let steps = async {
        if !link.ours {
            return hello::write(send, &[hello::ACCEPTED]).await.map(|()| true);
        }
        hello::write(send, &[hello::CONFIRM]).await?;
        hello::read_step(recv, hello::ACCEPTED).await?;
        Ok(inner.registry.accepted(link))
    };
    let reason = match tokio::time::timeout(ACCEPTED_TIMEOUT, steps).await {
        Ok(Ok(established)) => return established,
        Ok(Err(failure)) => failure.to_string(),
        Err(_) => "the hello was not finished in time".into(),
    };
    link.close(CODE_PROTOCOL, &reason);
    false
}

/// The reading end of a connection's queue. Counts the frames that are lost with the connection, also when its task is
/// aborted.
struct SendQueue {
    inner: Arc<TransportInner>,
    queue: mpsc::Receiver<(Channel, Bytes)>,
    /// The message being written.
    current: Option<Channel>,
}

impl Drop for SendQueue {
    fn drop(&mut self) {
        self.queue.close();
        let waiting = std::iter::from_fn(|| self.queue.try_recv().ok()).map(|(channel, _)| channel);
        let lost = self.current.into_iter().chain(waiting).filter(|c| *c == Channel::Frame).count();
        self.inner.counters.dropped_disconnected.add(lost as u64);
    }
}

/// Sends queued messages, one stream each, in their order.
async fn write_queue(mut outgoing: SendQueue, link: Arc<PeerConnection>) {
    while let Some((channel, message)) = outgoing.queue.recv().await {
        outgoing.current = Some(channel);
        link.queued_bytes.fetch_sub(message.len(), Ordering::Relaxed);
        if write_message(&link.connection, channel, message).await.is_err() {
            return;
        }
        outgoing.current = None;
    }
}

async fn write_message(
    connection: &Connection,
    channel: Channel,
    message: Bytes,
) -> Result<(), quinn::WriteError> {
    let mut stream = connection.open_uni().await?;
    let first: &'static [u8] = match channel {
        Channel::Frame => &[Channel::Frame as u8],
        Channel::Membership => &[Channel::Membership as u8],
        Channel::StoreReport => &[Channel::StoreReport as u8],
    };
    stream.write_all_chunks(&mut [Bytes::from_static(first), message]).await?;
    // Fails only if the stream was finished before.
    let _ = stream.finish();
    Ok(())
}

/// Records when nothing has been received for a while.
async fn watch_silence(inner: Arc<TransportInner>, link: Arc<PeerConnection>) {
    let received = || link.connection.stats().udp_rx.datagrams;
    let mut count = received();
    let mut at = Instant::now();
    let mut silent = false;
    let mut every = tidegate_system::clock::ticks(SILENCE_CHECK);
    loop {
        every.tick().await;
        let now = Instant::now();
        let latest = received();
        if latest != count {
            (count, at) = (latest, now);
        }
        if silent != (now - at >= SILENT_AFTER) {
            silent = !silent;
            inner.registry.set_silent(&link, silent);
        }
    }
}

/// Delivers messages until the connection closes.
///
/// Each stream gets a task to avoid head-of-line blocking. QUIC grants a new stream as soon as one is read, even if its
/// message is still waiting for the engine, so we cap the tasks at `MAX_STREAMS` and let flow control apply
/// backpressure. Occasional timeouts are tolerated, but a peer that never completes a message is disconnected.
async fn receive(inner: &Arc<TransportInner>, link: &Arc<PeerConnection>) {
    let mut streams = JoinSet::new();
    let mut requests = JoinSet::new();
    let mut timeouts = 0;
    loop {
        tokio::select! {
            stream = link.connection.accept_uni(), if streams.len() < MAX_STREAMS as usize => match stream {
                Ok(stream) => {
                    streams.spawn(read_stream(inner.clone(), link.clone(), stream));
                }
                Err(_) => break,
            },
            // QUIC bounds how many there are.
            stream = link.connection.accept_bi() => match stream {
                Ok(stream) => {
                    requests.spawn(request::serve(inner.clone(), link.clone(), stream));
                }
                Err(_) => break,
            },
            Some(_) = requests.join_next() => {}
            datagram = link.connection.read_datagram() => match datagram {
                Ok(datagram) => deliver_datagram(inner, link, &datagram),
                Err(_) => break,
            },
            Some(read) = streams.join_next() => match read {
                Ok(StreamEnd::Whole) => timeouts = 0,
                Ok(StreamEnd::TimedOut) => timeouts += 1,
                Err(_) => {}
            },
        }
        if timeouts >= MAX_CONSECUTIVE_TIMEOUTS {
            link.close(CODE_PROTOCOL, "too many unfinished messages");
            break;
        }
    }
    // Discard undelivered messages, since no event may follow `Disconnected`.
    streams.shutdown().await;
}

/// How a stream ended.
enum StreamEnd {
    /// It reached its end: complete, too long, or reset by its sender.
    Whole,
    /// It timed out.
    TimedOut,
}

async fn read_stream(
    inner: Arc<TransportInner>,
    link: Arc<PeerConnection>,
    mut stream: RecvStream,
) -> StreamEnd {
    // Start the timeout after acquiring the permit, since that wait is not the peer's fault.
    let mut held = inner.received.room(&link.peer_reserve).await;
    let read = tokio::time::timeout(READ_TIMEOUT, read_whole(&mut stream, &mut held)).await;
    // Dropping the stream makes the peer stop sending.
    match read {
        Ok(Ok(Some(message))) => {
            held.settle();
            deliver(&inner, &link, &message, held).await;
        }
        Ok(Ok(None)) => {
            drop(held);
            inner.report_unreadable(link.incarnation.clone()).await;
        }
        // The stream was reset, usually because the connection closed.
        Ok(Err(_)) => inner.counters.dropped_malformed.add(1),
        Err(_) => {
            inner.counters.dropped_malformed.add(1);
            return StreamEnd::TimedOut;
        }
    }
    StreamEnd::Whole
}

/// Reads a complete message, or returns `None` if it is too long.
///
/// Chunks are copied because a slice would pin its whole datagram in memory. This keeps the accounting exact, or within
/// a factor of two while the buffer is growing.
async fn read_whole(
    stream: &mut RecvStream,
    held: &mut ReceivePermit,
) -> Result<Option<Bytes>, ReadError> {
    let mut message = Vec::new();
    while let Some(chunk) = stream.read_chunk(MAX_MESSAGE_BYTES, true).await? {
        if message.len() + chunk.bytes.len() > MAX_MESSAGE_BYTES {
            return Ok(None);
        }
        held.add(chunk.bytes.len());
        message.extend_from_slice(&chunk.bytes);
    }
    message.shrink_to_fit();
    Ok(Some(message.into()))
}

async fn deliver(
    inner: &TransportInner,
    link: &PeerConnection,
    message: &Bytes,
    held: ReceivePermit,
) {
    match message.first().copied().and_then(Channel::from_byte) {
        Some(Channel::Frame) => {
            let bytes = message.slice(1..);
            inner.counters.frames_received.add(1);
            inner.counters.bytes_received.add(bytes.len() as u64);
            let frame = TransportEvent::Frame { from: link.incarnation.clone(), bytes };
            inner.events.send(frame, Some(held)).await;
        }
        Some(Channel::Membership) => {
            // Membership messages have a separate budget.
            drop(held);
            inner.deliver_membership(link, &message[1..]);
        }
        Some(Channel::StoreReport) | None => {
            drop(held);
            inner.report_unreadable(link.incarnation.clone()).await;
        }
    }
}

fn deliver_datagram(inner: &TransportInner, link: &PeerConnection, datagram: &Bytes) {
    match datagram.first().copied().and_then(Channel::from_byte) {
        Some(Channel::Membership) => inner.deliver_membership(link, &datagram[1..]),
        Some(Channel::StoreReport) => inner.receive_store_report(link, &datagram[1..]),
        Some(Channel::Frame) | None => inner.counters.dropped_malformed.add(1),
    }
}

/// Closes a redundant connection after giving the peer time to switch over, so that it is never left without one.
pub(super) async fn close_late(link: Arc<PeerConnection>) {
    let _ = tokio::time::timeout(CLOSE_GRACE, link.connection.closed()).await;
    link.close(CODE_SUPERSEDED, "there is another connection");
}
