//! Detects requests whose client has given up.
//!
//! While a process is frozen, requests queue up in its sockets, and their clients time out and retry elsewhere. Serving
//! that backlog afterwards would apply each request twice.

use std::{future::poll_fn, io, mem, task::Poll};

use futures_util::FutureExt as _;
use tokio::{
    io::{Interest, Ready},
    net::{TcpStream, UnixStream},
};
use tokio_rustls::server::TlsStream;

use super::socket::ByteStream;

/// A socket is almost always writable, so including that avoids registering a waker.
const ANY_EVENT: Interest = Interest::READABLE.add(Interest::WRITABLE);

impl ByteStream for TcpStream {
    fn is_read_closed(&mut self) -> bool {
        reports_read_closed(self.ready(ANY_EVENT))
    }
}

impl ByteStream for UnixStream {
    fn is_read_closed(&mut self) -> bool {
        reports_read_closed(self.ready(ANY_EVENT))
    }
}

impl ByteStream for TlsStream<TcpStream> {
    fn is_read_closed(&mut self) -> bool {
        // Some clients half-close with only a `close_notify` alert.
        let (socket, session) = self.get_mut();
        socket.is_read_closed()
            || session.process_new_packets().is_ok_and(|state| state.peer_has_closed())
    }
}

fn reports_read_closed(readiness: impl Future<Output = io::Result<Ready>>) -> bool {
    matches!(readiness.now_or_never(), Some(Ok(ready)) if ready.is_read_closed())
}

/// Yields once, so that an HTTP/2 handler is dropped here if the client has reset its stream.
///
/// Hyper looks for a reset only when the handler is pending.
pub async fn cancel_if_reset() {
    let mut has_yielded = false;
    poll_fn(|cx| {
        if mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        // `yield_now` would also wait for a poll of all sockets.
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
