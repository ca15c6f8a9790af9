//! Converts a configuration into engine, store and transport settings.

use std::net::SocketAddr;

use tidegate_cluster::transport::TransportError;
use tidegate_core::{
    engine::EngineSettings,
    ids::{Incarnation, NodeId},
    store::STORE_SHARDS,
    store_guard::SchedulerSettings,
};
use tidegate_store::{RedisSettings, RedisTlsConnector, StoreClaim};
use tidegate_system::{
    certs::{CertificateAuthority, CertsError},
    clock,
    secret::ClusterSecret,
};

use super::{
    CertificateFiles, ClusterConfig, LimiterConfig, NodeAddress, RedisConfig, RedisTls,
    StoreBackend,
};
use crate::error::LimiterError;

/// Capacity of the denial cache when the store is Redis.
const MAX_DENIALS: usize = 16_384;

impl LimiterConfig {
    /// The claim that this node writes to an empty store, and requires of any other.
    #[doc(hidden)]
    pub fn store_claim(&self) -> StoreClaim {
        StoreClaim::new(&self.id.region, self.cluster.as_ref().map(|cluster| cluster.keys.hash_key))
    }

    /// Returns the engine settings for this incarnation.
    #[doc(hidden)]
    pub fn engine_settings(&self, incarnation: &Incarnation) -> EngineSettings {
        let mut settings = EngineSettings::new(incarnation.clone());
        if matches!(self.store, StoreBackend::Memory(_)) && self.cluster.is_none() {
            // Such a store cannot fail or lose records while the node runs, and no changes are sent.
            settings.max_cached = 0;
        }
        if let StoreBackend::Redis(redis) = &self.store {
            settings.max_denials = MAX_DENIALS;
            settings.max_call_time = Some(clock::span(self.store_deadline()));
            if redis.url.is_spread() {
                settings.store_shards = STORE_SHARDS;
            }
        }
        if let Some(cluster) = &self.cluster {
            settings.gossip_interval = clock::span(cluster.gossip_interval);
            settings.max_clock_skew = clock::span(cluster.max_clock_skew);
            settings.reclaim_after = clock::span(cluster.reclaim_after);
            settings.expects_peers = !cluster.seeds.is_empty();
            settings.regions = cluster.regions.clone().unwrap_or(settings.regions);
        }
        settings
    }
}

impl RedisConfig {
    /// Builds the store settings, reading any TLS certificates from disk.
    pub fn settings(&self) -> Result<RedisSettings, LimiterError> {
        let tls = self.tls.as_ref().map(|RedisTls { ca, client, name }| {
            let client = client.as_ref().map(|(cert, key)| (&**cert, &**key));
            RedisTlsConnector::read(ca.as_deref(), client).map(|tls| tls.with_name(name.clone()))
        });
        Ok(RedisSettings {
            url: self.url.clone(),
            tls: tls.transpose().map_err(|error| LimiterError::Store(error.to_string()))?,
            namespace: self.namespace.clone(),
            calls: SchedulerSettings {
                breaker: self.breaker,
                max_calls: self.max_calls,
                timeout: clock::span(self.timeout),
            },
        })
    }
}

impl CertificateFiles {
    /// Reads the files `ca`, `cert` and `key`.
    pub fn read(&self) -> [Result<Vec<u8>, LimiterError>; 3] {
        [("cluster.ca", &self.ca), ("cluster.cert", &self.cert), ("cluster.key", &self.key)].map(
            |(field, path)| {
                tidegate_system::certs::read_pem(path)
                    .map(Vec::from)
                    .map_err(LimiterError::of_file(field, path))
            },
        )
    }
}

impl ClusterConfig {
    /// The CAs, the certificate and the key of a node, as PEM: from the operator's files, or derived from `secrets`.
    pub(crate) fn credentials(
        &self,
        node: &NodeId,
        secrets: &[ClusterSecret],
    ) -> Result<[Vec<u8>; 3], LimiterError> {
        if let Some(files) = &self.certificates {
            let [ca, cert, key] = files.read();
            return Ok([ca?, cert?, key?]);
        }
        let failed = |error: CertsError| TransportError::Tls(error.to_string());
        let authorities: Vec<_> = secrets
            .iter()
            .map(CertificateAuthority::derive)
            .collect::<Result<_, _>>()
            .map_err(failed)?;
        let own = authorities[0].sign_for_process(node).map_err(failed)?;
        let trusted: String = authorities.iter().map(CertificateAuthority::cert_pem).collect();
        Ok([trusted.into(), own.cert_pem.into(), own.key_pem.into()])
    }

    /// Removes this node's known addresses and its region's address from the seed list.
    pub(crate) fn remove_own_seeds(&mut self, advertise: SocketAddr) {
        let [listen, advertise] = [self.listen, advertise].map(NodeAddress::Address);
        let ours = [listen, advertise, self.advertise.clone()];
        self.seeds
            .retain(|seed| !ours.contains(seed) && Some(seed) != self.region_address.as_ref());
    }
}
