//! Redials disconnected addresses so that a healed partition is detected quickly.
//!
//! QUIC backs off exponentially, so after a partition it could wait as long again as the partition lasted. Instead, we
//! dial every few hundred milliseconds while a connection is silent, and replace it with the first attempt that
//! succeeds. Attempts overlap until the address responds, since the RTT may exceed the retry interval.
//!
//! Nodes behind a load balancer cannot be reached directly from other regions. Their addresses are dialed infrequently
//! and without warnings while another node in their region is connected.

use std::{
    collections::{BTreeSet, HashMap},
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::{sync::watch, task::JoinSet, time::Instant};
use tokio_util::task::AbortOnDropHandle;

use super::{
    TransportInner, canonical,
    handshake::dial,
    rejection::{ConnectError, Rejection},
};

/// Maximum number of addresses to dial. Any others are ignored.
pub(super) const MAX_ADDRESSES: usize = 1024;
/// Delay after the first attempt. Doubles with each retry.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
/// Maximum backoff, which bounds how long a healed partition goes unnoticed. If the partition began mid-handshake,
/// attempts stop overlapping and detection takes up to 2 s.
const MAX_PAUSE: Duration = Duration::from_millis(300);
/// Maximum backoff for an address that has never responded but whose region is connected.
const MAX_INDIRECT_PAUSE: Duration = Duration::from_secs(10);
/// Jitter as a fraction of the backoff, so that nodes don't dial in lockstep.
const BACKOFF_JITTER: f64 = 0.2;
/// Backoff after a rejection that needs operator action.
const PAUSE_REJECTED: Duration = Duration::from_secs(2);
/// Number of failed attempts after which a single warning is logged.
const ATTEMPTS_LOGGED: u64 = 10;
/// Number of fast retries after a duplicate-name rejection. This gives the peer time to notice that our previous
/// incarnation has died, so we still connect before the startup wait for seeds expires.
const ATTEMPTS_BEFORE_BACKOFF: u64 = 10;
/// Maximum concurrent attempts to an address that has not responded yet.
const MAX_ATTEMPTS: usize = 10;

/// The addresses that are kept dialled.
#[derive(Default)]
pub(super) struct Dialer {
    tasks: HashMap<SocketAddr, AbortOnDropHandle<()>>,
    closed: bool,
}

impl Dialer {
    /// Starts dialing new addresses and stops dialing removed ones. Established connections stay open.
    pub(super) fn set(&mut self, inner: &Arc<TransportInner>, addresses: &BTreeSet<SocketAddr>) {
        if self.closed {
            return;
        }
        let own = [canonical(inner.advertise), canonical(inner.local)];
        self.tasks.retain(|address, _| addresses.contains(address));
        for address in addresses {
            if self.tasks.len() >= MAX_ADDRESSES {
                tracing::warn!("too many peer addresses: only {MAX_ADDRESSES} are dialled");
                break;
            }
            if !own.contains(&canonical(*address)) && !self.tasks.contains_key(address) {
                let task = tokio::spawn(keep_connected(inner.clone(), *address));
                self.tasks.insert(*address, AbortOnDropHandle::new(task));
            }
        }
    }

    /// Whether the address has turned out to lead to this node, or is not dialled for another reason.
    pub(super) fn skips(&self, address: SocketAddr) -> bool {
        self.tasks.get(&address).is_none_or(AbortOnDropHandle::is_finished)
    }

    /// Stops dialing permanently.
    pub(super) fn close(&mut self) {
        self.closed = true;
        self.tasks.clear();
    }
}

async fn keep_connected(inner: Arc<TransportInner>, address: SocketAddr) {
    let mut changes = inner.registry.changes();
    let mut has_responded = false;
    loop {
        while inner.registry.is_reachable(address) {
            let link = inner.registry.of_address(address);
            has_responded |= link.is_some_and(|link| canonical(link.remote) == canonical(address));
            if changes.changed().await.is_err() {
                return;
            }
        }
        let outcome = dial_until_reachable(&inner, address, has_responded, &mut changes).await;
        if let DialOutcome::Own = outcome {
            return;
        }
    }
}

enum DialOutcome {
    Reached,
    /// The address is this node's own.
    Own,
}

/// Dials until the address is reachable. `has_responded` is true if it has been connected directly before.
async fn dial_until_reachable(
    inner: &Arc<TransportInner>,
    address: SocketAddr,
    has_responded: bool,
    changes: &mut watch::Receiver<()>,
) -> DialOutcome {
    let mut attempts = JoinSet::new();
    let mut pause = INITIAL_BACKOFF;
    let mut tried: u64 = 0;
    let is_alive = Arc::new(AtomicBool::new(false));
    let is_indirect = || !has_responded && inner.link_to_region_of(address).is_some();
    loop {
        let was_indirect = is_indirect();
        tried = if was_indirect { 0 } else { tried + 1 };
        pause = pause.min(if was_indirect { MAX_INDIRECT_PAUSE } else { MAX_PAUSE });
        if tried == ATTEMPTS_LOGGED {
            tracing::warn!(%address, "no connection yet; retrying");
        }
        // Once the peer responds, each attempt costs both sides signatures. Under CPU pressure, overlapping attempts
        // would time each other out and cause a retry storm.
        let max_attempts = if is_alive.load(Ordering::Relaxed) { 1 } else { MAX_ATTEMPTS };
        if attempts.len() < max_attempts {
            let inner = inner.clone();
            let is_alive = is_alive.clone();
            attempts.spawn(async move { dial(&inner, address, &is_alive).await });
        }
        let until = tokio::time::sleep(with_jitter(pause));
        tokio::pin!(until);
        pause *= 2;
        loop {
            tokio::select! {
                () = &mut until => break,
                changed = changes.changed() => {
                    if changed.is_err() || inner.registry.is_reachable(address) {
                        return DialOutcome::Reached;
                    }
                    // Its region has lost its last connection.
                    if was_indirect && !is_indirect() {
                        break;
                    }
                }
                Some(Ok(Err(failure))) = attempts.join_next() => {
                    inner.rejections.record_dial(address, &failure, Instant::now());
                    inner.record_failure(address, &failure);
                    match failure {
                        ConnectError::Rejected { reason: Rejection::Own, .. } => return DialOutcome::Own,
                        failure if failure.needs_operator() && !may_be_transient(&failure, tried) => {
                            until.set(tokio::time::sleep(with_jitter(PAUSE_REJECTED)));
                        }
                        _ => {}
                    }
                }
            }
        }
    }
}

/// Whether the rejection may still be transient after `tried` attempts.
fn may_be_transient(failure: &ConnectError, tried: u64) -> bool {
    let taken =
        matches!(failure, ConnectError::RejectedByPeer { reason: Rejection::DuplicateName, .. });
    taken && tried <= ATTEMPTS_BEFORE_BACKOFF
}

fn with_jitter(pause: Duration) -> Duration {
    pause.mul_f64(rand::random_range(1.0 - BACKOFF_JITTER..1.0 + BACKOFF_JITTER))
}
