//! What valid policies need of a node's configuration: `strict` and `bounded` limits need `cluster.regions`.

use std::fmt::Display;

use tidegate_core::{
    ids::ConfigEpoch,
    policy::{Limit, Policy, PolicySet},
    time::Micros,
};
use tracing::warn;

use crate::{
    clock,
    config::{NodeConfig, StoreBackend},
};

/// Adapts valid policies to a node with this configuration. Limits that can be served, but not well, are logged.
///
/// # Errors
///
/// The limits that the node cannot serve, one a line. Each line begins with `source`.
pub(crate) fn adapt(
    policies: PolicySet,
    source: &dyn Display,
    config: &NodeConfig,
) -> Result<PolicySet, String> {
    let policies = policies.with_ipv6_prefix(config.identity.ipv6_prefix);
    let policies = if config.cluster.is_some() { policies } else { policies.without_cluster() };
    let spent = policies.policies.iter().flat_map(|policy| {
        let limits = policy.limits.iter().filter(|limit| limit.has_rights());
        limits.map(move |limit| (&**policy, limit))
    });
    let refuse = |(policy, limit): (&Policy, &Limit)| {
        let (name, consistency) = (&policy.name, limit.consistency_in_words());
        let obstacle = rights_obstacle(config)?;
        Some(format!(
            "{source}: policy \"{name}\", limit \"{}\", field \"consistency\": {consistency} {obstacle}",
            limit.name,
        ))
    };
    let mut refusals: Vec<_> = spent.filter_map(refuse).collect();
    let lacks_token = policies
        .policies
        .iter()
        .filter(|policy| policy.request_limits && config.listen.token.is_none());
    refusals.extend(lacks_token.map(|policy| {
        format!(
            "{source}: policy \"{}\", field \"request_limits\": needs a token, or any client could choose its limit: \
             write listen.token_file in the node's configuration",
            policy.name,
        )
    }));
    if !refusals.is_empty() {
        return Err(refusals.join("\n"));
    }
    let clock_error = config.cluster.as_ref().map_or(Micros::ZERO, |c| clock::span(c.clock_error));
    for warning in policies.warnings(clock_error) {
        warn!("{source}: {warning}");
    }
    Ok(policies)
}

/// Why a node with this configuration cannot serve `strict` and `bounded` limits, as the end of a sentence.
pub(crate) fn rights_obstacle(config: &NodeConfig) -> Option<&'static str> {
    let Some(regions) = &config.cluster.as_ref()?.regions else {
        return Some(
            "needs a list of all regions: write cluster.regions = { eu = 1, us = 1 } in the node's configuration",
        );
    };
    let in_cluster = matches!(&config.store, StoreBackend::Redis(redis) if redis.url.is_cluster());
    // A cluster would adopt a configuration bucket by bucket, and the region would be only as far as the last.
    (in_cluster && regions.epoch() > ConfigEpoch(0)).then_some(
        "is not supported if `store.url` is a Redis Cluster and `cluster.config_epoch` is above 0: write consistency = \
         \"eventual\", or give the region a standalone Redis or one with sentinels",
    )
}
