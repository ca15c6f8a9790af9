//! `tidegate serve --check`: validates every file read at startup and reports all errors at once.

use std::{fs::File, path::Path, sync::Arc};

use tidegate_cluster::transport;
use tidegate_core::policy::PolicySet;
use tidegate_customers::cache;
use tidegate_limiter::{
    LimiterError,
    config::{CertificateFiles, StateDir, StoreBackend},
    internal::{check_state_directory, require_durable_store},
};
use tidegate_listener::ListenAddress;

use super::{
    ServerError, descriptors,
    parts::{listener_tls, token_verifier},
    policies,
};
use crate::config::{CustomerSource, NodeConfig};

/// Validates the files that `config` references, without opening connections or writing anything.
pub fn check_files(config: &NodeConfig) -> Vec<String> {
    let mut errors = Vec::new();
    let mut check = |read: Result<(), ServerError>| {
        errors.extend(read.err().map(|error| error.to_string()));
    };
    let policies = policies::check(config);
    let is_billed = match &policies {
        Ok(policies) => policies.as_ref().is_none_or(|it| it.billed_limits().next().is_some()),
        Err(_) => unguarded_policies(config).is_some_and(|it| it.billed_limits().next().is_some()),
    };
    check(policies.map(drop).map_err(Into::into));
    check(descriptors::read_configured(config).map(drop).map_err(Into::into));
    #[cfg(feature = "webhooks")]
    check(config.webhook.iter().try_for_each(tidegate_webhook::check_files).map_err(Into::into));
    #[cfg(feature = "webhooks")]
    check(super::parts::notifier(config).map(drop));
    check(token_verifier(config).map(drop));
    check(listener_tls(config).map(drop));
    check(check_state_directory(&config.limiter, is_billed).map_err(Into::into));
    if let StoreBackend::Redis(redis) = &config.limiter.store {
        check(redis.settings().map(drop).map_err(Into::into));
    }
    if let Some(files) = config.limiter.cluster.as_ref().and_then(|it| it.certificates.as_ref()) {
        check_certificates(config, files, &mut check);
    }
    if let StoreBackend::Memory(store) = &config.limiter.store
        && let Some(snapshot) = &store.snapshot
        // The start creates the state directory.
        && snapshot.path.parent() != config.limiter.state_dir.path()
    {
        errors.extend(missing_directory("store.snapshot", &snapshot.path));
    }
    errors.extend(config.forgotten_customers());
    let has_copy =
        config.limiter.state_dir.path().is_some_and(|path| path.join(cache::FILE).is_file());
    if let Some(CustomerSource::File(path)) = config.customers.as_ref().map(|it| &it.source)
        // A start would use the copy, and report the source.
        && !has_copy
    {
        let error = File::open(path).err();
        errors.extend(
            error.map(|it| format!("cannot read {} (`customers.source`): {it}", path.display())),
        );
    }
    if let ListenAddress::Unix(socket) = &config.listen.http {
        errors.extend(missing_directory("listen.http", socket));
    }
    errors
}

/// Returns the reason if the store is not safe for the billed limits. Connects to it, but writes nothing.
pub async fn check_durability(config: &NodeConfig) -> Option<String> {
    let policies = unguarded_policies(config)?;
    let refusal = require_durable_store(&config.limiter, &policies).await.err()?;
    matches!(refusal, LimiterError::VolatileStore { .. }).then(|| refusal.to_string())
}

/// The policies, even if they are refused because the node lacks a check token, or the right state directory.
fn unguarded_policies(config: &NodeConfig) -> Option<Arc<PolicySet>> {
    let mut trusting = config.clone();
    trusting.listen.trusted_network = true;
    trusting.limiter.state_dir = StateDir::Disabled;
    policies::check(&trusting).ok()?
}

/// Returns an error message if the parent directory of `file` does not exist.
fn missing_directory(field: &str, file: &Path) -> Option<String> {
    let directory = file.parent().filter(|directory| !directory.as_os_str().is_empty())?;
    let is_missing = !directory.is_dir();
    is_missing.then(|| format!("{} is not a directory (`{field}`): create it", directory.display()))
}

/// Validates the cluster certificates, reporting each unreadable file separately.
fn check_certificates(
    config: &NodeConfig,
    files: &CertificateFiles,
    check: &mut impl FnMut(Result<(), ServerError>),
) {
    let mut texts = Vec::new();
    for file in files.read() {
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
