//! Watches files by polling, on every file system. Detects writes, renames into place, and the swapped symbolic links
//! of a Kubernetes ConfigMap.

use std::{
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tokio::{task, time};

/// How often the files are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The number of consecutive polls after which a missing file counts as deleted rather than being replaced.
const POLLS_UNTIL_MISSING: u32 = 6;

/// Identifies a version of a file, following symlinks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Stamp {
    device: u64,
    inode: u64,
    length: u64,
    modified: (i64, i64),
    /// Also changes with the file's owner and permissions, and when the file is moved.
    changed: (i64, i64),
}

/// Returns the files to watch; `None` if they cannot be listed.
type FileList = Arc<dyn Fn() -> Option<Vec<PathBuf>> + Send + Sync>;

/// Stats all files, returning `None` if any is missing.
async fn stamps(list: FileList) -> Option<Vec<Stamp>> {
    // One task for all files, since each task wakes another thread.
    task::spawn_blocking(move || list()?.iter().map(|path| stamp(path)).collect()).await.ok()?
}

fn stamp(path: &Path) -> Option<Stamp> {
    let file = path.metadata().ok()?;
    Some(Stamp {
        device: file.dev(),
        inode: file.ino(),
        length: file.len(),
        modified: (file.mtime(), file.mtime_nsec()),
        changed: (file.ctime(), file.ctime_nsec()),
    })
}

/// Watches files that belong together.
pub struct FileWatch {
    list: FileList,
    /// The last reported state, or `Some(None)` if a file was missing. Starts as `None` so that changes during startup
    /// are not missed.
    reported: Option<Option<Vec<Stamp>>>,
}

impl FileWatch {
    /// Watches these files.
    pub fn new(paths: &[&Path]) -> Self {
        let paths: Vec<_> = paths.iter().map(|path| path.to_path_buf()).collect();
        Self::of_list(move || Some(paths.clone()))
    }

    /// Watches a changing set of files. `list` is called on every poll and may block.
    pub fn of_list(list: impl Fn() -> Option<Vec<PathBuf>> + Send + Sync + 'static) -> Self {
        Self { list: Arc::new(list), reported: None }
    }

    /// Waits until the files have changed and then stayed stable for one poll, which usually avoids seeing a partial
    /// update. A missing file counts as a change only if it stays missing.
    pub async fn changed(&mut self) {
        let mut ticks = crate::clock::ticks(POLL_INTERVAL);
        let mut before = None;
        let mut stable_polls = 0;
        loop {
            if before.is_none() || before == self.reported {
                ticks.tick().await;
            } else {
                // The next tick may be near, and a change has to last for a whole period.
                time::sleep(POLL_INTERVAL).await;
            }
            let now = stamps(Arc::clone(&self.list)).await;
            stable_polls = if before.as_ref() == Some(&now) { stable_polls + 1 } else { 1 };
            let needed = if now.is_some() { 2 } else { POLLS_UNTIL_MISSING };
            if stable_polls >= needed && self.reported.as_ref() != Some(&now) {
                self.reported = Some(now);
                return;
            }
            before = Some(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{fs::Permissions, os::unix::fs::PermissionsExt as _};

    use tokio::fs;

    use super::*;

    #[tokio::test]
    async fn detects_permission_change() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("policies.toml");
        fs::write(&path, "policy = []").await.unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o000)).await.unwrap();
        let paths = [path.as_path()];
        let mut watch = FileWatch::new(&paths);
        watch.changed().await;
        fs::set_permissions(&path, Permissions::from_mode(0o644)).await.unwrap();
        time::timeout(Duration::from_secs(10), watch.changed()).await.expect("it is noticed");
    }

    #[tokio::test]
    async fn detects_deletion_and_recreation() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("policies.toml");
        fs::write(&path, "policy = []").await.unwrap();
        let paths = [path.as_path()];
        let mut watch = FileWatch::new(&paths);
        watch.changed().await;
        fs::remove_file(&path).await.unwrap();
        watch.changed().await;
        let again = time::timeout(POLL_INTERVAL * (POLLS_UNTIL_MISSING + 2), watch.changed()).await;
        assert!(again.is_err(), "it is reported once");
        fs::write(&path, "policy = []").await.unwrap();
        watch.changed().await;
    }
}
