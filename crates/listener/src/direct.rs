//! A fast path that serves the busiest endpoints without hyper or axum.
//!
//! It saves a few microseconds per decision. Every connection starts here, and moves to hyper permanently on the first
//! request that is unusual or for another endpoint.

use std::{
    future::{Future, poll_fn},
    io,
    mem::MaybeUninit,
    net::IpAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::{Duration, UNIX_EPOCH},
};

use axum::http::StatusCode;
use bytes::{Buf, Bytes};
use tidegate_system::clock;
use tokio::{
    io::{AsyncRead as _, AsyncWrite as _, ReadBuf},
    task::yield_now,
    time::timeout,
};

use super::{
    abandoned::{roll_back, rolled_back_problem},
    activity::ConnectionActivity,
    front::{REQUEST_ID, is_plain_id, new_id},
    grouping::wait_for_group,
    outgoing::{Outbox, ResponseChunk},
    request::RawRequest,
    response::RawResponse,
    socket::ByteStream,
};

/// The largest request that the fast path handles.
const MAX_REQUEST_BYTES: usize = 8 << 10;
/// How long to wait for a body sent separately from its head.
const BODY_GRACE: Duration = Duration::from_millis(20);
/// An upper bound on the size of a response head, excluding the endpoint's own headers.
const HEAD_BYTES: usize = 384;

/// Endpoints served on the fast path. The router must serve them too, with identical responses.
pub trait DirectEndpoints: Clone + Send + Sync + 'static {
    /// Whether a request is for one of these endpoints.
    fn accepts(&self, request: &RawRequest<'_>) -> bool;

    /// Handles an accepted request.
    fn respond(&self, request: &RawRequest<'_>) -> impl Future<Output = RawResponse> + Send;
}

/// Disables the fast path.
impl DirectEndpoints for () {
    fn accepts(&self, _: &RawRequest<'_>) -> bool {
        false
    }

    async fn respond(&self, _: &RawRequest<'_>) -> RawResponse {
        unreachable!("no request is accepted")
    }
}

/// Serves requests until one needs hyper, and returns its bytes. Returns `None` when the connection is finished.
pub(super) async fn serve(
    stream: &mut Box<dyn ByteStream>,
    endpoints: &impl DirectEndpoints,
    peer: IpAddr,
    progress: &ConnectionActivity,
) -> Option<Vec<u8>> {
    let mut date = HttpDate::default();
    loop {
        let mut buffer = Vec::new();
        let is_ending = || progress.is_ending();
        let mut arrived = read(stream, &mut buffer, is_ending).await;
        if arrived.is_none() && is_ending() {
            // The socket may hold a request that the runtime has not noticed yet.
            yield_now().await;
            arrived = read(stream, &mut buffer, is_ending).await;
        }
        arrived?;
        let request = match RawRequest::parse(&buffer, peer) {
            Some(begun)
                if begun.missing > 0
                    && begun.missing <= MAX_REQUEST_BYTES.saturating_sub(buffer.len())
                    && endpoints.accepts(&begun) =>
            {
                drop(begun);
                if let Ok(more) = timeout(BODY_GRACE, read(stream, &mut buffer, || false)).await {
                    more?;
                }
                RawRequest::parse(&buffer, peer)
            }
            request => request,
        };
        let is_accepted =
            |request: &RawRequest<'_>| request.missing == 0 && endpoints.accepts(request);
        let Some(request) = request.filter(is_accepted) else { return Some(buffer.clone()) };
        let arrival = clock::instant();
        if stream.is_read_closed() {
            // The service decides which abandoned requests to skip.
            return Some(buffer.clone());
        }

        progress.begin_request();
        // Boxed to keep idle connections small.
        let mut handler = Box::pin(endpoints.respond(&request));
        let mut arrival = Some(arrival);
        let mut reply = poll_fn(move |cx| match arrival.take() {
            Some(arrival) => clock::start_request(arrival, || handler.as_mut().poll(cx)),
            None => handler.as_mut().poll(cx),
        })
        .await;
        wait_for_group().await;
        if !reply.rollbacks.is_empty() && stream.is_read_closed() {
            roll_back(reply.rollbacks);
            reply = rolled_back_problem().into();
        }

        let is_last = progress.is_last_response();
        let id = request.headers.values(REQUEST_ID.as_str()).next().filter(|id| is_plain_id(id));
        let mut response = compose(&reply, id.unwrap_or(&new_id()), date.now(), is_last);
        if request.method == "HEAD" {
            response.truncate(response.len() - reply.body.len());
        }
        write(stream, response, &progress.outbox).await.ok()?;
        progress.end_request();
        if is_last {
            return None;
        }
    }
}

/// Appends at least one byte to `buffer`. Returns `None` if the client closed the connection, or if no data is ready
/// and `is_over` returns true.
async fn read(
    stream: &mut Box<dyn ByteStream>,
    buffer: &mut Vec<u8>,
    is_over: impl Fn() -> bool,
) -> Option<usize> {
    poll_fn(|cx| {
        // Read onto the stack, so that the heap buffer is no larger than the request.
        let mut room = [MaybeUninit::uninit(); MAX_REQUEST_BYTES];
        let mut arrived = ReadBuf::uninit(&mut room[buffer.len()..]);
        match Pin::new(&mut *stream).poll_read(cx, &mut arrived) {
            Poll::Ready(Ok(())) if !arrived.filled().is_empty() => {
                buffer.reserve_exact(arrived.filled().len());
                buffer.extend_from_slice(arrived.filled());
                Poll::Ready(Some(arrived.filled().len()))
            }
            Poll::Pending if !is_over() => Poll::Pending,
            _ => Poll::Ready(None),
        }
    })
    .await
}

/// Serializes an HTTP/1.1 response.
fn compose(reply: &RawResponse, id: &[u8], date: &str, is_last: bool) -> Vec<u8> {
    let lines = reply.headers.as_bytes();
    let mut response = Vec::with_capacity(HEAD_BYTES + lines.len() + reply.body.len());
    if reply.status == StatusCode::OK {
        response.extend_from_slice(b"HTTP/1.1 200 OK");
    } else {
        let reason = reply.status.canonical_reason().unwrap_or("<none>");
        for part in ["HTTP/1.1 ", reply.status.as_str(), " ", reason] {
            response.extend_from_slice(part.as_bytes());
        }
    }
    response.extend_from_slice(lines);
    response.extend_from_slice(b"\r\ncontent-length: ");
    response.extend_from_slice(itoa::Buffer::new().format(reply.body.len()).as_bytes());
    response.extend_from_slice(b"\r\nx-request-id: ");
    response.extend_from_slice(id);
    response.extend_from_slice(b"\r\ndate: ");
    response.extend_from_slice(date.as_bytes());
    if is_last {
        response.extend_from_slice(b"\r\nconnection: close");
    }
    response.extend_from_slice(b"\r\n\r\n");
    response.extend_from_slice(&reply.body);
    response
}

/// Writes a response, counting it as pending only if the write blocks.
async fn write(
    stream: &mut Box<dyn ByteStream>,
    response: Vec<u8>,
    outbox: &Arc<Outbox>,
) -> io::Result<()> {
    let mut rest = &response[..];
    let at_once = poll_fn(|cx| Poll::Ready(poll_write(stream, cx, &mut rest))).await;
    if let Poll::Ready(written) = at_once {
        return written;
    }
    let written = response.len() - rest.len();
    let mut waiting = ResponseChunk::new(Bytes::from(response), outbox);
    waiting.advance(written);
    poll_fn(|cx| poll_write(stream, cx, &mut waiting)).await
}

/// Writes and flushes all bytes. TLS buffers writes, so only the flush shows that they were sent.
fn poll_write(
    stream: &mut Box<dyn ByteStream>,
    cx: &mut Context<'_>,
    bytes: &mut impl Buf,
) -> Poll<io::Result<()>> {
    while bytes.has_remaining() {
        let written = ready!(Pin::new(&mut *stream).poll_write(cx, bytes.chunk()))?;
        if written == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }
        bytes.advance(written);
    }
    Pin::new(stream).poll_flush(cx)
}

