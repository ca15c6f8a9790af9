//! Assembles a limiter from its engine, store and cluster connections.

use std::{
    net::{SocketAddr, UdpSocket},
    sync::Arc,
};

use futures_util::future::BoxFuture;
use rand::{SeedableRng, rngs::StdRng};
use tidegate_cluster::{
    faults::FaultInjector,
    membership::{Membership, MembershipConfig, NodeMetadata},
    transport::{Inbox, Transport, TransportEvent, TransportSettings},
};
use tidegate_core::{
    engine::Engine,
    ids::{Boot, Incarnation, Secret},
    policy::PolicySet,
};
use tidegate_store::{MemoryStore, Store};
use tidegate_system::clock::{self, SystemClock};

use crate::{
    background::{
        advertise, lost_usage,
        replication::ReplicationDriver,
        round_trip::{self, LateMeasurement},
        snapshots::Snapshots,
    },
    border::NodeBorder,
    config::{ClusterConfig, LimiterConfig, NodeAddress, PUBLIC_SECRET, StoreBackend},
    control::LimiterControl,
    durability,
    error::LimiterError,
    network::ClusterNetwork,
    resume::read_checkpoint,
    service::{Limiter, LimiterSettings},
    state::StateDirectory,
    store_change::{self, MovingSnapshot},
    tasks::LimiterTasks,
    telemetry::Metrics,
};

/// Configures and starts a [`Limiter`]. Created by [`Limiter::builder`].
#[must_use]
pub struct LimiterBuilder {
    config: LimiterConfig,
    policies: Arc<PolicySet>,
    metrics: Arc<Metrics>,
    faults: Option<Arc<FaultInjector>>,
}

impl Limiter {
    /// Returns a builder for a single-region limiter with an in-memory store and no policies.
    pub fn builder() -> LimiterBuilder {
        LimiterBuilder {
            config: LimiterConfig::default(),
            policies: Arc::default(),
            metrics: Arc::new(Metrics::new()),
            faults: None,
        }
    }
}

impl LimiterBuilder {
    /// Sets the node's identity, store and cluster.
    pub fn config(self, config: LimiterConfig) -> Self {
        Self { config, ..self }
    }

    /// Sets the initial policies, usually from [`LimiterConfig::read_policies`].
    /// [`LimiterControl::change_policies`] replaces them.
    pub fn policies(self, policies: impl Into<Arc<PolicySet>>) -> Self {
        Self { policies: policies.into(), ..self }
    }

    /// Uses metrics that are shared with the rest of the process.
    #[doc(hidden)]
    pub fn metrics(self, metrics: Arc<Metrics>) -> Self {
        Self { metrics, ..self }
    }

    /// Routes outbound peer traffic through a fault injector.
    #[doc(hidden)]
    pub fn faults(self, faults: Option<Arc<FaultInjector>>) -> Self {
        Self { faults, ..self }
    }

    /// Starts the limiter on the current Tokio runtime, and waits until it can serve checks.
    ///
    /// An unreachable store or seed node is not an error, but delays startup by a few seconds.
    ///
    /// # Errors
    ///
    /// Returns a [`LimiterError`] if a configured file, address, certificate, snapshot or state directory cannot be used,
    /// or if billed limits would be kept in a new Redis without persistence, or in a cluster's memory store without a snapshot.
    pub async fn start(self) -> Result<(Limiter, LimiterTasks), LimiterError> {
        let tasks = self.prepare().await?.spawn()?;
        tasks.control().started().await;
        Ok((tasks.control().limiter().clone(), tasks))
    }

    /// Runs the side-effect-free part of [`start`](Self::start): resolving the advertised name, checking that
    /// Redis can keep bills, and measuring the round trip to it. May take several seconds.
    #[doc(hidden)]
    pub fn prepare(mut self) -> BoxFuture<'static, Result<PreparedLimiter, LimiterError>> {
        Box::pin(async move {
            let mut advertise = None;
            if let Some(cluster) = &mut self.config.cluster {
                let address = *advertise.insert(advertise::address(cluster).await?);
                cluster.remove_own_seeds(address);
            }
            durability::require_durable_store(&self.config, &self.policies).await?;
            let late_measurement =
                round_trip::adapt_timeouts(&mut self.config, &self.metrics.problems).await?;
            Ok(PreparedLimiter { parts: self, advertise, late_measurement })
        })
    }
}

/// A prepared limiter that has not opened its store or sockets yet.
#[must_use]
pub struct PreparedLimiter {
    parts: LimiterBuilder,
    advertise: Option<SocketAddr>,
    late_measurement: Option<LateMeasurement>,
}

