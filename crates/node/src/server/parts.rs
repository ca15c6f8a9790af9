//! Builds a node's components from its configuration.

use std::{collections::BTreeMap, sync::Arc};

use rand::{SeedableRng, rngs::StdRng};
use tidegate_cluster::faults::{Baseline, FaultInjector};
use tidegate_listener::ServerTls;

use super::{ServerError, WanLinks};
use crate::{config::NodeConfig, jwt::TokenVerifier};

pub(super) fn token_verifier(config: &NodeConfig) -> Result<Option<TokenVerifier>, ServerError> {
    let tokens = config.identity.jwt.clone().map(TokenVerifier::new).transpose();
    Ok(tokens?)
}

#[cfg(feature = "webhooks")]
pub(super) fn notifier(
    config: &NodeConfig,
) -> Result<Option<tidegate_webhook::Notifier>, ServerError> {
    config.notify.as_ref().map(tidegate_webhook::Notifier::new).transpose().map_err(Into::into)
}

pub(super) fn listener_tls(config: &NodeConfig) -> Result<Option<ServerTls>, ServerError> {
    let tls = config.listen.tls.as_ref().map(ServerTls::read).transpose();
    tls.map_err(Into::into)
}

/// The certificate of `listen.http` and `listen.admin`.
pub(super) fn http_tls(
    config: &NodeConfig,
    tls: Option<&Arc<ServerTls>>,
) -> Option<Arc<ServerTls>> {
    config.listen.tls.as_ref().filter(|files| !files.grpc_only).and(tls).cloned()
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
    let faults = FaultInjector::new(config.limiter.id.region.clone(), baseline, random);
    for link in links {
        for address in &link.addresses {
            faults.learn(*address, &link.region);
        }
    }
    Arc::new(faults)
}
