//! Files that tests write.

use std::{fs, path::PathBuf};

/// Creates a scratch directory for `test`.
pub(crate) fn dir(test: &str) -> PathBuf {
    let dir = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(test);
    fs::create_dir_all(&dir).expect("a writable folder");
    dir
}
