//! Decides what happens when a node starts on another store than its state directory was used with.
//!
//! The memory store's snapshot moves into Redis. Any other change is refused if it would leave billed usage behind.

use std::{
    fs,
    path::{Path, PathBuf},
};

use tidegate_core::{ids::Secret, policy::PolicySet, time::ClusterTime};
use tidegate_store::{
    MemoryStore,
    snapshot::{self, LoadedSnapshot},
};
use tidegate_system::{clock::SystemClock, files, secret::ClusterSecret};
use tokio::task;
use tracing::{debug, warn};

use crate::{
    config::{LimiterConfig, SNAPSHOT_FILE, StoreBackend},
    error::LimiterError,
    state::{STORE_FILE, modified_at, read_optional, store_id},
};

/// Exists once the directory's store may have billed usage. An operator deletes it to leave that usage behind.
const BILLED_FILE: &str = "store.billed";
/// Exists while the snapshot is moving. Release 0.6 left snapshots in the directories of nodes on Redis, and their
/// usage may have been imported since.
const MOVING_FILE: &str = "counts.snapshot.moving";
/// The hash key that a node without a cluster has generated. With it, the snapshot can move into a cluster.
const HASH_KEY_FILE: &str = "hash-key";
/// The largest `store.max_records`, since Redis has no such setting. Tables grow on demand.
const MAX_RECORDS: usize = 100_000_000;

/// A snapshot whose contents Redis may lack.
pub(crate) struct MovingSnapshot {
    pub(crate) store: MemoryStore,
    /// When it was written, if the previous process may have admitted usage after that.
    pub(crate) before_crash: Option<ClusterTime>,
    directory: PathBuf,
}

/// Returns the hash key of a node that has neither a cluster nor a snapshot yet. Later starts take it from the snapshot.
pub(crate) fn new_hash_key(config: &LimiterConfig) -> Result<Secret, LimiterError> {
    let Some(directory) = config.state_dir.path() else { return Ok(Secret(rand::random())) };
    let path = directory.join(HASH_KEY_FILE);
    if !path.exists() {
        files::replace_with(&path, ClusterSecret::generate().as_bytes())
            .map_err(|error| failed(directory, format!("cannot write {HASH_KEY_FILE}: {error}")))?;
    }
    let key = ClusterSecret::read(&path).map(|secret| secret.key);
    key.map_err(|error| failed(directory, error.to_string()))
}

/// Fails if the node must not start on the configured store. Changes nothing.
pub(crate) fn check(
    directory: &Path,
    config: &LimiterConfig,
    is_billed: bool,
) -> Result<(), LimiterError> {
    // Keeps next to no records, since the running node may need most of the machine's memory.
    inspect(directory, config, is_billed, 1, SystemClock::start()).map(drop)
}

/// Like [`check`], but begins or resumes the move of a snapshot. Call it before the directory is bound to the new store.
pub(crate) fn begin(
    directory: &Path,
    config: &LimiterConfig,
    is_billed: bool,
    clock: SystemClock,
) -> Result<Option<MovingSnapshot>, LimiterError> {
    let path = directory.join(SNAPSHOT_FILE);
    let (store, is_complete) = match inspect(directory, config, is_billed, MAX_RECORDS, clock)? {
        LoadedSnapshot::Store { store, is_complete, .. } => (store, is_complete),
        LoadedSnapshot::TooLarge { records } => {
            return Err(LimiterError::SnapshotTooLarge { path, records, max_records: MAX_RECORDS });
        }
        LoadedSnapshot::Nothing | LoadedSnapshot::Rejected { .. } => return Ok(None),
    };

    let marker = directory.join(MOVING_FILE);
    if !marker.exists() {
        files::replace_with(&marker, b"")
            .map_err(|error| failed(directory, format!("cannot write {MOVING_FILE}: {error}")))?;
    }
    let before_crash = (!is_complete).then(|| modified_at(&path));
    Ok(Some(MovingSnapshot { store, before_crash, directory: directory.into() }))
}

