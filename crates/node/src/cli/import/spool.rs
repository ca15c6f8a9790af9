//! Holds the rows of an import between its passes. The input may be a pipe, or change meanwhile, so it is read once.

use std::{
    io::{self, BufRead as _, BufReader, BufWriter, Seek as _, Write as _},
    iter,
};

use tempfile::SpooledTempFile;
use tidegate_limiter::fleet::MAX_IMPORT_ROWS;

/// More rows go to a temporary file, which has no name and so never outlives the process.
const MAX_MEMORY_BYTES: usize = 32 << 20;
/// The maximum batch size. A batch's labels must also fit in one peer message.
pub(super) const MAX_BATCH_BYTES: usize = 60 << 10;

/// A row, and the number of its line in the input.
#[derive(Debug)]
pub(super) struct Line {
    pub(super) number: u64,
    pub(super) json: String,
}

/// Rows in the order in which they were added.
#[derive(Debug)]
pub(super) struct Spool {
    file: BufWriter<SpooledTempFile>,
    pub(super) len: usize,
    pub(super) first_number: Option<u64>,
}

impl Default for Spool {
    fn default() -> Self {
        // The image has no temporary directory, and the chart's file system is read-only.
        let in_memory = if tempfile::tempfile().is_ok() { MAX_MEMORY_BYTES } else { usize::MAX };
        let file = BufWriter::new(SpooledTempFile::new(in_memory));
        Self { file, len: 0, first_number: None }
    }
}

impl Spool {
    pub(super) fn push(&mut self, Line { number, json }: &Line) -> io::Result<()> {
        self.len += 1;
        self.first_number.get_or_insert(*number);
        writeln!(self.file, "{number} {json}").map_err(|error| with_advice(&error))
    }

    /// Reads all rows, in batches that fit into one request. No row may be added afterwards.
    pub(super) fn batches(&mut self) -> io::Result<impl Iterator<Item = io::Result<Vec<Line>>>> {
        self.file.rewind().map_err(|error| with_advice(&error))?;
        let mut lines = BufReader::new(self.file.get_mut()).lines().map(parse).peekable();
        Ok(iter::from_fn(move || {
            let mut bytes = 0;
            let mut fits = |line: &io::Result<Line>| {
                bytes += line.as_ref().map_or(0, |line| line.json.len());
                bytes <= MAX_BATCH_BYTES
            };
            lines.peek()?;
            Some(iter::from_fn(|| lines.next_if(&mut fits)).take(MAX_IMPORT_ROWS).collect())
        }))
    }
}

fn parse(text: io::Result<String>) -> io::Result<Line> {
    let text = text?;
    let (number, json) = text.split_once(' ').ok_or(io::ErrorKind::InvalidData)?;
    Ok(Line { number: number.parse().map_err(io::Error::other)?, json: json.into() })
}

fn with_advice(error: &io::Error) -> io::Error {
    let message = format!(
        "its rows do not fit into a temporary file ({error}): set TMPDIR to a writable directory with enough space"
    );
    io::Error::other(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_come_back_in_order_and_in_bounded_batches_also_from_disk() {
        let mut spool = Spool::default();
        let json = |number: u64| "x".repeat(if number < 1_000 { 10 } else { 20_000 });
        for number in 0..3_000 {
            spool.push(&Line { number, json: json(number) }).unwrap();
        }
        assert!(spool.file.get_ref().is_rolled());

        for _pass in 0..2 {
            let mut next = 0;
            for batch in spool.batches().unwrap().map(Result::unwrap) {
                assert!((1..=MAX_IMPORT_ROWS).contains(&batch.len()));
                assert!(batch.iter().map(|line| line.json.len()).sum::<usize>() <= MAX_BATCH_BYTES);
                for line in batch {
                    assert_eq!((line.number, line.json), (next, json(next)));
                    next += 1;
                }
            }
            assert_eq!(next, 3_000);
        }
    }
}
