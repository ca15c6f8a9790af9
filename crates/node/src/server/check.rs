//! `tidegate serve --check`: reads the files that a start reads, and finds all mistakes in them at once.

use std::path::Path;

use tidegate_cluster::transport;
use tidegate_limiter::config::{ClusterConfig, StoreBackend};
use tidegate_listener::ListenAddress;

use super::{
    ServerError, descriptors,
    parts::{listener_tls, token_verifier},
    policies,
};
use crate::config::NodeConfig;

/// Reads the files that this configuration names, and returns what is wrong with them. Opens no connection, and writes
/// nothing.
pub fn check_files(config: &NodeConfig) -> Vec<String> {
    let mut errors = Vec::new();
    let mut check = |read: Result<(), ServerError>| {
        errors.extend(read.err().map(|error| error.to_string()));
    };
    check(policies::check(config).map_err(Into::into));
    check(descriptors::read_configured(config).map(drop).map_err(Into::into));
    #[cfg(feature = "webhooks")]
    check(config.webhook.iter().try_for_each(tidegate_webhook::check_files).map_err(Into::into));
    #[cfg(feature = "webhooks")]
    check(super::parts::notifier(config).map(drop));
    check(token_verifier(config).map(drop));
    check(listener_tls(config).map(drop));
    if let StoreBackend::Redis(redis) = &config.limiter.store {
        check(redis.settings().map(drop).map_err(Into::into));
    }
    if let Some(cluster) = &config.limiter.cluster {
        check_cluster(config, cluster, &mut check);
    }
    if let StoreBackend::Memory(store) = &config.limiter.store
        && let Some(snapshot) = &store.snapshot
    {
        errors.extend(missing_directory("store.snapshot", &snapshot.path));
    }
    if let ListenAddress::Unix(socket) = &config.listen.http {
        errors.extend(missing_directory("listen.http", socket));
    }
    errors
}

/// Says that there is no directory for a file that the node will create, if there is none.
fn missing_directory(field: &str, file: &Path) -> Option<String> {
    let directory = file.parent().filter(|directory| !directory.as_os_str().is_empty())?;
    let is_missing = !directory.is_dir();
    is_missing.then(|| format!("{} is not a directory (`{field}`): create it", directory.display()))
}

/// Checks the certificates for other nodes. Each file that cannot be read is a mistake of its own.
fn check_cluster(
    config: &NodeConfig,
    cluster: &ClusterConfig,
    check: &mut impl FnMut(Result<(), ServerError>),
) {
    let mut texts = Vec::new();
    for file in cluster.read_credentials() {
        match file {
            Ok(text) => texts.push(text),
            Err(error) => check(Err(error.into())),
        }
    }
    if let [ca, cert, key] = &texts[..] {
        let checked = transport::check_credentials(&config.limiter.id, ca, cert, key);
        check(checked.map_err(|error| ServerError::Limiter(error.into())));
    }
}
