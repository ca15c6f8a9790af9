//! Decides whether a node that has never reached its store should receive traffic.
//!
//! During an outage it must, or a rolling restart would empty the load balancer. With a wrong address or password it
//! must not, so that the rollout stalls. The node assumes an outage unless it has evidence of a misconfiguration.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bincode::{Decode, Encode};
use tokio::time::{self, Instant};
use tracing::warn;

use crate::{
    control::LimiterControl,
    peers::{Peers, Query},
    service::Limiter,
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const SIBLING_TIMEOUT: Duration = Duration::from_secs(1);
/// How long new evidence must last to reverse the first verdict. Nodes do not all reconnect at the same instant.
const REVERSAL_DELAY: Duration = Duration::from_secs(5);

/// Whether a node reaches its store.
#[derive(Encode, Decode)]
pub(crate) struct StoreReachableQuery;

impl Query for StoreReachableQuery {
    const NAME: &str = "store_reachable";
    type Response = bool;
}

/// Tells an outage from a misconfiguration.
pub(crate) struct StoreOutage {
    pub(crate) limiter: Limiter,
    pub(crate) control: Arc<LimiterControl>,
    pub(crate) peers: Peers,
}

impl StoreOutage {
    /// Keeps the verdict current, and returns once the node has started with a working store.
    pub(crate) async fn watch_store_outage(&self) {
        // Waiting for the store gives gossip the time to find the siblings.
        self.control.started().await;

        let limiter = &self.limiter;
        let mut verdict = None;
        let mut confirmed_at = Instant::now();
        while !(limiter.store().has_worked() && limiter.has_started()) {
            let is_outage = self.is_store_outage().await;
            let may_change = verdict.is_none() || confirmed_at.elapsed() >= REVERSAL_DELAY;
            if is_outage != verdict && may_change {
                verdict = is_outage;
                self.set_store_outage(is_outage == Some(true));
            }
            if is_outage == verdict {
                confirmed_at = Instant::now();
            }
            time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether the store seems to be down for the whole region; `None` until an attempt to connect has failed.
    async fn is_store_outage(&self) -> Option<bool> {
        if self.limiter.store().last_error()?.is_misconfiguration() {
            return Some(false);
        }

        let reachable = self.peers.ask_siblings(&StoreReachableQuery, SIBLING_TIMEOUT);
        Some(!reachable.await.successes().any(|is_reachable| is_reachable))
    }

    fn set_store_outage(&self, is_outage: bool) {
        self.control.progress.is_store_outage.store(is_outage, Ordering::Relaxed);
        if is_outage {
            warn!(
                "the store has been unreachable since this node started: serving by `on_store_failure`. If Redis is \
                 up, check `store.url`"
            );
        } else {
            warn!(
                "failing health checks, because the store rejects this node or its siblings reach theirs: check \
                 `store.url` and its credentials"
            );
        }
    }
}
