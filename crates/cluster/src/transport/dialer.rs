//! Keeps peers dialled: an address without a connection is tried again and again, so that a healed cut is detected at
//! once.
//!
//! QUIC doubles its own pauses while it receives nothing, and after a cut would wait as long as the cut had lasted. So
//! new connections are dialled beside a silent one every few hundred milliseconds, and the first that succeeds replaces
//! it. Attempts overlap until the address has answered, since a round trip may take longer than the pause between two.
//!
//! The address of a node behind a load balancer never answers from another region. Such an address is dialled seldom,
//! and without a warning, while another node of its region is connected.

use std::{
    collections::{BTreeSet, HashMap},
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::{sync::watch, task::JoinSet};
use tokio_util::task::AbortOnDropHandle;

use super::{
    TransportInner, canonical,
    handshake::dial,
    rejection::{ConnectError, Rejection},
};

/// How many addresses are kept dialled; the rest of a longer list is not.
pub(super) const MAX_ADDRESSES: usize = 1024;
/// The pause after the first attempt; it doubles with each further one.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
/// The longest pause, so also how long a healed cut may stay unnoticed. If the cut began during a handshake, attempts
/// no longer overlap, and that takes up to 2 s.
const MAX_PAUSE: Duration = Duration::from_millis(300);
/// The longest pause for an indirect node: its address has never answered, and its region is connected.
const MAX_INDIRECT_PAUSE: Duration = Duration::from_secs(10);
/// By how much a pause varies, as a share, so that nodes do not dial in step.
const BACKOFF_JITTER: f64 = 0.2;
/// The pause after one node has refused the other, which an operator has to fix.
const PAUSE_REJECTED: Duration = Duration::from_secs(2);
/// After how many failed attempts that is logged, once.
const ATTEMPTS_LOGGED: u64 = 10;
/// For how many attempts a duplicate name does not lengthen the pause. If the former run was killed at another address,
/// its silence is detected meanwhile, and this run connects before it stops waiting for its seeds.
const ATTEMPTS_BEFORE_BACKOFF: u64 = 10;
/// How many attempts to one address may be under way, until it has answered.
const MAX_ATTEMPTS: usize = 10;

/// The addresses that are kept dialled.
#[derive(Default)]
pub(super) struct Dialer {
    tasks: HashMap<SocketAddr, AbortOnDropHandle<()>>,
    closed: bool,
}

impl Dialer {
    /// Starts dialling new addresses, and stops dialling removed ones. Connections that stand are kept.
    pub(super) fn set(&mut self, inner: &Arc<TransportInner>, addresses: &BTreeSet<SocketAddr>) {
        if self.closed {
            return;
        }
        let own = [canonical(inner.advertise), canonical(inner.local)];
        self.tasks.retain(|address, _| addresses.contains(address));
        for address in addresses {
            if self.tasks.len() >= MAX_ADDRESSES {
                tracing::warn!("too many addresses of peers: only {MAX_ADDRESSES} are dialled");
                break;
            }
            if !own.contains(&canonical(*address)) && !self.tasks.contains_key(address) {
                let task = tokio::spawn(keep_connected(inner.clone(), *address));
                self.tasks.insert(*address, AbortOnDropHandle::new(task));
            }
        }
    }

    /// Stops dialling, for good.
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

/// Dials until the address is reachable. `has_responded`: a connection has used this very address before.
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
        // An attempt that is answered costs both nodes signatures. If they are short of CPU, overlapping attempts make
        // each other time out, and their retries keep the overload going (a retry storm).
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
                    inner.record_failure(address, &failure);
                    match failure {
                        ConnectError::Rejected { reason: Rejection::Own, .. } => return DialOutcome::Own,
                        failure if failure.needs_operator() && !may_pass(&failure, tried) => {
                            until.set(tokio::time::sleep(with_jitter(PAUSE_REJECTED)));
                        }
                        _ => {}
                    }
                }
            }
        }
    }
}

/// Whether a refusal may end soon, after this many attempts.
fn may_pass(failure: &ConnectError, tried: u64) -> bool {
    let taken =
        matches!(failure, ConnectError::RejectedByPeer { reason: Rejection::DuplicateName, .. });
    taken && tried <= ATTEMPTS_BEFORE_BACKOFF
}

fn with_jitter(pause: Duration) -> Duration {
    pause.mul_f64(rand::random_range(1.0 - BACKOFF_JITTER..1.0 + BACKOFF_JITTER))
}
