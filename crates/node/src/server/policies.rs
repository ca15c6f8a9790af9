//! The policy file: read at the start, when it changes and on request, as a whole or not at all.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use tidegate_core::{
    ids::ConfigEpoch,
    policy::{Limit, Policy, PolicyError, PolicySet},
    time::Micros,
};
use tokio::sync::watch;
use tracing::{error, info, warn};

use super::{file_watch::FileWatch, run_blocking, view::View};
use crate::{
    clock,
    config::{NodeConfig, StoreBackend},
    telemetry::ReloadResult,
};

/// A policy file that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum PolicyFileError {
    /// It cannot be read.
    #[error("cannot read the policies in {}: {source}", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// It has limits that this node's configuration cannot serve, one a line.
    #[error("{}", refusals.join("\n"))]
    Unserved {
        /// What they lack.
        refusals: Vec<String>,
    },
    /// It has no policy, while some are in force.
    #[error(
        "{} has no policy, but {in_force} are in force. The file may have been read while it was being written: \
         write a new file, then rename it into place. To remove all limits, write policy = []",
        path.display()
    )]
    Emptied {
        /// The file.
        path: PathBuf,
        /// How many policies are in force.
        in_force: usize,
    },
    /// It holds mistakes, all of which are listed, one a line.
    #[error("{}", lines(path, mistakes))]
    Wrong {
        /// The file.
        path: PathBuf,
        /// What is wrong in it.
        mistakes: Vec<PolicyError>,
    },
}

fn lines(path: &Path, mistakes: &[PolicyError]) -> String {
    let line = |mistake| format!("{}:{mistake}", path.display());
    mistakes.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// Reads a policy file, or returns everything that is wrong in it.
pub fn read_policies(path: &Path) -> Result<PolicySet, PolicyFileError> {
    parse(path, &text_of(path)?)
}

fn text_of(path: &Path) -> Result<String, PolicyFileError> {
    fs::read_to_string(path)
        .map_err(|source| PolicyFileError::Unreadable { path: path.into(), source })
}

fn parse(path: &Path, text: &str) -> Result<PolicySet, PolicyFileError> {
    PolicySet::parse(text)
        .map_err(|mistakes| PolicyFileError::Wrong { path: path.into(), mistakes })
}

/// Reads a policy file for a node with this configuration: `strict` and `bounded` limits need `cluster.regions`. Limits
/// that can be served, but not well, are logged.
pub(super) fn read_policies_for(
    path: &Path,
    config: &NodeConfig,
) -> Result<PolicySet, PolicyFileError> {
    served_by(read_policies(path)?, path, config)
}

/// Reads the file again. A file without any policy is refused while `in_force` has some, unless it says `policy = []`:
/// it is probably half-written.
fn read_again(
    path: &Path,
    config: &NodeConfig,
    in_force: &PolicySet,
) -> Result<PolicySet, PolicyFileError> {
    let text = text_of(path)?;
    let policies = parse(path, &text)?;
    let says_so = || toml::from_str::<toml::Table>(&text).is_ok_and(|t| t.contains_key("policy"));
    let in_force = in_force.policies.len();
    if policies.policies.is_empty() && in_force > 0 && !says_so() {
        return Err(PolicyFileError::Emptied { path: path.into(), in_force });
    }
    served_by(policies, path, config)
}

fn served_by(
    policies: PolicySet,
    path: &Path,
    config: &NodeConfig,
) -> Result<PolicySet, PolicyFileError> {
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
            "{}: policy \"{name}\", limit \"{}\", field \"consistency\": {consistency} {obstacle}",
            path.display(),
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
            "{}: policy \"{}\", field \"request_limits\": needs a token, or any client could choose its limit: \
             write listen.token_file in the node's configuration",
            path.display(),
            policy.name,
        )
    }));
    if !refusals.is_empty() {
        return Err(PolicyFileError::Unserved { refusals });
    }
    let clock_error = config.cluster.as_ref().map_or(Micros::ZERO, |c| clock::span(c.clock_error));
    for warning in policies.warnings(clock_error) {
        warn!("{}: {warning}", path.display());
    }
    Ok(policies)
}

/// Why a node with this configuration cannot serve `strict` and `bounded` limits, as the end of a sentence.
pub(super) fn rights_obstacle(config: &NodeConfig) -> Option<&'static str> {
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

/// Reloads the policy file whenever it changes or `asked` is signalled, one reload at a time, so that the latest file
/// wins. A file with mistakes changes nothing. Never returns.
pub(super) async fn keep_reloading(
    mut asked: watch::Receiver<()>,
    config: &NodeConfig,
    view: &Arc<View>,
) {
    let Some(path) = &config.policies else {
        while asked.changed().await.is_ok() {
            info!("cannot reload policies: the configuration names no policy file");
        }
        return std::future::pending().await;
    };
    let paths = [path.as_path()];
    let mut watch = FileWatch::new(&paths);
    loop {
        let asked = tokio::select! {
            // Without a sender no request will come, but the file may still change.
            Ok(()) = asked.changed() => true,
            () = watch.changed() => false,
        };
        let (path, view, config) = (path.clone(), Arc::clone(view), config.clone());
        run_blocking("reloading policies", move || reload(&path, asked, &config, &view)).await;
    }
}

/// Puts the file's policies in force, if they are valid. Policies that are in force already are set again only on
/// request.
fn reload(path: &Path, asked: bool, config: &NodeConfig, view: &View) {
    let in_force = view.limiter.policies();
    match read_again(path, config, &in_force) {
        Ok(policies)
            if !asked && policies.hash == in_force.with_descriptors(Arc::default()).hash =>
        {
            view.policy_reload.accept();
        }
        Ok(policies) => {
            let hash = view.change_policies(|in_force| {
                policies.with_descriptors(Arc::clone(&in_force.descriptors))
            });
            info!(policy_hash = %hash, "policies reloaded");
            view.policy_reload.accept();
            view.metrics.policies_reloaded(ReloadResult::Loaded);
        }
        Err(error) => {
            error!("policies not reloaded, the old ones stay in force:\n{error}");
            view.policy_reload.reject(&error.to_string());
            view.metrics.policies_reloaded(ReloadResult::Rejected);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::tests::config;

    const ONE: &str = "[[policy]]\nname = \"a\"\nkey = []\n[[policy.limit]]\nname = \"l\"\nquantity = 1\nwindow = \"1h\"\n";

    #[test]
    fn a_file_that_was_emptied_is_refused_unless_it_says_that_there_is_no_policy() {
        let home = tempfile::tempdir().unwrap();
        let config = config(home.path(), "eu", None, "");
        let path = home.path().join("p.toml");
        let in_force = PolicySet::parse(ONE).unwrap();
        for emptied in ["", "\n", "# policies\n"] {
            fs::write(&path, emptied).unwrap();
            let error = read_again(&path, &config, &in_force).unwrap_err();
            assert!(matches!(error, PolicyFileError::Emptied { in_force: 1, .. }), "{error}");
            let (named, told) = (path.display().to_string(), error.to_string());
            assert!(told.contains(&named) && told.contains("policy = []"), "{told}");
            // Without policies in force nothing is lost, and a node may start like this.
            assert!(read_again(&path, &config, &PolicySet::default()).is_ok());
        }
        fs::write(&path, "policy = []\n").unwrap();
        assert!(read_again(&path, &config, &in_force).unwrap().policies.is_empty());
    }
}
