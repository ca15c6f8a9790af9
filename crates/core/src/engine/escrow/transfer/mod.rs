//! Transfers: a region that runs short requests unspent units from the others.
//!
//! The giver's store records a transfer as an ordinary entry, and replication delivers it. Because that store never
//! gives more than it holds, nothing in this module affects safety: it only avoids needless denials.
//!
//! - [`request`] and [`verdict`] run after a check, and [`give`] serves other regions in the background.
//! - [`estimate`], [`balances`] and [`follow`] choose the amounts.
//! - [`claims`] breaks ties between regions that wait for the same units.
//! - [`rechecks`] follows up on debts and lost replies, for which there may be no further check.

use alloc::sync::Arc;

use self::{claims::Claims, give::PendingTasks, rechecks::Rechecks};
use super::Escrow;
use crate::{
    engine::{NodeState, Peers},
    lock::{Lock, LockFamily},
    time::{Micros, MonoTime},
};

mod balances;
mod claims;
mod estimate;
mod follow;
pub(crate) mod give;
mod rechecks;
mod request;
mod verdict;

/// The time that a giver needs to call its store and send a frame.
const HANDLING_TIME: Micros = Micros::from_millis(10);

/// How long a transfer takes over a link with this one-way delay.
fn transfer_time(delay: Micros) -> Micros {
    delay.times(2) + HANDLING_TIME
}

/// How long a denied check waits for a transfer. A margin for jitter and busy stores makes one retry enough.
fn retry_after(delay: Micros) -> Micros {
    transfer_time(delay) + delay.divided_by(2) + HANDLING_TIME.times(3)
}

/// Requests units from other regions, and gives units to them.
pub(crate) struct Transfers<L: LockFamily> {
    node: Arc<NodeState<L>>,
    peers: Arc<Peers<L>>,
    escrow: Arc<Escrow<L>>,
    pending: L::LockOf<PendingTasks>,
    claims: L::LockOf<Claims>,
    rechecks: L::LockOf<Rechecks>,
}

impl<L: LockFamily> Transfers<L> {
    pub(crate) fn new(escrow: Arc<Escrow<L>>) -> Self {
        Self {
            node: escrow.node.clone(),
            peers: escrow.peers.clone(),
            escrow,
            pending: Lock::new(PendingTasks::default()),
            claims: Lock::new(Claims::new()),
            rechecks: Lock::new(Rechecks::default()),
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.claims.with(|claims| claims.memory_bytes())
            + self.rechecks.with(|rechecks| rechecks.memory_bytes())
    }

    /// When to [`poll`](Self::poll) again, unless a frame or a reply arrives first.
    pub(crate) fn next_call(&self) -> Option<MonoTime> {
        self.rechecks.with(|rechecks| rechecks.next_round())
    }
}
