//! Lingering close (RFC 9112, section 9.6).
//!
//! Closing a socket with unread data resets the connection. A gateway that is still sending an oversized request would
//! see a network error instead of the rejection, and fail open.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, ReadBuf},
    time::{self, Sleep},
};

/// How long a client may keep sending after the last response.
const MAX_LINGER: Duration = Duration::from_secs(1);

/// The time between shutting down a connection's write side and closing it.
pub(super) struct Linger {
    deadline: Pin<Box<Sleep>>,
}

impl Linger {
    pub(super) fn start() -> Self {
        Self { deadline: Box::pin(time::sleep(MAX_LINGER)) }
    }

    /// Discards input until the client closes the connection or the time is up.
    pub(super) fn poll_discard(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        let mut discarded = [0; 4096];
        while self.deadline.as_mut().poll(cx).is_pending() {
            let mut buffer = ReadBuf::new(&mut discarded);
            ready!(Pin::new(&mut *stream).poll_read(cx, &mut buffer))?;
            if buffer.filled().is_empty() {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}
