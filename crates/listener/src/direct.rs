//! Answers the busiest endpoints from the bytes of a connection, without hyper and axum.
//!
//! A decision costs a few microseconds less than the way through both. So a connection begins here. The first request
//! that is not for these endpoints, or not written as usual, takes the connection to hyper for good.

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
    activity::Progress,
    front::{REQUEST_ID, is_plain_id, new_id},
    grouping::wait_for_group,
    outgoing::{Outbox, ResponseChunk},
    request::RawRequest,
    response::RawResponse,
    socket::ByteStream,
};

/// The longest request that is answered here, in bytes.
const MAX_REQUEST_BYTES: usize = 8 << 10;
/// How soon a body has to follow its head. Some clients send it apart.
const BODY_GRACE: Duration = Duration::from_millis(20);
/// More bytes than a response has beside its body and the headers of its endpoint.
const HEAD_BYTES: usize = 384;

/// Endpoints that answer without hyper and axum. The router has the same ones, with the same answers.
pub trait DirectEndpoints: Clone + Send + Sync + 'static {
    /// Whether a request is for one of these endpoints.
    fn accepts(&self, request: &RawRequest<'_>) -> bool;

    /// Answers a request that was accepted.
    fn respond(&self, request: &RawRequest<'_>) -> impl Future<Output = RawResponse> + Send;
}

/// No endpoint.
impl DirectEndpoints for () {
    fn accepts(&self, _: &RawRequest<'_>) -> bool {
        false
    }

    async fn respond(&self, _: &RawRequest<'_>) -> RawResponse {
        unreachable!("no request is accepted")
    }
}

/// Answers requests until one of them is for hyper, and returns its bytes. `None`: the connection is over.
pub(super) async fn serve(
    stream: &mut Box<dyn ByteStream>,
    endpoints: &impl DirectEndpoints,
    peer: IpAddr,
    progress: &Progress,
) -> Option<Vec<u8>> {
    let mut date = HttpDate::default();
    loop {
        let mut buffer = Vec::new();
        let is_ending = || progress.is_ending();
        let mut arrived = read(stream, &mut buffer, is_ending).await;
        if arrived.is_none() && is_ending() {
            // A request may lie in the socket, and the runtime has not noticed it yet.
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
        progress.begin_request();
        // In memory of its own, so that a connection without a request is small.
        let reply = Box::pin(endpoints.respond(&request)).await;
        wait_for_group().await;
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

/// Appends what there is to the buffer, at least one byte. `None`: the client has closed the connection, or nothing is
/// there and `is_over`.
async fn read(
    stream: &mut Box<dyn ByteStream>,
    buffer: &mut Vec<u8>,
    is_over: impl Fn() -> bool,
) -> Option<usize> {
    poll_fn(|cx| {
        // On the stack, so that a request takes only as much memory as it is long.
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

/// Puts a response together, as HTTP/1.1 sends it.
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

/// Writes a response. It counts as waiting only if its client does not take it at once.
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

/// Writes all bytes, and flushes them. TLS takes bytes before the client has room for them, so only the flush shows
/// whether they are sent.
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

/// The date as HTTP writes it, made once a second.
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
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufWriter, duplex};

    use super::{super::outgoing::PendingResponses, *};

    #[tokio::test]
    async fn an_answer_that_its_client_does_not_read_counts_as_waiting() {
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
    async fn what_has_arrived_is_read_although_the_connection_is_to_end() {
        let (ours, mut client) = duplex(64);
        let mut ours: Box<dyn ByteStream> = Box::new(ours);
        let mut buffer = Vec::new();
        client.write_all(b"GET").await.unwrap();
        assert_eq!(read(&mut ours, &mut buffer, || true).await, Some(3));
        let mut buffer = Vec::new();
        assert_eq!(read(&mut ours, &mut buffer, || true).await, None);
        assert_eq!(buffer.capacity(), 0, "a waiting connection has no buffer");
    }
}
