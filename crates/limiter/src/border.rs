//! Tells the transport which regions are admitted, and which store this node uses.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc};

use parking_lot::Mutex;
use tidegate_cluster::transport::{BorderSource, StoreState};
use tidegate_core::{
    engine::Engine,
    ids::{CallerHasher, RegionName, RegionNumber, Secret},
    live_stores::StoreId,
    region_weights::Regions,
};
use tidegate_store::Store;
use tidegate_system::{clock, lock::Mutexes};

use crate::config::{LimiterConfig, StoreBackend};

/// One node's side of the cluster's border.
pub(crate) struct NodeBorder {
    engine: Arc<Engine<Mutexes>>,
    store: Arc<Store>,
    /// `cluster.regions`.
    configured: Option<Regions>,
    /// The part of the store's name that its settings decide.
    place: String,
    /// When this process started, in Unix microseconds.
    started_at: u64,
    /// A copy of the store's list of the regions that are admitted, but not configured.
    pub(crate) added: Mutex<BTreeSet<RegionNumber>>,
}

impl NodeBorder {
    pub(crate) fn new(
        config: &LimiterConfig,
        advertise: Option<SocketAddr>,
        engine: Arc<Engine<Mutexes>>,
        store: Arc<Store>,
    ) -> Self {
        let place = match &config.store {
            StoreBackend::Redis(redis) => redis.namespace.clone(),
            StoreBackend::Memory(_) => format!("{} {advertise:?}", config.id),
        };
        let started_at = clock::span(clock::unix_time()).0;
        Self {
            engine,
            store,
            configured: config.regions().cloned(),
            place,
            started_at,
            added: Mutex::default(),
        }
    }

    fn in_use(&self, epoch: u64, began: u64) -> StoreState {
        let hash = CallerHasher::new(&Secret([0; 16])).part(&self.place).number(epoch).finish();
        let region = RegionNumber::of(&self.engine.incarnation().id.region);
        StoreState::InUse { id: StoreId { region, fingerprint: hash.0[0] }, began }
    }
}

impl BorderSource for NodeBorder {
    fn admits(&self, region: &RegionName) -> bool {
        let region = RegionNumber::of(region);
        self.configured.as_ref().is_some_and(|regions| regions.has(region))
            || self.engine.weights().regions().takes_part(region)
            || self.added.lock().contains(&region)
    }

    fn store(&self) -> StoreState {
        let redis = match &*self.store {
            // It can only be copied together with its node, so a restart does not make it another store.
            Store::Memory(_) => return self.in_use(0, self.started_at),
            Store::Redis(redis) => redis,
        };
        match redis.first_epoch() {
            Some(epoch) => self.in_use(epoch.0, epoch.0),
            None if redis.last_error().is_none() => StoreState::Connecting,
            None => StoreState::Unavailable,
        }
    }
}
