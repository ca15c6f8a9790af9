//! Globs for attribute values. `*` matches any run of characters except `/`, `**` matches any run, `?` matches one
//! character, and `\` escapes the next one. In a route, `{name}` is the same as `*`. Matching is case-sensitive and
//! covers the whole value.
//!
//! The matcher simulates an NFA: it reads the value once, tracking the set of reachable pattern positions. Even for
//! hostile input, it takes O(value length × pattern length) steps and never allocates. A [`MatchBudget`] bounds the
//! total across all patterns.

use alloc::{boxed::Box, format, string::String, vec::Vec};
use core::fmt;

use crate::{
    MatchBudget, canonical_value,
    folding::{fold_case, lower_case},
};

/// The longest pattern, in bytes. Values may be longer.
pub const MAX_GLOB_BYTES: usize = 512;

/// Bytes that a single-character search scans per step.
const SEARCHED_BYTES_PER_STEP: usize = 32;
/// The steps that it takes to start such a search.
const SEARCH_STEPS: usize = 2;

/// An invalid glob pattern.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GlobError {
    /// Longer than [`MAX_GLOB_BYTES`].
    #[error("the pattern has {0} bytes, at most {MAX_GLOB_BYTES} are allowed")]
    TooLong(usize),
    /// A `\` with nothing after it.
    #[error("the pattern ends in `\\`, which escapes the next character: write `\\\\`")]
    OpenEscape,
}

/// A pattern that matches a whole attribute value.
///
/// A trailing `/**` also matches the empty string, so `/api/**` matches `/api`, `/api/` and `/api/x`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Glob {
    /// As it was written.
    source: Box<str>,
    /// The literal prefix.
    prefix: Box<str>,
    /// The literal suffix, which does not overlap the prefix.
    suffix: Box<str>,
    /// The tokens between the prefix and the suffix. Runs are never adjacent.
    middle: Box<[Token]>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Token {
    /// This character.
    Char(char),
    /// `?`: any one character.
    One,
    /// `*`: any run without `/`.
    Run,
    /// `**`: any run.
    Any,
    /// `/**` at the end: nothing, or `/` and any run.
    Below,
}

/// Returns the name in a segment of the form `{name}`.
pub(super) fn parameter_name(segment: &str) -> Option<&str> {
    segment.strip_prefix('{')?.strip_suffix('}')
}

/// Whether `{name}` is a parameter of a route.
pub(super) fn is_parameter_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_alphanumeric() || matches!(c, '_' | '-' | '.');
    !name.is_empty() && !name.ends_with('.') && name.chars().all(is_allowed)
}

impl Glob {
    /// Compiles a pattern.
    pub fn parse(source: &str) -> Result<Self, GlobError> {
        Self::compile(source, false)
    }

    fn compile(source: &str, has_parameters: bool) -> Result<Self, GlobError> {
        if source.len() > MAX_GLOB_BYTES {
            return Err(GlobError::TooLong(source.len()));
        }
        let tokens = tokens(source, has_parameters)?;
        let is_wild = |token: &Token| !matches!(token, Token::Char(_));
        let first = tokens.iter().position(is_wild).unwrap_or(tokens.len());
        let end = tokens.iter().rposition(is_wild).map_or(tokens.len(), |last| last + 1);
        Ok(Self {
            source: source.into(),
            prefix: text(&tokens[..first]),
            suffix: text(&tokens[end..]),
            middle: tokens[first..end].into(),
        })
    }

    /// Compiles a pattern for the values of an attribute. A `route` may have parameters, and ignores a trailing slash.
    pub(super) fn for_attribute(name: &str, source: &str) -> Result<Self, GlobError> {
        let compiled = Self::compile(canonical_value(name, source), name == "route")?;
        Ok(Self { source: source.into(), ..compiled })
    }

    /// This route pattern for paths in [lower case](lower_case).
    pub(super) fn for_folded_routes(&self) -> Self {
        let lower = Self::for_attribute("route", &lower_case(&self.source));
        // A few letters are longer in lower case, and might exceed the length limit.
        lower.map_or_else(|_| self.clone(), |lower| Self { source: self.source.clone(), ..lower })
    }

    /// This route pattern as gateways spell its paths, if it has characters that they percent-encode.
    pub(super) fn percent_encoded(&self) -> Option<Self> {
        let encode = |byte: u8| match byte {
            b' ' | b'|' | 0x80.. => format!("%{byte:02X}"),
            plain => char::from(plain).into(),
        };
        let encoded: String = self.source.bytes().map(encode).collect();
        let is_new = self.source.starts_with(['/', '*']) && encoded != *self.source;
        is_new.then(|| Self::for_attribute("route", &encoded).ok())?
    }

    /// The pattern as it was written.
    pub fn as_str(&self) -> &str {
        &self.source
    }

