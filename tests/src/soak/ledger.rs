//! The answers that clients received, by route, caller and region. The cluster's counts are compared with them.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use parking_lot::Mutex;
use serde::Serialize;
use tidegate_client::{Answer, Error};
use tokio::time::Instant;

use super::routes::Route;

/// A node may die before it has replicated admissions of this last time: a gossip interval, with room for a busy
/// machine.
pub(super) const UNREPLICATED_MAX: Duration = Duration::from_secs(1);

/// The holder of an account.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AccountHolder {
    pub(super) route: Route,
    pub(super) caller: u32,
    /// The index of the region.
    pub(super) region: usize,
}

/// The answers to one holder.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ClientAccount {
    /// Admitted requests.
    pub(super) admitted: u64,
    /// Requests whose node was killed before it answered. It may have charged them.
    pub(super) ambiguous: u64,
    /// Requests that were decided without the store. It may still charge them later.
    pub(super) degraded: u64,
    /// Requests that a node admitted within a second before it was killed. Perhaps no other node has their counts.
    pub(super) unreplicated: u64,
}

/// Answers of all routes together.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Answers {
    pub(super) checks: u64,
    pub(super) allowed: u64,
    pub(super) refused: u64,
    /// Requests that `on_store_failure` decided.
    pub(super) degraded: u64,
    /// Requests to a node that was down. None was charged.
    pub(super) unreachable: u64,
    /// Requests whose node was killed before it answered.
    pub(super) interrupted: u64,
    /// Requests with any other error. There must be none.
    pub(super) errors: u64,
    pub(super) first_error: Option<String>,
}

/// The ledger of all clients.
#[derive(Debug, Default)]
pub(super) struct ClientLedger(Mutex<LedgerState>);

#[derive(Debug, Default)]
struct LedgerState {
    accounts: BTreeMap<AccountHolder, ClientAccount>,
    answers: Answers,
    /// The recent admissions of each node.
    recent: BTreeMap<String, VecDeque<(Instant, AccountHolder)>>,
}

impl ClientLedger {
    /// Records the result of one request to a node.
    pub(super) fn note(&self, node: &str, holder: AccountHolder, answer: &Result<Answer, Error>) {
        let mut state = self.0.lock();
        let LedgerState { accounts, answers, recent } = &mut *state;
        let booked = Route::BOOKED.contains(&holder.route);
        let mut passing = ClientAccount::default();
        let account = if booked { accounts.entry(holder).or_default() } else { &mut passing };
        answers.checks += 1;
        match answer {
            Ok(answer) => {
                answers.allowed += u64::from(answer.allowed);
                answers.refused += u64::from(!answer.allowed);
                answers.degraded += u64::from(answer.check.degraded);
                account.admitted += u64::from(answer.allowed);
                account.degraded += u64::from(answer.check.degraded);
                if booked && answer.allowed {
                    let recent = recent.entry(node.to_owned()).or_default();
                    let now = Instant::now();
                    while recent.front().is_some_and(|(at, _)| now - *at > UNREPLICATED_MAX) {
                        recent.pop_front();
                    }
                    recent.push_back((now, holder));
                }
            }
            Err(Error::Unreachable { .. }) => answers.unreachable += 1,
            Err(Error::Interrupted { .. }) => {
                answers.interrupted += 1;
                account.ambiguous += 1;
            }
            Err(error) => {
                answers.errors += 1;
                account.ambiguous += 1;
                answers.first_error.get_or_insert_with(|| format!("{node}: {error}"));
            }
        }
    }

    /// Records that a node is about to be killed. Its last admissions on routes that are not paused may be lost.
    pub(super) fn before_kill(&self, node: &str) {
        let mut state = self.0.lock();
        let LedgerState { accounts, recent, .. } = &mut *state;
        let now = Instant::now();
        for (at, holder) in recent.remove(node).unwrap_or_default() {
            if now - at <= UNREPLICATED_MAX && !holder.route.is_quiet_at_kills() {
                accounts.entry(holder).or_default().unreplicated += 1;
            }
        }
    }

    /// Records that a node was killed, for answers since [`before_kill`](Self::before_kill).
    pub(super) fn after_kill(&self, node: &str) {
        self.before_kill(node);
    }

    pub(super) fn account(&self, holder: AccountHolder) -> ClientAccount {
        self.0.lock().accounts.get(&holder).copied().unwrap_or_default()
    }

    pub(super) fn answers(&self) -> Answers {
        self.0.lock().answers.clone()
    }
}
