//! Counts the lines of a log that cannot be read. Real logs have lines that are cut off, and other messages.

use std::fmt::Display;

use crate::LogError;

/// The lines of one file that were read, and those that were skipped.
#[derive(Debug, Default)]
pub struct LineTally {
    read: usize,
    skipped: usize,
    /// The number of the first skipped line, and the reason.
    first: Option<String>,
}

impl LineTally {
    /// Counts the line with this number as read, or as skipped for the reason in `result`.
    pub fn count(&mut self, number: usize, result: Result<(), impl Display>) {
        match result {
            Ok(()) => self.read += 1,
            Err(reason) => {
                self.skipped += 1;
                self.first.get_or_insert_with(|| format!("line {number}: {reason:#}"));
            }
        }
    }

    /// How many lines were skipped.
    pub const fn skipped(&self) -> usize {
        self.skipped
    }

    /// A warning about the skipped lines, if there are any.
    ///
    /// # Errors
    ///
    /// More than nine lines in ten were skipped, so the format or a column is wrong.
    pub fn warning(&self) -> Result<Option<String>, LogError> {
        let Some(first) = self.first.clone() else { return Ok(None) };
        if self.read == 0 {
            return Err(LogError::NoReadableLines { first });
        }
        let skipped = self.skipped;
        let error = LogError::SkippedLines { skipped, total: skipped + self.read, first };
        if skipped > 9 * self.read { Err(error) } else { Ok(Some(error.to_string())) }
    }
}
