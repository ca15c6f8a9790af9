//! Validates the texts of a policy source for this node.

use std::sync::Arc;

use tidegate_core::policy::PolicySet;
use tidegate_system::clock;
use tracing::warn;

use crate::{
    config::{NodeConfig, PolicyConfig, SourceAddress},
    policies::{
        LoadError, PolicyTexts, Strictness, cache, node_rules,
        rollout::{PolicyVersion, Rollout},
        source::{self, SourceError},
    },
    server::billed_usage,
};

/// Validates local policy files as startup would. Remote sources are not contacted.
///
/// Returns the policies, unless they are all remote.
pub(in crate::server) fn check(node: &NodeConfig) -> Result<Option<Arc<PolicySet>>, LoadError> {
    let Some(config) = &node.policies else { return Ok(Some(Arc::default())) };
    let texts = match &config.source {
        SourceAddress::File(path) => source::read_file(path)?,
        SourceAddress::Folder(path) => source::read_directory(path)?,
        #[cfg(feature = "postgres")]
        SourceAddress::Postgres(address) => source::read_path(&address.base)?,
        SourceAddress::Etcd(_) => return Ok(None),
    };
    let revalidate = |texts| validate(texts, config, node, Strictness::Start);
    let cached = config.cache.as_deref().and_then(|path| cache::read(path, revalidate).ok()?);
    let new = validate_at_start(texts, cached.as_ref(), config, node)?;

    // A start does not fail for this, and only the store knows whether there is usage.
    if let Some(cached) = &cached
        && let Err(refusal) = billed_usage::reject_any_drop(cached, &new)
    {
        warn!("if there is usage, the node will keep its cached policies: {refusal}");
    }
    Ok(Some(new.set))
}

/// Validates an edit of the `cached` policies as a reload does, so that a restart applies nothing that a reload rejects.
pub(super) fn validate_at_start(
    texts: PolicyTexts,
    cached: Option<&Rollout>,
    config: &PolicyConfig,
    node: &NodeConfig,
) -> Result<PolicyVersion, LoadError> {
    let is_edit = cached.is_some_and(|rollout| *rollout.newest().texts != texts);
    validate(texts, config, node, if is_edit { Strictness::Change } else { Strictness::Start })
}

pub(super) fn validate(
    texts: PolicyTexts,
    config: &PolicyConfig,
    node: &NodeConfig,
    strictness: Strictness,
) -> Result<PolicyVersion, LoadError> {
    if texts.documents.is_empty() {
        return Err(LoadError::NoDocuments(config.source.to_string()));
    }
    let (set, _) = texts.validate_as(strictness)?;
    let set = node_rules::adapt(set, &config.source, node)?;
    route_errors(&set).for_each(|error| warn!("{}: {error}", config.source));
    Ok(PolicyVersion {
        id: set.hash.clone(),
        texts: texts.into(),
        set: set.into(),
        loaded_at_ms: clock::unix_millis(),
    })
}

pub(super) fn route_errors(set: &PolicySet) -> impl Iterator<Item = String> {
    let errors = set.route_errors().into_iter();
    errors.map(|(policy, message)| format!("policy \"{}\": {message}", policy.name))
}

pub(super) fn outage_of(
    read: &Result<PolicyTexts, SourceError>,
    config: &PolicyConfig,
) -> Option<String> {
    let Err(SourceError::Unreachable(reason)) = read else { return None };
    Some(format!("cannot read {} (`policies.source`): {reason}", config.source))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{policies::PolicyDocument, server::tests::config};

    #[test]
    fn rejects_emptied_file_unless_explicit() {
        let home = tempfile::tempdir().unwrap();
        let node = config(home.path(), "eu", None, "");
        let config = PolicyConfig::of_file("p.toml".into(), None);
        let read = |texts: &[&str]| {
            let document =
                |text: &&str| PolicyDocument { name: "p.toml".into(), text: (*text).into() };
            let texts = texts.iter().map(document).collect::<Vec<_>>().into();
            validate(texts, &config, &node, Strictness::Change)
        };
        for emptied in ["", "\n", "# policies\n"] {
            for texts in [&[emptied][..], &["policy = []", emptied]] {
                let error = read(texts).unwrap_err().to_string();
                assert!(error.starts_with("p.toml") && error.contains("policy = []"), "{error}");
            }
        }
        assert!(read(&[]).is_err());
        assert!(read(&["policy = []\n"]).unwrap().set.policies.is_empty());
    }
}
