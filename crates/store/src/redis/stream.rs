//! A stream wrapper that coalesces writes and limits response size.
//!
//! The client library writes each command immediately, which costs both sides a few microseconds per write. It also
//! buffers responses without any bound.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
};

use futures_util::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Limits the bytes that a connection can read without completing a call.
///
/// An endless response exhausts the budget and stops reading. Pending calls then time out and the connection is
/// replaced.
#[derive(Default)]
pub(super) struct ReadBudget {
    max_bytes: usize,
    read: AtomicUsize,
    reader: AtomicWaker,
}

impl ReadBudget {
    pub(super) fn new(max_bytes: usize) -> Arc<Self> {
        Arc::new(Self { max_bytes, ..Self::default() })
    }

    /// Resets the budget after a call completes.
    pub(super) fn renew(&self) {
        self.read.store(0, Relaxed);
        self.reader.wake();
    }

    fn is_used_up(&self) -> bool {
        self.read.load(Relaxed) >= self.max_bytes
    }
}

/// A stream that yields before writing, so that other ready tasks can add commands, and reads within a budget.
pub(super) struct RedisStream<S> {
    stream: S,
    budget: Arc<ReadBudget>,
    /// Whether these tasks have run since the last flush.
    others_have_run: bool,
}

impl<S> RedisStream<S> {
    pub(super) fn new(stream: S, budget: Arc<ReadBudget>) -> Self {
        Self { stream, budget, others_have_run: false }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for RedisStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if !self.others_have_run {
            self.others_have_run = true;
            // A task that wakes itself goes to the end of the queue.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        self.others_have_run = false;
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for RedisStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.budget.is_used_up() {
            self.budget.reader.register(cx.waker());
            // The budget may have been renewed just before the waker was registered.
            if self.budget.is_used_up() {
                return Poll::Pending;
            }
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        self.budget.read.fetch_add(buffer.filled().len() - before, Relaxed);
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use redis::{AsyncConnectionConfig, RedisConnectionInfo, aio::MultiplexedConnection};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn concurrent_commands_share_one_write() {
        let (ours, mut server) = duplex(4_096);
        let config =
            AsyncConnectionConfig::new().set_response_timeout(Some(Duration::from_secs(10)));
        let no_login = RedisConnectionInfo::default();
        let serve = async {
            let mut buffer = [0; 4_096];
            let mut pieces = Vec::new();
            loop {
                let length = server.read(&mut buffer).await.unwrap();
                let commands = buffer[..length].iter().filter(|byte| **byte == b'*').count();
                if length == 0 {
                    return pieces;
                }
                server.write_all(&b"+OK\r\n".repeat(commands)).await.unwrap();
                pieces.push(commands);
            }
        };
        let ask = async {
            let stream = RedisStream::new(ours, ReadBudget::new(usize::MAX));
            let made = MultiplexedConnection::new_with_config(&no_login, stream, config).await;
            let (connection, driver) = made.unwrap();
            let driver = tokio::spawn(driver);
            let tasks = (0..8).map(|_| {
                let mut connection = connection.clone();
                tokio::spawn(async move {
                    redis::cmd("PING").query_async::<()>(&mut connection).await.unwrap();
                })
            });
            for task in tasks.collect::<Vec<_>>() {
                task.await.unwrap();
            }
            driver.abort();
        };
        let (pieces, ()) = tokio::join!(serve, ask);
        assert_eq!(pieces.last(), Some(&8), "{pieces:?}");
    }
}
