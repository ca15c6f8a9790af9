//! Files that tests write.

use std::{fs, path::PathBuf};

/// A folder of this test's own.
pub(crate) fn dir(test: &str) -> PathBuf {
    let dir = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(test);
    fs::create_dir_all(&dir).expect("a writable folder");
    dir
}
