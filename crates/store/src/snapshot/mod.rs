//! Snapshots of the memory store, from which a single node restores its records when it starts.
//!
//! A snapshot is a single file that is replaced atomically. Checks continue while it is written, so each record
//! reflects its state at some point during the write.
//!
//! A clean shutdown writes a last snapshot, and a second file that marks it as complete. The next start removes that
//! file and keeps the store's epoch, so a deploy needs no recovery and adds no entry to any record. Every other start
//! begins a new epoch and a recovery, because other regions may have higher counts for the old one.

use std::{
    fs::{self, File},
    io::{self, BufReader, BufWriter, Write as _},
    path::{Path, PathBuf},
    time::SystemTime,
};

use tidegate_core::ids::{Secret, StoreEpoch};
use tidegate_system::{clock::SystemClock, files};

use super::{MemoryStore, StoreClaim, claim::WRITTEN_BY_0_4};

use format::{SnapshotError, SnapshotHeader, SnapshotReader, SnapshotWriter, VERSION_OF_0_4};

pub use lock::{Lock, LockError};

/// The extension of the marker file that indicates a complete snapshot.
const COMPLETE: &str = "complete";
/// The extension of a snapshot that is kept only as a backup.
const RETIRED: &str = "moved";

mod format;
mod lock;
#[cfg(test)]
mod tests;

/// The result of loading a snapshot.
#[derive(Debug)]
pub enum LoadedSnapshot {
    /// No file.
    Nothing,
    /// An intact snapshot, restored into a store.
    Store {
        /// The store.
        store: MemoryStore,
        /// The secret of its records, if the snapshot kept it.
        secret: Option<Secret>,
        /// Whether the node wrote it as it stopped, so that it lacks nothing.
        is_complete: bool,
    },
    /// An intact snapshot with more live records than the store can hold. The file is left in place.
    TooLarge {
        /// How many live records it has, including those of idempotency keys.
        records: u64,
    },
    /// A file that is damaged, has another format, or belongs to another region or cluster secret.
    Rejected {
        /// Why the node must not use it.
        reason: String,
    },
}

/// Reads a snapshot for a node with this claim. A snapshot that is not restored stays as it is, with its completion
/// marker.
///
/// # Errors
///
/// Fails if the snapshot exists but cannot be read, or if its completion marker cannot be removed.
pub fn load(
    path: &Path,
    claim: &StoreClaim,
    max_records: usize,
    clock: SystemClock,
) -> io::Result<LoadedSnapshot> {
    let loaded = inspect(path, claim, max_records, clock)?;
    let mark = beside(path, COMPLETE);
    if matches!(loaded, LoadedSnapshot::Nothing | LoadedSnapshot::Store { .. }) && mark.exists() {
        // If this run is killed, the snapshot will lack its latest counts.
        files::remove(&mark)?;
    }
    Ok(loaded)
}

