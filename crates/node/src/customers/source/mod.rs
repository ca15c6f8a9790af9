//! Reads the rows of a CSV file or a query.

use std::{io, path::Path, sync::Arc};

use futures_util::future::BoxFuture;
use tidegate_text::{CsvReader, CsvRow, TextReader};
use tokio::task;

use super::{Directory, Needs, Reading, reading::Extent};
use crate::{config::CustomerSource, policies::SourceError};

#[cfg(feature = "postgres")]
pub(crate) use database::{ChangeFeed, Replay};

#[cfg(feature = "postgres")]
mod database;
#[cfg(feature = "postgres")]
mod types;

/// The maximum size of a file. It is read row by row.
const MAX_FILE_BYTES: u64 = 16 << 30;

/// Reads all rows, and validates them for `needs`. Nothing changes until the result is committed.
pub fn read_all<'a>(
    source: &'a CustomerSource,
    directory: &'a Arc<Directory>,
    needs: Arc<Needs>,
) -> BoxFuture<'a, Result<Reading, SourceError>> {
    Box::pin(async move {
        let reading = Reading::begin(directory, Extent::All, needs);
        match source {
            CustomerSource::File(path) => {
                let path = path.clone();
                in_background(reading, move |reading| read_file(&path, reading)).await
            }
            #[cfg(feature = "postgres")]
            CustomerSource::Postgres(queries) => database::read_all(queries, reading).await,
        }
    })
}

/// Continues a read on a thread that serves no checks.
async fn in_background(
    mut reading: Reading,
    work: impl FnOnce(&mut Reading) -> Result<(), SourceError> + Send + 'static,
) -> Result<Reading, SourceError> {
    let continued = task::spawn_blocking(move || work(&mut reading).map(|()| reading));
    continued.await.map_err(|panic| SourceError::Wrong(panic.to_string()))?
}

pub(super) fn read_file(path: &Path, reading: &mut Reading) -> Result<(), SourceError> {
    let failed = |error: io::Error| match error.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::FileTooLarge => {
            SourceError::Wrong(error.to_string())
        }
        _ => SourceError::Unreachable(error.to_string()),
    };
    // A name in another encoding must not keep the other rows from applying.
    let text = tidegate_text::open(path, MAX_FILE_BYTES).map(TextReader::lossy);
    let mut file = text.and_then(CsvReader::new).map_err(failed)?;
    let delimiter = char::from(file.delimiter());
    // Where the comma is the decimal mark, spreadsheets separate cells with semicolons.
    reading.set_header(
        &file.header().iter().map(String::as_str).collect::<Vec<_>>(),
        delimiter == ',',
    )?;

    while let Some(CsvRow { line, fields, is_terminated }) = file.next_row().map_err(failed)? {
        // Two stray quotes swallow the rows between them, which would then count as deleted.
        let mut later_lines = fields.iter().flat_map(|field| field.split(['\n', '\r']).skip(1));
        if later_lines
            .any(|text| reading.known_key(&text.split(delimiter).collect::<Vec<_>>()).is_some())
        {
            return Err(SourceError::Wrong(format!(
                "line {line} has a value that contains other rows: close its quotes"
            )));
        }
        if is_terminated {
            reading.add(&fields, Some(line))?;
        } else {
            reading.unterminated = Some((fields.into_iter().map(String::from).collect(), line));
        }
    }
    Ok(())
}
