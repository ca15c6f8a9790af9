//! Route folding: many services ignore a path's letter case and its `;` parameters.
//!
//! A node cannot know what the service does, so a request is held to its path as sent and to each folded reading of it.
//! Folding can therefore add a limit, but never lift one.

use alloc::{borrow::Cow, string::String, vec::Vec};

use super::{Attributes, MatchBudget, attribute, canonical_value};

/// The bytes that folding handles per step of a [`MatchBudget`], if it changes nothing and otherwise.
const BYTES_PER_STEP: (usize, usize) = (8, 2);

/// The folded forms of a request's route.
#[derive(Debug, Default)]
pub struct FoldedRoute<'a> {
    /// The path in lower case. `None` if the request has no route, or one that is not a path.
    lower: Option<Cow<'a, str>>,
    /// That path without its `;` parameters, if it has any.
    bare: Option<String>,
}

/// One way in which a service may read a path.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reading<'a> {
    pub(super) path: &'a str,
    /// The path before its parameters were removed, if they were. Patterns that contain `;` are matched against this.
    pub(super) with_parameters: Option<&'a str>,
}

impl<'a> FoldedRoute<'a> {
    /// Folds the route of a request. One that is folded already is only scanned.
    #[inline]
    pub fn of(attributes: &Attributes<'a>) -> Self {
        attribute(attributes, "route").map_or_else(Self::default, Self::new)
    }

    /// Like [`of`](Self::of), for work that is repeated for each policy.
    pub(super) fn within(attributes: &Attributes<'a>, budget: &mut MatchBudget) -> Self {
        if budget.is_spent() {
            return Self::default();
        }
        let route = Self::of(attributes);
        let speed = if route.is_unchanged() { BYTES_PER_STEP.0 } else { BYTES_PER_STEP.1 };
        budget.spend(route.lower.as_deref().map_or(0, str::len) / speed);
        route
    }

    #[inline]
    pub(super) fn new(route: &'a str) -> Self {
        if !route.starts_with('/') {
            return Self::default();
        }
        if !route.bytes().any(|byte| matches!(byte, b'A'..=b'Z' | b';' | b'%' | 0x80..)) {
            return Self { lower: Some(route.into()), bare: None };
        }
        let lower = lower_case(route);
        let bare = lower.contains(';').then(|| {
            let path = segments(&lower).map(without_parameters).collect::<Vec<_>>().join("/");
            canonical_value("route", if path.is_empty() { "/" } else { &path }).into()
        });
        Self { lower: Some(if lower == route { route.into() } else { lower.into() }), bare }
    }

    /// Whether folding left the route as it was sent.
    #[inline]
    pub(super) const fn is_unchanged(&self) -> bool {
        !matches!(self.lower, Some(Cow::Owned(_))) && self.bare.is_none()
    }

    /// Whether the request has a route that is a path.
    pub(super) const fn is_path(&self) -> bool {
        self.lower.is_some()
    }

    /// The path in lower case, and then also without its parameters.
    pub(super) fn readings(&self) -> impl Iterator<Item = Reading<'_>> {
        let lower = self.lower.as_deref();
        let bare = self.bare.as_deref().map(|path| Reading { path, with_parameters: lower });
        lower.map(|path| Reading { path, with_parameters: None }).into_iter().chain(bare)
    }

    /// The paths of its readings, unless folding left it as it was sent.
    #[inline]
    pub(super) fn other_paths(&self) -> impl Iterator<Item = &str> {
        self.readings().filter(|_| !self.is_unchanged()).map(|reading| reading.path)
    }

    /// The fully folded path.
    pub(super) fn into_path(self) -> Option<Cow<'a, str>> {
        self.bare.map(Cow::Owned).or(self.lower)
    }
}

/// The segments of a path. One of nothing but parameters vanishes, since servlet containers merge its slashes.
pub(super) fn segments(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').filter(|segment| !segment.starts_with(';'))
}

/// A path segment up to its first `;`.
pub(super) fn without_parameters(segment: &str) -> &str {
    segment.split_once(';').map_or(segment, |(name, _)| name)
}

/// The lower case of a character, as one character so that `?` still matches it.
pub(super) fn fold_case(c: char) -> char {
    c.to_lowercase().next().unwrap_or(c)
}

/// A path or a route pattern in lower case. Characters beyond ASCII are percent-decoded, since they have a case too.
pub fn lower_case(mut path: &str) -> String {
    let mut lower = String::with_capacity(path.len());
    while let Some(first) = path.chars().next() {
        let (c, length) = encoded_char(path).unwrap_or((first, first.len_utf8()));
        lower.push(if c.is_ascii() { c.to_ascii_lowercase() } else { fold_case(c) });
        path = &path[length..];
    }
    lower
}

/// The percent-encoded character beyond ASCII that `text` begins with, and the length of its encoding.
fn encoded_char(text: &str) -> Option<(char, usize)> {
    let byte =
        |at: usize| u8::from_str_radix(text.get(3 * at..3 * at + 3)?.strip_prefix('%')?, 16).ok();
    let mut buffer = [0; 4];
    // In UTF-8, the first byte has a leading one for each byte of the character.
    let bytes = buffer.get_mut(..byte(0)?.leading_ones() as usize)?;
    for (at, slot) in bytes.iter_mut().enumerate() {
        *slot = byte(at)?;
    }
    Some((str::from_utf8(bytes).ok()?.chars().next()?, 3 * bytes.len()))
}
