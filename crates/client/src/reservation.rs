//! A reservation guard that tracks usage, renews itself and settles on drop.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::{
    runtime::Handle,
    sync::{Mutex as AsyncMutex, OwnedSemaphorePermit},
    task::JoinHandle,
    time::{Instant, sleep},
};
use tracing::warn;

use crate::{
    admission::Admission,
    call::{Call, CumulativeUsage},
    error::Error,
    nodes::{Node, Nodes},
    response::Decision,
    sync::{Mutex, lock},
    telemetry,
};

/// The largest amount that a node accepts.
const MAX_AMOUNT: u64 = (1 << 53) - 1;
/// How often counted usage is reported and a failed renewal is retried, unless renewals are due sooner.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// A reservation that is open for this long is assumed to be leaked, and is left to expire.
const MAX_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);

/// An estimate that is held for a request whose real cost is known only afterwards: see
/// [`Client::reserve`](crate::Client::reserve).
///
/// It renews itself in the background for up to 24 hours, and settles when it is dropped, including
/// on an error or a cancelled request. A unit that was counted is charged as counted. A unit that
/// was never counted keeps its estimate: to refund it, count 0 or [`cancel`](Self::cancel).
#[must_use = "it settles when it is dropped"]
pub struct Reservation {
    admission: Admission,
    /// `None` if the node holds nothing or the reservation has ended.
    open: Option<OpenReservation>,
    estimates: BTreeMap<String, u64>,
    report_interval: Duration,
    reported_at: Instant,
}

struct OpenReservation {
    hold: Arc<NodeHold>,
    renewal: JoinHandle<()>,
    /// Lets `Client::close` wait for the settlement.
    work: Option<OwnedSemaphorePermit>,
}

/// A reservation at a node, shared by the scope and its renewal task.
pub(crate) struct NodeHold {
    nodes: Arc<Nodes>,
    node: Arc<Node>,
    /// Settles a reservation that is dropped on a thread without a runtime.
    runtime: Handle,
    /// Locked during a settlement, because each one needs the token from the one before.
    token: AsyncMutex<String>,
    used: Mutex<CumulativeUsage>,
    /// Whether the limits allowed more at the latest renewal.
    has_capacity: AtomicBool,
}

impl Reservation {
    pub(crate) fn new(
        admission: Admission,
        hold: Option<Arc<NodeHold>>,
        estimates: &[(&str, u64)],
        ttl: Duration,
    ) -> Self {
        let renewal_interval = shortest_hold(&admission, ttl) / 3;
        let open = hold.map(|hold| OpenReservation {
            renewal: tokio::spawn(Arc::clone(&hold).keep_renewing(renewal_interval)),
            work: hold.nodes.work.begin(),
            hold,
        });
        Self {
            admission,
            open,
            estimates: estimates.iter().map(|&(unit, cost)| (unit.to_owned(), cost)).collect(),
            report_interval: REPORT_INTERVAL.min(renewal_interval),
            reported_at: Instant::now(),
        }
    }

    /// Returns the decision that allowed the request, including its response headers.
    pub const fn admission(&self) -> &Admission {
        &self.admission
    }

    /// Adds to the usage of limits without a unit. Returns whether the limits allow more.
    ///
    /// About once a second, this reports the usage so far and waits for the response.
    /// It returns `false` once the reservation has expired.
    pub async fn use_cost(&mut self, cost: u64) -> bool {
        self.count_cost(cost);
        self.report_if_due().await
    }

    /// Adds to the usage of these units, which must be reserved. Returns whether the limits allow more.
    ///
    /// About once a second, this reports the usage so far and waits for the response.
    /// It returns `false` once the reservation has expired.
    pub async fn use_costs(&mut self, costs: &[(&str, u64)]) -> bool {
        for &(unit, cost) in costs {
            if !self.estimates.contains_key(unit) {
                // A misspelled unit would make the node reject every later settlement.
                warn!(unit, "usage is not counted: add this unit to the reservation's costs");
            } else if let Some(open) = &self.open {
                add(lock(&open.hold.used).costs.entry(unit.to_owned()).or_default(), cost);
            }
        }
        self.report_if_due().await
    }

    /// Sends the final settlement and waits for it. If no node accepts it, the client logs a warning.
    pub async fn settle(mut self) {
        if let Some(task) = self.settle_in_background() {
            let _ = task.await;
        }
    }