/// Like [`load`], but changes nothing on disk.
///
/// # Errors
///
/// Fails if the snapshot exists but cannot be read.
pub fn inspect(
    path: &Path,
    claim: &StoreClaim,
    max_records: usize,
    clock: SystemClock,
) -> io::Result<LoadedSnapshot> {
    let mark_text = fs::read_to_string(beside(path, COMPLETE)).ok();
    let completed = mark_text.and_then(|text| text.parse().ok()).map(StoreEpoch);

    let result = match File::open(path) {
        Ok(file) => read(&file, claim, max_records, clock, completed),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(LoadedSnapshot::Nothing),
        Err(error) => return Err(error),
    };
    let reason = match result {
        Ok(loaded) => return Ok(loaded),
        Err(SnapshotError::Io(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
            SnapshotError::Damaged("it ends too early").to_string()
        }
        Err(SnapshotError::Io(error)) => return Err(error),
        Err(SnapshotError::Version(VERSION_OF_0_4)) => WRITTEN_BY_0_4.into(),
        Err(error) => error.to_string(),
    };
    Ok(LoadedSnapshot::Rejected { reason })
}

/// Reads into a store that is not yet in use, so that the whole store can be discarded on error.
fn read(
    file: &File,
    claim: &StoreClaim,
    max_records: usize,
    clock: SystemClock,
    completed: Option<StoreEpoch>,
) -> Result<LoadedSnapshot, SnapshotError> {
    let (mut reader, SnapshotHeader { mut epoch, claim: stored_claim, secret, mut state }) =
        SnapshotReader::new(BufReader::new(file))?;

    let is_complete = completed == Some(epoch);
    if !is_complete {
        let now = clock.store_time();
        epoch = epoch.next_at(now);
        // The node's cache died with it, so the time of the last write would be of no use.
        state.begin_epoch(now, None);
    }

    let store = MemoryStore::in_epoch(epoch, &state, max_records, clock);
    let mut live = 0;
    let mut left_out = 0_u64;
    while let Some(entry) = reader.response()? {
        live += u64::from(entry.until > clock.store_time());
        left_out += u64::from(!store.restore_response(entry));
    }
    while let Some((key, record)) = reader.record()? {
        live += u64::from(record.expires > clock.store_time());
        left_out += u64::from(!store.restore(&key, record));
    }
    reader.catalog(&store.catalog)?;
    reader.finish()?;

    // Only the checksum can tell a foreign claim from a damaged one.
    let has_joined_cluster =
        secret.and_then(|key| stored_claim.in_cluster(key)).as_ref() == Some(claim);
    if let Some(reason) = claim.conflict_with(&stored_claim).filter(|_| !has_joined_cluster) {
        return Ok(LoadedSnapshot::Rejected { reason });
    }
    if left_out > 0 {
        return Ok(LoadedSnapshot::TooLarge { records: live });
    }
    Ok(LoadedSnapshot::Store { store, secret, is_complete })
}

/// Atomically and durably replaces the snapshot, and returns the number of records written. The file is readable only
/// by its owner, because it includes `secret` on a standalone node.
///
/// # Errors
///
/// Fails if the file cannot be written, leaving the old one intact.
pub fn save(
    path: &Path,
    claim: &StoreClaim,
    secret: Secret,
    store: &MemoryStore,
) -> io::Result<u64> {
    let changed = &store.catalog.changed;
    changed.clear();
    files::replace(path, |file| write(file, claim, secret, store)).inspect_err(|_| changed.set())
}

/// Dates the snapshot `now` instead of writing another, if it still has everything. Returns whether it has done so.
///
/// After a crash, the file's date shows from when on usage may be missing.
pub fn renew(path: &Path, store: &MemoryStore, now: SystemTime) -> bool {
    let touch = || File::options().write(true).open(path)?.set_modified(now);
    !store.catalog.changed.is_set() && touch().is_ok()
}

fn write(file: &File, claim: &StoreClaim, secret: Secret, store: &MemoryStore) -> io::Result<u64> {
    let header = SnapshotHeader {
        epoch: store.epoch(),
        claim: claim.clone(),
        secret: claim.is_standalone().then_some(secret),
        state: store.shard_state(),
    };
    let mut writer = SnapshotWriter::new(BufWriter::new(file), &header)?;
    // Idempotency keys go first. After a crash, a key without its charge would make the retry free.
    writer.responses(store)?;
    let mut records = 0;
    store.copy(|key, record| {
        records += 1;
        writer.record(key, record)
    })?;
    writer.catalog(&store.catalog)?;
    writer.finish()?.into_inner().map_err(io::IntoInnerError::into_error)?;
    Ok(records)
}

/// Marks a snapshot that was just written as complete: no request spends from the store any more.
///
/// # Errors
///
/// Fails if the marker cannot be written. The next start then begins a new epoch and a recovery.
pub fn complete(path: &Path, store: &MemoryStore) -> io::Result<()> {
    let mut file = File::create(beside(path, COMPLETE))?;
    write!(file, "{}", store.epoch().0)?;
    file.sync_all()
}

/// Renames a snapshot whose contents another store has taken over, so that no start loads it again.
///
/// # Errors
///
/// Fails if it cannot be renamed, or its completion marker cannot be removed.
pub fn retire(path: &Path) -> io::Result<()> {
    fs::rename(path, beside(path, RETIRED))?;
    File::open(files::directory_of(path))?.sync_all()?;
    files::remove_if_present(&beside(path, COMPLETE))
}

/// Appends `.extension` to a path.
fn beside(path: &Path, extension: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".");
    name.push(extension);
    name.into()
}
