//! Parsed request attributes.

use std::borrow::Cow;

use tidegate_limiter::bounds::MAX_NAME_BYTES;

/// Name-value pairs, borrowed from the request unless they needed decoding.
pub(crate) type AttributePairs<'a> = Vec<(Cow<'a, str>, Cow<'a, str>)>;

/// Borrows the pairs in the form that the limiter expects.
pub(crate) fn borrowed<'p>(pairs: &'p AttributePairs<'_>) -> Vec<(&'p str, &'p str)> {
    pairs.iter().map(|(name, value)| (&**name, &**value)).collect()
}

/// The start of `text`, for error messages: at most [`MAX_NAME_BYTES`] bytes, in whole characters.
pub(super) fn excerpt(text: &str) -> &str {
    let longest = text.len().min(MAX_NAME_BYTES);
    let end = (0..=longest).rev().find(|end| text.is_char_boundary(*end)).unwrap_or(0);
    &text[..end]
}
