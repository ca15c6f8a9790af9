//! Extracts tokens from headers and detects non-canonical encodings.
//!
//! Many libraries tolerate padding, trailing bits or stray characters. If such a token were treated as absent, a
//! blocked user would be limited by IP address instead and could still reach the service.

use base64::{
    Engine as _, alphabet,
    engine::{
        GeneralPurpose,
        general_purpose::{NO_PAD, URL_SAFE_NO_PAD},
    },
};
use serde_json::{Map, Value};

/// A base64url decoder that ignores trailing bits.
const LENIENT: GeneralPurpose =
    GeneralPurpose::new(&alphabet::URL_SAFE, NO_PAD.with_decode_allow_trailing_bits(true));
/// Shorter claims have no room for `exp`. Skipping them keeps a header full of dots cheap.
const MIN_CLAIMS_DIGITS: usize = 20;

/// Extracts the token from a header value: the text after `Bearer`, a JWT after another scheme, or a bare value.
pub(crate) fn token_in(value: &str) -> Option<&str> {
    let value = value.trim();
    let Some((scheme, token)) = value.split_once(' ') else { return Some(value) };
    let token = token.trim_start();
    // Many services take the second word, whatever the first is. A first word with a dot may be a token itself.
    let is_token =
        scheme.eq_ignore_ascii_case("Bearer") || (!scheme.contains('.') && is_canonical(token));
    is_token.then_some(token)
}

/// Whether a header value contains JWT claims but is not canonically encoded per RFC 7515.
pub(crate) fn is_noncanonical(value: &str) -> bool {
    let Some((before_last_dot, _)) = value.rsplit_once('.') else { return false };
    let mut between_dots = before_last_dot.split('.').skip(1);
    !token_in(value).is_some_and(is_canonical)
        && between_dots.any(|part| part.len() >= MIN_CLAIMS_DIGITS && is_json_object(part))
}

/// Whether `token` has three strict base64url parts, the first of which is a JSON header.
fn is_canonical(token: &str) -> bool {
    let parts: Vec<_> = token.splitn(4, '.').collect();
    parts.len() == 3
        && parts.iter().all(|part| URL_SAFE_NO_PAD.decode(part).is_ok())
        && is_json_object(parts[0])
}

/// Whether a lenient decoder finds a JSON object in a token segment.
fn is_json_object(part: &str) -> bool {
    let digit = |byte: u8| match byte {
        b'+' | b'-' => Some(b'-'),
        b'/' | b'_' => Some(b'_'),
        _ => byte.is_ascii_alphanumeric().then_some(byte),
    };
    let digits: Vec<u8> = part.bytes().filter_map(digit).collect();
    let json = LENIENT.decode(digits).unwrap_or_default();
    serde_json::from_slice::<Map<String, Value>>(&json).is_ok()
}
