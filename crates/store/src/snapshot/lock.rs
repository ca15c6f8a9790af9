//! An exclusive lock that keeps two processes from overwriting each other's snapshots.
//!
//! The lock is held on a separate, empty file because each save replaces the snapshot. The OS releases it when the
//! process exits, and the file is left in place.

use std::{
    fs::{File, OpenOptions, TryLockError},
    io,
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

use super::beside;

/// Exclusive access to a snapshot, released on drop.
#[derive(Debug)]
pub struct Lock {
    /// Holds the lock until it is closed.
    _file: File,
}

/// Why a snapshot cannot be locked.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// Another process holds the lock.
    #[error("another process uses this snapshot: give each node a file of its own")]
    Taken,
    /// The file beside the snapshot cannot be created or locked.
    #[error("it cannot be locked with the file `….lock` beside it: {0}")]
    Io(#[from] io::Error),
}

impl Lock {
    /// Locks the snapshot at a path for this process; never waits.
    pub fn take(path: &Path) -> Result<Self, LockError> {
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(beside(path, "lock"))?;
        match file.try_lock() {
            Ok(()) => Ok(Self { _file: file }),
            Err(TryLockError::WouldBlock) => Err(LockError::Taken),
            Err(TryLockError::Error(error)) => Err(LockError::Io(error)),
        }
    }
}
