//! Reads headers that must have one clear value.

use std::{borrow::Cow, net::IpAddr};

use tidegate_core::policy::parse_address;
use tidegate_limiter::telemetry::HeaderMeaning;
use tidegate_listener::{problem::FieldErrors, request::HeaderList};

use crate::jwt::{is_respelled, token_in};

/// What is wrong with two values that a gateway has joined.
const JOINED: &str = "has a comma, as if it was given twice, so it is not clear which one counts";

/// Reads the headers of one request, and collects what is wrong with them. No mistake repeats a value.
pub(super) struct HeaderReader<'a> {
    headers: &'a HeaderList<'a>,
    pub(super) errors: FieldErrors,
    /// What the first ambiguous header says about the request.
    pub(super) ambiguous: Option<HeaderMeaning>,
}

impl<'a> HeaderReader<'a> {
    pub(super) fn new(headers: &'a HeaderList<'a>) -> Self {
        Self { headers, errors: FieldErrors::default(), ambiguous: None }
    }

    /// Whether a header is there and not empty.
    pub(super) fn is_present(&self, header: &str) -> bool {
        // A gateway may append its own value to an empty one of the client.
        self.headers.values(header).any(|value| !value.is_empty())
    }

    /// The value of a header, which may be given once. An empty header counts as absent.
    pub(super) fn value(&mut self, header: &str, meaning: HeaderMeaning) -> Option<&'a str> {
        let mut values = self.headers.values(header);
        let value = values.next()?;
        if values.next().is_some() {
            self.add_ambiguous(header, meaning, "given twice, so it is not clear which one counts");
            return None;
        }
        let text = str::from_utf8(value).ok();
        if text.is_none() {
            self.errors.add(header, "the value is not UTF-8");
        }
        text.filter(|text| !text.is_empty())
    }

    /// The value of a header that `setting` names. The gateway must send it.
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
    pub(super) fn identity(&mut self, attribute: &str, header: &str) -> Option<&'a str> {
        let value = self.value(header, HeaderMeaning::Identity)?;
        // API keys come from clients. Envoy and nginx join a header that a client sends twice, by a comma.
        if attribute == "api_key" && value.contains(',') {
            self.add_ambiguous(header, HeaderMeaning::Identity, JOINED);
            return None;
        }
        Some(value)
    }

    /// The address in a header that has only one.
    pub(super) fn address(&mut self, header: &str) -> Option<IpAddr> {
        let address = parse_address(self.value(header, HeaderMeaning::Identity)?);
        if address.is_none() {
            let message = "must be one IP address, since `identity.headers.ip` names this header";
            self.add_ambiguous(header, HeaderMeaning::Identity, message);
        }
        address
    }

    /// The client's token, if the header has one.
    pub(super) fn token(&mut self, header: &str) -> Option<&'a str> {
        let value = self.value(header, HeaderMeaning::Identity)?;
        let has_scheme = |credentials: &str| credentials.contains(' ');
        // Neither a scheme nor a token has a comma. But `Digest` has a list, which is no mistake.
        if let Some((first, _)) = value.split_once(',')
            && (!has_scheme(first) || value.split(',').any(is_bearer))
        {
            self.add_ambiguous(header, HeaderMeaning::Identity, JOINED);
            return None;
        }
        token_in(value)
    }

    /// Records a mistake if a header has a token in a spelling that only some services accept.
    pub(super) fn check_token_spelling(&mut self, header: &str) {
        if self.value(header, HeaderMeaning::Identity).is_some_and(is_respelled) {
            let message = "has a token with padding, unused bits or other text, so it is not clear whether it counts: \
                           send `Bearer`, a space, and the token as RFC 7515 spells it";
            self.add_ambiguous(header, HeaderMeaning::Identity, message);
        }
    }

    /// The value that all present headers of `names` have in common, after `normalize`. If they differ, one of them is
    /// the client's.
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
                        "differs from {other}, so one of them is the client's: set `{setting}` to the header that the \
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