    /// Returns the only matching value, if the pattern has no wildcards.
    pub fn literal(&self) -> Option<&str> {
        (self.middle.is_empty() && self.suffix.is_empty()).then_some(&*self.prefix)
    }

    /// Returns `text`, if the pattern is `**text**`.
    pub(super) fn substring(&self) -> Option<String> {
        let [Token::Any, inner @ .., Token::Any] = &*self.middle else { return None };
        let is_plain = inner.iter().all(|token| matches!(token, Token::Char(_)));
        (is_plain && self.prefix.is_empty() && self.suffix.is_empty()).then(|| text(inner).into())
    }

    /// Makes the pattern match the [folded](fold_case) forms of its values.
    pub(super) fn fold_case(&mut self) {
        for text in [&mut self.prefix, &mut self.suffix] {
            *text = text.chars().map(fold_case).collect();
        }
        for token in &mut self.middle {
            if let Token::Char(c) = token {
                *c = fold_case(*c);
            }
        }
    }

    /// The steps that the wildcards take for a short value: a path, or a word in which the pattern seems to begin
    /// several times.
    pub(super) fn short_value_steps(&self) -> u64 {
        const PATH: &str = "v1/accounts/8f14e45f/orders/20270104/line-items";

        let literal = |token: &Token| if let Token::Char(c) = token { Some(*c) } else { None };
        let first = self.middle.iter().find_map(literal).filter(|c| *c != '/').unwrap_or('-');
        let steps = |text: &str| {
            let mut budget = MatchBudget::unlimited();
            self.matches_middle(text, &mut budget);
            MatchBudget::unlimited().steps() - budget.steps()
        };
        if self.middle.is_empty() {
            0
        } else {
            steps(PATH).max(steps(&PATH.replace('/', first.encode_utf8(&mut [0; 4]))))
        }
    }

    /// The text that every match begins with. It may be empty.
    pub(super) fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Its literal text, which has the prefix and the [segments](Self::segments) of every match.
    pub(super) fn without_wildcards(&self) -> String {
        [&*self.prefix, &text(&self.middle), &self.suffix].concat()
    }

    /// The segments that every match has, with their numbers among those that follow the [prefix](Self::prefix).
    pub(super) fn segments(&self) -> Vec<(usize, Box<str>)> {
        let suffix = self.suffix.chars().map(Token::Char);
        let tokens: Vec<_> = self.middle.iter().copied().chain(suffix).collect();
        tokens
            .split(|token| matches!(token, Token::Char('/') | Token::Below))
            // These two can match a slash, which shifts the later segments.
            .take_while(|segment| !segment.contains(&Token::One) && !segment.contains(&Token::Any))
            .enumerate()
            .filter(|(_, segment)| !segment.is_empty() && !segment.contains(&Token::Run))
            .map(|(number, segment)| (number, text(segment)))
            .collect()
    }

    /// Whether the pattern matches all of `value`.
    pub fn matches(&self, value: &str) -> bool {
        self.matches_within(value, &mut MatchBudget::unlimited())
    }

    /// Like [`matches`](Self::matches), but it stops when the budget is spent.
    pub(super) fn matches_within(&self, mut value: &str, budget: &mut MatchBudget) -> bool {
        if !budget.spend(1 + (self.prefix.len() + self.suffix.len()) / SEARCHED_BYTES_PER_STEP) {
            return false;
        }
        // An empty string has a dangling pointer, and comparing against that can be slower than the entire match.
        if !self.prefix.is_empty() {
            let Some(rest) = value.strip_prefix(&*self.prefix) else { return false };
            value = rest;
        }
        if !self.suffix.is_empty() {
            let Some(rest) = value.strip_suffix(&*self.suffix) else { return false };
            value = rest;
        }
        self.matches_middle(value, budget)
    }

    #[inline]
    fn matches_middle(&self, value: &str, budget: &mut MatchBudget) -> bool {
        // The positions of nearly all patterns fit into one word. That keeps long values cheap.
        if self.middle.len() < 64 {
            self.simulate::<1>(value, budget)
        } else {
            self.simulate::<WORDS>(value, budget)
        }
    }

