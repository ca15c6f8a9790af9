//! Reads headers that must have a single unambiguous value.

use std::borrow::Cow;

use axum::http::header::AUTHORIZATION;
use percent_encoding::percent_encode_byte;
use tidegate_core::policy::{BEARER, normal_host, split_credential};
use tidegate_limiter::telemetry::HeaderMeaning;
use tidegate_listener::{problem::FieldErrors, request::HeaderList};

use crate::jwt::{is_noncanonical, token_in};

/// The error for repeated headers that a gateway has joined with a comma.
const JOINED: &str = "has a comma, as if it was given twice, so its value is ambiguous";

/// A copy of a request's headers, in which the bytes that are not UTF-8 are percent-encoded. Old clients send Latin-1,
/// and replacing such bytes would merge several callers into one.
pub(super) struct EscapedHeaders<'a>(Vec<(&'a str, String)>);

impl<'a> EscapedHeaders<'a> {
    /// Returns `None` if nothing needs to be escaped.
    pub(super) fn of(headers: &HeaderList<'a>) -> Option<Self> {
        let escape = |value: &[u8]| {
            let mut text = String::with_capacity(value.len());
            for chunk in value.utf8_chunks() {
                text.push_str(chunk.valid());
                text.extend(chunk.invalid().iter().copied().map(percent_encode_byte));
            }
            text
        };
        let is_needed = headers.fields().any(|(_, value)| !value.is_ascii());
        is_needed
            .then(|| Self(headers.fields().map(|(name, value)| (name, escape(value))).collect()))
    }

    pub(super) fn list(&self) -> HeaderList<'_> {
        self.0.iter().map(|(name, value)| (*name, value.as_bytes())).collect()
    }
}

/// Reads a request's headers and collects errors. Errors never echo header values.
pub(super) struct HeaderReader<'a> {
    pub(super) list: &'a HeaderList<'a>,
    pub(super) errors: FieldErrors,
    /// The role of the first ambiguous header.
    pub(super) ambiguous: Option<HeaderMeaning>,
}

impl<'a> HeaderReader<'a> {
    /// The values must be UTF-8: see [`EscapedHeaders`].
    pub(super) fn new(headers: &'a HeaderList<'a>) -> Self {
        Self { list: headers, errors: FieldErrors::default(), ambiguous: None }
    }

    /// Whether a header is there and not empty.
    pub(super) fn is_present(&self, header: &str) -> bool {
        // A gateway may append its value after an empty one sent by the client.
        self.list.values(header).any(|value| !value.is_empty())
    }

