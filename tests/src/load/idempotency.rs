//! Clients that send requests with idempotency keys and retry until a node responds.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use serde_json::Value;

use super::{Arrivals, Driver};
use crate::{
    SOON, ensure, eventually,
    node::{NodeClient, post_until_decided},
};

/// Enough clients that killing a node almost always interrupts a request.
const CLIENTS: usize = 32;

/// Clients that repeat one check with a fresh idempotency key each time.
///
/// Each key is retried until a node admits it. Every other key is then replayed on a different node.
#[derive(Debug)]
pub struct IdempotentLoad {
    driver: Driver,
    /// The number of admitted keys.
    keys: Arc<AtomicU64>,
}

impl IdempotentLoad {
    /// Starts sending this body of `/v1/check` to these nodes.
    pub fn start<'a>(nodes: impl IntoIterator<Item = &'a NodeClient>, body: &Value) -> Self {
        let nodes: Arc<[NodeClient]> = nodes.into_iter().cloned().collect();
        let mut load = Self { driver: Driver::default(), keys: Arc::default() };
        for client in 0..CLIENTS {
            let nodes = Arc::clone(&nodes);
            let body = body.clone();
            let keys = Arc::clone(&load.keys);
            load.driver.add(Arrivals::Every(Duration::from_millis(20)), move |tick| {
                let nodes = Arc::clone(&nodes);
                let body = body.clone();
                let keys = Arc::clone(&keys);
                async move {
                    let key = format!("{client}-{}", tick.number);
                    for repeat in 0..=tick.number % 2 {
                        let first = client + tick.number + repeat;
                        let response =
                            post_until_decided(&nodes, first, "/v1/check", &key, &body).await;
                        assert_eq!(response.status, 200, "{key}: {}", response.text());
                    }
                    keys.fetch_add(1, SeqCst);
                }
            });
        }
        load
    }

    /// Waits until this many more keys are admitted.
    pub async fn wait_for_keys(&self, more: u64) {
        let wanted = self.keys.load(SeqCst) + more;
        eventually(SOON, &format!("{wanted} keys are admitted"), async || {
            let keys = self.keys.load(SeqCst);
            ensure(keys >= wanted, || format!("{keys} are"))
        })
        .await;
    }

    /// Stops the clients and returns the number of admitted keys.
    ///
    /// # Panics
    ///
    /// If a store denied a key.
    pub async fn stop(self) -> u64 {
        self.driver.stop().await;
        self.keys.load(SeqCst)
    }
}
