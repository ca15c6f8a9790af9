//! Writes the caches of policies and rows, and explains a failure to operators.

use std::{io, path::Path};

use crate::policies::{ClientTable, cache, rollout::Rollout, row_cache::RowCache};

/// Writes the cache, returning an error message on failure. The policies stay active either way.
pub(super) fn write_cache(path: Option<&Path>, rollout: &Rollout) -> Option<String> {
    Some(cache_failure(path?, &cache::write(path?, rollout).err()?))
}

/// Writes the row cache, returning an error message on failure.
pub(super) fn write_rows(
    file: Option<&mut RowCache>,
    table: Option<&ClientTable>,
) -> Option<String> {
    let file = file?;
    let error = file.write(&table?.rows).err()?;
    Some(cache_failure(&file.path, &error))
}

fn cache_failure(path: &Path, error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::InvalidData {
        return format!(
            "cannot read the policy cache {}, so it is left as it is and a restart needs the policy source: move the \
             file away, and send the node SIGHUP",
            path.display()
        );
    }
    let reason = format!(
        "cannot write {}, so a restart needs the policy source: {}. Make its folder writable, or set \
         `policies.cache` to a file in another one",
        path.display(),
        error.kind()
    );
    reason
}