impl PreparedLimiter {
    /// Opens the store, joins the cluster and spawns the background tasks. `on_store_failure` applies until the limiter
    /// has [started](LimiterControl::started).
    pub fn spawn(self) -> Result<LimiterTasks, LimiterError> {
        let LimiterBuilder { config, policies, metrics, faults } = self.parts;
        let clock = SystemClock::start();
        let boot = Boot(SystemClock::boot_number(rand::random()));
        let incarnation = Incarnation { id: config.id.clone(), boot };
        let mut moving: Option<MovingSnapshot> = None;
        let state = config.state_dir.path().map(|path| {
            StateDirectory::open(path, &config, |path, config| {
                let checkpoint = read_checkpoint(path, config)?;
                let is_billed = policies.billed_limits().next().is_some();
                moving = store_change::begin(path, config, is_billed, clock)?;
                Ok(checkpoint)
            })
        });
        let (state, checkpoint) = state.transpose()?.unzip();
        let (store, kept_secret, snapshots) = open_store(&config, clock)?;
        let settings = config.engine_settings(&incarnation);
        let random = StdRng::from_rng(&mut rand::rng());
        let engine = Engine::new(settings, clock.now(), clock.cluster_guess(), Box::new(random))
            .expect("its shards and buckets are constants");
        let (engine, store) = (Arc::new(engine), Arc::new(store));

        let border =
            Arc::new(NodeBorder::new(&config, self.advertise, engine.clone(), store.clone()));
        let mut network = ClusterNetwork(None);
        let mut events = None;
        if let Some((cluster, advertise)) = config.cluster.as_ref().zip(self.advertise) {
            let (joined, inbox) =
                join(cluster, advertise, &incarnation, &policies, border.clone(), faults.clone())?;
            (network, events) = (joined, Some(inbox));
        }

        let secret = match &config.cluster {
            Some(cluster) => cluster.keys.hash_key,
            None if config.has_public_secret() => PUBLIC_SECRET,
            None => kept_secret.map_or_else(|| store_change::new_hash_key(&config), Ok)?,
        };
        let settings = LimiterSettings {
            secret,
            idempotency_ttl: clock::span(config.idempotency_ttl),
            deadline: config.store_deadline(),
        };
        let limiter = Limiter::new(engine, store, policies, settings, metrics, clock);
        if let Some(cluster) = &config.cluster {
            limiter.set_signing_keys(cluster.keys.secret_keys());
        }
        let before_crash = snapshots.as_ref().and_then(|snapshots| snapshots.before_crash);
        if let Some(saved_at) = before_crash.or_else(|| moving.as_ref()?.before_crash) {
            lost_usage::remember_crash(&limiter, saved_at, config.may_have_other_regions());
        }
        let network = Arc::new(network);
        let replication =
            ReplicationDriver { limiter: limiter.clone(), network: Arc::clone(&network), events };
        let control = LimiterControl::new(
            limiter,
            config,
            network,
            border,
            state,
            snapshots.map(Arc::new),
            faults,
        );
        *control.progress.moving_snapshot.lock() = moving.map(Arc::new);
        Ok(LimiterTasks::spawn(
            Arc::new(control),
            replication,
            self.late_measurement,
            checkpoint.flatten(),
        ))
    }
}

/// Creates the regional store. Also returns the persisted secret and the snapshot writer, if any.
fn open_store(
    config: &LimiterConfig,
    clock: SystemClock,
) -> Result<(Store, Option<Secret>, Option<Snapshots>), LimiterError> {
    let memory = match &config.store {
        StoreBackend::Redis(redis) => {
            let store = Store::on_redis(redis.settings()?, config.store_claim(), clock);
            return Ok((store, None, None));
        }
        StoreBackend::Memory(memory) => memory,
    };
    let Some(snapshot) = memory.snapshot.clone() else {
        return Ok((Store::Memory(MemoryStore::new(memory.max_records, clock)), None, None));
    };
    let mut snapshots = Snapshots::new(snapshot, config.store_claim())?;
    let (store, secret) = snapshots.load(memory.max_records, clock)?;
    Ok((Store::Memory(store), secret, Some(snapshots)))
}

/// Starts the transport and gossip.
fn join(
    cluster: &ClusterConfig,
    advertise: SocketAddr,
    incarnation: &Incarnation,
    policies: &PolicySet,
    border: Arc<NodeBorder>,
    faults: Option<Arc<FaultInjector>>,
) -> Result<(ClusterNetwork, Inbox<TransportEvent>), LimiterError> {
    let address = cluster.listen;
    let socket =
        UdpSocket::bind(address).map_err(|source| LimiterError::Listen { address, source })?;
    let [ca_pem, cert_pem, key_pem] =
        cluster.credentials(&incarnation.id, &cluster.keys.secrets)?;
    let (transport, events) = Transport::start(TransportSettings {
        identity: incarnation.id.clone(),
        boot: incarnation.boot,
        hash_key: cluster.keys.hash_key,
        secrets: cluster.keys.secret_keys(),
        border,
        socket,
        advertise,
        ca_pem,
        cert_pem,
        key_pem,
        faults,
    })?;
    let gossip = MembershipConfig {
        identity: incarnation.id.clone(),
        boot: incarnation.boot,
        advertise,
        seeds: cluster.seeds.iter().map(NodeAddress::to_string).collect(),
        regions: cluster.regions.clone(),
        metadata: NodeMetadata {
            policy_hash: policies.hash.to_string(),
            region_address: cluster.region_address.iter().map(NodeAddress::to_string).collect(),
            ..NodeMetadata::default()
        },
    };
    let membership = Membership::start(gossip, &transport)?;
    Ok((ClusterNetwork(Some((transport, membership))), events))
}
