//! Durable file operations.

use std::{
    fs::{self, File},
    io,
    path::Path,
};

/// Removes a file and syncs its directory, so that the removal survives power loss.
pub fn remove(path: &Path) -> io::Result<()> {
    fs::remove_file(path)?;
    File::open(directory_of(path))?.sync_all()
}

/// The directory that a file is in.
pub fn directory_of(path: &Path) -> &Path {
    match path.parent() {
        Some(directory) if !directory.as_os_str().is_empty() => directory,
        _ => Path::new("."),
    }
}