/// Returns the snapshot that has to move into Redis, if any. One that cannot move is an error if any limit is billed.
fn inspect(
    directory: &Path,
    config: &LimiterConfig,
    is_billed: bool,
    max_records: usize,
    clock: SystemClock,
) -> Result<LoadedSnapshot, LimiterError> {
    let bound_to = read_optional(&directory.join(STORE_FILE))
        .map_err(|error| failed(directory, format!("cannot read {STORE_FILE}: {error}")))?;
    let bound_to = String::from_utf8_lossy(&bound_to.unwrap_or_default()).into_owned();
    let was_on_redis = bound_to.starts_with("redis ");

    let path = directory.join(SNAPSHOT_FILE);
    let is_moving = matches!(config.store, StoreBackend::Redis(_))
        && !config.has_public_secret()
        && path.exists()
        && (!was_on_redis || directory.join(MOVING_FILE).exists());

    let wanted = store_id(config);
    let is_another_store = !bound_to.is_empty() && bound_to != wanted;
    let leaves_usage_behind = is_another_store && (was_on_redis || !is_moving);
    if leaves_usage_behind && directory.join(BILLED_FILE).exists() {
        return Err(failed(directory, billed_usage_refusal(&bound_to, &wanted)));
    }
    if !is_moving {
        return Ok(LoadedSnapshot::Nothing);
    }

    let found = snapshot::inspect(&path, &config.store_claim(), max_records, clock);
    let key_file = directory.join(HASH_KEY_FILE);
    let has_own_key = has_generated_key_of(directory, config);
    let other_region = bound_to.split(' ').nth(1).filter(|it| *it != config.id.region.as_str());
    match found.map_err(LimiterError::of_file("state_dir", &path))? {
        LoadedSnapshot::Rejected { .. } if is_billed && has_own_key == Some(false) => {
            Err(failed(directory, hash_key_refusal(&key_file)))
        }
        LoadedSnapshot::Rejected { .. }
            if is_billed
                && has_own_key == Some(true)
                && let Some(region) = other_region =>
        {
            Err(failed(directory, region_refusal(region)))
        }
        LoadedSnapshot::Rejected { reason } if is_billed => {
            Err(failed(directory, snapshot_refusal(&reason)))
        }
        LoadedSnapshot::Rejected { reason } => {
            warn!("the counts and overrides in {SNAPSHOT_FILE} do not move into Redis: {reason}");
            Ok(LoadedSnapshot::Nothing)
        }
        found => Ok(found),
    }
}

/// Whether `config` has the hash key that a node without a cluster has generated in `directory`, if there are both.
fn has_generated_key_of(directory: &Path, config: &LimiterConfig) -> Option<bool> {
    let generated = ClusterSecret::read(&directory.join(HASH_KEY_FILE)).ok()?;
    Some(config.cluster.as_ref()?.keys.hash_key == generated.key)
}

/// Explains that a node's first start would leave behind what it has kept as a lone node, beside its policy file. That
/// directory is named after a file, so renaming the file or moving to systemd would start every bill from zero.
pub fn usage_left_behind(config: &LimiterConfig, policy_file: &Path) -> Option<String> {
    let own = config.state_dir.path().filter(|it| !it.join(STORE_FILE).exists())?;
    let folder = fs::read_dir(files::directory_of(policy_file)).ok()?;
    let (directories, others): (Vec<_>, Vec<_>) = folder
        .flatten()
        .map(|entry| entry.path())
        .partition(|path| path.extension().is_some_and(|it| it == "state"));

    // Any other directory may belong to a node that is only stopped.
    let is_of_this_node = |directory: &Path| {
        directory.file_stem() == policy_file.file_stem()
            || others.iter().all(|file| file.file_stem() != directory.file_stem())
            || has_generated_key_of(directory, config) == Some(true)
    };
    let is_of_lone_node = |directory: &Path| {
        [SNAPSHOT_FILE, HASH_KEY_FILE].iter().all(|it| directory.join(it).exists())
    };
    let earlier = directories.iter().find(|it| is_of_lone_node(it) && is_of_this_node(it))?;
    Some(format!(
        "its usage in {} would stay behind: to continue it, move that directory's files to {}. To start from zero, move \
         the directory to another folder",
        earlier.display(),
        own.display()
    ))
}

