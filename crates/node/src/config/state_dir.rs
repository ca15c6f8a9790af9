//! The default state directory, and whether a node's settings let it remember its counts.

use std::{
    env,
    ffi::OsString,
    io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use rustix::fs::{Access, access};
use tidegate_customers::cache;
use tidegate_limiter::{
    config::{LimiterConfig, StateDir, StoreBackend},
    internal::usage_left_behind,
};
use tidegate_system::files::directory_of;

use super::{NodeConfig, SourceAddress};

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
        policies.map(|policies| file.with_file_name("").join(policies).with_extension("state"));
    let is_new =
        env::var_os("STATE_DIRECTORY").is_none() && own.as_ref().is_none_or(|it| !it.exists());
    earlier.filter(|directory| is_new && directory.is_dir()).or(own)
}

impl NodeConfig {
    fn policy_file(&self) -> Option<&Path> {
        let SourceAddress::File(file) = &self.policies.as_ref()?.source else { return None };
        Some(file)
    }

    /// Explains how the choice of the state directory would lose billed usage, and how to fix that.
    pub(crate) fn risk_to_bills(&self) -> Option<String> {
        let LimiterConfig { store, state_dir, .. } = &self.limiter;
        if matches!(store, StoreBackend::Redis(_)) && *state_dir == StateDir::Unset {
            let reason = "the node has no place for the usage that it admits while Redis is down: set `state_dir` to a \
                          writable directory that outlasts the node, or write state_dir = false to lose that usage if \
                          the node ends before Redis or a peer has it";
            return Some(reason.to_owned());
        }
        usage_left_behind(&self.limiter, self.policy_file()?)
    }

    /// The state directory, if it is the one that `serve --policies` uses for this node's policy file.
    fn state_of_policies(&self) -> Option<&Path> {
        let file = self.policy_file()?;
        self.limiter.state_dir.path().filter(|path| *path == file.with_extension("state"))
    }

    /// Links the default state directory of the configuration `file` to the one that it continues, if any. Otherwise
    /// the usage would be left behind as soon as the policies move. Returns the new link.
    ///
    /// # Errors
    ///
    /// Fails if the link cannot be made.
    pub fn link_state_dir(&self, file: &Path) -> io::Result<Option<PathBuf>> {
        let own = file.with_extension("state");
        let Some(continued) = self.state_of_policies().filter(|it| it.is_dir() && !own.exists())
        else {
            return Ok(None);
        };
        let target = continued.strip_prefix(directory_of(file)).unwrap_or(continued);
        symlink(target, &own).map(|()| Some(own))
    }

    /// Explains that the node had a customer directory under `serve --policies`, if it has none now. No request would find
    /// its customer, so none would be limited or billed.
    pub fn forgotten_customers(&self) -> Option<String> {
        let copy = self.state_of_policies().filter(|_| self.customers.is_none())?.join(cache::FILE);
        copy.exists().then(|| {
            format!(
                "this node has had a customer directory, and would bill nobody without it: write customers.source = \
                 \"file:customers.csv\" at the top of its configuration file, or add --customers to --policies. If you no \
                 longer want one, delete {}",
                copy.display()
            )
        })
    }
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

        configured("policies = 'limits.toml'");
        let config = NodeConfig::load(Some(&path("node.toml"))).unwrap();
        assert_eq!(config.forgotten_customers(), None);
        fs::write(path("limits.state/customers.copy"), "").unwrap();
        assert!(config.forgotten_customers().unwrap().contains("customers.source"));

        config.link_state_dir(&path("node.toml")).unwrap();
        let renamed = configured("policies = 'plans.toml'").unwrap();
        assert!(renamed.join("customers.copy").exists());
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
