//! Routes calls to the Redis Cluster server that owns each shard.
//!
//! This module tracks the slot map itself, because the library's cluster client also retries after a broken connection.
//! Here, a command is only resent after a redirection proves that it was not applied. Every other failure is returned
//! to the caller.

use std::{sync::Arc, time::Duration};

use arc_swap::{ArcSwap, ArcSwapOption};
use redis::Value;
use tidegate_core::store_guard::StoreFailure;
use tokio::{
    sync::Notify,
    time::{self, Instant},
};

use super::{
    ScriptCall, address::ClusterSeeds, connection::RedisConnection, info::field, server::Server,
};
use crate::StoreError;

use redirect::Redirect;
pub(super) use redirect::is_redirect;
use slot_map::{Address, SlotMap};
pub(super) use slot_map::{SLOTS, slot_of};

mod monitor;
mod redirect;
mod report;
mod slot_map;

/// The maximum number of attempts per command. Two redirections are normal during a slot migration; later attempts back
/// off.
const MAX_ATTEMPTS: u32 = 16;
/// The initial backoff while a slot is migrating. It doubles on each retry.
const INITIAL_BACKOFF: Duration = Duration::from_millis(1);
const MAX_BACKOFF: Duration = Duration::from_millis(16);

/// A Redis Cluster's servers and slot assignments.
pub(super) struct ClusterRouter {
    seeds: ClusterSeeds,
    routes: ArcSwap<Routes>,
    /// Wakes the task that refreshes the slot map.
    stale: Notify,
    /// The error from the last slot map refresh.
    last_error: ArcSwapOption<StoreError>,
}

/// The slot map, and its primaries.
#[derive(Default)]
struct Routes {
    map: SlotMap,
    /// In the order of the map's primaries.
    primaries: Vec<Arc<Server>>,
}

impl ClusterRouter {
    pub(super) fn new(seeds: ClusterSeeds) -> Self {
        let routes = ArcSwap::default();
        let last_error = ArcSwapOption::empty();
        Self { seeds, routes, stale: Notify::new(), last_error }
    }

    pub(super) fn primaries(&self) -> Vec<Arc<Server>> {
        self.routes.load().primaries.clone()
    }

    /// The server that has a slot.
    pub(super) fn owner(&self, slot: u16) -> Result<Arc<Server>, StoreError> {
        let routes = self.routes.load();
        self.owner_index(&routes, slot).map(|index| Arc::clone(&routes.primaries[index]))
    }

    fn owner_index(&self, routes: &Routes, slot: u16) -> Result<usize, StoreError> {
        routes.map.owner(slot).ok_or_else(|| match self.last_error() {
            Some(error) if routes.primaries.is_empty() => error,
            _ if routes.primaries.is_empty() => StoreFailure::Unreachable.into(),
            _ => StoreError::new(StoreFailure::Unserved, format!("no server has slot {slot}")),
        })
    }

    /// The error from the last slot map refresh, if it failed.
    pub(super) fn last_error(&self) -> Option<StoreError> {
        self.last_error.load_full().map(|error| (*error).clone())
    }

    /// Requests a new slot map.
    pub(super) fn refresh_soon(&self) {
        self.stale.notify_one();
    }

    /// Describes the unavailable servers and unassigned slots, in one sentence each.
    pub(super) fn unavailable(&self) -> Vec<String> {
        let Routes { map, primaries } = &**self.routes.load();
        let mut sentences = Vec::new();
        for (index, server) in primaries.iter().enumerate() {
            if !server.is_reachable() && map.has_slots(index) {
                let reason =
                    server.last_error().unwrap_or_else(|| StoreFailure::Unreachable.into());
                let address = &map.primaries[index].address;
                sentences
                    .push(format!("the server {address} of the cluster cannot be used: {reason}"));
            }
        }
        let uncovered = map.uncovered();
        if uncovered > 0 && !primaries.is_empty() {
            sentences.push(format!("{uncovered} of {SLOTS} slots of the cluster have no server"));
        }
        sentences
    }

    /// Sends a call to the server that owns a slot, following redirections.
    pub(super) async fn send(
        &self,
        slot: u16,
        call: &ScriptCall<'_>,
        until: Instant,
        on_backoff: impl Fn(),
    ) -> Result<Value, StoreError> {
        let mut named = None::<Address>;
        let mut asking = false;
        let mut backoff = INITIAL_BACKOFF;
        let mut reason = "it is being moved from one server to another";
        for sent in 0..MAX_ATTEMPTS {
            let routes = self.routes.load_full();
            let found = named.take().and_then(|address| routes.map.at(&address));
            // An unknown server is used once the slot map has it.
            asking &= found.is_some();
            let index = found.map_or_else(|| self.owner_index(&routes, slot), Ok)?;
            let server = &routes.primaries[index];
            if sent > 0 && !server.is_reachable() {
                reason = "it was moved to a server that cannot be reached";
                break;
            }
            if Instant::now() >= until {
                break;
            }
            let error = match call.send(server, asking, until).await {
                Ok(Ok(value)) => return Ok(value),
                Ok(Err(error)) => error,
                Err(error) => {
                    if matches!(error.kind, StoreFailure::Broken | StoreFailure::Unreachable) {
                        self.refresh_soon();
                    }
                    return Err(error);
                }
            };
            asking = false;
            let is_known = |to: &Address| routes.map.at(to).is_some();
            match Redirect::of(&error, &routes.map.primaries[index].address) {
                Some(Redirect::Moved(to)) => {
                    self.refresh_soon();
                    named = to.filter(is_known);
                }
                Some(Redirect::Ask(to)) => {
                    named = to.filter(is_known);
                    asking = named.is_some();
                }
                Some(Redirect::TryAgain) => {}
                Some(Redirect::Down) | None => {
                    self.refresh_soon();
                    reason = "its server reports that the cluster is down";
                    break;
                }
            }
            // Redirection loops are transient, so back off and retry.
            if named.is_none() || sent >= 2 {
                on_backoff();
                time::sleep_until(until.min(Instant::now() + backoff)).await;
                backoff = MAX_BACKOFF.min(2 * backoff);
            }
        }
        Err(StoreError::new(StoreFailure::Unserved, format!("slot {slot}: {reason}")))
    }
}

/// Checks that the server reports a healthy cluster.
pub(super) async fn check_state(connection: &RedisConnection) -> Result<(), StoreError> {
    let response = redis::cmd("CLUSTER").arg("INFO").query_async(&mut connection.clone()).await;
    let info: String = response.map_err(|error| StoreError::from_redis(&error))?;
    if field(&info, "cluster_state") == Some("ok") {
        return Ok(());
    }
    let reason = "the cluster reports that it is down (CLUSTER INFO): give every slot a server, or set \
                  `cluster-require-full-coverage no` so that the other slots are served";
    Err(StoreError::rejected(reason.into()))
}
