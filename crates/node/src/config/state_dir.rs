//! The default state directory, and whether a node's settings let it remember its counts.

use std::{
    env,
    ffi::OsString,
    path::{Path, PathBuf},
};

use rustix::fs::{Access, access};
use tidegate_limiter::config::{LimiterConfig, StateDir, StoreBackend};
use tidegate_system::files::directory_of;

/// The state directory of a node whose configuration `file` sets none. `from_systemd` lists the unit's directories.
pub(super) fn default_for(file: &Path, from_systemd: Option<OsString>) -> Option<PathBuf> {
    let listed = from_systemd.filter(|list| !list.is_empty());
    listed.and_then(|list| env::split_paths(&list).next()).or_else(|| {
        // A pipe has no place beside it, and a mounted configuration is usually read-only.
        let beside = file.with_extension("state");
        let has_place =
            file.is_file() && !file.starts_with("/dev") && is_writable(directory_of(file));
        (has_place || beside.is_dir()).then_some(beside)
    })
}

/// Like [`default_for`], but it continues what `serve --policies` has kept, or adding a configuration file would start
/// every bill from zero.
pub(super) fn default_with(file: &Path, policies: Option<&Path>) -> Option<PathBuf> {
    let own = default_for(file, env::var_os("STATE_DIRECTORY"));
    let earlier =
        policies.map(|policies| directory_of(file).join(policies).with_extension("state"));
    let is_new =
        env::var_os("STATE_DIRECTORY").is_none() && own.as_ref().is_none_or(|it| !it.exists());
    earlier.filter(|directory| is_new && directory.is_dir()).or(own)
}

/// Whether a file exists, or can be created.
pub(super) fn has_place(file: &Path) -> bool {
    let directory = directory_of(file);
    file.exists() || is_writable(directory) || !directory.exists()
}

/// Explains why a node would forget its counts at a restart although nobody asked for that, and how to fix it.
pub(crate) fn forgetfulness(config: &LimiterConfig) -> Option<String> {
    let StoreBackend::Memory(store) = &config.store else { return None };
    let Some(snapshot) = &store.snapshot else {
        let reason = "the memory store has no place for its snapshot: set `state_dir` to a writable directory that \
                      outlasts the node, or write state_dir = false for a node that forgets";
        return (config.state_dir == StateDir::Unset).then(|| reason.to_owned());
    };

    // The start creates the state directory, or fails.
    let directory = directory_of(&snapshot.path);
    let is_yet_to_be_created = config.state_dir.path() == Some(directory) && !directory.exists();
    (!is_yet_to_be_created && !is_writable(directory)).then(|| {
        format!(
            "the snapshot cannot be written to {}: make that a writable directory",
            directory.display()
        )
    })
}

fn is_writable(directory: &Path) -> bool {
    access(directory, Access::WRITE_OK).is_ok()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::config::NodeConfig;

    #[test]
    fn prefers_systemd_to_the_folder_beside_the_file() {
        let home = tempfile::tempdir().unwrap();
        let file = home.path().join("eu.1.toml");
        fs::write(&file, "").unwrap();

        let beside = Some(home.path().join("eu.1.state"));
        assert_eq!(default_for(&file, None), beside);
        assert_eq!(default_for(&file, Some("".into())), beside);
        assert_eq!(
            default_for(&file, Some("/var/lib/a:/var/lib/b".into())),
            Some("/var/lib/a".into())
        );
        assert_eq!(default_for(Path::new("/dev/stdin"), None), None);
    }

    #[test]
    fn a_configuration_file_continues_the_directory_of_its_policies() {
        let home = tempfile::tempdir().unwrap();
        let path = |name: &str| home.path().join(name);
        fs::write(path("limits.toml"), "").unwrap();
        let state_of = |config: NodeConfig| config.limiter.state_dir.path().map(PathBuf::from);
        let configured = |text: &str| {
            fs::write(path("node.toml"), text).unwrap();
            state_of(NodeConfig::load(Some(&path("node.toml"))).unwrap())
        };
        assert_eq!(configured("policies = 'limits.toml'"), Some(path("node.state")));

        let earlier = state_of(NodeConfig::of_policies(&path("limits.toml"), "").unwrap());
        assert_eq!(earlier, Some(path("limits.state")));
        fs::create_dir(path("limits.state")).unwrap();
        assert_eq!(configured("policies = 'limits.toml'"), earlier);
        assert_eq!(configured("policies.source = 'file:limits.toml'"), earlier);
        assert_eq!(configured("policies = 'limits.toml'\nstate_dir = 'own'"), Some(path("own")));

        fs::create_dir(path("node.state")).unwrap();
        assert_eq!(configured("policies = 'limits.toml'"), Some(path("node.state")));
    }

    #[test]
    fn a_memory_store_forgets_only_if_asked_to() {
        let home = tempfile::tempdir().unwrap();
        let reason = |text| forgetfulness(&NodeConfig::parse(text, home.path()).unwrap().limiter);

        assert!(reason("").unwrap().contains("state_dir = false"));
        assert!(reason("store.snapshot = 'missing/counts'").unwrap().contains("cannot be written"));
        for lasting in ["state_dir = false", "state_dir = 'new'", "store.snapshot = 'counts'"] {
            assert_eq!(reason(lasting), None, "{lasting}");
        }
        for wrong in ["state_dir = true", "state_dir = 'false'", "state_dir = ''", "state_dir = 1"]
        {
            let error = NodeConfig::parse(wrong, home.path()).unwrap_err().to_string();
            assert!(error.contains("must be the path of a directory, or false"), "{error}");
        }
    }
}
