//! A bound on the size of a server's answers.
//!
//! The client library buffers an answer until it is complete, however long that takes. [`LimitedAnswers`] parses the
//! protocol (RESP2) on the way. It ends the connection before an answer grows longer than any valid one.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Values in one answer, at most. The longest answer is that of a transfer command: 64 operations, each with six
/// numbers for each region. There are 32 regions at a time, and more in a window in which they were changed.
const VALUES_MAX: usize = 65_536;
/// Digits of a length, at most.
const DIGITS_MAX: u32 = 10;

/// A stream that fails when an answer is too long.
pub(super) struct LimitedAnswers<S> {
    stream: S,
    meter: AnswerMeter,
}

impl<S> LimitedAnswers<S> {
    /// Accepts answers of at most `bytes_max` bytes.
    pub(super) fn new(stream: S, bytes_max: usize) -> Self {
        Self { stream, meter: AnswerMeter::new(bytes_max) }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for LimitedAnswers<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        let received = &buffer.filled()[before..];
        let is_fine = self.meter.follow(received);
        Poll::Ready(is_fine.map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why)))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for LimitedAnswers<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// The position of a stream within an answer, and how much longer the answer may become.
#[derive(Debug)]
struct AnswerMeter {
    bytes_max: usize,
    /// Bytes that this answer may still have.
    bytes_left: usize,
    /// Values that this answer may still announce.
    values_left: usize,
    /// Values of this answer that have not ended yet.
    open: usize,
    part: RespPart,
}

/// What the next byte belongs to.
#[derive(Debug, Clone, Copy)]
enum RespPart {
    /// The type of a value.
    Type,
    /// A line of text, or a number. `after_cr`: the byte before was a carriage return.
    Line { after_cr: bool },
    /// The length of a text or of an array.
    Length(RespLength),
    /// A text and its line end, of which `left` bytes are missing.
    Text { left: usize },
}

/// A length that is being read.
#[derive(Debug, Clone, Copy)]
struct RespLength {
    of_array: bool,
    /// A value that is absent has the length -1.
    negative: bool,
    digits: u32,
    number: usize,
    after_cr: bool,
}

impl AnswerMeter {
    const fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            bytes_left: bytes_max,
            values_left: VALUES_MAX,
            open: 1,
            part: RespPart::Type,
        }
    }

    /// Reads the next bytes of the stream. After an error the stream is unusable.
    fn follow(&mut self, mut bytes: &[u8]) -> Result<(), String> {
        while let [first, ..] = bytes {
            let taken = match self.part {
                RespPart::Type => {
                    self.charge(1)?;
                    self.part = part_after(*first)?;
                    1
                }
                RespPart::Line { after_cr } => {
                    let end = bytes.iter().position(|byte| *byte == b'\n');
                    let taken = end.map_or(bytes.len(), |end| end + 1);
                    self.charge(taken)?;
                    let text = &bytes[..end.unwrap_or(taken)];
                    let after_cr = text.last().map_or(after_cr, |last| *last == b'\r');
                    match end {
                        Some(_) if after_cr => self.end_value(),
                        // A line feed alone belongs to the line.
                        Some(_) => self.part = RespPart::Line { after_cr: false },
                        None => self.part = RespPart::Line { after_cr },
                    }
                    taken
                }
                RespPart::Length(length) => {
                    self.charge(1)?;
                    match length.followed_by(*first)? {
                        Some(more) => self.part = RespPart::Length(more),
                        None => self.begin(length)?,
                    }
                    1
                }
                RespPart::Text { left } => {
                    let taken = left.min(bytes.len());
                    match left - taken {
                        0 => self.end_value(),
                        left => self.part = RespPart::Text { left },
                    }
                    taken
                }
            };
            bytes = &bytes[taken..];
        }
        Ok(())
    }

    /// Continues after the length of a text or of an array.
    fn begin(&mut self, length: RespLength) -> Result<(), String> {
        let RespLength { of_array, negative, number, .. } = length;
        if negative && number != 1 {
            return Err("its answer has a length that is no number".into());
        }
        if negative || (of_array && number == 0) {
            self.end_value();
        } else if of_array {
            let left = self.values_left.checked_sub(number);
            self.values_left = left.ok_or_else(|| {
                format!(
                    "its answer has more than {VALUES_MAX} values, which no answer to a node has"
                )
            })?;
            self.open += number - 1;
            self.part = RespPart::Type;
        } else {
            let with_line_end = number + 2;
            self.charge(with_line_end)?;
            self.part = RespPart::Text { left: with_line_end };
        }
        Ok(())
    }

    /// Counts bytes of the answer, before they arrive where their number is known.
    fn charge(&mut self, bytes: usize) -> Result<(), String> {
        let left = self.bytes_left.checked_sub(bytes);
        self.bytes_left = left.ok_or_else(|| {
            format!(
                "its answer has more than {} bytes, which no answer to a node has",
                self.bytes_max
            )
        })?;
        Ok(())
    }

    fn end_value(&mut self) {
        self.open -= 1;
        self.part = RespPart::Type;
        if self.open == 0 {
            *self = Self::new(self.bytes_max);
        }
    }
}

