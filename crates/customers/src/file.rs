//! Reads the rows of a CSV file.

use std::{io, path::Path};

use tidegate_text::{CsvReader, CsvRow, TextReader};

use crate::reading::{ReadError, Reading};

/// The maximum size of a file. It is read row by row.
const MAX_FILE_BYTES: u64 = 16 << 30;

impl Reading {
    /// Adds the header and the rows of a CSV file. Blocks.
    pub fn read_file(&mut self, path: &Path) -> Result<(), ReadError> {
        let failed = |error: io::Error| match error.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::FileTooLarge => {
                ReadError::Invalid(error.to_string())
            }
            _ => ReadError::Unavailable(error.to_string()),
        };
        // A name in another encoding must not keep the other rows from applying.
        let text = tidegate_text::open(path, MAX_FILE_BYTES).map(TextReader::lossy);
        let mut file = text.and_then(CsvReader::new).map_err(failed)?;
        let delimiter = char::from(file.delimiter());
        // Where the comma is the decimal mark, spreadsheets separate cells with semicolons.
        self.set_header(
            &file.header().iter().map(String::as_str).collect::<Vec<_>>(),
            delimiter == ',',
        )?;

        while let Some(CsvRow { line, fields, is_terminated }) = file.next_row().map_err(failed)? {
            // Two stray quotes swallow the rows between them, which would then count as deleted.
            let mut later_lines = fields.iter().flat_map(|field| field.split(['\n', '\r']).skip(1));
            if later_lines
                .any(|text| self.known_key(&text.split(delimiter).collect::<Vec<_>>()).is_some())
            {
                return Err(ReadError::Invalid(format!(
                    "line {line} has a value that contains other rows: close its quotes"
                )));
            }
            if is_terminated {
                self.add(&fields, Some(line))?;
            } else {
                self.unterminated = Some((fields.into_iter().map(String::from).collect(), line));
            }
        }
        Ok(())
    }
}
