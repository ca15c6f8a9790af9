//! A stream wrapper that limits response size, since the client library buffers responses without any bound.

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
use tokio::io::{AsyncRead, ReadBuf};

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

/// A stream that reads within a budget.
pub(super) struct BudgetedReader<S> {
    stream: S,
    budget: Arc<ReadBudget>,
}

impl<S> BudgetedReader<S> {
    pub(super) fn new(stream: S, budget: Arc<ReadBudget>) -> Self {
        Self { stream, budget }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for BudgetedReader<S> {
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
