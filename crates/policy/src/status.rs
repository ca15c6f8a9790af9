//! The response statuses that a billed limit does not charge for.

use core::{fmt, str::FromStr};

use bincode::{Decode, Encode};

/// One HTTP status, or a class such as `5xx`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum StatusPattern {
    /// All statuses with this first digit.
    Class(u8),
    /// One status.
    Code(u16),
}

/// The text is not a [`StatusPattern`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a status from \"300\" to \"599\", or one of \"3xx\", \"4xx\" and \"5xx\"")]
pub struct ParseStatusError;

impl StatusPattern {
    /// Whether it covers a status.
    pub fn matches(self, status: u16) -> bool {
        match self {
            Self::Class(digit) => status / 100 == u16::from(digit),
            Self::Code(code) => status == code,
        }
    }
}

impl FromStr for StatusPattern {
    type Err = ParseStatusError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.as_bytes() {
            [digit @ b'3'..=b'5', b'x' | b'X', b'x' | b'X'] => Ok(Self::Class(digit - b'0')),
            [b'3'..=b'5', _, _] => text.parse().map(Self::Code).map_err(|_| ParseStatusError),
            _ => Err(ParseStatusError),
        }
    }
}

impl fmt::Display for StatusPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Class(digit) => write!(f, "{digit}xx"),
            Self::Code(code) => write!(f, "{code}"),
        }
    }
}