/// What follows the first byte of a value.
fn part_after(kind: u8) -> Result<RespPart, String> {
    match kind {
        b'+' | b'-' | b':' => Ok(RespPart::Line { after_cr: false }),
        b'$' | b'*' => Ok(RespPart::Length(RespLength {
            of_array: kind == b'*',
            negative: false,
            digits: 0,
            number: 0,
            after_cr: false,
        })),
        _ => Err("its answer is not one of a Redis server".into()),
    }
}

impl RespLength {
    /// The length with one more byte, or nothing if that has ended it.
    fn followed_by(self, byte: u8) -> Result<Option<Self>, String> {
        let more = match byte {
            b'\n' if self.after_cr => return Ok(None),
            b'\r' if self.digits > 0 && !self.after_cr => Self { after_cr: true, ..self },
            b'-' if self.digits == 0 && !self.negative => Self { negative: true, ..self },
            b'0'..=b'9' if self.digits < DIGITS_MAX && !self.after_cr => Self {
                number: 10 * self.number + usize::from(byte - b'0'),
                digits: self.digits + 1,
                ..self
            },
            _ => return Err("its answer has a length that is no number".into()),
        };
        Ok(Some(more))
    }
}

/// The client library must find the same ends of answers. Otherwise a server could make it buffer more than the meter
/// counts.
#[cfg(any(test, feature = "fuzzing"))]
pub(super) fn fuzz(bytes: &[u8]) {
    use tokio_util::codec::Decoder as _;

    const BYTES_MAX: usize = 1_000;
    let mut meter = AnswerMeter::new(BYTES_MAX);
    let (mut library, mut buffer) = (redis::ValueCodec::default(), bytes::BytesMut::new());
    for byte in bytes {
        buffer.extend([byte]);
        // Either may find the answer malformed; then the connection ends.
        let (Ok(()), Ok(answer)) = (meter.follow(&[*byte]), library.decode(&mut buffer)) else {
            return;
        };
        let has_ended = meter.open == 1 && meter.bytes_left == BYTES_MAX;
        assert_eq!(answer.is_some(), has_ended, "{meter:?}");
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const BYTES_MAX: usize = 1_000;

    /// Feeds bytes to a meter in pieces of this length.
    fn follow(bytes: &[u8], piece: usize) -> Result<AnswerMeter, String> {
        let mut meter = AnswerMeter::new(BYTES_MAX);
        bytes.chunks(piece).try_for_each(|piece| meter.follow(piece))?;
        Ok(meter)
    }

    #[test]
    fn answers_that_servers_give_pass_however_many_there_are() {
        let answers = "+OK\r\n-ERR no\nsuch\rthing\r\n:-7\r\n$-1\r\n$4\r\n\r\n*9\r\n*-1\r\n*0\r\n\
                       *2\r\n*1\r\n:1\r\n$0\r\n\r\n";
        for piece in [1, 2, 3, 7, 10_000] {
            let meter = follow(answers.repeat(100).as_bytes(), piece).expect("all are short");
            assert_eq!((meter.open, meter.bytes_left), (1, BYTES_MAX), "{meter:?}");
        }
    }

    #[test]
    fn an_answer_is_refused_before_it_is_longer_than_any() {
        let line = format!("-ERR {}", "forged\n".repeat(200));
        let many = format!("*{}\r\n", VALUES_MAX + 1);
        let nested = "*30000\r\n".repeat(3);
        for (answer, why) in [
            ("$3000000000\r\n", "1000 bytes"),
            ("$99999999999999999999\r\n", "no number"),
            (&line, "1000 bytes"),
            (&many, "values"),
            (&nested, "values"),
            ("$5\r7\n", "no number"),
            ("$\r\n", "no number"),
            ("$-0\r\n", "no number"),
            ("%1\r\n", "not one of a Redis server"),
            ("\x15\x03\x01", "not one of a Redis server"),
            ("HTTP/1.1 400", "not one of a Redis server"),
        ] {
            for piece in [1, 10_000] {
                let message = follow(answer.as_bytes(), piece).expect_err(answer);
                assert!(message.contains(why), "{answer:?}: {message}");
            }
        }
    }

    proptest! {
        #[test]
        fn the_client_library_finds_the_same_ends(
            answers in prop::collection::vec("[+:$*-]([0-9]|-1|-0|x|\r|\n|\r\n){0,6}\r\n", 0..6),
        ) {
            fuzz(answers.concat().as_bytes());
        }
    }
}