    /// Whether the middle tokens match all of `value`. Their positions must fit in `N` words.
    fn simulate<const N: usize>(&self, mut value: &str, budget: &mut MatchBudget) -> bool {
        let mut indices = TokenSet([0; N]);
        self.enter(&mut indices, 0);
        loop {
            if !budget.spend(N.max(indices.count())) {
                return false;
            }
            if let Some((run, wanted)) = self.waiting_run(&indices) {
                let (passed, rest) = value.split_at(value.find(wanted).unwrap_or(value.len()));
                budget.spend(SEARCH_STEPS + passed.len() / SEARCHED_BYTES_PER_STEP);
                if run == Token::Run && wanted != '/' && passed.contains('/') {
                    return false;
                }
                value = rest;
            }
            let mut chars = value.chars();
            let Some(c) = chars.next() else { break };
            value = chars.as_str();
            let mut next = TokenSet([0; N]);
            for index in indices.iter() {
                match self.middle.get(index) {
                    Some(Token::Char(wanted)) if *wanted == c => self.enter(&mut next, index + 1),
                    Some(Token::One) => self.enter(&mut next, index + 1),
                    Some(Token::Run) if c != '/' => self.enter(&mut next, index),
                    Some(Token::Any) if index + 1 == self.middle.len() => return true,
                    Some(Token::Any) => self.enter(&mut next, index),
                    Some(Token::Below) if c == '/' => return true,
                    _ => {}
                }
            }
            if next.is_empty() {
                return false;
            }
            indices = next;
        }
        indices.iter().any(|index| matches!(self.middle.get(index), None | Some(Token::Below)))
    }

    /// If the only active positions are a run and its successor, returns the run and the character that can end it.
    /// Other characters leave the state unchanged, so the matcher can skip ahead.
    fn waiting_run<const N: usize>(&self, indices: &TokenSet<N>) -> Option<(Token, char)> {
        let index = indices.iter().next().filter(|_| indices.count() == 2)?;
        // A run is always entered together with its successor, so that must be the second position.
        let run = *self.middle.get(index)?;
        match (run, self.middle.get(index + 1)) {
            // Searching for a multi-byte character would stop at every occurrence of its last byte.
            (Token::Run | Token::Any, Some(Token::Char(c))) if c.is_ascii() => Some((run, *c)),
            (Token::Run | Token::Any, Some(Token::Below)) | (Token::Run, None) => Some((run, '/')),
            _ => None,
        }
    }

    /// Adds a position. For a run, which may be empty, also adds the next one.
    fn enter<const N: usize>(&self, indices: &mut TokenSet<N>, index: usize) {
        indices.add(index);
        if let Some(Token::Run | Token::Any) = self.middle.get(index) {
            indices.add(index + 1);
        }
    }
}

impl fmt::Display for Glob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.source)
    }
}

/// The characters of tokens that have no wildcard among them.
fn text(tokens: &[Token]) -> Box<str> {
    let characters = tokens.iter().filter_map(|token| match token {
        Token::Char(c) => Some(*c),
        _ => None,
    });
    characters.collect::<String>().into()
}

/// Tokenizes a pattern, collapsing consecutive stars.
fn tokens(source: &str, has_parameters: bool) -> Result<Vec<Token>, GlobError> {
    let mut tokens = Vec::new();
    let mut chars = source.chars();
    while let Some(c) = chars.next() {
        let token = match c {
            '\\' => Token::Char(chars.next().ok_or(GlobError::OpenEscape)?),
            '?' => Token::One,
            '*' if chars.as_str().starts_with('*') => Token::Any,
            '*' => Token::Run,
            '{' if has_parameters => match chars.as_str().split_once('}') {
                Some((name, rest)) if is_parameter_name(name) => {
                    chars = rest.chars();
                    Token::Run
                }
                _ => Token::Char(c),
            },
            plain => Token::Char(plain),
        };
        match (tokens.last_mut(), token) {
            (Some(Token::Run | Token::Any), Token::Run) => {}
            (Some(last @ (Token::Run | Token::Any)), Token::Any) => *last = Token::Any,
            _ => tokens.push(token),
        }
    }
    if tokens.ends_with(&[Token::Char('/'), Token::Any]) {
        tokens.truncate(tokens.len() - 2);
        tokens.push(Token::Below);
    }
    Ok(tokens)
}

/// A pattern of the longest kind has one position before each of its tokens, and one at its end.
const WORDS: usize = MAX_GLOB_BYTES / 64 + 1;

/// A set of positions in a pattern, as bits of `N` words.
struct TokenSet<const N: usize>([u64; N]);

impl<const N: usize> TokenSet<N> {
    fn add(&mut self, index: usize) {
        self.0[index / 64] |= 1 << (index % 64);
    }

    fn count(&self) -> usize {
        self.0.iter().map(|bits| bits.count_ones() as usize).sum()
    }

    fn is_empty(&self) -> bool {
        self.0 == [0; N]
    }

