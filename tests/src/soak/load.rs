//! The clients of a soak: one for every node and route, which sends one request after the other.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{
    sync::{RwLock, RwLockWriteGuard},
    task::JoinSet,
    time::{self, MissedTickBehavior},
};

use super::{
    ledger::{AccountHolder, ClientLedger},
    routes::Route,
};
use crate::node::NodeClient;

/// How long a request may take.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A node that receives requests.
#[derive(Debug)]
pub(super) struct TargetNode {
    pub(super) node: NodeClient,
    /// The index of its region.
    pub(super) region: usize,
    /// Held by requests of routes that are paused for kills, while they are under way.
    quiet: RwLock<()>,
}

/// All clients.
#[derive(Debug)]
pub(super) struct SoakLoad {
    pub(super) targets: Arc<Vec<TargetNode>>,
    pub(super) ledger: Arc<ClientLedger>,
    stop: Arc<AtomicBool>,
    clients: JoinSet<()>,
}

impl SoakLoad {
    /// Starts sending to these nodes, each given with the index of its region.
    pub(super) fn start(nodes: Vec<(NodeClient, usize)>, seed: u64) -> Self {
        let targets = nodes
            .into_iter()
            .map(|(node, region)| TargetNode { node, region, quiet: RwLock::default() })
            .collect();
        let mut load = Self {
            targets: Arc::new(targets),
            ledger: Arc::default(),
            stop: Arc::default(),
            clients: JoinSet::new(),
        };
        for index in 0..load.targets.len() {
            for route in Route::ALL {
                let random = StdRng::seed_from_u64(seed ^ (index as u64) << 8 ^ route as u64);
                let (targets, ledger) = (Arc::clone(&load.targets), Arc::clone(&load.ledger));
                let stop = Arc::clone(&load.stop);
                load.clients.spawn(send_requests(targets, index, route, ledger, stop, random));
            }
        }
        load
    }

    /// Pauses the routes that are paused for kills, on one node, until the guard is dropped.
    ///
    /// Returns when none of their requests is under way any more.
    pub(super) async fn quiet(&self, node: &str) -> RwLockWriteGuard<'_, ()> {
        let target = self.targets.iter().find(|target| target.node.name == node);
        target.expect("the load includes this node").quiet.write().await
    }

    /// Stops the clients. Every request has then been answered or has timed out.
    ///
    /// # Panics
    ///
    /// If a client panicked.
    pub(super) async fn stop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.clients.join_next().await {
            ended.expect("no client panics");
        }
    }
}

/// Fills a node's table of recent checks with refusals.
///
/// Otherwise the soak would fill it within an hour, and that growth would hide a leak of the same size.
pub(super) async fn fill_recent_checks(node: &NodeClient) {
    /// The table has 16,384 records, and callers do not spread evenly over its parts.
    const REFUSALS: u32 = 24_000;
    /// More than the limit of the route admits.
    const COST: u64 = 3;
    let (client, route) = (crate::node::direct_client(&node.http, TIMEOUT), Route::Churn);
    for turn in 0..REFUSALS {
        let name = format!("c{}", turn % route.callers());
        let answer = client.check(&[("api_key", &name), ("route", route.path())], COST).await;
        assert!(answer.as_ref().is_ok_and(|answer| !answer.allowed), "{answer:?}");
    }
}

async fn send_requests(
    targets: Arc<Vec<TargetNode>>,
    index: usize,
    route: Route,
    ledger: Arc<ClientLedger>,
    stop: Arc<AtomicBool>,
    mut random: StdRng,
) {
    let TargetNode { node, region, quiet } = &targets[index];
    let client = crate::node::direct_client(&node.http, TIMEOUT);
    let mut turn = time::interval(route.pause());
    turn.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !stop.load(Ordering::Relaxed) {
        turn.tick().await;
        let caller = random.random_range(0..route.callers());
        let _under_way = if route.is_quiet_at_kills() { Some(quiet.read().await) } else { None };
        let name = format!("c{caller}");
        let answer = client.check(&[("api_key", &name), ("route", route.path())], 1).await;
        ledger.note(&node.name, AccountHolder { route, caller, region: *region }, &answer);
    }
}
