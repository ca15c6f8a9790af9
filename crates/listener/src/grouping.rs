//! Write batching: a busy worker decides all pending requests first, and then sends the responses back to back.
//!
//! This amortizes the cost of running kernel code and waking the client. A response never waits for a timer or a future
//! request.

use std::{
    cell::Cell,
    future::poll_fn,
    task::{Context, Poll},
};

use tokio::runtime::Builder;

/// The number of responses that a worker sends immediately after waking. Smaller groups cost more than they save.
const UNGROUPED: u32 = 4;

thread_local! {
    /// Responses sent since this worker last parked. `None` if the runtime does not report parking.
    static RESPONSES: Cell<Option<u32>> = const { Cell::new(None) };
}

/// Returns a builder for a runtime whose workers group responses. Other runtimes send each one immediately.
pub fn runtime_builder() -> Builder {
    let mut builder = Builder::new_multi_thread();
    builder.enable_all().on_thread_park(|| RESPONSES.set(Some(0)));
    builder
}

/// Lets the tasks that are ready run first, if this worker is busy.
pub(super) async fn wait_for_group() {
    let mut turn = WriteTurn::default();
    poll_fn(|cx| turn.poll(cx)).await;
}

/// A connection's wait for the tasks that are ready. Under HTTP/2, their responses then share one system call.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum WriteTurn {
    #[default]
    Idle,
    Waiting,
    Writing,
}

impl WriteTurn {
    /// Ready once the connection may write, and from then on until the turn [ends](Self::end).
    pub(super) fn poll(&mut self, cx: &Context<'_>) -> Poll<()> {
        if *self == Self::Idle {
            let responses = RESPONSES.get().map(|responses| responses.saturating_add(1));
            RESPONSES.set(responses);
            if responses.is_some_and(|responses| responses > UNGROUPED) {
                *self = Self::Waiting;
                // A task that wakes itself goes to the end of the queue. `yield_now` would also wait for a poll of all
                // sockets.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
        *self = Self::Writing;
        Poll::Ready(())
    }

    /// Makes the next write wait again, unless the last one still does.
    pub(super) fn end(&mut self) {
        if *self == Self::Writing {
            *self = Self::Idle;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use futures_util::future::try_join_all;
    use parking_lot::Mutex;
    use tokio::time::timeout;

    use super::*;

    /// The order in which requests that arrive together are decided (`d`) and sent (`s`).
    async fn order_of(requests: usize) -> String {
        let order = Arc::new(Mutex::new(String::new()));
        let respond = |order: Arc<Mutex<String>>| async move {
            order.lock().push('d');
            wait_for_group().await;
            order.lock().push('s');
        };
        try_join_all((0..requests).map(|_| tokio::spawn(respond(order.clone())))).await.unwrap();
        order.lock().clone()
    }

    #[test]
    fn a_busy_connection_waits_once_for_all_writes_of_a_turn() {
        RESPONSES.set(Some(UNGROUPED));
        let cx = Context::from_waker(std::task::Waker::noop());
        let mut turn = WriteTurn::default();
        for _ in 0..2 {
            assert!(turn.poll(&cx).is_pending());
            turn.end();
            assert!(turn.poll(&cx).is_ready() && turn.poll(&cx).is_ready());
            turn.end();
        }
        RESPONSES.set(Some(0));
        assert!(turn.poll(&cx).is_ready(), "a lone response is sent at once");
    }

    #[test]
    fn busy_worker_groups_responses() {
        let runtime = runtime_builder().worker_threads(1).build().unwrap();
        for _ in 0..2 {
            let after_a_pause = runtime.spawn(async {
                // Waits until the worker has been idle.
                while RESPONSES.get() != Some(0) {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                order_of(7).await
            });
            let order =
                runtime.block_on(async { timeout(Duration::from_secs(10), after_a_pause).await });
            assert_eq!(order.unwrap().unwrap(), "ds".repeat(4) + "dddsss");
        }
    }
}