    fn iter(&self) -> impl Iterator<Item = usize> {
        self.0.iter().enumerate().flat_map(|(word, bits)| {
            let mut left = *bits;
            core::iter::from_fn(move || {
                let bit = left.trailing_zeros() as usize;
                left &= left.checked_sub(1)?;
                Some(word * 64 + bit)
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use proptest::prelude::*;

    use super::*;

    fn matches(pattern: &str, value: &str) -> bool {
        Glob::parse(pattern).expect(pattern).matches(value)
    }

    #[test]
    fn matches_documented_examples() {
        for (pattern, fits, fails) in [
            (
                "/api/**",
                &["/api", "/api/", "/api/x", "/api/x/y"][..],
                &["/apix", "/ap", "", "x/api"][..],
            ),
            ("/**", &["", "/", "/x/y"], &["x"]),
            ("**", &["", "/", "a/b"], &[]),
            ("*", &["", "abc"], &["/", "a/b"]),
            ("/*/x", &["/a/x", "//x"], &["/x", "/a/b/x"]),
            ("a/**/z", &["a//z", "a/b/z", "a/b/c/z"], &["a/z", "a/b/zz"]),
            ("**.png", &[".png", "a/b.png", "a.png.png"], &["a.pngx"]),
            ("?", &["x", "é", "/", "\u{1F30A}"], &["", "xy"]),
            ("a\\*b\\?\\\\", &["a*b?\\"], &["axb?\\", "a*bx\\"]),
            ("\\a", &["a"], &["\\a"]),
            ("GET", &["GET"], &["get", "GETS", ""]),
            ("", &[""], &["x"]),
            ("/api\\/**", &["/api", "/api/x"], &["/apix"]),
            ("*a*b*", &["ab", "xaxbx", "aab"], &["ba", "a/b"]),
            ("**a*b/c**", &["x/a/ab/c", "ab/c/d"], &["a/b/c"]),
        ] {
            for value in fits {
                assert!(matches(pattern, value), "{pattern} fits {value}");
            }
            for value in fails {
                assert!(!matches(pattern, value), "{pattern} does not fit {value}");
            }
        }
    }

    #[test]
    fn rejects_long_patterns_and_dangling_escapes() {
        assert!(Glob::parse(&"x".repeat(MAX_GLOB_BYTES)).is_ok());
        assert_eq!(Glob::parse(&"x".repeat(513)), Err(GlobError::TooLong(513)));
        assert_eq!(Glob::parse("a\\"), Err(GlobError::OpenEscape));
    }

    #[test]
    fn shows_its_source() {
        assert_eq!(Glob::parse("/a\\*/**").expect("a glob").to_string(), "/a\\*/**");
    }

    /// Patterns on which a backtracking matcher would run for years.
    #[test]
    fn pathological_inputs_finish_quickly() {
        for unit in ["*a", "**a", "?**", "**a*a", "*a*?"] {
            let pattern = unit.repeat(MAX_GLOB_BYTES / unit.len() - 1) + "b";
            assert!(!matches(&pattern, &"a".repeat(512)), "{unit}");
            assert!(!matches(&pattern, &"a/".repeat(256)), "{unit}");
        }
        // Values may be as long as the head of a request.
        for pattern in ["**.png", "/*/*/x", "**a**b**c", "/**/a?c/**/*"] {
            assert!(!matches(pattern, &"/a".repeat(32 << 10)), "{pattern}");
        }
    }

    /// A backtracking matcher that follows the contract literally.
    fn reference(pattern: &[char], value: &[char]) -> bool {
        let below = |stars: &[char]| stars.len() > 1 && stars.iter().all(|c| *c == '*');
        match pattern {
            [] => value.is_empty(),
            ['/', stars @ ..] | ['\\', '/', stars @ ..] if below(stars) => {
                value.first().is_none_or(|c| *c == '/')
            }
            ['*', '*', rest @ ..] => (0..=value.len()).any(|n| reference(rest, &value[n..])),
            ['*', rest @ ..] => (0..=value.len())
                .take_while(|n| !value[..*n].contains(&'/'))
                .any(|n| reference(rest, &value[n..])),
            ['?', rest @ ..] => !value.is_empty() && reference(rest, &value[1..]),
            ['\\', c, rest @ ..] | [c, rest @ ..] => {
                value.first() == Some(c) && reference(rest, &value[1..])
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 4096, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn agrees_with_the_reference(pattern in r"([ab/é?]|\*|\*\*|/\*\*|\\[ab/*?\\]){0,8}", value in "[ab/é*?]{0,10}") {
            let chars = |text: &str| text.chars().collect::<Vec<_>>();
            prop_assert_eq!(matches(&pattern, &value), reference(&chars(&pattern), &chars(&value)));
        }

        #[test]
        fn escaped_value_matches_itself(value in ".{0,60}") {
            let escaped: String = value.chars().flat_map(|c| ['\\', c]).collect();
            prop_assert!(matches(&escaped, &value));
            prop_assert!(matches("**", &value));
        }

        #[test]
        fn never_panics(pattern in any::<String>(), value in any::<String>()) {
            if let Ok(glob) = Glob::parse(&pattern) {
                glob.matches(&value);
            }
        }
    }
}
