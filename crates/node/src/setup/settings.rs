//! The node settings and Helm values that follow from a deployment, before its own are applied.

use toml::{Table, toml};

use super::{deployment::Deployment, gateway::Gateway, tables};

pub(super) fn for_hosts(deployment: &Deployment, name: &str) -> Table {
    let region = &deployment.regions[name];
    let mut addresses = region.nodes.iter().chain(&region.balancer);
    let any = if addresses.clone().any(|it| it.host.contains(':')) { "[::]" } else { "0.0.0.0" };
    let port = addresses.next().map_or(0, |first| first.port);
    let mut settings = toml! {
        region = name
        policies = "policies.toml"
        [listen]
        http = (format!("{any}:8080"))
        admin = (format!("{any}:9090"))
        admin_token_file = "admin-token"
        read_token_file = "read-token"
        token_file = "service-token"
        check_token_file = "check-token"
        health = true
        [cluster]
        secret_file = "secret"
        hash_key_file = "hash-key"
        listen = (format!("{any}:{port}"))
        seeds = (seeds(deployment, name))
    };
    if region.redis.is_some() {
        settings.extend(toml! { store.url_file = "redis-url" });
    }
    if let Some(balancer) = &region.balancer {
        settings =
            tables::apply(settings, &toml! { cluster.region_address = (balancer.to_string()) });
    }
    tables::apply(settings, &for_all(deployment, name))
}

/// The chart's values, except for `config`. The chart adds the region's own pods to the seeds.
pub(super) fn for_helm(deployment: &Deployment, name: &str) -> Table {
    let region = &deployment.regions[name];
    let entry = |key: &str| toml! { existingSecret = "tidegate" existingSecretKey = key };
    let mut values = toml! {
        region = name
        replicaCount = 2
        [tokens]
        admin = (entry("admin-token"))
        read = (entry("read-token"))
        service = (entry("service-token"))
        check = (entry("check-token"))
        [cluster]
        existingSecret = "tidegate"
        hashKey = (entry("hash-key"))
        address = (region.balancer.as_ref().map(ToString::to_string).unwrap_or_default())
        seeds = (seeds(deployment, name))
    };
    if region.redis.is_some() {
        values.extend(toml! { store.existingSecret = "tidegate" });
    }
    values
}

/// The settings that hosts have in `node.toml`, and the chart under `config`.
pub(super) fn for_all(deployment: &Deployment, name: &str) -> Table {
    let mut settings = toml! { cluster.regions = (weights(deployment)) };
    let mut identity = deployment.gateway_of(name).map(Gateway::identity).unwrap_or_default();
    let gateways: Vec<_> =
        deployment.regions[name].gateways.iter().map(|it| it.0.as_str()).collect();
    if !gateways.is_empty() {
        identity.insert("trusted_proxies".into(), gateways.into());
    }
    if !identity.is_empty() {
        settings.insert("identity".into(), identity.into());
    }
    settings
}

pub(super) fn weights(deployment: &Deployment) -> Table {
    deployment
        .regions
        .iter()
        .map(|(name, it)| (name.clone(), it.weight.unwrap_or(1).into()))
        .collect()
}

/// The region's own nodes, and then the other regions.
fn seeds(deployment: &Deployment, name: &str) -> Vec<String> {
    let others = deployment.regions.iter().filter(|(other, _)| *other != name);
    let others = others.flat_map(|(_, other)| other.entry_points());
    deployment.regions[name].nodes.iter().chain(others).map(ToString::to_string).collect()
}
