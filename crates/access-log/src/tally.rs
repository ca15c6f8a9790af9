//! Counts unparsable lines. Real logs contain truncated lines and unrelated messages.

use std::fmt::Display;

use crate::LogError;

/// A log that has no usable line among this many is not read further.
const MAX_SKIPPED_AT_START: usize = 100_000;

/// Counts of the parsed and skipped lines in one file.
#[derive(Debug, Default)]
pub(crate) struct LineTally {
    read: usize,
    skipped: usize,
    /// The number of the first skipped line, and the reason.
    first: Option<String>,
}

impl LineTally {
    /// Counts the line with this number as read, or as skipped for the reason in `result`.
    pub(crate) fn count(&mut self, number: usize, result: Result<(), impl Display>) {
        match result {
            Ok(()) => self.read += 1,
            Err(reason) => {
                self.skipped += 1;
                self.first.get_or_insert_with(|| format!("line {number}: {reason:#}"));
            }
        }
    }

    pub(crate) const fn is_hopeless(&self) -> bool {
        self.read == 0 && self.skipped >= MAX_SKIPPED_AT_START
    }

    /// Returns a warning if any lines were skipped.
    ///
    /// # Errors
    ///
    /// Fails if more than 90% of the lines were skipped, which suggests a wrong format or column.
    pub(crate) fn warning(&self) -> Result<Option<String>, LogError> {
        let Some(first) = self.first.clone() else { return Ok(None) };
        if self.read == 0 {
            return Err(LogError::NoReadableLines { first });
        }
        let skipped = self.skipped;
        let error = LogError::SkippedLines { skipped, total: skipped + self.read, first };
        if skipped > 9 * self.read { Err(error) } else { Ok(Some(error.to_string())) }
    }
}