fn billed_usage_refusal(bound_to: &str, wanted: &str) -> String {
    format!(
        "its billed usage is in the store \"{}\", but the settings name \"{}\", where bills and quotas would start \
         from zero. If that is an error, restore the previous `region`, `store.kind`, `store.namespace` and hash key. \
         Otherwise run `tidegate export` with those settings, also with `--window previous` if that is not billed yet. Then \
         stop the node, delete {BILLED_FILE}, start with the new settings, and run `tidegate import`",
        bound_to.trim_end().escape_debug(),
        wanted.trim_end(),
    )
}

fn hash_key_refusal(key_file: &Path) -> String {
    format!(
        "its usage moves into Redis only under the hash key that the node has generated: copy {} beside the \
         configuration file, and write hash_key_file = \"{HASH_KEY_FILE}\" under [cluster]. To start from zero instead, \
         move {SNAPSHOT_FILE} away",
        key_file.display()
    )
}

fn region_refusal(region: &str) -> String {
    format!(
        "its usage moves into Redis only within its region: write region = \"{}\". To start from zero instead, move \
         {SNAPSHOT_FILE} away",
        region.escape_debug()
    )
}

fn snapshot_refusal(reason: &str) -> String {
    format!(
        "{SNAPSHOT_FILE} cannot move into Redis: {reason}. To keep its usage, start with the previous settings, and \
         save the output of `tidegate export` and `tidegate override list --json`. An ended window cannot be \
         imported, so bill it from `tidegate export --window previous`. Then stop the node, move \
         {SNAPSHOT_FILE} away, start on Redis, and run `tidegate import` and `tidegate override restore`. To start \
         from zero, only move the file away"
    )
}

fn failed(directory: &Path, reason: String) -> LimiterError {
    LimiterError::StateDirectory { path: directory.into(), reason }
}

impl MovingSnapshot {
    /// Ends the move. If the disk fails, the next start repeats the move, which changes nothing.
    pub(crate) async fn retire(&self) {
        let directory = self.directory.clone();
        let retire = task::spawn_blocking(move || {
            snapshot::retire(&directory.join(SNAPSHOT_FILE))?;
            files::remove_if_present(&directory.join(MOVING_FILE))
        });
        if let Ok(Err(error)) = retire.await {
            warn!(%error, "failed to retire the snapshot, whose usage is in Redis now");
        }
    }
}

