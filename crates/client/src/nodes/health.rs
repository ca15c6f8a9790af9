//! A node's circuit breaker: failures mark the node down, and out-of-band probes bring it back.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::{sync::watch, time::sleep};
use tracing::{info, warn};

use super::{
    Lane, NodeSettings,
    pool::{ConnectionPool, HttpResult},
};
use crate::{
    call::Call,
    error::Error,
    sync::{Mutex, lock},
};

const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// Exactly one [`Prober`] exists in every state but `Up`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Up,
    /// A call failed in a way that a customer might provoke. The node keeps receiving calls unless
    /// a probe fails too.
    Suspect,
    Down,
}

#[derive(Debug)]
pub(super) struct Health {
    name: String,
    pool: Arc<ConnectionPool>,
    settings: NodeSettings,
    state: watch::Sender<State>,
    responses: AtomicU64,
    local_error: Mutex<Option<Error>>,
}

/// Probes a node until it responds or is dropped.
struct Prober(Weak<Health>);

impl Health {
    pub(super) fn new(
        name: String,
        pool: Arc<ConnectionPool>,
        settings: NodeSettings,
    ) -> Arc<Self> {
        let state = watch::Sender::new(State::Up);
        Arc::new(Self {
            name,
            pool,
            settings,
            state,
            responses: AtomicU64::new(0),
            local_error: Mutex::default(),
        })
    }

    pub(super) fn is_down(&self) -> bool {
        *self.state.borrow() == State::Down
    }

    pub(super) async fn wait_until_down(&self) {
        // The sender lives as long as `self`, so this cannot fail.
        let _ = self.state.subscribe().wait_for(|state| *state == State::Down).await;
    }

    /// Why this process could not send the latest probe. The node may have recovered by now, so
    /// requests must not keep failing open.
    pub(super) fn local_error(&self) -> Option<Error> {
        lock(&self.local_error).clone()
    }

    /// The number of responses so far, not counting server errors.
    pub(super) fn responses(&self) -> u64 {
        self.responses.load(Ordering::Relaxed)
    }

    /// Records the result of a call that started when the node had sent `responses_before`.
    pub(super) fn record(self: &Arc<Self>, result: &HttpResult, lane: Lane, responses_before: u64) {
        match result {
            Ok(response) if !response.status().is_server_error() => {
                self.responses.fetch_add(1, Ordering::Relaxed);
            }
            Err(Error::Overloaded { .. }) => {}
            // Other calls, such as a large batch, can be slow on a healthy node.
            Err(Error::TimedOut { .. }) if lane == Lane::Other => self.mark_suspect(),
            Err(error @ (Error::TimedOut { .. } | Error::Unreachable { .. }))
                if self.responses() == responses_before =>
            {
                self.mark_down(&error.to_string());
            }
            _ => self.mark_suspect(),
        }
    }

    fn mark_down(self: &Arc<Self>, reason: &str) {
        if !self.settings.circuit_breaker {
            return;
        }
        let previous = self.state.send_replace(State::Down);
        if previous != State::Down {
            warn!(node = self.name, reason, "bypassing a Tidegate node until it responds again");
        }
        if previous == State::Up {
            tokio::spawn(Prober(Arc::downgrade(self)).run(Duration::ZERO));
        }
    }

    fn mark_suspect(self: &Arc<Self>) {
        let suspect_if_up = |state: &mut State| {
            let is_up = *state == State::Up;
            if is_up {
                *state = State::Suspect;
            }
            is_up
        };
        if self.settings.circuit_breaker && self.state.send_if_modified(suspect_if_up) {
            // The delay keeps a stream of errors from causing a stream of probes.
            tokio::spawn(Prober(Arc::downgrade(self)).run(PROBE_INTERVAL));
        }
    }

    /// Sends one probe, and returns whether the node is alive.
    async fn probe(self: Arc<Self>) -> bool {
        let responses_before = self.responses();
        let result = self.pool.send(Call::health()).wait(self.settings.timeout).await;
        *lock(&self.local_error) = None;
        match result {
            _ if self.responses() != responses_before => {}
            // A node that does not serve `/healthz` on this listener responds with 404.
            Ok(response) if !response.status().is_server_error() => {}
            Err(error @ Error::Overloaded { .. }) => {
                *lock(&self.local_error) = Some(error);
                return false;
            }
            Ok(response) => {
                self.mark_down(&format!("/healthz returned {}", response.status()));
                return false;
            }
            Err(error) => {
                self.mark_down(&error.to_string());
                return false;
            }
        }

        // Calls from before the recovery may still time out. They must not mark the node down.
        self.responses.fetch_add(1, Ordering::Relaxed);
        if self.is_down() {
            info!(node = self.name, "a Tidegate node is responding again");
        }
        true
    }
}

impl Prober {
    async fn run(self, delay: Duration) {
        sleep(delay).await;
        while let Some(health) = self.0.upgrade() {
            if health.probe().await {
                return;
            }
            sleep(PROBE_INTERVAL).await;
        }
    }
}

impl Drop for Prober {
    /// Also runs if the prober's runtime shuts down, since nothing else would bring the node back.
    fn drop(&mut self) {
        if let Some(health) = self.0.upgrade() {
            health.state.send_replace(State::Up);
        }
    }
}
