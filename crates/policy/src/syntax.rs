//! Bounds, names and percentages, which policy files share with requests and node settings.

use alloc::{format, string::String};

use tidegate_model::time::Micros;

use crate::error::QuotedText;

/// The longest policy file, in bytes.
pub const MAX_FILE_BYTES: usize = 16 << 20;
/// The maximum number of policies in a file.
pub const MAX_POLICIES: usize = 1_000;
/// The maximum number of limits in a policy or a check.
pub const MAX_LIMITS: usize = 16;
/// The maximum number of attributes in a `match`, a `key` or a request.
pub const MAX_ATTRIBUTES: usize = 32;
/// The maximum length of an attribute name, in bytes.
pub const MAX_ATTRIBUTE_BYTES: usize = 64;
/// The longest `wait` of a limit.
pub const MAX_WAIT: Micros = Micros::from_secs(5);
/// The maximum length of a policy or limit name.
pub const MAX_NAME_CHARS: usize = 64;

/// Text that is not a valid name or percentage.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SyntaxError {
    /// An invalid policy, limit or unit name.
    #[error("{} is not a name: use 1 to {MAX_NAME_CHARS} letters, digits, \"-\", \"_\" or \".\"", QuotedText(.0))]
    Name(String),
    /// An invalid percentage.
    #[error("{} is not a percentage such as \"2%\": write \"0.0001%\" to \"100%\"", QuotedText(.0))]
    Percentage(String),
}

pub(super) fn check_name(name: &str) -> Result<(), SyntaxError> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if (1..=MAX_NAME_CHARS).contains(&name.len()) && name.chars().all(is_plain) {
        return Ok(());
    }
    Err(SyntaxError::Name(name.into()))
}

/// Reads a percentage such as `"2%"` or `"0.25%"`, in millionths: 1 to 1,000,000. The error says what to write.
pub fn parse_percent(text: &str) -> Result<u32, SyntaxError> {
    parse_millionths(text)
        .filter(|parsed| (1..=1_000_000).contains(parsed))
        .ok_or_else(|| SyntaxError::Percentage(text.into()))
}

/// Reads a percentage with at most four decimals, in millionths. It may be 0, or above 100%.
pub fn parse_millionths(text: &str) -> Option<u32> {
    let number = text.strip_suffix('%')?;
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let digits = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    if !digits(whole) || !digits(fraction) || fraction.len() > 4 {
        return None;
    }
    format!("{whole}{fraction:0<4}").parse().ok()
}

/// Writes millionths as [`parse_percent`] reads them.
pub fn percent_text(millionths: u32) -> String {
    format!("{}%", f64::from(millionths) / 1e4)
}
