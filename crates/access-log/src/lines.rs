//! Reads a log line by line, and skips the lines that cannot be used.

use std::{
    fmt::Display,
    io::{self, BufRead, ErrorKind, Read as _},
};

use crate::{LogError, LogFormat, LogLine, tally::LineTally};

const MAX_LINE_BYTES: usize = 1 << 20;

/// The lines of one log.
#[derive(Debug)]
pub struct LogLines<R> {
    text: R,
    format: LogFormat,
    line: Vec<u8>,
    number: usize,
    tally: LineTally,
}

impl<R: BufRead> LogLines<R> {
    /// Reads `text`, which usually comes from [`open`](crate::open).
    pub fn new(text: R, format: LogFormat) -> Self {
        Self { text, format, line: Vec::new(), number: 0, tally: LineTally::default() }
    }

    /// Returns what `parse` makes of the next line that it accepts, or `None` at the end of the log. A log that begins
    /// with very many unusable lines ends there.
    pub fn next_with<T, E: Display + From<LogError>>(
        &mut self,
        mut parse: impl FnMut(&LogLine<'_>) -> Result<T, E>,
    ) -> io::Result<Option<T>> {
        while let Some(read) = self.read_line()? {
            let text =
                read.and_then(|()| str::from_utf8(&self.line).map_err(|_| LogError::NotText));
            if text
                .as_ref()
                .is_ok_and(|text| text.trim().is_empty() || self.format.take_header(text))
            {
                continue;
            }
            let line = text.and_then(|text| self.format.read(text.trim_end()));
            let parsed = line.map_err(E::from).and_then(|line| parse(&line));
            self.tally.count(self.number, parsed.as_ref().map(drop));
            if let Ok(parsed) = parsed {
                return Ok(Some(parsed));
            }
            if self.tally.is_hopeless() {
                break;
            }
        }
        Ok(None)
    }

    /// Returns a warning if any lines were skipped, and fails if over 90% were, which suggests a wrong format.
    pub fn warning(&self) -> Result<Option<String>, LogError> {
        self.tally.warning()
    }

    /// Reads one line, and says whether it is usable. Paths and user agents may have any bytes and any length.
    fn read_line(&mut self) -> io::Result<Option<Result<(), LogError>>> {
        self.line.clear();
        self.number += 1;
        let mut result = Ok(());
        loop {
            let room = (MAX_LINE_BYTES - self.line.len()) as u64;
            match self.text.by_ref().take(room).read_until(b'\n', &mut self.line) {
                Err(error) if error.kind() == ErrorKind::InvalidData => {
                    result = Err(LogError::NotText);
                }
                Err(error) => return Err(error),
                Ok(_) if self.line.len() == MAX_LINE_BYTES && !self.line.ends_with(b"\n") => {
                    result = Err(LogError::LineTooLong(MAX_LINE_BYTES));
                    self.line.clear();
                }
                Ok(_) => return Ok((!self.line.is_empty() || result.is_err()).then_some(result)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tidegate_text::TextReader;

    use super::*;

    #[test]
    fn skips_only_the_unusable_lines() {
        let long = format!("3 {}\n", "x ".repeat(MAX_LINE_BYTES));
        let bytes =
            [b"\xef\xbb\xbf1 a\r\n\n2 \xff\xfe b\n", long.as_bytes(), b"truncated\n4 d"].concat();
        let mut lines = LogLines::new(TextReader::new(&*bytes), "$msec $key".parse().unwrap());

        let mut next = || lines.next_with(|line| line.column("msec").map(String::from)).unwrap();
        assert_eq!([next(), next(), next()], [Some("1".into()), Some("4".into()), None]);
        let warning = lines.warning().unwrap().unwrap();
        assert!(
            warning.contains("3 of 5") && warning.contains("line 3: invalid bytes"),
            "{warning}"
        );
    }
}
