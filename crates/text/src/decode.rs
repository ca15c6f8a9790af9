//! Turns a file into text: UTF-8, unless a byte order mark says that it is UTF-16.

use std::{
    fmt,
    fs::File,
    io::{self, BufRead, BufReader, ErrorKind, Read},
    mem,
    ops::Range,
    path::Path,
};

use encoding_rs::{Decoder, DecoderResult, UTF_8};

const BUFFER_BYTES: usize = 8 << 10;

/// Reads a whole file. See [`open`].
pub fn read(path: impl AsRef<Path>, max_bytes: u64) -> io::Result<String> {
    io::read_to_string(open(path, max_bytes)?)
}

/// Opens a file. One of more than `max_bytes` is refused before it is read, and a pipe once it exceeds them.
pub fn open(path: impl AsRef<Path>, max_bytes: u64) -> io::Result<TextReader<File>> {
    let file = File::open(path)?;
    let metadata = file.metadata()?;
    if metadata.is_file() && metadata.len() > max_bytes {
        return Err(too_large(max_bytes));
    }
    Ok(TextReader::new(file).with_max_bytes(max_bytes))
}

/// Decodes the contents of a file.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    io::read_to_string(TextReader::new(bytes))
}

fn too_large(max_bytes: u64) -> io::Error {
    io::Error::new(ErrorKind::FileTooLarge, format!("it has more than {max_bytes} bytes"))
}

/// Yields UTF-8 without a byte order mark.
///
/// Invalid bytes cause an [`ErrorKind::InvalidData`] that names their line. A further read continues after them.
pub struct TextReader<R> {
    source: BufReader<R>,
    decoder: Decoder,
    buffer: Vec<u8>,
    unread: Range<usize>,
    /// Whether invalid bytes follow the unread text.
    is_malformed: bool,
    is_finished: bool,
    is_lossy: bool,
    line_breaks: usize,
    bytes_read: u64,
    max_bytes: u64,
}

impl<R: Read> TextReader<R> {
    /// Decodes a source of any length.
    pub fn new(source: R) -> Self {
        Self {
            source: BufReader::new(source),
            decoder: UTF_8.new_decoder(),
            buffer: vec![0; BUFFER_BYTES],
            unread: 0..0,
            is_malformed: false,
            is_finished: false,
            is_lossy: false,
            line_breaks: 0,
            bytes_read: 0,
            max_bytes: u64::MAX,
        }
    }

    /// Fails once the source has exceeded this length.
    #[must_use]
    pub fn with_max_bytes(self, max_bytes: u64) -> Self {
        Self { max_bytes, ..self }
    }

    /// Yields U+FFFD for invalid bytes, instead of an error.
    #[must_use]
    pub fn lossy(self) -> Self {
        Self { is_lossy: true, ..self }
    }

    fn decode_more(&mut self) -> io::Result<()> {
        if mem::take(&mut self.is_malformed) {
            if self.is_lossy {
                self.unread = 0..char::REPLACEMENT_CHARACTER.encode_utf8(&mut self.buffer).len();
                return Ok(());
            }
            let (line, encoding) = (self.line_breaks + 1, self.decoder.encoding().name());
            let message = format!("line {line} is not valid {encoding}: save the file as UTF-8");
            return Err(io::Error::new(ErrorKind::InvalidData, message));
        }

        let bytes = self.source.fill_buf()?;
        let is_last = bytes.is_empty();
        let (result, read, written) =
            self.decoder.decode_to_utf8_without_replacement(bytes, &mut self.buffer, is_last);
        self.source.consume(read);
        self.bytes_read += read as u64;
        if self.bytes_read > self.max_bytes {
            return Err(too_large(self.max_bytes));
        }

        self.unread = 0..written;
        self.line_breaks += self.buffer[..written].split(|byte| *byte == b'\n').count() - 1;
        self.is_malformed = matches!(result, DecoderResult::Malformed(..));
        self.is_finished = is_last && result == DecoderResult::InputEmpty;
        Ok(())
    }
}

impl<R: Read> BufRead for TextReader<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.unread.is_empty() && !self.is_finished {
            self.decode_more()?;
        }
        Ok(&self.buffer[self.unread.clone()])
    }

    fn consume(&mut self, amount: usize) {
        self.unread.start += amount;
    }
}

impl<R: Read> Read for TextReader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let length = self.fill_buf()?.read(into)?;
        self.consume(length);
        Ok(length)
    }
}

/// Omits the text, which may be a secret.
impl<R> fmt::Debug for TextReader<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TextReader")
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn every_marked_encoding_gives_the_same_text(part in "a\\PC{0,20}\r?\n?", times in 1..900_usize) {
            let text = part.repeat(times);
            let marked = format!("\u{feff}{text}");
            let wide = |order: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(order).collect();
            for bytes in [text.clone().into(), marked.clone().into(), wide(u16::to_le_bytes), wide(u16::to_be_bytes)] {
                let bytes: Vec<u8> = bytes;
                prop_assert_eq!(&decode(&bytes).unwrap(), &text);
            }
        }
    }

    #[test]
    fn refuses_invalid_bytes_and_names_their_line() {
        for (bytes, expected) in [
            (&b"a\nb\nM\xfcller\n"[..], "line 3 is not valid UTF-8"),
            (b"a\n\xc3", "line 2 is not valid UTF-8"),
            (b"\xff\xfea\0\n\0\0\xd8a\0", "line 2 is not valid UTF-16LE"),
        ] {
            let error = decode(bytes).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn refuses_a_file_or_a_stream_past_its_limit() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "12345").unwrap();
        assert_eq!(read(&file, 5).unwrap(), "12345");
        assert_eq!(open(&file, 4).unwrap_err().kind(), ErrorKind::FileTooLarge);
        assert_eq!(read("/dev/zero", 100_000).unwrap_err().kind(), ErrorKind::FileTooLarge);
    }
}
