//! Reads the rows of a CSV file or a query.

use std::{path::Path, sync::Arc};

use tidegate_core::policy::PolicySet;
use tokio::task;

use super::{Directory, Reading, reading::Extent};
use crate::{config::CustomerSource, policies::SourceError};

#[cfg(feature = "postgres")]
pub(crate) use database::ChangeFeed;

#[cfg(feature = "postgres")]
mod database;

/// Reads all rows, and validates them against `policies`. Nothing changes until the result is committed.
pub async fn read_all(
    source: &CustomerSource,
    directory: &Arc<Directory>,
    policies: Arc<PolicySet>,
) -> Result<Reading, SourceError> {
    let reading = Reading::begin(directory, Extent::All, policies);
    match source {
        CustomerSource::File(path) => {
            let path = path.clone();
            in_background(reading, move |reading| read_file(&path, reading)).await
        }
        #[cfg(feature = "postgres")]
        CustomerSource::Postgres(queries) => database::read_all(queries, reading).await,
    }
}

/// Continues a read on a thread that serves no checks.
async fn in_background(
    mut reading: Reading,
    work: impl FnOnce(&mut Reading) -> Result<(), SourceError> + Send + 'static,
) -> Result<Reading, SourceError> {
    let continued = task::spawn_blocking(move || work(&mut reading).map(|()| reading));
    continued.await.map_err(|panic| SourceError::Wrong(panic.to_string()))?
}

fn read_file(path: &Path, reading: &mut Reading) -> Result<(), SourceError> {
    let failed = |error: csv::Error| match error.kind() {
        csv::ErrorKind::Io(error) => SourceError::Unreachable(error.to_string()),
        _ => SourceError::Wrong(format!("{error}: save it as CSV in UTF-8")),
    };
    let mut file = csv::ReaderBuilder::new().flexible(true).from_path(path).map_err(failed)?;
    reading.set_header(&file.headers().map_err(failed)?.iter().collect::<Vec<_>>())?;

    let mut record = csv::StringRecord::new();
    while file.read_record(&mut record).map_err(failed)? {
        let line = record.position().map(csv::Position::line);
        // An unclosed quote swallows the rows after it, which would then count as deleted.
        if record.as_slice().contains('\n') {
            let line = line.unwrap_or_default();
            return Err(SourceError::Wrong(format!(
                "line {line} has a value with a line break: close its quotes"
            )));
        }
        reading.add(&record.iter().collect::<Vec<_>>(), line)?;
    }
    Ok(())
}