/// A cached `Date` header value, refreshed once a second.
#[derive(Debug, Default)]
struct HttpDate {
    /// Seconds since 1970.
    second: u64,
    text: String,
}

impl HttpDate {
    fn now(&mut self) -> &str {
        let second = clock::unix_time().as_secs();
        if self.second != second || self.text.is_empty() {
            let text = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(second));
            *self = Self { second, text };
        }
        &self.text
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufWriter, DuplexStream, duplex};

    use super::{super::outgoing::PendingResponses, *};

    impl ByteStream for BufWriter<DuplexStream> {
        fn is_read_closed(&mut self) -> bool {
            false
        }

        fn has_unread_input(&self) -> bool {
            false
        }
    }

    #[tokio::test]
    async fn unread_response_counts_as_pending() {
        // As TLS does, the second stream takes all bytes at once, and sends them when it is flushed.
        for buffered in [0, 200] {
            let connected = PendingResponses::new(u64::MAX).connect();
            let (ours, mut client) = duplex(64);
            let mut ours: Box<dyn ByteStream> = Box::new(BufWriter::with_capacity(buffered, ours));
            let outbox = connected.outbox();
            let mut writing = Box::pin(write(&mut ours, vec![b'x'; 100], &outbox));
            assert!(writing.as_mut().now_or_never().is_none() && outbox.is_waiting());
            client.read_exact(&mut [0; 64]).await.unwrap();
            writing.await.unwrap();
            assert!(!outbox.is_waiting());
            client.read_exact(&mut [0; 36]).await.unwrap();
        }
    }

    #[tokio::test]
    async fn reads_buffered_request_while_closing() {
        let (ours, mut client) = duplex(64);
        let mut ours: Box<dyn ByteStream> = Box::new(BufWriter::new(ours));
        let mut buffer = Vec::new();
        client.write_all(b"GET").await.unwrap();
        assert_eq!(read(&mut ours, &mut buffer, || true).await, Some(3));
        let mut buffer = Vec::new();
        assert_eq!(read(&mut ours, &mut buffer, || true).await, None);
        assert_eq!(buffer.capacity(), 0, "a waiting connection has no buffer");
    }
}
