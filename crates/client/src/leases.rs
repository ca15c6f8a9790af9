//! Per-caller leases. [`LeaseHolder`] is the state machine; this module supplies the caller table, clock and I/O.
//!
//! Requests never wait for a lease: a background task reserves it while checks continue to go to nodes.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tidegate_lease::{DURATION_DEFAULT, Headroom, LeaseHolder, LeaseRequest, LimitState};
use tokio::{
    sync::OwnedSemaphorePermit,
    time::{Instant, sleep_until},
};
use tracing::debug;

use crate::{
    admission::{Admission, DecisionSource},
    call::{Call, CumulativeUsage, OnExpiry, ReserveOptions},
    charge::Charge,
    nodes::{Node, Nodes},
    response::{Decision, LimitStatus, Response},
    sync::{Mutex, lock},
    telemetry,
};

/// Callers whose attributes exceed this size are never leased.
const MAX_KEY_BYTES: usize = 1_024;
/// How often a full table drops the callers without a lease.
const PURGE_INTERVAL: Duration = Duration::from_secs(2);

/// Lease settings. See [`ClientBuilder::lease`](crate::ClientBuilder::lease).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
#[non_exhaustive]
pub struct LeaseSettings {
    /// The maximum lifetime of a lease, from 10 ms to 60 s. Policy changes can take this long to apply. Default: 2 s.
    pub duration: Duration,
    /// The maximum number of distinct attribute lists to track demand for. Default: 10,000.
    pub max_callers: usize,
    /// Whether to also lease buckets, sliding windows and sliding logs. By default, only fixed windows are leased.
    ///
    /// Leased units are spent after they are charged. The long-term rate still holds, but a burst may exceed the limit
    /// by the number of units that clients hold.
    pub allow_bursts: bool,
}

impl LeaseSettings {
    /// Sets [`duration`](field@Self::duration).
    pub const fn duration(self, duration: Duration) -> Self {
        Self { duration, ..self }
    }

    /// Sets [`max_callers`](field@Self::max_callers).
    pub const fn max_callers(self, max_callers: usize) -> Self {
        Self { max_callers, ..self }
    }

    /// Sets [`allow_bursts`](field@Self::allow_bursts).
    pub const fn allow_bursts(self, allow_bursts: bool) -> Self {
        Self { allow_bursts, ..self }
    }
}

impl Default for LeaseSettings {
    fn default() -> Self {
        Self { duration: DURATION_DEFAULT, max_callers: 10_000, allow_bursts: false }
    }
}

/// A client's leases.
pub(crate) struct Leases {
    settings: LeaseSettings,
    nodes: Arc<Nodes>,
    /// The instant that lease times are measured from.
    origin: Instant,
    table: Mutex<CallerTable>,
    is_closed: AtomicBool,
}

#[derive(Default)]
struct CallerTable {
    by_attributes: HashMap<Vec<u8>, CallerLeases>,
    purge_at: Duration,
}

/// The leases for one list of attributes. The client cannot know which attributes the policies read.
pub(crate) type CallerLeases = Arc<Mutex<LeaseHolder<LeaseReservation>>>;

/// The reservation behind a lease.
pub(crate) struct LeaseReservation {
    token: String,
    response: Arc<Response>,
    sent: Duration,
    node: Arc<Node>,
    _work: OwnedSemaphorePermit,
}

impl Leases {
    pub(crate) fn new(settings: LeaseSettings, nodes: Arc<Nodes>) -> Arc<Self> {
        let (table, is_closed) = Default::default();
        Arc::new(Self { settings, nodes, origin: Instant::now(), table, is_closed })
    }

    /// Returns the leases for these attributes, or `None` if the table cannot hold them.
    pub(crate) fn caller(&self, attributes: &[(&str, &str)]) -> Option<CallerLeases> {
        let key = key_of(attributes)?;
        let mut table = lock(&self.table);
        if let Some(caller) = table.by_attributes.get(&key) {
            return Some(Arc::clone(caller));
        }
        let now = self.origin.elapsed();
        let is_full = |table: &CallerTable| table.by_attributes.len() >= self.settings.max_callers;
        if is_full(&table) && table.purge_at <= now {
            table.by_attributes.retain(|_, caller| !lock(caller).is_idle(now));
            table.purge_at = now + PURGE_INTERVAL;
        }
        if is_full(&table) || self.is_closed.load(Ordering::SeqCst) {
            return None;
        }
        let caller = Arc::new(Mutex::new(LeaseHolder::new(self.settings.duration)));
        table.by_attributes.insert(key, Arc::clone(&caller));
        Some(caller)
    }