/// Records that the store may have billed usage, if these policies bill any. Call it only once the store has accepted
/// the node, so that a wrong setting in a first start can simply be corrected.
pub(crate) async fn mark_if_billed(config: &LimiterConfig, policies: &PolicySet) {
    let Some(directory) = config.state_dir.path() else { return };
    // A snapshot in the directory refuses other settings by itself.
    let has_snapshot = matches!(&config.store, StoreBackend::Memory(memory)
        if memory.snapshot.as_ref().is_some_and(|it| it.path == directory.join(SNAPSHOT_FILE)));
    let is_billed = policies.billed_limits().next().is_some();
    if has_snapshot || !is_billed {
        return;
    }

    let marker = directory.join(BILLED_FILE);
    let write = task::spawn_blocking(move || {
        if marker.exists() { Ok(()) } else { files::replace_with(&marker, b"") }
    });
    // Checkpoints report a disk that fails, and the next call tries again.
    if let Ok(Err(error)) = write.await {
        debug!("could not write {BILLED_FILE}: {error}");
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tempfile::TempDir;
    use tidegate_core::ids::Secret;

    use super::*;

    const MEMORY: &str = "kind = 'memory'";
    const REDIS: &str = "url = 'redis://127.0.0.1:1'";

    /// A state directory, and the settings of its node.
    struct Home(TempDir);

    impl Home {
        /// A directory that is bound to the store with these settings.
        fn bound_to(store: &str) -> Self {
            let home = Self(tempfile::tempdir().unwrap());
            fs::write(home.path("secret"), "ab".repeat(32)).unwrap();
            fs::write(home.path("other-secret"), "cd".repeat(32)).unwrap();
            home.bind(store);
            home
        }

        fn path(&self, name: &str) -> PathBuf {
            self.0.path().join(name)
        }

        fn text(store: &str) -> String {
            format!(
                "region = 'eu'\nnode = 'first'\nstate_dir = '.'\n[store]\n{store}\n\
                 [cluster]\nlisten = '127.0.0.1:7946'\nsecret_file = 'secret'"
            )
        }

        fn parse(&self, text: &str) -> LimiterConfig {
            LimiterConfig::parse(text, self.0.path()).unwrap()
        }

        fn bind(&self, store: &str) {
            fs::write(self.path(STORE_FILE), store_id(&self.parse(&Self::text(store)))).unwrap();
        }

        fn save_snapshot(&self) {
            let claim = self.parse(&Self::text(MEMORY)).store_claim();
            let store = MemoryStore::new(64, SystemClock::start());
            snapshot::save(&self.path(SNAPSHOT_FILE), &claim, Secret([7; 16]), &store).unwrap();
        }

        /// Returns whether a start moves the snapshot, or its error. `--check` must agree.
        fn start(&self, text: &str) -> Result<bool, String> {
            let config = self.parse(text);
            let checked = check(self.0.path(), &config, true).map_err(|error| error.to_string());
            let begun = begin(self.0.path(), &config, true, SystemClock::start());
            let is_moving = begun.map(|moving| moving.is_some()).map_err(|error| error.to_string());
            assert_eq!(checked.as_ref().err(), is_moving.as_ref().err());
            is_moving
        }
    }

    #[test]
    fn billed_usage_refuses_another_namespace_region_hash_key_or_kind() {
        let home = Home::bound_to(REDIS);
        let text = Home::text(REDIS);
        let others = [
            text.replace("[store]", "[store]\nnamespace = 'next'"),
            text.replace("'eu'", "'us'"),
            text.replace("'secret'", "'other-secret'"),
            Home::text(MEMORY),
        ];
        for other in &others {
            assert_eq!(home.start(other), Ok(false), "nothing is billed");
        }

        fs::write(home.path(BILLED_FILE), "").unwrap();
        for other in &others {
            assert!(home.start(other).unwrap_err().contains("delete store.billed"), "{other}");
        }
        let same_store =
            text.replace("127.0.0.1:1'", "127.0.0.1:2'").replace("'first'", "'second'");
        assert_eq!(home.start(&same_store), Ok(false));
    }

    #[tokio::test]
    async fn a_move_is_resumed_until_its_snapshot_is_retired() {
        let home = Home::bound_to(MEMORY);
        home.save_snapshot();
        let text = Home::text(REDIS);
        assert_eq!(home.start(&Home::text(MEMORY)), Ok(false));
        assert_eq!(home.start(&text), Ok(true));

        home.bind(REDIS);
        let resumed = begin(home.0.path(), &home.parse(&text), true, SystemClock::start());
        let moving = resumed.unwrap().expect("the move is unfinished");
        assert!(moving.before_crash.is_some(), "the snapshot has no completion marker");

        moving.retire().await;
        assert_eq!(home.start(&text), Ok(false));
        assert!(home.path("counts.snapshot.moved").exists());
    }

    #[test]
    fn a_snapshot_that_0_6_left_beside_redis_is_ignored() {
        let home = Home::bound_to(REDIS);
        home.save_snapshot();
        assert_eq!(home.start(&Home::text(REDIS)), Ok(false));
    }

    #[test]
    fn a_snapshot_under_another_hash_key_stops_the_start_of_a_node_that_bills() {
        let home = Home::bound_to(MEMORY);
        home.save_snapshot();
        let text = Home::text(REDIS).replace("'secret'", "'other-secret'");
        assert!(home.start(&text).unwrap_err().contains("move counts.snapshot away"));
        let unbilled = begin(home.0.path(), &home.parse(&text), false, SystemClock::start());
        assert!(unbilled.unwrap().is_none());

        fs::remove_file(home.path(SNAPSHOT_FILE)).unwrap();
        assert_eq!(home.start(&text), Ok(false));
    }
}
