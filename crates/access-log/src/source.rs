//! Opens a log: a file or standard input, plain or compressed with gzip.

use std::{
    fs::File,
    io::{self, Cursor, Read},
    path::Path,
};

use flate2::read::MultiGzDecoder;
use tidegate_text::TextReader;

/// The maximum size of a log, after decompression.
const MAX_BYTES: u64 = 64 << 30;
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// Opens a log as text. The path `-` is standard input.
pub fn open(path: &Path) -> io::Result<TextReader<Box<dyn Read>>> {
    let mut source: Box<dyn Read> =
        if path == "-" { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };

    let mut start = Vec::new();
    source.by_ref().take(GZIP_MAGIC.len() as u64).read_to_end(&mut start)?;
    let is_compressed = start == GZIP_MAGIC;
    source = Box::new(Cursor::new(start).chain(source));
    if is_compressed {
        source = Box::new(Gzip(MultiGzDecoder::new(source)));
    }
    Ok(TextReader::new(source).with_max_bytes(MAX_BYTES))
}

/// Makes damage end the read. A line with invalid text is only skipped, and its error could be of the same kind.
struct Gzip<R>(MultiGzDecoder<R>);

impl<R: Read> Read for Gzip<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let damaged =
            |error| io::Error::other(format!("the gzip data is cut off or damaged: {error}"));
        self.0.read(into).map_err(damaged)
    }
}
