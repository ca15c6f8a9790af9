//! The configuration format of envoyproxy/ratelimit, as decoded from YAML or built from an xDS resource.

use alloc::{boxed::Box, format, string::String, vec::Vec};
use std::{panic, thread};

use serde::{Deserialize, de::IgnoredAny};
use serde_saphyr::{
    DuplicateKeyPolicy, Error, MessageFormatter, Options, Spanned, UserMessageFormatter,
};

use crate::{MAX_ATTRIBUTES, PolicyError, error::QuotedText, suggest::choices};

/// The maximum number of keys and values in a file. Expanded aliases count, since a short text can multiply them.
const MAX_NODES: usize = 8_000_000;
/// Each level of descriptors is a list and a mapping. The rest is for the innermost `rate_limit`.
const MAX_DEPTH: usize = 2 * MAX_ATTRIBUTES + 8;
/// At that depth, an unoptimized decoder needs about 4 MB of stack, twice what a thread has by default.
const DECODER_STACK_BYTES: usize = 16 << 20;

/// A value with its line in the source. `From<T>` is for sources that have no lines.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(from = "Spanned<T>")]
pub struct Located<T> {
    pub(super) line: usize,
    pub(super) value: T,
}

impl<T> From<Spanned<T>> for Located<T> {
    fn from(spanned: Spanned<T>) -> Self {
        Self { line: spanned.defined.line() as usize, value: spanned.value }
    }
}

impl<T> From<T> for Located<T> {
    fn from(value: T) -> Self {
        Self { line: 0, value }
    }
}

/// One file or xDS resource, before validation.
pub type DescriptorDocument = Located<Box<DescriptorTable>>;

/// Any mapping in a descriptor file: the top level, a descriptor, a `rate_limit`, or an element of `replaces`.
///
/// They share a type because envoyproxy/ratelimit accepts every field in every mapping, and files in use rely on that.
/// Validation warns about misplaced fields.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
#[expect(missing_docs, reason = "docs/reference/envoy-descriptors.md describes the fields")]
pub struct DescriptorTable {
    pub domain: Option<Located<String>>,
    pub descriptors: Option<Located<Vec<Located<Box<Self>>>>>,

    pub key: Option<Located<String>>,
    pub value: Option<Located<String>>,
    pub rate_limit: Option<Located<Box<Self>>>,
    pub shadow_mode: Option<Located<bool>>,
    pub quota_mode: Option<Located<bool>>,
    pub share_threshold: Option<Located<bool>>,
    pub value_to_metric: Option<Located<bool>>,
    pub detailed_metric: Option<Located<bool>>,
    pub metadata: Option<Located<IgnoredAny>>,

    pub unit: Option<Located<String>>,
    pub requests_per_unit: Option<Located<u64>>,
    pub unlimited: Option<Located<bool>>,
    pub name: Option<Located<String>>,
    pub replaces: Option<Located<Vec<Located<Box<Self>>>>>,
}

impl DescriptorDocument {
    /// Decodes one YAML document, with anchors and merge keys. Of two equal keys, the last one counts.
    ///
    /// # Errors
    ///
    /// The first syntax error, unknown field or value of the wrong type, a second document, or excessive size.
    pub fn from_yaml(text: &str) -> Result<Self, PolicyError> {
        let mut documents = decode(text)?;
        if let Some(second) = documents.get(1) {
            let message = "a second document begins here: give it a file of its own";
            return Err(PolicyError::at(second.line, message.into()));
        }
        Ok(documents.pop().unwrap_or_else(|| Self { line: 1, value: Box::default() }))
    }
}

/// Decodes on a separate thread, so that no file can overflow the caller's stack.
fn decode(text: &str) -> Result<Vec<DescriptorDocument>, PolicyError> {
    let decode = || {
        serde_saphyr::from_multiple_with_options(text, options())
            .map_err(|error| decoding_error(&error))
    };
    thread::scope(|scope| {
        thread::Builder::new()
            .stack_size(DECODER_STACK_BYTES)
            .spawn_scoped(scope, decode)
            .map_err(|error| PolicyError::at(0, format!("cannot start a thread: {error}")))?
            .join()
            .unwrap_or_else(|payload| panic::resume_unwind(payload))
    })
}

fn options() -> Options {
    serde_saphyr::options! {
        duplicate_keys: DuplicateKeyPolicy::LastWins,
        // YAML parsers disagree on whether 010 is octal, so it is not accepted as a number.
        leading_zero_numbers_as_strings: true,
        with_snippet: false,
        // The defaults reject generated files in which thousands of descriptors share one anchor.
        alias_limits: serde_saphyr::alias_limits! { max_total_replayed_events: MAX_NODES / 2 },
        budget: serde_saphyr::budget! {
            max_depth: MAX_DEPTH,
            max_nodes: MAX_NODES,
            max_events: MAX_NODES,
            max_aliases: MAX_NODES,
            max_anchors: MAX_NODES,
            max_merge_keys: MAX_NODES,
            enforce_alias_anchor_ratio: false,
        },
    }
}

fn decoding_error(error: &Error) -> PolicyError {
    let line = error.location().map_or(0, |location| location.line() as usize);
    match error {
        Error::AliasError { error, .. } if error.location().is_some() => decoding_error(error),
        Error::SerdeUnknownField { field, expected, .. } => PolicyError {
            line,
            location: format!("field {}", QuotedText(field)),
            message: format!("unknown; {}", choices(field, expected)),
        },
        _ => PolicyError::at(line, error_message(error)),
    }
}

/// Replaces the decoder's message where that does not say what to write.
fn error_message(error: &Error) -> String {
    let message = match error {
        Error::InvalidScalar { ty: "u64", .. } => {
            "expected a whole number without quotes or leading zeros"
        }
        Error::InvalidScalar { ty: "boolean", .. } => "expected true or false, without quotes",
        Error::Unexpected { expected: "string scalar", .. } => {
            "expected a string. Is this a template that was not filled in?"
        }
        Error::Unexpected { expected: "sequence start", .. } => {
            "expected a list: begin each element with \"- \""
        }
        Error::Unexpected { expected: "mapping start", .. } => {
            "expected a table of fields, such as \"key: user\" or \"unit: minute\""
        }
        _ => return UserMessageFormatter.format_message(error).replace('\n', " "),
    };
    message.into()
}
