//! Reads what a node's previous process has left on disk.

use std::path::Path;

use tidegate_store::snapshot::{self, LoadedSnapshot};
use tidegate_system::clock::SystemClock;

use crate::{
    checkpoint::Checkpoint,
    config::{LimiterConfig, StoreBackend},
    error::LimiterError,
    state::{CHECKPOINT_FILE, STORE_FILE, read_optional, store_id},
    store_change,
};

/// Checks that a node could start on its state directory and its snapshot, and changes nothing.
///
/// # Errors
///
/// If its checkpoint or snapshot is unreadable, or if the node would leave billed usage behind in another store.
pub fn check_state_directory(config: &LimiterConfig, is_billed: bool) -> Result<(), LimiterError> {
    if let Some(path) = config.state_dir.path() {
        read_checkpoint(path, config)?;
        store_change::check(path, config, is_billed)?;
    }

    let StoreBackend::Memory(memory) = &config.store else { return Ok(()) };
    let Some(path) = memory.snapshot.as_ref().map(|snapshot| snapshot.path.clone()) else {
        return Ok(());
    };
    // Keeps next to no records, since the running node may need most of the machine's memory.
    let found = snapshot::inspect(&path, &config.store_claim(), 1, SystemClock::start());
    match found.map_err(LimiterError::of_file("store.snapshot", &path))? {
        LoadedSnapshot::Rejected { reason } => Err(LimiterError::SnapshotRejected { path, reason }),
        _ => Ok(()),
    }
}

/// Reads a directory's checkpoint, and changes nothing. Returns `None` unless it has one for the configured store.
pub(crate) fn read_checkpoint(
    path: &Path,
    config: &LimiterConfig,
) -> Result<Option<Checkpoint>, LimiterError> {
    let failed = |reason: String| LimiterError::StateDirectory { path: path.into(), reason };
    let read = |name: &str| {
        read_optional(&path.join(name))
            .map_err(|error| failed(format!("cannot read {name}: {error}")))
    };
    let way_out = format!("To start without that usage, move {CHECKPOINT_FILE} away");

    let Some(bytes) = read(CHECKPOINT_FILE)? else { return Ok(None) };
    let checkpoint = Checkpoint::decode(&bytes).map_err(|error| {
        failed(format!("{CHECKPOINT_FILE} may hold usage that Redis lacks, but {error}. {way_out}"))
    })?;

    let bound_to = read(STORE_FILE)?.unwrap_or_default();
    if bound_to == store_id(config).as_bytes() {
        Ok(Some(checkpoint))
    } else if checkpoint.has_usage() {
        Err(failed(format!(
            "it holds unwritten usage for another store, which {STORE_FILE} names. Start once with the previous \
             `region`, `store.kind`, `store.namespace` and hash key, and let the node write it. {way_out}"
        )))
    } else {
        Ok(None)
    }
}
