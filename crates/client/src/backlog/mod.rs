//! Delivers the checks that failed open, so that they are billed once a node is back.

use std::{sync::Arc, time::Duration};

use hyper::StatusCode;
use serde::Deserialize;
use tokio::{
    join,
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep, timeout},
};

use crate::{
    call::Call,
    charge::UnsentCheck,
    error::{Error, Problem},
    nodes::Nodes,
    sync::{Mutex, lock},
    telemetry::LogThrottle,
};

pub(crate) use queue::LeftOut;
use queue::{Delivery, Queue, Receipt};

mod queue;

/// The pause between two rounds of deliveries.
const ROUND_INTERVAL: Duration = Duration::from_millis(250);
const CLOSE_WITHIN: Duration = Duration::from_secs(5);
const MAX_IN_FLIGHT: usize = 4;

/// A client's undelivered checks. When it is dropped, its task still delivers for as long as `close` would.
pub(crate) struct Backlog(Arc<Courier>);

struct Courier {
    nodes: Arc<Nodes>,
    queue: Mutex<Queue>,
    /// The background task holds the only permit, which returns even if its runtime shuts down. Closed when the
    /// client is gone.
    task: Arc<Semaphore>,
    in_flight: Semaphore,
    log: LogThrottle,
}

/// Returns a delivery to its queue when it is dropped, so that a cancelled attempt loses nothing.
struct InFlight<'a> {
    queue: &'a Mutex<Queue>,
    delivery: Option<Delivery>,
    sent: Instant,
    receipt: Receipt,
}

#[derive(Deserialize)]
struct Accepted {
    accepted: u64,
}

impl Backlog {
    pub(crate) fn new(nodes: Arc<Nodes>) -> Self {
        Self(Arc::new(Courier {
            nodes,
            queue: Mutex::default(),
            task: Arc::new(Semaphore::new(1)),
            in_flight: Semaphore::new(MAX_IN_FLIGHT),
            log: LogThrottle::new(),
        }))
    }

    /// Remembers a check whose request has ended with this status.
    pub(crate) fn push(&self, UnsentCheck { body, units }: UnsentCheck, status: StatusCode) {
        let status = (status.as_u16() >= 300).then_some(status.as_u16());
        lock(&self.0.queue).push((body, status), units);
        self.start_task();
    }

    /// Counts a request that failed open and must not be delivered.
    pub(crate) fn leave_out(&self, reason: LeftOut, units: u64) {
        lock(&self.0.queue).leave_out(reason, 1, units);
        self.start_task();
    }

    /// Delivers what it can in time, and logs the rest.
    pub(crate) async fn close(&self) {
        self.0.close().await;
    }

    fn start_task(&self) {
        // A request may be dropped while its runtime shuts down.
        if let Ok(runtime) = Handle::try_current()
            && let Ok(permit) = Arc::clone(&self.0.task).try_acquire_owned()
        {
            runtime.spawn(Arc::clone(&self.0).run(permit));
        }
    }
}

impl Drop for Backlog {
    fn drop(&mut self) {
        self.0.task.close();
    }
}

impl Courier {
    async fn run(self: Arc<Self>, permit: OwnedSemaphorePermit) {
        while !self.task.is_closed() {
            sleep(ROUND_INTERVAL).await;
            self.deliver_due().await;
            let mut queue = lock(&self.queue);
            if queue.has_left_out() && self.log.is_due() {
                queue.log_left_out();
            }
            if queue.is_empty() && !queue.has_left_out() {
                // Under the lock, so that the next check is sure to start a new task.
                return drop(permit);
            }
        }
        self.close().await;
    }

    async fn close(&self) {
        let deliver_all = async {
            while !lock(&self.queue).is_empty() {
                lock(&self.queue).hurry(Instant::now());
                self.deliver_due().await;
                if !lock(&self.queue).is_empty() {
                    sleep(ROUND_INTERVAL).await;
                }
            }
        };
        let _ = timeout(CLOSE_WITHIN, Box::pin(deliver_all)).await;
        self.abandon();
    }

    fn abandon(&self) {
        let mut queue = lock(&self.queue);
        queue.abandon();
        queue.log_left_out();
    }

    async fn deliver_due(&self) {
        let due_by = Instant::now();
        let deliver = || Box::pin(self.deliver_in_turn(due_by));
        if self.nodes.is_any_available() {
            join!(deliver(), deliver(), deliver(), deliver());
        } else {
            deliver().await;
        }
    }

    /// Sends deliveries one after the other, until none is due or no node responds.
    async fn deliver_in_turn(&self, due_by: Instant) {
        let _permit = self.in_flight.acquire().await;
        loop {
            let sent = Instant::now();
            let is_outage = !self.nodes.is_any_available();
            let Some(delivery) = lock(&self.queue).poll(sent, due_by, is_outage) else { return };
            let call = Call::deliver(delivery.check.clone(), delivery.count, delivery.key);
            let mut attempt = InFlight {
                queue: &self.queue,
                delivery: Some(delivery),
                sent,
                receipt: Receipt::Unconfirmed,
            };
            attempt.receipt = match self.nodes.send_with_long_timeout(&call, |_| true).await {
                Ok((Accepted { accepted }, _)) => Receipt::Accepted(accepted),
                Err(error) => receipt_of(&error),
            };
            if attempt.receipt == Receipt::NotSent {
                return;
            }
        }
    }
}

impl Drop for Courier {
    fn drop(&mut self) {
        self.abandon();
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        if let Some(delivery) = self.delivery.take() {
            lock(self.queue).handle_receipt(delivery, self.receipt, self.sent, Instant::now());
        }
    }
}

const fn receipt_of(error: &Error) -> Receipt {
    match error {
        Error::Unreachable { .. } | Error::CircuitOpen => Receipt::NotSent,
        Error::Rejected(Problem { status, .. }) | Error::InvalidResponse { status, .. } => {
            match *status {
                // The node's tokens may be corrected, and a proxy may get its route back.
                401 | 403 | 404 => Receipt::Unconfirmed,
                400..500 => Receipt::Rejected,
                _ => Receipt::Unconfirmed,
            }
        }
        _ => Receipt::Unconfirmed,
    }
}