    /// Refunds everything that has not been reported yet, and waits for the refund.
    pub async fn cancel(mut self) {
        if let Some(task) = self.end(Call::cancel) {
            let _ = task.await;
        }
    }

    pub(crate) fn count_cost(&self, cost: u64) {
        if let Some(open) = &self.open {
            add(lock(&open.hold.used).cost.get_or_insert(0), cost);
        }
    }

    async fn report_if_due(&mut self) -> bool {
        let Some(open) = &self.open else { return true };
        if self.reported_at.elapsed() >= self.report_interval {
            if let Err(error) = Box::pin(open.hold.renew()).await {
                // The next settlement includes this usage too.
                telemetry::warn_not_renewed(&error);
            }
            self.reported_at = Instant::now();
        }
        open.hold.has_capacity.load(Ordering::Relaxed)
    }

    fn settle_in_background(&mut self) -> Option<JoinHandle<()>> {
        let mut used = lock(&self.open.as_ref()?.hold.used).clone();
        // The node keeps the estimate of an omitted unit, except that it takes a cost of 0 without
        // any units for a cancellation.
        if used.cost == Some(0) && used.costs.is_empty() {
            used.costs.clone_from(&self.estimates);
        }
        self.end(move |token| Call::settle(token, &used, true))
    }

    /// Sends the last call in a task that outlives a cancelled caller.
    fn end(
        &mut self,
        call: impl FnOnce(&str) -> Result<Call, Error> + Send + 'static,
    ) -> Option<JoinHandle<()>> {
        let OpenReservation { hold, renewal, work } = self.open.take()?;
        let runtime = Handle::try_current().unwrap_or_else(|_| hold.runtime.clone());
        Some(runtime.spawn(async move {
            // Let a renewal in flight finish first, since it replaces the token.
            let token = hold.token.lock().await;
            renewal.abort();
            if let Err(error) = hold.nodes.settle(Some(&hold.node), call(&token)).await {
                telemetry::record_unsettled(&error);
            }
            drop(work);
        }))
    }
}

impl NodeHold {
    pub(crate) fn new(nodes: Arc<Nodes>, node: Arc<Node>, token: String) -> Arc<Self> {
        let runtime = Handle::current();
        Arc::new(Self {
            nodes,
            node,
            runtime,
            token: token.into(),
            used: Mutex::default(),
            has_capacity: true.into(),
        })
    }

    async fn keep_renewing(self: Arc<Self>, interval: Duration) {
        let started = Instant::now();
        let mut pause = interval;
        while started.elapsed() + pause < MAX_LIFETIME {
            sleep(pause).await;
            pause = interval;
            if let Err(error) = self.renew().await {
                telemetry::warn_not_renewed(&error);
                if error.is_not_found() {
                    return;
                }
                pause = interval.min(REPORT_INTERVAL);
            }
        }
        warn!("a Tidegate reservation has reached its maximum lifetime and is no longer renewed");
    }

    /// Reports the usage so far, which restarts the TTL.
    async fn renew(&self) -> Result<(), Error> {
        let mut token = self.token.lock().await;
        let mut used = lock(&self.used).clone();
        // An omitted cost would commit the whole estimate, and usage can never be lowered again.
        used.cost.get_or_insert(0);

        let call = Call::settle(&token, &used, false)?;
        let result = self
            .nodes
            .send_with_long_timeout::<Decision>(&call, |node| Arc::ptr_eq(node, &self.node))
            .await;
        if result.as_ref().is_err_and(|error| error.is_not_found() || error.is_invalid_request()) {
            self.has_capacity.store(false, Ordering::Relaxed);
        }

        let (check, _) = result?;
        if let Some(newest) = check.reservation {
            *token = newest;
        }
        self.has_capacity.store(check.allowed || check.degraded, Ordering::Relaxed);
        Ok(())
    }
}

/// Caps `ttl` at the window of each concurrency limit, since that is when its slot expires.
pub(crate) fn shortest_hold(admission: &Admission, ttl: Duration) -> Duration {
    let limits = admission.response().into_iter().flat_map(|response| &response.decision.limits);
    limits
        .filter(|limit| limit.algorithm == "concurrency")
        .map(|limit| Duration::from_millis(limit.window_ms))
        .fold(ttl, Duration::min)
}

fn add(total: &mut u64, amount: u64) {
    *total = total.saturating_add(amount).min(MAX_AMOUNT);
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.settle_in_background();
    }
}

impl fmt::Debug for Reservation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reservation").field("estimates", &self.estimates).finish_non_exhaustive()
    }
}
