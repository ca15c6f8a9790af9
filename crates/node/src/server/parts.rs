//! Makes the parts of a node, and their settings, from its configuration.

use std::{collections::BTreeMap, fs, net::SocketAddr, path::Path, sync::Arc};

use rand::{SeedableRng, rngs::StdRng};
use tidegate_core::{
    engine::EngineSettings,
    ids::{Secret, Session},
    policy::PolicySet,
    store::BUCKETS,
    store_guard::CallAdmissionSettings,
};

use super::{
    ServerError, WanLinks,
    snapshots::{self, InitialStore},
};
use crate::{
    api::listener::ServerTls,
    clock::{self, SystemClock},
    config::{self, ClusterConfig, NodeAddress, NodeConfig, RedisTls},
    faults::{Baseline, FaultInjector},
    jwt::TokenVerifier,
    membership::{self, NodeFacts},
    store::{RedisSettings, RedisTlsConnector, Store, snapshot::Lock},
};

/// Removes this node itself from its seeds, as far as it is visible there.
pub(super) fn remove_own_seeds(cluster: &mut ClusterConfig, advertise: SocketAddr) {
    let [listen, advertise] = [cluster.listen, advertise].map(NodeAddress::Address);
    let ours = [listen, advertise, cluster.advertise.clone()];
    cluster.seeds.retain(|seed| !ours.contains(seed));
}

pub(super) fn token_verifier(config: &NodeConfig) -> Result<Option<TokenVerifier>, ServerError> {
    let tokens = config.identity.jwt.clone().map(TokenVerifier::new).transpose();
    tokens.map_err(ServerError::TokenKeys)
}

pub(super) fn listener_tls(config: &NodeConfig) -> Result<Option<ServerTls>, ServerError> {
    let tls = config.listen.tls.as_ref().map(ServerTls::read).transpose();
    tls.map_err(ServerError::ListenerTls)
}

/// The certificate of `listen.http` and `listen.admin`.
pub(super) fn http_tls(
    config: &NodeConfig,
    tls: Option<&Arc<ServerTls>>,
) -> Option<Arc<ServerTls>> {
    config.listen.tls.as_ref().filter(|files| !files.grpc_only).and(tls).cloned()
}

pub(super) fn store_tls(
    redis: &config::RedisConfig,
) -> Result<Option<RedisTlsConnector>, ServerError> {
    let tls = redis.tls.as_ref().map(|RedisTls { ca, client, name }| {
        let client = client.as_ref().map(|(cert, key)| (&**cert, &**key));
        RedisTlsConnector::read(ca.as_deref(), client).map(|tls| tls.with_name(name.clone()))
    });
    tls.transpose().map_err(ServerError::Store)
}

/// Reads the file of a setting.
pub(super) fn read(field: &'static str, path: &Path) -> Result<Vec<u8>, ServerError> {
    fs::read(path).map_err(|source| ServerError::File { field, path: path.into(), source })
}

/// Creates the regional store. Also returns the secret of its records, if it has kept one, and the lock on its
/// snapshot, if there is one.
pub(super) fn store(
    config: &NodeConfig,
    clock: SystemClock,
) -> Result<(Store, Option<Secret>, Option<Lock>), ServerError> {
    let redis = match &config.store {
        config::StoreBackend::Memory(memory) => {
            let cluster = config.cluster.as_ref().map(|cluster| cluster.secret);
            let InitialStore { store, secret, lock } =
                snapshots::memory_store(memory, cluster, clock)?;
            return Ok((Store::Memory(store), secret, lock));
        }
        config::StoreBackend::Redis(redis) => redis,
    };
    Ok((Store::on_redis(redis_settings(redis)?, clock), None, None))
}

pub(super) fn redis_settings(redis: &config::RedisConfig) -> Result<RedisSettings, ServerError> {
    Ok(RedisSettings {
        url: redis.url.clone(),
        tls: store_tls(redis)?,
        namespace: redis.namespace.clone(),
        calls: CallAdmissionSettings {
            breaker: redis.breaker,
            calls_max: redis.calls_max,
            timeout: clock::span(redis.timeout),
            ..CallAdmissionSettings::default()
        },
    })
}

pub(super) fn faults(config: &NodeConfig, wan: Option<&WanLinks>) -> Arc<FaultInjector> {
    let links = wan.map_or(&[][..], |wan| &wan.links);
    let baseline: BTreeMap<_, _> = links
        .iter()
        .map(|link| {
            let baseline = link.round_trip.map(Baseline::of_round_trip).unwrap_or_default();
            (link.region.clone(), baseline)
        })
        .collect();
    let random = Box::new(StdRng::from_rng(&mut rand::rng()));
    let faults = FaultInjector::new(config.id.region.clone(), baseline, random);
    for link in links {
        for address in &link.addresses {
            faults.learn(*address, &link.region);
        }
    }
    Arc::new(faults)
}

pub(super) fn membership_config(
    config: &NodeConfig,
    cluster: &ClusterConfig,
    advertise: SocketAddr,
    session: &Session,
    policies: &PolicySet,
) -> membership::MembershipConfig {
    membership::MembershipConfig {
        identity: config.id.clone(),
        boot: session.boot,
        advertise,
        seeds: cluster.seeds.iter().map(NodeAddress::to_string).collect(),
        regions: cluster.regions.clone(),
        facts: NodeFacts { policy_hash: policies.hash.to_string(), ..NodeFacts::default() },
    }
}

/// The most checks whose refusal a node with Redis remembers.
const REFUSALS_MAX: usize = 16_384;

pub(super) fn engine_settings(config: &NodeConfig, session: &Session) -> EngineSettings {
    let mut settings = EngineSettings::new(session.clone());
    settings.accounts_max = config.counts_max;
    if matches!(config.store, config::StoreBackend::Memory(_)) && config.cluster.is_none() {
        // Such a store cannot fail or lose records while the node runs, and no changes are sent.
        settings.cached_max = 0;
    }
    if let config::StoreBackend::Redis(redis) = &config.store {
        settings.refusals_max = REFUSALS_MAX;
        settings.call_max = Some(clock::span(redis.timeout));
        settings.fence = clock::span(redis.fence);
        if redis.url.is_spread() {
            settings.buckets = BUCKETS;
        }
    }
    if let Some(cluster) = &config.cluster {
        settings.gossip = clock::span(cluster.gossip);
        settings.clock_error = clock::span(cluster.clock_error);
        settings.reclaim_after = clock::span(cluster.reclaim_after);
        settings.expects_peers = !cluster.seeds.is_empty();
        settings.regions = cluster.regions.clone().unwrap_or(settings.regions);
        settings.opens_unproven = cluster.opens_unproven;
    }
    settings
}