    /// Tries to allow a request from a lease, and starts any settlement or reservation that is due.
    pub(crate) fn spend(
        self: &Arc<Self>,
        caller: &CallerLeases,
        attributes: &[(&str, &str)],
        cost: u64,
    ) -> Option<Admission> {
        let mut holder = lock(caller);
        // Read the clock under the lock, so that a thread that waited for it cannot spend an expired lease.
        let now = self.origin.elapsed();
        let admission = holder.spend(now, cost).map(|(lease, left)| {
            let response = Arc::clone(&lease.response);
            let age = now.saturating_sub(lease.sent);
            Admission(DecisionSource::Lease { response, age, left })
        });
        self.settle_ended(&mut holder, now);
        if let Some(request) = holder.poll_request(now)
            && let Ok(call) =
                Call::reserve(Charge::new(attributes).cost(request.units), options_of(request))
            && let Some(work) = self.nodes.work.begin()
        {
            tokio::spawn(Arc::clone(self).hold(Arc::clone(caller), request, call, work));
        }
        admission
    }

    /// Handles the result of a check that was sent to a node at `sent`.
    pub(crate) fn handle_response(
        &self,
        caller: &CallerLeases,
        sent: Instant,
        response: Option<&Response>,
    ) {
        let headroom =
            response.and_then(|response| self.headroom(sent - self.origin, &response.decision));
        lock(caller).handle_response(headroom);
    }

    /// Starts settling all leases and stops acquiring new ones.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        for (_, caller) in lock(&self.table).by_attributes.drain() {
            self.settle_ended(&mut lock(&caller), Duration::MAX);
        }
    }

    /// Reserves a lease and settles it on expiry, unless a request exhausts it first.
    async fn hold(
        self: Arc<Self>,
        caller: CallerLeases,
        request: LeaseRequest,
        call: Call,
        work: OwnedSemaphorePermit,
    ) {
        let (mut response, node) =
            match self.nodes.send_with_long_timeout::<Response>(&call, |_| true).await {
                Ok(reply) => reply,
                Err(error) => return debug!(%error, "a lease could not be reserved"),
            };
        let Some(token) = response.decision.reservation.take() else { return };
        // A policy may hold less than was requested.
        let units =
            response.decision.reserved.take().map_or(request.units, |held| held.min(request.units));
        let request = LeaseRequest { units, ..request };
        let headroom = self.headroom(request.sent, &response.decision);
        let lease = LeaseReservation {
            token,
            response: response.into(),
            sent: request.sent,
            node,
            _work: work,
        };
        let ends = lock(&caller).handle_lease(request, headroom, lease);
        if !self.is_closed.load(Ordering::SeqCst) {
            sleep_until(self.origin + ends).await;
        }
        self.settle_ended(&mut lock(&caller), ends);
    }

    fn settle_ended(&self, holder: &mut LeaseHolder<LeaseReservation>, now: Duration) {
        while let Some((lease, spent)) = holder.poll_ended(now) {
            let nodes = Arc::clone(&self.nodes);
            tokio::spawn(async move {
                let used = CumulativeUsage { cost: Some(spent), ..CumulativeUsage::default() };
                let call = Call::settle(&lease.token, &used, true);
                if let Err(error) = nodes.settle(Some(&lease.node), call).await {
                    telemetry::record_unsettled(&error);
                }
                drop(lease);
            });
        }
    }

    fn headroom(&self, sent: Duration, check: &Decision) -> Option<Headroom> {
        let can_be_leased = |limit: &LimitStatus| match limit.algorithm.as_str() {
            // A lease reserves only `cost`, so it would not notice when a limit with a unit is used up.
            _ if limit.unit.is_some() => false,
            "fixed-window" => true,
            // A shaper computes a separate delay for each request.
            "token-bucket" | "leaky-bucket" | "sliding-window" | "sliding-log" => {
                self.settings.allow_bursts && limit.delay_ms.is_none()
            }
            _ => false,
        };
        if !check.allowed
            || check.degraded
            || check.shadow
            // A leased request has no receipt of its own.
            || check.receipt.is_some()
            || !check.limits.iter().all(can_be_leased)
        {
            return None;
        }
        let limits = check.limits.iter().map(|limit| LimitState {
            used: limit.used,
            remaining: limit.remaining,
            window: Duration::from_millis(limit.window_ms),
            ends_after: (limit.algorithm == "fixed-window")
                .then(|| Duration::from_millis(limit.reset_after_ms)),
            has_bound: limit.consistency.as_deref() == Some("strict"),
        });
        Headroom::of(sent, limits)
    }
}

const fn options_of(request: LeaseRequest) -> ReserveOptions {
    let on_expiry = if request.charge_on_expiry { OnExpiry::Charge } else { OnExpiry::Refund };
    ReserveOptions { ttl: request.ttl, on_expiry }
}

/// Concatenates the names and values, terminating each with a byte that never occurs in UTF-8.
fn key_of(attributes: &[(&str, &str)]) -> Option<Vec<u8>> {
    let texts = attributes.iter().flat_map(|&(name, value)| [name, value]);
    let length = texts.clone().map(|text| text.len() + 1).sum();
    let mut key = (length <= MAX_KEY_BYTES).then(|| Vec::with_capacity(length))?;
    for text in texts {
        key.extend_from_slice(text.as_bytes());
        key.push(0xff);
    }
    Some(key)
}