    /// Reads a header that may appear at most once. An empty header counts as absent.
    pub(super) fn value(&mut self, header: &str, meaning: HeaderMeaning) -> Option<&'a str> {
        let mut values = self.list.values(header);
        let value = values.next()?;
        if values.next().is_some() {
            self.add_ambiguous(header, meaning, "given twice, so its value is ambiguous");
            return None;
        }
        str::from_utf8(value).ok().filter(|text| !text.is_empty())
    }

    /// Reads the required header configured by `setting`.
    pub(super) fn required(
        &mut self,
        header: &str,
        meaning: HeaderMeaning,
        setting: &str,
    ) -> Option<&'a str> {
        if !self.is_present(header) {
            let message = format!("missing: the gateway must send it, since `{setting}` names it");
            self.errors.add(header, message);
            return None;
        }
        self.value(header, meaning)
    }

    /// The value of an attribute that identifies the caller.
    pub(super) fn identity(&mut self, attribute: &str, header: &str) -> Option<Cow<'a, str>> {
        let value = self.value(header, HeaderMeaning::Identity)?;
        if attribute == "host" {
            return self.host(header, value);
        }
        Some(value.into())
    }

    /// The key that the present headers among `names` agree on. The service may read any of them, so if they differ, a
    /// client could be served under one key and counted under another.
    pub(super) fn key<'n>(
        &mut self,
        mut names: impl Iterator<Item = &'n str>,
    ) -> Option<Cow<'a, str>> {
        let first = names.next()?;
        let mut credential = self.credential(first);
        let mut has_several = false;
        for name in names {
            has_several = true;
            match (credential, self.credential(name)) {
                (Some(one), Some(other))
                    if split_credential(one).1 != split_credential(other).1 =>
                {
                    self.add_ambiguous(
                        name,
                        HeaderMeaning::Identity,
                        "has another key than an earlier header: send only one",
                    );
                }
                (known, other) => credential = known.or(other),
            }
        }

        // A key has one count, whichever header it comes in: the one that it had when only the first was read.
        let credential = credential?;
        Some(match split_credential(credential).1 {
            _ if !has_several => credential.into(),
            key if AUTHORIZATION == first => format!("{BEARER} {key}").into(),
            key => key.into(),
        })
    }

    fn credential(&mut self, header: &str) -> Option<&'a str> {
        let value = self.value(header, HeaderMeaning::Identity)?;
        // API keys are client-controlled, and Envoy and nginx join repeated headers with a comma.
        if value.contains(',') {
            self.add_ambiguous(header, HeaderMeaning::Identity, JOINED);
            return None;
        }
        Some(value)
    }

    /// The normal form of a host. Each proxy may append the one that it received, so a list must name only one.
    fn host(&mut self, header: &str, list: &'a str) -> Option<Cow<'a, str>> {
        let mut hosts = list.split(',').map(normal_host);
        let first = hosts.next()?;
        if first.is_none() || hosts.any(|other| other != first) {
            let message = "must name one host, since `identity.headers.host` names this header: make the gateway \
                           replace it";
            self.add_ambiguous(header, HeaderMeaning::Identity, message);
            return None;
        }
        first
    }

    /// The client's token, if the header has one.
    pub(super) fn token(&mut self, header: &str) -> Option<&'a str> {
        let value = self.value(header, HeaderMeaning::Identity)?;
        let has_scheme = |credentials: &str| credentials.contains(' ');
        // Schemes and tokens never contain commas, but a `Digest` parameter list legitimately does.
        if let Some((first, _)) = value.split_once(',')
            && (!has_scheme(first) || value.split(',').any(is_bearer))
        {
            self.add_ambiguous(header, HeaderMeaning::Identity, JOINED);
            return None;
        }
        token_in(value)
    }

    /// Records an error if the token has a non-canonical encoding that only some services accept.
    pub(super) fn check_token_spelling(&mut self, header: &str) {
        if self.value(header, HeaderMeaning::Identity).is_some_and(is_noncanonical) {
            let message = "has a token with padding, unused bits or other text, so it is ambiguous: \
                           send `Bearer`, a space, and the token encoded as in RFC 7515";
            self.add_ambiguous(header, HeaderMeaning::Identity, message);
        }
    }

    /// Returns the normalized value that all present headers in `names` agree on. A mismatch means that the client
    /// forged one.
    pub(super) fn common_value(
        &mut self,
        names: impl Iterator<Item = &'static str>,
        meaning: HeaderMeaning,
        setting: &str,
        mut normalize: impl FnMut(&'a str) -> Cow<'a, str>,
    ) -> Option<Cow<'a, str>> {
        let mut first: Option<(&str, Cow<'a, str>)> = None;
        for name in names {
            let Some(value) = self.value(name, meaning).map(&mut normalize) else { continue };
            match &first {
                None => first = Some((name, value)),
                Some((other, common)) if *common != value => {
                    let message = format!(
                        "differs from {other}, so the client may have forged one: set `{setting}` to the header that the \
                         gateway writes"
                    );
                    self.add_ambiguous(name, meaning, message);
                }
                Some(_) => {}
            }
        }
        first.map(|(_, value)| value)
    }

    pub(super) fn add_ambiguous(
        &mut self,
        header: &str,
        meaning: HeaderMeaning,
        message: impl Into<String>,
    ) {
        self.errors.add(header, message);
        self.ambiguous.get_or_insert(meaning);
    }
}

/// Whether a text is `Bearer <token>`.
fn is_bearer(credentials: &str) -> bool {
    let words = credentials.trim().split_once(' ');
    words.is_some_and(|(scheme, _)| scheme.eq_ignore_ascii_case("Bearer"))
}
